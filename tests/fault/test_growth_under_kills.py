"""Workers, SessionActors and stores are killed while actors grow, also during snapshots. No call is lost or repeated."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections import Counter
from itertools import cycle, islice
from random import Random

import pytest

from growing.callers import Callers
from growing.worker import TRAP
from local_system.campaign import seed_of_this_run
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from sizes import full_size
from trilogue.client import Client
from trilogue.cluster.locate import locate

PARTITIONS, WORKERS = 2, 5
CALLS_BETWEEN_KILLS = 100
TEXT_BYTES_MAX = 60_000  # Snapshots are frequent and have several chunks, with the product's own sizes.
KILLS = [
    ("worker", True), ("session", True), ("store", True), ("worker", True),
    ("worker", False), ("session", False), ("store", False),
]  # fmt: skip
"""(the victim's role, whether it is killed during a snapshot)"""


class Worker:
    """A worker process that is restarted whenever it is killed."""

    def __init__(self, system: LocalSystem, place: int) -> None:
        words = ",".join(locate(None, system.data).addresses), system.data / "token", system.root, place, WORKERS
        command = [sys.executable, "-m", "growing.worker", *map(str, words)]
        self.process = subprocess.Popen(command, env=system.environment, stdout=subprocess.PIPE, process_group=0)
        self.pid = int(self.process.stdout.readline())

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        self.pid = int(self.process.stdout.readline())

    def close(self) -> None:
        assert self.process.poll() is None, "a worker exited unexpectedly"
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.communicate()


class Killer:
    """Kills processes while the callers make progress. It blocks, so it runs in a thread."""

    def __init__(self, system: LocalSystem, workers: list[Worker], callers: Callers, dice: Random) -> None:
        self._system, self._workers, self._callers, self._dice = system, workers, callers, dice
        self.during_snapshots: Counter[str] = Counter()

    def run(self, kills: list[tuple[str, bool]]) -> None:
        for role, is_in_snapshot in kills:
            eventually(self._system.is_well, COMMAND_TIMEOUT_S, "all actors have restarted")
            self._await_progress()
            victims = [self._actor_pid(role, partition) for partition in range(PARTITIONS)] if role != "worker" else []
            if is_in_snapshot:
                self._kill_in_snapshot(role, victims)
            else:
                self._kill(self._dice.choice(victims or [one.pid for one in self._workers]))
        self._await_progress()

    def _actor_pid(self, role: str, partition: int) -> int:
        owner = eventually(lambda: self._system.owner_of(partition), COMMAND_TIMEOUT_S, "the partition has a writer")
        return self._system.pid_of(owner["name"] if role == "session" else self._dice.choice(owner["members"]))

    def _kill_in_snapshot(self, role: str, victims: list[int]) -> None:
        """Kill a worker that stands between a snapshot's first chunk and its commit, or the victim in that partition."""
        root = self._system.root
        (root / TRAP).touch()
        [trapped] = eventually(lambda: [*root.glob("trapped *")], COMMAND_TIMEOUT_S, "a worker writes a snapshot")
        pid, partition = map(int, trapped.name.split()[1:])
        self._kill(victims[partition] if victims else pid)
        trapped.unlink()
        self.during_snapshots[role] += 1

    def _kill(self, pid: int) -> None:
        if worker := next((one for one in self._workers if one.pid == pid), None):
            worker.kill()
        else:
            self._system.signal(pid, signal.SIGKILL)

    def _await_progress(self) -> None:
        counts = self._callers.counts
        wanted = counts["calls"] + CALLS_BETWEEN_KILLS
        eventually(lambda: counts["calls"] >= wanted, COMMAND_TIMEOUT_S, "the callers make progress")


@pytest.mark.long
@pytest.mark.parametrize("count", [7, full_size(50)])
@pytest.mark.guarantee("G12", "G13", "G14")
def test_growing_actors_on_more_workers_than_partitions_lose_and_repeat_nothing_under_kills(count: int) -> None:
    print(f"TRILOGUE_FAULT_SEED={(seed := seed_of_this_run())}")
    kills = Random(seed).sample([*islice(cycle(KILLS), count)], count)

    async def campaign() -> None:
        known = locate(None, system.data)
        async with Client("user", address=",".join(known.addresses), token=known.token) as client:
            callers = Callers(client, Random(seed), chats=12, diaries=4, size_max=TEXT_BYTES_MAX)
            killer = Killer(system, workers, callers, Random(seed))
            killing = asyncio.ensure_future(asyncio.to_thread(killer.run, kills))
            await asyncio.gather(killing, callers.call_while(lambda: not killing.done(), at_once=12, pause_s=0.3))
            assert (await callers.anomalies(COMMAND_TIMEOUT_S))[:10] == []
        print(f"{count} kills, during snapshots: {killer.during_snapshots}\n{callers.counts}\n{callers.calls_by_worker}")
        assert killer.during_snapshots == Counter(role for role, is_in_snapshot in kills if is_in_snapshot)
        assert min(callers.counts[what] for what in ("failed calls", "read-only calls", "scheduled calls")) > 0
        # A worker that only stood in for a killed one does not count.
        assert sum(calls > callers.counts["calls"] / 20 for calls in callers.calls_by_worker.values()) > PARTITIONS

    with LocalSystem(PARTITIONS) as system, contextlib.ExitStack() as ends:
        workers = [ends.enter_context(contextlib.closing(Worker(system, place))) for place in range(WORKERS)]
        asyncio.run(campaign())
