"""Workers, SessionActors and stores are killed while actors grow, also during snapshots. No call is lost or repeated."""

import contextlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random

import pytest

from campaigns.background import AsyncWorkload
from campaigns.processes import Respawning, kill_one_of
from campaigns.runner import Fault, Strike, run_campaign, shuffled
from campaigns.supervised import SupervisedSystem
from growing.callers import Callers
from growing.worker import TRAP
from local_system.bare import NEW, PATIENCE_S
from local_system.waiting import eventually
from seeds import seed

PARTITIONS, WORKERS = 2, 5
TEXT_BYTES_MAX = 60_000  # Snapshots are frequent and have several chunks, with the product's own sizes.
FAULTS = (
    "worker in a snapshot",
    "writer in a snapshot",
    "store in a snapshot",
    "worker in a snapshot",
    "worker",
    "writer",
    "store",
)


class Growth(AsyncWorkload):
    progress_per_fault = 100

    def __init__(self, system: SupervisedSystem, seed: int) -> None:
        super().__init__(seed)
        self._system = system
        self._workers: list[Respawning] = []
        self._callers: Callers | None = None

    def faults(self) -> dict[str, Fault]:
        return {
            "worker": partial(kill_one_of, self._workers),
            "worker in a snapshot": lambda _: Strike("the snapshot's worker", self._kill_worker_in_snapshot),
            "writer in a snapshot": partial(self._aim_at_snapshot, "writer"),
            "store in a snapshot": partial(self._aim_at_snapshot, "store"),
        }

    def _kill_worker_in_snapshot(self) -> None:
        with self._snapshot() as (pid, _):
            [worker] = [one for one in self._workers if one.pid == pid]
            worker.kill()

    def _aim_at_snapshot(self, role: str, dice: Random) -> Strike:
        """Choose a victim in each partition, because the next snapshot may be in any of them."""
        strikes = [self._system.aim(role, dice, partition) for partition in range(PARTITIONS)]

        def kill_and_recover() -> None:
            with self._snapshot() as (_, partition):
                strikes[partition].inject()
            strikes[partition].recover()

        return Strike(" or ".join(one.victim for one in strikes), kill_and_recover)

    @contextlib.contextmanager
    def _snapshot(self) -> Iterator[tuple[int, int]]:
        """Hold a worker between a snapshot's first chunk and its commit. Yield its process id and the partition."""
        root = self._system.root
        (root / TRAP).touch()
        [trapped] = eventually(lambda: [*root.glob("trapped *")], PATIENCE_S, "a worker writes a snapshot")
        _, pid, partition = trapped.name.split()
        yield int(pid), int(partition)
        trapped.unlink()

    def start(self) -> None:
        system = self._system
        for place in range(WORKERS):
            arguments = ",".join(system.addresses), system.data / "token", system.root, place, WORKERS, self.seed
            worker = Respawning(f"worker-{place}", "growing.worker", arguments, system.environment)
            self._workers.append(self.enter_context(worker))
        assert all(one.pid for one in self._workers)  # Otherwise the first workers would take all calls.
        super().start()

    def progress(self) -> int:
        return self._callers.counts["calls"] if self._callers else 0

    async def load(self) -> list[str]:
        async with self._system.client("user") as client:
            self._callers = Callers(client, Random(self.seed), chats=12, diaries=4, size_max=TEXT_BYTES_MAX)
            await self._callers.call_while(lambda: not self.is_over.is_set(), at_once=12, pause_s=0.3)
            return await self._callers.anomalies(PATIENCE_S)

    def check(self) -> None:
        super().check()
        counts, calls_by_worker = self._callers.counts, self._callers.calls_by_worker
        print(f"{counts}\n{calls_by_worker}")
        assert min(counts[what] for what in ("failed calls", "read-only calls", "scheduled calls")) > 0
        # A worker that only stood in for a killed one does not count.
        assert sum(calls > counts["calls"] / 20 for calls in calls_by_worker.values()) > PARTITIONS


@pytest.mark.long
@pytest.mark.parametrize("count", [7])
@pytest.mark.guarantee("G12", "G13", "G14")
def test_growing_actors_on_more_workers_than_partitions_lose_and_repeat_nothing_under_kills(tmp_path: Path, count: int) -> None:
    record = NEW._replace(partitions=PARTITIONS)
    with SupervisedSystem(tmp_path, stores=4, record=record) as system, Growth(system, seed()) as growth:
        run_campaign(growth, shuffled(FAULTS, count, growth.dice), system.faults())
