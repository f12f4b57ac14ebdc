"""The columns of a table of messages. Imported on first use, because Arrow is slow to load."""

from collections.abc import Sequence
from itertools import chain
from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilogue.actors.net.framing import array_head
from trilogue.actors.protocol.format.records import ERASED
from trilogue.wire import ReaderBatch

_NAME: Final = pa.dictionary(pa.int32(), pa.string())
_TIME: Final = pa.timestamp("us", tz="UTC")
HEADERS: Final = pa.map_(pa.string(), pa.string())
SCHEMA: Final = pa.schema(
    [
        pa.field("session", _NAME, nullable=False),
        pa.field("seq", pa.int64(), nullable=False),
        pa.field("sender", _NAME, nullable=False),
        pa.field("sender_id", _NAME, nullable=False),
        pa.field("n", pa.int64(), nullable=False),
        pa.field("sent_at", _TIME, nullable=False),
        pa.field("stored_at", _TIME, nullable=False),
        pa.field("body", pa.binary()),  # Null for an erased message.
        pa.field("headers", HEADERS),  # Empty for a message without headers; never null.
    ]
)
PLAIN_SCHEMA: Final = pa.schema([one.with_type(pa.string()) if one.type == _NAME else one for one in SCHEMA])
"""`SCHEMA` without dictionaries. Those take 30 times as long to convert to Python, and Ray cannot join different ones."""

INT64_MAX: Final = 2**63 - 1
MAPS_AT_ONCE: Final = 64
"""Python reuses the memory of so many dicts, which halves their cost."""

_EMPTY_MAP: Final = msgspec.msgpack.encode({})
_decode_maps: Final = msgspec.msgpack.Decoder(list[dict[str, str]]).decode


def table_of(batch: ReaderBatch) -> pa.Table:
    """Implement `MessagePage.table`."""
    rows = len(batch)

    def texts(column: str | list[str]) -> pa.Array:
        return pa.repeat(pa.scalar(column, pa.string()), rows) if isinstance(column, str) else pa.array(column, pa.string())

    def numbers(column: int | list[int]) -> Any:
        return np.arange(column, column + rows, dtype=np.int64) if isinstance(column, int) else pa.array(column, pa.int64())

    def times(column: int | list[int]) -> pa.Array:
        if isinstance(column, int):
            return pa.array(np.full(rows, min(column, INT64_MAX), np.int64)).view(_TIME)
        try:
            return pa.array(column, pa.int64()).view(_TIME)
        except OverflowError:  # A sender chooses its own times.
            return times([min(time_us, INT64_MAX) for time_us in column])

    senders = texts(batch.senders)
    is_erased = np.array(batch.listed(batch.edits)) == ERASED if batch.edits else None
    columns = [
        texts(batch.sessions),
        numbers(batch.seqs),
        senders,
        pc.binary_join_element_wise(senders, texts(batch.origins), ""),
        numbers(batch.ns),
        times(batch.sent_at_us),
        times(batch.stored_at_us),
        pa.array(batch.bodies, pa.binary(), mask=is_erased),
        headers_column(rows, batch.headers or ()),
    ]
    return pa.table(columns, schema=PLAIN_SCHEMA)


def headers_column(rows: int, packed: Sequence[bytes] = ()) -> pa.Array:
    """Return a column `headers`. `packed` has the packed headers of each row, or is empty if none has any."""
    if not packed:
        return pa.MapArray.from_arrays(np.zeros(rows + 1, np.int32), *[pa.array([], pa.string())] * 2)
    indexes, distinct = (encoded := pa.array(packed, pa.binary()).dictionary_encode()).indices, encoded.dictionary
    if len(distinct) < rows:
        packed = distinct.to_pylist()
    sizes, names, values = [0], list[str](), list[str]()
    for at in range(0, len(packed), MAPS_AT_ONCE):
        some = [one or _EMPTY_MAP for one in packed[at : at + MAPS_AT_ONCE]]
        maps = _decode_maps(array_head(len(some)) + b"".join(some))
        sizes += map(len, maps)
        names += chain.from_iterable(maps)
        values += chain.from_iterable(map(dict.values, maps))
    ends = pc.cumulative_sum(pa.array(sizes, pa.int32()))
    column = pa.MapArray.from_arrays(ends, pa.array(names, pa.string()), pa.array(values, pa.string()))
    return column.take(indexes) if len(distinct) < rows else column


def with_headers_column(rows: pa.Table) -> pa.Table:
    """Return the rows, with an empty column `headers` added if it is missing. An export may lack that column."""
    return rows if "headers" in rows.column_names else rows.append_column("headers", headers_column(rows.num_rows))


def joined_tables(tables: Sequence[pa.Table]) -> pa.Table:
    """Join tables with `SCHEMA` into one whose chunks share their dictionaries."""
    return pa.concat_tables(tables).unify_dictionaries() if tables else SCHEMA.empty_table()
