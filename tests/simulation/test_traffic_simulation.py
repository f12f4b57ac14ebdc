"""Many short sessions with several senders, headers and keys, on the real processes under simulated faults."""

from collections import Counter

import pytest
from real_shells.seeded_run import play
from real_shells.traffic import TRAFFIC_BUGS, TrafficRun, first_anomaly_with_traffic_bug

SEEDS = 3


@pytest.mark.guarantee("G3", "G4", "G5")
def test_one_clients_posts_are_stored_once_and_in_order_whoever_their_senders_are() -> None:
    outcomes = [play(seed, kind=TrafficRun) for seed in range(SEEDS)]
    assert {one.seed: one.anomalies[:3] for one in outcomes if one.anomalies} == {}
    covered = sum((Counter(one.covered) for one in outcomes), Counter())
    assert min(covered[what] for what in ("short sessions", "repeated keys", "conflicting keys")) >= 10 * SEEDS


@pytest.mark.long
@pytest.mark.parametrize("bug", TRAFFIC_BUGS)
def test_each_planted_bug_is_detected(bug: str) -> None:
    assert first_anomaly_with_traffic_bug(bug).startswith(("outcome", "order"))
