"""The client side of the benchmarks' driver: the jobs that a client process receives, its report, and a load of messages.

These functions run in a subprocess (``subprocesses``) that does not import Ray and sees the system as any client does. While a
`ClientLoad` is measured, garbage collection is off and the process only submits messages and times some acks. CPU time is
counted over the same interval. ``callers``, ``counters`` and ``workflows`` have the loads that run for a given time.
"""

import asyncio
import gc
import math
import time
from array import array
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any, Final, Literal, Self

import numpy as np
import numpy.typing as npt

from trilogue.actors.protocol.errors import Overloaded, Unavailable
from trilogue.actors.runtime.tasks import for_each
from trilogue.bench import limits
from trilogue.bench.load.budget import DiskBudget
from trilogue.bench.load.checker import Acks, Anomalies, Ledger, MessageColumns, ReadChecker, rows_of
from trilogue.bench.load.machine import CpuMeter, add_cpu_s
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.load.workload import SENDER, Ints, Workload
from trilogue.client import Ack, Client, Message


@dataclass(frozen=True, slots=True)
class LoadTarget:
    """The system under load. `pids` are the PIDs of its local SessionActors and stores, by role."""

    address: str
    token: str | None = field(repr=False)
    copies: int
    pids: Mapping[str, Sequence[int]]
    tls: str = ""
    budget: DiskBudget | None = None  # for all that one load sends

    def client(self, outbox: str | None = None, sender: str = SENDER) -> Client:
        """Return a new client of the system."""
        return Client(sender=sender, outbox=outbox, address=self.address, token=self.token, tls=self.tls)


@dataclass(frozen=True, slots=True)
class Shape:
    """A workload. Each session is new and belongs to one caller. With n callers, caller c takes turns among the sessions c, c +
    n, c + 2n, and so on."""

    name: str
    title: str
    kind: Literal["send", "history", "pipelined", "bulk", "open", "failover", "call", "read-only", "workflow", "reading"]
    callers: int
    sessions: int
    per_s: float = 0.0  # requests per second that an open-loop workload schedules
    reuses_actors: bool = False  # whether calls go to the actors of the preceding job, if any, instead of new ones
    reads: str = ""  # the workload whose latest messages a reading workload reads


CLIENT_CALLS: Final = {"pipelined": "post", "bulk": "post_many"}
"""The call of `Client` that each kind of workload without waiting callers measures."""


@dataclass(frozen=True, slots=True)
class CallerJob:
    """A request to each client process to run its share of `shape`. A failover job kills the PIDs `victims` after `seconds`."""

    shape: Shape
    prefix: str
    start_ns: int
    seconds: float
    victims: Sequence[int] = ()

    async def until_start(self) -> None:
        """Wait for the start time that all client processes share."""
        await asyncio.sleep(max(0.0, (self.start_ns - time.monotonic_ns()) / 1e9))


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The measurements of a load, and the anomalies that verification found.

    One message in every `timed_every` is timed. `submitted_ns` and `acked_ns` hold the submission and ack times of these
    messages, in ack order. The times come from the monotonic clock that all processes share. `cpu_s` is None for a role whose
    CPU time is unknown.
    """

    messages: int
    seconds: float
    cpu_s: Mapping[str, float | None]
    verdict: Anomalies
    began_ns: int = 0
    timed_every: int = 1
    submitted_ns: Ints = field(default_factory=lambda: np.zeros(0, np.int64))
    acked_ns: Ints = field(default_factory=lambda: np.zeros(0, np.int64))
    delays_ns: Ints = field(default_factory=lambda: np.zeros(0, np.int64))  # how late each send of an open loop began
    stall_ms: float = 0.0  # from the kill of a failover job until every caller had a new ack

    @classmethod
    def of_waits(cls, waits_ns: npt.ArrayLike, **fields: Any) -> Self:
        """Return a report that has the latencies `waits_ns`, but not the times at which they occurred."""
        acked_ns = np.array(waits_ns, np.int64)
        return cls(submitted_ns=np.zeros_like(acked_ns), acked_ns=acked_ns, **fields)

    @classmethod
    def total(cls, reports: Sequence[Report], **fields: Any) -> Self:
        """Return the totals of loads that ran one after another. `fields` adds or overrides fields."""
        cpu_s = dict[str, float | None]()
        for report in reports:
            add_cpu_s(cpu_s, {role: report.cpu_s.get(role) for role in reports[0].cpu_s})
        totals = {
            "messages": sum(report.messages for report in reports),
            "seconds": sum(report.seconds for report in reports),
            "cpu_s": cpu_s,
            "verdict": Anomalies.total(report.verdict for report in reports),
            "delays_ns": np.concatenate([report.delays_ns for report in reports]),
            "stall_ms": max(report.stall_ms for report in reports),
        }
        return cls.of_waits(np.concatenate([report.waits_ns for report in reports]), **totals | fields)

    @property
    def waits_ns(self) -> Ints:
        """The latency of each timed message, from submission to ack."""
        return self.acked_ns - self.submitted_ns


@dataclass(frozen=True, slots=True, kw_only=True)
class SteadyReport(Report):
    """The report of a load that ran while faults were injected.

    `numbers` has the numbers of the timed messages. `epochs` has the writer's epoch from each ack, by message number.
    """

    numbers: Ints
    epochs: Ints


def disable_gc() -> None:
    """Collect garbage once, then disable the collector so that it cannot interrupt a measurement."""
    if gc.isenabled():
        gc.collect()
        gc.freeze()
        gc.disable()


async def post_many_when_room(
    client: Client, messages: Sequence[tuple[str, bytes]], **options: Any
) -> asyncio.Future[Sequence[Ack]]:
    """Wait until the outbox has room for these messages, and return their future."""
    while True:
        try:
            return client.post_many(messages, **options)
        except Overloaded:
            await client.drain()


class ClientLoad:
    """A client together with the timings and acks of its messages. Use it as an async context manager.

    With `bulk`, `submit_all` uses `post_many`, and all messages must be from the client's own sender. Raises `UsageError`
    if the workload exceeds the target's budget.
    """

    def __init__(
        self,
        parent: Parent,
        target: LoadTarget,
        workload: Workload,
        *,
        outbox: str | None = None,
        burst_messages: int = limits.BURST_MESSAGES,
        timed_every: int | None = None,
        bulk: bool = False,
    ) -> None:
        self._messages_max = math.inf
        if target.budget is not None:
            target.budget.check(workload.messages, workload.body_bytes, len(workload.names))
            self._messages_max = target.budget.messages_max(workload.body_bytes, len(workload.names))
        self.client = target.client(outbox)
        self.submitted = 0  # number of messages submitted so far
        self.acks = Acks(workload, target.copies)
        self.cpu_s: dict[str, float | None] = {}
        self.timed_every = timed_every or max(1, workload.messages // limits.TIMED_MESSAGES)
        self.numbers = array("q")
        self.submitted_ns = array("q")
        self.acked_ns = array("q")
        self.verdict = Anomalies()
        self._parent = parent
        self._target = target
        self._workload = workload
        self._burst_messages = burst_messages
        self._bulk = bulk
        self._futures: list[asyncio.Future[Any]] = []  # the futures of messages whose acks are not in `acks` yet
        self.first = self.began_ns = 0  # message number and time at which measurement started
        self._ended_ns = self._span_ns = 0

    async def __aenter__(self) -> ClientLoad:
        self._parent.enter("connecting")
        await self.client.__aenter__()
        return self

    async def __aexit__(self, *exception: Any) -> None:
        await self.client.__aexit__(*exception)

    # ------------------------------------------------------------------ submitting

    async def submit_all(self, upto: int, after_burst: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0)) -> None:
        """Submit all messages numbered below `upto` as fast as the client accepts them, and wait for their acks.

        `after_burst` is awaited after each burst, so that the event loop reads acks while messages are being generated.
        """
        step, since = self._workload.at_once(min(self._burst_messages, limits.BURST_MESSAGES)), 0
        for first in range(self.submitted, upto, step):
            await self.submit(min(first + step, upto))
            since += step
            if since >= self._burst_messages:
                since = 0
                await after_burst()
                if self.submitted - len(self.acks.seqs) > limits.FUTURES_MAX:
                    self.collect_acks()
        await self.client.flush()
        self._ended_ns = time.monotonic_ns()

    async def submit(self, upto: int) -> None:
        """Submit the messages numbered below `upto` in one burst. It waits only while the outbox is full."""
        self._check_budget(upto)
        first, self.submitted = self.submitted, upto
        await (self._post_many if self._bulk else self._post_each)(first, upto)

    def _check_budget(self, messages: int) -> None:
        if messages > self._messages_max:
            assert self._target.budget is not None
            raise self._target.budget.used_up()

    async def _post_each(self, first: int, upto: int) -> None:
        post = self.client.post
        keep = self._futures.append
        clock = time.monotonic_ns
        every = self.timed_every
        for number, (session, body, sender) in enumerate(self._workload.items(first, upto), first):
            while True:
                try:
                    future = post(session, body, sender=sender)
                    break
                except Overloaded:
                    await self.client.drain()
            keep(future)
            if number % every == 0:
                future.add_done_callback(partial(self._record_latency, number, clock()))

    async def _post_many(self, first: int, upto: int) -> None:
        """Submit one call. The latency of each of its timed messages lasts until the call's result."""
        sessions, _ = self._workload.addressing(first, upto)
        future = await post_many_when_room(
            self.client, [*zip(sessions, self._workload.bodies(range(first, upto)), strict=True)]
        )
        self._futures.append(future)
        submitted_ns = time.monotonic_ns()
        for number in range(first + -first % self.timed_every, upto, self.timed_every):
            future.add_done_callback(partial(self._record_latency, number, submitted_ns))

    async def send_one_by_one(self, upto: int) -> None:
        """Send the messages numbered below `upto` one at a time, waiting for each ack."""
        send = self.client.send
        clock = time.monotonic_ns
        acks = list[Ack]()
        for number, (session, body, sender) in enumerate(self._workload.items(self.submitted, upto), self.submitted):
            submitted_ns = clock()
            ack = await send(session, body, sender=sender)
            self._record_latency(number, submitted_ns)
            acks.append(ack)
        self._ended_ns = clock()
        self.submitted = upto
        self.acks.add(acks)

    async def submit_paced(
        self, per_s: int, upto: int, should_stop: Callable[[], bool] = lambda: False, in_flight_max: int = limits.IN_FLIGHT_MAX
    ) -> None:
        """Submit `per_s` messages per second, up to message number `upto` or until `should_stop` returns true.

        Messages are submitted on schedule regardless of earlier acks, so stalls are not hidden. While `in_flight_max` messages
        are in flight or the outbox is full, scheduled sends are skipped. They are not made up later.
        """
        clock, client = time.monotonic_ns, self.client
        in_flight: deque[tuple[asyncio.Future[Ack], int]] = deque()
        owed, last_ns = 1.0, clock()
        while self.submitted < upto and not should_stop():
            now_ns = clock()
            owed += (now_ns - last_ns) * per_s / 1e9
            last_ns = now_ns
            due = min(int(owed), upto - self.submitted)
            owed -= int(owed)
            room = max(0, in_flight_max - client.waiting)
            self._check_budget(self.submitted + min(due, room))
            for session, body, sender in self._workload.items(self.submitted, self.submitted + min(due, room)):
                submitted_ns = clock()
                try:
                    future = client.post(session, body, sender=sender)
                except Overloaded:
                    break
                future.add_done_callback(partial(self._record_latency, self.submitted, submitted_ns))
                self._futures.append(future)
                in_flight.append((future, submitted_ns))
                self.submitted += 1
            while in_flight:
                oldest, oldest_submitted_ns = in_flight[0]
                if not oldest.done():
                    break
                in_flight.popleft()
                self._parent.acked_upto_ns = oldest_submitted_ns
            await asyncio.sleep(limits.TICK_S)
        await client.flush()
        self._ended_ns = clock()

    def timed(self, submitted_ns: int) -> None:
        """Record a latency sample for an operation that started at `submitted_ns` and has just finished."""
        self._record_latency(0, submitted_ns)

    def _record_latency(self, number: int, submitted_ns: int, _: object = None) -> None:
        self.acked_ns.append(time.monotonic_ns())
        self.numbers.append(number)
        self.submitted_ns.append(submitted_ns)
        self._parent.done += self.timed_every

    def collect_acks(self) -> None:
        """Move the acks received so far into `acks` and release their futures. Raises `Unavailable` if a message failed."""
        futures = self._futures
        done_count = next((k for k, future in enumerate(futures) if not future.done()), len(futures))
        for future in futures[:done_count]:
            if (error := future.exception()) is not None:
                raise Unavailable(f"a message was not acked: {type(error).__name__}: {error}")
        results = [future.result() for future in futures[:done_count]]
        self.acks.add([*chain.from_iterable(results)] if self._bulk else results)
        del futures[:done_count]

    # ------------------------------------------------------------------ timing

    @asynccontextmanager
    async def clock(self, phase: str, total: int = 0) -> AsyncIterator[None]:
        """Time the `with` block, including the wait for the acks of its messages. The times of several blocks are summed."""
        await asyncio.sleep(0)  # let the callbacks of the last acks run
        self.collect_acks()
        if not self._span_ns:
            self.clear_latencies()
            self.first = self.submitted
        self._ended_ns = 0
        self._parent.enter(phase, total)
        disable_gc()
        meter = CpuMeter(self._target.pids)
        began_ns = time.monotonic_ns()
        self.began_ns = self.began_ns or began_ns
        yield
        self._span_ns += (self._ended_ns or time.monotonic_ns()) - began_ns
        add_cpu_s(self.cpu_s, meter.stop())

    @property
    def seconds(self) -> float:
        """The total time spent in `clock` blocks."""
        return self._span_ns / 1e9

    @property
    def waits_ns(self) -> Ints:
        """The latency of each timed message, from submission to ack."""
        waits_ns: Ints = np.array(self.acked_ns) - np.array(self.submitted_ns)
        return waits_ns

    def clear_latencies(self) -> None:
        """Discard the latency samples recorded so far."""
        for times in (self.numbers, self.submitted_ns, self.acked_ns):
            del times[:]

    # ------------------------------------------------------------------ verifying and reporting

    async def checked_acks(self) -> Acks:
        """Check and return the acks of all messages. Raises `Unavailable` if an ack is missing."""
        await asyncio.sleep(0)
        self.collect_acks()
        if self._futures:
            raise Unavailable(f"{self.submitted - len(self.acks.seqs)} of {self.submitted} messages were not acked")
        self.verdict.add(self.acks.check_order())
        return self.acks

    async def verify(self) -> None:
        """Read back all submitted messages, including the warm-up, with a second client and compare them with the acks."""
        ledger = Ledger(self._workload, self.submitted, await self.checked_acks())
        self._parent.enter("reading back", self.submitted)
        async with self._target.client() as reader:
            await read_back(self._parent, reader, ledger, range(len(self._workload.names)), self.verdict)

    def report[ReportType: Report](self, kind: type[ReportType], **more: Any) -> ReportType:
        """Build a report of type `kind`. `more` adds or overrides fields."""
        common: dict[str, Any] = {
            "messages": self.submitted - self.first,
            "seconds": self.seconds,
            "cpu_s": self.cpu_s,
            "verdict": self.verdict,
            "began_ns": self.began_ns,
            "timed_every": self.timed_every,
            "submitted_ns": np.array(self.submitted_ns),
            "acked_ns": np.array(self.acked_ns),
        }
        return kind(**common | more)


async def read_back(
    parent: Parent,
    client: Client,
    ledger: Ledger,
    sessions: Iterable[int],
    verdict: Anomalies,
    rows: Callable[[Sequence[Any]], MessageColumns] = rows_of,
) -> None:
    """Read these sessions in full, and check them against their expected contents."""

    async def read(session: int) -> None:
        expected = ledger.session(session)
        reading = ReadChecker(expected, verdict)
        async for page in pages_of(client, expected.name, ledger.workload.at_once(limits.PAGE_MESSAGES)):
            reading.take(rows(page))
            parent.done += len(page)
        reading.end()

    await for_each(sessions, read, limits.READ_AT_ONCE_SESSIONS)


async def pages_of(client: Client, session: str, messages: int = limits.PAGE_MESSAGES) -> AsyncIterator[Sequence[Message]]:
    """Yield the session's whole history, without assuming a page size."""
    after = 0
    while page := await client.history(session, after, messages):
        yield page
        if page[-1].seq <= after:
            return  # The seqs did not advance, so continuing would loop forever. The checker reports the anomaly.
        after = page[-1].seq


async def jobs_of(parent: Parent) -> AsyncIterator[CallerJob]:
    """Yield the jobs of the parent's `Trial` until it sends None. The caller sends one `Report` for each."""
    while True:
        # Exclude the objects that earlier jobs have left from garbage collection, which most loads keep on.
        gc.collect()
        gc.freeze()
        parent.enter("")
        parent.send(None)
        if (job := await parent.receive()) is None:
            return
        yield job
        await parent.receive()  # A collection would slow down the clients that are still measuring.


# ------------------------------------------------------------------ entry points of a load subprocess


async def send_all(
    parent: Parent,
    target: LoadTarget,
    workload: Workload,
    *,
    warm_up: int = 0,
    one_by_one: bool = False,
    outbox: str | None = None,
    burst_messages: int = limits.BURST_MESSAGES,
    is_read_back: bool = True,
    bulk: bool = False,
) -> Report:
    """Send the whole workload. The first `warm_up` messages are verified but not measured."""
    every = 1 if one_by_one else None
    async with ClientLoad(
        parent, target, workload, outbox=outbox, burst_messages=burst_messages, timed_every=every, bulk=bulk
    ) as load:
        parent.enter("warming up", warm_up)
        await load.submit_all(warm_up)
        async with load.clock("sending", workload.messages - warm_up):
            if one_by_one:
                await load.send_one_by_one(workload.messages)
            else:
                await load.submit_all(workload.messages)
        if is_read_back:
            await load.verify()
        else:
            await load.checked_acks()
        return load.report(Report)


async def send_share(
    parent: Parent, target: LoadTarget, workload: Workload, warm_up: int, burst_messages: int, *, bulk: bool = False
) -> dict[str, Anomalies]:
    """Like `send_all`, for one of the clients of a `Trial`. It takes one job, which lasts until the whole workload is acked."""
    async with ClientLoad(parent, target, workload, burst_messages=burst_messages, bulk=bulk) as load:
        parent.enter("warming up", warm_up)
        await load.submit_all(warm_up)
        load.collect_acks()
        disable_gc()
        async for job in jobs_of(parent):
            await job.until_start()
            async with load.clock("sending", workload.messages - warm_up):
                await load.submit_all(workload.messages)
            parent.enter("")
            parent.send(load.report(Report, seconds=(load.began_ns - job.start_ns) / 1e9 + load.seconds))
        await load.verify()
        return {job.prefix: load.verdict}


async def send_steadily(parent: Parent, target: LoadTarget, workload: Workload, per_s: int, in_flight_max: int) -> SteadyReport:
    """Send `per_s` messages per second until the parent requests a stop."""
    async with ClientLoad(parent, target, workload, timed_every=1) as load:
        async with load.clock("sending"):
            await load.submit_paced(per_s, limits.MESSAGES_MAX, lambda: parent.stop_requested, in_flight_max)
        await load.verify()
        return load.report(SteadyReport, numbers=np.array(load.numbers), epochs=np.array(load.acks.epochs))


async def first_ack(parent: Parent, target: LoadTarget) -> int:
    """Send one message as soon as the system accepts it, and return the monotonic time of its ack, in ns."""
    parent.enter("waiting for the first ack")
    while True:
        try:
            async with target.client() as client:
                await client.send("first", b"hello")
                return time.monotonic_ns()
        except Unavailable:
            parent.done += 1  # report progress, so that a slow start is not mistaken for a hang
            await asyncio.sleep(limits.TICK_S)
