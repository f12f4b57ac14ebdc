"""Simulate growing actors on more workers than partitions, and compare them with a plain list and dict."""

from concurrent.futures import ProcessPoolExecutor

import pytest
from real_shells.growth import FAULTS
from real_shells.growth_bugs import GROWTH_BUGS, first_anomaly_with_growth_bug
from soak import failures_of, play_until_covered

pytestmark = pytest.mark.part("programs")

SEEDS, SEEDS_MAX = 10, 200
EXPECTED_COVERAGE = [
    *(f"fault: {fault}" for fault in FAULTS), "failed calls", "read-only calls", "scheduled calls",
    "in a snapshot: kill worker", "in a snapshot: kill writer", "more busy workers than partitions",
]  # fmt: skip


@pytest.mark.guarantee("G12", "G13", "G14")
def test_growing_actors_equal_plain_ones_while_workers_crash_join_and_leave(pool: ProcessPoolExecutor) -> None:
    played = play_until_covered(pool, "growth", EXPECTED_COVERAGE, SEEDS, SEEDS_MAX)
    assert failures_of("growth", played) == []
    assert [name for name in EXPECTED_COVERAGE if not played.covered[name]] == []


@pytest.mark.long
def test_each_bug_planted_in_change_logs_and_shares_is_detected(pool: ProcessPoolExecutor) -> None:
    found = dict(zip(GROWTH_BUGS, pool.map(first_anomaly_with_growth_bug, GROWTH_BUGS), strict=True))
    print(*(f"{bug}: {anomaly[:100]} … {anomaly[-10:]}" for bug, anomaly in found.items()), sep="\n")
    assert [bug for bug, anomaly in found.items() if not anomaly] == []
