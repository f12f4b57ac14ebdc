"""The real processes under faults, on disks so slow that stores sync in a thread and writers keep several frames in flight."""

from concurrent.futures import ProcessPoolExecutor

import pytest
from real_shells.slow_syncs import play_slowly

from sizes import sizes


@pytest.mark.guarantee("G1", "G2", "G3")
@sizes("seeds", ci=2, long=14)
def test_several_frames_in_flight_keep_the_guarantees_under_faults(pool: ProcessPoolExecutor, seeds: int) -> None:
    outcomes = [*pool.map(play_slowly, range(seeds))]
    assert {one.seed: one.anomalies for one in outcomes if one.anomalies} == {}
    assert sum(one.covered["early frames"] for one in outcomes) >= 10 * seeds
