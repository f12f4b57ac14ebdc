"""The outbox's batches, streams and retries, and its handling of rare responses: refusals, conflicts and losses."""

import contextlib

import pytest

from outbox_harness import Caller, OutboxHarness, seqs
from trilogue import wire
from trilogue.actors.protocol.errors import (
    ConflictingRetry,
    Forbidden,
    GivenUp,
    InvalidSender,
    InvalidSession,
    MessageTooLarge,
    Overloaded,
    ProofOfLoss,
    ProtocolError,
)
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import partition_of, stream_id_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.client.outbox.bulk_input import read_messages
from trilogue.client.outbox.deadlines import Deadlines
from trilogue.client.outbox.heads import Heads
from trilogue.client.outbox.parcels import Attachment

pytestmark = pytest.mark.quick

SINGLY = Limits(turn_runs_max=1)
PAIRS = Limits(turn_runs_max=2)


def test_an_ack_has_the_seq_sender_id_number_copies_and_epoch():
    bench = OutboxHarness()
    callers = bench.post(b"1", session="blue") + bench.post(b"2", sender="bob")
    bench.serve()
    assert callers[1].outcome == Ack("red", 1, "bob", f"bob/{stream_id_of(bench.sent[0].secret)}", 2, 3, 1, False)
    assert (bench.outbox.messages, bench.outbox.bytes) == (0, 0)


@pytest.mark.guarantee("G4")
def test_a_batch_is_sorted_by_session_and_keeps_the_order_of_each_whatever_the_senders():
    bench = OutboxHarness()
    for number, (session, sender) in enumerate([("b", "zoe"), ("a", "zoe"), ("b", "ann"), ("a", "bob"), ("b", "zoe")]):
        bench.post(b"%d" % number, session=session, sender=sender)
    assert bench.submitted() == [[b"1", b"3", b"0", b"2", b"4"]]
    assert bench.sent[0].batch.ns == 1


@pytest.mark.parametrize("name", ["room", "ü" * 120], ids=["short names", "long names"])
def test_a_submission_is_bounded_in_messages_and_in_bytes(name):
    bench = OutboxHarness(limits=Limits(turn_runs_max=50, submit_bytes_max=10_000))
    callers = bench.post(*[b""] * 120, *[bytes(3_000)] * 7, bytes(20_000), session=name, sender=name)
    bench.serve()
    assert max(len(one.batch) for one in bench.sent) <= 50
    assert all(one.batch.size_bytes <= 10_000 or len(one.batch) == 1 for one in bench.sent)
    assert len(bench.sent) < 25
    assert seqs(callers) == [*range(1, 129)]


def test_each_submission_names_the_number_before_it():
    bench = OutboxHarness(limits=PAIRS)
    bench.post(b"1", b"2", b"3")
    bench.serve()
    bench.post(b"4")
    bench.serve()
    assert [one.after for one in bench.sent] == [0, 2, 3]


def test_a_flush_waits_for_earlier_messages_only():
    bench = OutboxHarness(limits=SINGLY)
    bench.post(b"1")
    bench.outbox.flush(flushed := Caller())
    bench.post(b"2")
    bench.submitted()
    assert not flushed.done()
    bench.ack(0)
    assert flushed.done()


def test_the_cache_of_names_is_bounded_and_a_refused_message_takes_no_room():
    bench = OutboxHarness(limits=Limits(lanes_max=3, outbox_messages_max=8, in_flight_messages_max=8))
    callers = [bench.post(b"", session=f"{k:100}", sender=f"{k:100}")[0] for k in range(8)]
    with pytest.raises(Overloaded):
        bench.post(b"3", session="new")
    with pytest.raises(InvalidSession):
        bench.post(b"3", session="")
    bench.serve()
    assert seqs(callers) == [1] * 8
    assert max(len(bench.outbox._flows_by_session), len(bench.outbox._senders)) <= 3


@pytest.mark.parametrize(("name", "is_valid"), [("ü" * 127, True), ("ü" * 128, False), ("😀" * 64, False), ("\ud800", False)])
def test_names_in_bulk_are_measured_in_utf_8(name, is_valid):
    outbox = OutboxHarness().outbox
    for session, sender, refusal in (name, "ann", InvalidSession), ("red", name, InvalidSender):
        many = read_messages([("кухня", b""), (session, b"")], ["анна", sender], None, None, outbox.limits)
        if is_valid:
            assert outbox.check_names(many) == many
        else:
            with pytest.raises(refusal, match=r"messages\[1\]"):
                outbox.check_names(many)


@pytest.mark.parametrize("name", ["", "😀" * 64, "\ud800", b"red", [], "$trilogue/x", "a\n"])
def test_a_bad_name_is_refused_after_good_ones(name):
    bench = OutboxHarness()
    bench.post(b"")
    for argument, refusal, valid in ("session", InvalidSession, "a\n"), ("sender", InvalidSender, "$trilogue/x"):
        with contextlib.nullcontext() if name == valid else pytest.raises(refusal):
            bench.post(b"", **{argument: name})


def test_the_heads_of_large_acks_are_known_and_bounded():
    heads = Heads(1000)
    for first in range(0, 3000, 300):
        heads.note_all([*map(str, range(first, first + 300))], [7] * 300)
    assert heads.of_all(["0", "2500", "2998"]) == [0, 7, 7]
    heads.note("0", 9)
    heads.note_all([*map(str, range(300))], [8] * 300)
    assert (heads.of("0"), heads.of("1")) == (9, 8)


# ---------------------------------------------------------------------- retries


def test_unacked_messages_are_resubmitted_after_1_3_5_and_5_seconds_under_the_same_id():
    bench = OutboxHarness()
    bench.post(b"1")
    bench.submitted(now=100.0)
    times = []
    due = bench.flow.retry(100.0)
    while len(times) < 5:
        assert bench.flow.retry(due - 0.001) == due, "not a moment before"
        assert bench.submitted(due - 0.001) == []
        now, due = due, bench.flow.retry(due)
        assert bench.submitted(now) == [[b"1"]]
        times.append(now - 100.0)
    assert times == [1.0, 4.0, 9.0, 14.0, 19.0]
    assert bench.sent == [bench.sent[0]] * 6


def test_the_retry_delay_restarts_with_an_ack_but_not_with_new_messages():
    bench = OutboxHarness(limits=SINGLY)
    bench.post(b"1", b"2")
    bench.submitted(now=0.0)
    bench.flow.retry(1.0)
    bench.submitted(now=1.0)
    bench.ack(0, now=2.0)
    assert bench.flow.retry(2.0) == 3.0
    bench.post(b"3")
    bench.submitted(now=2.5)
    assert bench.flow.retry(2.5) == 3.0
    assert bench.flow.retry(3.0) == 6.0
    assert bench.submitted(now=3.0) == [[b"2"], [b"3"]]


@pytest.mark.guarantee("G5", "G11")
def test_an_ack_for_a_later_submission_does_not_postpone_a_retry():
    bench = OutboxHarness(limits=SINGLY)
    bench.post(b"1", b"2")
    bench.submitted(now=0.0)
    bench.log.response_to(bench.sent[0])
    bench.ack(1, now=0.9)
    bench.flow.retry(1.0)
    assert bench.submitted(now=1.0)[0] == [b"1"]


@pytest.mark.guarantee("G4")
def test_the_client_resends_from_the_first_unacked_message_when_the_partition_reopens():
    bench = OutboxHarness(limits=SINGLY)
    bench.post(b"1", b"2", b"3")
    bench.submitted()
    bench.ack(0)
    bench.flow.closed()
    bench.post(b"4")
    assert bench.submitted() == []
    assert bench.flow.opened(0.0, 2)
    assert bench.submitted() == [[b"2"], [b"3"], [b"4"]]


def test_after_a_wait_for_a_store_only_new_messages_are_submitted_and_the_retry_delay_restarts():
    bench = OutboxHarness(limits=SINGLY)
    callers = bench.post(b"1", b"2")
    bench.submitted()
    bench.flow.paused()
    callers += bench.post(b"3")
    bench.ack(0, now=20.0)
    assert bench.submitted(now=20.0) == []
    assert bench.flow.opened(30.0, 1)
    bench.flow.retry(30.5)
    assert bench.submitted(now=30.5) == [[b"3"]]
    bench.flow.retry(31.5)
    assert bench.submitted(now=31.5) == [[b"2"], [b"3"]]
    bench.serve()
    assert seqs(callers) == [1, 2, 3]


@pytest.mark.parametrize("event", ["refused", "disconnected", "new epoch"])
def test_after_a_wait_for_a_store_whatever_the_session_actor_lacks_is_submitted_at_once(event):
    bench = OutboxHarness()
    bench.post(b"1", b"2")
    bench.submitted()
    bench.flow.paused()
    if event == "refused":
        bench.refuse(0, Code.FULL, now=0.1)
    elif event == "disconnected":
        bench.flow.closed()
    assert bench.flow.opened(0.2, 2 if event == "new epoch" else 1)
    assert bench.submitted(now=0.2) == [[b"1", b"2"]]


@pytest.mark.guarantee("G9")
def test_acks_and_partition_open_notices_from_an_older_epoch_are_ignored():
    bench = OutboxHarness()
    callers = bench.post(b"1")
    bench.flow.opened(0.0, 5)
    bench.submitted()
    bench.ack()
    assert seqs(callers) == [None]
    assert not bench.flow.opened(0.0, 4)
    assert bench.submitted() == []


@pytest.mark.guarantee("G5", "G9")
@pytest.mark.parametrize("epoch", [1, 2])
def test_reordered_and_duplicated_acks_settle_each_message_once_and_only_within_their_epoch(epoch):
    bench = OutboxHarness(limits=SINGLY)
    callers = bench.post(b"1", b"2")
    bench.submitted()
    first, second = map(bench.log.response_to, bench.sent)
    bench.flow.acked(0.0, second)
    assert seqs(callers) == [None, None]
    if epoch > 1:
        bench.flow.opened(0.0, epoch)
        bench.log.epoch = epoch
    for acked in first, first, second:
        bench.flow.acked(0.0, acked)
    bench.serve()
    assert [(one.outcome.seq, one.outcome.epoch, one.outcome.duplicate) for one in callers] == [
        (k, epoch, False) for k in (1, 2)
    ]


@pytest.mark.parametrize(("acked_seqs", "notes"), [([1, 2], []), ([1], [wire.RowNote(1, 0, "", 1)])])
def test_an_ack_for_other_messages_raises_protocol_error(acked_seqs, notes):
    bench = OutboxHarness()
    bench.post(b"1")
    bench.submitted()
    with pytest.raises(ProtocolError, match="other messages"):
        bench.flow.acked(0.0, wire.Acked(bench.sent[0].id, 1, 3, 1, acked_seqs, notes))


def test_the_refusals_that_follow_a_lost_submission_cause_only_one_resend():
    bench = OutboxHarness(limits=SINGLY)
    callers = bench.post(b"1", b"2", b"3")
    bench.submitted()
    bench.ack(1)
    assert bench.submitted() == [[b"1"], [b"2"], [b"3"]]
    bench.ack(2)
    assert bench.submitted() == []
    for index in 3, 4, 5:
        bench.ack(index)
    assert seqs(callers) == [1, 2, 3]


def test_a_refusal_that_is_older_than_an_ack_proves_no_loss():
    bench = OutboxHarness(limits=SINGLY)
    callers = bench.post(b"1", b"2")
    bench.submitted()
    bench.ack(0)
    bench.refuse(1, Code.OUT_OF_ORDER, last_n=0)
    bench.serve()
    assert seqs(callers) == [1, 2]


@pytest.mark.parametrize("code", [Code.OVERLOADED, Code.UNAVAILABLE, Code.FULL, Code.CORRUPT, 9])
def test_a_transient_refusal_waits_for_the_retry_backoff(code):
    bench = OutboxHarness(limits=SINGLY)
    bench.post(b"1", b"2", b"3")
    bench.submitted(now=0.0)
    assert bench.refuse(1, code, now=0.5) is False
    bench.refuse(2, Code.OUT_OF_ORDER, 1, now=0.5)
    bench.post(b"4")
    assert bench.submitted(now=1.4) == []
    bench.flow.retry(1.5)
    assert bench.submitted(now=1.5) == [[b"1"], [b"2"], [b"3"], [b"4"]]


@pytest.mark.parametrize("code", [Code.NOT_HERE, Code.DEPOSED])
def test_a_partition_that_moved_is_looked_up(code):
    bench = OutboxHarness()
    bench.post(b"1")
    bench.submitted()
    assert bench.refuse(0, code) is True


def test_a_child_of_a_division_is_told_only_of_an_acked_number_that_it_has():
    bench = OutboxHarness()
    names = [next(name for name in map(str, range(9)) if partition_of(name, 2) == child) for child in (0, 1)]
    bench.post(b"acked", session=names[1])
    bench.serve()
    for name in names:
        bench.post(name.encode(), session=name)
    bench.submitted()
    bench.outbox.route(2, 1)
    for child, flow in sorted(bench.outbox.flows.items()):
        flow.opened(0.0, 1)
        submit = flow.take(0.0)
        assert (submit.batch.sessions, submit.after, submit.secret) == (names[child % 2], child % 2, bench.sent[0].secret)
        assert submit.batch.ns == 2 + bench.sent[1].batch.sessions.index(names[child % 2])


# ---------------------------------------------------------------------- refusals, conflicts and losses


@pytest.mark.parametrize(("code", "error"), [(Code.MESSAGE_TOO_LARGE, MessageTooLarge), (Code.INVALID_SENDER, InvalidSender)])
def test_a_refused_message_fails_alone_and_nothing_is_resubmitted(code, error):
    bench = OutboxHarness()
    bench.log.refuse = lambda _, __, n: (code, "why", 0) if n in (2, 4) else None
    callers = bench.post(b"1", b"2", b"3", b"4")
    bench.serve()
    callers += bench.post(b"5")
    bench.serve()
    assert (seqs(callers), len(bench.sent)) == ([1, error, 2, error, 3], 2)


def test_a_refusal_that_always_overtakes_the_ack_of_a_forbidden_message_does_not_cause_endless_resends():
    """A forbidden row leaves no record, so the next submission is refused at once, while the ack waits for a commit."""
    bench = OutboxHarness(limits=PAIRS)
    bench.log.refuse = lambda _, __, n: (Code.FORBIDDEN, "no", 0) if n == 2 else None
    callers = bench.post(b"1", b"2", b"3")
    for resent in [[b"1", b"2"], [b"3"]], []:
        bench.submitted()
        acked, refused = map(bench.log.response_to, bench.sent[-2:])
        bench.flow.refused(0.0, refused)
        assert bench.submitted() == resent
    bench.flow.acked(0.0, acked)
    assert bench.submitted() == [[b"3"]]
    bench.ack()
    assert seqs(callers) == [1, Forbidden, 2]


@pytest.mark.guarantee("G8")
def test_a_given_up_message_is_resubmitted_without_its_body_and_acked_if_it_is_stored():
    bench = OutboxHarness(limits=SINGLY)
    callers, deadlines = bench.post(b"stored", b"lost", b"kept"), Deadlines(bench.outbox)
    deadlines.watch(range(1, 3), 0.5, 0.5)
    bench.submitted()
    bench.log.response_to(bench.sent[0])
    deadlines.expire(0.5)
    bench.flow.opened(0.6, 1)
    assert bench.submitted() == [[b""], [b""], [b"kept"]]
    for index in 3, 4, 5:
        bench.ack(index)
    assert seqs(callers) == [1, GivenUp, 2]


def test_a_log_that_lacks_an_acked_number_stops_its_flow():
    bench = OutboxHarness()
    bench.post(b"1")
    bench.serve()
    bench.log.cluster.sessions.clear()
    callers = bench.post(b"2", session="blue")
    bench.serve()
    assert seqs(callers) == [ProofOfLoss]
    assert "the last of them in session 'red': stop, and run `trilogue verify`" in str(callers[0].outcome)
    assert bench.outbox.messages == 0
    with pytest.raises(ProofOfLoss):
        bench.post(b"3")


@pytest.mark.guarantee("G4", "G5")
@pytest.mark.parametrize("has_failover", [False, True])
def test_after_a_conflict_the_messages_follow_in_another_stream_and_in_order(has_failover):
    bench = OutboxHarness(limits=PAIRS)
    bench.log.refuse = lambda _, __, n: (Code.CONFLICTING_RETRY, "copied", 0) if n == 1 else None
    callers = bench.post(b"1", b"2", b"3", b"4")
    bench.submitted()
    bench.ack(0)
    callers += bench.post(b"5")
    if has_failover:  # The new writer knows of no conflict, and would store the second submission at once.
        bench.log.spoiled.clear()
        bench.flow.opened(0.0, 1)
        del bench.sent[:]
        assert bench.submitted() == [[b"2"]]
    bench.serve()
    assert seqs(callers) == [ConflictingRetry, 1, 2, 3, 4]


# ---------------------------------------------------------------------- side streams


@pytest.mark.guarantee("G4")
def test_a_send_overtakes_a_backlog_unless_its_session_has_a_part_in_it():
    bench = OutboxHarness(limits=Limits(turn_runs_max=2, in_flight_messages_max=3))
    bench.post(*[b"posted"] * 6)
    bench.submitted()
    bench.post(b"behind", awaited=True)
    bench.post(b"ahead", session="blue", awaited=True)
    assert bench.submitted() == [[b"ahead"]]
    bench.serve()
    assert bench.log.cluster.bodies("red") == [*[b"posted"] * 6, b"behind"]


def test_urgent_messages_do_not_starve_a_backlog():
    bench = OutboxHarness(limits=Limits(turn_runs_max=1, in_flight_messages_max=1))
    backlog = bench.post(*[b"posted"] * 4)
    for _ in range(10):
        bench.post(b"urgent", b"urgent", session="blue", awaited=True)
        bench.submitted()
        bench.ack()
    assert seqs(backlog) == [1, 2, 3, 4]


@pytest.mark.guarantee("G4")
def test_a_call_that_waits_for_its_attachment_delays_only_the_later_messages_of_its_session():
    bench, written = OutboxHarness(), set()
    bench.outbox.prepare = lambda message, _: message.session in written
    bench.post(b"before")
    for session in "red", "blue":
        bench.outbox.enqueue_attached(Attachment("shop", [b"large"]), session, b"call", "ann", Caller(), 1, None)
    bench.serve()
    bench.post(b"after")
    bench.post(b"other", session="green")
    for ready, stored in (None, [1, 0, 1]), ("blue", [1, 1, 1]), ("red", [3, 1, 1]):
        written.add(ready)
        bench.serve()
        assert [len(bench.log.cluster.bodies(name)) for name in ("red", "blue", "green")] == stored
    assert bench.log.cluster.bodies("red") == [b"before", b"call", b"after"]
    assert not bench.outbox.attachments
