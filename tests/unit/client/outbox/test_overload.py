"""A client does not add retries to a system that is merely slow."""

import pytest

from outbox_harness import OutboxHarness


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
