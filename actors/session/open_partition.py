"""The state of a partition whose log this SessionActor has recovered, and the operations that its services share.

- A store reads only the frames that this writer knows to be committed.
- At most `loads_at_once_max` requests wait for uncached sessions at once. Further requests for uncached sessions are queued.
  Requests for a single session have a larger bound of their own, so that many share one lookup.
- A record that removes messages waits until the previous writer can no longer serve them from its cache (the *lease* of
  ``message_cache``).

`FrameCutter` decides when the sequencer's waiting records become a frame, and when clients must wait:

- If no frame is in flight, new records are sent in a frame immediately. While a frame is in flight, new records accumulate
  until the next commit, or until they fill a frame. Frame size therefore adapts to the load without a timer. While syncs are
  slow, they accumulate only until the pace allows the next frame (``protocol.timing.slow_syncs``).
- Submissions queue while they wait for a frame or for a session lookup. If the queue exceeds `waiting_bytes_max`, the actor
  stops reading from clients until the queue has shrunk to half that limit.
- The queue and the frames in flight each stay within the replicas' window (``protocol.replication.disk_space``). If a replica
  becomes full while the queue is much longer, the process exits, because the queue would use up the reserve. Its records are
  not acked, so their clients submit them to the next writer, which refuses them until there is room.

A backup *holds* back new frames while it reads the ends of all logs (``protocol.replication.cuts``). A hold ends on the request
of the backup, when its connection closes, or when its lease expires. Meanwhile, submissions wait in the sequencer, frames in
flight are still committed, and reads are served.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

import msgpack

from trilogue import wire
from trilogue.actors.config import SessionConfig
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.net.server import Server, respond_later
from trilogue.actors.protocol.delivery.feeds import Feeds
from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.actors.protocol.format.blocks import reader_runs_of
from trilogue.actors.protocol.format.handler_sessions import move_state_name
from trilogue.actors.protocol.format.marks import Setbacks
from trilogue.actors.protocol.format.move_states import NO_MOVE, MoveStage, MoveState
from trilogue.actors.protocol.format.records import ClockJumps, Numbered, Run, Unnumbered, count_of, pack_records, unpack_record
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.protocol.layout import Layout, partition_number
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.cuts import HOLD_MS_MAX, HoldEnd
from trilogue.actors.protocol.replication.disk_space import BACKLOG_WINDOWS
from trilogue.actors.protocol.sequencing import sequencer_events
from trilogue.actors.protocol.sequencing.message_cache import LEASE_WAIT_S, Tails
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.timing.log_clock import ClockReading, LogClock, Times
from trilogue.actors.protocol.timing.slow_syncs import PACE_S_MIN
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.runtime.clocks import boot_us
from trilogue.actors.runtime.process import end_process, guarded
from trilogue.actors.runtime.tasks import Timer
from trilogue.actors.session.lookups import Lookups, PageReads, time_at_end
from trilogue.actors.session.router import NotHere

GROWTH_BYTES: Final = 1024 * 1024
SINGLE_LOADS_MAX: Final = 128


class FrameCutter:
    def __init__(self, sequencer: Sequencer, log: ReplicatedLog, server: Server, limits: Limits) -> None:
        self.is_paused = False  # whether the server's connections are not being read
        self.has_grown = asyncio.Event()  # set after every `GROWTH_BYTES` of frames
        self.log_bytes = 0  # the size of all payloads so far
        self._grown_at_bytes = 0
        self._sequencer = sequencer
        self._log = log
        self._server = server
        self._limits = limits
        self._loop = asyncio.get_running_loop()
        self._cut = guarded(self._cut_now)
        self._cut_is_due = False
        self._pace_timer = Timer(self._cut)
        self._held_by: set[Connection] = set()
        self._has_checked_queue = False  # True once the queue was found to fit into a full replica's reserve.

    def cut_soon(self) -> None:
        """Send the waiting records in a frame: now if the log is idle, otherwise at the end of this event loop iteration."""
        if self._log.is_idle:
            self._cut_now()
        else:
            self.schedule_cut()

    def schedule_cut(self) -> None:
        """Send the frames that are due at the end of this event loop iteration."""
        if not self._cut_is_due:
            self._cut_is_due = True
            self._loop.call_soon(self._cut)

    def committed(self, upto: int) -> None:
        if self._log.pacer.sync_us:
            self._log.pacer.committed(upto, self._loop.time())
        if self._sequencer.queue.waiting_bytes:
            self.schedule_cut()

    def hold(self, backup: Connection) -> None:
        self._held_by.add(backup)
        backup.resume_reading()

    def release(self, backup: Connection) -> None:
        self._held_by.discard(backup)
        self.schedule_cut()

    def _is_paced_frame_due(self) -> bool:
        """Return whether the waiting records may join the frames in flight. If it is too early, set the timer."""
        due_s = self._log.pacer.due_s
        if due_s - self._loop.time() <= PACE_S_MIN / 2:  # A timer would round this delay to zero, and fire repeatedly.
            return True
        self._pace_timer.at(due_s)
        return False

    def _may_cut_while_full(self) -> bool:
        """Keep within the window. Return False while the queue must wait for a store that may replace the full one."""
        space = self._log.space
        queued_bytes = self._sequencer.queue.waiting_bytes + self._sequencer.parked_bytes
        if self._has_checked_queue or queued_bytes <= BACKLOG_WINDOWS * space.window_bytes + self._limits.body_bytes_max:
            self._has_checked_queue = True
        elif not space.may_replace:
            log = self._log
            end_process(f"partition {log.partition}, epoch {log.epoch}: clients must resubmit its queue, as {space.refusal}")
        return self._has_checked_queue

    def _cut_now(self) -> None:
        """Propose the frames that are due, and pause or resume reading from clients."""
        self._cut_is_due = False
        sequencer = self._sequencer
        log = self._log
        pacer = log.pacer
        window_bytes = log.space.window_bytes
        if not log.space.refusal:
            self._has_checked_queue = False
        elif not self._may_cut_while_full():
            return
        while sequencer.queue.waiting_bytes:
            if not (
                sequencer.is_frame_due(in_flight := log.frames_under_way) or (pacer.pace_us and self._is_paced_frame_due())
            ):
                break
            if self._held_by or in_flight * self._limits.frame_bytes_target >= window_bytes or not (index := log.next_index):
                break
            records = sequencer.cut_frame(index)
            payload = pack_records(records)
            log.propose(payload, count_of(records))
            self.log_bytes += len(payload)
            if self.log_bytes - self._grown_at_bytes >= GROWTH_BYTES:
                self._grown_at_bytes = self.log_bytes
                self.has_grown.set()
            self._server.counts.frames += 1
            if pacer.sync_us:
                pacer.proposed(index, self._loop.time())
        if (queued_bytes := sequencer.queue.waiting_bytes + sequencer.parked_bytes) or self.is_paused:
            self._regulate_reading(queued_bytes, min(self._limits.waiting_bytes_max, window_bytes))

    def _regulate_reading(self, queued_bytes: int, queued_bytes_max: int) -> None:
        if queued_bytes > queued_bytes_max and not self.is_paused:
            self.is_paused = True
            for connection in self._server.connections:
                if connection not in self._held_by:
                    connection.pause_reading()
        elif self.is_paused and queued_bytes <= queued_bytes_max // 2:
            self.is_paused = False
            for connection in self._server.connections:
                connection.resume_reading()


class LogTime:
    """The log's clock, resumed at its `end`. `notify` must append each `ClockJumps` ahead of any later submission.

    Once it can, call `synchronize` with the time of `end.clocks`, and then `run`.
    """

    def __init__(self, log: ReplicatedLog, limits: Limits, end: LogEnd, notify: Callable[[ClockJumps], None]) -> None:
        self._log = log
        self._limits = limits
        self._notify = notify
        self._clock = LogClock(end.last_us, end.jumps, end.clocks, boot_us(), limits)

    def now_us(self) -> int:
        return self._clock.now_us(boot_us())

    def ago(self, age_us: int) -> int:
        return self._clock.ago(age_us, boot_us())

    @property
    def ahead_s(self) -> float:
        return round(self._clock.ahead_us(boot_us()) / 1_000_000, 1)

    def synchronize(self, clock_us: int) -> None:
        if (jumps := self._clock.look(clock_us, boot_us())) is not None:
            self._notify(jumps)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(self._limits.clock_look_ms / 1000)
            with contextlib.suppress(Unavailable):
                self.synchronize((await self._log.read_clocks()).clock_us)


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
        run_effects: Callable[[Iterable[sequencer_events.Effect]], None],
        movers: Mapping[Connection, str],
    ) -> None:
        self.number = partition_number(log.partition)
        self.partitions = layout.partitions
        self.limits = limits = config.limits
        self.counts = server.counts
        self.log = log
        self.run_effects = run_effects
        self.time = LogTime(log, limits, end, self._log_jumps)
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
        self._lease_ends_s = self._loop.time() + LEASE_WAIT_S if end.last_us else 0.0  # in event loop time
        self._movers = movers
        self.setbacks = Setbacks.of(config.setbacks)
        self.set_move(end.move)

    def set_move(self, move: MoveState) -> None:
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
        return int(self._loop.time() * 1000)

    # ------------------------------------------------------------------ what is served here

    def owns(self, session: str) -> bool:
        return self.sequencer.owns(session)

    def check_session(self, session: Any) -> None:
        if not self.sequencer.owns(check_session(session)):
            raise NotHere(f"session {session!r} is not in this partition: look it up again")

    def check_number(self, partition: int) -> None:
        if partition != self.log.partition:
            raise NotHere(f"partition {partition} is not here: look it up again")

    # ------------------------------------------------------------------ writing

    def handle(self, event: sequencer_events.Event) -> None:
        self.run_effects(self.sequencer.handle(event))

    async def append(self, record: Unnumbered) -> None:
        await self.outlast_lease()
        committed: asyncio.Future[None] = self._loop.create_future()
        self.handle(sequencer_events.LogRecordEvent(committed, record))
        self.cutter.schedule_cut()
        await committed

    def lease_left_s(self) -> float:
        """Return how long the previous writer may still serve reads from its cache. The result is negative after that."""
        return self._lease_ends_s - self._loop.time()

    async def outlast_lease(self) -> None:
        if (wait_s := self.lease_left_s()) > 0:
            await asyncio.sleep(wait_s)

    def _log_jumps(self, record: ClockJumps) -> None:
        """Append a clock-jump record without waiting for its commit. All later submissions are ordered after it."""
        self.handle(sequencer_events.LogRecordEvent(self._loop.create_future(), record))
        self.cutter.schedule_cut()

    def _looked_up(self, event: sequencer_events.LookupResultEvent) -> None:
        """Process the submissions that waited for this lookup, and send them immediately if possible."""
        self.handle(event)
        self.cutter.cut_soon()

    # ------------------------------------------------------------------ reading

    @property
    def last_frame_with_records(self) -> int:
        """The last committed frame that may have records. Any committed frames after it are empty."""
        return min(self.log.committed, self.sequencer.queue.last_cut)

    async def load[T](self, sessions: list[str], then: Callable[[list[int]], T]) -> T:
        """Return `then` of the sessions' last readable seqs, which is called as they become known. Raises `Unavailable`."""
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

        self.handle(sequencer_events.HeadsRequestedEvent(loaded, sessions))
        return done

    async def heads(self, sessions: list[str]) -> list[int]:
        return await self.load(sessions, lambda heads: heads)

    def page(
        self, session: str, after: int, limit: int, size_bytes: int, with_bodies: bool = True
    ) -> Awaitable[wire.HistoryPage]:
        return self._pages.read(wire.PageRange(session, after, limit, size_bytes, with_bodies))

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


class BackupHolds:
    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._leases: dict[Connection, asyncio.TimerHandle] = {}

    def hold(self, connection: Connection, request: wire.Hold) -> None:
        partition = self._partition
        partition.check_number(request.partition)
        if connection not in self._leases:
            expire = guarded(partial(self.release, connection))
            self._leases[connection] = asyncio.get_running_loop().call_later(min(request.lease_ms, HOLD_MS_MAX) / 1000, expire)
            partition.cutter.hold(connection)
        connection.reply(request.id, partition.log.last_index)

    def end_hold(self, connection: Connection, request: wire.EndHold) -> None:
        """Serve END_HOLD. Frames flow again while the writer is being confirmed."""
        log = self._partition.log
        committed, last_with_records = log.committed, self._partition.last_frame_with_records
        self.release(connection)

        async def report() -> list[Any]:
            is_confirmed = await log.has_no_successor()
            return [list(HoldEnd(committed, last_with_records, is_confirmed)), log.holders]

        respond_later(connection, request.id, report)

    def release(self, connection: Connection) -> None:
        if (lease := self._leases.pop(connection, None)) is not None:
            lease.cancel()
            self._partition.cutter.release(connection)
