"""One partition's replicated log, as its SessionActor uses it.

It performs the I/O for the pure state machine in ``protocol.replication.partition_writer``. Each *attempt* to own the partition
has its own `PartitionWriter`.

- Until a spare is ordered to `take` a partition, it only stays connected to the stores and keeps track of the voter set.
- If an attempt fails during the takeover, the process is a spare again. If it fails later, the process exits: a writer never
  resumes.
- A writer sends each replica a heartbeat every `writer_ping_ms`, or `writer_rest_ping_ms` when idle. A store responds only to
  report another writer or corrupt frames. The writer backfills corrupt frames from other stores. The stores that are not
  replicas get heartbeats in turn (``timing.failure_detector``).
- The attempt gets a `WriterTickEvent` every `tick_ms`. While the log is idle, one comes with each heartbeat, and one just
  before any other event. Ticks count only `AwakeTime`, so a writer does not blame its own pauses on its stores.
- At most `reads_at_once_max` reads are in flight, so that a store's queue stays short. A long queue would make every read
  overdue, and repeat it on every store. A store whose read was overtaken is asked last for the next `request_timeout_ms`.
"""

import asyncio
import contextlib
import logging
import time
import uuid
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from trilogue import wire
from trilogue.actors.config import AddressBook, SessionConfig, preferred_stores
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.framing import pack_append
from trilogue.actors.net.request_strategies import first_response
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.format.inherited_frames import ending_of
from trilogue.actors.protocol.format.records import SEALED, Inherited, Sealed, pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.layout import Layout, Layouts, generation_of
from trilogue.actors.protocol.register.votes import FOUNDERS, VoterSet, founders_of
from trilogue.actors.protocol.replication.disk_space import SpaceReport
from trilogue.actors.protocol.replication.ensemble import ReplicationOptions
from trilogue.actors.protocol.replication.log_writer import LogWriter
from trilogue.actors.protocol.replication.partition_record import Replica, births_of, decode_record, record_key
from trilogue.actors.protocol.replication.partition_writer import PartitionWriter, RecoveredEffect
from trilogue.actors.protocol.replication.writer_events import (
    FramesCommittedEffect,
    FramesRefusedEvent,
    FramesStoredEvent,
    IdleEvent,
    MoveOrderedEvent,
    OptionsChangedEvent,
    ReleaseOrderedEvent,
    SendFrames,
    StoreLostEvent,
    StoreUpEvent,
    WriteRecordEffect,
    WriterStoppedEffect,
    WriterTickEvent,
)
from trilogue.actors.protocol.timing.failure_detector import AwakeTime, HeartbeatTargets
from trilogue.actors.protocol.timing.log_clock import ClockReading
from trilogue.actors.protocol.timing.slow_syncs import FramePacer
from trilogue.actors.replication.register_client import RegisterClient
from trilogue.actors.replication.store_links import DiskWatch, SpaceWatch, StoreLinks, read_clocks, where
from trilogue.actors.replication.store_requests import StoreRequests, WriterIdentity
from trilogue.actors.runtime.event_log import about
from trilogue.actors.runtime.process import aligned_delay_s, end_process, guarded, spawn
from trilogue.wire import StoreView

logger = logging.getLogger(__name__)


class StoresBehind(Unavailable):
    """The stores respond, but cannot serve a read yet, usually because their indexes lag."""


class LogOwner(Protocol):
    async def log_recovered(self, upto: int) -> None:
        """Open the partition: the takeover is complete, and the log is committed up to its last frame, `upto`."""

    def log_committed(self, upto: int) -> None: ...

    def log_waits(self, reason: str) -> None:
        """Record why acks are blocked. An empty `reason` means that they are no longer blocked."""

    def log_space_changed(self) -> None:
        """Handle a change of `ReplicatedLog.space`: a replica has become full, or all have room again."""

    def log_given_up(self, reason: str) -> None:
        """Handle a failed takeover, after which this process is a spare again."""


class ReplicatedLog:
    """The log of one partition. Call `start`, then `take`, then `propose` whenever `next_index` is not 0."""

    def __init__(self, config: SessionConfig, book: AddressBook, owner: LogOwner, own_address: Callable[[], str]) -> None:
        self._config = config
        self._owner = owner
        self._own_address = own_address
        self._limits = config.limits
        self._links = StoreLinks(config, book, guarded(self._message), self._up, self._lost)
        self._register = RegisterClient(
            founders_of(config.stores), self._links.by_name, config.limits, others=lambda: self._config.stores
        )
        self._attempt: PartitionWriter | None = None
        self._requests: StoreRequests | None = None
        self._log: LogWriter | None = None
        self._logged: object = None  # the partition record that was last reported in the event log
        self._zones: dict[str, str] = {}  # by store name
        self._backfilling: set[str] = set()  # stores whose corrupt frames are being backfilled
        self._resting: asyncio.Future[None] | None = None  # completing this future ends the sleep in `_rest`
        self._reads = asyncio.Semaphore(config.limits.reads_at_once_max)
        self._slow_until_s: dict[str, float] = {}  # by store key
        self._heartbeats = HeartbeatTargets()
        self._all_warm_until_s = 0.0
        self._awake = AwakeTime(_now_ms(), config.limits.writer_ping_ms)
        self._began_ms = self._awake.ms
        self._ordered = time.monotonic()
        self.pacer = FramePacer()
        self.space = SpaceWatch(self._links, self._feed, lambda: owner.log_space_changed())
        self.partition = -1
        self.is_ending = False  # True once no more messages may be proposed, because the log is divided.
        self.writer = ""
        self.epoch = 0  # this writer's epoch; 0 until it has one
        self.machines = 1  # number of machines that host the replicas; cached because every ack includes it
        self.took_ms: dict[str, float] = {}  # for each takeover step, the ms from the `TAKE` request to its completion

    # ------------------------------------------------------------------ called by the SessionActor

    def start(self) -> None:
        self._links.connect_to(self._config.stores)
        # With fewer stores, the settings may date from before more were added, and must not be used to create a register.
        if len(self._config.stores) >= FOUNDERS:
            spawn(self._warm_up(), "voter set discovery")

    def learn(self, voter_set: VoterSet) -> None:
        """Cache the register's voter set. Asking the stores for it would be slow if a machine has just stopped responding."""
        self._register.learn(voter_set)

    def learn_layouts(self, layouts: Layouts) -> None:
        self._register.births = births_of(layouts)

    def learn_zones(self, zones: dict[str, str]) -> None:
        self._zones = zones
        self.change(self._config)

    def order(self, partition: int, order: MoveOrderedEvent | ReleaseOrderedEvent) -> None:
        """Pass on an order of the Supervisor, if this process is the partition's writer."""
        if partition == self.partition:
            self._feed(order)

    def change(self, config: SessionConfig) -> None:
        self._config = config
        self._links.connect_to(config.stores)
        self._register.add_founders(config.stores)
        if self._attempt is not None:
            self._feed(OptionsChangedEvent(self._options(self.partition)))
            self._note()

    def _options(self, partition: int) -> ReplicationOptions:
        config = self._config
        preferred = self._first_stores(partition)
        order = (*preferred, *(store for store in config.stores if store not in preferred))
        return ReplicationOptions(config.copies, config.min_copies, order, frozenset(config.leaving), self._zones)

    def _first_stores(self, partition: int) -> tuple[str, ...]:
        """Return a new log's replicas. By the time of a division, some of the system's first stores may be gone."""
        config = self._config
        staying = tuple(store for store in config.stores if store not in config.leaving)
        if not generation_of(partition):
            first = config.ensemble(partition)
            if len(first) >= config.min_copies:
                return first
            # The system began with fewer stores. Those stay, because only they can show that the log is not new.
            added = tuple(store for store in staying if store not in first)
            return *first, *preferred_stores(added, config.copies - len(first), partition)
        connected = tuple(store for store in staying if self._links.by_name(store) is not None)
        return preferred_stores(connected if len(connected) >= config.min_copies else staying, config.copies, partition)

    def take(self, partition: int) -> None:
        assert self._attempt is None
        config = self._config
        self.partition = partition
        self.writer = uuid.uuid4().hex
        self.took_ms = {}
        self._ordered = time.monotonic()
        attempt = self._attempt = PartitionWriter(
            log_id=config.log_id,
            partition=partition,
            writer=self.writer,
            address=self._own_address(),
            stores=self._first_stores(partition),
            options=self._options(partition),
            limits=self._limits,
        )
        order = WriterIdentity(attempt, partition, self.writer, self._own_address())
        self._requests = StoreRequests(order, self._limits, self._links, self._register, self)
        self._run(attempt, attempt.begin(map(self._store_up, self._links.members), self._links.last_lost.values()))
        spawn(self._tick(attempt), "ticks")

    @property
    def committed(self) -> int:
        return self._log.committed if self._log is not None else 0

    @property
    def committed_crc(self) -> int:
        return self._log.committed_crc if self._log is not None else 0

    @property
    def copies(self) -> int:
        """The minimum number of stores that hold each committed frame."""
        return self._log.copies if self._log is not None else self._config.copies

    @property
    def frames_under_way(self) -> int:
        return self._log.last_index - self._log.committed if self._log is not None else 0

    @property
    def next_index(self) -> int:
        """The index of the next frame, or 0 if no frame may be proposed now."""
        log = self._log
        return log.last_index + 1 if log is not None and log.has_room and not self.is_ending else 0

    @property
    def last_index(self) -> int:
        return self._log.last_index if self._log is not None else 0

    @property
    def is_idle(self) -> bool:
        """Whether this writer has completed its takeover and all its frames are committed."""
        log = self._log
        return log is not None and log.last_index == log.committed

    @property
    def members(self) -> list[str]:
        return [member.name for member in self._log.members] if self._log is not None else []

    @property
    def move(self) -> list[str]:
        return [store.name for store in self._log.move or ()] if self._log is not None else []

    @property
    def spares(self) -> list[str]:
        return self._log.spares if self._log is not None else []

    @property
    def problems(self) -> dict[str, str]:
        names = {member.key: member.name for member in self._links.members}
        problems = self._log.problems if self._log is not None else {}
        return {names.get(key, key): text for key, text in problems.items()}

    @property
    def ranges(self) -> list[tuple[int, list[str]]]:
        """The log's frame ranges, each as (first frame, names of its replicas), for status output."""
        ranges = self._log.record.ranges if self._log is not None else ()
        return [(one.first, [member.name for member in one.members]) for one in ranges]

    @property
    def holders(self) -> list[str]:
        """The addresses of the stores that hold every frame of the log. The first store keeps its index up to date."""
        links = self._links.by_key
        return [links[key].peer for key in (self._log.whole if self._log is not None else ()) if key in links]

    @property
    def store_addresses(self) -> list[str]:
        return [connection.peer for connection in self._links.by_key.values()]

    def propose(self, payload: bytes, count: int) -> None:
        log = self._log
        assert log is not None
        if self._resting is not None:
            self._end_rest()
        self._send(log.epoch, log.connected, log.propose(payload, count))

    async def read_ending(self) -> Inherited | Sealed | None:
        """Return the record by which the recovered log takes no messages, if any. Raises `Unavailable` if no store responds."""
        log = self._log
        assert log is not None
        if log.has_tail or not log.last_index:
            return log.ending
        for frame in await self.ask(wire.Frames(log.last_index, log.last_index)):
            return ending_of(frame)
        raise Unavailable(f"no store returns the last frame of partition {self.partition}")

    def seal(self, layout: Layout) -> Sealed | None:
        """End the log, and return the record that does so. If frames are still in flight, return None: call this again."""
        self.is_ending = True
        if not self.is_idle:
            return None
        sealed = Sealed(SEALED, *layout, self.last_index + 1, 0)
        self.propose(pack_records([sealed]), 1)
        return sealed

    def idle(self) -> None:
        """Notify the stores of the commit position. Called when there has been nothing to write for a while."""
        self._feed(IdleEvent())

    async def ask[Value](self, read: wire.LogRead[Value], upto: int | None = None) -> Value:
        """Send a read to a store that has every frame. Try another store after a failure or after `hedge_ms`.

        It covers the frames up to `upto`, by default all that are committed.
        Raises `Unavailable` if no store responds, or `StoresBehind` if the last one asks for a retry.
        """
        read = read.at(self.partition, self.committed if upto is None else upto)
        async with self._reads:
            links = self._links.by_key
            now_s = time.monotonic()
            keys = [key for key in (self._log.whole if self._log is not None else ()) if key in links]
            keys.sort(key=lambda key: self._slow_until_s.get(key, 0.0) > now_s)
            asked: list[str] = []
            reads = [partial(self._read, key, links[key], asked, read) for key in keys]
            try:
                return await first_response(reads, self._limits.hedge_ms / 1000)
            except (Unavailable, Refused) as error:
                error.__traceback__ = None  # a reference cycle would keep `read` in memory until garbage collection
                why = error if keys else self.why_waiting()
                is_behind = isinstance(error, Refused) and error.code == Code.UNAVAILABLE
                raise (StoresBehind if is_behind else Unavailable)(
                    f"no store of partition {self.partition} answers: {why}"
                ) from None

    async def _read[Value](self, key: str, store: Connection, asked: list[str], read: wire.LogRead[Value]) -> Value:
        """Send a read to one store. `asked` lists the stores that have this read and have not responded, oldest first."""
        asked.append(key)
        try:
            response = await store.request(read)
            for slow in asked[: asked.index(key)]:
                self._slow_until_s[slow] = time.monotonic() + self._limits.request_timeout_ms / 1000
            return response
        finally:
            asked.remove(key)

    async def confirm_epoch(self) -> None:
        """Raise `Unavailable` unless the stores confirm that no newer writer had committed a frame when this was called."""
        links = self._links.by_key
        epoch = self.epoch
        keys = self._log.confirmers if self._log is not None else []
        if not keys or not all(key in links for key in keys):
            raise Unavailable(f"partition {self.partition} waits for {self.why_waiting() or 'a store'}")
        requests = (links[key].request(wire.Inspect(self.partition), timeout_ms=self._limits.member_lag_ms) for key in keys)
        views = await asyncio.gather(*requests, return_exceptions=True)
        if not all(isinstance(view, StoreView) and view.epoch <= epoch for view in views):
            raise Unavailable(f"the stores do not confirm the writer of partition {self.partition}")

    async def has_no_successor(self) -> bool:
        """Like `confirm_epoch`, but return False if unsure. It can ask the register, so a replica may be lost or full."""
        try:
            await first_response((self.confirm_epoch, self._confirm_record), self._limits.hedge_ms / 1000)
        except Unavailable, Refused:
            return False
        return True

    async def _confirm_record(self) -> None:
        found = await self._register.read(record_key(self.partition), timeout_ms=self._limits.member_lag_ms)
        if not found.data or decode_record(found.data).writer != self.writer:
            raise Unavailable(f"partition {self.partition} has another writer")

    async def where(self, known: dict[str, Any]) -> dict[str, Any]:
        """Build the WHERE response: the fields in `known`, plus each partition's writer as reported by the stores."""
        return await where(self._links.by_key.values(), self._limits, known)

    async def read_clocks(self) -> ClockReading:
        """Return the median of the stores' clocks. Raises `Unavailable` if no store responds."""
        return await read_clocks(self._links.by_key.values(), self._limits)

    def why_waiting(self) -> str:
        """Return the reason why acks are blocked, or "" if they are not."""
        attempt = self._attempt
        if attempt is None:
            return "it is a spare"
        doing, missing = attempt.why_waiting
        if doing and self._requests is not None and self._requests.stuck:
            return self._requests.stuck
        return ", ".join(f"{name} ({self._links.why_missing(name)})" for name in missing) or doing

    # ------------------------------------------------------------------ store connection events

    async def _warm_up(self) -> None:
        while True:
            try:
                await self._register.voter_set()
                return
            except (Unavailable, ProtocolError) as error:
                logger.info("the voter set of the metadata quorum is not known yet: %s", error)

    def _up(self, member: Replica) -> None:
        self.space.connected(member.key)
        self._feed(self._store_up(member))
        self._note()

    def _store_up(self, member: Replica) -> StoreUpEvent:
        return StoreUpEvent(member, self._links.by_key[member.key].machine)

    def _lost(self, key: str) -> None:
        self.space.lost(key)
        self._feed(StoreLostEvent(key))
        self._note()

    def _note(self) -> None:
        if self._attempt is not None:
            self.space.review()
            self._owner.log_waits(self.why_waiting())

    # ------------------------------------------------------------------ the attempt

    def reached(self, step: str) -> None:
        self.took_ms.setdefault(step, round((time.monotonic() - self._ordered) * 1000, 1))

    def _feed(self, event: Any) -> None:
        attempt = self._attempt
        if attempt is not None:
            if self._resting is not None:
                self._end_rest()
            self._run(attempt, attempt.handle(event))

    def is_current(self, attempt: PartitionWriter) -> bool:
        return attempt is self._attempt

    def answered(self, attempt: PartitionWriter, event: Any) -> None:
        if attempt is self._attempt:
            self._run(attempt, attempt.handle(event))

    def waits(self, reason: str) -> None:
        self._owner.log_waits(reason)

    def _run(self, attempt: PartitionWriter, effects: list[Any]) -> None:
        requests = self._requests
        assert requests is not None
        for effect in effects:
            match effect:
                case SendFrames(stores, frames):
                    for frame in frames:
                        self._send(attempt.epoch, stores, frame)
                case FramesCommittedEffect(upto):
                    self._owner.log_committed(upto)
                case WriteRecordEffect():
                    self.reached("claim")
                    requests.run(effect)
                case RecoveredEffect(upto):
                    self.reached("recovered")
                    spawn(self._owner.log_recovered(upto), "opening")
                case WriterStoppedEffect(text):
                    self._end(attempt, text)
                    return
                case _:
                    requests.run(effect)
        if attempt.log is not None and self._log is None:
            self._log = attempt.log
            self.epoch = attempt.epoch
            self.reached("tail")
            spawn(DiskWatch(attempt.log, self._links, self._feed).run(), "the watch for slow disks")
        if self._log is not None:
            self.machines = self._log.machines
            if self._log.record is not self._logged:
                self._log_replicas(self._log)

    def _log_replicas(self, log: LogWriter) -> None:
        self._logged = log.record
        self.space.follow(log)
        about.update(partition=self.partition, epoch=self.epoch)
        filling = "; older frames are being copied" if len(log.record.ranges) > 1 else ""
        logger.info("writes to %s%s", ", ".join(member.name for member in log.record.ranges[-1].members), filling)

    def _end(self, attempt: PartitionWriter, text: str) -> None:
        if attempt.log is not None:
            end_process(f"partition {self.partition}, epoch {attempt.epoch}: {text}")
        logger.info("partition %d was not taken over: %s", self.partition, text)
        self._attempt = None
        self.partition = -1
        self._owner.log_given_up(text)

    async def _tick(self, attempt: PartitionWriter) -> None:
        limits = self._limits
        due = 0.0
        last_index = 0
        while attempt is self._attempt:
            self._send_tick(attempt)
            self._note()
            log = self._log
            now = time.monotonic()
            if log is None:
                await asyncio.sleep(limits.takeover_tick_ms / 1000)
                continue
            rests = log.is_at_rest and log.last_index == last_index
            last_index = log.last_index
            if rests or now >= due:
                self._send_heartbeats(log)
                # Heartbeats are sent only on ticks. Subtracting half a tick rounds the due time to the nearest tick.
                due = now + (limits.writer_ping_ms - limits.tick_ms / 2) / 1000
            if not rests or not await self._rest(aligned_delay_s(limits.writer_rest_ping_ms / 1000)):
                await asyncio.sleep(limits.tick_ms / 1000)

    def _send_tick(self, attempt: PartitionWriter) -> None:
        self._awake.pass_to(_now_ms())
        self.answered(attempt, WriterTickEvent(self._awake.ms - self._began_ms))

    async def _rest(self, seconds: float) -> bool:
        """Sleep for `seconds` or until a frame or an event arrives. Return True if the sleep was not interrupted."""
        resting = self._resting = asyncio.get_running_loop().create_future()
        self._awake.rest(int(seconds * 1000))
        await asyncio.wait([resting], timeout=seconds)
        self._resting = None
        return not resting.done()

    def _end_rest(self) -> None:
        resting = self._resting
        self._resting = None
        if resting is not None and self._attempt is not None:
            resting.set_result(None)
            self._send_tick(self._attempt)

    def _send_heartbeats(self, log: LogWriter) -> None:
        warm = self._warm_stores(log)
        links = self._links.by_key
        replicas = (*log.connected, *(member.key for member in log.members))
        for key in self._heartbeats.choose(links, replicas, is_blocked=bool(self.why_waiting())):
            links[key].send(wire.Heartbeat(self.partition, log.epoch, self.writer, key in warm))

    def warm_all_stores(self, seconds: float) -> None:
        """Have every replica keep its index up to date for this long."""
        self._all_warm_until_s = time.monotonic() + seconds

    def _warm_stores(self, log: LogWriter) -> list[str]:
        """Return the stores that keep an index for the next writer: on two machines, as one may be lost with this writer."""
        if time.monotonic() < self._all_warm_until_s:
            return [*log.whole]
        links = self._links.by_key
        first_on: dict[str, str] = {}
        for key in log.whole:
            if key in links:
                first_on.setdefault(links[key].machine, key)
        return [*first_on.values()][:2]

    async def _backfill_damage(self, store: str) -> None:
        requests = self._requests
        log = self._log
        if requests is not None and log is not None:
            with contextlib.suppress(Unavailable, Refused, KeyError):
                await requests.refill(store, 1, [key for key in self._links.by_key if key != store])
        await asyncio.sleep(self._limits.refill_again_ms / 1000)
        self._backfilling.discard(store)

    # ------------------------------------------------------------------ frames

    def _send(self, epoch: int, stores: tuple[str, ...], frame: bytes) -> None:
        """Send one frame per message, because several frames could exceed the wire's size limit."""
        packed = pack_append(self.partition, epoch, self.writer, frame)
        links = self._links.by_key
        for store in stores:
            connection = links.get(store)
            if connection is not None:
                connection.send_packed(packed)

    def _message(self, connection: Connection, message: wire.Message) -> None:
        store = self._links.keys.get(connection, "")
        if type(message) is wire.Stored:  # The hot path avoids `match`.
            if message.sync_us:
                self.pacer.reported(store, message.index, message.sync_us)
            log, attempt = self._log, self._attempt
            if log is None or attempt is None or log.changing or not attempt.recovered:
                self._feed(FramesStoredEvent(store, message.epoch, message.index, message.crc))
            elif upto := log.stored(store, message.epoch, message.index, message.crc):
                self._owner.log_committed(upto)
            return
        match message:
            case wire.NotStored(_, epoch, code, text):
                self._feed(FramesRefusedEvent(store, epoch, Code(code), text))
                if code == Code.FULL:
                    self._links.drop(store, text)
            case wire.SpaceLeft(report):
                self.space.reported(store, SpaceReport(*report))
            case wire.BadFrames():
                if store not in self._backfilling:
                    self._backfilling.add(store)
                    spawn(self._backfill_damage(store), "backfill of corrupt frames")
            case _:
                raise ProtocolError(f"{store} sent an unexpected {message.label()}")


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
