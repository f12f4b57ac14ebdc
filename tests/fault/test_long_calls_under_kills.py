"""Workers, writers and stores are killed while calls stream, sleep, wait for approvals and are stopped."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from errands.actors import NOTES, WORKERS
from errands.callers import Callers
from errands.checker import anomalies_of, notes_in
from local_system.bare import NEW, PATIENCE_S, BareSystem
from local_system.campaign import seed_of_this_run
from sizes import full_size

PARTITIONS = 2
ROLES = ("worker", "writer", "worker", "store", "worker")
CALLS_AT_ONCE = 16
CALLS_BETWEEN_KILLS = 8


class Victims:
    """Kills the processes of a system and its workers. It also does the Supervisor's work."""

    def __init__(self, system: BareSystem, workers: list[subprocess.Popen[bytes]]) -> None:
        self._system = system
        self._workers = workers
        *self._writers, self._spare = system.sessions

    def kill(self, role: str, dice: Random) -> None:
        system = self._system
        if role == "worker":
            os.kill(int(dice.choice(self._workers).stdout.readline()), signal.SIGKILL)
        elif role == "store":
            system.restart(store := dice.choice(system.stores))
            system.until(store, name=store)
        else:
            partition = dice.randrange(PARTITIONS)
            epoch = system.until(writer := self._writers[partition], state="open")["epoch"]
            system.restart(writer)
            self._writers[partition], self._spare = self._spare, writer
            system.take(self._writers[partition], partition, epoch)


@contextlib.contextmanager
def running_worker(system: BareSystem, place: int, notes: Path) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "errands.actors", ",".join(system.addresses), str(place)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), NOTES: str(notes)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, process_group=0) as process:
        try:
            yield process
            assert process.poll() is None, "a worker has exited without being killed"
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


async def call_under_kills(system: BareSystem, kills: int, kill: Callable[[str, Random], None], seed: int) -> Callers:
    dice = Random(seed)
    async with system.client("caller") as client, asyncio.TaskGroup() as tasks:
        callers = Callers(client, seed)
        calling = [tasks.create_task(callers.keep_calling()) for _ in range(CALLS_AT_ONCE)]
        for number in range(kills):
            await asyncio.wait_for(callers.until_ended(len(callers.ended) + CALLS_BETWEEN_KILLS), PATIENCE_S)
            await asyncio.to_thread(kill, ROLES[number % len(ROLES)], dice)
        callers.must_end = True
        _, unfinished = await asyncio.wait(calling, timeout=PATIENCE_S)
        assert not unfinished, f"these calls have never ended: {callers.running}"
    return callers


@pytest.mark.parametrize("kills", [4, full_size(50)])
def test_long_calls_lose_and_repeat_nothing(tmp_path: Path, kills: int) -> None:
    print(f"TRILOGUE_FAULT_SEED={(seed := seed_of_this_run())}")
    path = tmp_path / "notes.jsonl"
    with contextlib.ExitStack() as stack:
        record = NEW._replace(partitions=PARTITIONS)
        system = stack.enter_context(BareSystem(tmp_path, stores=3, sessions=PARTITIONS + 1, record=record))
        system.start(*system.stores, *system.sessions)
        workers = [stack.enter_context(running_worker(system, place, path)) for place in range(WORKERS)]
        for partition in range(PARTITIONS):
            system.take(system.sessions[partition], partition)
        callers = asyncio.run(call_under_kills(system, kills, Victims(system, workers).kill, seed))
    print(f"{kills} kills: {dict(counts := callers.counts())}")
    assert [*anomalies_of(callers.ended, notes_in(path))][:5] == []
    assert [what for what in ("stopped", "timed out", "signals stored") if not counts[what]] == []
