"""Encodes and decodes the *cells* of a column or an array of objects by their type, and not one by one.

This is a short path for the types that fill such columns. It gives exactly the data and the marks that the encoder gives for
items without a hint. It returns None for any other cells, and for those with an error, which the general path then reports.

What comes out of numpy, pandas, Polars and Arrow is converted to the plain type that a hint declares, if nothing is lost.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, timedelta
from functools import lru_cache, partial
from typing import Any, Final

from trilogue.values.large.size_bounds import STATE_BOUND_BYTES, FarTooLarge, checked_size
from trilogue.values.libraries.arrays import OBJECTS, dump_array, is_array, is_numpy, load_array, load_numpy, load_objects
from trilogue.values.libraries.pandas_scalars import MISSING_NAMES, is_pandas_scalar, load_scalar, scalar_detail, scalar_json
from trilogue.values.scalars import SCALARS, Scalar
from trilogue.values.tables.kinds import COLUMN_KINDS, kind_of
from trilogue.values.type_hints.hints import Hint
from trilogue.values.value_format import ARRAY, LARGE_BYTES_MIN, PANDAS, PRIMITIVES, BadValue, Mark, Mismatch, pack_exact

DTYPES_CACHED_MAX: Final = 64
_TEXT_SCALARS: Final = {cls: scalar for cls, scalar in SCALARS.items() if scalar.data_type is str}
_ERRORS: Final = (BadValue, ArithmeticError, AttributeError, LookupError, TypeError, ValueError)
type Marks = dict[int, Mark] | None
type _Dumped = tuple[list[Any], list[Mark]]
type Count = Callable[[int], None]


def dump_cells(cells: list[Any], count: Count) -> tuple[list[Any], Marks] | None:
    """Return the data of the cells, and their marks by position. Huge integers and invalid text are left as they are.

    `count` gets the bytes that the data takes at least, part by part, and may raise `FarTooLarge`.
    """
    try:
        return _dump_cells(cells, count)
    except FarTooLarge:
        raise
    except _ERRORS:
        return None


def load_cells(data: Any, marks: Any) -> list[Any] | None:
    """Reverse `dump_cells`. The input may be untrusted."""
    with suppress(*_ERRORS):
        return _load_cells(data, marks)
    return None


def _dump_cells(cells: list[Any], count: Count) -> tuple[list[Any], Marks]:
    count(len(cells))
    classes = {*map(type, cells)}
    if classes <= PRIMITIVES:
        return cells, None
    dumpers = {cls: _dumper_for(cls) for cls in classes - PRIMITIVES}
    if len(classes) == 1:
        data, marks = dumpers[type(cells[0])](cells, count)
    else:
        data, marks = [*cells], [None] * len(cells)
        for cls, dump in dumpers.items():
            positions = [at for at, cell in enumerate(cells) if type(cell) is cls]
            for at, one, mark in zip(positions, *dump([cells[at] for at in positions], count), strict=True):
                data[at], marks[at] = one, mark
    return data, {at: mark for at, mark in enumerate(marks) if mark is not None} or None


def _dumper_for(cls: type) -> Callable[[list[Any], Count], _Dumped]:
    if cls is list or cls is dict:
        return _dump_plain
    if is_array(cls):
        return _dump_arrays
    if is_pandas_scalar(cls):
        return _dump_pandas_scalars
    return partial(_dump_scalars, cls.__name__, _TEXT_SCALARS[cls])


def _dump_plain(cells: list[Any], count: Count) -> _Dumped:
    count(checked_size(cells, STATE_BOUND_BYTES) - len(cells))
    pack_exact(cells)  # It raises if an item needs a mark.
    return cells, [None] * len(cells)


def _dump_scalars(tag: str, scalar: Scalar, cells: list[Any], count: Count) -> _Dumped:
    data, marks, usual = [], [], [tag, None, None]
    for text, detail in map(scalar.dump, cells):
        count(len(text))
        data.append(text)
        marks.append(usual if detail is None else [tag, detail, None])
    return data, marks


def _dump_pandas_scalars(cells: list[Any], count: Count) -> _Dumped:
    data = []
    for text in map(scalar_json, cells):
        count(len(text) if type(text) is str else 0)
        data.append(text)
    return data, [[PANDAS, scalar_detail(cell), None] for cell in cells]


def _dump_arrays(cells: list[Any], count: Count) -> _Dumped:
    data: list[Any] = []
    marks = []
    known: dict[tuple[Any, tuple[int, ...]], Mark] = {}
    for cell in cells:
        if (mark := known.get(key := (cell.dtype, cell.shape))) is None:
            if cell.nbytes >= LARGE_BYTES_MIN:
                raise ValueError("the general path copies a large array less often")
            is_usual = cell.dtype == object and (cell.size or cell.ndim == 1)
            mark = known[key] = [ARRAY, [OBJECTS, [*cell.shape]] if is_usual else dump_array(cell)[1], None]
        if mark[1][0] == OBJECTS:
            items, item_marks = _dump_cells(cell.ravel().tolist(), count)
            data.append(items)
            marks.append(mark if item_marks is None else [ARRAY, mark[1], item_marks])
        else:
            count(cell.nbytes)
            data.append(cell.tobytes())
            marks.append(mark)
    return data, marks


def _load_cells(data: Any, marks: Any) -> list[Any]:
    if type(data) is not list or (marks and min(marks) < 0):
        raise TypeError("these are no cells")
    if not marks:
        return data
    cells = [*data]
    for at, (tag, detail, item_marks) in marks.items():
        one = data[at]
        if tag == ARRAY:
            cells[at] = _load_array(one, detail, item_marks)
        elif tag == PANDAS:
            cells[at] = load_scalar(detail)
        elif type(one) is str:
            cells[at] = _LOADERS[tag](one, detail)
        else:
            raise TypeError("a scalar is stored as text")
    return cells


def _load_array(data: Any, detail: Any, marks: Any) -> Any:
    stored_dtype, shape = detail
    if stored_dtype == OBJECTS:
        return load_objects(_load_cells(data, marks), detail)
    if type(stored_dtype) is str and (array := _reader_of(stored_dtype)(data)).size and shape == [array.size]:
        return array.copy()
    return load_array(data, detail)


@lru_cache(DTYPES_CACHED_MAX)
def _reader_of(stored_dtype: str) -> Callable[[Any], Any]:
    return partial(load_numpy().frombuffer, dtype=load_array(b"", [stored_dtype, [0]]).dtype)


_LOADERS: Final = {cls.__name__: scalar.load for cls, scalar in _TEXT_SCALARS.items()}


def as_declared(value: Any, hint: Hint) -> Any:
    """Return a scalar of pandas as the `datetime`, `timedelta` or None that is declared. One with nanoseconds is kept."""
    cls: Any = type(value)
    if cls in hint.by_class or hint.is_open:
        return value
    if cls.__name__ in MISSING_NAMES:
        if type(None) in hint.by_class:
            return None
        if cls.__name__ == "NaTType" and any(map(is_pandas_scalar, hint.by_class)):
            return value
        raise Mismatch(f"the value is missing ({value}): add `| None` to its type, or use `dropna` or `fillna`")
    if cls.__name__ == "Timestamp" and hint.option_for(datetime) and not value.nanosecond and 1 <= value.year <= date.max.year:
        return value.to_pydatetime()
    if cls.__name__ == "Timedelta" and hint.option_for(timedelta) and not value.nanoseconds:
        return value.to_pytimedelta()
    return value


def plain_form(value: Any, hint: Hint) -> Any:
    """Return a column as a list, or a time of numpy as Python's, if the hint allows that. Otherwise return the value itself."""
    cls: Any = type(value)
    if is_numpy(cls) and not is_array(cls):
        return _plain_time(value, hint) if value.dtype.kind in "mM" else value
    if (option := hint.option_for(list) or hint.durable.get(list)) is None:
        return value
    if is_array(cls) and value.ndim and value.dtype.kind == "O":
        return _without_nan(value.tolist(), option.part(0))
    if is_array(cls) and value.ndim and value.dtype.kind != "V":
        return [*value] if value.dtype.kind in "mM" else value.tolist()  # `tolist` would turn nanoseconds into integers.
    if (pd := sys.modules.get("pandas")) and isinstance(value, pd.Series | pd.Index | pd.api.extensions.ExtensionArray):
        return _without_nan(value.tolist(), option.part(0))
    if kind_of(cls) in COLUMN_KINDS:
        from trilogue.values.tables.table_codec import as_arrow

        column = as_arrow(value)[0].column(0)
        return value if "time64[ns]" in str(column.type) else column.to_pylist()  # A `time` has no nanoseconds.
    return value


def plain_table(value: Any, cls: Any) -> Any:
    """Return an instance of a generic subclass, such as pandera's ``DataFrame[Schema](…)``, as a table of the class `cls`."""
    table = cls(value)
    return table.__finalize__(value) if hasattr(cls, "__finalize__") else table  # That keeps pandas' `attrs`.


def _without_nan(items: list[Any], hint: Hint) -> list[Any]:
    """pandas writes NaN for a missing value, even among texts."""
    return items if hint.option_for(float) else [None if type(one) is float and one != one else one for one in items]


def _plain_time(value: Any, hint: Hint) -> Any:
    if value != value:
        return None if type(None) in hint.by_class else value
    for cls, dtype in ((datetime, "M8[us]"), (date, "M8[D]"), (timedelta, "m8[us]")):
        if cls in hint.by_class and dtype[0] == value.dtype.kind:
            if (converted := value.astype(dtype)).astype(value.dtype) == value and type(converted.item()) is cls:
                return converted.item()
            raise Mismatch(f"a {cls.__name__} cannot hold {value} exactly: round it with `astype({dtype!r})`")
    return value
