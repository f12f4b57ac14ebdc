"""Run two real handler workers, stores and SessionActors under the simulated faults. The workers compete or cooperate."""

import asyncio
from typing import Any

from real_shells.seeded_run import CLIENTS, FAULTS_END_S, PATIENCE_S, SystemRun
from real_shells.system import PORT, SESSIONS, TOKEN, System
from real_shells.validated import ValidatedWorker
from real_shells.world import Process
from recording_handler import DOINGS, TARGETS, RecordingHandler, anomalies_of
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.limits import tuned
from trilogue.client import Client
from trilogue.cluster.files import SUPERVISOR
from trilogue.durable.handlers.group import Group
from trilogue.durable.management import operator_commands
from trilogue.durable.retries import RetryPolicy

GAP_S = 0.1


class HandlersSystem(System):
    """A system whose client programs are handler workers."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.handler, self.group = RecordingHandler(self.world.rng, longest_s=2), Group("g")
        self.group.add("room-*", dict, self.handler.handle, RetryPolicy(None, first_delay_s=0.1, max_delay_s=1))
        self._compete = self.world.rng.random() < 0.5

    def client(self) -> Client:
        limits = tuned(commits_kept_max=3, call_tries_max=100 if self._compete else 2)
        return Client("user", address=f"{SUPERVISOR}:{PORT}", token=TOKEN, limits=limits, connect_timeout_s=100)

    async def _run_program(self, name: str) -> None:
        async with self.client() as client:
            await ValidatedWorker(
                self.group, client, WorkerSlot(name if self._compete else "g", name, CLIENTS.index(name), 2)
            ).run()


class HandlerSystemRun(SystemRun):
    """A client that suffers no faults sends during the run, and checks the results afterwards."""

    SYSTEM = HandlersSystem
    system: HandlersSystem

    def play(self) -> list[str]:
        user = Process(self.world, "user", lambda _: None, self.system.network).create_task(self._use())
        self.inject_faults()
        self.world.run(4 * PATIENCE_S, until=user.done)
        return [*self.world.problems, *(user.result() if user.done() else ["stuck: the client gets no response"])]

    async def _use(self) -> list[str]:
        system, rng = self.system, self.world.rng
        async with system.client() as client:
            for _ in range(round(FAULTS_END_S / GAP_S)):
                client.post(rng.choice(SESSIONS), rng.choice(DOINGS))
                await asyncio.sleep(GAP_S)
            await client.flush()
            deadline = self.world.now + PATIENCE_S
            while True:
                await asyncio.sleep(3)
                states = {name: await operator_commands.state(client, system.group, name, 0, None) for name in SESSIONS}
                entries = {name: state.get("entries", []) for name, state in states.items()}
                messages = {name: await client.history(name, limit=10_000) for name in (*SESSIONS, *TARGETS)}
                self.world.covered["events handled"] = sum(map(len, entries.values()))
                found = anomalies_of("g", entries, messages, system.handler.steps)
                if not found or self.world.now > deadline:
                    return found
