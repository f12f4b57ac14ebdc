"""The takeover of an existing partition, rule by rule."""

from collections.abc import Sequence
from typing import Any

import pytest

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.frames import encode_frame
from trilogue.actors.protocol.replication.ensemble import ReplicationOptions
from trilogue.actors.protocol.replication.partition_record import PartitionRecord, Range, Replica
from trilogue.actors.protocol.replication.takeover import (
    FenceRefusedEvent,
    Fetch,
    FramesFetchedEvent,
    HeartbeatReportEvent,
    NoRecordEffect,
    QueryHeartbeatEffect,
    ReadRecord,
    RecordReadEvent,
    Takeover,
    TookOverEffect,
)
from trilogue.actors.protocol.replication.writer_events import (
    Backfill,
    BackfillDoneEvent,
    FencedEvent,
    RecordWriteResultEvent,
    SendFenceEffect,
    StoreLostEvent,
    StoreUpEvent,
    WriteRecordEffect,
    WriterStoppedEffect,
    WriterTickEvent,
)
from trilogue.wire import FenceResponse
from writer_harness import LIMITS, LOG_ID, PARTITION, A, B, C, D, answer, chain, damaged, emptied, head

pytestmark = pytest.mark.quick

ABC = (A, B, C)
SILENT_MS, WAIT_MS = LIMITS.writer_silent_ms, LIMITS.fence_wait_ms
VERSION = 9
RECORD = PartitionRecord(4, "the writer before", "h:9", (Range(1, ABC),))
LOG = chain(1, 1, 2, 4)


class Attempt:
    """Drives the takeover of a partition whose last writer had epoch 4, in a process that has been running for a while."""

    def __init__(self, record: PartitionRecord = RECORD) -> None:
        self.record = record
        options = ReplicationOptions(3, 3, tuple(member.name for member in (A, B, C, D)))
        self.machine = Takeover(
            log_id=LOG_ID, partition=PARTITION, writer="writer", address="h:1", options=options, limits=LIMITS
        )  # fmt: skip
        self.now_ms = 0
        self.ticked(10_000)
        assert self.machine.begin() == [ReadRecord()]

    def up(self, *members: Replica) -> list[Any]:
        return [effect for member in members for effect in self.machine.handle(StoreUpEvent(member))]

    def lost(self, member: Replica) -> list[Any]:
        return self.machine.handle(StoreLostEvent(member.key))

    def read(self) -> list[Any]:
        return self.machine.handle(RecordReadEvent(VERSION, self.record))

    def heard(self, member: Replica, silent_ms: int = -1, epoch: int = 4) -> list[Any]:
        return self.machine.handle(HeartbeatReportEvent(member.key, epoch, silent_ms))

    def ticked(self, more_ms: int) -> list[Any]:
        self.now_ms += more_ms
        return self.machine.handle(WriterTickEvent(self.now_ms))

    def claimed(self, *members: Replica) -> list[Any]:
        """Report the old writer as lost on all connected replicas, and let the claim in the register succeed."""
        self.up(*members)
        self.read()
        effects: list[Any] = [effect for member in members for effect in self.heard(member)]
        if not effects:
            effects = self.ticked(SILENT_MS)
        assert any(isinstance(effect, WriteRecordEffect) for effect in effects)
        return self.machine.handle(RecordWriteResultEvent(VERSION + 1))

    def fenced(self, member: Replica, frames: Sequence[bytes] = LOG, committed_upto: int = 0, **more: Any) -> list[Any]:
        return self.machine.handle(FencedEvent(member.key, answer(frames, committed_upto, **more)))


def took_over(effects: list[Any]) -> TookOverEffect:
    (taken,) = effects
    assert isinstance(taken, TookOverEffect)
    return taken


def ended(effects: list[Any]) -> str:
    (end,) = effects
    assert isinstance(end, WriterStoppedEffect)
    return end.text


# ---------------------------------------------------------------------- preconditions


def test_the_first_writer_of_a_backup_has_an_epoch_that_shows_the_restore() -> None:
    epochs = []
    for writer in ("the writer before", "backup 0123"):
        attempt = Attempt(RECORD._replace(writer=writer))
        epochs.append(attempt.claimed(*ABC)[0].epoch)
    assert epochs == [5, 1 << 28]


def test_partition_without_a_record_is_reported_as_new() -> None:
    attempt = Attempt()
    attempt.up(*ABC)
    assert attempt.machine.handle(RecordReadEvent(0, None)) == [NoRecordEffect()]
    assert attempt.read() == []


def test_takeover_queries_the_latest_replicas_for_the_heartbeat_of_the_old_writer() -> None:
    attempt = Attempt(RECORD._replace(ranges=(Range(1, (B, C, D)), Range(3, ABC))))
    assert attempt.up(A, D) == [], "the record has not been read yet"
    assert attempt.read() == [QueryHeartbeatEffect(A.key)]
    assert attempt.up(B) == [QueryHeartbeatEffect(B.key)]
    assert attempt.machine.phase == "asking the stores whether its writer is gone"
    assert attempt.machine.waiting_for == [C.name]


@pytest.mark.guarantee("G9")
def test_new_epoch_exceeds_the_recorded_epoch_and_every_epoch_seen_by_the_stores() -> None:
    attempt = Attempt()
    attempt.up(*ABC)
    attempt.read()
    attempt.heard(A, epoch=4)
    attempt.heard(B, epoch=11)
    claim = PartitionRecord(12, "writer", "h:1", RECORD.ranges)
    assert attempt.heard(C, epoch=0) == [WriteRecordEffect(VERSION, claim)]
    assert attempt.machine.epoch == 12


def test_takeover_waits_for_every_reachable_store_before_claiming_the_partition() -> None:
    attempt = Attempt()
    attempt.up(*ABC)
    attempt.read()
    assert attempt.heard(A) == attempt.heard(B) == []
    assert attempt.lost(C) == []
    assert [type(effect) for effect in attempt.ticked(10)] == [WriteRecordEffect]


@pytest.mark.guarantee("G11")
def test_takeover_waits_one_heartbeat_timeout_for_an_unresponsive_replica() -> None:
    """A machine that loses power closes no connections, and must not delay the takeover until TCP times out."""
    attempt = Attempt()
    attempt.up(*ABC)
    attempt.read()
    assert attempt.heard(A) == attempt.heard(B) == []
    assert attempt.ticked(SILENT_MS - 1) == [QueryHeartbeatEffect(member.key) for member in ABC]
    assert [type(effect) for effect in attempt.ticked(1)] == [WriteRecordEffect]


@pytest.mark.parametrize(("machines", "claims"), [("abh", True), ("abc", False), ("hhh", False)])
@pytest.mark.guarantee("G11")
def test_takeover_does_not_wait_for_a_store_on_the_machine_of_the_dead_writer(machines: str, claims: bool) -> None:
    attempt = Attempt()
    for member, machine in zip(ABC, machines, strict=True):
        attempt.machine.handle(StoreUpEvent(member, machine))
    attempt.read()
    assert attempt.heard(A, SILENT_MS) == []
    assert [type(effect) for effect in attempt.heard(B, SILENT_MS)] == [WriteRecordEffect] * claims


def test_takeover_waits_a_limited_time_for_a_majority_of_replicas_to_connect() -> None:
    attempt = Attempt()
    attempt.up(A)
    attempt.read()
    assert attempt.heard(A) == []
    assert attempt.ticked(SILENT_MS - 1) == [QueryHeartbeatEffect(A.key)]
    (claim,) = attempt.ticked(1)
    assert isinstance(claim, WriteRecordEffect), "one certain replica is enough"


def test_writer_with_a_recent_heartbeat_at_one_store_is_not_replaced() -> None:
    attempt = Attempt()
    attempt.up(*ABC)
    attempt.read()
    effects = [*attempt.heard(A), *attempt.heard(B), *attempt.heard(C, silent_ms=SILENT_MS - 1)]
    assert effects == []
    assert attempt.ticked(2 * SILENT_MS) == [QueryHeartbeatEffect(member.key) for member in ABC]
    assert ended(attempt.ticked(1)) == "its writer is alive"
    assert attempt.machine.epoch == 0


@pytest.mark.parametrize("silent_ms", [-1, SILENT_MS, 10 * SILENT_MS])
@pytest.mark.guarantee("G11")
def test_writer_whose_heartbeat_expires_during_the_takeover_check_is_replaced(silent_ms: int) -> None:
    attempt = Attempt()
    attempt.up(*ABC)
    attempt.read()
    for member in ABC:
        attempt.heard(member, silent_ms=10)
    attempt.ticked(SILENT_MS)
    assert attempt.heard(A, silent_ms) == attempt.heard(B, silent_ms) == []
    assert isinstance(attempt.heard(C, silent_ms)[0], WriteRecordEffect)


def test_unfenced_store_cannot_block_a_takeover_by_reporting_a_recent_heartbeat() -> None:
    attempt = Attempt()
    attempt.up(A, B)
    attempt.read()
    attempt.heard(A, silent_ms=0, epoch=0)
    assert isinstance(attempt.heard(B, silent_ms=0, epoch=0)[0], WriteRecordEffect)


def test_heartbeat_report_of_a_lost_store_is_discarded() -> None:
    attempt = Attempt()
    attempt.up(*ABC)
    attempt.read()
    attempt.heard(A, silent_ms=0)
    attempt.lost(A)
    attempt.heard(B)
    assert isinstance(attempt.heard(C)[0], WriteRecordEffect)


def test_takeover_does_not_query_spare_stores_for_heartbeats() -> None:
    attempt = Attempt()
    attempt.up(D)
    assert attempt.read() == []
    assert attempt.ticked(10 * SILENT_MS) == []


def test_takeover_queries_a_replica_even_if_its_incarnation_has_increased() -> None:
    """It does not query a new store that merely has a replica's name."""
    attempt = Attempt()
    attempt.up(damaged(A), emptied(B))
    assert attempt.read() == [QueryHeartbeatEffect(damaged(A).key)]


# ---------------------------------------------------------------------- the claim, then the fences


def test_takeover_fences_the_latest_replicas_after_claiming_the_partition() -> None:
    attempt = Attempt(RECORD._replace(ranges=(Range(1, (B, C, D)), Range(3, ABC))))
    attempt.up(D)
    assert attempt.claimed(A, B) == [SendFenceEffect(A.key, 5), SendFenceEffect(B.key, 5)]
    assert attempt.up(D) == []
    assert attempt.up(C) == [SendFenceEffect(C.key, 5)]


def test_takeover_sends_no_request_while_its_claim_in_the_partition_record_is_pending() -> None:
    attempt = Attempt()
    attempt.up(A, B)
    attempt.read()
    attempt.heard(A)
    attempt.heard(B)
    assert attempt.up(C) == attempt.ticked(60_000) == attempt.heard(A) == attempt.fenced(A) == []
    assert attempt.machine.handle(RecordWriteResultEvent(VERSION + 1)) == [SendFenceEffect(member.key, 5) for member in ABC]


@pytest.mark.guarantee("G9")
def test_failed_compare_and_set_aborts_the_takeover() -> None:
    attempt = Attempt()
    attempt.up(A, B)
    attempt.read()
    attempt.heard(A)
    attempt.heard(B)
    assert ended(attempt.machine.handle(RecordWriteResultEvent(VERSION + 3, "another writer's"))) == "another writer's"


@pytest.mark.guarantee("G9")
def test_refused_fence_aborts_the_takeover() -> None:
    attempt = Attempt()
    attempt.claimed(*ABC)
    assert "epoch 7 was seen" in ended(attempt.machine.handle(FenceRefusedEvent(B.key, "epoch 7 was seen here")))


# ---------------------------------------------------------------------- the tail, chosen once

BASE = chain(1, 1)
LONGER = chain(1, before=BASE)
LATER = chain(3, before=BASE)


def test_takeover_waits_briefly_for_all_connected_replicas() -> None:
    attempt = Attempt()
    attempt.claimed(*ABC)
    assert attempt.fenced(A, BASE) == attempt.fenced(B, BASE) == []
    assert attempt.ticked(WAIT_MS - 1) == []
    assert attempt.ticked(1) == [Fetch(A.key, 1, 2)]


@pytest.mark.guarantee("G11")
def test_takeover_needs_a_fence_response_from_only_one_intact_replica() -> None:
    attempt = Attempt()
    attempt.claimed(B)
    assert attempt.fenced(B, BASE) == [Fetch(B.key, 1, 2)]
    assert took_over(attempt.machine.handle(FramesFetchedEvent(BASE))).log.open_at == 3, "with a first frame of its own"


@pytest.mark.parametrize(
    ("logs", "source"),
    [
        ((BASE, LONGER, BASE), B),
        ((LONGER, BASE, LATER), C),
        ((LATER, chain(2, 2, 2, before=BASE), BASE), A),
        (([], [], BASE), C),
    ],
    ids=["longer", "later epoch", "later epoch beats longer", "two are empty"],
)
@pytest.mark.guarantee("G2")
def test_log_with_the_highest_last_epoch_and_frame_index_is_chosen(logs: tuple[list[bytes], ...], source: Replica) -> None:
    attempt = Attempt()
    attempt.claimed(*ABC)
    effects = [effect for member, frames in zip(ABC, logs, strict=True) for effect in attempt.fenced(member, frames)]
    (fetch,) = effects
    assert fetch.store == source.key


def test_frames_that_a_replica_knows_to_be_committed_are_not_fetched() -> None:
    attempt = Attempt()
    attempt.claimed(*ABC)
    attempt.fenced(A, LOG, committed_upto=2)
    attempt.fenced(B, LOG[:3], committed_upto=1)
    assert attempt.fenced(C, LOG[:3], committed_upto=0) == [Fetch(A.key, 3, 4)]
    log = took_over(attempt.machine.handle(FramesFetchedEvent(LOG[2:]))).log
    assert (log.committed, log.last_index, log.open_at) == (2, 5, 5)


def test_takeover_fetches_no_frames_from_before_the_last_frame_range() -> None:
    attempt = Attempt(RECORD._replace(ranges=(Range(1, (B, C, D)), Range(4, ABC))))
    attempt.claimed(A)
    assert attempt.fenced(A, LOG, base=4) == [Fetch(A.key, 4, 4)]
    log = took_over(attempt.machine.handle(FramesFetchedEvent(LOG[3:]))).log
    assert (log.committed, log.last_index) == (3, 5)


def test_no_frames_are_recovered_if_the_last_frame_range_is_empty() -> None:
    attempt = Attempt(RECORD._replace(ranges=(Range(1, (B, C, D)), Range(5, ABC))))
    attempt.claimed(A)
    log = took_over(attempt.fenced(A, LOG, base=5)).log
    assert (log.committed, log.last_index) == (4, 4)
    assert head(log.propose(b"\x90", 0)).prev_crc == head(LOG[3]).header_crc


def test_empty_log_is_taken_over() -> None:
    attempt = Attempt()
    attempt.claimed(A)
    assert took_over(attempt.fenced(A, [])).log.open_at == 0


@pytest.mark.guarantee("G2")
def test_replica_whose_incarnation_has_increased_is_assumed_to_have_lost_data() -> None:
    attempt = Attempt()
    attempt.claimed(damaged(A), B)
    assert attempt.fenced(damaged(A), LONGER, certain=False) == []
    assert attempt.fenced(B, BASE) == [Fetch(B.key, 1, 2)]


@pytest.mark.guarantee("G2")
def test_takeover_waits_for_all_replicas_if_those_that_responded_may_have_lost_data() -> None:
    attempt = Attempt()
    attempt.claimed(damaged(A), damaged(B))
    assert attempt.fenced(damaged(A), LONGER, certain=False) == attempt.fenced(damaged(B), BASE, certain=False) == []
    assert attempt.ticked(60_000) == []
    assert attempt.up(damaged(C)) == [SendFenceEffect(damaged(C).key, 5)]
    assert attempt.fenced(damaged(C), LATER, certain=False) == [Fetch(damaged(C).key, 1, 3)]
    assert took_over(attempt.machine.handle(FramesFetchedEvent(LATER))).log.members == ABC, "until they rejoin"


@pytest.mark.guarantee("G2")
def test_replicas_with_possible_data_loss_backfill_each_other_before_a_log_is_chosen() -> None:
    a, b, c = (damaged(member) for member in ABC)
    log = chain(1, 2, 4, 4, 4)
    attempt = Attempt()
    attempt.claimed(a, b, c)
    attempt.fenced(a, log, committed_upto=1, certain=False, base=3)
    attempt.fenced(b, log, certain=False, base=5)
    fills = attempt.fenced(c, log[:3], certain=False)
    assert fills == [Backfill(1, a.key, 2, 2, (b.key, c.key)), Backfill(2, b.key, 2, 4, (a.key, c.key))]
    for number, store in enumerate((a, b), 1):
        assert attempt.machine.handle(BackfillDoneEvent(number, store.key, 2)) == [SendFenceEffect(store.key, 5)]
    attempt.fenced(b, log, certain=False, base=5)
    assert attempt.fenced(a, log[:4], committed_upto=1, certain=False) == [Fetch(a.key, 2, 4)], (
        "no store has b's missing frames"
    )


@pytest.mark.guarantee("G2")
def test_new_store_with_a_replicas_name_does_not_count_as_that_replica() -> None:
    """BookKeeper #4812: an empty directory under an old name must not be taken as proof that the replica held nothing."""
    attempt = Attempt()
    attempt.claimed(damaged(A), damaged(B))
    assert attempt.up(emptied(C)) == []
    attempt.fenced(damaged(A), BASE, certain=False)
    assert attempt.fenced(damaged(B), BASE, certain=False) == attempt.fenced(emptied(C), []) == []
    assert attempt.ticked(60_000) == []


def test_replica_that_may_have_lost_data_is_trusted_if_the_partition_record_lists_its_current_incarnation() -> None:
    """The partition's creator accepted this replica along with all others, and the record names this incarnation."""
    attempt = Attempt(RECORD._replace(ranges=(Range(1, (damaged(A), B, C)),)))
    attempt.claimed(damaged(A))
    assert attempt.fenced(damaged(A), BASE, certain=False) == [Fetch(damaged(A).key, 1, 2)]


@pytest.mark.guarantee("G9")
def test_log_to_recover_is_chosen_only_once() -> None:
    attempt = Attempt()
    attempt.claimed(A, B)
    attempt.fenced(A, BASE)
    assert attempt.ticked(WAIT_MS) == [Fetch(A.key, 1, 2)]
    assert attempt.fenced(B, LATER) == attempt.up(C) == attempt.fenced(C, LATER) == attempt.ticked(60_000) == []
    taken = took_over(attempt.machine.handle(FramesFetchedEvent(BASE)))
    assert taken.log.last_index == 3
    assert set(taken.answers) == {A.key}
    assert not attempt.machine.has_fenced(B.key), "it is fenced again, by the log writer"


@pytest.mark.guarantee("G8")
def test_log_that_ends_before_a_committed_frame_is_reported_as_data_loss() -> None:
    attempt = Attempt()
    attempt.claimed(A)
    text = ended(attempt.machine.handle(FencedEvent(A.key, FenceResponse(5, True, 1, answer(BASE).tail))))
    assert "proof of loss" in text
    assert "trilogue verify" in text


@pytest.mark.guarantee("G8")
def test_log_that_ends_before_the_last_frame_range_is_reported_as_data_loss() -> None:
    attempt = Attempt(RECORD._replace(ranges=(Range(1, ABC), Range(4, ABC))))
    attempt.claimed(A)
    assert "proof of loss" in ended(attempt.fenced(A, BASE))


# ---------------------------------------------------------------------- reading the tail


def fetching() -> Attempt:
    """Return an attempt that is fetching frames 2 to 4 from A, which holds LOG and knows that frame 1 is committed."""
    attempt = Attempt()
    attempt.claimed(A)
    assert attempt.fenced(A, LOG, committed_upto=1) == [Fetch(A.key, 2, 4)]
    return attempt


def test_end_of_the_log_is_fetched_page_by_page() -> None:
    attempt = fetching()
    assert attempt.machine.handle(FramesFetchedEvent(LOG[1:2])) == [Fetch(A.key, 3, 4)]
    assert attempt.machine.handle(FramesFetchedEvent(LOG[2:3])) == [Fetch(A.key, 4, 4)]
    assert took_over(attempt.machine.handle(FramesFetchedEvent(LOG[3:]))).log.last_index == 5


def foreign(**other: int) -> bytes:
    """Return the expected first frame, but from another log or partition."""
    fields = {"log_id": LOG_ID, "partition": PARTITION, **other}
    prev_crc = head(LOG[0]).header_crc
    frame, _ = encode_frame(epoch=1, index=2, prev_crc=prev_crc, count=0, committed_upto=0, payload=b"\x90", **fields)
    return frame


@pytest.mark.parametrize(
    "frames",
    [
        LOG[2:], LOG[:1], [LOG[1], LOG[3]], [LOG[1], LOG[1]], [*LOG[1:3], chain(4, 4, 4, 4, salt=b"other")[3]],
        chain(1, 1, salt=b"other")[1:], [LOG[1][:-8]], [b"junk"], [foreign(log_id=8)], [foreign(partition=4)],
    ],
    ids=["hole", "before", "gap", "twice", "page", "chain", "cut", "junk", "log", "partition"],
)  # fmt: skip
def test_fetched_frames_are_refused_if_they_were_not_requested_or_break_the_crc_chain(frames: list[bytes]) -> None:
    with pytest.raises(ProtocolError):
        fetching().machine.handle(FramesFetchedEvent(frames))


def test_pages_that_do_not_chain_to_each_other_are_refused() -> None:
    attempt = fetching()
    attempt.machine.handle(FramesFetchedEvent(LOG[1:2]))
    with pytest.raises(ProtocolError):
        attempt.machine.handle(FramesFetchedEvent(chain(1, 1, 2, salt=b"other")[2:]))


@pytest.mark.guarantee("G9")
def test_fetched_frames_with_a_valid_crc_chain_are_refused_if_they_differ_from_the_chosen_log() -> None:
    """A writer of a higher epoch may have superseded the frames since. The chosen log determines their CRCs."""
    with pytest.raises(ProtocolError):
        fetching().machine.handle(FramesFetchedEvent(chain(7, 7, 7, before=LOG[:1])[1:]))


def test_takeover_aborts_if_the_source_store_returns_no_frames() -> None:
    assert "cannot be read" in ended(fetching().machine.handle(FramesFetchedEvent([])))


def test_takeover_aborts_if_the_source_store_is_lost_during_the_fetch() -> None:
    assert "lost" in ended(fetching().lost(A))


def test_losing_other_stores_during_the_fetch_is_harmless() -> None:
    attempt = fetching()
    attempt.up(B)
    assert attempt.lost(B) == []


def test_unrequested_page_is_ignored() -> None:
    attempt = Attempt()
    attempt.claimed(A)
    assert attempt.machine.handle(FramesFetchedEvent(LOG)) == []


# ---------------------------------------------------------------------- then an ordinary writer


def test_new_writer_resends_the_recovered_frames_unchanged_as_uncommitted_frames() -> None:
    attempt = fetching()
    log = took_over(attempt.machine.handle(FramesFetchedEvent(LOG[1:]))).log
    assert (log.epoch, log.version, log.record.ranges) == (5, VERSION + 1, RECORD.ranges)
    log.handle(StoreUpEvent(B))
    (sent,) = log.handle(FencedEvent(B.key, answer(LOG[:1])))
    assert (sent.stores, sent.frames[:-1]) == ((B.key,), LOG[1:])


def test_takeover_succeeds_with_the_maximum_number_of_uncommitted_frames() -> None:
    frames = chain(*[4] * (LIMITS.frames_in_flight_max + 3))
    attempt = Attempt()
    attempt.claimed(A)
    attempt.fenced(A, frames)
    log = took_over(attempt.machine.handle(FramesFetchedEvent(frames))).log
    assert log.has_room is False
