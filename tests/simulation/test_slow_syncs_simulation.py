"""The real processes under faults, on disks so slow that stores sync in a thread and writers keep several frames in flight."""

from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest
from real_shells.seeded_run import play
from real_shells.slow_syncs import SlowSyncsRun
from real_shells.sync_counts import count_syncs

SEEDS = 2


@pytest.mark.guarantee("G1", "G2", "G3")
def test_several_frames_in_flight_keep_the_guarantees_under_faults(pool: ProcessPoolExecutor) -> None:
    outcomes = [*pool.map(partial(play, kind=SlowSyncsRun), range(SEEDS))]
    assert {one.seed: one.anomalies for one in outcomes if one.anomalies} == {}
    assert sum(one.covered["early frames"] for one in outcomes) >= 10 * SEEDS


def test_each_write_waits_for_at_most_the_running_sync_and_its_own(pool: ProcessPoolExecutor) -> None:
    outcome = pool.submit(count_syncs, 1).result()
    assert outcome.anomalies == []
    assert 1 <= outcome.covered["independent sends"] <= 2
    assert 2 <= outcome.covered["independent calls"] <= 4
    assert 6 <= outcome.covered["three steps"] < 7
