"""The short path of a plain call builds the usual commit, and leaves every other call to the general path."""

from dataclasses import fields, replace

import pytest

from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.commits.commit import HandlerCommit
from trilogue.commits.commit_codec import commit_of, pack_commit
from trilogue.durable.workers.rules.effects import CallResult, HandledSession, PendingRun
from trilogue.durable.workers.rules.next_commits import plain_commit_after

LAST = HandlerCommit(4, b"old", alarm_us=9, identity=2, next_n={"room": 3}, results={4: b"a"}, archive=(1, 0, False), trail=[0])
RESULT = CallResult(5, b"new", {}, {}, "", (), {5: b"b"})


def called_by(sender_id):
    return HandledSession("A/1", "", "", None, number=4, head=5, waiting=[PendingRun(5, sender_id, 0, [b""], 0)])


def test_a_plain_commit_keeps_the_numbers_and_the_earlier_results():
    stored = commit_of(pack_commit(plain_commit_after(LAST, RESULT, called_by("ann/1"), DEFAULT_LIMITS)))
    expected = LAST._replace(cursor=5, state=b"new", alarm_us=0, sends=[], results={4: b"a", 5: b"b"}, archive=[1, 0, False])
    assert stored == expected


@pytest.mark.parametrize("field", [one.name for one in fields(CallResult) if one.name not in ("cursor", "results")])
def test_a_result_with_anything_else_is_not_plain(field):
    assert plain_commit_after(LAST, replace(RESULT, **{field: {"set": 1}}), called_by("ann/1"), DEFAULT_LIMITS) is None


@pytest.mark.parametrize("field", ["parked", "cancelled", "logs", "awaited_by", "taken", "signals", "suspension"])
def test_a_commit_that_passes_anything_else_on_has_no_plain_successor(field):
    assert plain_commit_after(LAST._replace(**{field: {"set": 1}}), RESULT, called_by("ann/1"), DEFAULT_LIMITS) is None


def test_a_call_from_an_actor_is_not_plain():
    assert plain_commit_after(LAST, RESULT, called_by("@app/B/1"), DEFAULT_LIMITS) is None
