"""Run the ``errands`` on real workers, SessionActors and stores under the simulated faults."""

import asyncio
from collections import defaultdict
from typing import Any

from planting import plant

from errands import actors
from errands.callers import Callers
from errands.checker import anomalies_of
from real_shells.seeded_run import CLIENTS, FAULTS_END_S, PATIENCE_S, TIGHT, SystemRun
from real_shells.system import PORT, TOKEN, System
from real_shells.validated import ValidatedWorker
from real_shells.world import Process
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.limits import tuned
from trilogue.client import Client
from trilogue.cluster.files import SUPERVISOR

CALLS_AT_ONCE = 4
LIMITS = tuned(commits_kept_max=3, credit_bytes_max=TIGHT.credit_bytes_max, subscribe_sessions_max=1)


def new_client(name: str) -> Client:
    return Client(name, address=f"{SUPERVISOR}:{PORT}", token=TOKEN, limits=LIMITS, connect_timeout_s=100)


class ErrandsSystem(System):
    """A system whose client programs are the errands' workers."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._compete = self.world.rng.random() < 0.2

    async def _run_program(self, name: str) -> None:
        group = actors.app.group
        slot = WorkerSlot("rival" if self._compete and name == CLIENTS[1] else group.name, name, CLIENTS.index(name), 2)
        async with new_client(name) as client:
            await ValidatedWorker(group, client, slot).run()


class LongCallsRun(SystemRun):
    """The caller suffers no faults. After the faults, each of its errands must end."""

    SYSTEM = ErrandsSystem

    def play(self) -> list[str]:
        self._notes = defaultdict(list)
        plant([(actors, "note", lambda id, *fields: self._notes[id].append(fields))])
        user = Process(self.world, "user", lambda _: None, self.system.network).create_task(self._use())
        self.inject_faults()
        self.world.run(4 * PATIENCE_S, until=user.done)
        stuck = [f"stuck: {one}, {self._notes[one.id]}" for one in self._callers.running.values()]
        return [*self.world.problems, *(user.result() if user.done() else stuck or ["stuck: the caller gets no response"])]

    async def _use(self) -> list[str]:
        async with new_client("user") as client:
            callers = self._callers = Callers(client, self.world.rng.getrandbits(32))
            asyncio.get_running_loop().call_later(FAULTS_END_S, setattr, callers, "must_end", True)
            await asyncio.gather(*(callers.keep_calling() for _ in range(CALLS_AT_ONCE)))
        self.world.covered.update(callers.counts())
        # A worker that was paused or cut off may begin a step that another has finished.
        return [*anomalies_of(callers.ended, self._notes, has_former_workers=True)]
