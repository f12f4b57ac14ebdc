"""Builds Arrow tables from the runs that ``bulk`` reads. Imported on first use, because Arrow is slow to load.

A run has one session, sender, first seq and first n. numpy expands these into one value per message. Bodies and times are
passed to Arrow as whole lists. So no Python code loops over messages, except over those with headers.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from trilogue.actors.protocol.format.headers import unpack_headers
from trilogue.actors.protocol.format.records import ERASED, HeadedRun, Run, size_of
from trilogue.actors.protocol.ids import check_session, sender_of
from trilogue.actors.protocol.layout import Layout
from trilogue.client.connection.queries import SEQ_MAX, Start, check_after, check_count
from trilogue.client.reading.bulk import BulkReader, SeqRange, each
from trilogue.client.reading.selection import SelectedSessions, matches_in


class Tables(BulkReader):
    """Reads tables for one client."""

    async def table(self, session: str, after: int, limit: int | None) -> pa.Table:
        """Return up to `limit` messages of one session."""
        check_session(session)
        after = check_after(after)
        if limit is not None:
            limit = check_count("limit", limit, 1, SEQ_MAX)
        head, deleted_upto = await self._history.extent(session)
        if isinstance(after, Start):
            after = deleted_upto
        upto = head if limit is None else min(head, after + limit)
        spans = [SeqRange(session, after, upto)]
        return await self.with_stores_of(session, lambda stores: _collected(self.runs(stores, each(spans)), None))

    async def of_selection(self, selection: SelectedSessions, limit: int | None) -> pa.Table:
        """Return up to `limit` untrimmed messages. Those of each session are together, and in order."""

        async def spans_in(layout: Layout, log: int) -> list[SeqRange]:
            heads = await self.heads([name for name in selection.names if layout.log_of(name) == log])
            spans = {name: SeqRange(name, 0, head) for name, head in heads.items()}
            for name, first_seq, last_seq in (await matches_in(self._links, log, selection.patterns, limit)).values():
                spans[name] = SeqRange(name, first_seq - 1, min(last_seq, first_seq - 1 + (limit or last_seq)))
            return sorted(spans.values())

        async def pages(layout: Layout) -> AsyncGenerator[list[Run]]:
            listed = await asyncio.gather(*(spans_in(layout, log) for log in layout.logs))
            for log, spans in zip(layout.logs, listed, strict=True):
                async with aclosing(self.runs(self.stores_of(log), each(spans), passes_over_gone=True)) as found:
                    async for runs in found:
                        yield runs

        return await self._links.across(lambda layout: _collected(pages(layout), limit))


async def _collected(pages: AsyncGenerator[list[Run]], limit: int | None) -> pa.Table:
    columns, parts, count = RowCollector(), [], 0
    async with aclosing(pages):
        async for runs in pages:
            for run in runs:
                columns.take(run)
            count += columns.count
            parts.append(columns.cut())
            if limit is not None and count >= limit:
                break
    return pa.Table.from_batches([columns.batch(part) for part in parts], SCHEMA).slice(0, limit)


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
"""The columns of a table of messages."""

INT64_MIN = -(2**63)
INT64_MAX = 2**63 - 1
_HEAD_NUMBERS: Final = 7  # How many numbers `RowCollector.take` records for each run.
type Ints = NDArray[np.int64]


class NameDictionary:
    """The distinct values of a dictionary-encoded column, in order of first use."""

    def __init__(self) -> None:
        self.codes: dict[str, int] = {}
        self._values: pa.Array | None = None

    def code(self, name: str) -> int:
        """Return the name's dictionary index, adding the name if it is new."""
        return self.codes.setdefault(name, len(self.codes))

    @property
    def values(self) -> pa.Array:
        """All names, as an Arrow array."""
        if self._values is None or len(self._values) != len(self.codes):
            self._values = pa.array(list(self.codes), pa.string())
        return self._values


class RowChunk(NamedTuple):
    """A chunk of table rows, with names as dictionary indices (`NameDictionary.code`)."""

    session: pa.Array
    seq: pa.Array
    sender: pa.Array
    sender_id: pa.Array
    n: pa.Array
    sent_at: pa.Array
    stored_at: pa.Array
    body: pa.Array
    headers: pa.Array


class RowCollector:
    """Collects runs and converts them into table rows."""

    def __init__(self) -> None:
        self._sessions = NameDictionary()
        self._senders = NameDictionary()
        self._sender_ids = NameDictionary()
        self._begin()

    def _begin(self) -> None:
        self.count = 0  # Number of collected rows.
        self.size_bytes = 0  # Total size of their bodies and headers.
        self._heads: list[int] = []
        self._sent_at_us: list[int] = []
        self._bodies: list[bytes | None] = []
        self._headers: dict[int, bytes] = {}  # The packed headers, by row.

    @property
    def names(self) -> int:
        """The number of distinct session names and sender ids in the dictionaries."""
        return len(self._sessions.codes) + len(self._sender_ids.codes)

    def take(self, run: Run) -> None:
        """Add the messages of a run."""
        count = len(run.bodies)
        self._heads += (
            count,
            self._sessions.code(run.session),
            self._senders.code(sender_of(run.sender_id)),
            self._sender_ids.code(run.sender_id),
            run.first_seq - self.count,
            run.first_n - self.count,
            run.stored_at_us,
        )
        self._sent_at_us += run.sent_at_us
        self._bodies += [None] if run.kind == ERASED else run.bodies
        if type(run) is HeadedRun:
            self._headers.update(enumerate(run.headers, self.count))
        self.count += count
        self.size_bytes += size_of(run)

    def cut(self) -> RowChunk:
        """Return the rows that were collected since the last call."""
        heads = np.array(self._heads, np.int64).reshape(-1, _HEAD_NUMBERS)
        counts, sessions, senders, sender_ids, seq_offsets, n_offsets, stored_at_us = heads.T
        row = np.arange(self.count, dtype=np.int64)

        def each(per_run: Ints) -> Ints:
            return np.repeat(per_run, counts)

        rows = RowChunk(
            session=pa.array(each(sessions).astype(np.int32)),
            seq=pa.array(each(seq_offsets) + row),
            sender=pa.array(each(senders).astype(np.int32)),
            sender_id=pa.array(each(sender_ids).astype(np.int32)),
            n=pa.array(each(n_offsets) + row),
            sent_at=pa.array(_as_int64(self._sent_at_us)).view(_TIME),
            stored_at=pa.array(each(stored_at_us)).view(_TIME),
            body=pa.array(self._bodies, pa.binary()),
            headers=headers_column(self.count, self._headers),
        )
        self._begin()
        return rows

    def batch(self, rows: RowChunk) -> pa.RecordBatch:
        """Convert rows from `cut` into a record batch with dictionary-encoded names."""
        arrays = rows._replace(
            session=pa.DictionaryArray.from_arrays(rows.session, self._sessions.values),
            sender=pa.DictionaryArray.from_arrays(rows.sender, self._senders.values),
            sender_id=pa.DictionaryArray.from_arrays(rows.sender_id, self._sender_ids.values),
        )
        return pa.RecordBatch.from_arrays(list(arrays), schema=SCHEMA)


def headers_column(rows: int, packed: Mapping[int, bytes] | None = None) -> pa.Array:
    """Return a `headers` column of length `rows`. `packed` maps row numbers, in ascending order, to serialized headers."""
    ends = np.zeros(rows + 1, np.int32)
    names: list[str] = []
    values: list[str] = []
    for row, one in (packed or {}).items():
        headers = unpack_headers(one)
        ends[row + 1] = len(headers)
        names += headers
        values += headers.values()
    return pa.MapArray.from_arrays(ends.cumsum(dtype=np.int32), pa.array(names, pa.string()), pa.array(values, pa.string()))


def with_headers_column(rows: pa.Table) -> pa.Table:
    """Return the rows, with an empty column `headers` added if it is missing. An export may lack that column."""
    return rows if "headers" in rows.column_names else rows.append_column("headers", headers_column(rows.num_rows))


def _as_int64(values: list[int]) -> Ints:
    try:
        return np.array(values, np.int64)
    except OverflowError:
        return np.array([min(max(value, INT64_MIN), INT64_MAX) for value in values], np.int64)
