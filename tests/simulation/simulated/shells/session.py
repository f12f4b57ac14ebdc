"""A simulated SessionActor: the product's `PartitionWriter` with glue code. The client-facing half is in ``serving``.

It has no rules of its own. It handles events and effects as `replicated_log` and `session.actor` do, without sockets.
"""

from functools import partial
from typing import Any

from simulated.scheduler import Link
from simulated.shells.serving import AGAIN_MS, Serving
from simulated.shells.store import LOG_ID, PARTITION, StoreProcess
from simulated.witness import crc_of
from trilogue import wire
from trilogue.actors.protocol.format.records import FLOOR, LowWatermark, count_of, pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.ensemble import ReplicationOptions
from trilogue.actors.protocol.replication.partition_record import Replica
from trilogue.actors.protocol.replication.partition_writer import Inspect, InspectedEvent, PartitionWriter, RecoveredEffect
from trilogue.actors.protocol.replication.takeover import (
    FenceRefusedEvent,
    Fetch,
    FramesFetchedEvent,
    HeartbeatReportEvent,
    QueryHeartbeatEffect,
    ReadRecord,
    RecordReadEvent,
)
from trilogue.actors.protocol.replication.writer_events import (
    Backfill,
    BackfillDoneEvent,
    FencedEvent,
    FramesCommittedEffect,
    FramesRefusedEvent,
    IdleEvent,
    JoinedEvent,
    OptionsChangedEvent,
    PayloadProposedEvent,
    RecordWriteResultEvent,
    SendFenceEffect,
    SendFrames,
    SendJoinEffect,
    StoreLostEvent,
    StoreUpEvent,
    WriteRecordEffect,
    WriterStoppedEffect,
    WriterTickEvent,
)
from trilogue.actors.protocol.sequencing.sequencer import Sequencer
from trilogue.actors.protocol.sequencing.sequencer_events import FrameCommittedEvent
from trilogue.actors.protocol.timing.log_clock import ClockReading, LogClock, median_reading
from trilogue.wire import FenceResponse, StoreView, TailEntry

RECONNECT_MS = 20
HURRY_MS = 5
IDLE_MS = 40
KEEP_MS = 700
"""The retention period in runs with clock faults."""
SPARE = "it is a spare"


class SessionProcess(Serving):
    """One process of the SessionActor `session`. It is a spare until it is ordered to take over the partition."""

    def __init__(
        self, world: Any, name: str, session: str, stores: tuple[str, ...], options: ReplicationOptions, limits: Limits
    ) -> None:
        super().__init__(world, name, limits)
        self.session = session
        self.stores, self.options = stores, options
        self.connections: dict[str, Link] = {}  # connection key -> link to a store
        self.born = world.now
        self._floor = 0
        self.machine: PartitionWriter | None = None
        self._waiting_text = SPARE
        self._attempts = 0
        self._heartbeat_ms = 0  # When the next heartbeat is due.
        self._ticks = 0  # A scheduled tick with a different number is stale.
        self._resting = False
        self._last_index = 0
        self._cut_is_due = self._idle_is_due = False
        self.late_backfills: set[int] = set()  # The numbers of the backfills whose ends are not reported yet.
        for store in stores:
            self._connect(store)

    @property
    def log(self) -> Any:
        return self.machine.log if self.machine is not None else None

    # ------------------------------------------------------------------ connections to stores

    def _connect(self, name: str) -> None:
        store: StoreProcess | None = self.world.reachable_store(self, name)
        if store is None:
            self.world.at(RECONNECT_MS, self, self._connect, name)
            return
        link = Link(self.world, self, store)
        link.info = Replica(name, *store.identity)
        self.world.at(self.world.delay(), self, self._connected, link)

    def _connected(self, link: Link) -> None:
        if link.is_closed(self):
            return  # `on_closed` has scheduled the next attempt.
        self.connections[link.info.key] = link
        self._feed(StoreUpEvent(link.info))

    def on_closed(self, link: Link) -> None:
        if link.ends[0] is not self:
            if link in self.clients:
                self.clients.remove(link)
                self.subscriptions.forget(link)
            return
        member = link.info
        self.world.at(self.world.rng.randrange(1, RECONNECT_MS), self, self._connect, member.name)
        if self.connections.get(member.key) is link:
            del self.connections[member.key]
            self._feed(StoreLostEvent(member.key))

    def _end(self, why: str) -> None:
        self.world.note(self.name, "ends:", why)
        self.kill()

    # ------------------------------------------------------------------ the state machine

    def take(self) -> None:
        """Take over the partition as a new writer."""
        if self.machine is not None:
            return
        self._attempts += 1
        self.machine = PartitionWriter(
            log_id=LOG_ID,
            partition=PARTITION,
            writer=f"{self.name}.{self._attempts}",
            address=self.name,
            stores=self.stores[: self.options.copies],
            options=self.options,
            limits=self.limits,
        )
        self.writer = self.machine.writer
        self.world.note(self.name, "begins as", self.writer)
        self._do(self.machine, self.machine.begin([StoreUpEvent(link.info) for link in self.connections.values()]))
        self._tick(self.machine)

    def hear_of_options(self) -> None:
        """Receive the current desired state from the Supervisor."""
        self.options = self.world.options
        self._feed(OptionsChangedEvent(self.options))

    def _tick(self, machine: PartitionWriter, number: int = 0) -> None:
        if machine is not self.machine or number not in (0, self._ticks):
            return
        self._resting = False
        self._feed(WriterTickEvent(self.world.now - self.born))
        self._note()
        log = self.log
        wait_ms = HURRY_MS if log is None else self.limits.tick_ms
        if log is not None:
            self._resting = log.is_at_rest and log.last_index == self._last_index
            self._last_index = log.last_index
            if self._resting:
                wait_ms = self.limits.writer_rest_ping_ms
            if self._resting or self.world.now >= self._heartbeat_ms:
                self._heartbeat_ms = self.world.now + self.limits.writer_ping_ms
                for link in list(self.connections.values()):
                    link.send(self, wire.Heartbeat(PARTITION, machine.epoch, self.writer, False))
        self._ticks += 1
        self.world.at(wait_ms, self, self._tick, machine, self._ticks)

    def _note(self) -> None:
        """Notify the clients why acks are stalled, or that they have resumed."""
        machine = self.machine
        reason = SPARE
        if machine is not None:
            doing, missing = machine.why_waiting
            reason = ", ".join(missing) or doing
        if not self.alive or reason == self._waiting_text or (not self.open and not reason):
            return
        self._waiting_text = reason
        for link in list(self.clients):
            self._greet(link)
        if self.open and not reason:
            self._plan_cut()
            self._plan_idle()

    def _feed(self, event: Any) -> None:
        machine = self.machine
        if machine is not None and self.alive:
            if self._resting:
                self._tick(machine)
            self._do(machine, machine.handle(event))
            if isinstance(event, StoreUpEvent | StoreLostEvent):
                self._note()

    def _do(self, machine: PartitionWriter, effects: list[Any]) -> None:
        self.world.witness.observe(self)
        for effect in effects:
            if machine is not self.machine or not self.alive:
                return
            match effect:
                case SendFrames(stores, frames):
                    self.world.witness.sent(machine, frames)
                    self._send(machine.epoch, stores, frames)
                case FramesCommittedEffect(upto):
                    self.world.witness.committed(machine, upto)
                    self._decide(FrameCommittedEvent(upto))
                    self._plan_cut()
                    self._plan_idle()
                case ReadRecord():
                    self.world.register.read(self, lambda version, record: self._to(machine, RecordReadEvent(version, record)))
                case WriteRecordEffect(version, record):
                    self.world.register.compare_and_set(
                        self, version, record, lambda version, text: self._to(machine, RecordWriteResultEvent(version, text))
                    )
                case RecoveredEffect(upto):
                    self._find_the_end(machine, upto)
                case Backfill():
                    self._backfill(machine, effect)
                case WriterStoppedEffect(text):
                    self._over(machine, text)
                    return
                case _:
                    self._ask_store(machine, effect)

    def _over(self, machine: PartitionWriter, text: str) -> None:
        if machine.log is not None:
            self._end(text)
            return
        self.world.note(self.name, "is a spare again:", text)
        self.world.count(f"gave up: {text.partition(':')[0] if 'refuses' not in text else 'a store refuses the fence'}")
        self.machine = None
        self._note()

    def _to(self, machine: PartitionWriter, event: Any) -> None:
        if machine is self.machine:
            self._feed(event)

    def _ask_store(self, machine: PartitionWriter, effect: Any) -> None:
        """Send a request to one store, and convert its response into an event."""
        key = effect.store
        link = self.connections.get(key)
        if link is None:
            if isinstance(effect, Fetch):
                self.world.at(0, self, self._to, machine, FramesFetchedEvent([]))
            return

        def then(answer: Any) -> None:
            if answer is None or machine is not self.machine or self.connections.get(key) is not link:
                if isinstance(effect, Fetch):
                    self._to(machine, FramesFetchedEvent([]))
                return
            code, value = answer
            if code and code != Code.DEPOSED and not isinstance(effect, Fetch):
                self.world.at(AGAIN_MS, self, link.close, self)  # The store cannot serve the request, so reconnect later.
                return
            match effect:
                case Inspect():
                    self._to(machine, InspectedEvent(key, StoreView(*value)))
                case QueryHeartbeatEffect():
                    skips_check = self.world.rng.random() < self.world.skip_liveness_chance
                    self._to(machine, HeartbeatReportEvent(key, value[0], -1 if skips_check else value[1]))
                case Fetch():
                    self._to(machine, FramesFetchedEvent(value if code == 0 else []))
                case _ if code:
                    refused = FramesRefusedEvent(key, machine.epoch, Code(code), value)
                    self._to(machine, refused if machine.log is not None else FenceRefusedEvent(key, value))
                case SendFenceEffect():
                    self._to(machine, FencedEvent(key, _fence_answer(value)))
                case SendJoinEffect():
                    self._to(machine, JoinedEvent(key, effect.number, _fence_answer(value)))

        match effect:
            case Inspect():
                link.request(self, wire.Inspect(PARTITION), then=then)
            case QueryHeartbeatEffect():
                link.request(self, wire.Heard(PARTITION), then=then)
            case SendFenceEffect(_, epoch):
                link.request(self, wire.Fence(PARTITION, epoch, self.writer, self.name), then=then)
            case SendJoinEffect(_, number, first, prev_crc, intervals):
                asked = (PARTITION, machine.epoch, self.writer, self.name, number, first, prev_crc, intervals)
                link.request(self, wire.Join(*asked), then=then)
            case Fetch(_, first, last):
                link.request(self, wire.Frames(first, last).at(PARTITION), then=then)
            case _:
                raise AssertionError(effect)

    def _backfill(self, machine: PartitionWriter, order: Backfill) -> None:
        """Send the store its missing frames one at a time, until it has all of them or a step fails."""
        link = self.connections.get(order.store)
        if link is not None:
            link.request(self, wire.Lacks(PARTITION), then=partial(self._fill_next, machine, order, None))
        else:
            self._fill_next(machine, order, None, None)

    def _report(self, machine: PartitionWriter, event: BackfillDoneEvent) -> None:
        if event.number in self.late_backfills and not self.world.calm:
            self.world.at(1, self, self._report, machine, event)
        else:
            self._to(machine, event)

    def _fill_next(self, machine: PartitionWriter, order: Backfill, before: Any, answer: Any) -> None:
        """Continue a backfill. `answer` is the store's next missing frame, or None; `before` is the previous answer."""
        if machine is not self.machine:
            return
        lacks = answer[1] if answer is not None and answer[0] == 0 else None
        sources = [self.connections[key] for key in order.sources if key in self.connections]
        base, index, crc = lacks or (order.last + 1, 0, 0)
        if index < order.first or lacks == before or not sources:
            wait_ms = 0 if base <= order.first else AGAIN_MS
            self.world.at(wait_ms, self, self._report, machine, BackfillDoneEvent(order.number, order.store, base))
            return

        def fetched(answer: Any) -> None:
            frames = answer[1] if answer is not None and answer[0] == 0 else []
            found = [frame for frame in frames if self.is_asked_for(frame, crc)]
            link = self.connections.get(order.store)
            if found and machine is self.machine and link is not None:
                asked = PARTITION, machine.epoch, self.writer, found
                link.request(self, wire.Fill(*asked), then=partial(self._fill_next, machine, order, lacks))
            elif sources:
                sources.pop().request(self, wire.Frames(index, index).at(PARTITION), then=fetched)
            else:
                self._fill_next(machine, order, lacks, [0, lacks])

        self.world.rng.shuffle(sources)
        fetched(None)

    @staticmethod
    def is_asked_for(frame: bytes, crc: int) -> bool:
        """Return whether a frame with the right index is the one that the store lacks."""
        return crc_of(frame) == crc

    def _find_the_end(self, machine: PartitionWriter, upto: int) -> None:
        """Load the log clock as of frame `upto`. Session states are loaded on demand."""

        def then(answer: Any) -> None:
            if machine is not self.machine:
                return
            if answer is None:
                self.world.at(AGAIN_MS, self, self._find_the_end, machine, upto)
                return
            last_stored_at_us, covered, _, jumps = answer
            reading = self._read_clocks()
            if reading is None:
                self.world.at(AGAIN_MS, self, self._find_the_end, machine, upto)
                return
            if covered != upto:
                self._end("a store has committed more: another writer took this partition over")
                return
            self.time = LogClock(last_stored_at_us, jumps, reading, self.world.boot_us(), self.limits)
            self._open(machine, Sequencer(PARTITION, 1, self.limits, upto, last_stored_at_us, jumps))
            self._poll_clocks()

        self._ask(then, wire.States([]).at(PARTITION, upto))

    def _read_clocks(self) -> ClockReading | None:
        """Return the stores' majority clock reading. This takes no simulated time, which would change every run for no gain."""
        stores = [link.ends[1] for link in self.connections.values()]
        clocks = [store.read_clock() for store in stores if isinstance(store, StoreProcess) and store.alive]
        return median_reading(clocks) if clocks else None

    def _poll_clocks(self) -> None:
        reading = self._read_clocks()
        if reading is not None and (jumps := self.time.look(reading.clock_us, self.world.boot_us())) is not None:
            self.world.count("log time: a jump was logged")
            self.note(jumps)
        if self.world.profile == "clocks":
            self._apply_retention()
        self.world.at(self.limits.clock_look_ms, self, self._poll_clocks)

    def _apply_retention(self) -> None:
        """Apply the retention policy, as `retention` does."""

        def then(upto: Any) -> None:
            if upto is not None and upto > self._floor:
                self._floor = upto
                self.note(LowWatermark(FLOOR, upto, self.log_time_us()))

        before_us = self.time.ago(1000 * KEEP_MS, self.world.boot_us())
        self._ask(then, wire.Old(before_us, 0, []).at(PARTITION, self.log.committed))

    def _open(self, machine: PartitionWriter, sequencer: Sequencer) -> None:
        assert machine.log is not None
        self.sequencer, self.open = sequencer, True
        self.world.note(self.name, "opens epoch", machine.epoch, "at", machine.log.last_index)
        self._note()
        self._plan_idle()

    # ------------------------------------------------------------------ the log

    def _send(self, epoch: int, stores: tuple[str, ...], frames: list[bytes]) -> None:
        for frame in frames:
            for key in stores:
                if key in self.connections:
                    self.connections[key].send(self, wire.Append(PARTITION, epoch, self.writer, [frame]))

    def _plan_cut(self) -> None:
        if not self._cut_is_due and self.open:
            self._cut_is_due = True
            self.world.at(self.world.rng.randrange(0, 2), self, self._cut)

    def _cut(self) -> None:
        self._cut_is_due = False
        log = self.log
        assert log is not None
        while self.alive and self.sequencer.queue and log.has_room:
            records = self.sequencer.cut_frame(log.last_index + 1)
            self._feed(PayloadProposedEvent(pack_records(records), count_of(records)))

    def _plan_idle(self) -> None:
        if not self._idle_is_due:
            self._idle_is_due = True
            self.world.at(IDLE_MS, self, self._idle)

    def _idle(self) -> None:
        self._idle_is_due = False
        if self.log is not None and not self.sequencer.queue and self.log.has_room:
            self._feed(IdleEvent())


def _fence_answer(value: list[Any]) -> FenceResponse:
    return FenceResponse(value[0], value[1], value[2], [TailEntry(*entry) for entry in value[3]])
