"""A client does not add retries to a system that is merely slow."""

import pytest

from outbox_harness import OutboxHarness
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import MIB


def resubmissions(latencies_s):
    """Send one message after another, each acked after its latency. Return whether each was resubmitted."""
    bench, now, found = OutboxHarness(), 0.0, []
    for latency_s in latencies_s:
        bench.post(b"x")
        bench.submitted(now)
        now += latency_s
        bench.flow.retry(now)
        found.append(bool(bench.submitted(now)))
        bench.ack(now=now)
    return found


@pytest.mark.parametrize("latency_s", [1.1, 2.0, 4.0])
def test_retries_cease_while_all_acks_are_slow(latency_s):
    assert not any(resubmissions([latency_s] * 20)[3:])


def test_retries_are_prompt_again_after_fast_acks_and_never_wait_longer_than_five_seconds():
    assert resubmissions([*[4.0] * 20, *[0.01] * 30, 1.1])[-1]
    assert all(resubmissions([5.1] * 20))


def unanswered(messages, body):
    """Return a flow that has submitted this many messages."""
    bench = OutboxHarness()
    bench.post(*[body] * messages)
    bench.submitted(0.0)
    return bench


@pytest.mark.parametrize(("messages", "body"), [(16_000, b"x"), (15, bytes(1_000_000))], ids=["small", "large"])
def test_little_of_an_unanswered_backlog_is_resubmitted(messages, body):
    bench, now, bodies = unanswered(messages, body), 0.0, []
    while now < 60:
        due = bench.flow.retry(now)
        bodies += [body for own in bench.submitted(now) for body in own]
        now = due
    assert 0 < len(bodies) < 4 * messages
    assert sum(map(len, bodies)) < 15 * MIB


def test_all_messages_are_resubmitted_after_a_refusal_and_on_a_new_connection():
    bench = unanswered(10_000, b"x")
    bench.refuse(0, Code.UNAVAILABLE)
    bench.flow.retry(1.0)
    assert sum(map(len, bench.submitted(1.0))) == 10_000
    bench.flow.opened(0.0, 1)
    assert sum(map(len, bench.submitted(1.0))) == 10_000
