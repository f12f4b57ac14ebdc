"""The life cycle of a partition writer: its stages, the creation of a partition, and when sessions may be read.

Takeovers and the log have their own tests. The simulations cover the interaction of many writers, stores and faults.
"""

from typing import Any

import pytest

from trilogue.actors.protocol.format.records import pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.replication.ensemble import ReplicationOptions
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica
from trilogue.actors.protocol.replication.partition_writer import Inspect, InspectedEvent, PartitionWriter, RecoveredEffect
from trilogue.actors.protocol.replication.takeover import (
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
    FramesCommittedEffect,
    FramesRefusedEvent,
    PayloadProposedEvent,
    RecordWriteResultEvent,
    SendFenceEffect,
    SendFrames,
    SendJoinEffect,
    StoreUpEvent,
    WriteRecordEffect,
    WriterStoppedEffect,
)
from writer_harness import LIMITS, LOG_ID, PARTITION, A, B, C, D, InMemoryStore, chain, head

pytestmark = pytest.mark.quick

ORDER = (A.name, B.name, C.name, D.name)


class Calm:
    """A writer whose register and stores respond immediately. `mute` names a store or request type that waits for `speak`."""

    def __init__(
        self,
        *desks: InMemoryStore,
        record: PartitionRecord | None = None,
        mute: Replica | type[Any] | None = None,
        lost: tuple[str, ...] = (),
    ) -> None:
        self.desks = {desk.key: desk for desk in desks}
        self.register = (int(record is not None), record)
        self.effects: list[Any] = []
        self._mute = mute
        self._waiting: list[Any] = []
        copies = len(record.ranges[-1].members) if record is not None else len(desks)
        stores = tuple(desk.member.name for desk in desks)
        self.machine = PartitionWriter(
            log_id=LOG_ID, partition=PARTITION, writer="w", address="h:1", stores=stores,
            options=ReplicationOptions(copies, copies, ORDER), limits=LIMITS,
        )  # fmt: skip
        self._carry_out(self.machine.begin([StoreUpEvent(desk.member) for desk in desks], lost))

    def feed(self, event: Any) -> None:
        self._carry_out(self.machine.handle(event))

    def speak(self) -> None:
        """Deliver the withheld responses, and withhold no more."""
        self._mute = None
        waiting, self._waiting = self._waiting, []
        self._carry_out(waiting)

    def found(self, kind: type[Any]) -> list[Any]:
        return [effect for effect in self.effects if isinstance(effect, kind)]

    def _carry_out(self, effects: list[Any]) -> None:
        for effect in effects:
            self.effects.append(effect)
            if self._mute is not None and (self._mute is type(effect) or self._mute == self._asked(effect)):
                self._waiting.append(effect)
                continue
            for event in self._answers(effect):
                self.feed(event)

    def _asked(self, effect: Any) -> Replica | None:
        desk = self.desks.get(getattr(effect, "store", ""))
        return desk.member if desk is not None else None

    def _answers(self, effect: Any) -> list[Any]:
        desks, epoch = self.desks, self.machine.epoch
        match effect:
            case ReadRecord():
                return [RecordReadEvent(*self.register)]
            case WriteRecordEffect(version, record):
                self.register = (version + 1, record)
                return [RecordWriteResultEvent(version + 1)]
            case Inspect(key):
                return [InspectedEvent(key, desks[key].view())]
            case QueryHeartbeatEffect(key):
                return [HeartbeatReportEvent(key, desks[key].epoch, -1)]
            case SendFenceEffect(key, asked):
                return [desks[key].fence(asked, "w")]
            case Fetch(key, first, last):
                return [FramesFetchedEvent(desks[key].read(first, last))]
            case SendFrames(stores, frames):
                return [desks[key].append(epoch, "w", frame) for frame in frames for key in stores]
            case Backfill(number, key, first, last, sources):
                older = [frame for index in range(last, first - 1, -1) for frame in desks[sources[0]].read(index, index)]
                return [BackfillDoneEvent(number, key, min(desks[key].fill(epoch, "w", [frame])[0] for frame in older))]
        return []


def record_of(*ranges: tuple[int, tuple[Replica, ...]]) -> PartitionRecord:
    """Return the register record that a writer of epoch 1 left behind."""
    return PartitionRecord(1, "writer of 1", "", tuple(Range(first, members) for first, members in ranges))


# ---------------------------------------------------------------------- a new partition


@pytest.mark.guarantee("G11")
def test_partition_without_a_record_is_created_on_its_initial_stores() -> None:
    calm = Calm(InMemoryStore(A), InMemoryStore(B), InMemoryStore(C))
    assert isinstance(calm.effects[0], ReadRecord)
    assert {effect.store for effect in calm.found(Inspect)} == {A.key, B.key, C.key}
    assert calm.register == (1, PartitionRecord(1, "w", "h:1", (Range(1, (A, B, C)),)))
    assert (calm.found(RecoveredEffect), calm.machine.why_waiting) == ([RecoveredEffect(0)], ("", []))
    calm.feed(PayloadProposedEvent(pack_records([]), 0))
    assert calm.found(FramesCommittedEffect) == [FramesCommittedEffect(1)]


@pytest.mark.guarantee("G8")
def test_creation_waits_until_every_initial_store_has_responded() -> None:
    calm = Calm(InMemoryStore(A), InMemoryStore(B), InMemoryStore(C), mute=C)
    assert (calm.machine.why_waiting, calm.register) == (("asking the stores", [C.name]), (0, None))
    calm.speak()
    assert calm.machine.why_waiting == ("", [])


@pytest.mark.guarantee("G9")
def test_epoch_of_a_new_partition_exceeds_every_epoch_seen_by_its_stores() -> None:
    assert Calm(InMemoryStore(A), InMemoryStore(B, epoch=7), InMemoryStore(C)).machine.epoch == 8


@pytest.mark.guarantee("G8")
def test_partition_without_a_record_is_not_created_if_its_stores_hold_frames() -> None:
    calm = Calm(InMemoryStore(A), InMemoryStore(B, chain(1, 1), epoch=1), InMemoryStore(C))
    assert "store-b had frames" in calm.machine.ended
    assert calm.found(WriteRecordEffect) == []


# ---------------------------------------------------------------------- an existing partition


def test_replicas_fenced_by_the_takeover_are_not_fenced_again() -> None:
    calm = Calm(*(InMemoryStore(one, chain(1, 1), epoch=1) for one in (A, B, C)), record=record_of((1, (A, B, C))))
    assert calm.machine.why_waiting == ("", [])
    assert sorted(effect.store for effect in calm.found(SendFenceEffect)) == [A.key, B.key, C.key]
    assert calm.found(Inspect) == []


@pytest.mark.guarantee("G11")
def test_replica_lost_before_the_takeover_is_replaced_without_a_grace_period() -> None:
    def joined(lost: tuple[str, ...]) -> list[str]:
        desks = InMemoryStore(A, chain(1), epoch=1), InMemoryStore(B, chain(1), epoch=1), InMemoryStore(D)
        return [one.store for one in Calm(*desks, record=record_of((1, (A, B, C))), lost=lost).found(SendJoinEffect)]

    assert joined(()) == []
    assert joined((C.key,)) == [D.key]


@pytest.mark.guarantee("G2")
def test_sessions_are_loaded_once_and_only_after_the_recovered_frames_are_committed() -> None:
    desks = InMemoryStore(A, chain(1, 1), epoch=1), InMemoryStore(B, chain(1), epoch=1)
    calm = Calm(*desks, record=record_of((1, (A, B, C))))
    assert calm.found(RecoveredEffect) == []
    calm.desks[C.key] = InMemoryStore(C, chain(1), epoch=1)
    calm.feed(StoreUpEvent(C))
    calm.feed(PayloadProposedEvent(pack_records([]), 0))
    assert calm.found(RecoveredEffect) == [RecoveredEffect(3)]


@pytest.mark.guarantee("G3")
def test_sessions_are_not_read_before_a_replica_holds_the_whole_log() -> None:
    """A replica that is still being backfilled would report "no such session", and seqs would restart at 1."""
    frames = chain(1, 1)
    new = InMemoryStore(B, epoch=1)
    new.join(1, "writer of 1", SendJoinEffect(B.key, 1, 3, head(frames[-1]).header_crc, ()))
    calm = Calm(InMemoryStore(A, frames, epoch=1), new, record=record_of((1, (A,)), (3, (B,))), mute=Backfill)
    assert calm.machine.why_waiting == ("copying what its stores lack", [])
    assert calm.found(RecoveredEffect) == []
    calm.speak()
    assert len(calm.found(RecoveredEffect)) == 1


@pytest.mark.guarantee("G9")
def test_stopped_writer_produces_no_effects() -> None:
    calm = Calm(InMemoryStore(A), InMemoryStore(B), InMemoryStore(C))
    calm.feed(FramesRefusedEvent(A.key, 1, Code.DEPOSED, "epoch 2 does"))
    assert calm.effects[-1] == WriterStoppedEffect(f"{A.key} refuses epoch 1: epoch 2 does")
    assert calm.machine.handle(StoreUpEvent(A)) == calm.machine.check_recovered() == []
