"""The pacing of submissions that contain calls to durable actors."""

import pytest

from trilogue.client.outbox.submit_pacing import Pacer


def test_waiting_for_call_results_delays_the_next_submission_by_at_most_a_few_round_trips():
    wakes, polls = [], []
    pacer = Pacer(0.025, 0.1, wakes.append, polls.append)
    pacer.submitted(10.0, has_waiting=False)
    rounds = [pacer.expects_result(10.001) for _ in range(2)]
    pacer.responded(2, has_waiting=True)
    pacer.got_result(rounds[0], has_waiting=True)
    assert (pacer.delays(10.002), pacer.submits_alone(10.002), polls) == (True, False, [])
    pacer.got_result(rounds[1], has_waiting=True)
    assert (polls, pacer.is_ready(), pacer.delays(10.003)) == ([pacer], True, False)

    pacer.submitted(20.0, has_waiting=False)
    pacer.expects_result(20.001)
    pacer.responded(1, has_waiting=True)
    assert (pacer.delays(20.004), pacer.delays(20.006)) == (True, False)
    assert wakes[-1] == pytest.approx(20.005)
