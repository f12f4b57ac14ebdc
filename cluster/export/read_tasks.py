"""A read task of `read_sessions`: it reads one partition's messages from a store, and cuts them into Ray Data blocks.

The task's input names either seq ranges, or the frames that follow a cursor.

1. A block ends after `part_rows_max` messages, or as soon as its bodies and headers reach `part_bytes`. A retried task
   therefore returns the same blocks, so Ray can safely keep blocks from the first attempt.
2. Messages may be trimmed after the dataset's creation. A task that reads seq ranges skips them. A task that reads from a
   cursor fails, unless `skips_trimmed` is set. A retried task fails if any of its messages is gone, because the new blocks
   might not fit the blocks that Ray has kept.
3. A task reads in an event loop on its own thread, so that connections stay open while Ray processes a block. Meanwhile one
   finished block is buffered and the next is being read.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, suppress
from itertools import accumulate
from queue import SimpleQueue
from typing import Final, NamedTuple

import pyarrow as pa

from trilogue.actors.protocol.delivery.pattern_pages import Gap, LogPosition
from trilogue.actors.protocol.errors import HistoryTrimmed, TrilogueError
from trilogue.actors.protocol.format.headers import joined
from trilogue.actors.protocol.format.records import Run, part_of, size_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.client.reading.bulk import SeqRange
from trilogue.client.reading.pattern_source import LogSpan, PatternSource
from trilogue.client.reading.tables import SCHEMA, Columns
from trilogue.cluster.export.manifest import rows_of

PLAIN: Final = pa.schema([f.with_type(pa.string()) if pa.types.is_dictionary(f.type) else f for f in SCHEMA])
"""`SCHEMA` with plain strings instead of dictionary-encoded ones.

Each task would build its own dictionary, but Ray must join, sort and group the blocks of different tasks together.
"""


class Part(NamedTuple):
    """The input of one read task: seq ranges of one partition's sessions. The task prefers to read from a store on `host`."""

    address: str
    token: str
    partition: int
    ranges: pa.Table
    host: str = ""
    tls: str = ""


Part.__module__ = "trilogue.cluster.export.datasets"  # Pickles use this name, so it must not change between versions.


class SpanPart(NamedTuple):
    """The input of a task that reads from a cursor: a span of a partition's log, and the `sessions` to keep (None for all)."""

    address: str
    token: str
    partition: int
    span: LogSpan
    sessions: frozenset[str] | None
    skips_trimmed: bool
    host: str = ""
    tls: str = ""


AnyPart = Part | SpanPart


def read(part: AnyPart, columns: list[str], *, is_retry: bool, limits: Limits = DEFAULT_LIMITS) -> Iterator[pa.Table]:
    """Yield the Ray Data blocks of one read task. `is_retry` is true if the task may be a retry."""
    for block in _prefetched(lambda: _blocks(part, is_retry, limits)):
        yield block.select(columns)


async def _blocks(part: AnyPart, is_retry: bool, limits: Limits) -> AsyncGenerator[pa.Table, None]:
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


def _ranges(client: Client, part: Part, is_retry: bool) -> AsyncIterator[list[Run]]:
    async def spans() -> AsyncIterator[SeqRange]:
        for session, first_seq, last_seq in rows_of(part.ranges):
            yield SeqRange(session, first_seq - 1, last_seq)

    tables = parts_of(client).tables
    return tables.runs(tables.stores_of(part.partition, part.host or None), spans(), passes_over_gone=not is_retry)


async def _span(client: Client, part: SpanPart, is_retry: bool) -> AsyncIterator[list[Run]]:
    source = source_of(client, part.partition, part.host or None)
    await source.span(LogPosition(part.span.last))  # This fails if a restore has shortened the log since the plan was made.
    async for page in source.stored(part.span):
        entries = [one for *_, one in page.entries if part.sessions is None or one.session in part.sessions]
        if (gap := next((one for one in entries if isinstance(one, Gap)), None)) is not None:
            if not part.skips_trimmed:
                raise TrilogueError(
                    f"messages of session {gap.session!r} were removed since the cursor, from seq {gap.first_seq} onward: "
                    "pass skip_trimmed=True to read what remains"
                )
            if is_retry:
                raise HistoryTrimmed(gap.session, gap.first_seq, gap.first_available)
        yield [one for one in entries if not isinstance(one, Gap)]


def source_of(client: Client, partition: int, host: str | None = None) -> PatternSource:
    """Return a reader of all sessions of the partition, in log order."""
    parts = parts_of(client)
    return PatternSource(parts.links, parts.bulk, partition, [["*"]], parts.links.limits.history_bytes_max, host)


class Cutter:
    """Splits messages into Ray Data blocks. The block boundaries do not depend on how the messages were batched (rule 1)."""

    def __init__(self, limits: Limits) -> None:
        self._rows_max, self._bytes = limits.part_rows_max, limits.part_bytes
        self._columns, self._blocks = Columns(), 0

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
        columns, self._columns = self._columns, Columns()
        self._blocks += 1
        return pa.Table.from_batches([columns.batch(columns.cut())]).cast(PLAIN)


def _prefetched(source: Callable[[], AsyncGenerator[pa.Table, None]]) -> Iterator[pa.Table]:
    """Run an async generator on its own thread, and yield its blocks. The generator stays one block ahead (rule 3)."""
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
