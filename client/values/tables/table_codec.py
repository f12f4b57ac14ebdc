"""Stores, loads and compares tables.

A table's data is ``[stream, layout]``, and its detail is its kind. The stream is Arrow IPC (``ipc``), with one column for an
array or a Series. The layout is nil, except for pandas (``pandas_layout``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import pyarrow as pa

from trilogue.client.values.arrays import are_equal_arrays
from trilogue.client.values.tables.ipc import batch_of, read_ipc, single, table_of, write_ipc
from trilogue.client.values.tables.kinds import KINDS, kind_of, library, refused_column
from trilogue.client.values.value_format import BadValue

Convert = Callable[[Any], Any]


def unchanged(value: Any) -> Any:
    """Stand in for the value codec where a layout stays in this process."""
    return value


def as_arrow(value: Any, encode: Convert = unchanged, bytes_of: Convert = bytes) -> tuple[pa.Table, Any]:
    """Return the columns and the layout of any table. Raises `BadValue`."""
    match kind_of(type(value)):
        case "pandas.DataFrame" | "pandas.Series":
            from trilogue.client.values.tables.pandas_layout import PandasWriter

            return PandasWriter(encode, bytes_of).write(value)
        case "polars.DataFrame":
            return _from_polars(value), None
        case "polars.Series":
            return _from_polars(value.to_frame()), None
        case "pyarrow.Table":
            return value, None
        case "pyarrow.RecordBatch":
            return pa.Table.from_batches([value]), None
    return pa.Table.from_arrays([value], [""]), None


def dump_table(value: Any, encode: Convert, bytes_of: Convert) -> list[Any]:
    """Return a table's data. `encode` returns the stored form of any value, and `bytes_of` that of a stream."""
    table, layout = as_arrow(value, encode, bytes_of)
    return [bytes_of(write_ipc(table)), layout]


def load_table(data: Any, kind: Any, decode: Convert) -> Any:
    """Reverse `dump_table`. The input may be untrusted. Raises `BadValue`."""
    if kind not in KINDS:
        raise BadValue(f"this release cannot load a {kind!s:.100}")
    with _failing_as(lambda why: BadValue(f"the stored table is not valid: {why}")):
        stream, layout = data[:2]
        table = read_ipc(stream)
        if not kind.startswith("pandas"):
            return from_arrow(table, kind)
        from trilogue.client.values.tables.pandas_layout import PandasReader

        return PandasReader(decode).read(table, layout, kind == "pandas.Series")


def from_arrow(table: pa.Table, kind: str) -> Any:
    """Reverse `as_arrow` for a kind that has no layout."""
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


def _from_polars(frame: Any) -> pa.Table:
    tables = [*map(_from_polars_column, frame.get_columns())]
    if not tables:
        return table_of([], [], frame.height)
    return pa.Table.from_arrays([one.column(0) for one in tables], schema=pa.schema([one.field(0) for one in tables]))


def _from_polars_column(column: Any) -> pa.Table:
    refusal = partial(
        refused_column, column.name, f"Arrow lacks the type {column.dtype}; convert it with `cast` or `to_list()`"
    )
    if column.dtype == library("polars").Object:  # Polars would export the addresses of the objects.
        raise refusal()
    with _failing_as(lambda _: refusal()):
        table = (column if column.dtype.is_numeric() else column.rechunk()).to_frame().to_arrow()
        if not column.dtype.is_numeric() and _to_polars(table.slice(0, 1)).dtypes != [column.dtype]:
            raise refusal()
    return table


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
