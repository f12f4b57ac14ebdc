"""Atomic batches on real processes, while their writer and its stores are killed."""

import contextlib
from pathlib import Path
from random import Random

import pytest

from batch_load import KINDS, BatchLoad
from campaigns.background import AsyncWorkload
from campaigns.runner import in_turn, run_campaign
from campaigns.supervised import WRITERS_AND_STORES, SupervisedSystem
from seeds import seed
from sizes import full_size
from trilogue.actors.protocol.limits import MIB


class Batches(AsyncWorkload):
    progress_per_fault = 5

    def __init__(self, system: SupervisedSystem, seed: int) -> None:
        super().__init__(seed)
        self._system = system
        self._load = BatchLoad(Random(seed), self.is_over.is_set, 0.05, 3 * MIB // 2)
        self.counts = self._load.counts

    def progress(self) -> int:
        return self.counts["plain"]

    async def load(self) -> list[str]:
        async with contextlib.AsyncExitStack() as stack:
            return await self._load.run([await stack.enter_async_context(self._system.client("ann")) for _ in range(3)])


@pytest.mark.parametrize("kills", [1, full_size(14)])
@pytest.mark.guarantee("G19")
def test_no_batch_is_partly_visible_or_stored_twice_while_processes_are_killed(tmp_path: Path, kills: int) -> None:
    with SupervisedSystem(tmp_path) as system, Batches(system, seed()) as batches:
        run_campaign(batches, in_turn(WRITERS_AND_STORES, kills), system.faults())
    print(dict(batches.counts))
    assert min(batches.counts[what] for what in (*KINDS, "refused", "repeated")) >= kills // 10
