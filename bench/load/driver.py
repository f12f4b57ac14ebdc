"""One client's load on a system: submits messages, times their acks, reads the messages back and checks them.

These functions run in a subprocess (``subprocesses``) that does not import Ray and sees the system as any client does. During a
measurement, garbage collection is off and the process only submits messages and times some acks. CPU time is counted over the
same interval.
"""

from __future__ import annotations

import asyncio
import gc
import time
from array import array
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import numpy as np

from trilogue.actors.protocol.errors import Overloaded, Unavailable
from trilogue.bench import limits
from trilogue.bench.load.checker import Acks, Anomalies, Ledger, MessageColumns, ReadChecker, rows_of
from trilogue.bench.load.machine import CpuMeter, add_cpu_s
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.load.workload import SENDER, Ints, Workload
from trilogue.client import Ack, Client


@dataclass(frozen=True, slots=True)
class LoadTarget:
    """The system under load. `pids` are the PIDs of its local SessionActors and stores, by role."""

    address: str
    token: str | None = field(repr=False)
    copies: int
    pids: Mapping[str, Sequence[int]]
    tls: str = ""

    def client(self, outbox: str | None = None, sender: str = SENDER) -> Client:
        """Return a new client of the system."""
        return Client(sender=sender, outbox=outbox, address=self.address, token=self.token, tls=self.tls)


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


ReportType = TypeVar("ReportType", bound=Report)
Session = TypeVar("Session")


def disable_gc() -> None:
    """Collect garbage once, then disable the collector so that it cannot interrupt a measurement."""
    if gc.isenabled():
        gc.collect()
        gc.freeze()
        gc.disable()


class ClientLoad:
    """A client together with the timings and acks of its messages. Use it as an async context manager."""

    def __init__(
        self,
        parent: Parent,
        target: LoadTarget,
        workload: Workload,
        *,
        outbox: str | None = None,
        burst_messages: int = limits.BURST_MESSAGES,
        timed_every: int | None = None,
    ) -> None:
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
        self._futures: list[asyncio.Future[Ack]] = []  # the futures of messages whose acks are not in `acks` yet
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
        post = self.client.post
        keep = self._futures.append
        clock = time.monotonic_ns
        every = self.timed_every
        step, since = min(self._burst_messages, limits.BURST_MESSAGES), 0
        for first in range(self.submitted, upto, step):
            self.submitted = min(first + step, upto)
            for number, (session, body, sender) in enumerate(self._workload.items(first, self.submitted), first):
                while True:
                    try:
                        future = post(session, body, sender=sender)
                        break
                    except Overloaded:
                        await self.client.drain()
                keep(future)
                if number % every == 0:
                    future.add_done_callback(partial(self._record_latency, number, clock()))
            since += step
            if since >= self._burst_messages:
                since = 0
                await after_burst()
                if len(self._futures) > limits.FUTURES_MAX:
                    self.collect_acks()
        await self.client.flush()
        self._ended_ns = clock()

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
        self.acks.add([future.result() for future in futures[:done_count]])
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
            raise Unavailable(f"{len(self._futures)} of {self.submitted} messages were not acked")
        self.verdict.add(self.acks.check_order())
        return self.acks

    async def verify(self) -> None:
        """Read back all submitted messages, including the warm-up, with a second client and compare them with the acks."""
        ledger = Ledger(self._workload, self.submitted, await self.checked_acks())
        self._parent.enter("reading back", self.submitted)
        async with self._target.client() as reader:
            await read_back(self._parent, reader, ledger, range(len(self._workload.names)), self.verdict)

    def report(self, kind: type[ReportType], **more: Any) -> ReportType:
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
    """Read these sessions in full, without assuming a page size, and check them against their expected contents."""

    async def read(session: int) -> None:
        expected, after = ledger.session(session), 0
        reading = ReadChecker(expected, verdict)
        while page := await client.history(expected.name, after, limits.PAGE_MESSAGES):
            reading.take(rows(page))
            parent.done += len(page)
            if page[-1].seq <= after:
                break  # The seqs did not advance, so continuing would loop forever. The checker reports the anomaly.
            after = page[-1].seq
        reading.end()

    await read_each(sessions, read)


async def read_each(sessions: Iterable[Session], read: Callable[[Session], Awaitable[None]]) -> None:
    """Call `read` for every session, with at most `READ_AT_ONCE_SESSIONS` calls in flight."""
    remaining = iter(sessions)

    async def read_some() -> None:
        for session in remaining:
            await read(session)

    await asyncio.gather(*(read_some() for _ in range(limits.READ_AT_ONCE_SESSIONS)))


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
) -> Report:
    """Send the whole workload. The first `warm_up` messages are verified but not measured."""
    every = 1 if one_by_one else None
    async with ClientLoad(parent, target, workload, outbox=outbox, burst_messages=burst_messages, timed_every=every) as load:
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


async def send_share(parent: Parent, target: LoadTarget, workload: Workload, warm_up: int, burst_messages: int) -> Report:
    """Like `send_all`, for one of several clients that are measured together.

    After the warm-up, it reports None and receives the start time. After its last ack, it reports None again, and waits for
    permission to read back, which would slow down the clients that are still sending.
    """
    async with ClientLoad(parent, target, workload, burst_messages=burst_messages) as load:
        parent.enter("warming up", warm_up)
        await load.submit_all(warm_up)
        load.collect_acks()
        disable_gc()
        parent.enter("")
        parent.send(None)
        start_ns = await parent.receive()
        await asyncio.sleep(max(0.0, (start_ns - time.monotonic_ns()) / 1e9))
        async with load.clock("sending", workload.messages - warm_up):
            await load.submit_all(workload.messages)
        parent.enter("")
        parent.send(None)
        await parent.receive()
        await load.verify()
        return load.report(Report)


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
