"""The commits of a `FileOutbox`, tested without a real file. No message may be submitted or deleted too early."""

import pytest
from msgspec.structs import replace

from outbox_harness import LIMITS, Caller, MemoryFile, OutboxHarness, seqs
from trilogue.actors.protocol.errors import ConflictingRetry, Forbidden, GivenUp, OutboxDiskFull, OutboxUnusable, ProofOfLoss
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import OUTBOX_DISK_TRIES, Limits
from trilogue.client.outbox.deadlines import Deadlines
from trilogue.client.outbox.parcels import Attachment

pytestmark = pytest.mark.quick

FULL = OutboxDiskFull("the disk is full")


def opened(limits=LIMITS):
    file = MemoryFile()
    return file, OutboxHarness(file.open(limits))


def finish(file, bench):
    """Let the disk and the log work until nothing is pending."""
    for _ in range(10):
        file.commit_all()
        bench.serve()
        bench.outbox.tidy(is_closing=True)
    assert not bench.outbox.messages


@pytest.mark.guarantee("G10")
def test_a_message_is_submitted_only_when_it_is_saved_and_a_commit_has_a_bounded_size():
    file, bench = opened(Limits(outbox_commit_bytes_max=80))
    bench.post(*[b"%020d" % k for k in range(5)])
    sizes = []
    while file.in_flight is not None:
        assert bench.submitted() == []
        file.commit()
        sizes += map(len, bench.submitted())
    assert sizes == [2, 2, 1]


@pytest.mark.guarantee("G10")
def test_a_batch_stays_in_the_file_until_all_its_messages_are_settled_or_it_is_pruned():
    file, bench = opened(Limits(turn_runs_max=1))
    bench.post(b"1", b"2", b"3")
    file.commit_all()
    bench.submitted()
    bench.ack(0)
    for step, bodies in (bench.outbox.tidy, 3), (bench.outbox.prune, 3), (bench.outbox.prune, 2):
        step()
        file.commit_all()
        assert file.bodies == [b"1", b"2", b"3"][-bodies:]
    bench.serve()
    bench.outbox.tidy()
    file.commit_all()
    assert (file.batches, bench.outbox.prune(), bench.outbox.idle) == ({}, False, True)


@pytest.mark.guarantee("G5", "G10")
def test_the_next_process_continues_the_stream_and_knows_what_was_acked():
    file, bench = opened()
    bench.post(b"1", b"2")
    finish(file, bench)
    later = OutboxHarness(file.open(), log=bench.log)
    [caller] = later.post(b"3")
    finish(file, later)
    assert (later.sent[0].secret, later.sent[0].after, caller.outcome.n) == (bench.sent[0].secret, 2, 3)


@pytest.mark.guarantee("G5")
def test_a_copy_of_the_file_gets_a_duplicate_a_conflict_and_then_another_stream():
    file, bench = opened()
    bench.post(b"first")
    finish(file, bench)
    copy = file.copy()
    bench.post(b"same", b"original", b"original")
    finish(file, bench)
    other = OutboxHarness(copy.open(), log=bench.log)
    callers = other.post(b"same", b"copy") + other.post(b"other sender", b"new", sender="bob")
    finish(copy, other)
    assert seqs(callers) == [2, ConflictingRetry, 5, 6]
    assert callers[0].outcome.duplicate
    later = OutboxHarness(copy.open(), log=bench.log)
    later.post(b"later")
    finish(copy, later)
    assert later.sent[0].secret != bench.sent[0].secret


def test_a_conflict_is_reported_for_a_message_of_a_previous_process(caplog):
    file, bench = opened()
    bench.post(b"old")
    file.commit_all()
    later = OutboxHarness(file.open())
    later.log.refuse = lambda *_: (Code.CONFLICTING_RETRY, "why", 0)
    finish(file, later)
    assert "why" in str(later.outbox.failures.take())
    assert "was not stored" in caplog.text


@pytest.mark.guarantee("G5", "G10")
def test_a_message_that_changes_its_stream_waits_for_the_commit_that_says_so_even_on_a_full_disk():
    file, bench = opened()
    bench.log.refuse = lambda _, __, n: (Code.CONFLICTING_RETRY, "copied", 0) if n == 1 else None
    callers = bench.post(b"1", b"2")
    file.commit_all()
    bench.submitted()
    unsaved = bench.post(b"3")
    bench.ack()
    assert bench.submitted() == []
    file.commit()
    assert bench.submitted() == [], "that commit had begun earlier"
    for _ in range(OUTBOX_DISK_TRIES):
        file.commit(FULL)
        bench.outbox.retry()
    assert bench.submitted() == []
    file.commit()
    assert bench.submitted() == [[b"2"]]
    assert OutboxHarness(file.copy().open()).flow.take(0.0).secret == bench.sent[-1].secret != bench.sent[0].secret
    finish(file, bench)
    assert seqs(callers + unsaved) == [ConflictingRetry, 1, 2]


@pytest.mark.parametrize("loss", [False, True], ids=["forbidden", "loss"])
def test_a_message_that_another_token_or_system_may_accept_stays_in_the_file(loss):
    file, bench = opened()
    bench.post(b"first")
    finish(file, bench)
    stored = bench.log.cluster.sessions.pop("red") if loss else bench.log.cluster.sessions["red"]
    bench.log.refuse = lambda session, *_: (Code.FORBIDDEN, "no", 0) if session == "blue" else None
    callers = bench.post(b"kept", session="blue") + bench.post(b"second")
    finish(file, bench)
    assert (seqs(callers), file.bodies) == (([ProofOfLoss] * 2, [b"kept", b"second"]) if loss else ([Forbidden, 2], [b"kept"]))
    later = OutboxHarness(file.open())
    later.log.cluster.sessions["red"] = stored
    finish(file, later)
    assert [later.log.cluster.bodies(name) for name in ("red", "blue")] == [[b"first", b"second"], [b"kept"]]


@pytest.mark.parametrize("has_waiter", [False, True])
def test_after_a_restore_the_loss_is_reported_once_and_the_messages_of_the_previous_process_are_stored(has_waiter):
    file, bench = opened()
    bench.post(b"lost")
    finish(file, bench)
    bench.post(b"left")
    file.commit_all()
    later = OutboxHarness(file.open())
    later.flow.was_restored = True
    callers = later.post(b"refused") if has_waiter else []
    finish(file, later)
    callers += later.post(b"next")
    finish(file, later)
    assert seqs(callers) == ([ProofOfLoss, 2] if has_waiter else [2])
    assert isinstance(later.outbox.failures.take(), ProofOfLoss) != has_waiter


def test_after_a_restore_a_side_stream_does_not_report_the_same_loss_later():
    file, bench = opened()
    bench.outbox.prepare = lambda *_: True
    bench.post(b"lost")
    bench.outbox.enqueue_attached(Attachment("shop", [b"large"]), "blue", b"lost", "ann", Caller(), 1, None)
    finish(file, bench)
    later = OutboxHarness(file.open())
    later.outbox.prepare, later.flow.was_restored = bench.outbox.prepare, True
    callers = later.post(b"refused")
    finish(file, later)
    later.outbox.enqueue_attached(Attachment("shop", [b"large"]), "blue", b"call", "ann", call := Caller(), 1, None)
    finish(file, later)
    assert seqs([*callers, call]) == [ProofOfLoss, 1]


@pytest.mark.guarantee("G10")
def test_a_batch_of_several_partitions_is_rewritten_whole_while_the_client_connects_again():
    file = MemoryFile()
    (outbox := file.open()).route(partitions=2)
    names = [next(name for name in map(str, range(9)) if partition_of(name, 2) == partition) for partition in (0, 1)]
    callers = [Caller() for _ in range(6)]
    for k, caller in enumerate(callers):
        outbox.enqueue(names[k % 2], b"%d" % k, "ann", caller, 1)
        if k % 2:
            file.commit_all()
    outbox.renew_flows()
    assert Deadlines(outbox).cancel(callers[3])
    file.commit_all()
    assert file.bodies == [b"0", b"1", b"2", b"4", b"5"]


@pytest.mark.guarantee("G5")
def test_after_a_move_a_message_that_was_stored_without_an_ack_is_not_stored_again():
    file, bench = opened()
    bench.log.refuse = lambda _, __, n: (Code.CLOSED, "closed", 0) if n == 1 else None
    bench.post(b"skipped")
    finish(file, bench)
    bench.post(b"unacked")
    file.commit_all()
    bench.serve()
    bench.post(b"unsent")
    file.in_flight = file.in_flight._replace(delete=())
    file.commit_all()
    bench.log.cluster.skips.clear()
    (moved := file.open()).belong_to("new", is_moving=True)
    finish(file, later := OutboxHarness(moved, log=bench.log))
    assert (later.sent[0].after, later.sent[0].batch.bodies) == (0, [b"unacked", b"unsent"])
    assert bench.log.cluster.bodies("red") == [b"unacked", b"unsent"]


@pytest.mark.guarantee("G4")
def test_no_message_overtakes_a_postponed_one_in_a_log_that_has_later_numbers_of_their_stream():
    """A move that merges partitions leaves such a log, and so does a copy of the file."""
    file, bench = opened(limits := Limits(turn_runs_max=1))
    for body, session in (b"first", "red"), (b"stored", "blue"), (b"second", "red"):
        bench.post(body, session=session)
        file.commit_all()
    bench.submitted()
    bench.log.response_to(replace(bench.sent[1], after=0))
    later = OutboxHarness(file.open(limits), log=bench.log)
    later.log.refuse = lambda _, __, n: (Code.UNAVAILABLE, "later", 0) if n == 1 else None
    later.serve()
    later.log.refuse = lambda *_: None
    later.flow.retry(60.0)
    finish(file, later)
    assert [later.log.cluster.bodies(name) for name in ("red", "blue")] == [[b"first", b"second"], [b"stored"]]


def test_a_stream_of_the_previous_process_is_pipelined_once_it_has_stored_a_new_message():
    file, bench = opened(limits := Limits(turn_runs_max=1))
    bench.post(b"1", b"2", b"3")
    file.commit_all()
    later = OutboxHarness(file.open(limits))
    assert later.submitted() == [[b"1"]]
    later.ack()
    assert later.submitted() == [[b"2"], [b"3"]]


@pytest.mark.guarantee("G5")
def test_after_a_lost_wal_new_messages_get_a_new_stream():
    file, bench = opened()
    bench.post(b"old")
    file.commit_all()
    bench.serve()
    later = OutboxHarness(file.open(log_is_lost=True), log=bench.log)
    later.post(b"new")
    finish(file, later)
    assert [one.secret == bench.sent[0].secret for one in later.sent] == [True, False]
    assert bench.log.cluster.bodies("red") == [b"old", b"new"]
    assert "may be lost" in str(later.outbox.failures.take())


def test_waiting_for_messages_to_be_saved_does_not_wait_for_messages_posted_later():
    (file, bench), heard = opened(), []
    bench.outbox.when_saved(lambda error: heard.append("nothing to wait for"))
    bench.post(b"1")
    bench.post(b"2", session="blue")
    bench.outbox.when_saved(lambda error: heard.append("both"))
    file.commit()
    bench.post(b"3", session="green")
    assert heard == ["nothing to wait for"]
    file.commit()
    assert heard == ["nothing to wait for", "both"]


@pytest.mark.guarantee("G4")
def test_a_send_overtakes_a_saved_backlog_and_its_sessions_next_post_follows_it():
    file, bench = opened(Limits(turn_runs_max=2))
    for bodies, session, awaited in ([b"posted"] * 3, "red", False), ([b"sent"], "blue", True), ([b"next"], "blue", False):
        bench.post(*bodies, session=session, awaited=awaited)
        file.commit_all()
    assert bench.submitted() == [[b"sent"], [b"posted"] * 2, [b"posted"]]
    finish(file, bench)
    assert bench.log.cluster.bodies("blue") == [b"sent", b"next"]


def test_an_attachment_is_in_the_file_as_long_as_its_call():
    file, bench = opened()
    bench.outbox.enqueue_attached(Attachment("shop", [b"large"]), "red", b"call", "ann", Caller(), 1, None)
    file.commit_all()
    later, prepared = OutboxHarness(file.open()), []
    later.outbox.prepare = lambda message, attachment: not prepared.append((message.body, attachment.parts))
    finish(file, later)
    assert (prepared[0], file.attachments) == ((b"call", [b"large"]), {})


# ---------------------------------------------------------------------- giving up, and a full or broken disk


@pytest.mark.guarantee("G10")
def test_a_cancellation_is_reported_only_when_the_file_has_it():
    file, bench = opened()
    deadlines = Deadlines(bench.outbox)
    callers = bench.post(b"being saved", b"kept") + bench.post(b"open")
    assert deadlines.cancel(callers[0])
    assert deadlines.cancel(callers[2])
    file.commit()
    assert seqs(callers) == [None, None, GivenUp]
    file.commit()
    assert (seqs(callers), file.bodies) == ([GivenUp, None, GivenUp], [b"kept"])
    finish(file, later := OutboxHarness(file.open()))
    assert (later.log.cluster.bodies("red"), later.outbox.failures.take()) == ([b"kept"], None)


def test_a_disk_failure_fails_unsaved_messages_and_still_sends_saved_ones():
    (file, bench), heard = opened(), []
    callers = bench.post(b"saved", b"cancelled")
    file.commit()
    callers += bench.post(b"not saved")
    bench.outbox.when_saved(heard.append)
    assert Deadlines(bench.outbox).cancel(callers[1])
    file.commit(OutboxUnusable("the disk failed"))
    bench.serve()
    assert seqs(callers) == [1, GivenUp, OutboxUnusable]
    assert callers[1].outcome.may_be_stored, "the next process may send it"
    assert isinstance(heard[0], OutboxUnusable)
    assert (bench.outbox.messages, file.in_flight) == (0, None)
    with pytest.raises(OutboxUnusable):
        bench.post(b"later")


@pytest.mark.fault("An outbox's disk is full")
@pytest.mark.guarantee("G10")
def test_messages_wait_on_a_full_disk_and_are_sent_when_there_is_space():
    (file, bench), troubles = opened(), []
    bench.outbox.on_trouble = lambda: troubles.append(bench.outbox.trouble)
    callers = bench.post(b"1")
    file.commit(FULL)
    callers += bench.post(b"2")
    assert (bench.submitted(), file.in_flight) == ([], None), "nothing is sent before it is on disk"
    bench.outbox.retry()
    file.commit(FULL)
    bench.outbox.retry()
    finish(file, bench)
    assert seqs(callers) == [1, 2]
    assert troubles == ["the disk is full", ""]


@pytest.mark.fault("An outbox's disk is full")
@pytest.mark.guarantee("G8")
def test_a_persistently_full_disk_makes_the_outbox_refuse_unsaved_messages():
    (file, bench), heard = opened(), []
    outbox, deadlines = bench.outbox, Deadlines(bench.outbox)
    callers = bench.post(b"saved")
    file.commit()
    callers += bench.post(b"refused")
    deadlines.watch(range(2, 3), due=20.0, deadline_s=20.0)
    outbox.when_saved(heard.append)
    outbox.confirm("ui", "red", 7, heard.append)
    while outbox.disk_tries < OUTBOX_DISK_TRIES:
        assert not callers[1].done()
        file.commit(FULL)
        outbox.retry()
    assert [type(error) for error in heard] == [OutboxDiskFull] * 2
    callers += bench.post(b"next")
    file.commit_all()
    deadlines.expire(25.0)
    assert file.bodies == [b"saved", b"next"]
    finish(file, bench)
    assert seqs(callers) == [1, OutboxDiskFull, 2]
    assert file.cursors == [("ui", "red", 7)], "a confirmed cursor is still written"


@pytest.mark.guarantee("G8")
def test_cancelling_an_unsaved_message_does_not_wait_for_space_on_a_full_disk():
    file, bench = opened()
    deadlines = Deadlines(bench.outbox)
    callers = bench.post(b"1") + bench.post(b"2")
    file.commit(FULL)
    assert all(map(deadlines.cancel, callers))
    assert seqs(callers) == [GivenUp] * 2
    bench.outbox.retry()
    file.commit()
    assert file.bodies == []
