"""The commits that `FileOutbox` produces, tested without a real file. No message may be deleted too early (G10)."""

import itertools
from typing import Any

import pytest

from outbox_harness import LIMITS, Caller, OutboxHarness, file_outbox, seqs
from trilogue.actors.protocol.errors import (
    ConflictingRetry,
    GivenUp,
    OutboxDiskFull,
    OutboxUnusable,
    TrilogueError,
)
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import OUTBOX_DISK_TRIES, Limits
from trilogue.client.outbox.deadlines import Deadlines
from trilogue.client.outbox.durable import FileOutbox, GivenUpNumbers, OutboxCommit, OutboxContents
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.session_queue import SessionQueue

pytestmark = pytest.mark.quick


def test_a_conflict_is_reported_for_a_message_restored_from_the_outbox_file(caplog: pytest.LogCaptureFixture) -> None:
    stored = OutboxContents("a" * 32, [], [(1, [["red", "ann", "a" * 32, 1, [1, 1], [b"old", b"older"]]])])
    ids = itertools.count(1)
    outbox = FileOutbox(LIMITS, lambda: f"{next(ids):032x}", lambda: None, lambda commit: None, lambda: None)
    outbox.restore("a.db", stored)
    bench = OutboxHarness(outbox)
    assert bench.submitted() == [(f"ann/{'a' * 32}", 1, [b"old", b"older"])]
    bench.refuse(1, 1, Code.CONFLICTING_RETRY, 1)
    bench.ack(2, 1, 5)
    assert outbox.messages == 0
    assert "why" in str(outbox.failures.take())
    assert "was not stored" in caplog.text


@pytest.mark.guarantee("G10")
def test_renumbering_a_queue_is_saved_in_a_single_commit() -> None:
    limits = Limits(outbox_commit_bytes_max=30, in_flight_messages_max=1)
    commits: list[OutboxCommit] = []
    ids = itertools.count(1)
    outbox = FileOutbox(limits, lambda: f"{next(ids):032x}", lambda: None, commits.append, lambda: None)
    outbox.restore("a.db", OutboxContents("a" * 32, [], []))
    bench = OutboxHarness(outbox, limits)
    callers = bench.post(b"1" * 20, b"2" * 20, b"3" * 20)
    while len(commits) < 3:
        outbox.committed(None)
    outbox.committed(None)
    bench.submitted()
    bench.refuse(1, 1, Code.CONFLICTING_RETRY, 1)
    assert isinstance(callers[0].outcome, ConflictingRetry)
    outbox.save()
    commit = commits[3]
    assert [run[3:4] + run[5:] for run in commit.runs] == [[1, [b"2" * 20, b"3" * 20]]]
    assert ("red", "ann", "a" * 32, 4, 1) in commit.queues
    assert commit.outbox_id is not None
    assert bench.submitted() == [], "not before its commit returned"
    outbox.committed(None)
    assert bench.submitted() == [(bench.numbering.sender_id, 1, [b"2" * 20])]
    assert sorted(number for commit in commits for number in commit.delete) == [1, 2, 3]


@pytest.mark.guarantee("G10")
def test_all_renumbered_queues_go_into_one_commit() -> None:
    limits = Limits(outbox_commit_bytes_max=30, in_flight_messages_max=1)
    outbox, commits = file_outbox(limits)
    bench = OutboxHarness(outbox, limits)
    for sender in ("ann", "bob"):
        bench.post(b"1" * 20, b"2" * 20, session=sender, sender=sender)
    while len(commits) < 4:
        outbox.committed(None)
    outbox.committed(None)
    for _ in range(2):
        [(sender_id, first_n, _bodies)] = bench.submitted()
        bench.flow.refused(0.0, 1, [[sender_id[:3], sender_id, first_n, 1, Code.CONFLICTING_RETRY, "copied", first_n]])
    outbox.save()
    assert [run[1] for run in commits[4].runs] == ["bob", "ann"]
    assert [row[:2] for row in commits[4].queues if row[4]] == [("ann", "ann"), ("bob", "bob")]


def test_a_renumbered_message_is_not_submitted_until_its_new_number_is_saved() -> None:
    """A commit that was already in flight during the renumbering holds the old number."""
    limits = Limits(in_flight_messages_max=1)
    outbox, commits = file_outbox(limits)
    bench = OutboxHarness(outbox, limits)
    bench.post(b"1")
    outbox.committed(None)
    bench.submitted()
    bench.post(b"2")
    bench.refuse(1, 1, Code.CONFLICTING_RETRY, 1)
    outbox.committed(None)
    assert bench.submitted() == [], "the commit that returned held it under its old number"
    assert [run[2:4] for run in commits[2].runs] == [[bench.numbering.outbox_id, 1]]
    outbox.committed(None)
    assert bench.submitted() == [(bench.numbering.sender_id, 1, [b"2"])]


@pytest.mark.guarantee("G10")
def test_a_batch_stays_in_the_file_until_all_its_messages_are_settled() -> None:
    outbox, commits = file_outbox()
    bench = OutboxHarness(outbox)
    bench.post(b"1", b"2")
    outbox.committed(None)
    bench.submitted()
    bench.ack(1, 1, 1)
    outbox.tidy()
    assert len(commits) == 1
    bench.ack(2, 1, 2)
    outbox.tidy()
    assert commits[1].delete == [1]
    assert commits[1].queues == [("red", "ann", "a" * 32, 3, 0)]


def test_settled_messages_in_a_reopened_outbox_are_deleted_instead_of_resent() -> None:
    runs = [["red", sender, "a" * 32, 1, [1, 1], [b"1", b"2"]] for sender in ("ann", "bob")]
    outbox, commits = file_outbox(stored=OutboxContents("a" * 32, [("red", "ann", "a" * 32, 3, 0)], [(1, runs)]))
    bench = OutboxHarness(outbox)
    assert bench.submitted() == [(f"bob/{'a' * 32}", 1, [b"1", b"2"])]
    bench.ack(1, 2, 3, sender="bob")
    outbox.tidy()
    assert commits[0].delete == [1]


def test_a_disk_failure_fails_unsaved_messages_and_still_sends_saved_ones() -> None:
    commits: list[OutboxCommit] = []
    outbox = FileOutbox(LIMITS, lambda: "a" * 32, lambda: None, commits.append, lambda: None)
    outbox.restore("a.db", OutboxContents("a" * 32, [], []))
    bench = OutboxHarness(outbox)
    saved = bench.post(b"saved")
    heard: list[Any] = []
    outbox.committed(None)
    lost = bench.post(b"not saved")
    outbox.when_saved(heard.append)
    outbox.committed(OutboxUnusable("the disk failed"))
    assert isinstance(lost[0].outcome, OutboxUnusable)
    assert isinstance(heard[0], OutboxUnusable)
    assert outbox.failed is not None
    assert bench.submitted() == [(bench.numbering.sender_id, 1, [b"saved"])]
    bench.ack(1, 1, 1)
    assert seqs(saved) == [1]
    assert outbox.messages == 0


FULL = OutboxDiskFull("the disk is full")


@pytest.mark.fault("An outbox's disk is full")
@pytest.mark.guarantee("G10")
def test_messages_wait_on_a_full_disk_and_are_sent_when_there_is_space() -> None:
    outbox, commits = file_outbox()
    bench, troubles = OutboxHarness(outbox), list[str]()
    outbox.on_trouble = lambda: troubles.append(outbox.trouble)
    first = bench.post(b"1")
    outbox.committed(FULL)
    later = bench.post(b"2")
    assert (bench.submitted(), len(commits)) == ([], 1), "nothing is sent before it is on disk"
    outbox.retry()
    outbox.committed(FULL)
    outbox.retry()
    assert commits == [commits[0]] * 3
    outbox.committed(None)
    outbox.committed(None)
    assert bench.submitted() == [(bench.numbering.sender_id, 1, [b"1", b"2"])]
    bench.ack(1, 2, 1)
    assert seqs(first + later) == [1, 2]
    assert troubles == ["the disk is full", ""]


@pytest.mark.fault("An outbox's disk is full")
@pytest.mark.guarantee("G8")
def test_a_persistently_full_disk_makes_the_outbox_refuse_unsaved_messages() -> None:
    outbox, commits = file_outbox()
    bench, deadlines = OutboxHarness(outbox), Deadlines(outbox)
    saved = bench.post(b"saved")
    outbox.committed(None)
    refused = bench.post(b"refused")
    deadlines.watch(bench.queue, bench.queue.last_ticket, due=20.0, deadline_s=20.0)
    heard: list[Any] = []
    outbox.when_saved(heard.append)
    outbox.confirm("ui", "red", 7, heard.append)
    while outbox.disk_tries < OUTBOX_DISK_TRIES:
        assert not refused[0].done()
        outbox.committed(FULL)
        outbox.retry()
    assert isinstance(refused[0].outcome, OutboxDiskFull)
    assert [type(error) for error in heard] == [OutboxDiskFull] * 2
    assert outbox.messages == 1
    next_one = bench.post(b"next")
    outbox.committed(None)
    outbox.committed(None)
    deadlines.expire(25.0)
    assert bench.submitted() == [(bench.numbering.sender_id, 1, [b"saved", b"next"])], "the refused message's deadline is void"
    bench.ack(1, 2, 1)
    assert seqs(saved + next_one) == [1, 2]
    assert [row for commit in commits for row in commit.cursors] == [("ui", "red", 7)], "a confirmed cursor is still written"


@pytest.mark.guarantee("G10")
def test_a_full_disk_during_renumbering_never_refuses_a_message_that_was_already_saved() -> None:
    limits = Limits(in_flight_messages_max=1)
    outbox, commits = file_outbox(limits)
    bench = OutboxHarness(outbox, limits)
    callers = bench.post(b"1", b"2")
    outbox.committed(None)
    bench.submitted()
    bench.refuse(1, 1, Code.CONFLICTING_RETRY, 1)
    outbox.save()
    for _ in range(OUTBOX_DISK_TRIES):
        outbox.committed(FULL)
        outbox.retry()
    assert callers[1].outcome is None
    outbox.committed(None)
    assert bench.submitted() == [(bench.numbering.sender_id, 1, [b"2"])]
    assert [run[5] for run in commits[-1].runs] == [[b"2"]]


@pytest.mark.guarantee("G8")
def test_cancelling_a_message_does_not_wait_for_space_on_a_full_disk() -> None:
    outbox, commits = file_outbox()
    bench, deadlines = OutboxHarness(outbox), Deadlines(outbox)
    [under_way] = bench.post(b"1")
    [behind] = bench.post(b"2")
    outbox.committed(FULL)
    assert deadlines.cancel(under_way)
    assert deadlines.cancel(behind)
    assert [type(one.outcome) for one in (under_way, behind)] == [GivenUp] * 2
    outbox.retry()
    outbox.committed(None)
    assert [[n for *_, n in commit.given_up] for commit in commits] == [[], [1], [2]], "each with its message"


@pytest.mark.guarantee("G5")
def test_after_a_lost_wal_new_messages_get_a_new_outbox_id(caplog: pytest.LogCaptureFixture) -> None:
    runs = [["red", "ann", "a" * 32, 4, [1], [b"old"]]]
    rows = [("red", "ann", "a" * 32, 4, 0), ("red", "bob", "a" * 32, 9, 0)]
    outbox, _ = file_outbox(stored=OutboxContents("a" * 32, rows, [(1, runs)], log_is_lost=True))
    bench = OutboxHarness(outbox)
    bench.post(b"new")
    bench.post(b"new", sender="bob")
    outbox.committed(None)
    assert outbox.numberings["red", "bob"].outbox_id != "a" * 32
    assert (f"ann/{'a' * 32}", 4, [b"old"]) in bench.submitted(), "it may have been stored under this number"
    bench.ack(4, 1, 4)
    outbox.save()
    outbox.committed(None)
    outbox.committed(None)
    assert (bench.numbering.sender_id, 1, [b"new"]) in bench.submitted()
    assert bench.numbering.outbox_id != "a" * 32
    assert "may be lost" in str(outbox.failures.take())


def test_waiting_for_messages_to_be_saved_does_not_wait_for_messages_posted_later() -> None:
    commits: list[OutboxCommit] = []
    outbox = FileOutbox(LIMITS, lambda: "a" * 32, lambda: None, commits.append, lambda: None)
    outbox.restore("a.db", OutboxContents("a" * 32, [], []))
    bench = OutboxHarness(outbox)
    heard: list[Any] = []
    outbox.when_saved(lambda error: heard.append("nothing to wait for"))
    bench.post(b"1")
    bench.post(b"2", session="blue")
    outbox.when_saved(lambda error: heard.append("both"))
    bench.post(b"3", session="green")
    outbox.committed(None)
    assert heard == ["nothing to wait for"]
    outbox.committed(None)
    assert heard == ["nothing to wait for", "both"]


def test_a_file_with_a_gap_in_its_numbers_is_refused() -> None:
    outbox = FileOutbox(LIMITS, lambda: "a" * 32, lambda: None, lambda commit: None, lambda: None)
    runs = [["red", "ann", "a" * 32, n, [1], [b"x"]] for n in (1, 3)]
    with pytest.raises(OutboxUnusable, match="lacks number 2"):
        outbox.restore("a.db", OutboxContents("a" * 32, [], [(1, runs)]))


# ---------------------------------------------------------------------- numbers that were given up

ID, OTHER = "0" * 32, "1" * 32


def queue_of(messages: int, saved: int) -> SessionQueue:
    """Return a queue whose tickets equal its numbers."""
    outbox = Outbox(LIMITS, lambda: ID, lambda: None)
    for _ in range(messages):
        queue = outbox.enqueue("room", b"x", "ann", Caller(), 1)
    queue.saved = saved
    return queue


@pytest.mark.guarantee("G10")
def test_a_cancellation_is_never_written_before_the_message_that_it_cancels() -> None:
    outcomes: list[TrilogueError | None] = []
    numbers, queue = GivenUpNumbers(), queue_of(messages=5, saved=1)
    for n in (1, 3, 5):
        numbers.add(queue, n, outcomes.append)
    assert numbers.take({queue: 1}) == (("room", "ann", ID, 1),)
    assert not outcomes
    numbers.committed(None)
    assert outcomes == [None]
    queue.saved = 2
    assert numbers.take({}) == ()
    assert numbers.take({queue: 5}) == (("room", "ann", ID, 3), ("room", "ann", ID, 5))
    numbers.committed(None)
    assert outcomes == [None] * 3
    assert not numbers.due


def test_a_disk_failure_is_reported_to_all_waiters() -> None:
    outcomes: list[TrilogueError | None] = []
    numbers, queue = GivenUpNumbers(), queue_of(messages=2, saved=1)
    numbers.add(queue, 1, outcomes.append)
    numbers.add(queue, 2, outcomes.append)
    numbers.take({})
    failure = OutboxUnusable("its disk failed")
    numbers.committed(failure)
    assert outcomes == [failure, failure]


def test_records_of_given_up_messages_are_deleted_from_the_file_once_the_messages_are_settled() -> None:
    numbers = GivenUpNumbers()
    numbers.found([("room", "ann", ID, 3), ("room", "ann", ID, 7), ("room", "bob", ID, 1)])
    assert numbers.settled([("room", "ann", ID, 5, 0), ("room", "ann", OTHER, 9, 0)]) == (("room", "ann", ID, 5),)
    assert numbers.settled([("room", "ann", ID, 8, 0)]) == (("room", "ann", ID, 8),)
    assert numbers.settled([("room", "ann", ID, 9, 0)]) == ()


def test_abandoned_message_numbers_are_adjusted_when_their_queue_is_renumbered() -> None:
    outcomes: list[TrilogueError | None] = []
    numbers, bench = GivenUpNumbers(), OutboxHarness()
    bench.post(*[b"x"] * 7)
    bench.submitted()
    bench.ack(1, 4, 1)
    numbers.add(bench.queue, 6, outcomes.append)
    bench.outbox.rename(bench.queue, [bench.numbering])
    assert numbers.take({bench.queue: 7}) == (("red", "ann", bench.numbering.outbox_id, 2),)
