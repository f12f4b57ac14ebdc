"""The state of a partition whose log this SessionActor has recovered, and the operations that its services share. Rules:

1. A store reads only the frames that this writer knows to be committed.
2. At most `loads_at_once_max` requests wait for uncached sessions at once. Further requests for uncached sessions are queued.
   Requests for a single session have a larger bound of their own, so that many share one lookup.
3. A record that removes messages waits until the previous writer can no longer serve them from its cache (rule 5 of
   ``message_cache``).
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

import msgpack

from trilogue import wire
from trilogue.actors.config import SessionConfig
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.net.server import Server
from trilogue.actors.protocol.delivery.feeds import Feeds
from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.actors.protocol.format.blocks import reader_runs_of
from trilogue.actors.protocol.format.handler_sessions import move_state_name
from trilogue.actors.protocol.format.move_states import NO_MOVE, MoveStage, MoveState
from trilogue.actors.protocol.format.records import ClockJumps, Numbered, Run, Unnumbered, unpack_record
from trilogue.actors.protocol.format.setbacks import Setbacks
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.protocol.layout import Layout, partition_number
from trilogue.actors.protocol.sequencing.message_cache import LEASE_WAIT_S, Tails
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import (
    Effect,
    Event,
    HeadsRequestedEvent,
    LogRecordEvent,
    LookupResultEvent,
)
from trilogue.actors.protocol.timing.log_clock import ClockReading, Times
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.session.frame_cutter import FrameCutter
from trilogue.actors.session.log_time import LogTime
from trilogue.actors.session.lookups import Lookups, time_at_end
from trilogue.actors.session.page_reads import PageReads
from trilogue.actors.session.router import NotHere

SINGLE_LOADS_MAX: Final = 128


class LogEnd(NamedTuple):
    """Where a new writer continues the log that it has recovered."""

    upto: int  # the last frame
    last_us: int  # the time of the last record, or 0 if there is none
    jumps: Times
    clocks: ClockReading  # the stores' current time
    move: MoveState


async def read_log_end(log: ReplicatedLog, layout: Layout, upto: int, waits: Callable[[str], None]) -> LogEnd:
    """Ask the stores about the log that ends at frame `upto`, until they respond. `waits` gets the reason for a delay."""
    session = move_state_name(partition_number(log.partition), layout.partitions)
    last_us, jumps, seq = await time_at_end(log, upto, waits, session)

    async def read_move() -> MoveState:
        match await log.ask(wire.Pages([wire.PageRange(session, seq - 1, 1)]), upto):
            case [wire.ReaderBatch(bodies=[body])] if body:
                return MoveState.of(msgpack.unpackb(body))
        return NO_MOVE  # All stores have lost the frame.

    move = await retry_until(math.inf, read_move, lambda error: waits(str(error))) if seq else NO_MOVE
    return LogEnd(upto, last_us, jumps, await retry_until(math.inf, log.read_clocks), move)


class OpenPartition:
    """One partition's log, clock, sequencer, cache and feed. `run_effects` executes the sequencer's effects.

    Each session's state is loaded from a store on first use. `movers` has the export that each connection has named in MOVER.
    """

    def __init__(
        self,
        config: SessionConfig,
        layout: Layout,
        log: ReplicatedLog,
        server: Server,
        end: LogEnd,
        run_effects: Callable[[Iterable[Effect]], None],
        movers: Mapping[Connection, str],
    ) -> None:
        self.number = partition_number(log.partition)
        self.partitions = layout.partitions
        self.limits = limits = config.limits
        self.counts = server.counts
        self.log = log
        self.run_effects = run_effects
        self.time = LogTime(log, limits, end.last_us, end.jumps, end.clocks, self._log_jumps)
        self.tails = Tails()
        self.sequencer = Sequencer(
            self.number,
            self.partitions,
            limits,
            committed=end.upto,
            last_stored_at_us=end.last_us,
            jumps=end.jumps,
            tails=self.tails,
        )
        self.cutter = FrameCutter(self.sequencer, log, server, limits)
        self.lookups = Lookups(log, limits, self._looked_up, self.time.now_us)
        self.feeds = Feeds(self.number, limits, self.partitions)
        self._pages = PageReads(log)
        self._loop = asyncio.get_running_loop()
        self._loading = asyncio.Semaphore(limits.loads_at_once_max)
        self._loading_one = asyncio.Semaphore(min(SINGLE_LOADS_MAX, limits.subscribe_sessions_max))
        self._lease_ends_s = self._loop.time() + LEASE_WAIT_S if end.last_us else 0.0  # in event loop time (rule 3)
        self._movers = movers
        self.setbacks = Setbacks.of(config.setbacks)
        self.set_move(end.move)

    def set_move(self, move: MoveState) -> None:
        """Act on a new state of a move."""
        self.move = move
        self._move_refusal = move.refusal
        self.sequencer.queue.is_clock_held = move.stage == MoveStage.RECEIVING
        self.set_back(self.setbacks)

    def closed_to(self, connection: Connection) -> str:
        """Return why a move keeps this peer from writing, or "" if it does not."""
        if self._move_refusal and self.move.is_target and self._movers.get(connection) == self.move.export:
            return ""
        return self._move_refusal

    def set_back(self, setbacks: Setbacks) -> None:
        """Store all further messages with a time after these setbacks."""
        self.setbacks = setbacks
        if any(setbacks):
            self.sequencer.store_after(max(setbacks))

    def now_ms(self) -> int:
        """Return the event loop's time, which the feed's timeouts use."""
        return int(self._loop.time() * 1000)

    # ------------------------------------------------------------------ what is served here

    def owns(self, session: str) -> bool:
        """Return whether the session belongs to this partition."""
        return self.sequencer.owns(session)

    def check_session(self, session: Any) -> None:
        """Raise `InvalidSession` if the name is invalid, or `NotHere` if the session belongs to another partition."""
        if not self.sequencer.owns(check_session(session)):
            raise NotHere(f"session {session!r} is not in this partition: look it up again")

    def check_number(self, partition: int) -> None:
        """Raise `NotHere` if `partition` is the number of another log."""
        if partition != self.log.partition:
            raise NotHere(f"partition {partition} is not here: look it up again")

    # ------------------------------------------------------------------ writing

    def handle(self, event: Event) -> None:
        """Pass an event to the sequencer, and execute its effects."""
        self.run_effects(self.sequencer.handle(event))

    async def append(self, record: Unnumbered) -> None:
        """Append the record to the log, and wait until it is committed."""
        await self.outlast_lease()
        committed: asyncio.Future[None] = self._loop.create_future()
        self.handle(LogRecordEvent(committed, record))
        self.cutter.schedule_cut()
        await committed

    def lease_left_s(self) -> float:
        """Return how long the previous writer may still serve reads from its cache. The result is negative after that."""
        return self._lease_ends_s - self._loop.time()

    async def outlast_lease(self) -> None:
        """Wait until messages may be removed (rule 3)."""
        if (wait_s := self.lease_left_s()) > 0:
            await asyncio.sleep(wait_s)

    def _log_jumps(self, record: ClockJumps) -> None:
        """Append a clock-jump record without waiting for its commit. All later submissions are ordered after it."""
        self.handle(LogRecordEvent(self._loop.create_future(), record))
        self.cutter.schedule_cut()

    def _looked_up(self, event: LookupResultEvent) -> None:
        """Process the submissions that waited for this lookup, and send them immediately if possible."""
        self.handle(event)
        self.cutter.cut_soon()

    # ------------------------------------------------------------------ reading

    @property
    def last_frame_with_records(self) -> int:
        """The last committed frame that may have records. Any committed frames after it are empty."""
        return min(self.log.committed, self.sequencer.queue.last_cut)

    async def load[T](self, sessions: list[str], then: Callable[[list[int]], T]) -> T:
        """Call `then` with each session's last readable seq, and return its result. Raises `Unavailable` if no store responds.

        `then` runs in the event loop iteration in which the seqs become known.
        """
        self.counts.lookups += len(sessions)
        if self.sequencer.hot_heads(sessions) is not None:
            return await self._load(sessions, then)
        async with self._loading_one if len(sessions) == 1 else self._loading:
            return await self._load(sessions, then)

    def _load[T](self, sessions: list[str], then: Callable[[list[int]], T]) -> asyncio.Future[T]:
        done: asyncio.Future[T] = self._loop.create_future()

        def loaded(heads: list[int] | None) -> None:
            if done.done():
                return
            if heads is None:
                done.set_exception(Unavailable("no store could be asked for a session's last seq: ask again"))
                return
            try:
                done.set_result(then(heads))
            except UsageError as error:
                done.set_exception(error)

        self.handle(HeadsRequestedEvent(loaded, sessions))
        return done

    async def heads(self, sessions: list[str]) -> list[int]:
        """Return each session's last readable seq. Raises `Unavailable` if no store responds."""
        return await self.load(sessions, lambda heads: heads)

    def page(self, session: str, after: int, limit: int, size_bytes: int) -> Awaitable[wire.HistoryPage]:
        """Read the messages after seq `after` from a store."""
        return self._pages.read(wire.PageRange(session, after, limit, size_bytes))

    async def message(self, session: str, seq: int) -> Run | int:
        """Return a run with only this message, or the session's first available seq if the message was trimmed."""
        page = await self.page(session, seq - 1, 1, 1)
        if isinstance(page, int):
            return page
        if not page:
            raise Unavailable(f"a store did not return message {seq} of session {session!r}")
        return reader_runs_of(page)[0]

    async def newest_body(self, session: str) -> bytes:
        """Return the body of the session's newest message, which is empty if there is none."""
        tried = 0
        while (head := (await self.heads([session]))[0]) > tried:  # A worker may replace and trim the commit being read.
            if not isinstance(run := await self.message(session, head), int):
                return run.bodies[0]
            tried = head
        return b""

    def headers(self, session: str, first_seq: int, count: int) -> Awaitable[list[bytes | None]]:
        """See `PageReads.headers`."""
        return self._pages.headers(session, first_seq, count)

    async def originals(self, asker: Connection, wanted: list[tuple[str, str, int, int]]) -> list[list[Numbered]]:
        """Read the records for the first few (session, sender_id, first_n, last_n). Return [] if no store responds."""
        log = self.log
        try:
            async with asker.turn():
                pages = await log.ask(wire.Recalls(wanted))
        except Unavailable, Refused:
            return []
        found = [[one for one in map(unpack_record, page) if not isinstance(one, Unnumbered)] for page in pages]
        asker.spend(sum(sum(map(len, one.bodies)) for records in found for one in records if isinstance(one, Run)))
        return found
