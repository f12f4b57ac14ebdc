"""Workers, writers and stores are killed while calls stream, sleep, wait for approvals and are stopped."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from campaigns.background import AsyncWorkload
from campaigns.processes import Respawning, kill_one_of
from campaigns.runner import Fault, in_turn, run_campaign
from campaigns.supervised import SupervisedSystem
from errands.actors import NOTES, WORKERS
from errands.callers import Callers
from errands.checker import anomalies_of, notes_in
from local_system.bare import NEW, PATIENCE_S
from seeds import seed
from sizes import full_size

pytestmark = [pytest.mark.part("gate"), pytest.mark.starts_first]

PARTITIONS = 2
ROLES = ("worker", "writer", "worker", "store", "worker")
CALLS_AT_ONCE = 16


class Errands(AsyncWorkload):
    progress_per_fault = 8

    def __init__(self, system: SupervisedSystem, seed: int) -> None:
        super().__init__(seed)
        self._system = system
        self._notes = system.root / "notes.jsonl"
        self._workers: list[Respawning] = []
        self._callers: Callers | None = None

    def faults(self) -> dict[str, Fault]:
        return {"worker": partial(kill_one_of, self._workers)}

    def start(self) -> None:
        address, environment = ",".join(self._system.addresses), {**self._system.environment, NOTES: str(self._notes)}
        for place in range(WORKERS):
            worker = Respawning(f"worker-{place}", "errands.actors", [address, place], environment)
            self._workers.append(self.enter_context(worker))
        super().start()

    def progress(self) -> int:
        return len(self._callers.ended) if self._callers else 0

    async def load(self) -> None:
        async with self._system.client("caller") as client, asyncio.TaskGroup() as tasks:
            self._callers = callers = Callers(client, self.seed)
            calling = [tasks.create_task(callers.keep_calling()) for _ in range(CALLS_AT_ONCE)]
            await self.until_over()
            callers.must_end = True
            _, unfinished = await asyncio.wait(calling, timeout=PATIENCE_S)
            assert not unfinished, f"these calls have never ended: {callers.running}"

    def check(self) -> None:
        self.close()  # The workers must write no more notes.
        print(dict(counts := self._callers.counts()))
        assert [*anomalies_of(self._callers.ended, notes_in(self._notes))][:5] == []
        assert [what for what in ("stopped", "timed out", "signals stored") if not counts[what]] == []


@pytest.mark.parametrize("kills", [4, full_size(15)])
def test_long_calls_lose_and_repeat_nothing(tmp_path: Path, kills: int) -> None:
    with SupervisedSystem(tmp_path, record=NEW._replace(partitions=PARTITIONS)) as system, Errands(system, seed()) as errands:
        run_campaign(errands, in_turn(ROLES, kills), system.faults())
