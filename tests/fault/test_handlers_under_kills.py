"""Workers, SessionActors and stores are killed and paused under load. Each event and each send takes effect exactly once."""

import asyncio
import contextlib
import json
import os
import signal
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random

import pytest

from campaigns.processes import Respawning, kill_one_of
from campaigns.runner import Fault, Strike, Workload, in_turn, run_campaign, shuffled
from campaigns.supervised import SupervisedSystem
from local_system.bare import NEW, PATIENCE_S, TOKEN
from local_system.recording_worker import GROUP, LONGEST_S
from local_system.waiting import eventually
from recording_handler import DOINGS, TARGETS, anomalies_of
from seeds import seed
from sizes import full_size
from trilogue.client import Client, SyncClient
from trilogue.cluster import App
from trilogue.durable.management import group_status, operator_commands

pytestmark = [pytest.mark.part("gate"), pytest.mark.starts_first]

PARTITIONS = 2
SEATS = ((0, 2), (1, 2), (0, 0))  # The last worker competes for all partitions.
BURST = 60
GAP_S = 0.3
PAUSES_S = {"hung worker": (4.0, 6.0), "paused worker": (0.5, 3.0)}  # A worker loses its sessions after 3 s.


class Handlers(Workload):
    def __init__(self, system: SupervisedSystem, seed: int, sessions: int) -> None:
        super().__init__(seed)
        self._system = system
        self._names = [f"s-{k}" for k in range(sessions)]
        self._workers: list[Respawning] = []
        self._paused: set[Respawning] = set()

    def faults(self) -> dict[str, Fault]:
        pauses = {name: partial(self._aim_pause, name) for name in PAUSES_S}
        return {"worker": lambda dice: kill_one_of(self._running(self._workers), dice), **pauses}

    def _running(self, workers: list[Respawning]) -> list[Respawning]:
        return eventually(lambda: [one for one in workers if one not in self._paused], PATIENCE_S, "a worker runs")

    def _aim_pause(self, fault: str, dice: Random) -> Strike:
        """The pause ends automatically, so the next faults hit during it."""
        workers = self._workers[:-1] if fault == "hung worker" else self._workers  # Nobody stands in for the last one.
        victim, pause_s = dice.choice(self._running(workers)), dice.uniform(*PAUSES_S[fault])

        def go_on() -> None:
            os.kill(victim.pid, signal.SIGCONT)
            self._paused.remove(victim)

        def pause() -> None:
            self._paused.add(victim)
            os.kill(victim.pid, signal.SIGSTOP)
            (timer := threading.Timer(pause_s, go_on)).start()
            self.callback(timer.join)

        return Strike(f"{victim.name}, for {pause_s:.1f} s", pause)

    def start(self) -> None:
        system, address = self._system, ",".join(self._system.addresses)
        for number, seat in enumerate(SEATS):
            arguments = address, system.data / "token", system.root / "steps", *seat, self.seed
            worker = Respawning(f"worker-{number}", "local_system.recording_worker", arguments, system.environment)
            self._workers.append(self.enter_context(worker))
        assert all(one.pid for one in self._workers)  # The first fault must not hit before the workers run.
        self._client = self.enter_context(SyncClient("user", address=address, token=TOKEN, connect_timeout_s=PATIENCE_S))
        for name in self._names:
            self._client.post(name, b"plain")
        self._client.flush()

    @contextlib.contextmanager
    def exposed(self, fault: str) -> Iterator[None]:
        """Send a burst of messages, so that the fault hits while they are being handled."""
        self._send_burst()
        time.sleep(self.dice.uniform(0, 0.05))
        yield
        time.sleep(GAP_S)

    def _send_burst(self) -> None:
        for name in self.dice.choices(self._names, k=BURST) + self.dice.choices(self._names[:8], k=BURST // 10):
            self._client.post(name, self.dice.choice(DOINGS))

    def await_progress(self) -> None:
        self._send_burst()
        self._client.flush()

    def stop(self) -> None:
        eventually(lambda: not self._paused, PATIENCE_S, "all pauses have ended")

    def check(self) -> None:
        assert asyncio.run(self._anomalies()) == []

    async def _anomalies(self) -> list[str]:
        async with self._system.client("auditor") as client:
            return await find_anomalies(self._system, client, self._names)


@pytest.mark.case("100-10-2-1", marks=pytest.mark.fault("A handler worker is killed or hangs"))
@pytest.mark.long
@pytest.mark.parametrize(("sessions", "kills", "stops", "actors"), [(100, 10, 2, 1), full_size(3_000, 40, 8, 4)])
@pytest.mark.guarantee("G5")
def test_handler_effects_are_stored_exactly_once_while_processes_are_killed(
    tmp_path: Path, sessions: int, kills: int, stops: int, actors: int
) -> None:
    plan = ["worker"] * kills + in_turn(PAUSES_S, stops) + ["writer", "store"] * actors
    record = NEW._replace(partitions=PARTITIONS)
    with SupervisedSystem(tmp_path, stores=4, record=record) as system, Handlers(system, seed(), sessions) as handlers:
        run_campaign(handlers, shuffled(plan, len(plan), handlers.dice), system.faults())


async def find_anomalies(system: SupervisedSystem, client: Client, names: list[str]) -> list[str]:
    """Return the anomalies that remain at the deadline. Earlier anomalies may just be unfinished work."""
    app, clock = App(GROUP), asyncio.get_running_loop().time
    app.on("s-*")(print)
    deadline = clock() + 2 * PATIENCE_S
    while True:
        await asyncio.sleep(LONGEST_S)
        status = await group_status.status(client, GROUP)
        for parked in status["parked"]:
            # Several of the campaign's kills can hit one event, which is then parked as if it had caused them.
            assert parked["reason"].endswith("flaky") or parked["reason"].startswith("4 workers have died"), parked["reason"]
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
