"""Add partitions under load, while every kind of process fails, also in the middle of the switch. Some divisions are abandoned.

The load is that of ``growth``, and ``dividing.traffic``. As with Ray, a restarted actor has the settings of its creation.
"""

import asyncio
import contextlib
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import pairwise
from random import Random
from typing import Any

from planting import Patch, plant

from dividing.traffic import Traffic
from growing.callers import Callers
from real_shells.growth import WORKERS, GrowthRun, GrowthSystem
from real_shells.seeded_run import PATIENCE_S, Outcome, Plan, Step, play
from real_shells.system import PORT, TOKEN, Deployment
from real_shells.world import BEGIN_S, Process
from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits, tuned
from trilogue.actors.session.actor import SessionActor
from trilogue.cluster.files import SUPERVISOR, ClusterRecord, Desired, actor_names, session_names
from trilogue.cluster.running.locate import ask

FAULTS_S = 2.0
FAULTS = {
    "kill": 6, "take_out": 2, "vanish": 1, "pause": 3, "cut_off": 2, "reset": 2, "slow_network": 1, "fail_sync": 1, "wipe": 1,
    "power_cut": 1, "kill_at_switch": 6, "pause_at_switch": 3,
}  # fmt: skip
GROWTHS = ((1, 2), (1, 3), (2, 4), (1, 2, 4))
STORES = ("store-1", "store-2", "store-3", "store-4")


def division_plan(seed: int) -> Plan:
    """Generate the plan for a seed."""
    rng, steps = Random(f"division {seed}"), []
    actors = (*STORES[:3], *(f"session-{k}" for k in range(4)), SUPERVISOR, SUPERVISOR)
    at_switch = ("parent", "parent", "child", "child", SUPERVISOR, *STORES[:2], WORKERS[0], "all")
    whom = {"fail_sync": STORES, "wipe": STORES[1:2], "kill_at_switch": at_switch, "pause_at_switch": at_switch[:-1]}
    for number, what in enumerate(rng.choices(list(FAULTS), list(FAULTS.values()), k=rng.randrange(2, 7))):
        for_s = rng.choice((0.1, 0.5, 2.0)) * rng.uniform(0.5, 1.5)
        who = rng.choice(whom.get(what, (*actors, WORKERS[0])))
        at_s = 0.0 if what.endswith("_at_switch") else rng.uniform(0.5, FAULTS_S)
        steps.append(Step(number, at_s, what, who, for_s, rng.getrandbits(32)))
    return Plan(len(STORES), rng.choice((2, 3)), DEFAULT_LIMITS, steps)


class ChangingDeployment(Deployment):
    """Keeps the record in the system, which stands for the machines' disks."""

    def create(self, name: str, others: Sequence[str], *, is_needed: bool) -> str:
        self._system.created.setdefault(name, self._desired.record)
        return super().create(name, others, is_needed=is_needed)

    def end(self, name: str) -> None:
        if self._system.created.pop(name, None):
            self._system.world.after(0, self._system.processes[name].end)

    def change(self, record: ClusterRecord, token: str = "") -> Desired:
        places = record.places._replace(ports=record.places.ports | dict.fromkeys(session_names(record), PORT))
        self._system.record = record._replace(places=places, changes=record.changes + 1)
        return self.newest()

    def newest(self) -> Desired:
        self._desired = replace(self._desired, record=self._system.record)
        return self._desired


class DivisionSystem(GrowthSystem):
    """`created` has the record with which each existing actor was created."""

    DEPLOYMENT = ChangingDeployment

    def __init__(self, world: Any, record: ClusterRecord, limits: Limits, *arguments: Any) -> None:
        self.counts = world.rng.choice(GROWTHS)
        record = record._replace(partitions=self.counts[0], spare_sessions=1)
        self.created = dict.fromkeys((*STORES, *session_names(record), SUPERVISOR), record)
        super().__init__(world, record, limits, *arguments)
        self._limits = tuned(
            limits, division_frames_max=world.rng.choice((3, 256)), division_names_max=20,
            division_look_ms=100, division_switch_look_ms=20,  # Polling would dominate a run's cost.
        )  # fmt: skip

    def start(self, name: str) -> None:
        if name in self.created or name in WORKERS[:2]:
            super().start(name)

    def record_of(self, name: str) -> ClusterRecord:
        return self.created.get(name, self.record)

    def owners(self, logs: Collection[int]) -> list[str]:
        actors = {
            name: one for name, one in self._actors.items() if isinstance(one, SessionActor) and self.processes[name].alive
        }
        return [name for name, one in actors.items() if one._log.partition in logs]


class DivisionRun(GrowthRun):
    """An operator and a client that suffer no faults run the load, ask for the divisions, and check the result."""

    SYSTEM = DivisionSystem
    system: DivisionSystem

    def play(self) -> list[str]:
        self._at_switch: list[tuple[str, str, float, Random]] = []
        end_log = SessionActor._end_log

        def watched(actor: SessionActor, *arguments: Any, **options: Any) -> None:
            end_log(actor, *arguments, **options)
            self._on_switch(actor)

        plant([(SessionActor, "_end_log", watched)])
        return super().play()

    def _do(self, step: Step) -> None:
        if step.who in self.system.processes or not step.who.startswith("session-"):
            super()._do(step)

    def power_cut(self, _who: str, _for_s: float, _dice: Random) -> None:
        for name in self.system.created.keys() & self.system.processes.keys():
            self.system.processes[name].end()

    def kill_at_switch(self, who: str, for_s: float, dice: Random) -> None:
        """Kill a process within milliseconds after a parent has stopped serving."""
        self._at_switch.append(("kill", who, for_s, dice))

    def pause_at_switch(self, who: str, for_s: float, dice: Random) -> None:
        """Like `kill_at_switch`, but the process may continue after it was replaced."""
        self._at_switch.append(("pause", who, 2 * for_s, dice))

    def _on_switch(self, parent: SessionActor) -> None:
        if self._at_switch:
            what, who, for_s, dice = self._at_switch.pop(0)
            self.world.covered[f"at a switch: {what} {who.partition('-')[0]}"] += 1
            children = self.system.owners(parent._successors.logs) or [SUPERVISOR]
            who = {"parent": self.world.running.name, "child": dice.choice(children)}.get(who, who)
            fault = self.power_cut if who == "all" else getattr(self, what)
            self.world.after(dice.choice((0, dice.uniform(0, 0.005), dice.uniform(0, 0.3))), fault, who, for_s, dice)

    async def _use(self) -> list[str]:
        world = self.world
        operator = Process(world, "operator", lambda _: None, self.system.network).create_task(self._operate())

        def is_wanted() -> bool:
            return not operator.done() or world.now < BEGIN_S + FAULTS_S

        async with self.system.client("user") as client:
            callers = Callers(client, world.rng, chats=3, diaries=2, size_max=400, longest_id=200)
            traffic = Traffic(client, world.rng, is_wanted, pause_s=0.5)
            await asyncio.gather(callers.call_while(is_wanted, at_once=2, pause_s=0.4), traffic.keep_sending("ann"))
            operator.result()
            await asyncio.sleep(max([0, *(step.at_s + step.for_s + BEGIN_S - world.now for step in self.plan.steps)]))
            found = [*await callers.anomalies(2 * PATIENCE_S), *await traffic.anomalies(PATIENCE_S)]
        world.covered.update(callers.counts)
        deadline = world.now + PATIENCE_S
        while (extra := self.system.created.keys() - {*actor_names(self.system.record)}) and world.now < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        return [*found, *(f"leak: {name} still exists" for name in sorted(extra))]

    async def _operate(self) -> None:
        rng, counts = self.world.rng, self.system.counts
        await asyncio.sleep(rng.uniform(0.5, 1.0))
        for present, wanted in pairwise(counts):
            if rng.random() < 0.25:
                await self._insist(wanted)
                await asyncio.sleep(rng.uniform(0, 0.4))
                with contextlib.suppress(TrilogueError, Refused):
                    is_abandoned = bool(await self._request(wire.Change({"partitions": present})))
                    self.world.covered["abandoned"] += is_abandoned
            while (layouts := self.system.record.layouts).serving.partitions != wanted or layouts.beside is not None:
                await self._insist(wanted)
                await asyncio.sleep(0.5)
            self.world.covered["divisions"] += 1

    async def _insist(self, partitions: int) -> None:
        while True:
            with contextlib.suppress(TrilogueError, Refused):
                await self._request(wire.Change({"partitions": partitions}))
                return
            await asyncio.sleep(0.2)

    async def _request(self, *message: Any) -> Any:
        return await ask(f"{SUPERVISOR}:{PORT}", TOKEN, *message)


def play_division(
    seed: int, *, only: Collection[int] | None = None, patches: Sequence[Patch] = (), trace: bool = False
) -> Outcome:
    """Like `play`, with divisions."""
    return play(seed, division_plan(seed), only=only, patches=patches, trace=trace, kind=DivisionRun)
