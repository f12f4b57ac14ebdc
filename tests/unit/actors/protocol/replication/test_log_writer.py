"""The log writer, rule by rule: writes to all replicas, a bounded window, ordered commits, and ensemble changes."""

import random
from collections.abc import Sequence
from typing import Any

import pytest

from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.format.records import pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.replication.ensemble import ReplicationOptions
from trilogue.actors.protocol.replication.log_writer import LogWriter
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica
from trilogue.actors.protocol.replication.takeover import RecordReadEvent
from trilogue.actors.protocol.replication.writer_events import (
    Backfill,
    BackfillDoneEvent,
    FencedEvent,
    Frame,
    FramesCommittedEffect,
    FramesRefusedEvent,
    FramesStoredEvent,
    IdleEvent,
    JoinedEvent,
    MoveOrderedEvent,
    PayloadProposedEvent,
    RecordWriteResultEvent,
    ReleaseOrderedEvent,
    SendFenceEffect,
    SendFrames,
    SendJoinEffect,
    SlowDisksEvent,
    StoreLostEvent,
    StoreUpEvent,
    WriteRecordEffect,
    WriterStoppedEffect,
    WriterTickEvent,
)
from trilogue.wire import FenceResponse, TailEntry
from writer_harness import LIMITS, LOG_ID, PARTITION, A, B, C, D, E, answer, chain, damaged, emptied, head

pytestmark = pytest.mark.quick

EPOCH, VERSION = 4, 5
ABC = (A, B, C)
HISTORY = chain(*[1] * 10)
"""The previously committed frames 1 to 10."""
LAST_CRC = head(HISTORY[-1]).header_crc
STRICT = ReplicationOptions(3, 3, tuple(member.name for member in (A, B, C, D, E)))
REDUCED = STRICT._replace(min_copies=2)
LATE_MS = LIMITS.member_grace_ms


class Driver:
    """Drives a log writer that starts after frame 10. `log_frames` holds all frames that the writer knows, from frame 1."""

    def __init__(
        self,
        *members: Replica,
        ranges: tuple[Range, ...] = (),
        tail: Sequence[bytes] = (),
        options: ReplicationOptions = STRICT,
        fenced: bool = True,
    ) -> None:
        """Connect all replicas. With `fenced`, they have also accepted the fence and hold all committed frames."""
        members = members or ABC
        self.record = PartitionRecord(EPOCH, "writer", "h:1", ranges or (Range(1, members),))
        self.frames = [*HISTORY, *tail]
        self.log = LogWriter(
            log_id=LOG_ID, partition=PARTITION, version=VERSION, record=self.record, committed=10, committed_crc=LAST_CRC,
            tail=[Frame(head(frame).index, head(frame).header_crc, frame) for frame in tail],
            options=options, limits=LIMITS,
        )  # fmt: skip
        for member in self.record.ranges[-1].members if fenced else ():
            self.up(member)
            self.fenced(member, base=self.record.ranges[-1].first)

    def told(self, event: object) -> list[Any]:
        return [*self.log.handle(event)]

    def up(self, member: Replica) -> list[Any]:
        return self.told(StoreUpEvent(member))

    def lost(self, member: Replica) -> list[Any]:
        return self.told(StoreLostEvent(member.key))

    def tick(self, now_ms: int) -> list[Any]:
        return self.told(WriterTickEvent(now_ms))

    def fenced(self, member: Replica, frames: Sequence[bytes] = HISTORY, committed_upto: int = 9, base: int = 1) -> list[Any]:
        return self.told(FencedEvent(member.key, answer(frames, committed_upto, base=base)))

    def joined(self, member: Replica, number: int, frames: Sequence[bytes] = HISTORY, base: int = 11) -> list[Any]:
        return self.told(JoinedEvent(member.key, number, answer(frames, base=base)))

    def propose(self, count: int = 1) -> bytes:
        (sent,) = self.told(PayloadProposedEvent(pack_records([]), count))
        assert isinstance(sent, SendFrames)
        self.frames += sent.frames
        return sent.frames[0]

    def stored(self, member: Replica, frame: bytes, epoch: int = EPOCH) -> list[Any]:
        return self.told(FramesStoredEvent(member.key, epoch, head(frame).index, head(frame).header_crc))

    def everybody_stored(self, frame: bytes, *members: Replica) -> list[Any]:
        return [effect for member in members or self.log.members for effect in self.stored(member, frame)]

    def settled(self, version: int = VERSION + 1) -> list[Any]:
        return self.told(RecordWriteResultEvent(version))


def keys(*members: Replica) -> tuple[str, ...]:
    return tuple(member.key for member in members)


def asks_join(effects: list[Any]) -> list[tuple[str, int]]:
    return [(effect.store, effect.number) for effect in effects if isinstance(effect, SendJoinEffect)]


def kinds(effects: list[Any]) -> list[str]:
    return [type(effect).__name__ for effect in effects]


def range_of(effects: list[Any]) -> Range:
    """Return the range that the single compare-and-set in `effects` would declare."""
    (asked,) = [effect for effect in effects if isinstance(effect, WriteRecordEffect)]
    last: Range = asked.record.ranges[-1]
    return last


@pytest.fixture
def driver() -> Driver:
    return Driver()


# ---------------------------------------------------------------------- commits


def test_frame_has_the_crc_of_the_previous_frame_and_the_commit_index(driver: Driver) -> None:
    first, second = (head(driver.propose()) for _ in range(2))
    assert (first.index, first.epoch, first.prev_crc, first.committed_upto) == (11, EPOCH, LAST_CRC, 10)
    assert (second.index, second.prev_crc, second.committed_upto) == (12, first.header_crc, 10)


@pytest.mark.guarantee("G1")
def test_frame_is_committed_only_when_every_replica_has_confirmed(driver: Driver) -> None:
    frame = driver.propose()
    assert driver.stored(A, frame) == []
    assert driver.stored(B, frame) == []
    assert driver.log.committed == 10
    assert driver.stored(C, frame) == [FramesCommittedEffect(11)]
    assert driver.log.committed == 11
    assert driver.log.copies == 3


@pytest.mark.guarantee("G1")
def test_repeated_confirmation_from_one_replica_counts_once(driver: Driver) -> None:
    frame = driver.propose()
    for _ in range(3):
        assert driver.stored(A, frame) == []
    assert driver.stored(B, frame) == []
    assert driver.log.committed == 10


def test_commits_are_in_order_regardless_of_the_order_of_confirmations(driver: Driver) -> None:
    frames = [driver.propose() for _ in range(3)]
    assert driver.stored(A, frames[2]) == []
    assert driver.stored(B, frames[1]) == []
    assert driver.stored(C, frames[0]) == [FramesCommittedEffect(11)]
    assert driver.stored(C, frames[2]) == [FramesCommittedEffect(12)]
    assert driver.stored(B, frames[2]) == [FramesCommittedEffect(13)]


@pytest.mark.guarantee("G9")
def test_confirmation_for_another_epoch_is_ignored(driver: Driver) -> None:
    frame = driver.propose()
    driver.stored(A, frame)
    driver.stored(B, frame)
    assert driver.stored(C, frame, epoch=EPOCH - 1) == []
    assert driver.stored(C, frame, epoch=EPOCH + 1) == []
    assert driver.log.committed == 10


@pytest.mark.guarantee("G1")
def test_confirmation_from_a_store_that_is_not_a_replica_is_ignored(driver: Driver) -> None:
    frame = driver.propose()
    driver.up(D)
    for store in (A, B, D, damaged(C), emptied(C)):
        assert driver.stored(store, frame) == []


def test_confirmation_of_a_different_frame_at_the_same_index_breaks_an_invariant(driver: Driver) -> None:
    driver.propose()
    with pytest.raises(InvariantBroken, match="confirms another frame at 11"):
        driver.told(FramesStoredEvent(A.key, EPOCH, 11, 12345))


def test_confirmation_of_a_frame_that_was_never_sent_breaks_an_invariant(driver: Driver) -> None:
    with pytest.raises(InvariantBroken, match="never sent"):
        driver.told(FramesStoredEvent(A.key, EPOCH, 11, 12345))


def shrinking() -> tuple[Driver, bytes]:
    """Lose A without a spare, so that a compare-and-set for {B, C} and frame 11 are both in flight."""
    driver = Driver(options=REDUCED)
    frame = driver.propose()
    assert range_of(driver.lost(A)) == Range(11, (B, C))
    return driver, frame


@pytest.mark.guarantee("G1")
def test_commits_need_the_old_ensemble_until_the_new_ensemble_is_stored_in_the_partition_record() -> None:
    driver, frame = shrinking()
    assert driver.everybody_stored(frame, B, C) == []
    assert driver.settled()[0] == FramesCommittedEffect(11)
    assert (driver.log.copies, driver.log.version) == (2, VERSION + 1)


@pytest.mark.guarantee("G1")
def test_commits_need_both_ensembles_while_the_partition_record_is_being_updated() -> None:
    driver = Driver()
    driver.up(D)
    driver.lost(C)
    assert range_of(driver.joined(D, 1)) == Range(11, (A, B, D))
    driver.up(C)
    driver.fenced(C)
    frame = driver.propose()
    assert driver.everybody_stored(frame, A, B, C) == []
    assert driver.stored(D, frame) == [FramesCommittedEffect(11)], "both ensembles have confirmed"


@pytest.mark.guarantee("G1")
def test_unanswered_update_of_the_partition_record_is_never_treated_as_failed() -> None:
    """BookKeeper #1591: however long the register takes to respond, neither ensemble alone may commit a frame."""
    driver, frame = shrinking()
    driver.everybody_stored(frame, B, C)
    for now_ms in range(0, 60_000, 500):
        assert driver.tick(now_ms) == [], "no further compare-and-set is sent"
    assert driver.log.committed == 10


def test_compare_and_set_result_without_a_pending_request_breaks_an_invariant(driver: Driver) -> None:
    with pytest.raises(InvariantBroken, match="never asked for"):
        driver.settled()


# ---------------------------------------------------------------------- a frame is never changed or withdrawn


def test_lost_replica_is_sent_nothing_and_blocks_commits(driver: Driver) -> None:
    driver.lost(B)
    assert driver.log.missing == [B.name]
    (sent,) = driver.told(PayloadProposedEvent(pack_records([]), 1))
    assert sent.stores == keys(A, C)
    assert driver.everybody_stored(sent.frames[0], A, C) == []


def test_reconnected_replica_is_sent_its_missing_frames_unchanged(driver: Driver) -> None:
    frames = [driver.propose() for _ in range(3)]
    driver.lost(B)
    assert driver.up(B) == [SendFenceEffect(B.key, EPOCH)]
    assert driver.fenced(B, [*HISTORY, frames[0]]) == [SendFrames((B.key,), frames[1:])]
    assert driver.log.missing == []


def test_frames_that_a_reconnected_replica_lists_in_its_fence_response_count_as_confirmed(driver: Driver) -> None:
    frames = [driver.propose() for _ in range(2)]
    driver.everybody_stored(frames[1], A, C)
    driver.lost(B)
    driver.up(B)
    assert driver.fenced(B, [*HISTORY, *frames]) == [FramesCommittedEffect(12)]


def test_frame_is_not_confirmed_by_a_replica_that_holds_a_different_frame_at_its_index(driver: Driver) -> None:
    frame = driver.propose()
    driver.lost(B)
    driver.up(B)
    assert driver.fenced(B, chain(3, 3, before=HISTORY)) == [SendFrames((B.key,), [frame])]
    assert driver.everybody_stored(frame, A, C) == []


def test_frames_wait_for_replicas_that_are_not_fenced_yet() -> None:
    driver = Driver(fenced=False)
    frame = driver.propose()
    assert driver.up(A) == [SendFenceEffect(A.key, EPOCH)]
    assert driver.fenced(A) == [SendFrames((A.key,), [frame])]


def test_writer_accepts_a_replica_whose_commit_index_is_higher_than_its_own(driver: Driver) -> None:
    """A takeover does not wait for all replicas, and a late replica may know of a commit that the others do not."""
    tail = chain(3, 3, 3, before=HISTORY, committed=10)[10:]
    driver = Driver(tail=tail, fenced=False)
    driver.up(A)
    (sent,) = driver.fenced(A, [*HISTORY, *tail], committed_upto=12)
    assert sent.frames[:3] == tail
    assert driver.stored(A, tail[2]) == []


@pytest.mark.parametrize("tail", [[], [TailEntry(9, 1, 5)], [TailEntry(10, 1, 5)]])
@pytest.mark.guarantee("G2")
def test_replica_that_lacks_a_committed_frame_is_replaced(driver: Driver, tail: list[TailEntry]) -> None:
    driver.up(D)
    driver.lost(B)
    driver.lost(D)
    driver.up(B)
    assert driver.told(FencedEvent(B.key, FenceResponse(0, True, 1, tail))) == []
    assert driver.log.missing == [B.name]
    assert asks_join(driver.up(D)) == [(D.key, 2)]


def test_fence_response_from_a_disconnected_store_is_ignored(driver: Driver) -> None:
    driver.propose()
    driver.lost(B)
    assert driver.fenced(B) == []
    assert driver.log.missing == [B.name]


# ---------------------------------------------------------------------- a bounded window


def test_frames_in_flight_stay_within_their_limit(driver: Driver) -> None:
    frames = [driver.propose() for _ in range(LIMITS.frames_in_flight_max)]
    assert not driver.log.has_room
    with pytest.raises(InvariantBroken, match="beyond the window"):
        driver.told(PayloadProposedEvent(pack_records([]), 1))
    driver.everybody_stored(frames[0])
    assert driver.log.has_room


# ---------------------------------------------------------------------- join, copy, compare-and-set


@pytest.mark.guarantee("G11")
def test_replacement_of_a_lost_replica_joins_at_the_first_uncommitted_frame(driver: Driver) -> None:
    driver.up(D)
    driver.propose()
    assert driver.lost(C) == [SendJoinEffect(D.key, 1, 11, LAST_CRC, [])]


@pytest.mark.parametrize(("spare", "intervals"), [(D, [(1, 3), (6, 7)]), (damaged(D), []), (E, [])])
def test_join_request_lists_the_frames_that_the_partition_record_assigns_to_the_store(
    spare: Replica, intervals: list[tuple[int, int]]
) -> None:
    driver = Driver(ranges=(Range(1, (A, D)), Range(4, (B, C)), Range(6, (C, D)), Range(8, ABC)))
    driver.up(spare)
    assert driver.lost(C) == [SendJoinEffect(spare.key, 1, 11, LAST_CRC, intervals)]


def test_compare_and_set_is_sent_only_after_the_new_store_has_joined(driver: Driver) -> None:
    driver.up(D)
    assert kinds(driver.lost(C)) == ["SendJoinEffect"]
    asked = WriteRecordEffect(VERSION, driver.record._replace(ranges=(Range(1, ABC), Range(11, (A, B, D)))))
    assert driver.joined(D, 1) == [asked]
    driver.settled()
    assert (driver.log.members, driver.log.version) == ((A, B, D), VERSION + 1)


def test_joined_store_is_sent_the_uncommitted_frames_and_every_new_frame(driver: Driver) -> None:
    driver.up(D)
    frames = [driver.propose(), driver.propose()]
    driver.lost(C)
    sent, _ = driver.joined(D, 1)
    assert sent == SendFrames((D.key,), frames)
    (sent,) = driver.told(PayloadProposedEvent(pack_records([]), 1))
    assert sent.stores == keys(A, B, D)


def test_joining_store_is_sent_the_frames_that_were_committed_during_its_join() -> None:
    driver = Driver(A, B, options=REDUCED)
    assert asks_join(driver.up(C)) == [(C.key, 1)]
    frames = [driver.propose() for _ in range(3)]
    for frame in frames:
        assert driver.everybody_stored(frame)[-1:] == [FramesCommittedEffect(head(frame).index)]
    assert driver.joined(C, 1)[0] == SendFrames((C.key,), frames)


TAIL = chain(2, 3, 3, before=HISTORY, committed=8)[10:]
"""Frames 11 to 13, which an earlier epoch left behind and which are not known to be committed."""
OWN, _ = encode_frame(
    log_id=LOG_ID, partition=PARTITION, epoch=EPOCH, index=14, prev_crc=head(TAIL[2]).header_crc, count=0, committed_upto=10,
    payload=pack_records([]),
)  # fmt: skip
"""The first frame of the epoch that takes over `TAIL`."""
TAKEN = [*TAIL, OWN]


@pytest.mark.guarantee("G2")
def test_store_becomes_a_replica_only_after_storing_every_possibly_committed_frame() -> None:
    driver = Driver(tail=TAIL)
    driver.up(D)
    assert driver.lost(C) == [SendJoinEffect(D.key, 1, 11, LAST_CRC, [])]
    assert driver.joined(D, 1) == [SendFrames((D.key,), TAKEN)]
    assert driver.stored(D, TAIL[0]) == []
    assert driver.stored(D, TAIL[2]) == []
    assert range_of(driver.stored(D, OWN)) == Range(11, (A, B, D))


def test_frames_that_a_joining_store_already_holds_count_as_confirmed() -> None:
    driver = Driver(tail=TAIL)
    driver.up(D)
    driver.lost(C)
    assert kinds(driver.joined(D, 1, [*HISTORY, *TAKEN], base=1)) == ["WriteRecordEffect"]


def test_last_frame_range_is_replaced_if_it_has_no_committed_frames() -> None:
    driver = Driver(ranges=(Range(1, ABC), Range(11, (A, B, D))))
    driver.up(E)
    driver.lost(D)
    (asked,) = [effect for effect in driver.joined(E, 1) if isinstance(effect, WriteRecordEffect)]
    assert asked.record.ranges == (Range(1, ABC), Range(11, (A, B, E)))


def test_response_to_an_earlier_join_is_ignored(driver: Driver) -> None:
    driver.up(D)
    assert asks_join(driver.lost(C)) == [(D.key, 1)]
    driver.lost(D)
    assert asks_join(driver.up(D)) == [(D.key, 2)]
    assert driver.joined(D, 1) == []
    assert kinds(driver.joined(D, 2)) == ["WriteRecordEffect"]


def test_join_response_from_a_disconnected_store_is_ignored(driver: Driver) -> None:
    driver.up(D)
    driver.lost(C)
    driver.lost(D)
    assert driver.joined(D, 1) == []


def test_confirmations_from_an_abandoned_ensemble_change_are_discarded() -> None:
    driver = Driver(options=REDUCED, tail=TAIL)
    driver.up(D)
    driver.lost(C)
    driver.joined(D, 1)
    driver.stored(D, TAIL[0])
    assert range_of(driver.lost(D)) == Range(11, (A, B)), "there is no spare any more"
    driver.settled()
    assert driver.stored(D, TAIL[2]) == []
    driver.stored(A, OWN)
    assert driver.stored(B, OWN) == [FramesCommittedEffect(14)]


@pytest.mark.guarantee("G11")
def test_commits_wait_for_a_newly_joined_store_unless_that_store_is_lost() -> None:
    driver = Driver(A, B, options=REDUCED)
    driver.up(C)
    frames = [driver.propose(), driver.propose()]
    driver.everybody_stored(frames[0])
    driver.joined(C, 1)
    assert driver.everybody_stored(frames[1]) == [], "C is needed from now on, or it would never catch up"
    assert driver.lost(C) == [FramesCommittedEffect(12)]
    assert driver.stored(C, frames[1]) == []


def test_loss_of_a_remaining_replica_abandons_the_ensemble_change() -> None:
    driver = Driver(tail=TAIL)
    driver.up(D)
    driver.lost(C)
    assert driver.lost(B) == [], "with two replicas unreachable, the writer may be isolated"
    assert driver.joined(D, 1) == []
    driver.up(B)
    assert asks_join(driver.fenced(B)) == [(D.key, 2)]


def test_loss_of_the_departing_replica_does_not_affect_the_ensemble_change() -> None:
    driver = Driver()
    driver.up(D)
    assert kinds(driver.told(FramesRefusedEvent(C.key, EPOCH, Code.FULL, "no room"))) == ["SendJoinEffect"]
    assert driver.lost(C) == []
    assert range_of(driver.joined(D, 1)) == Range(11, (A, B, D))


@pytest.mark.guarantee("G1")
def test_ensemble_change_already_sent_to_the_register_takes_effect_even_if_the_new_replica_is_lost(driver: Driver) -> None:
    driver.up(D)
    driver.lost(C)
    driver.joined(D, 1)
    assert driver.lost(D) == []
    driver.up(E)
    assert asks_join(driver.settled()) == [(E.key, 2)]
    assert driver.log.members == (A, B, D)


def test_store_that_joins_too_slowly_is_dropped() -> None:
    """Otherwise the writer would have to keep all frames since the join indefinitely."""
    driver = Driver(A, B, options=REDUCED)
    driver.up(C)
    for _ in range(LIMITS.join_frames_max + 1):
        driver.everybody_stored(driver.propose())
    assert driver.joined(C, 1) == []
    (asked,) = driver.tick(0)
    assert (asked.store, asked.number, asked.first) == (C.key, 2, driver.log.committed + 1)


@pytest.mark.guarantee("G11")
def test_store_that_does_not_join_in_time_is_replaced_by_another_spare(driver: Driver) -> None:
    driver.tick(0)
    driver.up(D)
    driver.up(E)
    assert asks_join(driver.lost(C)) == [(D.key, 1)]
    assert driver.tick(LIMITS.member_lag_ms - 1) == []
    assert asks_join(driver.tick(LIMITS.member_lag_ms)) == [(E.key, 2)]


def test_only_one_ensemble_change_runs_at_a_time() -> None:
    driver = Driver(A, B, options=REDUCED)
    assert asks_join(driver.up(C)) == [(C.key, 1)]
    assert driver.up(D) == []
    assert driver.log.spares == [C.name, D.name]
    driver.joined(C, 1)
    driver.settled()
    assert driver.log.spares == [D.name]


def test_removed_replica_gets_no_more_frames(driver: Driver) -> None:
    driver.up(D)
    driver.told(FramesRefusedEvent(C.key, EPOCH, Code.FULL, "no room"))
    driver.joined(D, 1)
    driver.settled()
    (sent,) = driver.told(PayloadProposedEvent(pack_records([]), 1))
    assert sent.stores == keys(A, B, D)
    assert driver.stored(C, sent.frames[0]) == []


# ---------------------------------------------------------------------- when a replica is replaced


def test_replica_that_never_connected_is_replaced_after_a_grace_period() -> None:
    driver = Driver(fenced=False)
    for member in (A, B, D):
        driver.up(member)
    for member in (A, B):
        assert driver.fenced(member) == []
    assert driver.tick(LATE_MS - 1) == []
    assert asks_join(driver.tick(LATE_MS)) == [(D.key, 1)]


@pytest.mark.parametrize("restarted", [damaged(C), emptied(C)], ids=["damaged", "emptied"])
def test_restarted_store_with_a_new_identity_replaces_its_lost_replica_at_once(driver: Driver, restarted: Replica) -> None:
    driver.lost(C)
    assert driver.up(restarted) == [SendJoinEffect(restarted.key, 1, 11, LAST_CRC, [])]


def test_replica_that_reports_a_full_disk_in_the_current_epoch_is_replaced(driver: Driver) -> None:
    driver.up(D)
    assert driver.told(FramesRefusedEvent(A.key, EPOCH - 1, Code.DEPOSED, "old")) == []
    assert asks_join(driver.told(FramesRefusedEvent(A.key, EPOCH, Code.FULL, "no room"))) == [(D.key, 1)]


def test_writer_waits_for_a_replica_with_a_full_disk_if_there_is_no_spare(driver: Driver) -> None:
    assert driver.told(FramesRefusedEvent(A.key, EPOCH, Code.FULL, "no room")) == []
    assert driver.log.members == ABC


def test_full_store_is_tried_again_after_it_reconnects(driver: Driver) -> None:
    driver.told(FramesRefusedEvent(A.key, EPOCH, Code.FULL, "no room"))
    driver.lost(A)
    assert driver.up(A) == [SendFenceEffect(A.key, EPOCH)]
    assert driver.fenced(A) == []
    assert driver.log.missing == []


def test_lagging_replica_is_replaced_after_the_lag_limit(driver: Driver) -> None:
    driver.up(D)
    frame = driver.propose()
    driver.everybody_stored(frame, A, B)
    assert driver.tick(100) == []
    assert driver.tick(100 + LIMITS.member_lag_ms - 1) == []
    assert asks_join(driver.tick(100 + LIMITS.member_lag_ms)) == [(D.key, 1)]
    assert range_of(driver.joined(D, 1)) == Range(11, (A, B, D))


def test_replica_with_a_slow_disk_is_replaced_only_by_a_fast_store(driver: Driver) -> None:
    driver.up(D)
    assert driver.told(SlowDisksEvent(frozenset(keys(A, D)))) == []
    assert asks_join(driver.up(E)) == [(E.key, 1)]
    assert range_of(driver.joined(E, 1)) == Range(11, (B, C, E))
    assert [effect.sources for effect in driver.settled()] == [keys(B, C, A)]


def test_stalled_replica_is_replaced_first_and_even_by_a_store_with_a_slow_disk(driver: Driver) -> None:
    driver.up(D)
    driver.told(SlowDisksEvent(frozenset(keys(A, D))))
    driver.everybody_stored(driver.propose(), A, B)
    driver.tick(100)
    assert asks_join(driver.tick(100 + LIMITS.member_lag_ms)) == [(D.key, 1)]
    assert range_of(driver.joined(D, 1)) == Range(11, (A, B, D))


def test_lagging_replica_that_catches_up_in_time_is_kept(driver: Driver) -> None:
    driver.up(D)
    frame = driver.propose()
    driver.everybody_stored(frame, A, B)
    driver.tick(100)
    driver.stored(C, frame)
    driver.tick(500)
    driver.everybody_stored(driver.propose(), A, B)
    assert driver.tick(100 + LIMITS.member_lag_ms) == []


@pytest.mark.guarantee("G1")
def test_frozen_replica_stays_until_a_spare_is_available_if_all_copies_are_required(driver: Driver) -> None:
    driver.everybody_stored(driver.propose(), A, B)
    driver.tick(100)
    assert driver.tick(100 + LIMITS.member_lag_ms) == []
    assert asks_join(driver.up(D)) == [(D.key, 1)]


@pytest.mark.guarantee("G1")
def test_frozen_replica_leaves_without_a_spare_if_min_copies_allows_it() -> None:
    driver = Driver(options=REDUCED)
    driver.everybody_stored(driver.propose(), A, B)
    driver.tick(100)
    assert driver.tick(99 + LIMITS.member_lag_ms) == []
    assert range_of(driver.tick(100 + LIMITS.member_lag_ms)) == Range(11, (A, B))
    assert driver.log.committed == 10, "the register has not confirmed the change yet"
    effects = driver.settled()
    assert (effects[0], driver.log.copies, asks_join(effects)) == (FramesCommittedEffect(11), 2, [])


def test_replica_that_is_merely_slow_does_not_reduce_the_copies() -> None:
    driver = Driver(options=REDUCED)
    assert driver.told(SlowDisksEvent(frozenset(keys(C)))) == []
    for now_ms in range(0, 60_000, 500):
        frame = driver.propose()
        driver.everybody_stored(frame, A, B)
        assert driver.tick(now_ms) == []
        driver.stored(C, frame)


def run_with_frozen(driver: Driver, frozen: set[str], from_ms: int, to_ms: int) -> None:
    """Propose a frame on each tick. The register and all stores but the frozen ones respond at once."""
    log = driver.log
    for now_ms in range(from_ms, to_ms, 100):
        if log.has_room:
            driver.propose()
        effects = driver.tick(now_ms)
        for store in set(log.connected) - frozen:
            effects += driver.told(FramesStoredEvent(store, EPOCH, log.last_index, head(driver.frames[-1]).header_crc))
            effects += log.go_on()
        for effect in effects:
            if isinstance(effect, WriteRecordEffect):
                effects += driver.settled(log.version + 1)
            elif isinstance(effect, SendJoinEffect) and effect.store not in frozen:
                held = answer(driver.frames[: effect.first - 1], base=effect.first)
                effects += driver.told(JoinedEvent(effect.store, effect.number, held))


@pytest.mark.parametrize("seed", range(40))
def test_commits_continue_while_min_copies_stores_respond(seed: int) -> None:
    """A minority of the replicas freezes or is lost, and any of the spare stores are frozen. Then the frozen ones thaw."""
    rng = random.Random(seed)
    stores = [A._replace(name=f"store-{k}", store=f"uuid-{k}") for k in range(10)]
    copies = rng.choice((3, 5))
    replicas, spares = stores[:copies], stores[copies : copies + rng.randrange(6)]
    failing = rng.sample(replicas, rng.randint(1, copies // 2))
    lost = [one for one in failing if rng.random() < 0.3]
    frozen = set(keys(*failing, *(one for one in spares if rng.random() < 0.85)))
    responding = set(keys(*replicas, *spares)) - frozen
    options = ReplicationOptions(copies, rng.randint(2, min(copies, len(responding))), tuple(one.name for one in stores))
    driver = Driver(*replicas, options=options)
    for store in spares:
        driver.up(store)
    for store in lost:
        for effect in driver.lost(store):
            if isinstance(effect, WriteRecordEffect):
                driver.settled(driver.log.version + 1)
    run_with_frozen(driver, frozen, 0, 12_000)
    assert driver.log.committed == driver.log.last_index
    assert set(keys(*driver.log.members)) <= responding
    assert len(driver.log.members) >= options.min_copies
    run_with_frozen(driver, set(), 12_000, 18_000)
    assert len(driver.log.members) == min(copies, copies + len(spares) - len(lost))


def test_replica_that_does_not_respond_to_the_fence_counts_as_lagging(driver: Driver) -> None:
    driver.up(D)
    driver.lost(C)
    driver.lost(D)
    driver.up(C)
    assert driver.tick(100) == []
    driver.up(D)
    assert asks_join(driver.tick(100 + LIMITS.member_lag_ms)) == [(D.key, 2)]


@pytest.mark.parametrize(("later_ms", "joins"), [(LIMITS.member_grace_ms - 1, [(D.key, 1)]), (LIMITS.member_grace_ms, [])])
def test_store_is_marked_slow_only_for_a_limited_time(driver: Driver, later_ms: int, joins: list[tuple[str, int]]) -> None:
    driver.lost(C)
    driver.up(C)
    driver.tick(0)
    driver.tick(LIMITS.member_lag_ms)
    driver.fenced(C)
    driver.tick(LIMITS.member_lag_ms + later_ms)
    assert asks_join(driver.up(D)) == joins


def test_log_writer_needs_timer_ticks_only_while_a_timeout_is_pending(driver: Driver) -> None:
    log = driver.log
    assert log.is_at_rest
    frame = driver.propose()
    assert not log.is_at_rest, "detecting an unresponsive replica needs ticks"
    driver.everybody_stored(frame)
    assert log.is_at_rest
    driver.lost(C)
    assert not log.is_at_rest, "a replica is missing"
    driver.up(D)
    assert not log.is_at_rest, "a store that joins may take too long"


def test_two_replicas_that_lag_together_are_not_marked_slow(driver: Driver) -> None:
    driver.up(D)
    driver.stored(A, driver.propose())
    for now_ms in range(0, 20_000, 50):
        assert driver.tick(now_ms) == []


def test_partition_waits_for_a_lost_replica_if_there_is_no_spare(driver: Driver) -> None:
    assert driver.lost(C) == []
    assert driver.tick(10 * LATE_MS) == []
    assert driver.log.missing == [C.name]


def test_writer_that_cannot_reach_most_of_its_replicas_does_not_replace_them_with_spares(driver: Driver) -> None:
    driver.up(D)
    driver.up(E)
    assert asks_join(driver.lost(C)) == [(D.key, 1)]
    assert driver.lost(B) == []
    for now_ms in range(0, 20_000, 100):
        assert driver.tick(now_ms) == []
    assert driver.lost(A) == []
    driver.up(A)
    assert driver.fenced(A) == [], "two replicas are still unreachable"
    driver.up(B)
    assert asks_join(driver.fenced(B)) == [(D.key, 2)]


def test_shrinking_the_ensemble_sends_no_join_request_to_any_store() -> None:
    driver = Driver(options=REDUCED)
    assert range_of(driver.lost(C)) == Range(11, (A, B))
    assert driver.log.copies == 3, "not declared yet"
    driver.settled()
    assert driver.log.copies == 2
    frame = driver.propose()
    assert driver.everybody_stored(frame, A, B) == [FramesCommittedEffect(11)]


@pytest.mark.guarantee("G1")
def test_smaller_ensemble_grows_back_when_a_store_becomes_available() -> None:
    driver = Driver(options=REDUCED)
    driver.lost(C)
    driver.settled()
    driver.everybody_stored(driver.propose())
    assert driver.settled(VERSION + 2) == [], "this settles the merge of the ranges on A and B"
    (asked,) = driver.up(C)
    assert (asked.store, asked.first, asked.intervals) == (C.key, 12, [])
    assert range_of(driver.joined(C, asked.number, driver.frames, base=12)) == Range(12, (A, B, C))
    (copy,) = driver.settled(VERSION + 3)
    assert driver.log.copies == 2, "C lacks what only A and B were sent"
    driver.log.handle(BackfillDoneEvent(copy.number, C.key, 1))
    driver.settled(VERSION + 4)
    assert driver.log.copies == 3


@pytest.mark.guarantee("G2", "G11")
def test_writer_restores_its_uncommitted_frames_after_all_replicas_lost_their_data() -> None:
    restarted = [damaged(member) for member in ABC]
    driver = Driver(fenced=False, tail=TAIL)
    effects = [effect for member in restarted for effect in driver.up(member)]
    assert asks_join(effects) == [(member.key, 1) for member in restarted]
    for member in restarted:
        driver.joined(member, 1, HISTORY, base=1)
    assert driver.everybody_stored(OWN, *restarted[:2]) == []
    assert range_of(driver.everybody_stored(OWN, restarted[2])) == Range(11, tuple(restarted))
    assert driver.settled()[0] == FramesCommittedEffect(14)


# ---------------------------------------------------------------------- backfills and range merges

LAST = (A, B, D)


def merging(*others: Replica, tail: Sequence[bytes] = (), bases: tuple[int, int, int] = (1, 1, 11)) -> tuple[Driver, list[Any]]:
    """Put frames 1 to 10 on A, B and C and the rest on A, B and D, and connect `others`. Also return the fences' effects."""
    driver = Driver(ranges=(Range(1, ABC), Range(11, LAST)), fenced=False, tail=tail)
    for member in others:
        driver.up(member)
    for member in LAST:
        driver.up(member)
    effects = [e for member, base in zip(LAST, bases, strict=True) for e in driver.fenced(member, base=base)]
    return driver, effects


def test_older_frames_are_backfilled_from_the_replicas_that_hold_them() -> None:
    _, effects = merging(C, E)
    (copy,) = effects
    assert isinstance(copy, Backfill)
    assert copy._replace(sources=()) == Backfill(1, D.key, 1, 10, ())
    assert set(copy.sources) == set(keys(A, B, C))


@pytest.mark.guarantee("G2")
def test_backfill_prefers_stores_whose_log_was_not_truncated() -> None:
    driver = Driver(ranges=(Range(1, ABC), Range(11, (D, E, B))), fenced=False)
    for member in (damaged(A), D, E, B):
        driver.up(member)
    effects = [e for member, base in zip((D, E, B), (11, 11, 1), strict=True) for e in driver.fenced(member, base=base)]
    (copy,) = effects
    assert copy.sources == (B.key, damaged(A).key)


def test_frame_ranges_merge_when_every_replica_holds_the_older_range() -> None:
    driver, _ = merging()
    assert driver.log.whole == list(keys(A, B))
    (asked,) = driver.told(BackfillDoneEvent(1, D.key, 1))
    assert asked == WriteRecordEffect(VERSION, driver.record._replace(ranges=(Range(1, LAST),)))
    assert driver.settled() == []
    assert driver.log.record.ranges == (Range(1, LAST),)
    assert driver.log.whole == list(keys(A, B, D))


def test_incomplete_backfill_is_retried_without_merging_frame_ranges() -> None:
    driver, _ = merging()
    (copy,) = driver.told(BackfillDoneEvent(1, D.key, 6))
    assert (copy.store, copy.first, copy.last) == (D.key, 1, 5)


@pytest.mark.guarantee("G2")
def test_a_replica_with_a_hole_is_backfilled_although_the_ensemble_has_not_changed() -> None:
    """Not all damage raises a store's incarnation."""
    driver = Driver()
    driver.lost(C)
    driver.up(C)
    assert driver.fenced(C, base=7) == [Backfill(1, C.key, 1, 6, keys(A, B))]
    assert driver.told(BackfillDoneEvent(1, C.key, 4)) == [Backfill(2, C.key, 1, 3, keys(A, B))]
    assert driver.told(BackfillDoneEvent(2, C.key, 1)) == []
    assert driver.log.whole == list(keys(A, B, C))
    assert driver.log.is_at_rest


def test_one_replica_is_backfilled_at_a_time() -> None:
    driver, effects = merging(bases=(1, 11, 11))
    (copy,) = effects
    assert copy.store == B.key
    (copy,) = driver.told(BackfillDoneEvent(1, B.key, 1))
    assert copy.store == D.key


@pytest.mark.guarantee("G2")
def test_completion_of_an_abandoned_backfill_is_ignored() -> None:
    """The store was lost in between and may hold less after a new join, so a merge would credit it with frames it lacks."""
    driver, _ = merging()
    driver.lost(D)
    assert driver.told(BackfillDoneEvent(1, D.key, 1)) == []
    driver.up(D)
    assert kinds(driver.fenced(D, base=11)) == ["Backfill"]
    assert driver.told(BackfillDoneEvent(2, B.key, 1)) == [], "another store's backfill is running"
    assert driver.told(BackfillDoneEvent(1, D.key, 1)) == [], "this completes the first backfill, not the second"


def test_no_backfill_starts_before_the_recovered_frames_are_committed() -> None:
    driver, effects = merging(tail=TAIL)
    assert kinds(effects) == ["SendFrames"] * 3
    assert kinds(driver.everybody_stored(OWN) + driver.tick(0)) == ["FramesCommittedEffect", "Backfill"]


def test_no_backfill_starts_while_the_first_replica_of_the_ensemble_is_disconnected() -> None:
    driver, _ = merging()
    driver.lost(D)
    driver.up(D)
    driver.lost(A)
    assert kinds(driver.fenced(D, base=11)) == []


def test_no_backfill_starts_while_no_store_has_the_older_frames() -> None:
    driver = Driver(ranges=(Range(1, ABC), Range(11, (D, E))), options=ReplicationOptions(2, 2, STRICT.order), fenced=False)
    for member in (D, E):
        driver.up(member)
        assert driver.fenced(member, base=11) == []
    (copy,) = driver.up(damaged(C))
    assert copy == Backfill(1, D.key, 1, 10, (damaged(C).key,)), "a damaged store is still a valid source"


def test_frame_ranges_merge_pairwise_starting_with_the_newest() -> None:
    driver = Driver(ranges=(Range(1, ABC), Range(5, ABC), Range(11, ABC)), fenced=False)
    for member in ABC:
        driver.up(member)
    effects = [effect for member in ABC for effect in driver.fenced(member)]
    (asked,) = effects
    assert asked.record.ranges == (Range(1, ABC), Range(5, ABC))
    (asked,) = driver.settled()
    assert (asked.version, asked.record.ranges) == (VERSION + 1, (Range(1, ABC),))


def test_ensemble_change_waits_for_a_pending_merge_of_frame_ranges() -> None:
    driver, _ = merging()
    driver.told(BackfillDoneEvent(1, D.key, 1))
    driver.up(E)
    assert driver.lost(B) == []
    assert asks_join(driver.settled()) == [(E.key, 1)]


# ---------------------------------------------------------------------- what a new replica holds when it is declared


@pytest.mark.guarantee("G2")
def test_store_becomes_a_replica_only_when_it_has_all_frames_committed_since_it_joined() -> None:
    """Otherwise ranges would merge over frames that the store lacks, and a takeover from that store alone would lose them."""
    driver = Driver(A, B, options=REDUCED)
    driver.up(C)
    frames = [driver.propose(), driver.propose()]
    driver.everybody_stored(frames[1])
    assert driver.log.committed == 12
    assert kinds(driver.joined(C, 1)) == ["SendFrames"]
    assert kinds(driver.stored(C, frames[0])) == []
    assert range_of(driver.stored(C, frames[1])) == Range(13, (A, B, C))


@pytest.mark.guarantee("G2")
def test_frame_ranges_never_merge_while_a_replica_lacks_some_of_their_frames() -> None:
    driver = Driver(A, B, options=REDUCED)
    driver.up(C)
    frames = [driver.propose(), driver.propose()]
    driver.everybody_stored(frames[1])
    effects = driver.joined(C, 1, base=1)
    if "WriteRecordEffect" in kinds(effects):
        assert kinds(driver.settled()) == [], "frames 11 and 12 are not on C's disk"


# ---------------------------------------------------------------------- one process, one epoch


@pytest.mark.parametrize("code", [Code.DEPOSED, Code.NOT_CHAINED])
@pytest.mark.guarantee("G9")
def test_refused_append_stops_the_writer(driver: Driver, code: Code) -> None:
    (ended,) = driver.told(FramesRefusedEvent(A.key, EPOCH, code, "epoch 5 does"))
    assert ended == WriterStoppedEffect(f"{A.key} refuses epoch 4: epoch 5 does")


@pytest.mark.guarantee("G9")
def test_failed_compare_and_set_stops_the_writer() -> None:
    driver, frame = shrinking()
    driver.everybody_stored(frame, B, C)
    assert driver.told(RecordWriteResultEvent(9, "the record is another writer's")) == [
        WriterStoppedEffect("the record is another writer's")
    ]
    assert driver.log.committed == 10


@pytest.mark.guarantee("G9")
def test_failed_compare_and_set_of_a_merge_stops_the_writer() -> None:
    driver, _ = merging()
    driver.told(BackfillDoneEvent(1, D.key, 1))
    assert kinds(driver.told(RecordWriteResultEvent(9, "another writer's"))) == ["WriterStoppedEffect"]


def test_partition_record_that_arrives_after_the_writer_has_started_is_ignored(driver: Driver) -> None:
    assert driver.told(RecordReadEvent(1, None)) == []


# ---------------------------------------------------------------------- the tail first


def test_recovered_frames_are_committed_unchanged_before_the_partition_opens() -> None:
    driver = Driver(tail=TAIL, fenced=False)
    assert (driver.log.open_at, driver.log.committed, driver.log.last_index, driver.log.has_room) == (14, 10, 14, False)
    driver.up(A)
    assert driver.fenced(A, [*HISTORY, TAIL[0]]) == [SendFrames((A.key,), TAKEN[1:])], "including the epochs"
    for member in (B, C):
        driver.up(member)
        driver.fenced(member)
    assert driver.everybody_stored(TAIL[2]) == [], "another store may hold a newer frame at this index"
    assert driver.everybody_stored(OWN) == [FramesCommittedEffect(14)]
    assert driver.log.committed >= driver.log.open_at
    assert head(driver.propose()).prev_crc == head(OWN).header_crc


def test_recovered_frames_are_not_resent_to_a_replica_that_has_them_all() -> None:
    driver = Driver(tail=TAIL, fenced=False)
    for member in ABC:
        driver.up(member)
    effects = [effect for member in ABC for effect in driver.fenced(member, [*HISTORY, *TAKEN])]
    assert effects == [FramesCommittedEffect(14)]


# ---------------------------------------------------------------------- announcing commits


def test_idle_writer_sends_one_empty_frame_to_tell_the_stores_of_the_last_commit(driver: Driver) -> None:
    driver.everybody_stored(driver.propose())
    (sent,) = driver.told(IdleEvent())
    header = head(sent.frames[0])
    assert (header.count, header.committed_upto) == (0, 11)
    assert driver.told(IdleEvent()) == [], "the announcement is in flight"
    driver.everybody_stored(sent.frames[0])
    assert driver.told(IdleEvent()) == [], "an empty frame needs no announcement"


def test_new_epoch_writes_a_first_frame_even_if_no_client_writes(driver: Driver) -> None:
    (sent,) = driver.told(IdleEvent())
    assert head(sent.frames[0]).epoch == EPOCH


def test_idle_writer_announces_nothing_while_a_frame_is_in_flight(driver: Driver) -> None:
    first, second = driver.propose(), driver.propose()
    driver.everybody_stored(first)
    assert driver.told(IdleEvent()) == [], "frame 11 is committed and not announced, but frame 12 is in flight"
    driver.everybody_stored(second)
    (sent,) = driver.told(IdleEvent())
    assert head(sent.frames[0]).committed_upto == 12


def test_only_replicas_with_the_whole_log_may_be_queried_for_sessions() -> None:
    driver = Driver(A, B, options=REDUCED)
    driver.up(C)
    driver.joined(C, 1, base=1)
    assert driver.log.whole == list(keys(A, B)), "C is not a replica yet"
    driver.settled()
    assert driver.log.whole == list(keys(A, B, C))
    driver.lost(A)
    assert driver.log.whole == list(keys(B, C))


@pytest.mark.guarantee("G8")
def test_connected_but_unresponsive_replica_is_reported() -> None:
    driver = Driver()
    driver.told(WriterTickEvent(0))
    frame = driver.propose()
    driver.everybody_stored(frame, A, B)
    assert driver.log.holding_up == []
    driver.told(WriterTickEvent(LIMITS.member_lag_ms + 1))
    assert driver.log.holding_up == [C.name]
    driver.everybody_stored(frame, C)
    driver.told(WriterTickEvent(LIMITS.member_lag_ms + 2))
    assert driver.log.holding_up == []


@pytest.mark.guarantee("G2")
def test_backfill_result_is_ignored_if_its_store_has_left_and_rejoined() -> None:
    """The new join may have truncated the backfilled frames, and a merge would still credit the store with them."""
    driver, (copy,) = merging()
    frame = driver.propose()
    driver.everybody_stored(frame, A, B)
    driver.up(E)
    driver.tick(0)
    assert asks_join(driver.tick(LIMITS.member_lag_ms)) == [(E.key, 1)], "D is slow"
    driver.joined(E, 1)
    driver.settled()
    driver.everybody_stored(frame, E)
    assert asks_join(driver.lost(A)) == [(D.key, 2)]
    driver.joined(D, 2, driver.frames, base=12)
    driver.settled(VERSION + 2)
    assert D in driver.log.members
    assert driver.told(BackfillDoneEvent(copy.number, D.key, 1)) == []


@pytest.mark.guarantee("G1")
def test_writer_reports_the_number_of_machines_that_hold_each_message() -> None:
    driver = Driver(fenced=False)
    for member, machine in ((A, "one"), (B, "one"), (C, "two"), (D, "three")):
        driver.told(StoreUpEvent(member, machine))
    assert (driver.log.copies, driver.log.machines) == (3, 2)


# ---------------------------------------------------------------------- moves and releases


def test_the_source_of_a_move_leaves_after_the_backfill_and_is_released_once_no_range_names_it(driver: Driver) -> None:
    def releases() -> list[tuple[str, int]]:
        return [ask for store in (A, B, C, D) for ask in asks_join(driver.told(ReleaseOrderedEvent(store.name)))]

    driver.up(D)
    assert asks_join(driver.told(MoveOrderedEvent(A.name, D.name))) == [(D.key, 1)]
    assert releases() == []
    assert range_of(driver.joined(D, 1)) == Range(11, (A, B, C, D))
    assert kinds(driver.settled()) == ["Backfill"]
    assert releases() == []
    assert range_of(driver.told(BackfillDoneEvent(1, D.key, 1))) == Range(11, (B, C, D))
    assert range_of(driver.settled()) == Range(1, (B, C, D))
    assert releases() == []
    driver.settled()
    assert releases() == [(A.key, 3)]


@pytest.mark.parametrize("lost", [A, B, D])
def test_a_move_ends_with_the_other_three_stores_if_one_is_lost(driver: Driver, lost: Replica) -> None:
    driver.up(D)
    driver.told(MoveOrderedEvent(A.name, D.name))
    driver.joined(D, 1)
    driver.settled()
    assert {*range_of(driver.lost(lost)).members} == {A, B, C, D} - {lost}


def test_a_new_writer_keeps_the_whole_replicas_of_an_unfinished_move() -> None:
    driver = Driver(ranges=(Range(1, (B, C, D)), Range(11, (B, C, D, A))), fenced=False)
    for store in (A, B, C, D):
        driver.up(store)
    effects = [effect for store in (A, B, C, D) for effect in driver.fenced(store, base=11 if store == A else 1)]
    assert range_of(effects).members == (B, C, D)
