"""Run real callers, workers, SessionActors and stores under the simulated faults.

Each client program is a worker and a caller. It makes calls with keys, repeats its unfinished ones after a restart, fetches
earlier results, and makes read-only calls. All run in one thread, so the run knows which calls had returned at any moment.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from random import Random
from typing import Any

from planting import first_detection

from real_shells.seeded_run import CLIENTS, FAULTS_END_S, PATIENCE_S, Plan, Step, SystemRun, play
from real_shells.system import PORT, TOKEN, System
from real_shells.validated import ValidatedWorker
from real_shells.world import BEGIN_S
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.delivery.shares import divide, share_of
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, tuned
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.client import Client
from trilogue.cluster import App, read_only
from trilogue.cluster.files import SUPERVISOR

ACTORS = ("ann", "bob", "cy")
app = App("g")


@app.actor
@dataclass
class Tally:
    tags: list[str] = field(default_factory=list)

    def add(self, tag: str) -> int:
        self.tags.append(tag)
        if tag.endswith("7"):
            raise ValueError(tag)
        return len(self.tags)

    @read_only
    def read(self) -> list[str]:
        return self.tags


class CallsSystem(System):
    """A system whose client programs serve and call actors. The dictionaries are keyed by (actor, tag)."""

    APP = app
    TALLY: Any = Tally
    LIMITS = tuned(commits_kept_max=3, commit_results_max=3)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._compete = self.world.rng.random() < 0.3
        self.unfinished: dict[tuple[str, str], str] = {}  # The program that must repeat each call.
        self.results: dict[tuple[str, str], int | None] = {}  # None stands for the call's error.
        self.last_read: dict[str, list[str]] = {}

    def is_loaded(self) -> bool:
        return self.world.now < BEGIN_S + FAULTS_END_S and not self.world.problems

    async def _run_program(self, name: str) -> None:
        is_rival = self._compete and name == CLIENTS[1]  # A rival has its own feed, so it gets no read-only calls.
        limits, slot = self.LIMITS, WorkerSlot("rival" if is_rival else "g", name, CLIENTS.index(name), 2)
        client = Client(name, address=f"{SUPERVISOR}:{PORT}", token=TOKEN, limits=limits, connect_timeout_s=100)
        async with client:
            work = [self._call(client, *call) for call, owner in self.unfinished.items() if owner == name]
            work += [loop for actor in ACTORS for loop in (self._write(client, name, actor), self._read(client, actor))]
            await asyncio.gather(ValidatedWorker(self.APP.group, client, slot).run(), *work)

    async def _write(self, client: Client, name: str, actor: str) -> None:
        rng = self.world.rng
        while self.is_loaded():
            earlier = [tag for its_actor, tag in self.results if its_actor == actor]
            tag = rng.choice(earlier) if earlier and rng.random() < 0.25 else f"t{rng.getrandbits(40)}"
            self.unfinished[actor, tag] = name
            await self._call(client, actor, tag)
            await asyncio.sleep(rng.uniform(0, 0.6))

    async def _call(self, client: Client, actor: str, tag: str) -> None:
        add = client.actor(self.TALLY, actor).add.options(key=tag, timeout_s=None)
        try:
            result = await (add(tag) if self.world.rng.random() < 0.8 else (await add.start(tag)).result())
        except ValueError:
            result = None
        self.unfinished.pop((actor, tag), None)
        self.world.covered["calls returned"] += 1
        if self.results.setdefault((actor, tag), result) != result or (result is None) != tag.endswith("7"):
            self.world.problems.append(f"result: {tag} of {actor} returned {self.results[actor, tag]}, and then {result}")

    async def _read(self, client: Client, actor: str) -> None:
        """Read until one read has begun after all calls returned."""
        while True:
            is_last = not self.is_loaded() and not self.unfinished
            returned = {tag: result for (its_actor, tag), result in self.results.items() if its_actor == actor and result}
            tags = await client.actor(self.TALLY, actor).read.options(timeout_s=None)()
            self.world.covered["read-only calls"] += 1
            if missed := [tag for tag, result in returned.items() if tags[result - 1 : result] != [tag]]:
                self.world.problems.append(f"stale: a read-only call to {actor} does not see {missed}, which had returned")
            if is_last:
                self.last_read[actor] = tags
                return
            await asyncio.sleep(self.world.rng.uniform(0, 0.6))

    def writer_of(self, partition: int) -> str:
        return next(name for name in self.sessions if self._actors[name]._log.partition == partition)


class CallsSystemRun(SystemRun):
    """After the faults, every call must return, and each actor must have exactly the calls that succeeded."""

    SYSTEM = CallsSystem
    system: CallsSystem

    def play(self) -> list[str]:
        system, world = self.system, self.world
        self.inject_faults()
        if not world.run(2 * PATIENCE_S, until=lambda: len(system.last_read) == len(ACTORS)):
            return [*world.problems, f"stuck: {[*system.unfinished] or 'a read-only call'} did not return"]
        stored = Counter((actor, tag) for actor, tags in system.last_read.items() for tag in tags)
        wanted = Counter(call for call, result in system.results.items() if result)
        return [*world.problems, *(f"count: {call} ran {stored[call]} times" for call in (stored - wanted) + (wanted - stored))]

    def strand(self, how: str, for_s: float, _dice: Random) -> None:
        """Cut a writer and its worker off from all others, so that the writer is replaced. "paused" also pauses the writer."""
        system, partition = self.system, partition_of(f"Tally/{ACTORS[0]}", self.system.record.partitions)
        writer, share = system.writer_of(partition), share_of(f"Tally/{ACTORS[0]}")
        workers = sorted(CLIENTS)
        divided = divide(workers, partition, system.record.partitions)
        worker = next(name for name, owned in zip(workers, divided, strict=True) if owned >> share & 1)
        for other in (name for name in system.processes if name not in (writer, worker)):
            system.network.cut(writer, other, for_s)
            system.network.cut(worker, other, for_s)
        if how == "paused":
            self.world.after(0.3, system.processes[writer].pause, for_s / 2)


STRANDED = {how: Plan(3, 3, DEFAULT_LIMITS, [Step(0, 2.0, "strand", how, 5.0)]) for how in ("cut off", "paused")}
"""Plans in which a former writer still has a worker and a caller, while its successor completes calls."""


async def _confirmed(_log: ReplicatedLog) -> None:
    """Confirm the writer without asking the stores."""


def first_anomaly_without_confirmation(plan: Plan) -> str:
    """Plant a bug: read-only calls do not confirm that their writer is current. Return the first anomaly, if any."""
    patches = [(ReplicatedLog, "confirm_epoch", _confirmed)]
    outcomes = (play(seed, plan, patches=patches, kind=CallsSystemRun) for seed in range(10))
    return first_detection(anomaly for outcome in outcomes for anomaly in outcome.anomalies)
