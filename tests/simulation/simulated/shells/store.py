"""A simulated store: the product's `StoreState` and indexes on a disk that loses unsynced data.

The disk is a list of entries, of which a prefix is synced. Glue code takes the place of `store.actor`.
"""

from itertools import count
from typing import Any, NamedTuple
from zlib import crc32

from simulated.scheduler import Link, Process
from trilogue import wire
from trilogue.actors.index.disk_index import DiskIndex, DiskIndexDamaged
from trilogue.actors.index.entries import RecordLocation
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.protocol.format import compacted_frame as compaction
from trilogue.actors.protocol.format.blocks import reader_batch_of
from trilogue.actors.protocol.format.compacted_frame import find_record, header_of
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.storage.partition_state import Fence, Interval
from trilogue.actors.protocol.storage.store_state import (
    Event,
    RespondEffect,
    StoreState,
    WriteFence,
    WriteFill,
    WriteFrame,
    WriteJoin,
)
from trilogue.actors.protocol.timing.failure_detector import FailureDetector
from trilogue.actors.protocol.timing.log_clock import ClockReading, SteadyClock, ago
from trilogue.wire import SessionStateQuery

PARTITION = 0
LOG_ID = 7
INCARNATION = "incarnation"
FOR_EVER = float("inf")
CLOCK_MS = 20
"""The interval at which a store reads its wall clock."""
INDEX_STEPS = 4
"""The index's work budget between two reads, in clock checks. It is enough to flush part of the recent entries."""


class Join(NamedTuple):
    """A join record on disk."""

    fence: Fence
    number: int
    first: int
    prev_crc: int
    intervals: tuple[Interval, ...]


class Fill(NamedTuple):
    """A backfilled frame on disk."""

    frame: bytes


Entry = bytes | Fence | Join | Fill | str
"""A journal entry: a frame, a fence, a join, a backfilled frame, or the marker of a raised incarnation."""


class Frames:
    """The frames on a disk by index. This is a simple model of ``store.frame_positions``."""

    def __init__(self) -> None:
        self.base = 1
        self.by_index: dict[int, bytes] = {}
        self.last_index = 0

    def take(self, index: int, frame: bytes) -> None:
        for superseded in range(index, self.last_index + 1):
            self.by_index.pop(superseded)
        self.by_index[index] = frame
        self.last_index = index

    def join(self, first: int, kept: list[Interval], base: int) -> None:
        held = {index for start, end in kept for index in range(start, end + 1)}
        self.by_index = {index: frame for index, frame in self.by_index.items() if index in held}
        self.base, self.last_index = base, first - 1

    def fill(self, index: int, frame: bytes, base: int) -> None:
        self.by_index[index] = frame
        self.base = base

    def between(self, first: int, last: int, count: int) -> list[bytes]:
        """Return up to `count` consecutive frames from `first` to `last`, stopping at the first missing one."""
        found: list[bytes] = []
        while first <= last and len(found) < count and first in self.by_index:
            found.append(self.by_index[first])
            first += 1
        return found


class Disk:
    """The state of a store that survives a crash."""

    def __init__(self, uuid: str) -> None:
        self.uuid = uuid
        self.incarnation = 1
        self.entries: list[Entry] = []
        self.cells: dict[str, Any] = {}  # The acceptor's cells.
        self.index: DiskIndex | None = None
        self.index_identity = (uuid, 0)
        self.frames = Frames()  # The store's view of its synced frames.


class ResponseTarget:
    """The destination of a response. The product's effects carry it as their source."""

    def __init__(self, store: StoreProcess, link: Link) -> None:
        self.store, self.link = store, link

    def send(self, message: wire.Message) -> None:
        self.link.send(self.store, message)

    def close(self) -> None:
        """Close the link, because none of the requested writes was stored."""
        self.link.close(self.store)


class StoreProcess(Process):
    """One incarnation of a store, from the replay of its disk until it dies."""

    def __init__(self, world: Any, name: str, disk: Disk, limits: Limits) -> None:
        super().__init__(world, name)
        self.world: Any = world
        self.disk, self.limits = disk, limits
        self.state = StoreState(LOG_ID, limits)
        self._steps = count()
        self.indexes = IndexManager(None, "", self._crc_at, limits, self._steps.__next__)
        if disk.index is not None and disk.index_identity == self.identity:
            self.indexes.begin_with(disk.index)
        disk.index, disk.index_identity = self.indexes.disk_index, self.identity
        self.frames = disk.frames = Frames()
        self.full = self.fills_up = self.sync_fails = False
        self.unsynced: list[Entry] = []
        self._last_written = 0
        self._tells: list[tuple[ResponseTarget, wire.Message]] = []
        self._placings: list[Any] = []
        self._heard: tuple[Link, FailureDetector] | None = None
        self._flush_is_due = False
        self.sync_ms = world.rng.choice((2, 2, 10))
        self._clock = SteadyClock(world.wall_us(name), world.boot_us(), limits)
        self._poll_clock()
        for entry in disk.entries:
            self._replay(entry)
        self._last_written = self.frames.last_index
        if world.profile == "trims":
            self._thin_soon()
        world.note("store up", name, disk.incarnation, len(disk.entries))

    def _poll_clock(self) -> None:
        self.read_clock()
        self.world.at(CLOCK_MS, self, self._poll_clock)

    def read_clock(self) -> ClockReading:
        """Return a reading of the store's steady clock."""
        return self._clock.read(self.world.wall_us(self.name), self.world.boot_us())

    def _thin_soon(self) -> None:
        self.thin()
        self.world.at(self.world.rng.randrange(20, 200), self, self._thin_soon)

    @property
    def identity(self) -> tuple[str, int]:
        return (self.disk.uuid, self.disk.incarnation)

    @property
    def _base(self) -> int:
        return self.state.partition(PARTITION).base

    def _replay(self, entry: Entry) -> None:
        if isinstance(entry, bytes):
            header = header_of(entry, self.limits.frame_bytes_max)
            self.state.replay_frame(header)
            self.frames.take(header.index, entry)
        elif isinstance(entry, Fill):
            header = header_of(entry.frame, self.limits.frame_bytes_max)
            self.state.replay_fill(header)
            self.frames.fill(header.index, entry.frame, self._base)
        elif isinstance(entry, Join):
            kept = self.state.replay_join(PARTITION, *entry)
            if kept is not None:
                self.frames.join(entry.first, kept, self._base)
        elif isinstance(entry, Fence):
            self.state.replay_fence(PARTITION, entry)
        else:
            self.state.replay_incarnation()

    # ------------------------------------------------------------------ the queue to the disk

    def _decide(self, link: Link, event: Event) -> None:
        source = ResponseTarget(self, link)
        if self.full:
            self._refuse(source, event)
            return
        for effect in self.state.handle(event):
            match effect:
                case WriteFrame(_, index, frame):
                    self.world.count("frame superseded" if index <= self._last_written else "frame written")
                    self._last_written = index
                    self._write(frame, self.frames.take, index, frame)
                case WriteFill(_, index, frame, base):
                    self.world.count("fill: absorbed")
                    self._write(Fill(frame), self.frames.fill, index, frame, base)
                case WriteJoin(_, fence, number, first, prev_crc, intervals, kept, base):
                    self.world.count("join: the chain was cut" if kept is not None else "join: the chain continues")
                    self.world.count("join: older frames were kept" if kept else "join: nothing was kept")
                    entry = Join(fence, number, first, prev_crc, tuple(intervals))
                    if kept is None:
                        self._write(entry)
                    else:
                        self._write(entry, self.frames.join, first, kept, base)
                        self._last_written = first - 1
                case WriteFence(_, fence):
                    self._write(fence)
                case RespondEffect(message, after_sync):
                    if not after_sync and isinstance(message, wire.NotStored):
                        self.world.count(f"store refuses: {Code(message.code).name.lower()}")
                    if after_sync:
                        self._tells.append((source, message))
                        self._note_heard(link)
                    else:
                        source.send(message)
        if not self._flush_is_due and (self.unsynced or self._tells):
            self._flush_is_due = True
            self.world.at(self.world.rng.randrange(0, self.sync_ms), self, self._flush)

    def _write(self, entry: Entry, *placing: Any) -> None:
        self.unsynced.append(entry)
        if placing:
            self._placings.append(placing)

    def _refuse(self, source: ResponseTarget, event: Event) -> None:
        self.world.count("store refuses: full")
        if isinstance(event, wire.Append):
            message = wire.NotStored(event.partition, event.epoch, int(Code.FULL), "its disk is full")
        else:
            message = wire.Reply(event.id, int(Code.FULL), "its disk is full")
        source.send(message)

    def _flush(self) -> None:
        if self.full or not self.alive:
            return
        self._flush_is_due = False
        if self.sync_fails and self.unsynced:
            self.world.sync_failed(self)
            return
        if self.fills_up and self.unsynced:
            self.full = True
            for source, _ in self._tells:
                source.close()
            self.world.note(self.name, "is full")
            return
        entries, tells, placings = self.unsynced, self._tells, self._placings
        self.unsynced, self._tells, self._placings = [], [], []
        self.disk.entries += entries
        for place, *arguments in placings:
            place(*arguments)
        for source, message in tells:
            source.send(message)

    # ------------------------------------------------------------------ messages

    def on_message(self, link: Link, message: wire.Message) -> None:
        source = ResponseTarget(self, link)
        match message:
            case wire.Append() | wire.Fence() | wire.Join() | wire.Fill():
                self._decide(link, message)
            case wire.Heartbeat(partition, epoch, writer):
                state = self.state.partition(partition)
                if state.obeys(epoch, writer):
                    self._note_heard(link)
                elif state.highest_epoch > epoch:
                    source.send(wire.NotStored(partition, epoch, int(Code.DEPOSED), "another writer has come"))
            case wire.Inspect(partition, id=request):
                source.send(wire.Reply(request, 0, list(self.state.view(partition))))
            case wire.Lacks(partition, id=request):
                source.send(wire.Reply(request, 0, self.state.lacks(partition)))
            case wire.Heard(partition, id=request):
                source.send(wire.Reply(request, 0, [self.state.partition(partition).fence.epoch, *self._silence()]))
            case wire.Where(id=request):
                writers = {partition: [fence.epoch, fence.address] for partition, fence in self.state.fences()}
                source.send(wire.Reply(request, 0, writers))
            case wire.Frames(first, last, id=request):
                source.send(wire.Reply(request, 0, self.frames.between(first, last, 3)))
            case wire.LogRead(id=request, upto=upto):
                if not self.is_whole(upto):
                    source.send(wire.Reply(request, int(Code.UNAVAILABLE), "not here yet"))
                    return
                self.indexes.advance(PARTITION, upto, self._frame, FOR_EVER)
                try:
                    source.send(wire.Reply(request, 0, self._read(message, upto)))
                except DiskIndexDamaged as damage:  # A real store would rebuild it, but no fault here damages an index.
                    raise InvariantBroken(str(damage)) from damage
                self.indexes.tidy(next(self._steps) + INDEX_STEPS, rest=True)

    def is_whole(self, upto: int) -> bool:
        """Return whether the store holds every frame from the first up to `upto`."""
        return self.frames.base == 1 and upto <= self.frames.last_index

    def _note_heard(self, link: Link) -> None:
        if self._heard is not None and self._heard[0] is link:
            self._heard[1].heard(self.world.now)
        else:
            limits = self.limits
            self._heard = link, FailureDetector(limits.writer_silent_ms, limits.writer_rest_ping_ms, limits, self.world.now)

    def _silence(self) -> tuple[int, int]:
        """Return the time since the writer's last heartbeat (-1 if it is not connected), and the heartbeat timeout."""
        if self._heard is None or self._heard[0].is_closed(self):
            return -1, 0
        return self._heard[1].ms(self.world.now), self._heard[1].patience_ms

    def _read(self, read: wire.LogRead[Any], upto: int) -> Any:
        index = self.indexes.of(PARTITION)
        match read:
            case wire.States(asked):
                return self._states(upto, asked)
            case wire.Old(before_us):
                frames = ((at, self.frames.by_index[at]) for at in range(upto, 0, -1))
                with_messages = ((at, frame) for at, frame in frames if not compaction.holds_only_watermarks(frame))
                return next((at for at, frame in with_messages if (compaction.last_stored(frame) or 0) < before_us), 0)
            case wire.Pages([(session, after, limit, *_)]):
                runs = index.runs(session, after, limit, 200, self._record)
                return [runs if isinstance(runs, int) else reader_batch_of(runs) if runs else None]
            case wire.Recalls([wanted]):
                return [index.recall(*wanted, self._record)]
        raise AssertionError(f"an unexpected {read}")

    def _states(self, upto: int, asked: list[SessionStateQuery]) -> Any:
        """Look up session states. Sometimes cover only the requested frames or senders, as any store may."""
        indexes = self.indexes
        if asked and self.world.rng.random() < 0.3:
            indexes = IndexManager(None, "", self._crc_at, self.limits)
            indexes.advance(PARTITION, upto, self._frame, FOR_EVER)
        indexes.read_record = lambda _, session, place: self._record(session, place)
        bytes_max = self.world.rng.choice((1, 300))
        answer = indexes.of(PARTITION).states(asked, self.limits.senders_answered_max, bytes_max)
        last_stored_at_us, covered, states, jumps = answer
        for (_, senders, keys), state in zip(asked, states, strict=False):
            if self.world.rng.random() < 0.5:
                state[1] = {sender_id: n for sender_id, n in state[1].items() if sender_id in senders}
                state[2] = False
                state[3] = {key: known for key, known in state[3].items() if key in keys}
                state[4] = False
        return [last_stored_at_us, covered, states, jumps]

    def _frame(self, index: int) -> bytes:
        return self.frames.by_index[index]

    def _crc_at(self, _: int, index: int) -> int | None:
        return self.state.partition(PARTITION).crc_at(index)

    def _record(self, session: str, place: RecordLocation) -> bytes:
        frame = self.frames.by_index[place.frame_index]
        record = frame[place.offset : place.offset + place.size]
        if len(record) == place.size and crc32(record) == place.crc:
            return record
        found = find_record(frame, session, place.sender_id, place.first_n)
        assert found is not None, "an index entry points to a missing frame"
        return found

    def thin(self) -> None:
        """Compact the frames that are on disk and indexed. Each is replaced atomically, like a renamed file."""
        index = self.indexes.indexes.get(PARTITION)
        if index is None or not self.alive:
            return
        is_gone = index.gone()
        keys_from_us = ago(index.recent.jumps, index.recent.last_stored_at_us, self.limits.key_honoured_ms * 1000)
        for frame_index, frame in list(self.frames.by_index.items()):
            if not self._base <= frame_index <= index.upto:
                continue
            left = compaction.compact_frame(frame, lambda item, at=frame_index: is_gone(at, item), keys_from_us)
            for at, entry in enumerate(self.disk.entries):
                if entry is frame or (isinstance(entry, Fill) and entry.frame is frame):
                    if left is not frame:
                        self.world.count("store: a frame was compacted")
                        self.disk.entries[at] = left if entry is frame else Fill(left)
                        self.frames.by_index[frame_index] = left
                    break

    def on_closed(self, link: Link) -> None:
        """Do nothing, because the writer reconnects automatically."""
