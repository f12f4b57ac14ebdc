"""The events and effects of a partition's writer, shared by ``partition_writer``, ``takeover`` and ``log_writer``.

A store is identified by its key, a string that combines its UUID and incarnation.
"""

from typing import NamedTuple

from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.replication.ensemble import ReplicationOptions
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Replica
from trilogue.wire import FenceResponse

# ---------------------------------------------------------------------- events


class PayloadProposedEvent(NamedTuple):
    """A payload with `records` records is ready to become a frame. Send this event only while `LogWriter.has_room` is true."""

    payload: bytes
    records: int


class FramesStoredEvent(NamedTuple):
    """A store has persisted all frames up to `upto`, sent by the writer of `epoch`. `crc` is the CRC of frame `upto`."""

    store: str
    epoch: int
    upto: int
    crc: int


class FramesRefusedEvent(NamedTuple):
    store: str
    epoch: int
    code: Code
    text: str


class StoreUpEvent(NamedTuple):
    """A replica or spare store has connected. Stores on the same `machine` ("" if unknown) can fail together."""

    member: Replica
    machine: str = ""


class StoreLostEvent(NamedTuple):
    store: str


class OptionsChangedEvent(NamedTuple):
    options: ReplicationOptions


class SlowDisksEvent(NamedTuple):
    """These stores, and no others, should not be replicas because of their disks (``slow_disks``)."""

    stores: frozenset[str]


class FullDisksEvent(NamedTuple):
    """These stores, and no others, should not be replicas because they lack space (``disk_space``)."""

    stores: frozenset[str]


class MoveOrderedEvent(NamedTuple):
    source: str
    target: str


class ReleaseOrderedEvent(NamedTuple):
    """The Supervisor wants the store with this name to delete its frames, because it is no longer a replica."""

    name: str


class FencedEvent(NamedTuple):
    """A replica has accepted this writer's fence. `answer` describes the frames that it holds."""

    store: str
    answer: FenceResponse


class JoinedEvent(NamedTuple):
    """A store has completed the JOIN request with this `number`. `answer` describes the frames that it holds."""

    store: str
    number: int
    answer: FenceResponse


class RecordWriteResultEvent(NamedTuple):
    """The result of writing the partition record. On success, `version` is its new version. On failure, `text` is the error."""

    version: int
    text: str = ""


class BackfillDoneEvent(NamedTuple):
    """The copy requested by `Backfill` has finished: the store holds all frames from `base` onward."""

    number: int
    store: str
    base: int


class IdleEvent(NamedTuple):
    """The writer has had no records to write for a while."""


class WriterTickEvent(NamedTuple):
    """A tick (``replication.replicated_log``). `now_ms` counts from when this process began to connect to its stores."""

    now_ms: int


# ---------------------------------------------------------------------- effects


class SendFrames(NamedTuple):
    stores: tuple[str, ...]
    frames: list[bytes]


class FramesCommittedEffect(NamedTuple):
    """All frames up to `upto` are persisted on every replica."""

    upto: int


class SendFenceEffect(NamedTuple):
    """Fence the replica, so that it refuses writes from epochs below `epoch`. The response is `FencedEvent`."""

    store: str
    epoch: int


class SendJoinEffect(NamedTuple):
    """Ask the store to be a replica from frame `first`, and to keep the recorded `intervals`. The response is `JoinedEvent`."""

    store: str
    number: int
    first: int
    prev_crc: int
    intervals: list[tuple[int, int]]


class WriteRecordEffect(NamedTuple):
    """Write `record` if the stored version is `version`. The write never times out, and ends with `RecordWriteResultEvent`."""

    version: int
    record: PartitionRecord


class Backfill(NamedTuple):
    """Copy frames `first` … `last` to a store from other stores, newest first. The response is `BackfillDoneEvent`."""

    number: int
    store: str
    first: int
    last: int
    sources: tuple[str, ...]


class WriterStoppedEffect(NamedTuple):
    """The writer has stopped for the reason in `text`. If it had completed its takeover, its process must exit."""

    text: str


type Event = (
    PayloadProposedEvent
    | FramesStoredEvent
    | FramesRefusedEvent
    | StoreUpEvent
    | StoreLostEvent
    | OptionsChangedEvent
    | SlowDisksEvent
    | FullDisksEvent
    | MoveOrderedEvent
    | ReleaseOrderedEvent
    | FencedEvent
    | JoinedEvent
    | RecordWriteResultEvent
    | BackfillDoneEvent
    | IdleEvent
    | WriterTickEvent
)
type Effect = (
    SendFrames | FramesCommittedEffect | SendFenceEffect | SendJoinEffect | WriteRecordEffect | Backfill | WriterStoppedEffect
)


class Frame(NamedTuple):
    frame_index: int
    crc: int
    data: bytes
