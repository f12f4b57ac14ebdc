"""Counts the syncs that operations wait for in a row, on a virtual clock and without faults."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from statistics import median
from typing import Any

from real_shells.seeded_run import CLIENTS, Outcome, Plan, SystemRun, play
from real_shells.system import PORT, TOKEN, Medium, System
from real_shells.validated import ValidatedWorker
from real_shells.world import Process
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client import Client
from trilogue.cluster import App, Context
from trilogue.cluster.files import SUPERVISOR
from trilogue.testing.memory_medium import MemoryMedium

SYNC_S = 0.02
app = App("g")
Operation = Callable[[int], Awaitable[object]]


@app.actor
@dataclass
class Job:
    def plain(self) -> None:
        pass

    async def steps(self, ctx: Context) -> None:
        for name in "abc":
            await ctx.once(name, asyncio.sleep, 0)


def _client() -> Client:
    return Client("user", address=f"{SUPERVISOR}:{PORT}", token=TOKEN, connect_timeout_s=100)


class OneWorkerSystem(System):
    async def _run_program(self, name: str) -> None:
        if name == CLIENTS[0]:
            async with _client() as client:
                await ValidatedWorker(app.group, client, WorkerSlot("g", name, 0, 1)).run()
        await asyncio.Event().wait()


class CountingRun(SystemRun):
    """Puts the median number of syncs for each kind of load into `covered`."""

    SYSTEM = OneWorkerSystem

    def play(self) -> list[str]:
        user = Process(self.world, "user", lambda _: None, self.system.network).create_task(self._use())
        self.world.run(60, until=user.done)
        self.world.covered.update(user.result())
        return self.world.problems

    async def _use(self) -> dict[str, float]:
        async with _client() as client:
            for number in range(32):
                await client.actor(Job, str(number)).plain()
            return {
                "three steps": await self._alone(lambda _: client.actor(Job, "0").steps()),
                "independent sends": await self._independent(lambda number: client.send(f"room-{number}", b"")),
                "independent calls": await self._independent(lambda number: client.actor(Job, str(number)).plain()),
            }

    async def _syncs_of(self, operation: Operation, number: int) -> float:
        began_s = self.world.clock()
        await operation(number)
        return (self.world.clock() - began_s) / SYNC_S

    async def _alone(self, operation: Operation) -> float:
        return median([await self._syncs_of(operation, number) for number in range(20)])

    async def _independent(self, operation: Operation) -> float:
        tasks = []
        for number in range(200):
            await asyncio.sleep(self.world.rng.expovariate(4 / SYNC_S))
            tasks.append(asyncio.create_task(self._syncs_of(operation, number % 32)))
        return median(await asyncio.gather(*tasks))


def _append_slowly(self: Medium, *arguments: Any) -> None:
    MemoryMedium.append(self, *arguments)
    self._world.running.spend(SYNC_S)


def _run_beside_the_loop(self: Process, _executor: Any, function: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
    """Run a thread's job, whose duration delays its result but not the loop."""
    future, began_s = self.create_future(), self.time()
    try:
        outcome = future.set_result, function(*arguments)
    except Exception as error:
        outcome = future.set_exception, error
    ends_s, self._busy_until = self.time(), began_s
    self.call_at(ends_s + 1e-4, *outcome)
    return future


def count_syncs(seed: int) -> Outcome:
    patches = [(Medium, "append", _append_slowly), (Process, "run_in_executor", _run_beside_the_loop)]
    return play(seed, Plan(3, 3, DEFAULT_LIMITS, []), kind=CountingRun, patches=patches)
