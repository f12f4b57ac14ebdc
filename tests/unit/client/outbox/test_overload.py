"""A client does not add retries to a system that is merely slow."""

import pytest

from outbox_harness import FIRST_ID, OutboxHarness
from source_patches import fails_without
from trilogue.actors.protocol.errors import InvalidSession, Overloaded
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import Limits
from trilogue.client.outbox.partition_flow import RESUBMITTED_BYTES_PER_S, RESUBMITTED_RUNS_PER_S, PartitionFlow


def resubmissions(latencies_s):
    """Send one message after another, each acked after its latency. Return whether each was resubmitted."""
    bench, now, found = OutboxHarness(), 0.0, []
    for n, latency_s in enumerate(latencies_s, 1):
        bench.post(b"x")
        bench.submitted(now)
        now += latency_s
        bench.flow.retry(now)
        found.append(bool(bench.submitted(now)))
        bench.ack(n, 1, n, now=now)
    return found


@pytest.mark.parametrize("latency_s", [1.1, 2.0, 4.0])
def test_retries_cease_while_all_acks_are_slow(latency_s):
    assert not any(resubmissions([latency_s] * 20)[3:])


def test_retries_are_prompt_again_after_fast_acks_and_never_wait_longer_than_five_seconds():
    assert resubmissions([*[4.0] * 20, *[0.01] * 30, 1.1])[-1]
    assert all(resubmissions([5.1] * 20))


def unanswered(sessions, body, messages=1):
    """Return a flow that has submitted the messages of this many sessions."""
    bench = OutboxHarness()
    for k in range(sessions):
        bench.post(*[body] * messages, session=str(k))
    bench.submitted(0.0)
    return bench


def resubmitted_in_a_minute(bench):
    now, runs = 0.0, []
    while now < 60:
        due = bench.flow.retry(now)
        runs += bench.submitted(now)
        now = due
    return runs


@fails_without(PartitionFlow, "retry", "self._resubmits_at > now", "False")
def test_few_of_many_unanswered_runs_are_resubmitted():
    assert 30 * RESUBMITTED_RUNS_PER_S < len(resubmitted_in_a_minute(unanswered(2_000, b"x"))) < 62 * RESUBMITTED_RUNS_PER_S


@fails_without(PartitionFlow, "retry", "sent_bytes /", "0 /")
def test_large_unanswered_runs_are_resubmitted_less_often():
    runs = resubmitted_in_a_minute(unanswered(1, bytes(1_000_000), messages=15))
    assert 0 < sum(len(body) for _, _, bodies in runs for body in bodies) < 75 * RESUBMITTED_BYTES_PER_S


def test_all_runs_are_resubmitted_after_a_refusal_and_on_a_new_connection():
    bench = unanswered(2_000, b"x")
    bench.flow.refused(0.0, 1, [[str(k), f"ann/{FIRST_ID}", 1, 1, Code.UNAVAILABLE, "why", 1] for k in range(2_000)])
    bench.flow.retry(1.0)
    assert len(bench.submitted(1.0)) == 2_000
    bench.flow.opened(0.0, 1)
    assert len(bench.submitted(1.0)) == 2_000


def test_a_full_outbox_creates_no_queue_for_a_message_that_it_refuses():
    bench = OutboxHarness(limits=Limits(outbox_messages_max=2, in_flight_messages_max=2))
    bench.post(b"1", b"2")
    with pytest.raises(Overloaded):
        bench.post(b"3", session="new")
    with pytest.raises(InvalidSession):
        bench.post(b"3", session="")
    assert len(bench.outbox.queues) == 1
