"""`PatternSubscription`: the messages of all sessions that match a pattern, with one cursor.

One task per partition requests pages (``pattern_source``), and takes the next page only when the program has started to read
the previous one. So a slow program holds a bounded number of pages, and the system buffers nothing for it. Each request names
the position after the previous page, so a retry neither repeats nor skips a message, even if it goes to another writer.

A page stays in columns until the program asks for single messages, a list or a table (``page_steps``). The cursor advances at
that moment, and also when the program gets a `HistoryTrimmed` for missing messages. With `changes`, an edit is one more
message, and a removal one more `HistoryTrimmed` (``pattern_changes``). The cursor has a mark for each partition, so it is
refused if the log is later set back to before it (``marks``).

Positions belong to *lanes*, and a share has only those of its sessions (``lanes``). A partition's lanes are joined when the
program has read the last page of each. A division ends all tasks. Once the program has read their pages, each new partition
continues at its ancestor's position.
"""

import asyncio
import inspect
import random
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import aclosing, suppress
from itertools import compress, groupby
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import Filters, LogPosition
from trilogue.actors.protocol.errors import HistoryTrimmed, TrilogueError, Unavailable, UsageError
from trilogue.actors.protocol.format.marks import Mark
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.timing.backoff import reconnect_after_s
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import Since, check_since
from trilogue.client.connection.routes import Divided
from trilogue.client.ownership import ClientOwner
from trilogue.client.reading.bulk import BulkReader
from trilogue.client.reading.cursors import NOW, START, Position, SavedPosition, cursor_text, digest_of
from trilogue.client.reading.lanes import Lane, LaneSources, divided, joined, lag_of, with_common_ends
from trilogue.client.reading.page_steps import Convert, Step, Stretch, messages_in, position_of, steps_of, table_in
from trilogue.client.reading.pattern_source import MarkedSpan, PatternPage
from trilogue.client.reading.shared_cursors import CursorPiece, ReaderShare, SharedCursor, slots_of

if TYPE_CHECKING:
    import pyarrow

type OnTrimmed = Callable[[HistoryTrimmed], object] | None


class FollowingParts(Protocol):
    """The components of an open client that a `PatternSubscription` uses."""

    links: Links
    bulk: BulkReader
    tasks: Tasks
    owner: ClientOwner


class PatternSubscription:
    """The messages of all sessions that match a pattern: an async iterator and a context manager. See `Client.follow`.

    A cancelled wait consumes no message. After `HistoryTrimmed`, the iteration can continue after the removed messages. Any
    other error ends the subscription, and a new one can continue from `cursor`.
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
        share: tuple[int, int] | None = None,
        since: Since | None = None,
    ) -> None:
        if not isinstance(changes, bool):
            raise UsageError(f"changes={changes!r:.60}: pass True or False. The changes arrive in the iteration")
        if on_trimmed is not None and (not callable(on_trimmed) or inspect.iscoroutinefunction(on_trimmed)):
            raise UsageError(f"on_trimmed={on_trimmed!r}: pass a plain function that takes a HistoryTrimmed")
        self._loop = asyncio.get_running_loop()
        self._links = parts.links
        self._bulk = parts.bulk
        self._tasks = parts.tasks
        self._owner = parts.owner
        self._first_cursor = START if cursor is None else cursor
        self._start = SharedCursor.of(cursor, ReaderShare.of(share))
        self._since = None if since is None else check_since(since)
        if since is not None and cursor == NOW:
            raise UsageError('since= and the cursor "now" must not be combined: leave one of them out')
        self._is_live = live
        self._has_changes = changes
        self._on_trimmed = on_trimmed
        self._partitions = 0
        self._lanes: list[Lane] = []  # As they began. One that has joined another has no slots.
        self._positions: list[Position] = []
        self._marks: list[Mark] = []
        self._is_divided = False
        self._filters = filters
        self._size_bytes = size_bytes or self._links.limits.credit_bytes_max
        self._steps: list[Step] = []  # The rest of the page that the program is reading, last step first.
        self._pages: deque[tuple[int, PatternPage | Lane, asyncio.Event]] = deque()  # At most one for each partition.
        self._running: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        self._error: BaseException | None = None
        self._is_closed = False
        self._spawn(self._links.across(self._begin))

    @property
    def cursor(self) -> str:
        """A short text from which `Client.follow` continues, exactly after the last message that this subscription returned.

        Raises `UsageError` if the subscription starts from "now" or from a time, and has not been entered or read yet.
        """
        if self._start.share.shares == 1:
            is_open = [bool(lane.slots) for lane in self._lanes]
            if sum(is_open) == self._partitions > 0:
                return cursor_text(self._bulk.cluster, [*compress(self._positions, is_open)], [*compress(self._marks, is_open)])
        if lanes := self._lanes_now():
            pieces = [
                CursorPiece(slots, SavedPosition(span.start, mark, span.changes), self._partitions)
                for _, slots, (span, mark, _) in lanes
            ]
            return SharedCursor(digest_of(self._bulk.cluster), self._start.share, pieces).text
        if self._first_cursor == NOW or self._since is not None:
            raise UsageError("this subscription has not started yet: enter it with `async with` before you read its cursor")
        return self._first_cursor

    async def lag_s(self) -> float:
        """Return the age in seconds of the oldest message that this subscription has not returned yet, or 0 if there is none.

        This is `Client.lag_s` for `cursor`. Another task or thread may call it while the program reads, or is stuck.
        """
        self._owner.check_open()
        await self._started()
        return await lag_of(self._links, self._bulk, self._filters, SharedCursor.of(self.cursor, self._start.share))

    def __aiter__(self) -> PatternSubscription:
        return self

    async def __anext__(self) -> Message:
        while (self._steps and not self._is_closed) or await self._fill():
            if (message := self._take()) is not None:
                return message
        raise StopAsyncIteration

    async def batch(self, *, timeout_s: float | None = None) -> list[Message]:
        """Wait for a message, and return it together with some that have arrived after it, typically up to a thousand.

        After `timeout_s` without a message, the list is empty. `cursor` still moves past the messages of other sessions, so
        store it then too. Raises `StopAsyncIteration` at the end.
        """
        return await self._next_batch(messages_in, timeout_s)

    async def table(self, *, timeout_s: float | None = None) -> "pyarrow.Table":  # noqa: UP037
        """Like `batch`, but return the messages as the rows of an Arrow table, which is faster, and has many more.

        The table has the columns of `Client.table`. Its names are plain strings, not dictionaries.
        """
        return await self._next_batch(table_in, timeout_s)

    async def _next_batch[Batch](self, convert: Convert[Batch], timeout_s: float | None) -> Batch:
        end_s = self._end_of(timeout_s)
        while (is_filled := await self._fill_until(end_s)) is not False:
            if is_filled is None:
                return convert(())[0]
            if (batch := self._take_batch(convert)) is not None:
                return batch
        raise StopAsyncIteration

    async def __aenter__(self) -> PatternSubscription:
        """Wait until the starting point is fixed in every partition."""
        self._owner.check_open()
        try:
            await self._started()
        except BaseException:
            await self.aclose()
            raise
        return self

    async def _started(self) -> None:
        while not self._positions and self._running:
            await self._wait()
        if not self._positions and self._error is not None:
            raise self._error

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
        lane, position, item = self._steps[-1]
        if isinstance(item, Stretch):
            self._steps[-1:] = item.steps(lane, position)[::-1]
            return None
        if isinstance(item, HistoryTrimmed):
            if self._on_trimmed is not None:
                self._on_trimmed(item)
            self._positions[lane] = position
            del self._steps[-1]
            if self._on_trimmed is None:
                raise item
            return None
        self._positions[lane] = position
        del self._steps[-1]
        return item

    def _take_batch[Batch](self, convert: Convert[Batch]) -> Batch | None:
        """Like `_take`, for messages before the next gap. If the next step has no message, take only that."""
        if not isinstance(self._steps[-1][-1], Stretch | Message):
            self._take()
            return None
        batch, used = convert(self._steps)
        lane, position, _ = self._steps[-used]
        self._positions[lane] = position
        del self._steps[-used:]
        return batch

    def _end_of(self, timeout_s: float | None) -> float | None:
        """Return the loop's time at which a wait ends. Any thread may call this."""
        if timeout_s is None:
            return None
        if not isinstance(timeout_s, int | float) or not timeout_s > 0:
            raise UsageError(f"timeout_s={timeout_s!r:.60}: pass a positive number of seconds, or None")
        return self._loop.time() + timeout_s

    async def _fill_until(self, end_s: float | None) -> bool | None:
        """Like `_fill`, but return None if there are no steps by this time of `_end_of`."""
        if end_s is None or self._steps:
            return await self._fill()
        await self._started()  # Otherwise the cursor may have no position yet.
        with suppress(TimeoutError):
            async with asyncio.timeout_at(end_s):
                return await self._fill()
        return None

    async def _fill(self) -> bool:
        """Wait until there are steps, and return False at the end of the iteration."""
        while not self._is_closed:
            self._owner.check_open()
            if self._steps:
                return True
            if self._pages:
                lane, page, started = self._pages.popleft()
                if isinstance(page, Lane):
                    self._join(lane, page)
                else:
                    self._marks[lane] = max(self._marks[lane], page.mark)
                    self._steps = steps_of(lane, page)[::-1]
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

    def _sources_in(self, layout: Layout) -> LaneSources:
        return LaneSources(self._links, self._bulk, layout, self._filters, slots_of(*self._start.share), self._size_bytes)

    async def _begin(self, layout: Layout) -> None:
        sources = self._sources_in(layout)
        self._read(layout, sources, await sources.open(self._start, self._since, changes=self._has_changes))

    def _continue_in(self, layout: Layout) -> None:
        """Continue each lane in the partitions that have taken over its slots."""
        self._is_divided = False
        self._read(layout, self._sources_in(layout), divided(self._lanes_now(), layout))

    def _lanes_now(self) -> list[Lane]:
        lanes = []
        for lane, (frame, passed, *changes), mark in zip(self._lanes, self._positions, self._marks, strict=True):
            if lane.slots:
                span, _, last_mark = lane.marked
                span = span._replace(start=LogPosition(frame, passed), changes=ChangePosition(*changes) if changes else None)
                lanes.append(Lane(lane.partition, lane.slots, MarkedSpan(span, mark, last_mark)))
        return lanes

    def _read(self, layout: Layout, sources: LaneSources, lanes: list[Lane]) -> None:
        self._partitions = layout.partitions
        self._lanes = lanes = with_common_ends(lanes)
        self._marks = [lane.marked.start_mark for lane in lanes]
        self._positions = [position_of(lane.marked.span.start, lane.marked.span.changes) for lane in lanes]
        for _, same in groupby(enumerate(lanes), lambda numbered: numbered[1].partition):
            self._spawn(self._read_partition(sources, dict(same)))

    def _join(self, number: int, lane: Lane) -> None:
        self._lanes = [one._replace(slots=range(0)) if one.partition == lane.partition else one for one in self._lanes]
        self._lanes[number] = lane
        self._marks[number] = lane.marked.start_mark
        self._positions[number] = position_of(lane.marked.span.start, lane.marked.span.changes)

    async def _read_partition(self, sources: LaneSources, lanes: dict[int, Lane]) -> None:
        first, lane = next(iter(lanes.items()))
        if len(lanes) > 1:
            lane = joined([await self._read_lane(number, sources, one, is_live=False) for number, one in lanes.items()])
            await self._offer(first, lane)
        await self._read_lane(first, sources, lane, is_live=self._is_live)

    async def _read_lane(self, number: int, sources: LaneSources, lane: Lane, *, is_live: bool) -> Lane:
        """Read for ever, or else up to the lane's last frame. Return the lane as it would continue from there."""
        source = sources.of(lane.partition, lane.slots)
        span, mark, last_mark = lane.marked
        failures = 0
        while is_live or span.start.frame < span.last:
            try:
                async with aclosing(
                    source.next_pages(span, mark) if is_live else source.stored_pages(span, last_mark)
                ) as pages:
                    async for page in pages:
                        span = span._replace(start=page.end, changes=page.changes)
                        mark, failures = max(mark, page.mark), 0
                        await self._offer(number, page)
            except Unavailable:
                if not self._is_live:
                    raise
                failures += 1
                await asyncio.sleep(reconnect_after_s(failures, random.random()))
        return lane._replace(marked=MarkedSpan(span, mark, last_mark))

    async def _offer(self, lane: int, page: PatternPage | Lane) -> None:
        started = asyncio.Event()
        self._pages.append((lane, page, started))
        self._changed.set()
        await started.wait()
