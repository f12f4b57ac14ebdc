"""Serves FOLLOW, a pattern reader's long poll for new messages. The messages come from the partition's feed.

- **No queues.** A request carries the reader's position, so nothing is queued per reader. If the feed no longer reaches back to
  that position, the reader reads from a store.
- **Waking.** A request waits until a commit has a matching message. Other commits do not wake it, and it skips them without a
  look at the feed (``pattern_index``). Readers of changes have their own index, so that edits and removals wake only them.
- **The lease.** A newer writer may have removed messages that are still in this writer's feed. The feed is therefore served
  only while this writer holds the cache lease (``message_cache``), or right after the stores have confirmed its epoch.
- **Restricted tokens.** A restricted token gets only the sessions that it may read, and is charged for the time that its pages
  take to build.
- **Marks.** A request may carry the reader's mark, and is refused if the log does not have it (``protocol.format.marks``).
  Readers that use the stores get their marks with MARK.
- **Turns.** One commit may wake thousands of requests. They take turns, and pause for acks after each `TURN_S` of work.
  Requests with costly patterns have their own queue, which gets only a principal's share of the time, because a gateway's
  connection is not charged for its members.

Marks are checked like this:

- The stores know the CRC of every frame. Recent marks are cached, so a reader that keeps up causes no request to a store.
- A frame beyond the end of the log may come from a newer writer, so it is refused only after the stores have confirmed this
  writer's epoch.
- If a frame's CRC is not known on both sides, or was that of a parent whose copy is now in a span, its epoch decides.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import chain
from time import thread_time
from typing import Any, Final

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.delivery.pattern_index import PatternIndex
from trilogue.actors.protocol.delivery.pattern_pages import FilterKey, PageBuilder, PageQuery
from trilogue.actors.protocol.errors import InvalidRange, Unavailable
from trilogue.actors.protocol.format.blocks import Messages, sessions_in
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.format.inherited_frames import marker_in
from trilogue.actors.protocol.format.marks import Mark
from trilogue.actors.protocol.format.records import EXPIRY, FLOOR, KIND, SESSION, TRIM, Inherited
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.layout import generation_of, partition_number
from trilogue.actors.protocol.sequencing.sequencer_events import Effect, RecordCommittedEffect, RevisionChangedEffect
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.runtime.process import spawn
from trilogue.actors.session.open_partition import OpenPartition

CACHED_MARKS_MAX: Final = 4096
_ADVICE: Final = 'as after a restore from a backup or a rescue: read again from "start" or from "now"'
SLICE_S = 0.02
"""The most CPU time that is spent on building one page of messages. It is limited because acks must wait meanwhile."""
TURN_S = 0.005
PAUSE_S = 0.001


class LogMarks:
    """The marks of a log that this process writes. The async methods raise `Unavailable` if no store responds."""

    def __init__(self, log: ReplicatedLog) -> None:
        self._log = log
        self._number = partition_number(log.partition)
        self._cached = BoundedCache[Mark, None](CACHED_MARKS_MAX)

    def newest(self) -> Mark:
        return self._given(self._log.committed, self._log.committed_crc)

    async def at(self, frame: int) -> tuple[Mark, int]:
        await self.check_reached(frame)
        crc, epoch = await self._log.ask(wire.FrameCrc(frame)) if frame else (0, 0)
        return self._given(frame, crc), epoch

    async def check(self, mark: Mark) -> None:
        """Raise `InvalidRange` if the log does not have this mark."""
        if mark.frame and mark not in self._cached:
            own, epoch = await self.at(mark.frame)
            if own.header_crc and mark.header_crc:
                is_ours = own.header_crc == mark.header_crc or await self._has_inherited(mark, epoch)
            else:
                is_ours = not mark.predates(epoch)
            if not is_ours:
                raise InvalidRange(f"partition {self._number} was set back to before the cursor, {_ADVICE}")
            self._remember(mark)

    async def _has_inherited(self, mark: Mark, epoch: int) -> bool:
        """Return whether the mark is that of the frame from which this log's frame was copied."""
        if not generation_of(self._log.partition):
            return False
        frames = await self._log.ask(wire.Frames(mark.frame, mark.frame))
        if any(header_of(frame, len(frame)).is_span for frame in frames):
            return not mark.predates(epoch)
        crcs = [crc for marker in map(marker_in, frames) if isinstance(marker, Inherited) for crc in marker.crcs]
        return mark.header_crc in crcs or (0 in crcs and not mark.predates(epoch))

    async def check_reached(self, frame: int) -> None:
        """Raise `InvalidRange` if the log ends before this frame."""
        if frame > self._log.committed:
            await self._log.confirm_epoch()
            raise InvalidRange(f"the cursor is ahead of partition {self._number}, {_ADVICE}")

    def _given(self, frame: int, crc: int | None) -> Mark:
        return self._remember(Mark.given(frame, crc, self._log.epoch))

    def _remember(self, mark: Mark) -> Mark:
        self._cached.put(mark, None)
        return mark


class _Turns:
    """A queue of requests that need the event loop. It pauses for `pause_ratio` times its work, or at least `PAUSE_S`."""

    def __init__(self, pause_ratio: float) -> None:
        self._worked_s = 0.0
        self._pause_ratio = pause_ratio
        self._lock = asyncio.Lock()

    async def wait(self) -> None:
        """Return when the caller may work until its next `await`. It must then call `charge`."""
        if self._worked_s < TURN_S and not self._lock.locked():
            return
        async with self._lock:
            if self._worked_s >= TURN_S:
                await asyncio.sleep(max(PAUSE_S, self._worked_s * self._pause_ratio))
                self._worked_s = 0.0

    def charge(self, connection: Connection, began_s: float) -> None:
        """Count the thread's time since `began_s` against this queue, and against the connection's rate limits."""
        connection.spend(0, worked_s := thread_time() - began_s)
        self._worked_s += worked_s


def _extended_sessions(messages: Messages, effects: list[Effect]) -> Iterator[str]:
    """Yield the sessions to which a commit has added messages or a gap."""
    yield from sessions_in(messages)
    for effect in effects:
        if isinstance(effect, RevisionChangedEffect) and effect.is_gap:
            yield effect.session


class Followers:
    def __init__(self, partition: OpenPartition) -> None:
        self.has_watches = False  # While this is false, the indexes may miss commits.
        self._partition = partition
        self._limits = partition.limits
        self._log = partition.log
        self._marks = LogMarks(partition.log)
        self._loop = asyncio.get_running_loop()
        self._index = PatternIndex[asyncio.Event](partition.log.committed)
        self._index_of_changes = PatternIndex[asyncio.Event](partition.log.committed)
        self._turns = _Turns(0)
        self._costly_turns = _Turns(100 / self._limits.principal_time_percent - 1)
        self._requests = Counter[object]()  # by the token's name, or by connection for the system's own token

    def follow(self, connection: Connection, request: wire.Follow) -> None:
        known = request.known and Mark(*request.known)
        rights = connection.rights
        asker = rights.name if rights is not None else connection
        asked = PageQuery.of(request.query)
        query = asked.bounded(self._limits.history_bytes_max, rights.read if rights is not None else None)
        most = rights.subscriptions_max if rights is not None else self._limits.subscriptions_per_connection_max
        if self._requests[asker] >= most:
            connection.refuse(request.id, Code.OVERLOADED, f"{most} pattern readers wait already: close some of them")
        else:
            self._requests[asker] += 1
            spawn(self._respond(connection, request.id, query, known, asker), "a pattern reader")

    def mark(self, connection: Connection, request: wire.Mark) -> None:
        self._partition.check_number(request.partition)
        respond_later(connection, request.id, partial(self._mark, request.frame, Mark(*request.known)))

    async def _mark(self, frame: int | None, known: Mark) -> tuple[Mark, int]:
        await self._marks.check(known)
        return await self._marks.at(self._partition.last_frame_with_records if frame is None else frame)

    def committed(self, upto: int, messages: Messages, effects: list[Effect]) -> None:
        """Wake the requests that a commit concerns. Call it for `effects` besides messages and acks, or if `has_watches`."""
        feeds = self._partition.feeds
        revised: list[str] = []
        has_expiry = False
        for effect in effects if feeds.is_kept or self._index_of_changes.has_watches else ():
            if isinstance(effect, RevisionChangedEffect):
                feeds.revised(upto, effect.session, is_gap=effect.is_gap)
                revised.append(effect.session)
            elif isinstance(effect, RecordCommittedEffect) and effect.record[KIND] == TRIM:
                feeds.revised(upto, effect.record[SESSION])
                revised.append(effect.record[SESSION])
            elif isinstance(effect, RecordCommittedEffect) and effect.record[KIND] in (FLOOR, EXPIRY):
                feeds.revised(upto)
                has_expiry = True
        now_ms = self._partition.now_ms()
        for woken in self._index.committed(upto, _extended_sessions(messages, effects), now_ms):
            woken.set()
        changed = None if has_expiry else chain(revised, _extended_sessions(messages, effects))
        for woken in self._index_of_changes.committed(upto, changed, now_ms):
            woken.set()
        self.has_watches = self._index.has_watches or self._index_of_changes.has_watches

    async def _respond(self, connection: Connection, request: int, query: PageQuery, known: Mark | None, asker: object) -> None:
        try:
            await self._marks.check_reached(query.position.frame)
            if known is not None:
                await self._marks.check(known)
            page = await self._next_page(connection, query) if query.size_bytes else None
            mark = None if known is None else self._marks.newest()
            connection.reply(request, (self._partition.last_frame_with_records, page, mark, self._partition.time.now_us()))
        except InvalidRange as error:
            connection.refuse(request, Code.INVALID_RANGE, str(error))
        except Unavailable as error:
            connection.refuse(request, Code.UNAVAILABLE, str(error))
        self._requests[asker] -= 1
        if not self._requests[asker]:
            del self._requests[asker]

    async def _next_page(self, connection: Connection, query: PageQuery) -> list[Any] | None:
        """Wait for a page with entries, for at most `feed_wait_ms`. Return None if the reader must ask a store."""
        partition = self._partition
        turns = self._turns if query.is_cheap else self._costly_turns
        deadline = self._loop.time() + self._limits.feed_wait_ms / 1000
        filters = query.key
        index = self._index if query.changes is None else self._index_of_changes
        builder = PageBuilder(query, lambda: thread_time() < began_s + SLICE_S)
        while True:
            builder.pass_over(index.skip(filters, builder.position))
            may_serve = await self._await_turn(connection, builder.position.frame, turns)
            began_s = thread_time()
            if builder.position.frame >= partition.sequencer.queue.last_cut:
                builder.pass_over(self._log.committed)
            is_served = partition.feeds.fill(builder, self._log.committed, partition.now_ms(), may_serve=may_serve)
            turns.charge(connection, began_s)
            if not is_served:
                return builder.page if builder.position != query.position else None
            is_behind = builder.position.frame < self._log.committed
            if builder.entries or is_behind or connection.closed or self._loop.time() >= deadline:
                return builder.page
            await self._await_hit(connection, index, filters, turns, deadline)

    async def _await_hit(
        self, connection: Connection, index: PatternIndex[asyncio.Event], filters: FilterKey, turns: _Turns, deadline: float
    ) -> None:
        """Wait until a commit may have a matching message, or until the deadline."""
        began_s = thread_time()
        if not self.has_watches:
            self.committed(self._log.committed, [], [])  # A new watch knows only of the commits after the index's last one.
            self.has_watches = True
        index.add(filters, woken := asyncio.Event())
        turns.charge(connection, began_s)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await woken.wait()
        finally:
            index.remove(filters, woken, self._partition.now_ms())

    async def _await_turn(self, connection: Connection, frame: int, turns: _Turns) -> bool:
        """Wait until the request may build a page, and return whether the messages after `frame` may be served."""
        await connection.drained()
        if wait_s := connection.rate_limit_wait_s():
            await asyncio.sleep(wait_s)
        is_confirmed = await self._may_serve(frame)
        await turns.wait()
        return is_confirmed or self._partition.tails.has_lease(self._partition.time.now_us())

    async def _may_serve(self, frame: int) -> bool:
        partition = self._partition
        has_lease = partition.tails.has_lease(partition.time.now_us())
        if has_lease or frame >= partition.last_frame_with_records:
            return has_lease
        try:
            await self._log.confirm_epoch()
        except Unavailable:
            return False
        return True
