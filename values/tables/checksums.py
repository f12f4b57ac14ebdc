"""Checksums the contents of pandas' and Polars' tables, for ``fingerprints``. It copies only a slice of rows at a time.

A checksum is valid only within one process. Arrow's tables need nothing here, because they expose their buffers.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final

from zlib_ng.zlib_ng import crc32

from trilogue.values.tables.kinds import library

SLICE_CELLS: Final = 1 << 20
OBJECT_SLICE_CELLS: Final = 1 << 14
SAMPLE_CELLS: Final = 1 << 12
SAMPLE_ROWS_MIN: Final = 8
_SEPARATE_COLUMNS_MAX: Final = 16
Objects = Callable[[list[Any]], int]
"""Hashes the cells of a column of objects."""


def is_mutable_table(value: Any) -> bool:
    """Whether the value is a frame, a series, an index or an array of pandas or Polars."""
    pd, pl = sys.modules.get("pandas"), sys.modules.get("polars")
    if pd and isinstance(value, pd.DataFrame | pd.Series | pd.Index | pd.api.extensions.ExtensionArray):
        return True
    return bool(pl and isinstance(value, pl.DataFrame | pl.Series))


def cells_in(table: Any) -> int:
    """Return the number of cells."""
    return len(table) * _width(table)


def sample_of(table: Any) -> Any:
    """Return evenly spaced rows, which include the last one. A small table is returned itself."""
    step = len(table) // max(SAMPLE_ROWS_MIN, SAMPLE_CELLS // _width(table))
    return table if step <= 1 else _rows(table, slice((len(table) - 1) % step, None, step))


def checksum_of(table: Any, objects: Objects) -> int:
    """Return a checksum of the table's labels, types and cells."""
    is_polars = hasattr(table, "to_arrow") and hasattr(table, "n_chunks")
    return hash(tuple((_polars if is_polars else _pandas)(table, objects)))


def _width(table: Any) -> int:
    return max(1, table.shape[1]) if len(table.shape) > 1 else 1


def _rows(table: Any, rows: slice) -> Any:
    return getattr(table, "iloc", table)[rows]


def _slices(table: Any, cells: int = SLICE_CELLS) -> Iterator[Any]:
    rows = max(1, cells // _width(table))
    if len(table) <= rows:
        return iter([table])
    return (_rows(table, slice(start, start + rows)) for start in range(0, len(table), rows))


def _polars(table: Any, objects: Objects) -> Iterator[Hashable]:
    pl = sys.modules["polars"]
    frame = table.to_frame() if isinstance(table, pl.Series) else table
    schema = frame.schema
    yield repr(schema)
    unhashable = [name for name, dtype in schema.items() if dtype == pl.Object]
    for name in unhashable:
        yield from (objects(part.to_list()) for part in _slices(frame[name], OBJECT_SLICE_CELLS))
    if len(unhashable) < len(schema):
        for part in _slices(frame.drop(unhashable) if unhashable else frame):
            yield part.hash_rows().implode().hash().item()


def _pandas(table: Any, objects: Objects) -> Iterator[Hashable]:
    pd = sys.modules["pandas"]
    if isinstance(table, pd.DataFrame):
        yield from _pandas(table.columns, objects)
        yield from _pandas(table.index, objects)
        yield from _frame(table, objects)
    elif isinstance(table, pd.RangeIndex):
        yield table.name, range(table.start, table.stop, table.step)
    elif isinstance(table, pd.MultiIndex):
        yield tuple(table.names)
        for part in _slices(table):
            for level in range(table.nlevels):
                yield from _column(part.get_level_values(level), objects)
    else:
        yield getattr(table, "name", None)
        yield from _pandas(table.index, objects) if isinstance(table, pd.Series) else ()
        yield from _column(table, objects)


def _frame(frame: Any, objects: Objects) -> Iterator[Hashable]:
    """Read many columns of one numpy dtype together, because pandas is slow to hand out each of them."""
    by_dtype: dict[Any, list[int]] = {}
    for position, dtype in enumerate(frame.dtypes.tolist()):
        by_dtype.setdefault(dtype if _is_plain(dtype) else None, []).append(position)
    for dtype, positions in by_dtype.items():
        yield dtype, tuple(positions)
        if dtype is None or len(positions) <= _SEPARATE_COLUMNS_MAX:
            for position in positions:
                yield from _column(frame.iloc[:, position], objects)
        else:
            for part in _slices(frame):
                yield crc32((part if len(by_dtype) == 1 else part.iloc[:, positions]).to_numpy().tobytes("F"))


def _is_plain(dtype: Any) -> bool:
    return isinstance(dtype, sys.modules["numpy"].dtype) and not dtype.hasobject


def _column(column: Any, objects: Objects) -> Iterator[Hashable]:
    pd, np = sys.modules["pandas"], sys.modules["numpy"]
    dtype, array = column.dtype, getattr(column, "array", column)
    if isinstance(getattr(dtype, "numpy_dtype", None), np.dtype) and type(array) is pd.arrays.NumpyExtensionArray:
        dtype = dtype.numpy_dtype
    yield str(dtype)
    if _is_plain(dtype):
        yield from (crc32(part.tobytes()) for part in _slices(np.asarray(array)))
    elif isinstance(array, pd.arrays.ArrowExtensionArray):
        yield _arrow(array.__arrow_array__())
    elif isinstance(dtype, pd.CategoricalDtype):
        yield dtype.ordered
        yield from _column(dtype.categories, objects)
        yield from _column(array.codes, objects)
    elif dtype.kind in "biufM" or isinstance(dtype, pd.PeriodDtype | pd.IntervalDtype):
        yield from (crc32(pd.util.hash_array(part, categorize=False)) for part in _slices(array))
    else:
        yield from (objects(np.asarray(part, object).tolist()) for part in _slices(array, OBJECT_SLICE_CELLS))


class _Sink:
    """A file that keeps only the checksum of what is written to it."""

    closed = False
    crc = 0

    def write(self, data: Any) -> None:
        self.crc = crc32(data, self.crc)


def _arrow(column: Any) -> int:
    """The IPC stream of a slice has only that slice's part of the buffers."""
    pa, sink = library("pyarrow"), _Sink()
    table = pa.table([column], names=[""])
    with pa.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table, max_chunksize=SLICE_CELLS)
    return sink.crc
