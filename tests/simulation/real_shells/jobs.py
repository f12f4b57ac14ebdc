"""Run batch jobs with nested limits, caps, sleeps and stops on real workers, which are replaced and killed.

Each seed mixes a few large jobs, and starts small ones beside them. The workers' bounds are scaled down, so that tens of calls
reach them. ``job_diary`` has the checks. Plain steps are not covered, because they need real threads.
"""

import asyncio
import itertools
import math
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from errands.callers import patiently
from real_shells.job_actors import BatchJob, JobOrder, app, diary, now_s
from real_shells.job_diary import PROBE_S_MAX, JobRecord
from real_shells.seeded_run import CLIENTS, FAULTS_END_S, Plan, Step, SystemRun
from real_shells.system import PORT, TOKEN, System
from real_shells.validated import ValidatedWorker
from real_shells.world import BEGIN_S, Process
from trilogue import CallFailed
from trilogue.actors.protocol.delivery.feeds import WorkerSlot
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, tuned
from trilogue.client import Client
from trilogue.cluster.files import SUPERVISOR

WARM_UP_S = 4.0  # A new system grants nothing for 3 s.
RECOVERY_S = 5.0
DEPLOY_S = 1.5
RUN_S_MAX = 90.0
JOBS_AT_ONCE = 3
PROBES = 8
LIMITS = tuned(
    calls_at_once_max=8,
    light_sessions_max=2,
    starting_sessions_max=4,
    party_sessions_max=4,
    places_per_reserve_min=8,
    outcome_actors_at_once_max=2,
)


class JobKind(NamedTuple):
    """A large job, and the chance that the user stops it midway. One that needs the quota is stopped after the probes."""

    order: JobOrder
    stop_chance: float = 0.0


KINDS = (
    JobKind(JobOrder("nested", 16, ("requests", "tokens")), 0.2),
    JobKind(JobOrder("impatient", 10, ("requests", "tokens"), timeout_s=2)),
    JobKind(JobOrder("paced", 15, ("paced",)), 0.2),
    JobKind(JobOrder("blocked", 24, ("quota",))),
    JobKind(JobOrder("reminders", 30, ("quota",), shape="sleep first")),
    JobKind(JobOrder("large", 48, ("shared",), 0.3), 0.3),
    JobKind(JobOrder("slow", 9, request_s=2.0, is_capped=True), 0.2),
    JobKind(JobOrder("brisk", 80, ("brisk",), 0.01), 1.0),
    JobKind(JobOrder("campaign", 24, request_s=0.3, fan_out="window"), 1.0),
    JobKind(JobOrder("newsletter", 48, ("mailer",), 0.7, fan_out="steps"), 0.2),
    JobKind(JobOrder("tasks", 12, ("requests", "mailer"), 1.2, shape="task in step"), 0.2),
    JobKind(JobOrder("videos", 6, ("farm",), shape="sleep in block")),
    JobKind(JobOrder("crawl", 20, ("browser",), 0.2, shape="call in block"), 0.2),
)
PROBE_ORDERS = (
    JobOrder("unrelated", 1, fan_out="steps"),
    JobOrder("own-limit", 1, ("spare",)),
    JobOrder("same-limit", 1, ("shared",)),
    JobOrder("same-cap", 1, is_capped=True),
)


class JobMix(NamedTuple):
    """Jobs that chance would rarely combine, and the probes that must pass them."""

    orders: tuple[JobOrder, ...]
    probes: tuple[JobOrder, ...] = PROBE_ORDERS[:-1]


_capped = partial(JobOrder, is_capped=True, delay_s=2.5)
_HOLDERS = JobOrder("holders", 2, ("shared",), 4.5)
_LENDERS = _capped("lenders", 6, ("shared",), 0.3, delay_s=0.2)
SEEDS_PER_MIX = 8
MIXES = (
    JobMix((_HOLDERS, _LENDERS, _capped("borrowers", 12, ("requests", "shared"), 0.3, shape="task in step")), PROBE_ORDERS[:2]),
    JobMix((_HOLDERS, _LENDERS, _capped("slow-borrowers", 3, request_s=15))),
    JobMix((_HOLDERS, _capped("half-waiting", 8, ("shared",), 4, shape="wait beside request", delay_s=0.2))),
)
"""In each, capped calls wait for a limit for so long that other calls may get their permits."""


def mix_of(seed: int) -> JobMix | None:
    """Return the seed's fixed mix, if it has one."""
    number, rest = divmod(seed, SEEDS_PER_MIX)
    return MIXES[number % len(MIXES)] if rest == SEEDS_PER_MIX - 1 else None


def jobs_plan(seed: int) -> Plan:
    """Generate few faults, because each excuses delays for a while. A fixed mix has none, because it depends on its timing."""
    rng = Random(f"jobs {seed}")
    faults = rng.choices(("deploy", "kill_worker", "fail_over"), (5, 2, 1), k=rng.choice((0, 1, 2, 4)))
    steps = [
        Step(number, rng.uniform(0.5, FAULTS_END_S), what, rng.choice(CLIENTS), seed=rng.getrandbits(32))
        for number, what in enumerate(faults)
    ]
    return Plan(3, 2, DEFAULT_LIMITS, [] if mix_of(seed) else steps)


def new_client(name: str) -> Client:
    return Client(name, address=f"{SUPERVISOR}:{PORT}", token=TOKEN, limits=LIMITS, connect_timeout_s=100)


class JobWorkerProcess(Process):
    """A worker's process. It has a task factory, like a real loop, so that the worker sees a call's branches."""

    worker: ValidatedWorker | None = None
    _task_factory: Any = staticmethod(Process.create_task)
    create_task = asyncio.BaseEventLoop.create_task
    get_task_factory = asyncio.BaseEventLoop.get_task_factory
    set_task_factory = asyncio.BaseEventLoop.set_task_factory

    def _check_closed(self) -> None:
        """`create_task` calls this."""

    async def work(self, place: int) -> None:
        try:
            async with new_client(self.name) as client:
                self.worker = ValidatedWorker(app.group, client, WorkerSlot(app.group.name, self.name, place, len(CLIENTS)))
                await self.worker.run()
        except Exception as error:
            self.world.problems.append(f"error: {self.name} exited with {error!r}")
        self.end()


class ServersOnly(System):
    """A system without client programs. The run starts the workers, because a deploy overlaps two of them in one slot."""

    async def _run_program(self, name: str) -> None:
        await asyncio.Event().wait()


class JobsRun(SystemRun):
    """The user suffers no faults, and each of the jobs must end."""

    SYSTEM = ServersOnly

    @classmethod
    def prepare(cls) -> None:
        app.group.prepare()

    def __init__(self, seed: int, plan: Plan, root: Path) -> None:
        super().__init__(seed, plan, root)
        self._rng = Random(f"orders {seed}")  # A change to the product leaves a seed's jobs as they are.
        self._workers: dict[str, JobWorkerProcess] = {}  # The latest in each slot.
        self._mix = mix_of(seed)
        self._serials = itertools.count(1)
        self._probed = asyncio.Event()

    def play(self) -> list[str]:
        world = self.world
        for slot in CLIENTS:
            self._start_worker(slot)
        world.run(WARM_UP_S)
        user = Process(world, "user", lambda _: None, self.system.network).create_task(self._use())
        self.inject_faults()
        if world.run(RUN_S_MAX, until=user.done):
            user.result()
        world.run(2.0)  # A stopped job may have left calls behind.
        world.covered["simulated ms in all"] = round(self._now_s * 1000)
        world.covered["requests"] = len(diary.requests)
        return [*world.problems, *diary.anomalies()] or ([] if user.done() else ["stuck: the user gets no response"])

    @property
    def _now_s(self) -> float:
        return self.world.now - BEGIN_S

    # ------------------------------------------------------------------ the user

    async def _use(self) -> None:
        rng, mix = self._rng, self._mix
        async with new_client("user") as client, asyncio.TaskGroup() as jobs:
            for order, stop_chance in map(JobKind, mix.orders) if mix else rng.sample(KINDS, JOBS_AT_ONCE):
                self.world.covered[f"job: {order.name}"] += 1
                stop_after = rng.randint(1, order.size // 3) if rng.random() < stop_chance else None
                jobs.create_task(self._run_job(client, order if mix else self._varied(order), stop_after))
            probes = []
            for number, order in zip(range(PROBES), itertools.cycle(mix.probes if mix else PROBE_ORDERS)):
                await asyncio.sleep(rng.uniform(0.5, 1.5))
                probes.append(jobs.create_task(self._run_job(client, replace(order, name=f"{order.name}-{number}"))))
            await asyncio.wait(probes, timeout=RECOVERY_S + 2 * PROBE_S_MAX)
            self._probed.set()

    def _varied(self, order: JobOrder) -> JobOrder:
        rng = self._rng
        return replace(
            order,
            limits=order.limits[::-1] if rng.random() < 0.25 else order.limits,
            fan_out="tree" if order.fan_out == "gather" and rng.random() < 0.25 else order.fan_out,
            is_capped=order.is_capped or (order.fan_out != "steps" and rng.random() < 0.3),
        )

    async def _run_job(self, client: Client, order: JobOrder, stop_after: int | None = None) -> None:
        """Start a job, stop it after `stop_after` requests, and wait for its end."""
        await asyncio.sleep(order.delay_s)
        self.world.note("job", order, stop_after)
        record = diary.jobs[order.name] = JobRecord(order.size, is_probe=order.size == 1, began_s=now_s())
        handle = await getattr(client.actor(BatchJob, order.name), order.fan_out).options(timeout_s=None).start(order)
        if is_blocked := "quota" in order.limits:
            await self._probed.wait()
        while stop_after and len(diary.requests_of(order.name)) < stop_after:  # noqa: ASYNC110
            await asyncio.sleep(order.request_s)
        if (is_blocked or stop_after) and await patiently(partial(handle.cancel, running=True)):
            record.stopped_s = now_s()
            self.world.note("stopped", order.name)
            self.world.covered["stopped"] += 1
        try:
            await patiently(handle.result)
        except Exception as error:
            is_stop = isinstance(error, CallFailed) and error.type_name == "CallCancelled" and record.stopped_s < math.inf
            record.error = "" if is_stop else repr(error)
        record.ended_s = now_s()
        self.world.note("ended", order.name)

    # ------------------------------------------------------------------ the workers and their faults

    def _start_worker(self, slot: str, after_s: float = 0.0) -> None:
        name = f"worker-{next(self._serials)}"
        process = self._workers[slot] = JobWorkerProcess(self.world, name, self._worker_ended, self.system.network)
        process.pause(after_s)
        process.create_task(process.work(CLIENTS.index(slot)))

    def _worker_ended(self, process: Process) -> None:
        self.world.note("end", process.name)
        diary.gone.add(process.name)
        for one in diary.requests:
            if one.worker == process.name:
                one.ended_s = min(one.ended_s, self._now_s)

    def deploy(self, who: str, _for_s: float, rng: Random) -> None:
        """Stop one worker or all of them gracefully, and start their successors."""
        diary.recoveries.append((self._now_s, self._now_s + DEPLOY_S))
        for slot in rng.choice(((who,), CLIENTS)):
            if (process := self._workers[slot]).worker is not None:
                process.call_soon(process.worker.stop)
                self._start_worker(slot, rng.choice((0.0, 0.5)))
                for one in diary.requests:  # A call that moves to another worker enters its block again.
                    if one.spans_steps and one.worker == process.name:
                        one.ended_s = min(one.ended_s, self._now_s)

    def kill_worker(self, who: str, _for_s: float, rng: Random) -> None:
        """`kill -9` a worker, and start its successor."""
        diary.recoveries.append((self._now_s, self._now_s + RECOVERY_S))
        diary.killed.add(self._workers[who].name)
        self._workers[who].end()
        self._start_worker(who, rng.uniform(0.05, 0.6))

    def fail_over(self, _who: str, for_s: float, rng: Random) -> None:
        """Kill a SessionActor, which may host the tables of permits and limits."""
        diary.recoveries.append((self._now_s, self._now_s + RECOVERY_S))
        diary.failovers_s.append(self._now_s)
        self.kill(rng.choice(self.system.sessions), for_s, rng)
