"""Batch jobs with nested limits, caps, sleeps and stops, on real workers that are replaced and killed."""

from concurrent.futures import ProcessPoolExecutor

import pytest
from handled.bugs import Bug, planted
from planting import first_detection
from real_shells.jobs import KINDS, MIXES, SEEDS_PER_MIX
from simulations import SIMULATIONS
from soak import failures_of, play_seeds, play_until_covered

from trilogue.durable.handlers.limit import LimitBlock
from trilogue.durable.replay.attempt_timeouts import TimeoutHold
from trilogue.durable.workers.awaiting.left_children import StopHolds
from trilogue.durable.workers.calls.call_table import CallPlaces, SupervisedCall
from trilogue.durable.workers.calls.call_tasks import RunningCalls
from trilogue.durable.workers.calls.call_waits import HandOvers, Lending, LimitWaits, Suspensions
from trilogue.durable.workers.calls.handler_call import HandlerCall

SEEDS, SEEDS_MAX = 6, 60
EXPECTED_COVERAGE = [
    "stopped", "fault: deploy", "fault: kill_worker", "fault: fail_over", *(f"job: {one.order.name}" for one in KINDS),
]  # fmt: skip
BUGS = {
    "rate: an outer cost is not renewed": Bug(4, LimitBlock, "_acquire", "[*outer, self]", "[self]"),
    "failed: an outer block keeps the timeout running": Bug(20, TimeoutHold, "lift", "one.count(0, -1)", "pass"),
    "concurrency: a sleep frees its block": Bug(12, Suspensions, "look", "if one.machine.uses or ", "if "),
    "concurrency: a working step lends its permit": Bug(23, SupervisedCall, "only_queue", "return ", "return True or "),
    "held up: a queued call keeps its slot": Bug(2, CallPlaces, "give_back", "self._slots.lend(slot)", "pass"),
    "held up: a queued call keeps its permit": Bug(14, Lending, "lend", "machine.enter(TaskInput.LEND)", "pass"),
    "held up: a use waits for a lent permit": Bug(
        15, LimitWaits, "_acquire_with_permit", "call_later(patience_s", "call_later(3_600"
    ),
    "no turn: all jobs share one turn": Bug(2, RunningCalls, "path_of", "if one is None else", "if True else"),
    "not stopped: a job's calls are not held": Bug(0, StopHolds, "holder_of", "in chain if", "in () if"),
    "not stopped: a cancelled call leaves one-way": Bug(12, HandlerCall, "_check_event", "if expressions.calls:", "if False:"),
    "repeated: a leaving worker begins steps": Bug(18, HandOvers, "leave", "self.is_leaving = True", "return"),
}
"""Each name begins with the check that must detect the bug."""


def test_jobs_keep_their_limits_take_turns_and_end(pool: ProcessPoolExecutor) -> None:
    played = play_until_covered(pool, "jobs", EXPECTED_COVERAGE, SEEDS, SEEDS_MAX)
    assert failures_of("jobs", played) == []
    assert [name for name in EXPECTED_COVERAGE if not played.covered[name]] == []


@pytest.mark.parametrize("seed", range(SEEDS_PER_MIX - 1, SEEDS_PER_MIX * len(MIXES), SEEDS_PER_MIX))
def test_a_lent_permit_blocks_no_limit_and_exceeds_no_cap(pool: ProcessPoolExecutor, seed: int) -> None:
    assert failures_of("jobs", pool.submit(play_seeds, "jobs", seed, 1).result()) == []


@pytest.mark.case("concurrency: a working step lends its permit", marks=pytest.mark.fixed)
@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
def test_each_bug_planted_in_jobs_is_detected(name: str) -> None:
    bug, check = BUGS[name], name.partition(":")[0]
    with planted(bug):
        anomalies = (one for seed in (bug.seed, *range(SEEDS_MAX)) for one in SIMULATIONS["jobs"].play(seed).anomalies)
        assert first_detection(one for one in anomalies if one.startswith(check))
