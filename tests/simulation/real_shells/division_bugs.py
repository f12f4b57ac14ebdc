"""Planted bugs for `DivisionRun`."""

from typing import Any

from planting import Patch, first_detection

from real_shells.division import play_division
from trilogue.actors.protocol.format.inherited_frames import ChildFilter
from trilogue.actors.protocol.format.records import Inherited
from trilogue.actors.protocol.replication import log_writer
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.session.followers import LogMarks

SEEDS_MAX = 60


async def _nothing(*_: Any) -> None:
    pass


def _keeps_names(self: Any, session: str, renamed: Any = ChildFilter._renamed) -> str | None:
    return renamed(self, session) and session


DIVISION_BUGS: dict[str, Patch] = {
    "internal sessions keep their names": (ChildFilter, "_renamed", _keeps_names),
    "a takeover adds an empty frame to a divided log": (log_writer, "ending_of", lambda _: None),
    "a new writer ignores how its log ends": (ReplicatedLog, "read_ending", _nothing),
    "positions do not count the other children's messages": (Inherited, "messages_before", property(lambda _: {})),
    "a parent's marks are refused": (LogMarks, "_has_inherited", _nothing),
}


def first_anomaly_with_division_bug(bug: str) -> str:
    """Plant the bug and try seeded runs. Return the first anomaly with its seed, or an empty string if there is none."""
    outcomes = (play_division(seed, patches=[DIVISION_BUGS[bug]]) for seed in range(SEEDS_MAX))
    return first_detection(f"{anomaly} (seed {outcome.seed})" for outcome in outcomes for anomaly in outcome.anomalies)
