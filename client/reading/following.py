"""`PatternSubscription`: the messages of all sessions that match a pattern, with one cursor. Rules:

1. One task per partition requests pages (``pattern_source``). The task takes the next page only when the program has started
   to read the previous one. So a slow program holds a bounded number of pages, and the system buffers nothing for it.
2. Each request names the position after the previous page. So a retry neither repeats nor skips a message, even if it goes to
   another writer.
3. The cursor advances at the moment when the program gets a message, or a `HistoryTrimmed` for missing messages.
4. The cursor has a mark for each partition, so it is refused if the log is later set back to before it (``marks``).
5. A division ends all tasks. Once the program has read their pages, each new partition continues at its ancestor's position.
6. With `changes`, a position also has the numbers of a `ChangePosition` (``pattern_changes``). An edit is one more message,
   and a removal one more `HistoryTrimmed`.
7. Runs stay packed until the program asks for them as single messages, as a batch or as a table (``page_steps``).
"""

from __future__ import annotations

import asyncio
import inspect
import random
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import aclosing
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import Filters, LogPosition
from trilogue.actors.protocol.errors import HistoryTrimmed, TrilogueError, Unavailable, UsageError
from trilogue.actors.protocol.format.marks import Mark
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.timing.backoff import reconnect_after_s
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.connection.links import Links
from trilogue.client.connection.routes import Divided
from trilogue.client.ownership import ClientOwner
from trilogue.client.reading.bulk import BulkReader
from trilogue.client.reading.cursors import NOW, START, Position, cursor_text, inherited, parse_cursor
from trilogue.client.reading.page_steps import Step, Stretch, messages_in, position_of, steps_of, table_in
from trilogue.client.reading.pattern_source import MarkedSpan, PackedPage, PatternSource, open_sources, sources_in

if TYPE_CHECKING:
    import pyarrow

OnTrimmed = Callable[[HistoryTrimmed], object] | None
Batch = TypeVar("Batch")


class FollowingParts(Protocol):
    """The components of an open client that a `PatternSubscription` uses."""

    links: Links
    bulk: BulkReader
    tasks: Tasks
    owner: ClientOwner


class PatternSubscription:
    """The messages of all sessions that match a pattern: an async iterator and a context manager. See `Client.follow`.

    A cancelled wait consumes no message. After `HistoryTrimmed`, the iteration can continue after the removed messages. Any
    other error ends the subscription, and a new one can resume from `cursor`.
    """

    def __init__(
        self,
        parts: FollowingParts,
        filters: Filters,
        cursor: str | None,
        *,
        live: bool = True,
        on_trimmed: OnTrimmed = None,
        size_bytes: int = 0,
        changes: bool = False,
    ) -> None:
        if not isinstance(changes, bool):
            raise UsageError(f"changes={changes!r:.60}: pass True or False. The changes arrive in the iteration")
        if on_trimmed is not None and (not callable(on_trimmed) or inspect.iscoroutinefunction(on_trimmed)):
            raise UsageError(f"on_trimmed={on_trimmed!r}: pass a plain function that takes a HistoryTrimmed")
        self._links = parts.links
        self._bulk = parts.bulk
        self._tasks = parts.tasks
        self._owner = parts.owner
        self._first_cursor = START if cursor is None else cursor
        self._start = self._first_cursor if self._first_cursor in (START, NOW) else parse_cursor(cursor)
        self._is_live = live
        self._has_changes = changes
        self._on_trimmed = on_trimmed
        self._positions: list[Position] = []
        self._marks: list[Mark] = []
        self._spans: list[MarkedSpan] = []  # From where each partition's task began.
        self._is_divided = False
        self._filters = filters
        self._size_bytes = size_bytes or self._links.limits.credit_bytes_max
        self._steps: list[Step] = []  # The rest of the page that the program is reading, last step first.
        self._pages: deque[tuple[int, PackedPage, asyncio.Event]] = deque()  # At most one for each partition.
        self._running: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        self._error: BaseException | None = None
        self._is_closed = False
        self._spawn(self._links.across(self._begin))

    @property
    def cursor(self) -> str:
        """A short text from which `Client.follow` resumes, exactly after the last message that this subscription returned.

        Raises `UsageError` if the subscription starts from "now" and has not been entered or read yet.
        """
        if self._positions:
            return cursor_text(self._bulk.cluster, self._positions, self._marks)
        if self._start == NOW:
            raise UsageError("this subscription has not started yet: enter it with `async with` before you read its cursor")
        return self._first_cursor

    def __aiter__(self) -> PatternSubscription:
        return self

    async def __anext__(self) -> Message:
        while (self._steps and not self._is_closed) or await self._fill():
            if (message := self._take()) is not None:
                return message
        raise StopAsyncIteration

    async def batch(self) -> list[Message]:
        """Wait for a message, and return it together with the messages that arrived in the same page.

        Raises `StopAsyncIteration` at the end.
        """
        return await self._next_batch(messages_in)

    async def table(self) -> pyarrow.Table:
        """Like `batch`, but return the messages as the rows of an Arrow table, which is several times faster.

        The table has at least one row, and the columns of `Client.table`. Its names are plain strings, not dictionaries.
        """
        return await self._next_batch(table_in)

    async def _next_batch(self, convert: Callable[[list[Stretch | Message]], Batch]) -> Batch:
        while await self._fill():
            if (batch := self._take_batch(convert)) is not None:
                return batch
        raise StopAsyncIteration

    async def __aenter__(self) -> PatternSubscription:
        """Wait until the starting point is fixed in every partition."""
        self._owner.check_open()
        try:
            while not self._positions and self._running:
                await self._wait()
            if not self._positions and self._error is not None:
                raise self._error
        except BaseException:
            await self.aclose()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """End the subscription. Idempotent. `cursor` stays readable."""
        self._owner.check_process()
        self._is_closed = True
        self._pages.clear()
        self._stop()

    def _take(self) -> Message | None:
        """Take the next `Step`: advance the position, and return the item.

        No function is called after the position advances, so a signal handler cannot interrupt there and lose the message.
        """
        partition, position, item = self._steps[-1]
        if isinstance(item, Stretch):
            self._steps[-1:] = item.steps(partition, position)[::-1]
            return None
        if isinstance(item, HistoryTrimmed):
            if self._on_trimmed is not None:
                self._on_trimmed(item)
            self._positions[partition] = position
            del self._steps[-1]
            if self._on_trimmed is None:
                raise item
            return None
        self._positions[partition] = position
        del self._steps[-1]
        return item

    def _take_batch(self, convert: Callable[[list[Stretch | Message]], Batch]) -> Batch | None:
        """Like `_take`, for all messages before the next gap. If the next step has no message, take only that."""
        items: list[Stretch | Message] = []
        for _, _, item in reversed(self._steps):
            if not isinstance(item, Stretch | Message):
                break
            items.append(item)
        if not items:
            self._take()
            return None
        batch = convert(items)
        partition, position, _ = self._steps[left := len(self._steps) - len(items)]
        self._positions[partition] = position
        del self._steps[left:]
        return batch

    async def _fill(self) -> bool:
        """Wait until there are steps, and return False at the end of the iteration."""
        while not self._is_closed:
            self._owner.check_open()
            if self._steps:
                return True
            if self._pages:
                partition, page, started = self._pages.popleft()
                self._marks[partition] = max(self._marks[partition], page.mark)
                self._steps = steps_of(partition, page)[::-1]
                started.set()
                await asyncio.sleep(0)  # Request the next page before the program works on this one.
            elif self._error is not None:
                raise self._error
            elif self._running:
                await self._wait()
            elif self._is_divided:
                self._continue_in(self._links.known_layout)
            else:
                break
        return False

    async def _wait(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        async def run() -> None:
            try:
                await work
            except Divided:
                self._is_divided = True
            except TrilogueError as error:
                self._fail(error)

        def ended(task: asyncio.Task[None]) -> None:
            work.close()  # The task may have been cancelled before it started.
            self._running.discard(task)
            self._changed.set()
            if task.cancelled():
                self._fail(self._owner.end)
            elif (error := task.exception()) is not None:
                self._fail(error)

        task = self._tasks.spawn(run(), "trilogue-follow")
        self._running.add(task)
        task.add_done_callback(ended)

    def _fail(self, error: BaseException) -> None:
        self._error = self._error or error
        self._stop()

    def _stop(self) -> None:
        for task in self._running:
            task.cancel()

    async def _begin(self, layout: Layout) -> None:
        opened = await open_sources(
            self._links, self._bulk, layout, self._filters, self._start, self._size_bytes, changes=self._has_changes
        )
        self._read(opened)

    def _continue_in(self, layout: Layout) -> None:
        """Apply rule 5."""
        self._is_divided = False
        spans = []
        for marked, (frame, passed, *changes), mark in zip(self._spans, self._positions, self._marks, strict=True):
            span = marked.span._replace(start=LogPosition(frame, passed), changes=ChangePosition(*changes) if changes else None)
            spans.append(MarkedSpan(span, mark, marked.last_mark))
        sources = sources_in(self._links, self._bulk, layout, self._filters, self._size_bytes)
        self._read([*zip(sources, inherited(spans, layout), strict=True)])

    def _read(self, opened: list[tuple[PatternSource, MarkedSpan]]) -> None:
        self._spans = [marked for _, marked in opened]
        self._marks = [one.start_mark for one in self._spans]
        self._positions = [position_of(one.span.start, one.span.changes) for one in self._spans]
        for partition, (source, marked) in enumerate(opened):
            self._spawn((self._read_live if self._is_live else self._read_stored)(partition, source, marked))

    async def _read_stored(self, partition: int, source: PatternSource, marked: MarkedSpan) -> None:
        if marked.span.start.frame < marked.span.last:
            async with aclosing(source.stored_pages(marked.span, marked.last_mark)) as pages:
                async for page in pages:
                    await self._offer(partition, page)

    async def _read_live(self, partition: int, source: PatternSource, marked: MarkedSpan) -> None:
        span, mark, _ = marked
        failures = 0
        while True:
            try:
                async with aclosing(source.next_pages(span, mark)) as pages:
                    async for page in pages:
                        span = span._replace(start=page.end, changes=page.changes)
                        mark, failures = max(mark, page.mark), 0
                        await self._offer(partition, page)
            except Unavailable:
                failures += 1
                await asyncio.sleep(reconnect_after_s(failures, random.random()))

    async def _offer(self, partition: int, page: PackedPage) -> None:
        started = asyncio.Event()
        self._pages.append((partition, page, started))
        self._changed.set()
        await started.wait()
