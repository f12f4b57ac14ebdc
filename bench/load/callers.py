"""The client processes of `chat` and `peers`: they run workloads on any log system, time them, and verify the results."""

import asyncio
import gc
import itertools
import os
import random
import signal
import time
from abc import ABC, abstractmethod
from array import array
from collections import defaultdict, deque
from collections.abc import Awaitable, Iterable, Sequence
from contextlib import closing
from dataclasses import replace
from typing import Final

import numpy as np

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.load import open_loop
from trilogue.bench.load.checker import Anomalies, LogChecker
from trilogue.bench.load.driver import CallerJob, Report, Shape, jobs_of
from trilogue.bench.load.endpoint import Endpoint, Labels, LogConnection, ReadBatch, Row, WrittenMessages
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.load.traffic import TRAFFIC, Traffic
from trilogue.bench.load.workload import Bodies, Noise, Workload

RECENT_MESSAGES: Final = 20


class Receipts:
    """The messages of one job, which are made as the callers need them, and their acked positions."""

    def __init__(self, bodies: Bodies, traffic: Traffic | None = None) -> None:
        self.traffic = traffic
        self.sessions: list[str] = []  # each message's session, by message number
        self.positions = array("q")  # each message's acked position, by message number; the sender fills it in
        self.verdict = Anomalies()  # what the callers' own reads have found
        self._bodies = bodies

    def issue(self, session: str) -> tuple[int, bytes]:
        """Return the number and the body of the next message."""
        number = len(self.sessions)
        self.sessions.append(session)
        self.positions.append(0)
        return number, self._bodies((number,))[0]

    def issue_many(self, sessions: Sequence[str]) -> list[tuple[str, int, bytes]]:
        """Create one message for each item of `sessions`, and return their (session, number, body) tuples."""
        numbers = range(len(self.sessions), len(self.sessions) + len(sessions))
        self.sessions += sessions
        self.positions.extend([0] * len(sessions))
        return list(zip(sessions, numbers, self._bodies(numbers), strict=True))

    def rows(self) -> Iterable[Row]:
        """Return the messages as a reader must get them."""
        labels = itertools.cycle(self.traffic.values if self.traffic else [None])
        return zip(self.sessions, self._bodies(range(len(self.sessions))), labels, strict=False)

    def checker(self, *, counts_from_one: bool, rows_max: int = limits.ROWS_READY_MAX) -> LogChecker:
        """Return a checker that expects these messages. Call this only after the last ack."""
        indexes = {session: k for k, session in enumerate(dict.fromkeys(self.sessions))}
        order = np.fromiter(map(indexes.__getitem__, self.sessions), np.int64)
        workload = Workload(np.array([*indexes], object), order, self._bodies)
        return LogChecker(workload, self.positions, counts_from_one=counts_from_one, rows_max=rows_max)


class TimedShare(ABC):
    """The share of a `CallerJob` that one client process runs."""

    def __init__(self, job: CallerJob, process: int, processes: int) -> None:
        self._waits_ns = array("q")
        self._delays_ns = array("q")
        self._stall_ns = 0
        self._job, shape = job, job.shape
        self._sessions_by_caller = [
            [f"{job.prefix}{k}" for k in range(caller, shape.sessions, shape.callers)]
            for caller in range(process, shape.callers, processes)
        ]
        self._end_ns = job.start_ns + int(job.seconds * 1e9)

    async def run(self) -> Report:
        """Run from the job's start time until every request has its response. The verification follows later."""
        await self._job.until_start()
        before_s = time.process_time()
        operations = await self._work() if self._sessions_by_caller else 0
        return Report.of_waits(
            self._waits_ns,
            messages=operations,
            seconds=(time.monotonic_ns() - self._job.start_ns) / 1e9,
            cpu_s={"client": time.process_time() - before_s},
            verdict=Anomalies(),
            delays_ns=np.array(self._delays_ns),
            stall_ms=round(self._stall_ns / 1e6, 1),
        )

    @abstractmethod
    async def _work(self) -> int:
        """Run the callers, and return the number of their operations."""


class Share(TimedShare):
    """One client process's share of a workload that sends messages to a log."""

    def __init__(
        self,
        connection: LogConnection,
        receipts: Receipts,
        job: CallerJob,
        process: int,
        processes: int,
        seed: int,
        messages_max: int = limits.MESSAGES_MAX,
    ) -> None:
        super().__init__(job, process, processes)
        self._messages_max = messages_max
        self._connection = connection
        self._receipts = receipts
        self._seed = seed + process

    async def _work(self) -> int:
        special = {"pipelined": self._pipeline, "bulk": self._pipeline, "open": self._open_loop, "failover": self._fail_over}
        await special.get(self._job.shape.kind, self._closed_loop)()
        return len(self._receipts.sessions)

    async def _send(self, session: str) -> None:
        number, body = self._receipts.issue(session)
        self._receipts.positions[number] = await self._connection.send(session, number, body)

    async def _closed_loop(self) -> None:
        await asyncio.gather(*map(self._call, self._sessions_by_caller))

    async def _call(self, sessions: Sequence[str]) -> None:
        connection, receipts = self._connection, self._receipts
        clock, record = time.monotonic_ns, self._waits_ns.append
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
                if returned != list(acked[session]):
                    receipts.verdict.found("lost", f"{session}: a read of the last messages returned something else")
            if ended_ns >= self._end_ns or number >= self._messages_max:
                return

    async def _pipeline(self) -> None:
        """Keep the maximum number of messages in flight. Latency is measured from the submission of a burst to its last ack."""
        connection = self._connection
        receipts = self._receipts
        traffic = receipts.traffic
        submit = connection.submit_bulk if self._job.shape.kind == "bulk" else connection.submit
        draw = random.Random(self._seed).choices
        sessions = list(itertools.chain(*self._sessions_by_caller))
        in_flight: deque[asyncio.Task[None]] = deque()

        async def collect(first: int, began_ns: int, acks: Awaitable[Sequence[int]]) -> None:
            positions = array("q", await acks)
            self._waits_ns.append(time.monotonic_ns() - began_ns)
            receipts.positions[first : first + len(positions)] = positions

        gc.disable()  # The collector would keep scanning the pending futures. `bench throughput` disables it too.
        try:
            while (first := len(receipts.sessions)) < self._messages_max:
                if traffic is None:
                    submission = submit(receipts.issue_many(draw(sessions, k=connection.burst_messages)))
                else:
                    own, values = traffic.addressing(self._job.prefix, first, connection.burst_messages)
                    submission = connection.submit_bulk(receipts.issue_many(own), Labels(traffic.label, values))
                in_flight.append(asyncio.create_task(collect(first, time.monotonic_ns(), await submission)))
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
        self._waits_ns.extend(latencies_ns)
        self._delays_ns.extend(delays_ns)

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
        self._stall_ns = time.monotonic_ns() - killed_ns


class ReadingShare(TimedShare):
    """A workload that reads the messages of an earlier job. Latency is the wait for a batch."""

    def __init__(self, connection: LogConnection, receipts: Receipts, prefix: str, bookmark: str, job: CallerJob) -> None:
        super().__init__(job, 0, 1)
        label = receipts.traffic.label if receipts.traffic else ""
        self._written = WrittenMessages(prefix, bookmark, min(receipts.positions), len(receipts.sessions), label)
        self._connection = connection
        self._receipts = receipts
        self._batches: list[ReadBatch] = []

    async def run(self) -> Report:
        """Read, and then check that each session has its messages in the posted order, with their labels."""
        gc.disable()  # The collector would keep scanning the messages that are kept for the check.
        try:
            report = await super().run()
        finally:
            gc.enable()
        verdict = Anomalies()
        got = _by_session(row for batch in self._batches for row in batch.rows())
        for session, posted in _by_session(self._receipts.rows()).items():
            if (own := got.pop(session, [])) == posted:
                continue
            if missing := len({*posted}.difference(own)):
                verdict.found("lost", f"{session}: a reader did not get all messages as they were sent", missing)
            else:
                verdict.found("duplicated" if len(own) > len(posted) else "reordered", f"{session}: in what a reader got")
        for session, rows in got.items():
            verdict.found("duplicated", f"{session}: a reader got messages that were never submitted", len(rows))
        return replace(report, verdict=verdict)

    async def _work(self) -> int:
        began_ns = time.monotonic_ns()
        async for batch in self._connection.follow(self._written):
            self._batches.append(batch)
            self._waits_ns.append((now_ns := time.monotonic_ns()) - began_ns)
            began_ns = now_ns
        return sum(batch.messages for batch in self._batches)


def _by_session(rows: Iterable[Row]) -> dict[str, list[Row]]:
    found = defaultdict[str, list[Row]](list)
    for row in rows:
        found[row[0]].append(row)
    return found


async def serve(
    parent: Parent, *, endpoint: Endpoint, seed: int, process: int, processes: int, shapes: Sequence[Shape] = ()
) -> dict[str, Anomalies]:
    """Run the parent's jobs. Then verify them with a new client, and return each job's `Anomalies`, by its prefix.

    `shapes` must have those of the jobs that read, or that write a `Traffic`. Raises `Unavailable` if a request fails.
    """
    noise, by_prefix = Noise(limits.BODY_BYTES, seed), dict[str, Receipts]()
    traffics = {shape.name: TRAFFIC[shape.name](seed) for shape in shapes if shape.name in TRAFFIC}
    has_readers = any(shape.reads for shape in shapes)
    latest: dict[str, tuple[Receipts, str, str]] = {}  # each workload's last job: its messages, prefix and bookmark
    bookmark = ""  # from after the previous job, which is at least a warm-up
    try:
        async with endpoint.connect() as connection:
            async for job in jobs_of(parent):
                if job.shape.reads:
                    parent.send(await ReadingShare(connection, *latest[job.shape.reads], job).run())
                    continue
                connection.tune(job.shape.callers)
                traffic = traffics.get(job.shape.name)
                receipts = by_prefix[job.prefix] = Receipts(traffic.bodies if traffic else noise, traffic)
                latest[job.shape.name] = receipts, job.prefix, bookmark
                report = await Share(connection, receipts, job, process, processes, seed).run()
                bookmark = await connection.bookmark() if has_readers else ""
                parent.send(report)
        parent.enter("reading back", sum(len(receipts.sessions) for receipts in by_prefix.values()))
        checkers = {prefix: one.checker(counts_from_one=endpoint.counts_from_one) for prefix, one in by_prefix.items()}
        owners = {session: checkers[prefix] for prefix, one in by_prefix.items() for session in set(one.sessions)}

        def visit(session: str, position: int, body: bytes) -> None:
            parent.done += 1
            owners[session].take(session, position, body)

        async with endpoint.connect() as connection:
            await connection.read(owners, visit)
    except Exception as error:  # each client library has its own errors
        raise Unavailable(f"a request failed: {type(error).__name__}: {error}") from error
    return {prefix: Anomalies.total((one.verdict, checkers[prefix].end())) for prefix, one in by_prefix.items()}
