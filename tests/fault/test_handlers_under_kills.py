"""Workers, SessionActors and stores are killed and paused under load. Each event and each send takes effect exactly once."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from random import Random

import pytest

from local_system.campaign import seed_of_this_run
from local_system.recording_worker import GROUP, LONGEST_S
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from recording_handler import DOINGS, TARGETS, anomalies_of
from sizes import full_size
from trilogue.client import Client
from trilogue.client.management import group_status, operator_commands
from trilogue.cluster import App
from trilogue.cluster.locate import locate

PARTITIONS = 2
SEATS = ((0, 2), (1, 2), (0, 0))  # The last worker competes for all partitions.
BURST = 60
GAP_S = 0.3


class RestartingWorker:
    """A worker process that is restarted whenever it is killed."""

    def __init__(self, system: LocalSystem, place: int, places: int) -> None:
        words = ",".join(locate(None, system.data).addresses), system.data / "token", system.root / "steps", place, places
        self._process = subprocess.Popen(
            [sys.executable, "-m", "local_system.recording_worker", *map(str, words)],
            env=system.environment, stdout=subprocess.PIPE, process_group=0,
        )  # fmt: skip
        self._pid = int(self._process.stdout.readline())
        self.is_stopped = False

    def kill(self) -> None:
        os.kill(self._pid, signal.SIGKILL)
        self._pid = int(self._process.stdout.readline())

    def stop(self, seconds: float) -> None:
        self.is_stopped = True
        os.kill(self._pid, signal.SIGSTOP)
        asyncio.get_running_loop().call_later(seconds, self._go_on)

    def _go_on(self) -> None:
        self.is_stopped = False
        os.kill(self._pid, signal.SIGCONT)

    def close(self) -> None:
        assert self._process.poll() is None, "a worker exited unexpectedly"
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate()


@pytest.mark.long
@pytest.mark.parametrize(("sessions", "kills", "stops", "actors"), [(100, 10, 2, 1), full_size(3_000, 200, 40, 20)])
@pytest.mark.guarantee("G5")
def test_handler_effects_are_stored_exactly_once_while_processes_are_killed(
    sessions: int, kills: int, stops: int, actors: int
) -> None:
    print(f"TRILOGUE_FAULT_SEED={(seed := seed_of_this_run())}")
    dice, names = Random(seed), [f"s-{k}" for k in range(sessions)]
    faults = ["kill"] * kills + ["stop"] * stops + ["session", "store"] * actors
    dice.shuffle(faults)

    async def campaign() -> None:
        known = locate(None, system.data)
        async with Client("user", address=",".join(known.addresses), token=known.token) as client:
            await asyncio.gather(*(client.post(name, b"plain") for name in names))
            for fault in faults:
                await hurt(fault, system, workers, client, names, dice)
            await client.flush()
            assert await find_anomalies(system, client, names) == []

    with LocalSystem(PARTITIONS) as system, contextlib.ExitStack() as ends:
        workers = [ends.enter_context(contextlib.closing(RestartingWorker(system, *seat))) for seat in SEATS]
        asyncio.run(campaign())


async def hurt(
    fault: str, system: LocalSystem, workers: list[RestartingWorker], client: Client, names: list[str], dice: Random
) -> None:
    """Send a burst of messages, and inject the fault while they are being handled."""
    while not (running := [one for one in workers if not one.is_stopped]):  # noqa: ASYNC110
        await asyncio.sleep(GAP_S)
    victim = await asyncio.to_thread(actor_to_kill, system, fault, dice) if fault in ("session", "store") else 0
    for name in dice.choices(names, k=BURST) + dice.choices(names[:8], k=BURST // 10):
        client.post(name, dice.choice(DOINGS))
    await asyncio.sleep(dice.uniform(0, 0.05))
    if victim:
        system.signal(victim, signal.SIGKILL)
    elif fault == "kill":
        dice.choice(running).kill()
    else:
        dice.choice(running).stop(dice.uniform(0.5, 6))
    await asyncio.sleep(GAP_S)


def actor_to_kill(system: LocalSystem, role: str, dice: Random) -> int:
    """Return the process id of a partition's writer, or of one of its stores."""
    partition = dice.randrange(PARTITIONS)
    owner = eventually(lambda: system.is_well() and system.owner_of(partition), COMMAND_TIMEOUT_S, "all actors have restarted")
    return system.pid_of(owner["name"] if role == "session" else dice.choice(owner["members"]))


async def find_anomalies(system: LocalSystem, client: Client, names: list[str]) -> list[str]:
    """Return the anomalies that remain at the deadline. Earlier anomalies may just be unfinished work."""
    app, clock = App(GROUP), asyncio.get_running_loop().time
    app.on("s-*")(print)
    deadline = clock() + COMMAND_TIMEOUT_S
    while True:
        await asyncio.sleep(LONGEST_S)
        status = await group_status.status(client, GROUP)
        for parked in status["parked"]:
            assert parked["reason"].endswith("flaky"), parked["reason"]
            await operator_commands.order(client, GROUP, parked["session"], "retry")
        if status["behind"]["messages"] and clock() < deadline:
            continue
        diaries = {name: (await app.state(client, name)).get("entries", []) for name in names}
        messages = {name: await client.history(name, limit=10**6) for name in (*names, *TARGETS)}
        lines = (system.root / "steps").read_text().splitlines()
        steps = [json.loads(line) for line in lines if line.endswith("]")]  # A kill may truncate a line.
        found = anomalies_of(GROUP, diaries, messages, steps)
        if not found or clock() > deadline:
            events, sends = sum(map(len, diaries.values())), sum(len(messages[name]) for name in TARGETS)
            print(f"{events:,} events, {sends:,} sends, {len(dict(steps)):,} steps, which were seen {len(steps):,} times")
            return found
