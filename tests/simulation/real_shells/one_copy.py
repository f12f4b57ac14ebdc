"""Grow from one copy to three under load, while every kind of process fails. The system is running, or is stopped for it.

As with Ray, a restarted actor has the settings of its creation. The first store's disk is lost as soon as the Supervisor calls
the growth complete. From then on, every ack must report three copies.
"""

import asyncio
import contextlib
from collections.abc import Collection, Sequence
from random import Random
from typing import Any

from planting import Patch, plant

from history_checker import History
from real_shells.division import STORES, ChangingDeployment
from real_shells.seeded_run import CLIENTS, COPIES, FAULTS_END_S, Outcome, Plan, Step, SystemRun, play
from real_shells.system import PORT, TOKEN, Disk, System
from real_shells.world import Process
from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import TrilogueError, Unavailable
from trilogue.actors.protocol.limits import KIB, tuned
from trilogue.actors.store.acceptor import Acceptor
from trilogue.cluster.config.settings import changed
from trilogue.cluster.files import SUPERVISOR, ClusterRecord, Desired, actor_names, store_names
from trilogue.cluster.running.locate import ask

FAULTS = {"kill": 8, "kill_at_work": 3, "take_out": 3, "vanish": 1, "pause": 3, "cut_off": 2, "reset": 2, "power_cut": 1}
SESSION_ACTORS = ("session-0", "session-1", "session-2")
SLOW_COPYING = tuned(copy_bytes_per_s=64 * KIB, fill_frames_max=2, machines_look_ms=100)
"""Faults hit the copying, and a Supervisor that ends the growth too early does so at once."""
GROWTH_S = 60.0


def one_copy_plan(seed: int) -> Plan:
    """Generate the plan for a seed."""
    rng, steps = Random(f"one copy {seed}"), []
    actors = (STORES[0], *STORES, *SESSION_ACTORS, *SESSION_ACTORS[:2], SUPERVISOR, SUPERVISOR)
    for number, what in enumerate(rng.choices(list(FAULTS), list(FAULTS.values()), k=rng.randrange(2, 12))):
        at_s = rng.uniform(0, FAULTS_END_S - 2)
        for_s = min(rng.choice((0.1, 1.0, 4.0)) * rng.uniform(0.5, 1.5), FAULTS_END_S - at_s)
        steps.append(
            Step(number, at_s, what, rng.choice(STORES if what == "kill_at_work" else actors), for_s, rng.getrandbits(32))
        )
    return Plan(rng.choice((1, 1, 2)), 1, SLOW_COPYING, steps)


class SlowDeployment(ChangingDeployment):
    def newest(self) -> Desired:
        if self._system.world.now < self._system.record_is_away_until:
            raise Unavailable("the machines do not respond")
        return super().newest()


class OneCopySystem(System):
    """`created` has the record with which each existing actor was created."""

    DEPLOYMENT = SlowDeployment

    def __init__(self, world: Any, record: ClusterRecord, *arguments: Any) -> None:
        record = record._replace(copies=1, first_stores=record.stores, spare_sessions=0)
        self.created = dict.fromkeys(actor_names(record), record)
        self.record_is_away_until = 0.0
        super().__init__(world, record, *arguments)
        self.stores = STORES
        self.disks |= {name: Disk() for name in STORES if name not in self.disks}

    def start(self, name: str) -> None:
        if name in self.created or name in CLIENTS:
            super().start(name)

    def record_of(self, name: str) -> ClusterRecord:
        return self.created.get(name, self.record)


class OneCopyRun(SystemRun):
    SYSTEM = OneCopySystem
    system: OneCopySystem

    def inject_faults(self) -> None:
        world = self.world
        self._complete_ns = 0
        self._watch_voter_sets()
        operator = Process(world, "operator", lambda _: None, self.system.network).create_task(self._operate())
        super().inject_faults()
        if not world.run(GROWTH_S, until=operator.done):
            world.problems.append(f"stuck: the growth does not end: {self.system.register().partitions}")
            return
        operator.result()
        world.run(3.0)

    def _watch_voter_sets(self) -> None:
        """Report stores that accept different voter sets under one number, because each set could decide on its own."""
        found, accepted = Acceptor._found, dict[int, Any]()

        def watched(acceptor: Acceptor, voter_set: Any) -> None:
            found(acceptor, voter_set)
            if accepted.setdefault(voter_set.number, voter_set) != voter_set:
                self.world.problems.append(f"forked: {voter_set} and {accepted[voter_set.number]}")

        plant([(Acceptor, "_found", watched)])

    def _do(self, step: Step) -> None:
        if step.who in self.system.processes:
            record = self.system.record
            self.world.covered["faults while copies are added"] += record.is_adding_copies
            super()._do(step)

    async def _operate(self) -> None:
        world, system = self.world, self.system
        await asyncio.sleep(world.rng.choice((0.0, 1.5, 2.5, 2.5)) + world.rng.uniform(0, 0.05))
        request = {"copies": COPIES}
        if world.rng.random() < 0.3:
            world.covered["grown while stopped"] += 1
            record = changed(system.record, request)
            system.record = record._replace(changes=record.changes + 1)
            system.created = dict.fromkeys(actor_names(record), system.record)
            world.after(0, self.power_cut, "all", 0, world.rng)
            for name in system.created:
                world.after(world.rng.uniform(0.01, 0.5), system.start, name)
        else:
            world.covered["grown while running"] += 1
        while system.record.copies == 1:
            with contextlib.suppress(TrilogueError, Refused):
                await ask(f"{SUPERVISOR}:{PORT}", TOKEN, wire.Change(request))
            await asyncio.sleep(0.1)
        while system.record.is_adding_copies:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        world.after(0, self._lose_first_store)

    def _lose_first_store(self) -> None:
        world, system = self.world, self.system
        self._complete_ns = round(world.now * 1e9)
        assert store_names(system.record) == STORES
        if world.rng.random() < 0.5:
            world.covered["restarts with the old settings"] += 1
            system.record_is_away_until = world.now + world.rng.uniform(0, 3)
            for name in {*SESSION_ACTORS, SUPERVISOR} & system.processes.keys():
                system.processes[name].end()
        self.wipe(STORES[0], 0, world.rng)

    def _overstated(self, history: History) -> list[str]:
        """Also report the messages that were sent after the growth, and were acked with fewer copies."""
        later = {one.mark for one in history.handed if one.at_ns > self._complete_ns > 0}
        few = [ack for ack in history.acked if ack.mark in later and ack.copies < COPIES]
        return [*super()._overstated(history), *(f"too few copies: {ack.mark} was acked with {ack.copies}" for ack in few)]


def play_one_copy(
    seed: int, *, only: Collection[int] | None = None, patches: Sequence[Patch] = (), trace: bool = False
) -> Outcome:
    """Like `play`, starting with one copy."""
    return play(seed, one_copy_plan(seed), only=only, patches=patches, trace=trace, kind=OneCopyRun)
