"""The loads that call durable actors, on trilogue or on a compared system. Every result is known in advance.

Each counter has one caller, which knows its value. Each call of a workflow goes to a new actor. A step adds one to a total, and
a child is a call that runs one step, so a call returns the number of its steps or children.

An endpoint connects to a running system. It is sent to the client processes, so it must be picklable.
"""

import asyncio
import itertools
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, Literal, NamedTuple

from trilogue.actors.runtime.tasks import for_each
from trilogue.bench import limits
from trilogue.bench.load.checker import Anomalies, Verdicts
from trilogue.bench.load.driver import CallerJob, LoadTarget, Parent, Report, Shape, TimedShare, failing_as_unavailable, jobs_of
from trilogue.cluster.app import App
from trilogue.durable.handlers.actor_classes import read_only
from trilogue.durable.handlers.context import Context
from trilogue.durable.workers.worker_thread import WorkerThread

type CallActor = Callable[[str], Awaitable[int]]


class Counters(NamedTuple):
    """A connection to named counters. `add` increments one and returns its new value, and `value` only returns it."""

    add: CallActor
    value: CallActor


type CounterEndpoint = Callable[[], AbstractAsyncContextManager[Counters]]


@dataclass(slots=True)
class ExpectedCounts:
    """The values that the counters must have, and the results that differed from them."""

    expected: dict[str, int] = field(default_factory=dict)
    verdict: Anomalies = field(default_factory=Anomalies)

    def check(self, added: int, name: str, result: int) -> None:
        """Check the result of a call that increased the counter by `added`.

        Later calls are checked against this result even if it is wrong, so that each anomaly is counted only once.
        """
        if result != (expected := self.expected.get(name, 0) + added):
            self.verdict.check_count(f"the counter {name}", result, expected)
        self.expected[name] = result


class CallShare(TimedShare):
    """A closed loop of calls. ``call(actor)`` is timed, and ``check(actor, result)`` follows it."""

    def __init__(
        self, job: CallerJob, process: int, processes: int, call: CallActor, check: Callable[[str, int], None]
    ) -> None:
        super().__init__(job, process, processes)
        self._call, self._check = call, check

    async def _work(self) -> int:
        shape = self._job.shape
        if not isinstance(shape, WorkflowShape):
            await asyncio.gather(*(self._loop(itertools.cycle(names)) for names in self._sessions_by_caller))
            return len(self._waits_ns)
        new_actors = (map(f"{name}-{{}}".format, itertools.count()) for [name] in self._sessions_by_caller)
        await asyncio.gather(*map(self._loop, new_actors))
        return len(self._waits_ns) * (1 if shape.unit == "calls" else shape.parts)

    async def _loop(self, actors: Iterable[str]) -> None:
        call, check, clock, record = self._call, self._check, time.monotonic_ns, self._waits_ns.append
        for actor in actors:
            began_ns = clock()
            result = await call(actor)
            ended_ns = clock()
            record(ended_ns - began_ns)
            check(actor, result)
            if ended_ns >= self._end_ns:
                return


async def call_counters(parent: Parent, *, connect: CounterEndpoint, process: int, processes: int) -> Verdicts:
    """Run the parent's jobs, and then check every counter's value with a new client. Raises `Unavailable` if a call fails.

    A read-only job uses the counters of the job before it, because new counters have no state to read.
    """
    tallies, verdicts = dict[str, ExpectedCounts](), dict[str, Anomalies]()
    with failing_as_unavailable("a call"):
        async with connect() as counters:
            async for job in jobs_of(parent):
                reuses = job.shape.reuses_actors or job.shape.kind == "read-only"
                prefix = next(reversed(tallies), job.prefix) if reuses else job.prefix
                tally = ExpectedCounts(tallies.setdefault(prefix, ExpectedCounts()).expected)
                verdicts[job.prefix] = tally.verdict
                call, added = (counters.value, 0) if job.shape.kind == "read-only" else (counters.add, 1)
                share = CallShare(replace(job, prefix=prefix), process, processes, call, partial(tally.check, added))
                parent.send(await share.run())
        owners = {
            name: ExpectedCounts(one.expected, verdicts[prefix]) for prefix, one in tallies.items() for name in one.expected
        }
        parent.enter("reading the counters", len(owners))
        async with connect() as counters:

            async def read(name: str) -> None:
                owners[name].check(0, name, await counters.value(name))
                parent.done += 1

            await for_each(owners, read, limits.READ_AT_ONCE_SESSIONS)
    return verdicts


# ------------------------------------------------------------------ workflows


type Method = Literal["run_steps", "await_children", "gather_children"]
type Unit = Literal["calls", "steps", "children"]

type CallWorkflow = Callable[[str, Method, int], Awaitable[int]]
"""Calls a method of the named actor with a number of steps or children, and returns the result."""

type WorkflowEndpoint = Callable[[], AbstractAsyncContextManager[CallWorkflow]]


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkflowShape(Shape):
    """A workload in which each call of `method` has `parts` steps or children. `unit` is what its rate counts."""

    method: Method
    parts: int
    unit: Unit


async def increment(total: int) -> int:
    """Do the work of one step. It is trivial, so that the measurement shows the cost of making it durable."""
    return total + 1


async def call_workflows(parent: Parent, *, connect: WorkflowEndpoint, process: int, processes: int) -> Verdicts:
    """Run the parent's jobs. Raises `Unavailable` if a call fails."""
    verdicts = dict[str, Anomalies]()

    async def run(job: CallerJob, shape: WorkflowShape, verdict: Anomalies) -> Report:
        def check(actor: str, result: int) -> None:
            verdict.check_count(f"{shape.method} of {actor}", result, shape.parts)

        return await CallShare(job, process, processes, lambda actor: call(actor, shape.method, shape.parts), check).run()

    with failing_as_unavailable("a call"):
        async with connect() as call:
            async for job in jobs_of(parent):
                assert isinstance(job.shape, WorkflowShape)
                parent.send(await run(job, job.shape, verdicts.setdefault(job.prefix, Anomalies())))
    return verdicts


# ------------------------------------------------------------------ trilogue's actors


APPS: Final = {name: App(f"bench-{name}") for name in ("calls", "workflows", "neighbours")}


async def run_worker(parent: Parent, target: LoadTarget, name: str) -> None:
    """Run a worker, as `app.run()` does, until this process is killed or its parent dies. Report the PID once it is ready."""
    worker = WorkerThread(APPS[name].group, target.client())
    await asyncio.wrap_future(worker.ready)
    parent.send(os.getpid())
    await parent.receive()


@APPS["calls"].actor
@dataclass
class Counter:
    count: int = 0

    def add(self, amount: int) -> int:
        self.count += amount
        return self.count

    @read_only
    def value(self) -> int:
        return self.count


@asynccontextmanager
async def connect_counters(target: LoadTarget) -> AsyncIterator[Counters]:
    """Connect to the counters. Each call builds its own actor reference, as a web server's request handler would."""
    async with target.client() as client:
        yield Counters(lambda name: client.actor(Counter, name).add(1), lambda name: client.actor(Counter, name).value())


@APPS["workflows"].actor
@dataclass
class Workflow:
    """An actor without fields. Each method returns the number of steps that it and its children have run."""

    async def run_steps(self, ctx: Context, parts: int) -> int:
        total = 0
        for number in range(parts):
            total = await ctx.once(f"increment-{number}", increment, total)
        return total

    async def await_children(self, ctx: Context, parts: int) -> int:
        total = 0
        for number in range(parts):
            total += await ctx.actor(Workflow, f"{ctx.id}.{number}").run_steps(1)
        return total

    async def gather_children(self, ctx: Context, parts: int) -> int:
        children = [ctx.actor(Workflow, f"{ctx.id}.{number}").run_steps(1) for number in range(parts)]
        results: list[int] = await asyncio.gather(*children)
        return sum(results)


@asynccontextmanager
async def connect_workflows(target: LoadTarget) -> AsyncIterator[CallWorkflow]:
    async with target.client() as client:
        yield lambda actor, method, parts: getattr(client.actor(Workflow, actor), method)(parts)


@APPS["neighbours"].actor
@dataclass
class Tally:
    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count
