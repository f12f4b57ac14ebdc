"""The contents (``digests``) of a table: its labels and its cells, whatever their layout in memory."""

import sys
from collections.abc import Callable, Iterable
from typing import Any, Protocol

import pyarrow as pa

from trilogue.values.tables.table_codec import as_arrow


class CellReader(Protocol):
    def count(self, items: int) -> None: ...
    def contents(self, value: Any) -> Any: ...
    def each(self, values: Iterable[Any]) -> list[Any]: ...
    def of_array(self, array: Any) -> list[Any]: ...
    def of_slices(self, length: int, read: Callable[[slice], Any]) -> list[int]: ...


def table_contents(table: Any, kind: str, reader: CellReader) -> list[Any]:
    """Return the contents of a table of this kind (``kinds``). Raises `BadValue` if it cannot be stored."""
    if kind == "pandas.DataFrame":
        columns = [_of_pandas(column.array, reader) for _, column in table.items()]
        return [_of_index(table.columns, reader), _of_index(table.index, reader), columns, reader.contents(table.attrs)]
    if kind == "pandas.Series":
        return [reader.contents([table.name, table.attrs]), _of_index(table.index, reader), _of_pandas(table.array, reader)]
    if kind.startswith("pandas"):
        return _of_pandas(table, reader)
    arrow, _ = as_arrow(table)
    return [arrow.column_names, [_of_arrow(column, reader) for column in arrow.columns]]


def _of_index(index: Any, reader: CellReader) -> list[Any]:
    levels = [_of_pandas(index.get_level_values(level).array, reader) for level in range(index.nlevels)]
    return [reader.each(index.names), levels]


def _of_pandas(array: Any, reader: CellReader) -> list[Any]:
    pandas = sys.modules["pandas"]
    if type(array) is pandas.arrays.NumpyExtensionArray:
        return reader.of_array(array.to_numpy())
    if isinstance(array.dtype, pandas.CategoricalDtype):
        return [_of_index(array.categories, reader), array.ordered, reader.of_array(array.codes)]
    if not isinstance(array.dtype, pandas.StringDtype) and (array.dtype.kind in "mM" or hasattr(array, "__arrow_array__")):
        try:
            cells = pa.array(array)
        except pa.ArrowException:  # A third party's dtype may have no form in Arrow.
            pass
        else:
            return _of_arrow(cells if isinstance(cells, pa.ChunkedArray) else pa.chunked_array([cells]), reader)
    return reader.of_array(array.to_numpy(object))  # pandas 2 loads a column of text as one of objects.


def _of_arrow(column: pa.ChunkedArray, reader: CellReader) -> list[Any]:
    """The buffers differ between equal columns, in their chunks, their offsets, and the bytes behind missing values."""
    return reader.of_slices(len(column), lambda part: _of_cells(column[part], reader))


def _of_cells(cells: pa.ChunkedArray, reader: CellReader) -> list[Any]:
    kind = cells.type
    if isinstance(kind, pa.BaseExtensionType):
        return _of_cells(pa.chunked_array([chunk.storage for chunk in cells.chunks], kind.storage_type), reader)
    if pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_boolean(kind) or pa.types.is_timestamp(kind):
        missing = reader.of_array(cells.is_null().to_numpy()) if cells.null_count else None
        return [str(kind), missing, reader.of_array(cells.drop_null().to_numpy())]
    reader.count(len(cells))
    return reader.each(cells.to_pylist())
