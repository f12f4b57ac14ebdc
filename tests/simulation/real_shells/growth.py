"""Run growing actors on more workers than partitions, while workers crash, join and leave, also in the middle of snapshots.

The sizes of change logs are tiny, so that a short run has many chunks and snapshots. ``growing.checker`` judges the result.
"""

import asyncio
from collections.abc import Collection, Sequence
from random import Random
from typing import Any

from planting import Patch, plant

from growing.actors import app, worker_name
from growing.callers import Callers
from growing.snapshots import watching_snapshots
from real_shells.seeded_run import PATIENCE_S, Outcome, Plan, Step, SystemRun, play
from real_shells.system import PORT, TOKEN, System
from real_shells.validated import ValidatedWorker
from real_shells.world import BEGIN_S, Process
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, tuned
from trilogue.client import Client
from trilogue.cluster.files import SUPERVISOR
from trilogue.commits import commit
from trilogue.durable.bookkeeping import checkpoints
from trilogue.durable.workers import group_start, worker
from trilogue.durable.workers.rules import dispatcher, partition_progress
from trilogue.values.collections import stored

WORKERS = ("worker-0", "worker-1", "worker-2")
LATE_WORKER = "worker-3"
LOAD_S = 1.0
FAULTS = {
    "kill": 4, "take_out": 2, "vanish": 1, "pause": 3, "cut_off": 2, "reset": 3, "slow_network": 1, "fail_sync": 1,
    "join": 3, "leave": 3, "kill_in_snapshot": 4, "pause_in_snapshot": 2,
}  # fmt: skip
TINY = tuned(
    commits_kept_max=3,
    call_tries_max=100,
    chunk_bytes_max=2_500,
    chunk_ranges_max=3,
    log_record_bytes=500,
    log_tail_bytes_max=600,
)
SPAN_MODULES = (checkpoints, commit, dispatcher, group_start, partition_progress)


def growth_plan(seed: int) -> Plan:
    """Generate the plan for a seed."""
    rng, steps = Random(f"growth {seed}"), []
    stores, sessions = ("store-1", "store-2", "store-3"), ("session-0", "session-1")
    whom = {
        "join": (LATE_WORKER,), "leave": WORKERS, "fail_sync": stores, "slow_network": ("all",),
        **dict.fromkeys(("kill_in_snapshot", "pause_in_snapshot"), ("worker", "worker", "writer", *stores[:1])),
    }  # fmt: skip
    for number, what in enumerate(rng.choices(list(FAULTS), list(FAULTS.values()), k=rng.randrange(2, 7))):
        who = rng.choice(whom.get(what, (rng.choice(stores), *sessions, *WORKERS, *WORKERS)))
        for_s = rng.choice((0.1, 0.1, 0.5, 0.5, 3.0)) * rng.uniform(0.5, 1.5)
        steps.append(Step(number, rng.uniform(0.1, LOAD_S), what, who, for_s, rng.getrandbits(32)))
    return Plan(3, rng.choice((2, 3)), DEFAULT_LIMITS, steps)


class GrowthSystem(System):
    """A system whose client programs are workers. In some runs one is a rival, whose own feed makes it own every actor too."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments[:-1], WORKERS)
        self.clients = (*WORKERS, LATE_WORKER)
        self.workers: dict[str, ValidatedWorker] = {}
        rng = self.world.rng
        self._rival = WORKERS[-1] if rng.random() < 0.2 else ""
        checkpoint_ms = rng.choice((100, 300, 1_000))
        if rng.random() < 0.5:  # Short spans make workers load and trim alarms within a run.
            plant([(module, "SPAN_US", 700_000) for module in SPAN_MODULES])
        plant([(stored, "PAGE_ITEMS_MAX", 4), (stored, "PAGE_ITEMS_MAX", 4)])
        self._client_limits = tuned(
            TINY,
            checkpoint_ms=checkpoint_ms,
            # With a negative slack, a snapshot is due when the log is only a little larger than a small state.
            log_slack_bytes=rng.choice((-4_500, -4_000, -3_000)),
            cached_states_bytes_max=rng.choice((0, 1 << 20, 1 << 20)),
        )

    def client(self, name: str) -> Client:
        return Client(name, address=f"{SUPERVISOR}:{PORT}", token=TOKEN, limits=self._client_limits, connect_timeout_s=100)

    async def _run_program(self, name: str) -> None:
        worker_name.set(name)
        slot = WorkerSlot("rival" if name == self._rival else app.group.name, name, self.clients.index(name), len(self.clients))
        async with self.client(name) as client:
            self.workers[name] = ValidatedWorker(app.group, client, slot)
            await self.workers[name].run()

    def _ended(self, process: Process) -> None:
        if process.name in self.workers:  # All simulated processes share this set, so a killed worker would seem alive.
            worker._live_tokens.discard(self.workers[process.name].token)
        super()._ended(process)

    def _program_ended(self, name: str, program: asyncio.Task[None]) -> None:
        if program.exception() is None and self.workers[name].stopped.is_set():
            self.processes[name].end()
        else:
            super()._program_ended(name, program)


class GrowthRun(SystemRun):
    """A client that suffers no faults calls during the run, and checks the actors afterwards."""

    SYSTEM = GrowthSystem
    system: GrowthSystem

    @classmethod
    def prepare(cls) -> None:
        app.group.prepare()

    def play(self) -> list[str]:
        world = self.world
        self._traps: list[tuple[str, str, float, Random]] = []
        plant(watching_snapshots(self._in_snapshot))
        user = Process(world, "user", lambda _: None, self.system.network).create_task(self._use())
        for step in self.plan.steps:
            world.after(step.at_s, self._do, step)
        world.run(4 * PATIENCE_S, until=lambda: user.done() or bool(world.problems))
        world.covered["simulated ms in all"] = round((world.now - BEGIN_S) * 1000)
        if user.done() and (error := user.exception()):
            return [*world.problems, f"error: the client got {error!r}"]
        return [*world.problems, *(user.result() if user.done() else ["stuck: a call did not return"])]

    async def _use(self) -> list[str]:
        world = self.world
        async with self.system.client("user") as client:
            callers = Callers(client, world.rng, chats=3, diaries=1, size_max=800)
            await callers.call_while(lambda: world.now < BEGIN_S + LOAD_S + 0.1, at_once=4, pause_s=0.2)
            found = await callers.anomalies(2 * PATIENCE_S)
        world.covered.update(callers.counts)
        world.covered["more busy workers than partitions"] += len(callers.calls_by_worker) > self.system.record.partitions
        return found

    def join(self, who: str, _for_s: float, _dice: Random) -> None:
        """Add a worker."""
        self.system.start(who)

    def leave(self, who: str, for_s: float, _dice: Random) -> None:
        """Stop a worker gracefully. It returns after `for_s` seconds."""
        if who in self.system.workers:
            self.system.away_until[who] = self.world.now + for_s
            self.system.processes[who].call_soon(self.system.workers[who].stop)

    def kill_in_snapshot(self, who: str, for_s: float, dice: Random) -> None:
        """Kill the worker, the partition's writer or a store during one of the next snapshots."""
        self._traps.append(("kill", who, for_s, dice))

    def pause_in_snapshot(self, who: str, for_s: float, dice: Random) -> None:
        """Like `kill_in_snapshot`, but pause the process, so that it may continue after it was replaced."""
        self._traps.append(("pause", who, 2 * for_s, dice))

    def _in_snapshot(self, partition: int, count: int) -> None:
        world = self.world
        world.covered["snapshots"] += count == 1
        if self._traps and world.rng.random() < 0.5:
            what, who, for_s, dice = self._traps.pop(0)
            world.covered[f"in a snapshot: {what} {who}"] += 1
            who = {"worker": world.running.name, "writer": f"session-{partition}"}.get(who, who)
            world.after(dice.choice((0, dice.uniform(0, 0.002))), getattr(self, what), who, for_s, dice)


def play_growth(
    seed: int, *, only: Collection[int] | None = None, patches: Sequence[Patch] = (), trace: bool = False
) -> Outcome:
    """Like `play`, for growing actors."""
    return play(seed, growth_plan(seed), only=only, patches=patches, trace=trace, kind=GrowthRun)
