"""Simulate replicas that move between stores under load and faults."""

from concurrent.futures import ProcessPoolExecutor

import pytest
from real_shells.moves import MOVE_BUGS, first_anomaly_with_move_bug
from soak import failures_of, play_until_covered

SEEDS, SEEDS_MAX = 4, 100
EXPECTED_COVERAGE = ["a move is completed", "a move is abandoned", "a store is released", "a released store joins again"]


@pytest.mark.fault("Any process is killed while a replica moves")
@pytest.mark.guarantee("G1", "G2", "G3", "G11")
def test_moves_lose_nothing_and_end_with_even_stores_and_freed_space(pool: ProcessPoolExecutor) -> None:
    played = play_until_covered(pool, "moves", EXPECTED_COVERAGE, SEEDS, SEEDS_MAX)
    assert failures_of("moves", played) == []
    assert [name for name in EXPECTED_COVERAGE if not played.covered[name]] == []


@pytest.mark.long
def test_each_bug_planted_in_the_moves_is_detected(pool: ProcessPoolExecutor) -> None:
    found = dict(zip(MOVE_BUGS, pool.map(first_anomaly_with_move_bug, MOVE_BUGS), strict=True))
    print(*(f"{bug}: {anomaly[:100]} … {anomaly[-10:]}" for bug, anomaly in found.items()), sep="\n")
    assert [bug for bug, anomaly in found.items() if not anomaly] == []
