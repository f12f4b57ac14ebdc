"""`PatternSubscription`: the messages of all sessions that match a pattern, with one cursor.

One task per partition requests pages (``pattern_source``), and takes the next page only when the program has started to read
the previous one. So a slow program holds a bounded number of pages, and the system buffers nothing for it. Each request names
the position after the previous page, so a retry neither repeats nor skips a message, even if it goes to another writer.

A page stays in columns until the program asks for single messages, a list or a table (``page_steps``). The cursor advances at
that moment, and also when the program gets a `HistoryTrimmed` for missing messages. With `changes`, an edit is one more
message, and a removal one more `HistoryTrimmed` (``pattern_changes``). The cursor has a mark for each partition, so it is
refused if the log is later set back to before it (``marks``).

A position belongs to a *lane*: a range of hash slots in one partition. A reader has one lane in each partition that its share
concerns. After `reshare` it may have several there. Those read up to the same frame, and are `joined` when the program has read
the last page of each. A division ends all tasks. Once the program has read their pages, each new partition continues at its
ancestor's position.
"""

import asyncio
import inspect
import random
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from functools import partial
from itertools import compress, groupby
from operator import attrgetter
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import Filters, LogPosition
from trilogue.actors.protocol.errors import HistoryTrimmed, InvalidRange, TrilogueError, Unavailable, UsageError
from trilogue.actors.protocol.format.marks import Mark
from trilogue.actors.protocol.ids import SLOTS
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.timing.backoff import reconnect_after_s
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import Since, check_since
from trilogue.client.connection.routes import Divided
from trilogue.client.ownership import ClientOwner
from trilogue.client.reading.bulk import BulkReader
from trilogue.client.reading.cursors import (
    NOW,
    START,
    CursorPiece,
    Position,
    ReaderShare,
    SavedPosition,
    SharedCursor,
    check_fit,
    common,
    cursor_text,
    digest_of,
    slots_of,
)
from trilogue.client.reading.page_steps import Convert, Step, Stretch, messages_in, position_of, steps_of, table_in
from trilogue.client.reading.pattern_search import PROBE_BYTES, all_of, first_match, from_time
from trilogue.client.reading.pattern_source import LogSpan, MarkedSpan, PatternPage, PatternSource, sources_in

if TYPE_CHECKING:
    import pyarrow

AHEAD_S_MAX: Final = 5
"""How far `since` may lie in the future, because clocks differ. The reader waits until then."""
PAUSE_PER_SHARE_S: Final = 0.01
"""How long a lane pauses between two pages of new messages, for each other share in its partition.

Otherwise each share would fetch and apply its small part of every commit, which would multiply the cost of a message.
"""
PAUSE_S_MAX: Final = 0.05
type OnTrimmed = Callable[[HistoryTrimmed], object] | None


class Lane(NamedTuple):
    """The slots that a reader follows in a partition, and from where."""

    partition: int
    slots: range
    marked: MarkedSpan


def _by_partition(slots: range, layout: Layout) -> Iterator[tuple[int, range]]:
    count = layout.partitions
    for partition in range(slots[0] * count // SLOTS, slots[-1] * count // SLOTS + 1) if slots else ():
        yield partition, common(slots, slots_of(partition, count))


class LaneSources:
    """The sources of a reader's lanes in one layout. `size_bytes` is divided among the partitions that have `slots`."""

    def __init__(self, links: Links, bulk: BulkReader, layout: Layout, filters: Filters, slots: range, size_bytes: int) -> None:
        self._links = links
        self._bulk = bulk
        self._layout = layout
        own = len([*_by_partition(slots, layout)])
        self._sources = sources_in(links, bulk, layout, filters, size_bytes * layout.partitions // own)

    def of(self, partition: int, slots: range) -> PatternSource:
        """Return a lane's source. The servers need not look at the slots if the lane has all of its partition's."""
        source, whole = self._sources[partition], slots_of(partition, self._layout.partitions)
        others = len(whole) / len(slots) - 1
        return source.within(slots, min(others * PAUSE_PER_SHARE_S, PAUSE_S_MAX)) if others else source

    async def open(self, cursor: SharedCursor, since: tuple[int, bool] | None = None, *, changes: bool = False) -> list[Lane]:
        """Return the cursor's lanes, in the order of their slots. `since` applies to those at `START` (`check_since`)."""

        async def opened(piece: CursorPiece, partition: int, slots: range) -> Lane:
            source = self.of(partition, slots)
            time_us = await self._reached(source, *since) if since is not None and piece.start == START else None
            marked = await source.marked_span(piece.start, changes=changes)
            if time_us is not None:
                marked = await from_time(self._links, self._bulk, self._layout.logs[partition], marked, time_us)
            return Lane(partition, slots, marked)

        for piece in cursor.pieces if cursor.system else ():
            check_fit(cursor.system, piece.partitions, self._bulk.cluster, self._layout)
        return await all_of(opened(one, *part) for one in cursor.pieces for part in _by_partition(one.slots, self._layout))

    async def _reached(self, source: PatternSource, time_us: int, is_age: bool) -> int:
        """Return the log time that `since` means, once no older message can be stored any more."""
        now_us = await source.now_us()
        if is_age:
            return now_us - time_us
        if (ahead_s := (time_us - now_us) / 1e6) > AHEAD_S_MAX:
            raise InvalidRange(f'since= lies {ahead_s:,.0f} s in the future: check its time zone, or pass the cursor "now"')
        await asyncio.sleep(max(0, ahead_s))
        return time_us


def divided(lanes: Iterable[Lane], layout: Layout) -> list[Lane]:
    return [Lane(*part, lane.marked) for lane in lanes for part in _by_partition(lane.slots, layout)]


def with_common_ends(lanes: Iterable[Lane]) -> list[Lane]:
    """Return the lanes, with the same last frame for all of a partition. None of them has read beyond that frame."""
    result: list[Lane] = []
    for _, grouped in groupby(lanes, attrgetter("partition")):
        same = [*grouped]
        if len(same) > 1:
            mark = max(max(lane.marked.start_mark, lane.marked.last_mark) for lane in same)
            spans = [MarkedSpan(one.marked.span._replace(last=mark.frame), one.marked.start_mark, mark) for one in same]
            same = [lane._replace(marked=marked) for lane, marked in zip(same, spans, strict=True)]
        result += same
    return result


def joined(lanes: Sequence[Lane]) -> Lane:
    """Return the one lane that continues a partition's lanes, once they have all read their last frame."""
    partition, slots, (span, _, last_mark) = lanes[0]
    known = [changes.expiry_known for lane in lanes if (changes := lane.marked.span.changes) is not None]
    span = LogSpan(LogPosition(span.last), span.last, changes=ChangePosition(expiry_known=min(known)) if known else None)
    mark = max(last_mark, *(lane.marked.start_mark for lane in lanes))
    return Lane(partition, range(slots.start, lanes[-1].slots.stop), MarkedSpan(span, mark, last_mark))


async def lag_of(links: Links, bulk: BulkReader, filters: Filters, cursor: SharedCursor) -> float:
    return await links.across(partial(_lag_in, links, bulk, filters, cursor))


async def _lag_in(links: Links, bulk: BulkReader, filters: Filters, cursor: SharedCursor, layout: Layout) -> float:
    async def lag_s(lane: Lane) -> float:
        source = sources.of(lane.partition, lane.slots)
        found = await first_match(source, lane.marked.span)
        if found is None:
            return 0.0
        now_us = await source.now_us()
        return max(1, now_us - (found.stored_at_us or now_us)) / 1e6  # A lost frame has no time.

    slots = slots_of(*cursor.share)
    parts = [*_by_partition(slots, layout)]
    sources = LaneSources(links, bulk, layout, filters, slots, PROBE_BYTES * len(parts))
    await all_of(sources.of(*part).marks.confirm_writer() for part in parts)  # A replaced writer would hide new messages.
    changes = any(isinstance(piece.start, SavedPosition) and piece.start.changes is not None for piece in cursor.pieces)
    return max(await all_of(map(lag_s, await sources.open(cursor, changes=changes))))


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
