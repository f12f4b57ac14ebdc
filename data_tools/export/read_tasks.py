"""A read task of `read_sessions`: it reads one partition's messages from a store, and cuts them into Ray Data blocks.

A block ends after `part_rows_max` messages, or as soon as its bodies and headers reach `part_bytes`. A retried task therefore
returns the same blocks, so Ray can keep those of the first attempt. For the same reason, a retried task fails if any of its
messages is gone. A first attempt skips trimmed messages, unless it reads from a cursor without `skips_trimmed`.

If the partition has been divided, the task merges the messages of its descendants into the original order. If that happens
during the read, the task continues after its last message.
"""

import asyncio
import threading
from bisect import bisect_right
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, suppress
from itertools import accumulate
from operator import attrgetter, itemgetter
from queue import SimpleQueue
from typing import Any, Final, NamedTuple

import pyarrow as pa

from trilogue.actors.protocol.delivery.pattern_pages import LogPosition, RemovedMessages
from trilogue.actors.protocol.errors import HistoryTrimmed, TrilogueError
from trilogue.actors.protocol.format.headers import joined
from trilogue.actors.protocol.format.records import Run, part_of, size_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.client import Client
from trilogue.client.calls.call_column import CALL_FIELD, calls_of
from trilogue.client.client import parts_of
from trilogue.client.connection.routes import Divided
from trilogue.client.reading.bulk import SeqRange
from trilogue.client.reading.pattern_source import LogSpan, PatternSource
from trilogue.client.reading.selection import SelectedSessions
from trilogue.client.reading.tables import SCHEMA, RowCollector
from trilogue.data_tools.export.manifest import rows_of

PLAIN: Final = pa.schema([f.with_type(pa.string()) if pa.types.is_dictionary(f.type) else f for f in SCHEMA])
"""`SCHEMA` with plain strings instead of dictionary-encoded ones.

Each task would build its own dictionary, but Ray must join, sort and group the blocks of different tasks together.
"""
WITH_CALLS: Final = PLAIN.append(CALL_FIELD)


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
type Entry = tuple[int, int, Run | RemovedMessages]
"""An entry of a `PatternPage`."""


def read(part: AnyPart, columns: list[str], *, is_retry: bool, limits: Limits = DEFAULT_LIMITS) -> Iterator[pa.Table]:
    """Yield the Ray Data blocks of one read task. `is_retry` is true if the task may be a retry."""
    for block in _prefetched(lambda: _blocks(part, is_retry, limits)):
        yield (block.append_column(CALL_FIELD, calls_of(block)) if CALL_FIELD.name in columns else block).select(columns)


async def _blocks(part: AnyPart, is_retry: bool, limits: Limits) -> AsyncGenerator[pa.Table]:
    cutter = Cutter(limits)
    async with Client(address=part.address, token=part.token, tls=part.tls) as client:
        pages = _ranges(client, part, is_retry) if isinstance(part, Part) else _span(client, part, is_retry)
        try:
            async for runs in pages:
                for one in runs:
                    for block in cutter.take(one):
                        yield block
        except HistoryTrimmed as trimmed:
            raise TrilogueError(
                f"a task of this dataset was run again because its output was lost, and session {trimmed.session!r} begins "
                f"with seq {trimmed.first_available} by now, so the same rows cannot be read: create the dataset again"
            ) from None
    if (rest := cutter.rest()) is not None:
        yield rest


async def _ranges(client: Client, part: Part, is_retry: bool) -> AsyncIterator[list[Run]]:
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
            tables.runs(stores[log], spans(layout, log, last_session, last_seq), passes_over_gone=not is_retry) for log in logs
        ]
        with suppress(Divided):
            async for runs in _merged(pages, attrgetter("session")):
                last_session, last_seq = runs[-1].session, runs[-1].first_seq + len(runs[-1].bodies) - 1
                yield runs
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


async def _entries(client: Client, part: SpanPart) -> AsyncIterator[list[Entry]]:
    """Yield the entries of the task's span in the order of the log for which it was planned."""
    span = part.span

    async def of_log(log: int, span: LogSpan) -> AsyncGenerator[list[Entry]]:
        source = source_of(client, log, part.host or None)
        await source.span(LogPosition(span.last))  # This fails if a restore has shortened the log since the plan was made.
        async for page in source.stored(span):
            yield page.entries

    while True:
        layout = await parts_of(client).links.layout()
        count = part.partitions
        if layout.partitions % count:
            raise TrilogueError("the system's partitions have changed since this dataset was created: create it again")
        logs = [log for partition, log in enumerate(layout.logs) if layout.ancestor(partition, count) == part.partition]
        with suppress(Divided):
            async for entries in _merged([of_log(log, span) for log in logs], itemgetter(0, 1)):
                frame, passed, last = entries[-1]
                messages = last.messages if isinstance(last, RemovedMessages) else len(last.bodies)
                span = span._replace(start=LogPosition(frame, passed + messages))
                yield entries
            return


async def _span(client: Client, part: SpanPart, is_retry: bool) -> AsyncIterator[list[Run]]:
    async for page in _entries(client, part):
        entries = [one for *_, one in page if part.sessions is None or part.sessions.has(one.session)]
        if (gap := next((one for one in entries if isinstance(one, RemovedMessages)), None)) is not None:
            if not part.skips_trimmed:
                raise TrilogueError(
                    f"messages of session {gap.session!r} were removed since the cursor, from seq {gap.first_seq} onward: "
                    "pass skip_trimmed=True to read what remains"
                )
            if is_retry:
                raise HistoryTrimmed(gap.session, gap.first_seq, gap.first_available)
        yield [one for one in entries if not isinstance(one, RemovedMessages)]


def source_of(client: Client, log: int, host: str | None = None) -> PatternSource:
    """Return a reader of all sessions of the log, in its order."""
    parts = parts_of(client)
    return PatternSource(parts.links, parts.bulk, log, [["*"]], parts.links.limits.history_bytes_max, host)


class Cutter:
    """Splits messages into Ray Data blocks. The block boundaries do not depend on how the messages were batched."""

    def __init__(self, limits: Limits) -> None:
        self._rows_max, self._bytes = limits.part_rows_max, limits.part_bytes
        self._columns, self._blocks = RowCollector(), 0

    def take(self, run: Run) -> Iterator[pa.Table]:
        """Add a run, and yield the blocks that it completes."""
        while True:
            columns, count = self._columns, len(run.bodies)
            if columns.count + count < self._rows_max and columns.size_bytes + size_of(run) < self._bytes:
                columns.take(run)
                return
            ends = enumerate(accumulate(map(len, joined(run.bodies, run.headers)), initial=columns.size_bytes))
            taken_count = min(next((k for k, size in ends if k and size >= self._bytes), count), self._rows_max - columns.count)
            columns.take(part_of(run, run.first_seq, taken_count))
            yield self._cut()
            if taken_count == count:
                return
            run = part_of(run, run.first_seq + taken_count, count - taken_count)

    def rest(self) -> pa.Table | None:
        """Return the final block, or None if no rows remain. A task without any rows gets one empty block."""
        return self._cut() if self._columns.count or not self._blocks else None

    def _cut(self) -> pa.Table:
        columns, self._columns = self._columns, RowCollector()
        self._blocks += 1
        return pa.Table.from_batches([columns.batch(columns.cut())]).cast(PLAIN)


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
