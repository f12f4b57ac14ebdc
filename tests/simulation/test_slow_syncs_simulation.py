"""The real processes under faults, on disks so slow that stores sync in a thread and writers keep several frames in flight."""

from concurrent.futures import ProcessPoolExecutor

import pytest
from real_shells.slow_syncs import play_slowly
from real_shells.sync_counts import count_syncs

from sizes import sizes


@pytest.mark.guarantee("G1", "G2", "G3")
@sizes("seeds", ci=2, long=14)
def test_several_frames_in_flight_keep_the_guarantees_under_faults(pool: ProcessPoolExecutor, seeds: int) -> None:
    outcomes = [*pool.map(play_slowly, range(seeds))]
    assert {one.seed: one.anomalies for one in outcomes if one.anomalies} == {}
    assert sum(one.covered["early frames"] for one in outcomes) >= 10 * seeds


def test_each_write_waits_for_at_most_the_running_sync_and_its_own(pool: ProcessPoolExecutor) -> None:
    outcome = pool.submit(count_syncs, 1).result()
    assert outcome.anomalies == []
    assert 1 <= outcome.covered["independent sends"] <= 2
    assert 2 <= outcome.covered["independent calls"] <= 4
    assert 6 <= outcome.covered["three steps"] < 7
