"""Simulate divisions of the partitions under load and faults."""

from concurrent.futures import ProcessPoolExecutor

import pytest
from real_shells.division_bugs import DIVISION_BUGS, first_anomaly_with_division_bug
from soak import failures_of, play_until_covered

SEEDS, SEEDS_MAX = 10, 200
EXPECTED_COVERAGE = ["divisions", "abandoned", "at a switch: kill parent", "at a switch: kill child", "scheduled calls"]


@pytest.mark.guarantee("G2", "G3", "G4", "G5", "G12")
def test_nothing_is_lost_repeated_or_reordered_while_partitions_are_added(pool: ProcessPoolExecutor) -> None:
    played = play_until_covered(pool, "division", EXPECTED_COVERAGE, SEEDS, SEEDS_MAX)
    assert failures_of("division", played) == []
    assert [name for name in EXPECTED_COVERAGE if not played.covered[name]] == []


@pytest.mark.long
def test_each_bug_planted_in_divisions_is_detected(pool: ProcessPoolExecutor) -> None:
    found = dict(zip(DIVISION_BUGS, pool.map(first_anomaly_with_division_bug, DIVISION_BUGS), strict=True))
    print(*(f"{bug}: {anomaly[:100]} … {anomaly[-10:]}" for bug, anomaly in found.items()), sep="\n")
    assert [bug for bug, anomaly in found.items() if not anomaly] == []
