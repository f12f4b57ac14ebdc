"""The client processes for the workflows of `bench calls`: calls that run durable steps, or that await child calls.

Each call goes to a new actor. A step adds one to a total, and a child is a call that runs one step. A call therefore returns
the number of its steps or children, and every result is compared with that number.
"""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Literal

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench.load.callers import TimedShare
from trilogue.bench.load.checker import Anomalies, Kind
from trilogue.bench.load.driver import CallerJob, Shape, jobs_of
from trilogue.bench.load.subprocesses import Parent

type Method = Literal["run_steps", "await_children", "gather_children"]
type Unit = Literal["calls", "steps", "children"]

type CallWorkflow = Callable[[str, Method, int], Awaitable[int]]
"""Calls a method of the named actor with a number of steps or children, and returns the result."""

type WorkflowEndpoint = Callable[[], AbstractAsyncContextManager[CallWorkflow]]
"""Connects to a running system. This object is sent to the client processes, so it must be picklable."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkflowShape(Shape):
    """A workload in which each call of `method` has `parts` steps or children. `unit` is what its rate counts."""

    method: Method
    parts: int
    unit: Unit

    @property
    def operations_per_call(self) -> int:
        """The number of operations that one call adds to the rate."""
        return 1 if self.unit == "calls" else self.parts


async def increment(total: int) -> int:
    """Do the work of one step. It is trivial, so that the measurement shows the cost of making it durable."""
    return total + 1


class WorkflowShare(TimedShare):
    """One client process's share of a workload that calls workflows in a closed loop. `verdict` has the wrong results."""

    def __init__(self, call: CallWorkflow, job: CallerJob, process: int, processes: int) -> None:
        super().__init__(job, process, processes)
        assert isinstance(job.shape, WorkflowShape)
        self.verdict = Anomalies()
        self._shape = job.shape
        self._call = call

    async def _work(self) -> int:
        await asyncio.gather(*(self._call_new_actors(names[0]) for names in self._sessions_by_caller))
        return len(self._waits_ns) * self._shape.operations_per_call

    async def _call_new_actors(self, caller: str) -> None:
        for number in itertools.count():
            actor = f"{caller}-{number}"
            began_ns = time.monotonic_ns()
            result = await self._call(actor, self._shape.method, self._shape.parts)
            ended_ns = time.monotonic_ns()
            self._waits_ns.append(ended_ns - began_ns)
            self._check(actor, result)
            if ended_ns >= self._end_ns:
                return

    def _check(self, actor: str, result: int) -> None:
        expected = self._shape.parts
        if result != expected:
            kind: Kind = "lost" if result < expected else "duplicated"
            what = f"{self._shape.method} of {actor} returned {result} instead of {expected}"
            self.verdict.found(kind, what, abs(result - expected))


async def serve(parent: Parent, *, connect: WorkflowEndpoint, process: int, processes: int) -> dict[str, Anomalies]:
    """Run the parent's jobs, and return each job's `Anomalies`, by its prefix. Raises `Unavailable` if a call fails."""
    verdicts = dict[str, Anomalies]()
    try:
        async with connect() as call:
            async for job in jobs_of(parent):
                share = WorkflowShare(call, job, process, processes)
                verdicts[job.prefix] = share.verdict
                parent.send(await share.run())
    except Exception as error:  # each client library has its own errors
        raise Unavailable(f"a call failed: {type(error).__name__}: {error}") from error
    return verdicts
