"""A read task of `read_sessions`: it reads one partition's messages from a store, and cuts them into Ray Data blocks.

A block ends after `part_rows_max` messages, or as soon as its bodies and headers reach `part_bytes`. A retried task therefore
returns the same blocks, so Ray can keep those of the first attempt. For the same reason, a retried task fails if any of its
messages is gone. A first attempt skips trimmed messages, unless it reads from a cursor without `skips_trimmed`.

If the partition has been divided, the task merges the messages of its descendants into the original order. If that happens
during the read, the task continues after its last message.
"""

import asyncio
import threading
from bisect import bisect_left, bisect_right
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, suppress
from itertools import accumulate
from operator import add, attrgetter, itemgetter
from queue import SimpleQueue
from typing import Any, Final, NamedTuple, cast

import pyarrow as pa

from trilogue.actors.protocol.delivery.excerpts import rows_where
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition
from trilogue.actors.protocol.errors import HistoryTrimmed, TrilogueError
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.client import Client
from trilogue.client.calls.call_column import CALL_FIELD, calls_of
from trilogue.client.client import parts_of
from trilogue.client.connection.routes import Divided
from trilogue.client.pages.columns import PLAIN_SCHEMA
from trilogue.client.pages.message_page import MessagePage
from trilogue.client.reading.bulk import SeqRange
from trilogue.client.reading.listing import SelectedSessions
from trilogue.client.reading.pattern_source import LogSpan, PatternSource
from trilogue.data_tools.export.manifest import rows_of
from trilogue.wire import PageEntry, ReaderBatch, RemovedMessages, concatenated

WITH_CALLS: Final = PLAIN_SCHEMA.append(CALL_FIELD)


class Part(NamedTuple):
    """The input of one read task: seq ranges of one partition's sessions. The task prefers to read from a store on `host`."""

    address: str
    token: str
    partition: int
    ranges: pa.Table
    host: str = ""
    tls: str = ""


class SpanPart(NamedTuple):
    """The input of a task that reads from a cursor: a span of a partition's log, and the `sessions` to keep (None for all)."""

    address: str
    token: str
    partition: int
    span: LogSpan
    sessions: SelectedSessions | None
    skips_trimmed: bool
    partitions: int  # Their number when the task was planned.
    host: str = ""
    tls: str = ""


type AnyPart = Part | SpanPart


def read(part: AnyPart, columns: list[str], *, is_retry: bool, limits: Limits = DEFAULT_LIMITS) -> Iterator[pa.Table]:
    """Yield the Ray Data blocks of one read task. `is_retry` is true if the task may be a retry."""
    for block in _prefetched(lambda: _blocks(part, is_retry, limits)):
        yield (block.append_column(CALL_FIELD, calls_of(block)) if CALL_FIELD.name in columns else block).select(columns)


async def _blocks(part: AnyPart, is_retry: bool, limits: Limits) -> AsyncGenerator[pa.Table]:
    cutter = Cutter(limits)
    async with Client(address=part.address, token=part.token, tls=part.tls) as client:
        pages = _ranges(client, part, is_retry) if isinstance(part, Part) else _span(client, part, is_retry)
        try:
            async for batches in pages:
                for block in cutter.take(batches):
                    yield block
        except HistoryTrimmed as trimmed:
            raise TrilogueError(
                f"a task of this dataset was run again because its output was lost, and session {trimmed.session!r} begins "
                f"with seq {trimmed.first_available} by now, so the same rows cannot be read: create the dataset again"
            ) from None
    if (rest := cutter.rest()) is not None:
        yield rest


async def _ranges(client: Client, part: Part, is_retry: bool) -> AsyncIterator[list[ReaderBatch]]:
    links, tables = parts_of(client).links, parts_of(client).tables
    last_session, last_seq = "", 0  # Of the last message that was returned.

    async def spans(layout: Layout, log: int, above: str, after: int) -> AsyncIterator[SeqRange]:
        for session, first, last in rows_of(part.ranges):
            if session >= above and (len(logs) == 1 or layout.log_of(session) == log):
                yield SeqRange(session, max(first - 1, after if session == above else 0), last)

    while True:
        layout = await links.layout()
        logs = {layout.log_of(session) for session, _, _ in rows_of(part.ranges)}
        stores = {log: tables.stores_of(log, part.host or None) for log in logs}
        pages = [
            tables.batches(stores[log], spans(layout, log, last_session, last_seq), passes_over_gone=not is_retry)
            for log in logs
        ]
        with suppress(Divided):
            async for batches in _merged(pages, attrgetter("session")):
                last_session, last_seq = batches[-1].session, batches[-1].last_seq
                yield batches
            return


async def _merged[Item](sources: list[AsyncGenerator[list[Item]]], key: Callable[[Item], Any]) -> AsyncIterator[list[Item]]:
    """Merge sorted pages into sorted, non-empty pages. No two sources may have the same key."""
    unread: dict[AsyncGenerator[list[Item]], list[Item]] = {source: [] for source in sources}
    try:
        while True:
            for source in [*unread]:
                while source in unread and not unread[source]:
                    if (page := await anext(source, None)) is None:
                        del unread[source]
                    else:
                        unread[source] = page
            if not unread:
                return
            upto = min(key(page[-1]) for page in unread.values())
            merged: list[Item] = []
            for source, page in unread.items():
                end = bisect_right(page, upto, key=key)
                merged += page[:end]
                unread[source] = page[end:]
            yield sorted(merged, key=key) if len(unread) > 1 else merged
    finally:
        for source in sources:
            await source.aclose()


async def _entries(client: Client, part: SpanPart) -> AsyncIterator[list[PageEntry]]:
    """Yield the entries of the task's span in the order of the log for which it was planned."""
    span = part.span

    async def of_log(log: int, span: LogSpan) -> AsyncGenerator[list[PageEntry]]:
        source = source_of(client, log, part.host or None)
        await source.span(LogPosition(span.last))  # This fails if a restore has shortened the log since the plan was made.
        async for page in source.stored(span):
            entries = page.unpacked_entries()
            yield entries if len(logs) == 1 else [one for entry in entries for one in _without_holes(entry)]

    while True:
        layout = await parts_of(client).links.layout()
        count = part.partitions
        if layout.partitions % count:
            raise TrilogueError("the system's partitions have changed since this dataset was created: create it again")
        logs = [log for partition, log in enumerate(layout.logs) if layout.ancestor(partition, count) == part.partition]
        with suppress(Divided):
            async for entries in _merged([of_log(log, span) for log in logs], itemgetter(0, 1)):
                frame, passed, last = entries[-1]
                messages = last.messages if isinstance(last, RemovedMessages) else len(cast(ReaderBatch, last))
                span = span._replace(start=LogPosition(frame, passed + messages if isinstance(passed, int) else passed[-1] + 1))
                yield entries
            return


def _without_holes(entry: PageEntry) -> list[PageEntry]:
    """Divide a batch into single rows if messages of other logs may lie between them."""
    frame, places, item = entry
    if isinstance(places, int) or not isinstance(item, ReaderBatch):
        return [entry]
    return [(frame, place, item.part(row, row + 1)) for row, place in enumerate(places)]


async def _span(client: Client, part: SpanPart, is_retry: bool) -> AsyncIterator[list[ReaderBatch]]:
    is_selected = part.sessions.has if part.sessions is not None else None
    async for page in _entries(client, part):
        gaps = (one for *_, one in page if isinstance(one, RemovedMessages) and (not is_selected or is_selected(one.session)))
        if (gap := next(gaps, None)) is not None:
            if not part.skips_trimmed:
                raise TrilogueError(
                    f"messages of session {gap.session!r} were removed since the cursor, from seq {gap.first_seq} onward: "
                    "pass skip_trimmed=True to read what remains"
                )
            if is_retry:
                raise HistoryTrimmed(gap.session, gap.first_seq, gap.first_available)
        batches = [one for *_, one in page if isinstance(one, ReaderBatch)]
        if batches and is_selected:
            batch = concatenated(batches)
            selected = {*filter(is_selected, {*(sessions := batch.listed(batch.sessions))})}
            batches = [batch.take(rows_where(map(selected.__contains__, sessions)))] if selected else []
        yield batches


def source_of(client: Client, log: int, host: str | None = None) -> PatternSource:
    parts = parts_of(client)
    return PatternSource(parts.links, parts.bulk, log, [["*"]], parts.links.limits.history_bytes_max, host)


class Cutter:
    """Splits messages into Ray Data blocks. The block boundaries do not depend on how the messages were batched."""

    def __init__(self, limits: Limits) -> None:
        self._rows_max, self._bytes = limits.part_rows_max, limits.part_bytes
        self._parts: list[pa.Table] = []
        self._rows = self._size_bytes = self._blocks = 0

    def take(self, batches: list[ReaderBatch]) -> Iterator[pa.Table]:
        """Add messages, and yield the blocks that they complete."""
        if not batches:
            return
        batch = concatenated(batches)
        sizes = map(add, map(len, batch.bodies), map(len, batch.headers)) if batch.headers else map(len, batch.bodies)
        ends = [0, *accumulate(sizes)]
        start = 0
        while start < len(batch):
            filled = bisect_left(ends, ends[start] + self._bytes - self._size_bytes, start + 1)
            stop = min(filled, start + self._rows_max - self._rows, len(batch))
            self._parts.append(MessagePage([batch.part(start, stop)]).table())
            self._rows += stop - start
            self._size_bytes += ends[stop] - ends[start]
            start = stop
            if self._rows >= self._rows_max or self._size_bytes >= self._bytes:
                yield self._cut()

    def rest(self) -> pa.Table | None:
        """Return the final block, or None if no rows remain. A task without any rows gets one empty block."""
        return self._cut() if self._rows or not self._blocks else None

    def _cut(self) -> pa.Table:
        parts, self._parts = self._parts, []
        self._rows = self._size_bytes = 0
        self._blocks += 1
        return pa.concat_tables(parts).combine_chunks() if parts else PLAIN_SCHEMA.empty_table()


def _prefetched(source: Callable[[], AsyncGenerator[pa.Table]]) -> Iterator[pa.Table]:
    """Yield the blocks of an async generator. It runs one block ahead on its own thread, which keeps its connections open."""
    ready: SimpleQueue[pa.Table | BaseException | None] = SimpleQueue()
    taken = asyncio.Semaphore(1)
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    loop = runner.get_loop()

    async def fill() -> None:
        async with aclosing(source()) as blocks:
            async for block in blocks:
                await taken.acquire()
                ready.put(block)

    def work() -> None:
        try:
            with runner:
                loop.run_until_complete(filling)
            ready.put(None)
        except BaseException as error:
            ready.put(error)

    filling = loop.create_task(fill(), name="trilogue-blocks")
    thread = threading.Thread(target=work, name="trilogue-blocks", daemon=True)
    thread.start()
    try:
        while (block := ready.get()) is not None:
            if isinstance(block, BaseException):
                raise block
            _call_in_loop(loop, taken.release)
            yield block
    finally:
        _call_in_loop(loop, filling.cancel)
        thread.join()


def _call_in_loop(loop: asyncio.AbstractEventLoop, what: Callable[[], object]) -> None:
    with suppress(RuntimeError):  # The loop is already closed.
        loop.call_soon_threadsafe(what)
