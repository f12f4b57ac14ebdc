"""Patterns, listings, times, batches, headers, retention rules and datasets together, while real processes are killed."""

from pathlib import Path
from random import Random

import pytest

from campaigns.background import AsyncWorkload
from campaigns.runner import in_turn, run_campaign
from campaigns.supervised import WRITERS_AND_STORES, SupervisedSystem
from features.checker import Policy, Record
from features.load import FeatureLoad
from local_system.bare import NEW, PATIENCE_S, TOKEN
from seeds import seed
from trilogue.actors.protocol.limits import tuned
from trilogue.client import RetentionRule

RULES = (RetentionRule("order-*"), RetentionRule("log-*", last=5), RetentionRule("token-*", keep_s=2))


class Features(AsyncWorkload):
    progress_per_fault = 15

    def __init__(self, system: SupervisedSystem, seed: int) -> None:
        super().__init__(seed)
        self._system = system
        record = Record([Policy(RULES, 0, began=0)], clock_error_s=1)
        self._load = FeatureLoad(Random(seed), record, self.is_over.is_set, 0.2)
        self.counts = self._load.counts

    def progress(self) -> int:
        return self.counts["post"]

    async def load(self) -> list[str]:
        async with self._system.client("ann") as writer, self._system.client("bob") as reader:
            return await self._load.run(writer, reader, ",".join(self._system.addresses), TOKEN, PATIENCE_S)


@pytest.mark.long
@pytest.mark.guarantee("G15", "G17", "G18", "G19", "G20")
@pytest.mark.parametrize("kills", [7])
def test_all_features_used_at_once_keep_their_guarantees_while_processes_are_killed(tmp_path: Path, kills: int) -> None:
    record, limits = NEW._replace(keep_rules=RULES), tuned(retention_look_ms=300, erase_every_ms=2_000)
    with SupervisedSystem(tmp_path, record=record, limits=limits) as system, Features(system, seed()) as features:
        run_campaign(features, in_turn(WRITERS_AND_STORES, kills), system.faults())
    print(dict(features.counts))
    assert [what for what in ("followed", "dataset rows", "searches", "send_batch") if features.counts[what] < kills] == []
