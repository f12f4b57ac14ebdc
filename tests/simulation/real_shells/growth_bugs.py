"""Planted bugs for `GrowthRun`, in change logs and in the division of a partition among workers."""

from typing import Any

from planting import Patch, first_detection

from real_shells.growth import play_growth
from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits import chunked_log, state_log
from trilogue.durable.bookkeeping.checkpoints import Checkpoint
from trilogue.durable.workers.rules import state_keeper
from trilogue.durable.workers.rules.partition_progress import PartitionProgress

SEEDS_MAX = 300  # The search ends at the first detection, and few seeds detect the bug in checkpoints.


def _trims_one_more(former: Any, manifest: Any) -> int:
    return (seq := chunked_log.trimmed_before(former, manifest)) and seq + 1


async def _always_stored(self: Any, session: str, number: int, *bodies: bytes, write: Any = PartitionAccess.write_new) -> int:
    await write(self, session, number, *bodies)
    return len(bodies)


def _without_tail(self: Any, finish: Any = chunked_log.ChunkReader.finish) -> Any:
    self.manifest = self.manifest._replace(tail=b"")
    return finish(self)


def _without_last_collection(state: Any, contents_of: Any = state_log._contents_of) -> Any:
    return ((number, edit) for number, edit in contents_of(state) if len(edit) == 1 or number != max(state.collections))


def _keeps_any_state(self: Any, handled: Any, packed: bytes, state_of: Any = state_keeper.StateKeeper.state_of) -> Any:
    if (entry := self.cache._entries.get((handled.session, LogKind.STATE))) is not None:
        handled.stored = entry.value._replace(packed=packed)
    return state_of(self, handled, packed)


def _skips_alarms(
    self: Any, effect: Any, span: int, _runs: Any, upto: int = 0, loaded: Any = PartitionProgress.alarms_loaded
) -> None:
    loaded(self, effect, span, [], upto)


GROWTH_BUGS: dict[str, Patch] = {
    "a snapshot's first chunk is trimmed": (state_keeper, "trimmed_before", _trims_one_more),
    "a crashed worker's chunk counts as the next one": (PartitionAccess, "write_new", _always_stored),
    "a loader ignores the changes in the commit": (chunked_log.ChunkReader, "finish", _without_tail),
    "a snapshot omits the items of one collection": (state_log, "_contents_of", _without_last_collection),
    "a worker trusts its cache after an actor has returned": (state_keeper.StateKeeper, "state_of", _keeps_any_state),
    "a worker's checkpoint counts for all shares": (Checkpoint, "merged", lambda _self, own, *_: own),
    "a share's new owner ignores its stored alarms": (PartitionProgress, "alarms_loaded", _skips_alarms),
}


def first_anomaly_with_growth_bug(bug: str) -> str:
    """Plant the bug and try seeded runs. Return the first anomaly with its seed, or an empty string if there is none."""
    outcomes = (play_growth(seed, patches=[GROWTH_BUGS[bug]]) for seed in range(SEEDS_MAX))
    return first_detection(f"{anomaly} (seed {outcome.seed})" for outcome in outcomes for anomaly in outcome.anomalies)
