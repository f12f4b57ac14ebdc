"""The outbox's handling of retries and rare responses: refusals, conflicts, proof of loss and renumbering."""

import pytest

from fake_session_actor import single_runs
from outbox_harness import FIRST_ID, Caller, OutboxHarness, seqs
from trilogue.actors.protocol.errors import (
    ConflictingRetry,
    InvalidSender,
    MessageTooLarge,
    ProofOfLoss,
    ProtocolError,
)
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Ack

pytestmark = pytest.mark.quick


def test_an_ack_has_the_seq_sender_id_copies_and_epoch() -> None:
    bench = OutboxHarness()
    callers = bench.post(b"1", b"2")
    bench.submitted()
    bench.ack(1, 2, 41)
    assert callers[1].outcome == Ack("red", 42, "ann", f"ann/{FIRST_ID}", 2, 3, 1, False)
    assert (bench.outbox.messages, bench.outbox.bytes) == (0, 0)


def test_a_flush_waits_for_a_session_that_an_earlier_flush_found_empty() -> None:
    bench = OutboxHarness()
    for n, is_lone in enumerate((False, True, False), 1):
        bench.outbox.enqueue("red", b"1", "ann", Caller(), now_us=1, awaited=is_lone)
        bench.outbox.flush(flushed := Caller())
        bench.outbox.save()
        bench.submitted()
        assert not flushed.done()
        bench.ack(n, 1, n)
        assert flushed.done()
        bench.outbox.flush(Caller())
        assert not bench.outbox.filled


def test_unacked_messages_are_resubmitted_after_1_3_5_and_5_seconds() -> None:
    bench = OutboxHarness()
    bench.post(b"1")
    assert len(bench.submitted(now=100.0)) == 1
    times: list[float] = []
    due = bench.flow.retry(100.0)
    while len(times) < 5:
        assert due is not None
        assert bench.flow.retry(due - 0.001) == due, "not a moment before"
        assert bench.submitted(due - 0.001) == []
        now, due = due, bench.flow.retry(due)
        assert bench.submitted(now) == [(bench.numbering.sender_id, 1, [b"1"])]
        times.append(now - 100.0)
    assert times == [1.0, 4.0, 9.0, 14.0, 19.0]


def test_the_retry_backoff_is_reset_by_an_ack_but_not_by_new_messages() -> None:
    bench = OutboxHarness()
    bench.post(b"1", b"2")
    bench.submitted(now=0.0)
    bench.flow.retry(1.0)
    bench.submitted(now=1.0)
    bench.ack(1, 1, 1, now=2.0)
    assert bench.flow.retry(2.0) == 3.0
    bench.post(b"3")
    bench.submitted(now=2.5)
    assert bench.flow.retry(2.5) == 3.0
    assert bench.flow.retry(3.0) == 6.0
    assert bench.submitted(now=3.0) == [(bench.numbering.sender_id, 2, [b"2", b"3"])]


def test_a_retry_is_postponed_while_earlier_submissions_are_being_acked() -> None:
    """The SessionActor is busy but making progress."""
    bench = OutboxHarness()
    early, late = (
        (bench.post(b"1", session=name, sender=name), bench.submitted(now))[1][0][0]
        for name, now in (("ann", 0.0), ("bob", 0.5))
    )
    bench.flow.acked(1.2, 1, 3, [["ann", early, 1, 1, 1, False]])
    assert bench.flow.retry(1.9) == 2.2, "a second after the last answer"
    assert bench.submitted(1.9) == []
    bench.flow.retry(2.2)
    assert bench.submitted(2.2) == [(late, 1, [b"1"])]


def test_an_ack_for_a_later_submission_does_not_postpone_a_retry() -> None:
    """The first ack was probably lost, since a later submission has been acked."""
    bench = OutboxHarness()
    early, late = (
        (bench.post(b"1", session=name, sender=name), bench.submitted(now))[1][0][0]
        for name, now in (("ann", 0.0), ("bob", 0.5))
    )
    bench.flow.acked(0.9, 1, 3, [["bob", late, 1, 1, 2, False]])
    bench.flow.retry(1.0)
    assert bench.submitted(1.0) == [(early, 1, [b"1"])]


def test_a_retry_is_postponed_only_by_acks_of_earlier_submissions_even_if_acks_are_reordered() -> None:
    """Ann and Bob wait for a look-up, and Cat does not. Retries from thousands of senders like Bob would add to the wait."""
    bench, moments = OutboxHarness(), {"ann": 0.0, "bob": 0.1, "cat": 0.2}
    ann, bob, cat = (
        (bench.post(b"1", session=name, sender=name), bench.submitted(now))[1][0][0] for name, now in moments.items()
    )
    bench.flow.acked(0.3, 1, 3, [["cat", cat, 1, 1, 1, False]])
    bench.flow.acked(0.9, 1, 3, [["ann", ann, 1, 1, 2, False]])
    bench.post(b"2", session="cat", sender="cat")
    bench.submitted(1.0)
    bench.flow.acked(1.5, 1, 3, [["cat", cat, 2, 1, 3, False]])
    assert bench.flow.retry(1.8) == 1.9, "a second after the answer to Ann"
    assert bench.submitted(1.8) == []
    bench.flow.retry(1.9)
    assert bench.submitted(1.9) == [(bob, 1, [b"1"])]


def test_a_submission_has_a_bounded_number_of_runs() -> None:
    bench = OutboxHarness(limits=Limits(turn_runs_max=2))
    for sender in "abcde":
        bench.post(b"1", sender=sender)
    taken = [bench.flow.take(0.0) for _ in range(4)]
    assert [len([*single_runs(one[0])]) if one is not None else 0 for one in taken] == [2, 2, 1, 0]


@pytest.mark.guarantee("G4")
def test_the_client_resends_from_the_lowest_unacked_n_when_the_partition_reopens() -> None:
    bench = OutboxHarness()
    bench.post(b"1", b"2", b"3")
    bench.submitted()
    bench.ack(1, 1, 1)
    bench.flow.closed()
    bench.post(b"4")
    assert bench.submitted() == []
    assert bench.flow.opened(0.0, 2)
    assert bench.submitted() == [(bench.numbering.sender_id, 2, [b"2", b"3", b"4"])]


def test_after_a_wait_for_a_store_only_new_messages_are_submitted_and_the_retry_delay_restarts() -> None:
    bench = OutboxHarness()
    callers = bench.post(b"1", b"2")
    bench.submitted()
    bench.flow.paused()
    callers += bench.post(b"3")
    bench.ack(1, 1, 1, now=20.0)
    assert bench.submitted(now=20.0) == []
    assert bench.flow.opened(30.0, 1)
    bench.flow.retry(30.5)
    assert [bodies for _, _, bodies in bench.submitted(now=30.5)] == [[b"3"]]
    bench.flow.retry(31.5)
    assert [bodies for _, _, bodies in bench.submitted(now=31.5)] == [[b"2", b"3"]]
    bench.ack(2, 2, 2, now=31.6)
    assert seqs(callers) == [1, 2, 3]


@pytest.mark.parametrize("event", ["refused", "disconnected", "new epoch"])
def test_after_a_wait_for_a_store_whatever_the_session_actor_lacks_is_submitted_at_once(event: str) -> None:
    bench = OutboxHarness()
    bench.post(b"1", b"2")
    bench.submitted()
    bench.flow.paused()
    if event == "refused":
        bench.refuse(1, 2, Code.FULL, now=0.1)
    elif event == "disconnected":
        bench.flow.closed()
    assert bench.flow.opened(0.2, 2 if event == "new epoch" else 1)
    assert [bodies for _, _, bodies in bench.submitted(now=0.2)] == [[b"1", b"2"]]


@pytest.mark.guarantee("G9")
def test_acks_and_partition_open_notices_from_an_older_epoch_are_ignored() -> None:
    bench = OutboxHarness()
    callers = bench.post(b"1")
    bench.flow.opened(0.0, 5)
    bench.submitted()
    bench.ack(1, 1, 1, epoch=4)
    assert seqs(callers) == [None]
    assert not bench.flow.opened(0.0, 4)
    assert bench.submitted() == []


@pytest.mark.guarantee("G9")
def test_a_buffered_out_of_order_ack_is_dropped_when_the_epoch_changes() -> None:
    bench = OutboxHarness()
    callers = bench.post(b"1", b"2")
    bench.submitted()
    bench.ack(2, 1, 2)
    bench.flow.opened(0.0, 2)
    assert [n for _, n, _ in bench.submitted()] == [1]
    bench.ack(1, 1, 1, epoch=2)
    assert seqs(callers) == [1, None]
    bench.ack(2, 1, 2, epoch=2)
    assert [caller.outcome.epoch for caller in callers if isinstance(caller.outcome, Ack)] == [2, 2]


@pytest.mark.guarantee("G5")
def test_reordered_and_duplicated_acks_resolve_each_message_once() -> None:
    bench = OutboxHarness()
    callers = bench.post(b"1", b"2", b"3", b"4")
    bench.submitted()
    bench.ack(3, 1, 30)
    assert seqs(callers) == [None] * 4
    bench.ack(1, 2, 10)
    assert seqs(callers) == [10, 11, 30, None]
    bench.ack(1, 3, 99)
    bench.ack(2, 3, 38)
    assert seqs(callers) == [10, 11, 30, 40]


@pytest.mark.guarantee("G5", "G11")
def test_acks_for_later_messages_do_not_postpone_the_retry_of_the_first() -> None:
    bench = OutboxHarness()
    bench.post(b"1", b"2", b"3", b"4")
    bench.submitted(now=0.0)
    bench.ack(2, 1, 2, now=0.9)
    assert bench.flow.retry(1.0) is not None
    assert [n for _, n, _ in bench.submitted(now=1.0)] == [1]


def test_an_ack_for_an_unsubmitted_number_raises_protocol_error() -> None:
    bench = OutboxHarness()
    bench.post(b"1")
    bench.submitted()
    with pytest.raises(ProtocolError, match="never submitted"):
        bench.ack(1, 2, 1)


def test_several_out_of_order_refusals_for_the_same_missing_n_cause_only_one_resend() -> None:
    bench = OutboxHarness(limits=Limits(run_messages_max=1))
    bench.post(b"1", b"2", b"3", b"4")
    assert [n for _, n, _ in bench.submitted()] == [1, 2, 3, 4]
    bench.refuse(3, 1, Code.OUT_OF_ORDER, 2)
    assert [n for _, n, _ in bench.submitted()] == [2, 3, 4]
    bench.refuse(4, 1, Code.OUT_OF_ORDER, 2)
    assert bench.submitted() == []
    bench.ack(1, 2, 1)
    bench.refuse(4, 1, Code.OUT_OF_ORDER, 3)
    assert [n for _, n, _ in bench.submitted()] == [3, 4], "a new gap after progress causes a resubmission"


@pytest.mark.parametrize("code", [Code.OVERLOADED, Code.UNAVAILABLE, Code.FULL, Code.CORRUPT, 9])
def test_a_transient_refusal_waits_for_the_retry_backoff(code: int) -> None:
    bench = OutboxHarness(limits=Limits(run_messages_max=1))
    callers = bench.post(b"1", b"2", b"3")
    bench.submitted(now=0.0)
    assert bench.refuse(2, 1, code, now=0.5) is False
    bench.refuse(3, 1, Code.OUT_OF_ORDER, 2, now=0.5)
    bench.post(b"4")
    assert bench.submitted(now=1.4) == []
    assert bench.flow.retry(1.5) is not None
    assert [n for _, n, _ in bench.submitted(now=1.5)] == [1, 2, 3, 4]
    bench.ack(1, 4, 1)
    assert seqs(callers) == [1, 2, 3]


@pytest.mark.parametrize("code", [Code.NOT_HERE, Code.DEPOSED])
def test_a_partition_that_moved_is_looked_up(code: int) -> None:
    bench = OutboxHarness()
    bench.post(b"1")
    bench.submitted()
    assert bench.refuse(1, 1, code) is True


def test_a_message_refused_as_too_large_is_skipped_and_the_next_one_is_stored() -> None:
    bench = OutboxHarness()
    callers = bench.post(b"1", b"two", b"3")
    bench.submitted()
    bench.refuse(2, 1, Code.MESSAGE_TOO_LARGE, 2)
    bench.refuse(3, 1, Code.OUT_OF_ORDER, 2)
    assert [(kind == "give up", n) for kind, n, _ in bench.submitted()] == [(True, 2), (False, 3)]
    bench.ack(1, 1, 1)
    bench.ack(2, 1, 0)
    bench.ack(3, 1, 2)
    assert isinstance(callers[1].outcome, MessageTooLarge)
    assert (callers[0].outcome.seq, callers[2].outcome.seq) == (1, 2)


def test_a_permanently_refused_message_is_never_resubmitted() -> None:
    bench = OutboxHarness()
    bench.post(b"1", b"two", b"3")
    bench.submitted()
    bench.refuse(2, 1, Code.MESSAGE_TOO_LARGE, 2)
    bench.flow.closed()
    bench.flow.opened(0.0, 2)
    sender_id = bench.numbering.sender_id
    assert bench.submitted() == [(sender_id, 1, [b"1"]), ("give up", 2, []), (sender_id, 3, [b"3"])]


@pytest.mark.guarantee("G8")
def test_an_abandoned_message_that_turns_out_to_be_stored_is_acked() -> None:
    bench = OutboxHarness()
    callers = bench.post(b"one")
    bench.submitted()
    bench.refuse(1, 1, Code.MESSAGE_TOO_LARGE, 1)
    bench.submitted()
    bench.ack(1, 1, 7)
    assert seqs(callers) == [7]


def test_a_refused_sender_name_stops_only_that_senders_queue() -> None:
    bench = OutboxHarness()
    callers = bench.post(b"1", b"2")
    others = bench.post(b"1", sender="bob")
    bench.submitted()
    bench.refuse(1, 2, Code.INVALID_SENDER, 1)
    assert [type(caller.outcome) for caller in callers] == [InvalidSender, InvalidSender]
    bench.ack(1, 1, 1, sender="bob")
    assert seqs(others) == [1]
    assert isinstance(bench.numbering.stopped, InvalidSender)


def test_data_loss_is_reported_if_the_server_expects_an_n_that_it_already_acked() -> None:
    bench = OutboxHarness()
    callers = bench.post(b"1", b"2", b"3")
    bench.submitted()
    bench.ack(1, 2, 1)
    bench.refuse(3, 1, Code.OUT_OF_ORDER, 2)
    assert isinstance(callers[2].outcome, ProofOfLoss)
    assert "expects number 2" in str(callers[2].outcome)
    assert "trilogue verify" in str(callers[2].outcome)
    assert bench.outbox.messages == 0


@pytest.mark.guarantee("G5")
def test_after_a_conflict_unsubmitted_messages_are_renumbered_under_a_new_id() -> None:
    bench = OutboxHarness(limits=Limits(in_flight_messages_max=2))
    callers = bench.post(b"1", b"2", b"3", b"4")
    assert bench.submitted() == [(f"ann/{FIRST_ID}", 1, [b"1", b"2"])]
    bench.refuse(1, 1, Code.CONFLICTING_RETRY, 1)
    assert isinstance(callers[0].outcome, ConflictingRetry)
    assert bench.submitted() == [], "messages in flight settle first, to keep the order"
    bench.ack(2, 1, 9)
    bench.outbox.save()
    assert bench.numbering.outbox_id != FIRST_ID
    assert bench.submitted() == [(bench.numbering.sender_id, 1, [b"3", b"4"])]
    bench.ack(1, 2, 10)
    assert seqs(callers[1:]) == [9, 10, 11]
    assert [caller.outcome.n for caller in callers[1:]] == [2, 1, 2]
    bench.post(b"5", sender="new")
    assert bench.outbox.numberings["red", "new"].outbox_id != FIRST_ID, "the old outbox id is suspect everywhere"


def test_an_evicted_idle_sender_restarts_under_a_new_sender_id() -> None:
    bench = OutboxHarness(limits=Limits(in_flight_messages_max=2, outbox_messages_max=2, lanes_max=3))
    waiting = bench.post(b"1", session="blue")
    bench.post(b"1")
    bench.submitted()
    bench.ack(1, 1, 1)
    old = bench.numbering
    for session in ("green", "brown"):
        bench.post(b"1", session=session)
        [(sender_id, _, _)] = bench.submitted()
        bench.flow.acked(0.0, 1, 3, [[session, sender_id, 1, 1, 1, False]])
    assert "red" not in bench.outbox.queues
    bench.post(b"2")
    assert bench.submitted() == [(bench.numbering.sender_id, 1, [b"2"])]
    assert bench.numbering.sender_id != old.sender_id
    assert "blue" in bench.outbox.queues, "a queue with pending messages is kept"
    assert not waiting[0].done()
