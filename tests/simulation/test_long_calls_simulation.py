"""Calls that stream, sleep, wait for signals and are stopped, on the real processes under simulated faults."""

from concurrent.futures import ProcessPoolExecutor

import pytest
from handled.bugs import Bug, planted
from planting import first_detection
from real_shells.long_calls import LongCallsRun
from real_shells.seeded_run import play
from soak import failures_of, play_until_covered

from trilogue.durable.workers.rules import dispatcher, next_commits

pytestmark = pytest.mark.part("programs")

SEEDS, SEEDS_MAX = 2, 60
EXPECTED_COVERAGE = ("approved", "timed out", "stopped", "children stopped", "signals stored", "signals too late")
BUGS = {
    "a rewritten commit drops a new signal": Bug(0, dispatcher.Dispatcher, "rebase", "*remaining(added, lost.cursor, {})", ""),
    "a received signal stays in the commit": Bug(0, next_commits, "remaining", "one.token not in taken", "True"),
}


def test_long_calls_lose_and_repeat_nothing(pool: ProcessPoolExecutor) -> None:
    played = play_until_covered(pool, "long-calls", EXPECTED_COVERAGE, SEEDS, SEEDS_MAX)
    assert failures_of("long-calls", played) == []
    assert [name for name in EXPECTED_COVERAGE if not played.covered[name]] == []


@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
def test_each_bug_planted_in_long_calls_is_detected(name: str) -> None:
    with planted(BUGS[name]):
        assert first_detection(one for seed in range(SEEDS_MAX) for one in play(seed, kind=LongCallsRun).anomalies)
