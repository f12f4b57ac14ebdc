"""Encodes and decodes the *cells* of a column or an array of objects by their type, and not one by one.

This is a short path for the types that fill such columns. It gives exactly the data and the marks that the encoder gives for
items without a hint. It returns None for any other cells, and for those with an error, which the general path then reports.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final

from trilogue.values.large.size_bounds import STATE_BOUND_BYTES, FarTooLarge, checked_size
from trilogue.values.libraries.arrays import OBJECTS, dump_array, is_array, load_array, load_numpy, load_objects
from trilogue.values.libraries.pandas_scalars import is_pandas_scalar, load_scalar, scalar_detail, scalar_json
from trilogue.values.scalars import SCALARS, Scalar
from trilogue.values.value_format import ARRAY, LARGE_BYTES_MIN, PANDAS, PRIMITIVES, BadValue, Mark, pack_exact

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
