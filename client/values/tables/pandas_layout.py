"""Converts pandas' frames to Arrow and back, column by column. pyarrow's own conversion changes many dtypes, labels and cells.

A frame's *layout* has what Arrow lacks: the index, the labels, `attrs`, the flags, and each column's *form*:

    numpy, masked, string, arrow    the family of the dtype, and its parameters
    zoned, period                   times with their zone, and ordinals with their dtype
    category, interval              codes with the index of the categories, and structs with the form of the ends
    object                          objects of one simple type, and the name of their missing value
    cells                           any other objects, as a list in the value codec; the Arrow column has only nulls

An index is a range, levels with their codes, or a column in a stream of its own.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from datetime import date
from typing import Any, Final

import numpy as np
import pyarrow as pa

from trilogue.client.values.pandas_scalars import dump_zone, load_zone
from trilogue.client.values.tables.ipc import EMPTY_CELLS_MAX, read_ipc, single, table_of, write_ipc
from trilogue.client.values.tables.kinds import library, refused_column
from trilogue.client.values.value_format import BadValue

pd = library("pandas")
Layout = dict[str, Any]
Form = list[Any]
_SIMPLE_TYPES: Final = {str: pa.string(), bytes: pa.binary(), date: pa.date32(), bool: pa.bool_()}
_MISSING: Final = {"None": None, "nan": np.nan, "NA": pd.NA, "NaT": pd.NaT}
_MISSING_BY_TYPE: Final = {type(one): name for name, one in _MISSING.items()}
_MASKED: Final = {"b": pd.arrays.BooleanArray, "f": pd.arrays.FloatingArray} | dict.fromkeys("iu", pd.arrays.IntegerArray)


class PandasWriter:
    """`encode` returns the stored form of any value, and `bytes_of` that of a stream."""

    def __init__(self, encode: Callable[[Any], Any], bytes_of: Callable[[memoryview], Any]) -> None:
        self._encode = encode
        self._bytes_of = bytes_of

    def write(self, value: Any) -> tuple[pa.Table, Layout]:
        """Return the columns and the layout of a DataFrame or a Series. Raises `BadValue`."""
        arrays, names, forms = [], [], []
        for label, column in value.items() if value.ndim == 2 else [(value.name, value)]:
            try:
                array, form = self._column(column)
            except (BadValue, pa.ArrowException, UnicodeError) as error:
                raise refused_column(label, str(error)) from None
            arrays.append(array)
            names.append("" if label is None else str(label).encode(errors="replace").decode())
            forms.append(form)
        layout: Layout = {"forms": forms, "allows_duplicates": value.flags.allows_duplicate_labels}
        for name in ("index", "attrs", "columns" if value.ndim == 2 else "name"):
            try:
                layout[name] = (self._index if name in ("index", "columns") else self._encode)(getattr(value, name))
            except BadValue as error:
                raise error.within(f".{name}") from None
        return table_of(arrays, names, len(value)), layout

    def _index(self, index: Any) -> Layout:
        layout = {"names": self._encode([*index.names])}
        if type(index) is pd.RangeIndex:
            return layout | {"range": [index.start, index.stop, index.step]}
        if type(index) is pd.MultiIndex:
            arrays = [*map(pa.array, index.codes)]
            layout["levels"] = [*map(self._index, index.levels)]
        elif type(index).__module__.partition(".")[0] != "pandas":
            raise BadValue(f"a {type(index).__name__} cannot be stored: use `reset_index()`")
        else:
            array, layout["form"] = self._column(index)
            arrays = [array]
            if isinstance(index, pd.DatetimeIndex | pd.TimedeltaIndex) and index.freq is not None:
                layout["freq"] = _frequency_text(index)
        return layout | {"stream": self._bytes_of(write_ipc(table_of(arrays, [""] * len(arrays), len(index))))}

    def _column(self, column: Any) -> tuple[Any, Form]:
        """Convert a Series or an Index."""
        dtype, values = column.dtype, column.array
        if isinstance(dtype, np.dtype):
            return self._objects(column.tolist()) if dtype.kind == "O" else (_from_numpy(column.to_numpy()), ["numpy"])
        if type(values) in _MASKED.values():
            return pa.array(values), ["masked"]
        if type(dtype) is pd.StringDtype:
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
            (left, form), (right, _) = self._column(values.left), self._column(values.right)
            return pa.StructArray.from_arrays([left, right], ["left", "right"]), ["interval", form, values.closed]
        raise BadValue(f"Arrow lacks the dtype {dtype}; convert it with `to_numpy()` or `astype`")

    def _objects(self, cells: list[Any]) -> tuple[Any, Form]:
        types = {*map(type, cells)}
        missing = [_MISSING_BY_TYPE[one] for one in types if one in _MISSING_BY_TYPE] or ["None"]
        present = [one for one in types if one not in _MISSING_BY_TYPE]
        is_simple = len(present) == len(missing) == 1 and present[0] in _SIMPLE_TYPES
        if is_simple and (float not in types or all(one != one for one in cells if type(one) is float)):
            with contextlib.suppress(UnicodeError, pa.ArrowException):
                return pa.array(cells, _SIMPLE_TYPES[present[0]], from_pandas=True), ["object", missing[0]]
        return pa.nulls(len(cells)), ["cells", self._encode(cells)]


class PandasReader:
    """Reverses `PandasWriter`. The input may be untrusted, and the result is writable."""

    def __init__(self, decode: Callable[[Any], Any]) -> None:
        self._decode = decode
        self._range_items_left = EMPTY_CELLS_MAX  # pandas may expand a range of labels or categories.

    def read(self, table: pa.Table, layout: Layout, is_series: bool) -> Any:
        """Return a DataFrame or a Series."""
        self._range_items_left += len(table)
        arrays = [self._column(one, form) for one, form in zip(table.columns, layout["forms"], strict=True)]
        rows = pd.RangeIndex(len(table))
        if is_series:
            value = pd.Series(arrays[0], rows, arrays[0].dtype, self._decode(layout["name"]), copy=False)
        else:  # pandas would infer another dtype for a bare array of objects.
            columns = (pd.Series(one, rows, object, copy=False) if one.dtype == object else one for one in arrays)
            value = pd.DataFrame(dict(enumerate(columns)), rows, copy=True)  # The copy joins the columns into blocks.
            value.columns = self._index(layout["columns"])
        value.index = self._index(layout["index"])
        value.attrs = self._decode(layout["attrs"])
        value.flags.allows_duplicate_labels = layout["allows_duplicates"]
        return value.copy() if is_series else value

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
            return pd.MultiIndex([*map(self._index, layout["levels"])], codes, names=names, copy=True)
        values = self._column(table.column(0), layout["form"])
        index = pd.Index(values, values.dtype, copy=True, name=names[0], tupleize_cols=False)
        return type(index)(index, freq=layout["freq"]) if "freq" in layout else index

    def _column(self, column: pa.ChunkedArray, form: Form) -> Any:
        """Return an array of numpy or of pandas, which may share the column's memory."""
        match form:
            case ["numpy"]:
                return _to_numpy(single(column))
            case ["masked"]:
                values = _to_numpy(single(column).fill_null(pa.scalar(False).cast(column.type)))
                return _MASKED[values.dtype.kind](values, _to_numpy(single(column).is_null()))
            case ["string", storage, has_na] if column.type in (pa.string(), pa.large_string()):
                return (pd.StringDtype(storage) if has_na else pd.StringDtype(storage, np.nan)).__from_arrow__(column)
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
                return np.fromiter((_MISSING[missing] if one is None else one for one in column.to_pylist()), object)
            case ["cells", cells]:
                return np.fromiter(self._decode(cells), object)
        raise ValueError("a column has an unknown form")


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
