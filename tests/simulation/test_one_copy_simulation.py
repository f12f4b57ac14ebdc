"""Simulate the growth from one copy to three under load and faults."""

from concurrent.futures import ProcessPoolExecutor

import pytest
from real_shells.one_copy_bugs import ONE_COPY_BUGS, first_anomaly_with_one_copy_bug
from soak import failures_of, play_until_covered

SEEDS, SEEDS_MAX = 6, 200
EXPECTED_COVERAGE = [
    "grown while running", "grown while stopped", "faults while copies are added", "restarts with the old settings",
    "ack: 1 copies", "ack: 3 copies",
]  # fmt: skip


@pytest.mark.guarantee("G1", "G2", "G3", "G11")
def test_nothing_is_lost_while_one_copy_grows_to_three_or_with_the_first_disk(pool: ProcessPoolExecutor) -> None:
    played = play_until_covered(pool, "one-copy", EXPECTED_COVERAGE, SEEDS, SEEDS_MAX)
    assert failures_of("one-copy", played) == []
    assert [name for name in EXPECTED_COVERAGE if not played.covered[name]] == []


@pytest.mark.long
def test_each_bug_planted_in_the_growth_from_one_copy_is_detected(pool: ProcessPoolExecutor) -> None:
    found = dict(zip(ONE_COPY_BUGS, pool.map(first_anomaly_with_one_copy_bug, ONE_COPY_BUGS), strict=True))
    print(*(f"{bug}: {anomaly[:100]} … {anomaly[-10:]}" for bug, anomaly in found.items()), sep="\n")
    assert [bug for bug, anomaly in found.items() if not anomaly] == []
