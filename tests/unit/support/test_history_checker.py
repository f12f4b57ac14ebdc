"""The checker detects every kind of bad history, and reports nothing for a good one. Each test corrupts one good run."""

import ast
import json
from pathlib import Path
from typing import Any

import pytest

import history_checker
from history_checker import (
    Acked,
    EnqueuedMessage,
    Ensembles,
    Fault,
    Frame,
    History,
    Holding,
    Kind,
    Read,
    Reading,
    Register,
    ReplicaRange,
    StoreContents,
    check_history,
    load,
    mark_of,
    summary,
)

ID = "/" + "0" * 32
ALICE, BOB = "alice" + ID, "bob" + ID


def body_of(k: int) -> bytes:
    """Return the body of message number `k`."""
    return b"m%d with some text" % k


class GoodRun:
    """A valid history: six messages from two senders in one session, acked in order, with two readers and three stores."""

    def __init__(self) -> None:
        self.history = History()
        self.places: list[tuple[int, str, int]] = []  # (seq, sender_id, n) of each message
        numbers = {ALICE: 0, BOB: 0}
        for k in range(6):
            sender_id = ALICE if k % 3 else BOB
            numbers[sender_id] += 1
            self.places.append((k + 1, sender_id, numbers[sender_id]))
            self.enqueue(k, sender_id, at_ns=100 * k)
            self.history.acked.append(self.ack(k, at_ns=100 * k + 50))
        self.history.readings = [self.reading("r1"), self.reading("r2")]
        self.history.readings[0].read_upto = 6
        self.history.flushed = {"alice.db", "bob.db"}
        self.stores = [self.store(f"store-{k}") for k in (1, 2, 3)]
        self.register: Register | None = None

    def mark(self, k: int) -> str:
        return mark_of(body_of(k))

    def enqueue(self, k: int, sender_id: str, at_ns: int) -> None:
        sender = sender_id[:-33]
        self.history.handed.append(EnqueuedMessage(self.mark(k), f"{sender}.db", "room", sender, at_ns))

    def ack(self, k: int, at_ns: int) -> Acked:
        return Acked(self.mark(k), at_ns, *self.places[k], copies=3)

    def reading(self, reader: str) -> Reading:
        reads = [Read(*place, mark=self.mark(k), at_ns=100 * k + 60) for k, place in enumerate(self.places)]
        return Reading(reader, "room", 0, began_ns=0, reads=reads)

    def store(self, name: str) -> StoreContents:
        store = StoreContents(name, {0: Holding(fence=1)}, identity=(f"id of {name}", 1))
        for seq, sender_id, n in self.places:
            self.append(store, record(sender_id, n, seq, body_of(seq - 1)))
        return store

    def append(self, store: StoreContents, *records: list[Any], epoch: int = 1, crc: int = 0) -> None:
        """Append a frame that marks all earlier frames as committed. Its CRC defaults to its index."""
        holding = store.partitions[0]
        index = holding.last + 1
        frame = Frame(epoch, crc or index, index - 1, list(records), holding.crc_before(index))
        holding.take(index, frame)

    def append_to_all(self, *records: list[Any]) -> None:
        """Append a frame to every store."""
        for store in self.stores:
            self.append(store, *records)

    def declare_ranges(self, *ranges: tuple[int, str], epoch: int = 1) -> None:
        """Set the register's ranges as (first frame, replicas). Replicas are "123", or "12x" if store 3 has another
        identity."""
        declared = []
        for first, digits in ranges:
            numbers = [int(digit) if digit != "x" else 3 for digit in digits]
            identities = [("a store before it" if digit == "x" else f"id of store-{digit}", 1) for digit in digits]
            declared.append(
                ReplicaRange(first, {f"store-{k}": identity for k, identity in zip(numbers, identities, strict=True)})
            )
        self.register = Register(1, {}, {0: Ensembles(epoch, tuple(declared))}, [])

    def on_every_store(self, index: int, records: list[Any]) -> None:
        """Replace the records of one frame on every store."""
        for store in self.stores:
            chain = store.partitions[0].chain
            chain[index - 1] = chain[index - 1]._replace(records=records)

    def kinds(self) -> set[Kind]:
        return {one.kind for one in check_history(self.history, self.stores, register=self.register)}


@pytest.fixture
def run() -> GoodRun:
    return GoodRun()


def record(sender_id: str, n: int, seq: int, *bodies: bytes) -> list[Any]:
    """Return the record of one run."""
    return [1, "room", sender_id, n, seq, 5, [4] * len(bodies), list(bodies)]


def test_a_valid_history_has_no_anomaly(run: GoodRun) -> None:
    assert check_history(run.history, run.stores) == []


def test_an_unacked_message_may_or_may_not_be_stored(run: GoodRun) -> None:
    run.enqueue(70, ALICE, at_ns=900)
    assert run.kinds() == set()
    run.places.append((7, ALICE, 5))
    run.append_to_all(record(ALICE, 5, 7, body_of(70)))
    assert run.kinds() == set()


def test_an_explicitly_skipped_sender_number_is_not_reported_as_a_gap(run: GoodRun) -> None:
    run.places.append((7, ALICE, 6))
    run.enqueue(6, ALICE, at_ns=900)
    run.history.acked.append(run.ack(6, at_ns=950))
    run.append_to_all([2, "room", ALICE, 5, 5], record(ALICE, 6, 7, body_of(6)))
    assert run.kinds() == set()


def test_an_uncommitted_frame_may_exist_on_one_store(run: GoodRun) -> None:
    run.append(run.stores[1], record(ALICE, 5, 7, b"never sent on"))
    assert run.kinds() == set()


def test_an_acked_message_that_no_store_has_is_lost(run: GoodRun) -> None:
    for store in run.stores:
        del store.partitions[0].chain[5:]
    run.history.readings = []
    assert run.kinds() == {Kind.LOST}


def test_an_acked_message_that_is_missing_on_one_store_is_reported_as_stores_disagreeing(run: GoodRun) -> None:
    run.history.readings = []
    del run.stores[1].partitions[0].chain[4:]
    assert run.kinds() == {Kind.STORES_DISAGREE, Kind.LOST}


def test_a_saved_message_is_reported_as_lost_if_its_outbox_was_flushed_without_sending_it(run: GoodRun) -> None:
    run.enqueue(70, ALICE, at_ns=900)
    run.history.saved.add(run.mark(70))
    assert run.kinds() == {Kind.LOST}


def test_a_loss_reported_by_a_client_is_an_anomaly(run: GoodRun) -> None:
    run.history.proofs[run.mark(2)] = "it expects n 1, and n 2 was acked"
    assert run.kinds() == {Kind.LOST}


def test_a_message_missing_from_a_complete_read_of_its_session_is_lost(run: GoodRun) -> None:
    del run.history.readings[0].reads[5]
    assert run.kinds() == {Kind.LOST}


def test_a_reported_last_seq_below_an_already_acked_seq_is_a_loss(run: GoodRun) -> None:
    reading = run.history.readings[0]
    del reading.reads[4:]
    reading.read_upto, reading.began_ns = 4, 475
    assert run.kinds() == {Kind.LOST}
    reading.began_ns = 440
    assert run.kinds() == set(), "the fifth message was not yet acked when the read started"


def test_a_message_at_two_seqs_is_reported_as_a_duplicate(run: GoodRun) -> None:
    run.append_to_all(record(ALICE, 5, 7, body_of(2)))
    assert run.kinds() == {Kind.DUPLICATED}


def test_a_seq_assigned_twice_is_reported_as_a_duplicate(run: GoodRun) -> None:
    run.enqueue(70, ALICE, at_ns=900)
    run.append_to_all(record(ALICE, 5, 6, body_of(70)))
    assert Kind.DUPLICATED in run.kinds()


def test_a_stored_seq_that_differs_from_the_acked_seq_is_reported_as_reordering(run: GoodRun) -> None:
    run.history.readings = []
    run.history.acked[5] = run.history.acked[5]._replace(seq=9)
    assert run.kinds() == {Kind.REORDERED}


def test_decreasing_seqs_in_a_read_are_reported_as_reordering(run: GoodRun) -> None:
    reads = run.history.readings[0].reads
    reads[2], reads[3] = reads[3], reads[2]
    assert run.kinds() == {Kind.REORDERED, Kind.CURSOR_SKIPPED}


def test_a_reader_that_gets_a_message_twice_has_read_a_duplicate(run: GoodRun) -> None:
    reads = run.history.readings[0].reads
    reads.insert(3, reads[2])
    assert run.kinds() == {Kind.DUPLICATED}


def test_a_hole_in_the_seqs_is_a_gap(run: GoodRun) -> None:
    run.history.readings = []
    run.on_every_store(6, [record(ALICE, 4, 8, body_of(5))])
    run.history.acked[5] = run.history.acked[5]._replace(seq=8)
    assert run.kinds() == {Kind.GAP}


def test_a_hole_in_a_senders_numbers_is_a_gap(run: GoodRun) -> None:
    run.history.readings = []
    run.on_every_store(6, [record(ALICE, 7, 6, body_of(5))])
    run.history.acked[5] = run.history.acked[5]._replace(n=7)
    assert run.kinds() == {Kind.GAP}


def test_swapping_two_messages_of_one_sender_violates_sender_order(run: GoodRun) -> None:
    run.history.readings = []
    run.on_every_store(5, [record(ALICE, 3, 5, body_of(5))])
    run.on_every_store(6, [record(ALICE, 4, 6, body_of(4))])
    run.history.acked[4:] = []
    assert run.kinds() == {Kind.SENDER_ORDER}


def test_sender_order_is_checked_across_restarts(run: GoodRun) -> None:
    """An outbox under a new sender_id, as after being copied, still counts as one sender's sequence."""
    run.history.readings = []
    run.on_every_store(5, [record("alice/" + "1" * 32, 1, 5, body_of(5))])
    run.on_every_store(6, [record(ALICE, 3, 6, body_of(4))])
    run.history.acked[4:] = []
    assert run.kinds() == {Kind.SENDER_ORDER}


def test_a_number_stored_after_a_higher_one_violates_sender_order(run: GoodRun) -> None:
    run.history.readings = []
    run.on_every_store(6, [record(ALICE, 3, 6, body_of(5))])
    run.history.acked[5:] = []
    assert run.kinds() == {Kind.SENDER_ORDER}


def test_storing_a_later_send_before_an_already_acked_message_violates_real_time_order(run: GoodRun) -> None:
    late = run.history.handed[1]
    run.history.handed[1] = late._replace(at_ns=351, outbox="another.db")
    run.history.acked[1] = run.history.acked[1]._replace(at_ns=400)
    assert run.kinds() == {Kind.REAL_TIME}


def test_concurrent_messages_may_be_stored_in_any_order(run: GoodRun) -> None:
    late = run.history.handed[1]
    run.history.handed[1] = late._replace(at_ns=150, outbox="another.db")
    assert run.kinds() == set()


def test_a_message_that_is_read_but_not_stored_is_reported_as_uncommitted(run: GoodRun) -> None:
    reads = run.history.readings[0].reads
    reads[5] = reads[5]._replace(n=9)
    assert run.kinds() == {Kind.NOT_COMMITTED}
    reads[5] = Read(6, ALICE, 4, run.mark(5), 0)
    reads.append(Read(7, ALICE, 5, "ghost#00000000", 0))
    assert run.kinds() == {Kind.NOT_COMMITTED}


def test_two_readers_that_see_different_messages_at_one_seq_disagree(run: GoodRun) -> None:
    for reading, mark in zip(run.history.readings, ("one#1", "other#2"), strict=True):
        reading.reads.append(Read(7, ALICE, 5, mark, 0))
    assert run.kinds() == {Kind.READERS_DISAGREE, Kind.NOT_COMMITTED}


def test_a_jump_in_the_seqs_of_a_read_is_reported_as_skipped_messages(run: GoodRun) -> None:
    del run.history.readings[1].reads[2]
    assert run.kinds() == {Kind.CURSOR_SKIPPED}


def test_a_reader_that_starts_too_late_is_reported_as_skipping_messages(run: GoodRun) -> None:
    run.history.readings[1].after = 2
    del run.history.readings[1].reads[:3]
    assert run.kinds() == {Kind.CURSOR_SKIPPED}


def test_a_reader_of_new_messages_may_start_anywhere_but_must_not_skip_afterwards(run: GoodRun) -> None:
    reading = run.history.readings[1]
    reading.after = None
    del reading.reads[:3]
    assert run.kinds() == set()
    del reading.reads[1]
    assert run.kinds() == {Kind.CURSOR_SKIPPED}


def test_a_session_without_new_acks_after_a_fault_is_reported_as_not_recovered(run: GoodRun) -> None:
    run.history.faults = [Fault(450, "kill -9 of store-1", 10.0, ("room",))]
    assert run.kinds() == set()
    run.history.faults = [Fault(500, "kill -9 of store-1", 10.0, ("room",))]
    assert run.kinds() == {Kind.NEVER_CAME_BACK}, "the last message was enqueued before the fault"
    run.history.faults = [Fault(450, "kill -9 of store-1", 10.0, ("room", "quiet room"))]
    assert run.kinds() == {Kind.NEVER_CAME_BACK}


def test_a_session_that_recovers_too_late_is_reported_as_not_recovered(run: GoodRun) -> None:
    run.history.faults = [Fault(450, "kill -9 of store-1", 50e-9, ("room",))]
    assert run.kinds() == {Kind.NEVER_CAME_BACK}
    run.history.faults = [Fault(450, "kill -9 of store-1", 150e-9, ("room",))]
    assert run.kinds() == set()


def test_a_saved_message_that_is_still_unacked_is_reported_as_not_recovered(run: GoodRun) -> None:
    run.enqueue(70, ALICE, at_ns=900)
    run.history.saved.add(run.mark(70))
    run.history.flushed.clear()
    assert run.kinds() == {Kind.NEVER_CAME_BACK}


def test_a_different_frame_on_one_store_is_a_disagreement(run: GoodRun) -> None:
    chain = run.stores[2].partitions[0].chain
    chain[3] = chain[3]._replace(crc=99)
    assert run.kinds() == {Kind.STORES_DISAGREE}


def test_a_partition_missing_from_one_store_is_a_disagreement(run: GoodRun) -> None:
    run.stores[0].partitions.clear()
    assert run.kinds() == {Kind.STORES_DISAGREE}


def test_a_commit_that_one_store_does_not_have_is_a_disagreement(run: GoodRun) -> None:
    run.append(run.stores[0])
    run.append(run.stores[0])
    assert run.kinds() == {Kind.STORES_DISAGREE}


def test_damage_on_a_store_is_reported(run: GoodRun) -> None:
    run.stores[0].damage.append("journal-00000001.trl at byte 0: no header")
    assert run.kinds() == {Kind.DAMAGED}


def test_two_acks_for_one_number_with_different_seqs_conflict(run: GoodRun) -> None:
    run.history.acked.append(run.history.acked[3]._replace(seq=1))
    assert run.kinds() == {Kind.CONFLICTING_ANSWERS, Kind.REORDERED}


def test_one_seq_that_was_acked_for_two_messages_is_a_conflict(run: GoodRun) -> None:
    run.enqueue(70, ALICE, at_ns=900)
    run.history.acked.append(Acked(run.mark(70), 950, 6, ALICE, 5, copies=3))
    assert Kind.CONFLICTING_ANSWERS in run.kinds()


def test_a_body_that_was_never_sent_is_reported_as_fabricated(run: GoodRun) -> None:
    run.history.readings = []
    run.history.acked[5:] = []
    run.on_every_store(6, [record(ALICE, 4, 6, b"m5 with some texT")])
    assert run.kinds() == {Kind.MADE_UP}


def test_a_message_stored_under_the_wrong_session_or_sender_is_reported_as_fabricated(run: GoodRun) -> None:
    one = run.history.handed[5]
    run.history.handed[5] = one._replace(sender="mallory", outbox="mallory.db")
    assert run.kinds() == {Kind.MADE_UP}


def test_an_ack_for_a_message_that_was_never_sent_is_reported_as_fabricated(run: GoodRun) -> None:
    run.history.acked.append(Acked("ghost#00000000", 950, 6, ALICE, 4, copies=3))
    assert Kind.MADE_UP in run.kinds()


def test_an_ack_with_fewer_copies_than_configured_is_reported(run: GoodRun) -> None:
    run.history.acked[2] = run.history.acked[2]._replace(copies=2)
    assert run.kinds() == {Kind.TOO_FEW_COPIES}


def test_a_refused_message_that_is_stored_is_reported(run: GoodRun) -> None:
    del run.history.acked[5]
    run.history.failed[run.mark(5)] = "ConflictingRetry"
    assert run.kinds() == {Kind.REFUSED_BUT_STORED}


# ---------------------------------------------------------------------- messages that were trimmed


def gone(sender_id: str, n: int, seq: int, messages: int = 1) -> list[Any]:
    """Return the GONE record that a store keeps for a compacted run."""
    return [7, "room", sender_id, n, seq, 5, messages, []]


TRIM_BELOW_4: list[Any] = [5, "room", 4, 9]
FLOOR_AT_3: list[Any] = [4, 3, 9]


def give_up(run: GoodRun, *indexes: int, stores: tuple[int, ...] = (0, 1, 2)) -> None:
    """Compact the messages of these frames on these stores."""
    for index in indexes:
        seq, sender_id, n = run.places[index - 1]
        for k in stores:
            chain = run.stores[k].partitions[0].chain
            chain[index - 1] = chain[index - 1]._replace(records=[gone(sender_id, n, seq)], thin=True)


@pytest.mark.parametrize("trim", [TRIM_BELOW_4, FLOOR_AT_3, [13, [["r*", 4, 1]], 9]])
@pytest.mark.parametrize("stores", [(0, 1, 2), (1,)])
def test_a_message_covered_by_a_logged_trim_may_be_compacted_and_counts_as_stored(
    run: GoodRun, trim: list[Any], stores: tuple[int, ...]
) -> None:
    run.append_to_all(trim)
    give_up(run, 1, 2, 3, stores=stores)
    assert check_history(run.history, run.stores) == []


@pytest.mark.parametrize(
    "trim",
    [
        [],
        [TRIM_BELOW_4],
        [FLOOR_AT_3],
        [[5, "another room", 99, 9]],
        [[13, [["r*", 4, 1]], 9]],
        [[13, [["room", 0, 0], ["*", 4, 0]], 9]],
    ],
)
@pytest.mark.parametrize("stores", [(0, 1, 2), (1,)])
def test_a_message_that_was_compacted_but_never_trimmed_is_reported_as_not_trimmed(
    run: GoodRun, trim: list[Any], stores: tuple[int, ...]
) -> None:
    run.append_to_all(*trim)
    give_up(run, 4, stores=stores)
    assert run.kinds() == {Kind.NOT_TRIMMED}


def test_a_partly_trimmed_run_must_not_be_compacted(run: GoodRun) -> None:
    for k in (6, 7):
        run.enqueue(k, ALICE, at_ns=900)
    run.append_to_all(record(ALICE, 5, 7, body_of(6), body_of(7)))
    run.append_to_all([5, "room", 8, 9])
    for store in run.stores:
        chain = store.partitions[0].chain
        chain[6] = chain[6]._replace(records=[gone(ALICE, 5, 7, 2)], thin=True)
    assert run.kinds() == {Kind.NOT_TRIMMED}


def test_an_acked_message_is_reported_as_lost_if_the_compacted_message_at_its_seq_has_another_n(run: GoodRun) -> None:
    run.append_to_all(TRIM_BELOW_4)
    give_up(run, 2)
    run.history.readings = []
    run.history.acked[1] = run.history.acked[1]._replace(n=9)
    assert run.kinds() == {Kind.LOST}


def test_a_compacted_message_that_is_also_stored_at_another_seq_is_duplicated(run: GoodRun) -> None:
    run.append_to_all(TRIM_BELOW_4)
    give_up(run, 2)
    run.append_to_all(record(ALICE, 5, 7, body_of(1)))
    assert Kind.DUPLICATED in run.kinds()


def test_a_compacted_copy_with_a_different_n_is_reported_as_stores_disagreeing(run: GoodRun) -> None:
    run.append_to_all(TRIM_BELOW_4)
    give_up(run, 2, stores=(1,))
    chain = run.stores[1].partitions[0].chain
    chain[1] = chain[1]._replace(records=[gone(ALICE, 7, 2)])
    assert run.kinds() == {Kind.STORES_DISAGREE}


def test_missing_numbers_between_compacted_messages_are_a_gap(run: GoodRun) -> None:
    run.append_to_all(TRIM_BELOW_4)
    give_up(run, 1, 2, 3)
    for store in run.stores:
        store.partitions[0].chain[1].records.clear()
    assert Kind.GAP in run.kinds()


def test_a_reader_notified_of_a_trim_is_not_reported_as_skipping_messages(run: GoodRun) -> None:
    run.append_to_all(TRIM_BELOW_4)
    reading = run.history.readings[0]
    del reading.reads[:3]
    assert run.kinds() == {Kind.CURSOR_SKIPPED, Kind.LOST}
    reading.begins.add(4)
    assert run.kinds() == set()


def test_reporting_untrimmed_messages_as_trimmed_counts_as_a_loss(run: GoodRun) -> None:
    run.append_to_all(TRIM_BELOW_4)
    reading = run.history.readings[0]
    del reading.reads[:4]
    reading.begins.add(5)
    assert run.kinds() == {Kind.LOST}


def test_a_saved_message_without_an_ack_is_not_reported_as_lost_if_it_may_be_a_compacted_message(run: GoodRun) -> None:
    run.append_to_all(TRIM_BELOW_4)
    give_up(run, 2)
    run.history.readings = []
    del run.history.acked[1]
    run.history.saved.add(run.mark(1))
    assert run.kinds() == set()
    run.enqueue(70, ALICE, at_ns=900)
    run.history.saved.add(run.mark(70))
    assert run.kinds() == {Kind.LOST}, "two are missing, but only one was compacted"


def test_the_summary_counts_anomalies_and_shows_the_first_few(run: GoodRun) -> None:
    for store in run.stores:
        store.partitions[0] = Holding()
    run.history.readings = []
    text = summary(check_history(run.history, run.stores), each_max=2)
    assert text.splitlines()[0] == "6 × lost"
    assert len(text.splitlines()) == 3
    assert summary([]) == ""


# ---------------------------------------------------------------------- placement according to the register


def filled_from(run: GoodRun, base: int) -> StoreContents:
    """Return a fourth store that has the frames from `base` on."""
    whole = run.store("store-4")
    holding = whole.partitions[0]
    holding.base_prev = base - 1
    del holding.chain[: base - 1]
    holding.base = base
    return whole


def test_only_the_replicas_of_the_final_ensemble_are_checked(run: GoodRun) -> None:
    run.declare_ranges((1, "123"))
    assert run.kinds() == set()
    run.stores.append(StoreContents("store-4", identity=("id of store-4", 1)))
    assert run.kinds() == set(), "a spare may be empty"
    del run.stores[2].partitions[0].chain[2:]
    assert Kind.STORES_DISAGREE in run.kinds()
    run.declare_ranges((1, "124"))
    run.stores[3] = run.store("store-4")
    run.stores[2].partitions[0].committed_upto = 2
    assert run.kinds() == set(), "store-3 was replaced, so it may lag"


def test_a_replica_with_a_changed_identity_or_incarnation_does_not_count_as_a_copy(run: GoodRun) -> None:
    run.declare_ranges((1, "12x"))
    assert run.kinds() == {Kind.STORES_DISAGREE}
    run.declare_ranges((1, "123"))
    run.stores[2].identity = (run.stores[2].identity[0], 2)
    assert run.kinds() == {Kind.STORES_DISAGREE}, "the store has since truncated a damaged tail"


def test_a_new_replica_must_hold_earlier_frames_only_after_the_frame_ranges_merge(run: GoodRun) -> None:
    run.stores.append(filled_from(run, 4))
    run.declare_ranges((1, "123"), (4, "124"))
    assert run.kinds() == set()
    run.declare_ranges((1, "124"))
    assert run.kinds() == {Kind.STORES_DISAGREE}, "the ranges were merged before the replica was backfilled"


def test_a_new_replica_that_lacks_the_first_frames_of_its_range_is_reported_as_stores_disagreeing(run: GoodRun) -> None:
    run.stores.append(filled_from(run, 5))
    run.declare_ranges((1, "123"), (4, "124"))
    assert run.kinds() == {Kind.STORES_DISAGREE}


def test_an_older_frame_range_is_reported_lost_only_if_all_its_replicas_are_lost(run: GoodRun) -> None:
    run.stores.append(filled_from(run, 4))
    run.stores[1] = filled_from(run, 4)
    run.stores[1].name, run.stores[1].identity = "store-2", ("id of store-2", 1)
    run.declare_ranges((1, "13x"), (4, "124"))
    assert run.kinds() == set()
    run.declare_ranges((1, "x"), (4, "124"))
    run.stores[0].partitions[0] = run.stores[1].partitions[0]
    run.stores[2].partitions[0] = Holding()
    assert Kind.LOST in run.kinds()


def test_frames_count_as_lost_if_only_a_store_outside_their_ensemble_holds_them(run: GoodRun) -> None:
    run.declare_ranges((1, "123"))
    run.history.readings = []
    run.stores.append(run.store("store-4"))
    for store in run.stores[:3]:
        del store.partitions[0].chain[5:]
    assert run.kinds() == {Kind.LOST}


def test_a_different_frame_on_a_spare_is_ignored_unless_marked_as_committed(run: GoodRun) -> None:
    run.declare_ranges((1, "123"), epoch=2)
    spare = run.store("store-4")
    run.stores.append(spare)
    run.append(spare, record(ALICE, 5, 7, b"of a deposed writer"), crc=99)
    run.append_to_all()
    del spare.partitions[0].chain[-1]
    spare.partitions[0].committed_upto = 6
    assert run.kinds() == set()
    spare.partitions[0].committed_upto = 7
    assert run.kinds() == {Kind.STORES_DISAGREE}


def test_a_frame_is_reported_if_its_epoch_is_higher_than_the_epoch_in_the_register(run: GoodRun) -> None:
    run.declare_ranges((1, "123"))
    for store in run.stores:
        store.partitions[0].fence = 2
        run.append(store, epoch=2)
    assert run.kinds() == {Kind.STORES_DISAGREE}
    run.declare_ranges((1, "123"), epoch=2)
    assert run.kinds() == set()


def test_a_log_whose_frames_do_not_chain_is_a_disagreement(run: GoodRun) -> None:
    for store in run.stores:
        chain = store.partitions[0].chain
        chain[3] = chain[3]._replace(prev_crc=77)
    assert run.kinds() == {Kind.STORES_DISAGREE}


def test_a_partition_missing_from_the_register_is_lost(run: GoodRun) -> None:
    run.register = Register(1, {}, {}, [])
    assert Kind.LOST in run.kinds()


def test_a_register_without_a_majority_is_reported(run: GoodRun) -> None:
    run.declare_ranges((1, "123"))
    assert run.register is not None
    run.register.problems.append("1 of the 3 acceptors of voter set 1 exist: no majority")
    assert run.kinds() == {Kind.DAMAGED}


def test_an_ack_with_an_older_epoch_than_its_frame_is_reported_as_coming_from_a_deposed_writer(run: GoodRun) -> None:
    run.history.acked[:] = [ack._replace(epoch=1, by="alice.1") for ack in run.history.acked]
    assert run.kinds() == set()
    for store in run.stores:
        chain = store.partitions[0].chain
        chain[5] = chain[5]._replace(epoch=3)
    assert run.kinds() == {Kind.DEPOSED}
    run.history.acked[5] = run.history.acked[5]._replace(epoch=4)
    assert run.kinds() == set(), "a later writer may ack a message that an earlier one stored"


def test_a_client_that_accepts_a_decreasing_epoch_is_reported(run: GoodRun) -> None:
    acked = run.history.acked
    acked[:] = [ack._replace(epoch=1, by="alice.1") for ack in acked]
    acked[3] = acked[3]._replace(epoch=2)
    assert run.kinds() == {Kind.DEPOSED}
    acked[:4] = [ack._replace(by="bob.1") for ack in acked[:4]]
    assert run.kinds() == set(), "another client may not know yet"


# ---------------------------------------------------------------------- history files


def write_lines(path: Path, *events: dict[str, Any]) -> None:
    path.write_text("".join(json.dumps(event) + "\n" for event in events))


def test_a_history_is_loaded_from_its_files_in_incarnation_order(tmp_path: Path) -> None:
    handed = {"e": "handed", "session": "room", "sender": "alice"}
    for life in range(1, 12):
        events = [
            {**handed, "mark": f"m{life}", "t": life},
            {"e": "saved", "upto": 1},
            {**handed, "mark": f"n{life}", "t": life},
        ]
        write_lines(tmp_path / f"alice.{life}.jsonl", *events)
    history = load(tmp_path)
    assert [one.mark for one in history.handed if one.mark[0] == "m"] == [f"m{life}" for life in range(1, 12)]
    assert {one.outbox for one in history.handed} == {"alice"}
    assert history.saved == {f"m{life}" for life in range(1, 12)}
    assert history.flushed == set()


def test_an_outbox_counts_as_flushed_only_until_the_next_send(tmp_path: Path) -> None:
    handed = {"e": "handed", "session": "room", "sender": "alice"}
    write_lines(tmp_path / "alice.1.jsonl", {**handed, "mark": "m1", "t": 1}, {"e": "flushed"})
    assert load(tmp_path).flushed == {"alice"}
    write_lines(tmp_path / "alice.2.jsonl", {**handed, "mark": "m2", "t": 2})
    history = load(tmp_path)
    assert history.flushed == set()
    assert history.saved == {"m1"}


def test_a_truncated_last_line_is_ignored_and_any_other_damage_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "alice.1.jsonl"
    write_lines(path, {"e": "failed", "mark": "m1", "error": "no"})
    whole = path.read_text()
    path.write_text(whole + whole[:20])
    assert load(tmp_path).failed == {"m1": "no"}
    path.write_text(whole[:20] + "\n" + whole)
    with pytest.raises(ValueError, match=r"alice\.1\.jsonl:1"):
        load(tmp_path)


def test_an_event_of_unknown_kind_is_refused(tmp_path: Path) -> None:
    write_lines(tmp_path / "alice.1.jsonl", {"e": "dreamt"})
    with pytest.raises(ValueError, match="dreamt"):
        load(tmp_path)


def test_checker_rejects_a_history_that_records_one_send_twice(run: GoodRun) -> None:
    run.history.handed.append(run.history.handed[0])
    with pytest.raises(ValueError, match="the same mark"):
        check_history(run.history, run.stores)


def test_the_checker_shares_no_code_with_the_product() -> None:
    for path in Path(history_checker.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                named = [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                named = [node.module or ""]
            else:
                continue
            assert not any(name.split(".")[0] in ("trilogue", "local_system") for name in named), path
