"""Planted bugs for `OneCopyRun`."""

from typing import Any

from planting import Patch, first_detection

from real_shells.one_copy import play_one_copy
from trilogue.actors.replication import replicated_log
from trilogue.cluster.control.coordinator import Coordinator
from trilogue.cluster.control.register_keeper import RegisterKeeper

SEEDS_MAX = 60


async def _yes(*_: Any) -> bool:
    return True


ONE_COPY_BUGS: dict[str, list[Patch]] = {
    "acks report the configured copies": [(replicated_log.ReplicatedLog, "copies", property(lambda log: log._config.copies))],
    "the growth ends before the frames are copied": [(Coordinator, "_has_copies", _yes)],
    "the growth ends before the voters are added": [(RegisterKeeper, "has_voters_for", lambda *_: True)],
    "a takeover is ordered with the old settings": [(Coordinator, "_wait_for_settings", _yes)],
    "a spare with the old settings creates a register": [(replicated_log, "FOUNDERS", 1)],
}


def first_anomaly_with_one_copy_bug(bug: str) -> str:
    """Plant the bug and try seeded runs. Return the first anomaly with its seed, or an empty string if there is none."""
    outcomes = (play_one_copy(seed, patches=ONE_COPY_BUGS[bug]) for seed in range(SEEDS_MAX))
    return first_detection(f"{anomaly} (seed {outcome.seed})" for outcome in outcomes for anomaly in outcome.anomalies)
