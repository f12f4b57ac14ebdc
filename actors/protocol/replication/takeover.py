"""The protocol by which a new writer takes over a partition from its predecessor.

The *tail* is the frames at the end of the log that may or may not be committed.

1. Each attempt to take over has a new writer UUID. Its epoch is above any epoch in the partition record or on the stores. A
   failed attempt is never resumed.
2. The new writer proceeds only if no reachable store has had a recent heartbeat from the current writer. A spare therefore
   never replaces a live writer. Each store reports its own heartbeat timeout, which is `writer_silent_ms`, or longer if earlier
   heartbeats were late (``failure_detector``). A connected store may never respond, because a machine that loses power closes
   no connections. The new writer waits `writer_silent_ms` for such a store. If that store is on the current writer's machine,
   the wait is counted from that writer's last heartbeat.
3. The new writer first writes its epoch to the register by compare-and-set, and then fences the current replicas.
4. A replica is *certain* if it responds with the incarnation that the record names. A replica with a higher incarnation may
   have lost data. The new writer adopts the tail of the certain replica whose last frame has the highest (epoch, index). One
   certain response is enough. Uncertain responses are used only if all replicas have responded and none is certain. In that
   case, each replica first gets the uncommitted frames that it lacks from the others. The tail is chosen only once per epoch.
5. The takeover then ends. The new writer treats the tail as its own uncommitted frames, and sends them to all replicas
   unchanged.
6. If the compare-and-set fails or a store refuses the fence, the attempt fails.
"""

from enum import Enum
from typing import NamedTuple

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.frames import decode_frame
from trilogue.actors.protocol.format.marks import BACKUP_WRITER, SET_BACK_EPOCH
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication import writer_events
from trilogue.actors.protocol.replication.ensemble import ReplicationOptions
from trilogue.actors.protocol.replication.log_writer import LogWriter
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica
from trilogue.actors.protocol.replication.writer_events import Backfill, Frame, SendFenceEffect
from trilogue.wire import FenceResponse


class RecordReadEvent(NamedTuple):
    """The partition's record was read from the register. `record` is None if it does not exist yet."""

    version: int
    record: PartitionRecord | None


class HeartbeatReportEvent(NamedTuple):
    """The writer of `epoch` was last heard `silent_ms` ago, or is disconnected (-1). `patience_ms` is the store's timeout."""

    store: str
    epoch: int
    silent_ms: int
    patience_ms: int = 0


class FenceRefusedEvent(NamedTuple):
    """A store has refused the fence because it has seen a higher epoch."""

    store: str
    text: str


class FramesFetchedEvent(NamedTuple):
    """The frames requested by `Fetch`, or only the first few. The list is empty if they cannot be read."""

    frames: list[bytes]


class ReadRecord(NamedTuple):
    """Read the partition's record from the register. The response is `RecordReadEvent`; the read never times out."""


class QueryHeartbeatEffect(NamedTuple):
    """Query the store for the time since the current writer's last heartbeat. The response is `HeartbeatReportEvent`."""

    store: str


class Fetch(NamedTuple):
    """Read frames `first` … `last` from the store. If they do not fit in one response, only the first few are returned."""

    store: str
    first: int
    last: int


class TookOverEffect(NamedTuple):
    """The takeover is complete and `log` is now the writer. The caller must pass the fence responses in `answers` to `log`."""

    log: LogWriter
    answers: dict[str, FenceResponse]


class NoRecordEffect(NamedTuple):
    """The partition has no record yet, so it must be created (``partition_writer``)."""


type Event = (
    writer_events.StoreUpEvent
    | writer_events.StoreLostEvent
    | RecordReadEvent
    | HeartbeatReportEvent
    | writer_events.RecordWriteResultEvent
    | writer_events.FencedEvent
    | FenceRefusedEvent
    | writer_events.BackfillDoneEvent
    | FramesFetchedEvent
    | writer_events.WriterTickEvent
)
type Effect = (
    ReadRecord
    | QueryHeartbeatEffect
    | writer_events.WriteRecordEffect
    | SendFenceEffect
    | Backfill
    | Fetch
    | TookOverEffect
    | NoRecordEffect
    | writer_events.WriterStoppedEffect
)


class _TakeoverPhase(Enum):
    READ = "reading its record"
    LISTEN = "asking the stores whether its writer is gone"
    CLAIM = "claiming it in the register"
    FENCE = "fencing its stores"
    FETCH = "reading the newest frames"
    DONE = "done"


class Takeover:
    def __init__(
        self, *, log_id: int, partition: int, writer: str, address: str, options: ReplicationOptions, limits: Limits
    ) -> None:
        self.epoch = 0
        self._log_id = log_id
        self._partition = partition
        self._writer = writer
        self._address = address
        self._options = options
        self._limits = limits
        self._phase = _TakeoverPhase.READ
        self._up: dict[str, Replica] = {}
        self._machines: dict[str, str] = {}  # the machine of each connected store
        self._version = 0
        self._record: PartitionRecord | None = None
        self._heard: dict[str, HeartbeatReportEvent] = {}
        self._answers: dict[str, FenceResponse] = {}
        self._filled: set[str] = set()  # stores whose uncommitted frames were backfilled from other stores
        self._now_ms = self._since_ms = 0
        self._source = ""  # the store whose uncommitted frames were chosen as the end of the log
        self._silent: dict[str, int] = {}  # connected but unresponsive replicas: {key: since when, in ms}
        self._unable: set[str] = set()  # stores that hold the chosen uncommitted frames but cannot read them
        self._committed = self._committed_crc = self._last_index = 0
        self._chosen: dict[int, int] = {}  # the CRCs of the chosen uncommitted frames, by index
        self._frames: list[Frame] = []

    @property
    def phase(self) -> str:
        return self._phase.value

    @property
    def waiting_for(self) -> list[str]:
        if self._phase not in (_TakeoverPhase.LISTEN, _TakeoverPhase.FENCE):
            return []
        return [member.name for member in self._members if member.key not in self._up]

    @property
    def _members(self) -> tuple[Replica, ...]:
        return self._last.members

    @property
    def _last(self) -> Range:
        assert self._record is not None
        return self._record.ranges[-1]

    def has_fenced(self, store: str) -> bool:
        return store in self._answers

    def begin(self) -> list[Effect]:
        return [ReadRecord()]

    def handle(self, event: object) -> list[Effect]:
        match event:
            case writer_events.StoreUpEvent(member, machine):
                self._up[member.key] = member
                self._machines[member.key] = machine
                return self._on_up(member)
            case writer_events.StoreLostEvent(store):
                self._up.pop(store, None)
                self._heard.pop(store, None)
                if self._phase is _TakeoverPhase.FETCH and store == self._source:
                    return self._end("the store whose tail was chosen is lost")
                return self._decide_if_enough()
            case RecordReadEvent(version, record):
                return self._on_record(version, record)
            case HeartbeatReportEvent(store):
                self._heard[store] = event
                return self._claim_if_silent()
            case writer_events.RecordWriteResultEvent(version, text):
                return self._on_settled(version, text)
            case writer_events.FencedEvent(store, answer):
                if self._phase is _TakeoverPhase.FENCE:
                    self._answers[store] = answer
                return self._decide_if_enough()
            case writer_events.BackfillDoneEvent(_, store) if self._phase is _TakeoverPhase.FENCE and store in self._up:
                return [SendFenceEffect(store, self.epoch)]  # Fence the store again to learn what it holds after the backfill.
            case FenceRefusedEvent(store, text):
                return self._end(f"{store} refuses the fence: {text}")
            case FramesFetchedEvent(frames):
                return self._on_fetched(frames)
            case writer_events.WriterTickEvent(now_ms):
                return self._on_tick(now_ms)
            case _:
                return []  # The event is meant for a different phase.

    def _enter(self, phase: _TakeoverPhase) -> None:
        self._phase = phase
        self._since_ms = self._now_ms

    def _end(self, text: str) -> list[Effect]:
        self._phase = _TakeoverPhase.DONE
        return [writer_events.WriterStoppedEffect(text)]

    def _on_up(self, member: Replica) -> list[Effect]:
        if self._phase is _TakeoverPhase.LISTEN and self._is_last_replica(member):
            return [QueryHeartbeatEffect(member.key)]
        if self._phase is _TakeoverPhase.FENCE and self._is_last_replica(member):
            return [SendFenceEffect(member.key, self.epoch)]
        return []

    def _is_last_replica(self, member: Replica) -> bool:
        return any(member.store == one.store for one in self._members)

    def _reachable(self) -> list[Replica]:
        return [member for member in self._up.values() if self._is_last_replica(member)]

    # ------------------------------------------------------------------ checking that the writer is dead

    def _on_record(self, version: int, record: PartitionRecord | None) -> list[Effect]:
        if self._phase is not _TakeoverPhase.READ:
            return []
        if record is None:
            self._phase = _TakeoverPhase.DONE
            return [NoRecordEffect()]
        self._version = version
        self._record = record
        self._enter(_TakeoverPhase.LISTEN)
        return [QueryHeartbeatEffect(member.key) for member in self._reachable()]

    def _on_tick(self, now_ms: int) -> list[Effect]:
        self._now_ms = now_ms
        if self._phase is _TakeoverPhase.LISTEN:
            if now_ms - self._since_ms > 2 * self._limits.writer_silent_ms and any(map(self._is_recent, self._heard.values())):
                return self._end("its writer is alive")
            return [*self._claim_if_silent(), *self._query_heartbeats()]
        return self._decide_if_enough()

    def _query_heartbeats(self) -> list[Effect]:
        if self._phase is not _TakeoverPhase.LISTEN:
            return []
        return [QueryHeartbeatEffect(member.key) for member in self._reachable()]

    def _is_recent(self, heard: HeartbeatReportEvent) -> bool:
        return 0 <= heard.silent_ms < max(self._limits.writer_silent_ms, heard.patience_ms) and heard.epoch > 0

    def _claim_if_silent(self) -> list[Effect]:
        """Claim the partition if no replica reports a recent heartbeat from the current writer.

        The claim waits until two of these three conditions hold: most replicas have reported, all reachable replicas have
        reported, and the wait for reports has timed out.
        """
        if self._phase is not _TakeoverPhase.LISTEN or self._record is None:
            return []
        reachable = [member.key for member in self._reachable()]
        heard = [self._heard[key] for key in reachable if key in self._heard]
        if not heard or any(map(self._is_recent, heard)):
            return []
        silent = [key for key in reachable if key not in self._heard]
        since_ms = self._since_ms
        machine = self._record.address.rpartition(":")[0].strip("[]")
        if machine and silent == [key for key in reachable if self._machines[key] == machine]:
            since_ms = min(since_ms, self._now_ms - min(one.silent_ms for one in heard))
        waited = self._now_ms - since_ms >= self._limits.writer_silent_ms
        if sum((2 * len(heard) > len(self._members), len(heard) == len(reachable), waited)) < 2:
            return []
        self._silent = dict.fromkeys(silent, since_ms)
        self.epoch = max(self._record.epoch, *(heard.epoch for heard in self._heard.values())) + 1
        if self._record.writer.startswith(BACKUP_WRITER):
            self.epoch = max(self.epoch, SET_BACK_EPOCH)
        self._enter(_TakeoverPhase.CLAIM)
        claim = PartitionRecord(self.epoch, self._writer, self._address, self._record.ranges)
        self._record = claim
        return [writer_events.WriteRecordEffect(self._version, claim)]

    def _on_settled(self, version: int, text: str) -> list[Effect]:
        if self._phase is not _TakeoverPhase.CLAIM:
            return []
        if text:
            return self._end(text)
        self._version = version
        self._enter(_TakeoverPhase.FENCE)
        return [SendFenceEffect(member.key, self.epoch) for member in self._reachable()]

    # ------------------------------------------------------------------ choosing the tail, once

    def _decide_if_enough(self) -> list[Effect]:
        """Choose the store whose tail is adopted, once all reachable replicas have responded or `fence_wait_ms` has passed."""
        if self._phase is not _TakeoverPhase.FENCE or not self._answers:
            return []
        keys = {member.key for member in self._members}
        sure = {store: answer for store, answer in self._answers.items() if store in keys}
        if not sure:
            answered = {self._up[store].store for store in self._answers if store in self._up}
            if any(member.store not in answered for member in self._members):
                return []
            if fills := self._backfill_tails():
                return fills
            sure = self._answers
        waited = self._now_ms - self._since_ms >= self._limits.fence_wait_ms
        if not waited and any(member.key not in self._answers for member in self._reachable()):
            return []
        return self._decide(sure)

    def _backfill_tails(self) -> list[Effect]:
        """Backfill the stores that have a gap after the last committed frame. A second fence then shows what each holds."""
        committed = max(answer.committed_upto for answer in self._answers.values())
        lacking = {store: one.base for store, one in self._answers.items() if one.base > committed + 1 and store in self._up}
        fills: list[Effect] = []
        for store in sorted(lacking.keys() - self._filled):
            self._filled.add(store)
            del self._answers[store]
            others = tuple(key for key in self._up if key != store)
            fills.append(Backfill(len(self._filled), store, committed + 1, lacking[store] - 1, others))
        return fills

    def _decide(self, sure: dict[str, FenceResponse]) -> list[Effect]:
        self._committed = max(self._last.first - 1, *(answer.committed_upto for answer in sure.values()))
        # Ignore stores with a gap after the last committed frame. No store could fill that gap, so the missing frame was never
        # completely written, and the log ends before it.
        reaching = {store: answer for store, answer in sure.items() if answer.base <= self._committed + 1} or sure
        self._source = max(reaching, key=lambda store: _end_of(sure[store]))
        best = sure[self._source]
        _, self._last_index, _ = _end_of(best)
        if self._last_index < self._committed:
            return self._end(
                f"the log ends at frame {self._last_index} but {self._committed} was committed: proof of loss; "
                "keep all store directories as they are and run `trilogue verify`"
            )
        crcs = {entry.frame_index: entry.crc for entry in best.tail}
        self._committed_crc = crcs.get(self._committed, 0)
        self._chosen = crcs
        self._enter(_TakeoverPhase.FETCH)
        return self._fetch_or_finish()

    def _fetch_or_finish(self) -> list[Effect]:
        after = self._frames[-1].frame_index if self._frames else self._committed
        if after < self._last_index:
            return [Fetch(self._source, after + 1, self._last_index)]
        self._phase = _TakeoverPhase.DONE
        assert self._record is not None
        log = LogWriter(
            log_id=self._log_id,
            partition=self._partition,
            version=self._version,
            record=self._record,
            committed=self._committed,
            committed_crc=self._committed_crc,
            tail=self._frames,
            options=self._options,
            limits=self._limits,
            silent=self._silent.items(),
        )
        return [TookOverEffect(log, self._answers)]

    def _on_fetched(self, frames: list[bytes]) -> list[Effect]:
        if self._phase is not _TakeoverPhase.FETCH:
            return []
        if not frames:
            self._unable.add(self._source)
            end = (self._last_index, self._chosen[self._last_index])
            for store, answer in self._answers.items():
                if store not in self._unable and any((one.frame_index, one.crc) == end for one in answer.tail):
                    self._source = store
                    return self._fetch_or_finish()
            return self._end("the newest frames cannot be read from any store that has them")
        for data in frames:
            header = decode_frame(data, self._limits.frame_bytes_max)
            index = self._frames[-1].frame_index if self._frames else self._committed
            crc = self._frames[-1].crc if self._frames else self._committed_crc
            here = (header.log_id, header.partition) == (self._log_id, self._partition)
            if not here or header.index != index + 1 or header.prev_crc != crc or self._chosen[index + 1] != header.header_crc:
                raise ProtocolError(f"frame {header.index} was returned where {index + 1} was requested during the takeover")
            self._frames.append(Frame(header.index, header.header_crc, data))
        return self._fetch_or_finish()


def _end_of(answer: FenceResponse) -> tuple[int, int, int]:
    """Return (epoch, index, CRC) of the store's last frame. The highest such tuple marks the most recent log."""
    if not answer.tail:
        return (0, 0, 0)
    last = answer.tail[-1]
    return (last.epoch, last.frame_index, last.crc)
