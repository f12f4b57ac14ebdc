"""The client processes of `chat` and `peers`: they run workloads on any log system, time them, and verify the results."""

from __future__ import annotations

import asyncio
import gc
import itertools
import os
import random
import signal
import time
from abc import ABC, abstractmethod
from array import array
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Final, Literal

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.load import open_loop
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.endpoint import Endpoint, LogConnection
from trilogue.bench.load.receipts import Receipts
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.load.workload import Noise

RECENT_MESSAGES: Final = 20


@dataclass(frozen=True, slots=True)
class Shape:
    """A workload. Each session is new and belongs to one caller. With n callers, caller c takes turns among the sessions c, c +
    n, c + 2n, and so on."""

    name: str
    title: str
    kind: Literal["send", "history", "pipelined", "open", "failover", "call", "read-only"]
    callers: int
    sessions: int
    per_s: float = 0.0  # requests per second that an open-loop workload schedules
    reuses_actors: bool = False  # whether calls go to the actors of the preceding workload instead of new ones


@dataclass(frozen=True, slots=True)
class CallerJob:
    """A request to each client process to run its share of `shape`. A failover job kills the PIDs `victims` after `seconds`."""

    shape: Shape
    prefix: str
    start_ns: int
    seconds: float
    victims: Sequence[int] = ()


@dataclass(slots=True)
class CallerSample:
    """What one process measured in one job."""

    operations: int = 0
    ended_ns: int = 0
    cpu_s: float = 0.0
    latencies_ns: array[int] = field(default_factory=lambda: array("q"))
    delays_ns: array[int] = field(default_factory=lambda: array("q"))  # how long after its scheduled time each send began
    stall_ns: int = 0


class TimedShare(ABC):
    """The share of a `CallerJob` that one client process runs."""

    def __init__(self, job: CallerJob, process: int, processes: int) -> None:
        self.sample = CallerSample()
        self._job, shape = job, job.shape
        self._sessions_by_caller = [
            [f"{job.prefix}{k}" for k in range(caller, shape.sessions, shape.callers)]
            for caller in range(process, shape.callers, processes)
        ]
        self._end_ns = job.start_ns + int(job.seconds * 1e9)

    async def run(self) -> CallerSample:
        """Wait for the start time that all client processes share, then run until every request has its response."""
        await asyncio.sleep(max(0.0, (self._job.start_ns - time.monotonic_ns()) / 1e9))
        before_s = time.process_time()
        if self._sessions_by_caller:
            self.sample.operations = await self._work()
        self.sample.ended_ns, self.sample.cpu_s = time.monotonic_ns(), time.process_time() - before_s
        return self.sample

    @abstractmethod
    async def _work(self) -> int:
        """Run the callers, and return the number of their operations."""


class Share(TimedShare):
    """One client process's share of a workload that sends messages to a log."""

    def __init__(
        self, connection: LogConnection, receipts: Receipts, job: CallerJob, process: int, processes: int, seed: int
    ) -> None:
        super().__init__(job, process, processes)
        self._connection = connection
        self._receipts = receipts
        self._seed = seed + process

    async def _work(self) -> int:
        special = {"pipelined": self._pipeline, "open": self._open_loop, "failover": self._fail_over}
        await special.get(self._job.shape.kind, self._closed_loop)()
        return len(self._receipts.sessions)

    async def _send(self, session: str) -> None:
        number, body = self._receipts.issue(session)
        self._receipts.positions[number] = await self._connection.send(session, number, body)

    async def _closed_loop(self) -> None:
        await asyncio.gather(*map(self._call, self._sessions_by_caller))

    async def _call(self, sessions: Sequence[str]) -> None:
        connection, receipts = self._connection, self._receipts
        clock, record = time.monotonic_ns, self.sample.latencies_ns.append
        reads = self._job.shape.kind == "history"
        acked = {session: deque[bytes](maxlen=RECENT_MESSAGES) for session in sessions} if reads else {}
        for session in itertools.cycle(sessions):
            number, body = receipts.issue(session)
            began_ns = clock()
            receipts.positions[number] = await connection.send(session, number, body)
            returned = await connection.recent(session, RECENT_MESSAGES) if reads else None
            ended_ns = clock()
            record(ended_ns - began_ns)
            if returned is not None:
                acked[session].append(body)
                receipts.check_recent(session, list(acked[session]), returned)
            if ended_ns >= self._end_ns or number >= limits.MESSAGES_MAX:
                return

    async def _pipeline(self) -> None:
        """Keep the maximum number of messages in flight. Latency is measured from the submission of a burst to its last ack."""
        connection = self._connection
        receipts = self._receipts
        draw = random.Random(self._seed).choices
        sessions = list(itertools.chain(*self._sessions_by_caller))
        in_flight: deque[asyncio.Task[None]] = deque()

        async def collect(first: int, began_ns: int, acks: Awaitable[Sequence[int]]) -> None:
            positions = array("q", await acks)
            self.sample.latencies_ns.append(time.monotonic_ns() - began_ns)
            receipts.positions[first : first + len(positions)] = positions

        gc.disable()  # The collector would keep scanning the pending futures. `bench throughput` disables it too.
        try:
            while (first := len(receipts.sessions)) < limits.MESSAGES_MAX:
                burst = receipts.issue_many(draw(sessions, k=connection.burst_messages))
                began_ns = time.monotonic_ns()
                in_flight.append(asyncio.create_task(collect(first, began_ns, await connection.submit(burst))))
                await asyncio.sleep(0)
                while in_flight and (in_flight[0].done() or len(in_flight) >= connection.bursts_in_flight):
                    await in_flight.popleft()
                if time.monotonic_ns() >= self._end_ns:
                    break
            await asyncio.gather(*in_flight)
        finally:
            gc.enable()

    async def _open_loop(self) -> None:
        job, sessions = self._job, list(itertools.chain(*self._sessions_by_caller))
        offsets_ns = open_loop.schedule(job.shape.per_s * len(sessions) / job.shape.sessions, job.seconds, self._seed)
        start_ns = time.monotonic_ns() + limits.START_NOTICE_NS
        due_ns = [start_ns + offset_ns for offset_ns in offsets_ns]
        with closing(open_loop.KernelTimer()) as timer:
            latencies_ns, delays_ns = await open_loop.generate(due_ns, lambda k: self._send(sessions[k % len(sessions)]), timer)
        self.sample.latencies_ns.extend(latencies_ns)
        self.sample.delays_ns.extend(delays_ns)

    async def _fail_over(self) -> None:
        """Measure the failover stall: the time from the kill until every caller has an ack for a message sent afterwards."""
        killed = asyncio.Event()

        async def call(session: str) -> None:
            while not killed.is_set():
                await self._send(session)
            await self._send(session)

        calls = asyncio.gather(*(call(sessions[0]) for sessions in self._sessions_by_caller))
        await asyncio.sleep(self._job.seconds)
        killed_ns = time.monotonic_ns()
        for pid in self._job.victims:
            os.kill(pid, signal.SIGKILL)
        killed.set()
        await calls
        self.sample.stall_ns = time.monotonic_ns() - killed_ns


async def jobs_of(parent: Parent) -> AsyncIterator[CallerJob]:
    """Yield the parent's jobs until it sends None. Before each job, report that this process is ready."""
    while True:
        # Keep garbage collection on, as in a real application, but exclude the objects that earlier jobs have left.
        gc.collect()
        gc.freeze()
        parent.send(None)
        if (job := await parent.receive()) is None:
            return
        yield job


async def serve(parent: Parent, endpoint: Endpoint, process: int, processes: int, seed: int) -> dict[str, Anomalies]:
    """Run the parent's jobs until it sends None. Then verify with a new client, and return a `Anomalies` per session prefix.

    Raises `Unavailable` if a request fails.
    """
    noise, by_prefix = Noise(limits.BODY_BYTES, seed), dict[str, Receipts]()
    try:
        async with endpoint.connect() as connection:
            async for job in jobs_of(parent):
                connection.tune(job.shape.callers)
                receipts = by_prefix[job.prefix] = Receipts(noise, counts_from_one=endpoint.counts_from_one)
                parent.send(await Share(connection, receipts, job, process, processes, seed).run())
        owners = {session: receipts for receipts in by_prefix.values() for session in set(receipts.sessions)}
        parent.enter("reading back", sum(len(receipts.sessions) for receipts in by_prefix.values()))

        def visit(session: str, position: int, body: bytes) -> None:
            parent.done += 1
            owners[session].check_stored(session, position, body)

        async with endpoint.connect() as connection:
            await connection.read(owners, visit)
    except Exception as error:  # each client library has its own errors
        raise Unavailable(f"a request failed: {type(error).__name__}: {error}") from error
    return {prefix: receipts.verdict() for prefix, receipts in by_prefix.items()}
