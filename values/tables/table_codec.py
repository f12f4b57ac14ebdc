"""Stores, loads and compares tables.

A table's data is ``[stream, layout]``, and its detail is its kind. The stream is Arrow IPC (``ipc``), with one column for an
array or a Series. The layout is nil, except for pandas (``pandas_layout``).
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import pyarrow as pa

from trilogue.values.large.size_bounds import VALUE_BOUND_BYTES
from trilogue.values.libraries.arrays import are_equal_arrays
from trilogue.values.tables.blocks import as_table, write_columns
from trilogue.values.tables.ipc import batch_of, read_ipc, single, table_of, write_ipc
from trilogue.values.tables.kinds import KINDS, kind_of, library, refused_column
from trilogue.values.value_format import BadValue, over_limit_text

type Convert = Callable[[Any], Any]


def unchanged(value: Any) -> Any:
    """Stand in for the value codec where a layout stays in this process."""
    return value


def as_arrow(value: Any) -> tuple[pa.Table, Any]:
    """Return the columns and the layout of any table. Raises `BadValue`."""
    match kind_of(type(value)):
        case kind if kind.startswith("pandas"):
            columns, layout = _pandas_layout().PandasWriter(unchanged, bytes).write(value)
            return as_table(columns), layout
        case "polars.DataFrame":
            return _from_polars(value), None
        case "polars.Series":
            return _from_polars(value.to_frame()), None
        case "pyarrow.Table":
            return value, None
        case "pyarrow.RecordBatch":
            return pa.Table.from_batches([value]), None
    return pa.Table.from_arrays([value], [""]), None


def dump_table(value: Any, encode: Convert, bytes_of: Callable[..., Any]) -> list[Any]:
    """Return a table's data. `encode` returns the stored form of any value, and `bytes_of` that of a stream's parts."""
    if not (kind := kind_of(type(value))).startswith("pandas"):
        if kind.startswith("polars"):
            _check_polars_text(value)
        return [bytes_of(write_ipc(as_arrow(value)[0])), None]
    columns, layout = _pandas_layout().PandasWriter(encode, bytes_of, VALUE_BOUND_BYTES).write(value)
    return [bytes_of(*write_columns(columns)), layout]


def _check_polars_text(value: Any) -> None:
    """Polars may keep one string for many cells, but Arrow gets a copy for each."""
    polars = library("polars")
    columns = value.get_columns() if isinstance(value, polars.DataFrame) else [value]
    size_bytes = sum(one.estimated_size() for one in columns if one.dtype in (polars.String, polars.Binary))
    if size_bytes > VALUE_BOUND_BYTES:
        raise BadValue(over_limit_text("the table", size_bytes))


def load_table(data: Any, kind: Any, decode: Convert) -> Any:
    """Reverse `dump_table`. The input may be untrusted. Raises `BadValue`."""
    if kind not in KINDS:
        raise BadValue(f"this release cannot load a {kind!s:.100}")
    with _failing_as(partial(_not_loaded, kind)):
        stream, layout = data[:2]
        if kind.startswith("pandas"):
            return _pandas_layout().PandasReader(decode).read(stream, layout, kind)
        return from_arrow(read_ipc(stream), kind)


def _not_loaded(kind: str, why: str) -> BadValue:
    names = dict.fromkeys((kind.partition(".")[0], "pyarrow"))
    versions = " and ".join(f"{name} {sys.modules[name].__version__}" for name in names if sys.modules.get(name))
    return BadValue(f"the stored table is not valid, or needs a later version than this process has ({versions}): {why}")


def from_arrow(table: pa.Table, kind: str) -> Any:
    match kind:
        case "polars.DataFrame":
            return _to_polars(table)
        case "polars.Series":
            return _to_polars(table).to_series()
        case "pyarrow.Table":
            return table
        case "pyarrow.RecordBatch":
            return batch_of(table, [*map(single, table.columns)])
    return single(table.column(0)) if kind == "pyarrow.Array" else table.column(0)


def are_equal_tables(one: Any, other: Any, are_equal: Callable[[Any, Any], bool]) -> bool:
    """Whether two values are tables with the same class, types, labels and cells. `are_equal` compares other values."""
    if type(one) is not type(other):
        return False
    try:
        (ours, our_layout), (theirs, their_layout) = as_arrow(one), as_arrow(other)
        if ours.shape != theirs.shape or not ours.schema.equals(theirs.schema, check_metadata=True):
            return False
        return are_equal(our_layout, their_layout) and all(map(_are_equal_columns, ours.columns, theirs.columns))
    except BadValue:  # Only a custom serializer can have stored them.
        return bool(one.equals(other))


def _are_equal_columns(one: pa.ChunkedArray, other: pa.ChunkedArray) -> bool:
    """For Arrow, NaN differs from itself."""
    if one.equals(other):
        return True
    if pa.types.is_floating(one.type):
        return one.is_null().equals(other.is_null()) and are_equal_arrays(one.to_numpy(), other.to_numpy())
    return write_ipc(pa.table([one], [""])).obj == write_ipc(pa.table([other], [""])).obj


@cache
def _pandas_layout() -> Any:
    """Importing this module imports pandas."""
    from trilogue.values.tables import pandas_layout

    return pandas_layout


def _from_polars(frame: Any) -> pa.Table:
    tables = [*map(_from_polars_column, frame.get_columns())]
    if not tables:
        return table_of([], [], frame.height)
    return pa.Table.from_arrays([one.column(0) for one in tables], schema=pa.schema([one.field(0) for one in tables]))


def _from_polars_column(column: Any) -> pa.Table:
    reason = f"Arrow lacks the type {column.dtype}; convert it with `cast` or `to_list()`"
    refusal = partial(refused_column, column.name, reason)
    if column.dtype == library("polars").Object:  # Polars would export the addresses of the objects.
        raise refusal()
    with _failing_as(lambda _: refusal()):
        if not column.dtype.is_nested():
            table = (column if column.dtype.is_numeric() else column.rechunk()).to_frame().to_arrow()
            sample = table.slice(0, 1)
        else:
            table = _from_nested(column)
            sample = read_ipc(write_ipc(table.slice(0, 1)))  # Polars 1 also imports slices wrongly.
        if not column.dtype.is_numeric() and _to_polars(sample).dtypes != [column.dtype]:
            raise refusal()
    return table


def _from_nested(column: Any) -> pa.Table:
    """Export a copy, because Polars 1 exports a slice of a nested column with wrong offsets."""
    cells = column.alias("cells").rechunk()  # Polars takes some names for patterns.
    return cells.gather(library("polars").int_range(len(column), eager=True)).alias(column.name).to_frame().to_arrow()


def _to_polars(table: pa.Table) -> Any:
    polars = library("polars")
    if not table.num_columns:
        return polars.DataFrame(height=len(table)) if len(table) else polars.DataFrame()
    frame = polars.from_arrow(table)
    frame.columns = table.column_names  # Polars invents a name in place of an empty one.
    return frame


@contextmanager
def _failing_as(error_for: Callable[[str], BadValue]) -> Iterator[None]:
    """Turn the errors of the libraries into `BadValue`. A panic of Polars is not an `Exception`."""
    try:
        yield
    except BadValue:
        raise
    except BaseException as error:
        if isinstance(error, Exception) or type(error).__name__ == "PanicException":
            raise error_for(f"{error!r:.300}") from None
        raise
