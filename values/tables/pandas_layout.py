"""Converts pandas' frames to Arrow and back. pyarrow's own conversion changes many dtypes, labels and cells.

A frame's *layout* has what Arrow lacks: the index, the labels, `attrs`, the flags, and each column's *form*:

    numpy, masked, string, arrow    the family of the dtype, and its parameters
    zoned, period                   times with their zone, and ordinals with their dtype
    category, interval              codes with the index of the categories, and structs with the form of the ends
    object                          objects of one simple type, and the name of their missing value
    cells                           any other objects, as a list in the value codec; the Arrow column has only nulls

An index is a range, levels with their codes, or a column in a stream of its own.
"""

import contextlib
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from datetime import date
from functools import lru_cache, partial
from operator import length_hint
from typing import Any, Final

import numpy as np
import pyarrow as pa

from trilogue.values.large.size_bounds import FarTooLarge
from trilogue.values.libraries.pandas_scalars import dump_zone, load_zone
from trilogue.values.tables.blocks import BlockTable, ColumnBlock, fits_block, read_columns
from trilogue.values.tables.ipc import EMPTY_CELLS_MAX, SizedCache, read_ipc, single, table_of, write_ipc
from trilogue.values.tables.kinds import PANDAS_ARRAY, library, refused_column
from trilogue.values.value_format import BadValue, over_limit_text

pd = library("pandas")
type Layout = dict[str, Any]
type Form = list[Any]
_SIMPLE_TYPES: Final = {str: pa.string(), bytes: pa.binary(), date: pa.date32(), bool: pa.bool_()}
_MISSING: Final = {"None": None, "nan": np.nan, "NA": pd.NA, "NaT": pd.NaT}
_MISSING_BY_TYPE: Final = {type(one): name for name, one in _MISSING.items()}
_MASKED: Final = {"b": pd.arrays.BooleanArray, "f": pd.arrays.FloatingArray} | dict.fromkeys("iu", pd.arrays.IntegerArray)
_LABEL_BYTES: Final = 64  # The memory that a string takes beside its characters.
_RAY_OBJECTS: Final = "python_object()"  # Ray Data's wrapper of an array of objects, as for ragged lists of text.
_NUMPY: Final = ["numpy"]
_VERSION: Final = tuple(int(part) for part in pd.__version__.split(".")[:2])
_DAYS: Final = np.array([date.min, date.max], "M8[D]")


class _TooMuchText(BadValue):
    """The fault of the whole table, and not of one column."""


class PandasWriter:
    """`encode` returns the stored form of any value, and `bytes_of` that of a stream.

    A table whose Python strings exceed `text_bytes_max` is refused before Arrow copies them.
    """

    def __init__(
        self, encode: Callable[[Any], Any], bytes_of: Callable[[memoryview], Any], text_bytes_max: int = sys.maxsize
    ) -> None:
        self._text_bytes = 0
        self._text_bytes_max = text_bytes_max
        self._encode = encode
        self._bytes_of = bytes_of

    def write(self, value: Any) -> tuple[BlockTable, Layout]:
        """Return the columns and the layout of a DataFrame, a Series or an array. Raises `BadValue`."""
        value = value if isinstance(value, pd.DataFrame | pd.Series) else _as_series(value)
        labels = _labels_of(value)
        columns = BlockTable(["" if label is None else str(label) for label in labels], len(value), [], {})
        forms = [_NUMPY] * len(labels)
        others: dict[int, Any] = {}
        for block in _blocks_of(value):
            if block.values.ndim == 2 and fits_block(block.values):
                columns.blocks.append(block)
            else:
                by_position = block.values if block.values.ndim == 2 else [block.values]
                others.update(zip(block.positions.tolist(), by_position, strict=True))
        for at in sorted(others):
            try:
                columns.arrays[at], forms[at] = self._column(others[at])
            except FarTooLarge, _TooMuchText:
                raise
            except (BadValue, pa.ArrowException, UnicodeError) as error:
                raise refused_column(labels[at], str(error)) from None
        layout: Layout = {"forms": forms, "allows_duplicates": value.flags.allows_duplicate_labels}
        converters: dict[str, Callable[[Any], Any]] = {"index": self._index, "attrs": self._encode}
        converters |= {"columns": partial(self._labels, labels)} if value.ndim == 2 else {"name": self._encode}
        for name, convert in converters.items():
            try:
                layout[name] = convert(getattr(value, name))
            except BadValue as error:
                raise error.within(f".{name}") from None
        return columns, layout

    def _labels(self, labels: list[Any], index: Any) -> Layout:
        """Like `_index`, for the index that has these labels. Frames tend to have the same labels, and mostly text."""
        if type(index) is pd.Index and {*map(type, labels)} == {str}:
            size_bytes = _LABEL_BYTES * len(labels) + len("".join(labels))
            if (stored := _stored_labels(size_bytes, tuple(labels), _text_form(index.dtype))) is not None:
                return {"names": self._encode([index.name]), "form": stored[0], "stream": stored[1]}
        return self._index(index)

    def _index(self, index: Any) -> Layout:
        layout = {"names": self._encode([*index.names])}
        if type(index) is pd.RangeIndex:
            return layout | {"range": [index.start, index.stop, index.step]}
        if type(index) is pd.MultiIndex:
            arrays = [*map(pa.array, index.codes)]
            _check_levels(index.levels, index.codes)
            layout["levels"] = [*map(self._index, index.levels)]
        elif type(index).__module__.partition(".")[0] != "pandas":
            raise BadValue(f"a {type(index).__name__} cannot be stored: use `reset_index()`")
        else:
            array, layout["form"] = self._column(_values_of(index))
            arrays = [array]
            if isinstance(index, pd.DatetimeIndex | pd.TimedeltaIndex) and index.freq is not None:
                layout["freq"] = _frequency_text(index)
        return layout | {"stream": self._bytes_of(write_ipc(table_of(arrays, [""] * len(arrays), len(index))))}

    def _column(self, values: Any) -> tuple[Any, Form]:
        if isinstance(dtype := values.dtype, np.dtype):
            return self._objects(values.tolist()) if dtype.kind == "O" else (_from_numpy(np.asarray(values)), _NUMPY)
        if type(values) in _MASKED.values():
            return pa.array(values), ["masked"]
        if type(dtype) is pd.StringDtype:
            if dtype.storage == "python":
                self._count_text(np.asarray(values).tolist())
            return pa.array(values), ["string", dtype.storage, dtype.na_value is pd.NA]
        if type(dtype) is pd.ArrowDtype:
            return pa.array(values), ["arrow"]
        if type(dtype) is pd.DatetimeTZDtype:
            times = pa.array(values.tz_convert(None).to_numpy()).view(pa.timestamp(dtype.unit, "UTC"))
            return times, ["zoned", dump_zone(dtype.tz)]
        if type(dtype) is pd.PeriodDtype:
            return pa.array(values.asi8), ["period", dtype.name]
        if type(dtype) is pd.CategoricalDtype:
            return pa.array(values.codes), ["category", self._index(dtype.categories), bool(dtype.ordered)]
        if type(dtype) is pd.IntervalDtype:
            (left, form), (right, _) = self._column(_values_of(values.left)), self._column(_values_of(values.right))
            return pa.StructArray.from_arrays([left, right], ["left", "right"]), ["interval", form, values.closed]
        if dtype.name == _RAY_OBJECTS:
            return self._objects(values.to_numpy().tolist())
        raise BadValue(f"Arrow lacks the dtype {dtype}; convert it with `to_numpy()` or `astype`")

    def _count_text(self, cells: list[Any]) -> None:
        self._text_bytes += sum(map(length_hint, cells))  # That is 0 for a missing value.
        if self._text_bytes > self._text_bytes_max:
            raise _TooMuchText(over_limit_text("the table", self._text_bytes))

    def _objects(self, cells: list[Any]) -> tuple[Any, Form]:
        types = {*map(type, cells)}
        missing = [_MISSING_BY_TYPE[one] for one in types if one in _MISSING_BY_TYPE] or ["None"]
        present = [one for one in types if one not in _MISSING_BY_TYPE]
        is_simple = len(present) == len(missing) == 1 and present[0] in _SIMPLE_TYPES
        if is_simple and (float not in types or all(one != one for one in cells if type(one) is float)):
            if present[0] in (str, bytes):
                self._count_text(cells)
            with contextlib.suppress(UnicodeError, pa.ArrowException):
                return pa.array(cells, _SIMPLE_TYPES[present[0]], from_pandas=True), ["object", missing[0]]
        return pa.nulls(len(cells)), ["cells", self._encode(cells)]


class PandasReader:
    """Reverses `PandasWriter`. The input may be untrusted, and the result is writable."""

    def __init__(self, decode: Callable[[Any], Any]) -> None:
        self._decode = decode
        self._range_items_left = EMPTY_CELLS_MAX  # pandas may expand a range of labels or categories.

    def read(self, stream: bytes | memoryview, layout: Layout, kind: str) -> Any:
        forms = layout["forms"]
        columns = read_columns(stream, [form == _NUMPY for form in forms])
        if len(forms) != len(columns.names):
            raise ValueError("the columns do not fit their forms")
        self._range_items_left += columns.rows
        blocks = self._blocks(columns, forms)
        if kind == "pandas.DataFrame":
            labels = self._labels(layout["columns"])
            value = _frame_of(blocks, self._index(layout["index"]), labels)
        else:
            ((values, _),) = blocks
            (values,) = values if values.ndim == 2 else [values]
            name = self._decode(layout["name"])
            value = pd.Series(values, self._index(layout["index"]), values.dtype, name, copy=False)
        value.attrs = self._decode(layout["attrs"])
        if not layout["allows_duplicates"]:
            value.flags.allows_duplicate_labels = False
        return value.array.copy() if kind == PANDAS_ARRAY else value

    def _blocks(self, columns: BlockTable, forms: list[Form]) -> list[ColumnBlock]:
        """Return all columns as copies, with one block for each dtype of numpy."""
        blocks, by_dtype = [], defaultdict[Any, dict[int, Any]](dict)
        for at, column in columns.arrays.items():
            values = self._column(column, forms[at])
            if isinstance(values.dtype, np.dtype):
                by_dtype[values.dtype][at] = values
            else:
                blocks.append(ColumnBlock(values.copy(), np.array([at])))
        return columns.blocks + blocks + [ColumnBlock(np.stack([*one.values()]), np.array([*one])) for one in by_dtype.values()]

    def _labels(self, layout: Layout) -> Any:
        if layout.keys() != {"names", "form", "stream"} or layout["form"][0] not in ("string", "object"):
            return self._index(layout)
        stream = bytes(memoryview(layout["stream"]))
        index = _loaded_labels(len(stream), stream, tuple(layout["form"])).copy(deep=True)
        index.name = self._decode(layout["names"])[0]
        return index

    def _index(self, layout: Layout) -> Any:
        names = self._decode(layout["names"])
        if "range" in layout:
            self._range_items_left -= len(items := range(*layout["range"]))
            if self._range_items_left < 0:
                raise BadValue(f"a frame's ranges may have at most {EMPTY_CELLS_MAX:,} more items than it has rows")
            return pd.RangeIndex.from_range(items, names[0])
        table = read_ipc(layout["stream"])
        if "levels" in layout:
            codes = [_to_numpy(single(one)) for one in table.columns]
            _check_levels(levels := [*map(self._index, layout["levels"])], codes)
            # pandas' own check would replace the code of a level that is NaN by -1, which aligns and sorts differently.
            return pd.MultiIndex(levels, [one.copy() for one in codes], names=names, verify_integrity=False)
        values = self._column(table.column(0), layout["form"])
        index = pd.Index(values, values.dtype, copy=True, name=names[0], tupleize_cols=False)
        return _with_frequency(index, layout["freq"]) if "freq" in layout else index

    def _column(self, column: pa.ChunkedArray, form: Form) -> Any:
        """Return an array of numpy or of pandas, which may share the column's memory."""
        match form:
            case ["numpy"]:
                return _to_numpy(single(column))
            case ["masked"]:
                values = _to_numpy(single(column).fill_null(pa.scalar(False).cast(column.type)))
                return _MASKED[values.dtype.kind](values, _to_numpy(single(column).is_null()))
            case ["string", storage, has_na] if column.type in (pa.string(), pa.large_string()):
                return _string_dtype(storage, bool(has_na)).__from_arrow__(column)
            case ["arrow"]:
                return pd.arrays.ArrowExtensionArray(column)
            case ["zoned", zone]:
                return pd.array(_to_numpy(single(column))).tz_localize("UTC").tz_convert(load_zone(zone))
            case ["period", name]:
                return pd.arrays.PeriodArray(_to_numpy(single(column)), dtype=pd.PeriodDtype(name))
            case ["category", categories, is_ordered]:
                return pd.Categorical.from_codes(_to_numpy(single(column)), self._index(categories), is_ordered)
            case ["interval", ends, closed]:
                left, right = (self._column(one, ends) for one in column.flatten())
                return pd.arrays.IntervalArray.from_arrays(left, right, closed)
            case ["object", missing] if column.type in _SIMPLE_TYPES.values():
                return _to_objects(single(column), _MISSING[missing])
            case ["cells", cells]:
                return np.fromiter(self._decode(cells), object)
        raise ValueError("a column has an unknown form")


def _values_of(column: Any) -> Any:
    return np.asarray(column) if isinstance(column.dtype, np.dtype) else column.array


def _blocks_of(value: Any) -> Iterator[ColumnBlock]:
    """Yield all columns. The values of a block with a dtype of pandas are a single column."""
    blocks = getattr(getattr(value, "_mgr", None), "blocks", None)  # pandas has no public way to read its blocks.
    if value.ndim == 2 and blocks is not None:
        parts = [(one.values, one.mgr_locs.as_array) for one in blocks]
    else:
        columns = [one for _, one in value.items()] if value.ndim == 2 else [value]
        parts = [(_values_of(one), np.array([at])) for at, one in enumerate(columns)]
    for values, positions in parts:
        if isinstance(values.dtype, np.dtype):
            yield ColumnBlock(np.atleast_2d(np.asarray(values)), positions)
        elif values.ndim == 2:
            yield from (ColumnBlock(values[at], positions[at : at + 1]) for at in range(len(positions)))
        else:
            yield ColumnBlock(values, positions)


def _labels_of(value: Any) -> list[Any]:
    if value.ndim == 1:
        return [value.name]
    labels = value.columns
    if type(labels.dtype) is pd.StringDtype and not (texts := pa.array(labels.array)).null_count:
        return [*texts.to_numpy(zero_copy_only=False)]  # pandas would convert them one by one.
    return [*labels]


def _text_form(dtype: Any) -> tuple[Any, ...] | None:
    if type(dtype) is pd.StringDtype:
        return "string", dtype.storage, dtype.na_value is pd.NA
    return ("object", "None") if dtype == np.dtype(object) else None


@SizedCache
def _stored_labels(labels: tuple[str, ...], form: tuple[Any, ...] | None) -> tuple[Form, bytes] | None:
    """Return the form and the stream of an index of text, or None if it is unusual."""
    if form is None:
        return None
    with contextlib.suppress(UnicodeError):
        array = pa.array(pd.array(labels, _string_dtype(*form[1:]))) if form[0] == "string" else pa.array(labels, pa.string())
        return [*form], bytes(write_ipc(table_of([array], [""], len(labels))))
    return None


@SizedCache
def _loaded_labels(stream: bytes, form: tuple[Any, ...]) -> Any:
    return PandasReader(lambda names: names)._index({"names": [None], "form": [*form], "stream": stream})


def _as_series(array: Any) -> Any:
    values = array.to_numpy() if type(array) is pd.arrays.NumpyExtensionArray else array
    series = pd.Series(values, dtype=values.dtype, copy=False)
    if type(series.array) is not type(array):
        raise BadValue(f"a {type(array).__name__} of {array.dtype} cannot be stored: convert it with `to_numpy()`")
    return series


def _frame_of(blocks: list[ColumnBlock], index: Any, labels: Any) -> Any:
    """Return a frame that owns these blocks. pandas would trust their sizes."""
    if any(one.values.shape[-1] != len(index) for one in blocks) or sum(len(one.positions) for one in blocks) != len(labels):
        raise ValueError("the columns do not fit their index or their labels")
    if _VERSION >= (3, 0):
        return library("pandas.api.internals").create_dataframe_from_blocks(blocks, index, labels)
    parts = [
        pd.DataFrame(values.T if values.ndim == 2 else {0: values}, dtype=values.dtype, copy=False) for values, _ in blocks
    ]
    if len(parts) > 1:
        frame = pd.concat(parts, axis=1).take(np.concatenate([one.positions for one in blocks]).argsort(), axis=1).copy()
    else:
        frame = parts[0] if parts else pd.DataFrame(index=index)
    frame.index, frame.columns = index, labels
    return frame


def _check_levels(levels: Any, codes: Any) -> None:
    if not all(level.is_unique for level in levels):
        raise BadValue("the levels of a MultiIndex must be unique: rebuild it with `MultiIndex.from_tuples`")
    for level, own in zip(levels, codes, strict=True):
        if own.dtype.kind != "i" or len(own) != len(codes[0]) or ((own < -1) | (own >= np.int64(len(level)))).any():
            raise BadValue("the codes of a MultiIndex do not fit its levels")


@lru_cache(8)
def _string_dtype(storage: str, has_na: bool) -> Any:
    """Stored tables of pandas 2.2 have the storage `pyarrow_numpy`."""
    return pd.StringDtype(storage) if has_na else pd.StringDtype(storage.removesuffix("_numpy"), np.nan)


def _with_frequency(index: Any, frequency: str) -> Any:
    try:
        return type(index)(index, freq=frequency)
    except ValueError:
        if _VERSION >= (3, 0):
            raise
        why = f"the index has the frequency {frequency!r:.100} of pandas 3 or later"
        raise BadValue(f"{why}, but this process has pandas {pd.__version__}: upgrade it") from None


def _to_objects(array: pa.Array, missing: Any) -> Any:
    values = array.to_numpy(zero_copy_only=False)
    if values.dtype.kind == "M" and ((values < _DAYS[0]) | (values > _DAYS[1])).any():
        raise ValueError("a date is out of range")
    cells = values.astype(object)
    if array.null_count:
        cells[_to_numpy(array.is_null())] = missing
    return cells


def _from_numpy(values: Any) -> pa.Array:
    dtype = values.dtype
    if dtype.kind not in "biufcmM" or dtype.char in "gG" or not dtype.isnative:
        raise BadValue(f"Arrow lacks the dtype {dtype}; convert it with `astype`")
    if dtype.kind == "c":
        return pa.StructArray.from_arrays([pa.array(values.real), pa.array(values.imag)], ["real", "imag"])
    return pa.array(values, memory_pool=pa.system_memory_pool())


def _to_numpy(array: pa.Array) -> Any:
    if pa.types.is_struct(array.type):
        pairs = np.stack([_to_numpy(array.field(name)) for name in ("real", "imag")], axis=1)
        return pairs.view(f"c{2 * pairs.itemsize}")[:, 0]
    if not pa.types.is_primitive(array.type):
        raise ValueError(f"a column of {array.type} does not fit its form")
    return array.to_numpy(zero_copy_only=False)


def _frequency_text(index: Any) -> str:
    with contextlib.suppress(ValueError):
        if type(index)(index.to_series(), freq=index.freqstr).freq == index.freq:
            return str(index.freqstr)
    raise BadValue(f"the frequency {index.freq!r} cannot be stored: remove it with `index.freq = None`")
