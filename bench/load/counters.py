"""The client processes of `bench calls`. They call durable counters, time the calls, and check every result.

Each counter has one caller, which therefore knows the result of each call in advance.
"""

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.runtime.tasks import for_each
from trilogue.bench import limits
from trilogue.bench.load.callers import TimedShare
from trilogue.bench.load.checker import Anomalies, Kind
from trilogue.bench.load.driver import CallerJob, jobs_of
from trilogue.bench.load.subprocesses import Parent


class Counters(NamedTuple):
    """A connection to named counters. `add` increments one and returns its new value, and `value` only returns it."""

    add: Callable[[str], Awaitable[int]]
    value: Callable[[str], Awaitable[int]]


type CounterEndpoint = Callable[[], AbstractAsyncContextManager[Counters]]
"""Connects to a running system. This object is sent to the client processes, so it must be picklable."""


@dataclass(slots=True)
class ExpectedCounts:
    """The values that the counters must have, and the results that differed from them."""

    expected: dict[str, int] = field(default_factory=dict)
    verdict: Anomalies = field(default_factory=Anomalies)

    def check(self, name: str, added: int, result: int) -> None:
        """Check the result of a call that increased the counter by `added`.

        Later calls are checked against this result even if it is wrong, so that each anomaly is counted only once.
        """
        expected = self.expected.get(name, 0) + added
        if result != expected:
            kind: Kind = "lost" if result < expected else "duplicated"
            self.verdict.found(kind, f"the counter {name} returned {result} instead of {expected}", abs(result - expected))
        self.expected[name] = result


class CounterShare(TimedShare):
    """One client process's share of a workload that calls counters in a closed loop."""

    def __init__(self, counters: Counters, tally: ExpectedCounts, job: CallerJob, process: int, processes: int) -> None:
        super().__init__(job, process, processes)
        self._counters, self._tally = counters, tally

    async def _work(self) -> int:
        await asyncio.gather(*map(self._call, self._sessions_by_caller))
        return len(self._waits_ns)

    async def _call(self, names: Sequence[str]) -> None:
        call, added = (self._counters.value, 0) if self._job.shape.kind == "read-only" else (self._counters.add, 1)
        clock = time.monotonic_ns
        record = self._waits_ns.append
        check = self._tally.check
        for name in itertools.cycle(names):
            began_ns = clock()
            result = await call(name)
            ended_ns = clock()
            record(ended_ns - began_ns)
            check(name, added, result)
            if ended_ns >= self._end_ns:
                return


async def serve(parent: Parent, *, connect: CounterEndpoint, process: int, processes: int) -> dict[str, Anomalies]:
    """Run the workloads (jobs) that the parent process sends, then check every counter's value with a new client.

    Return each job's `Anomalies`, by the name prefix of its counters. A read-only job uses the counters of the job before it,
    because new counters have no state to read. Raises `Unavailable` if a call fails.
    """
    tallies, verdicts = dict[str, ExpectedCounts](), dict[str, Anomalies]()
    try:
        async with connect() as counters:
            async for job in jobs_of(parent):
                reuses = job.shape.reuses_actors or job.shape.kind == "read-only"
                prefix = next(reversed(tallies), job.prefix) if reuses else job.prefix
                tally = ExpectedCounts(tallies.setdefault(prefix, ExpectedCounts()).expected)
                verdicts[job.prefix] = tally.verdict
                parent.send(await CounterShare(counters, tally, replace(job, prefix=prefix), process, processes).run())
        owners = {
            name: ExpectedCounts(one.expected, verdicts[prefix]) for prefix, one in tallies.items() for name in one.expected
        }
        parent.enter("reading the counters", len(owners))
        async with connect() as counters:

            async def read(name: str) -> None:
                owners[name].check(name, 0, await counters.value(name))
                parent.done += 1

            await for_each(owners, read, limits.READ_AT_ONCE_SESSIONS)
    except Exception as error:  # each client library has its own errors
        raise Unavailable(f"a call failed: {type(error).__name__}: {error}") from error
    return verdicts
