"""The loads that post a given `Workload` without waiting for each ack, and read it back.

While one is measured, garbage collection is off, and the process only submits messages and times some acks.
"""

import asyncio
import glob
import os
import time
from array import array
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from trilogue.actors.protocol.errors import Overloaded, Unavailable
from trilogue.actors.runtime.tasks import for_each
from trilogue.bench import limits
from trilogue.bench.load.checker import Acks, Anomalies, ArrivalChecker, Ledger, MessageColumns, Verdicts, rows_of
from trilogue.bench.load.driver import BenchSubprocess, CallerJob, LoadTarget, Parent, Report, disable_gc, jobs_of
from trilogue.bench.load.workload import SENDER, Ints, Workload
from trilogue.client import Ack, Client, Message


@dataclass(frozen=True, slots=True, kw_only=True)
class SteadyReport(Report):
    """The report of a load that ran while faults were injected.

    `numbers` has the numbers of the timed messages. `epochs` has the writer's epoch from each ack, by message number.
    """

    numbers: Ints
    epochs: Ints


async def post_many_when_room(
    client: Client, messages: Sequence[tuple[str, bytes]], **options: Any
) -> asyncio.Future[Sequence[Ack]]:
    while True:
        try:
            return client.post_many(messages, **options)
        except Overloaded:
            await client.drain()


class ClientLoad:
    """A client together with the timings and acks of its messages. Use it as an async context manager.

    With `bulk`, it uses `post_many`. Raises `UsageError` if the workload exceeds the target's budget.
    """

    def __init__(
        self,
        parent: Parent,
        target: LoadTarget,
        workload: Workload,
        *,
        outbox: str | None = None,
        timed_every: int | None = None,
        bulk: bool = False,
    ) -> None:
        if target.budget is not None:
            target.budget.check(workload.messages, workload.body_bytes, len(workload.names))
        self.client = target.client(outbox)
        self.acks = Acks(workload, target.copies)
        self.verdict = Anomalies()
        self.submitted = 0
        self.first = 0  # the number of the first message after the warm-up
        # These three describe the timed messages, in ack order.
        self.numbers = array("q")
        self.submitted_ns = array("q")
        self._acked_ns = array("q")
        self._timed_every = timed_every or max(1, workload.messages // limits.TIMED_MESSAGES)
        self._parent = parent
        self._target = target
        self._workload = workload
        self._bulk = bulk
        self._futures: list[asyncio.Future[Any]] = []  # of the messages whose acks are not in `acks` yet
        self._timing: dict[str, Any] = {}

    async def __aenter__(self) -> ClientLoad:
        self._parent.enter("connecting")
        await self.client.__aenter__()
        return self

    async def __aexit__(self, *exception: Any) -> None:
        await self.client.__aexit__(*exception)

    # ------------------------------------------------------------------ submitting

    async def submit_all(self, upto: int) -> None:
        """Submit all messages numbered below `upto` as fast as the client accepts them, and wait for their acks."""
        step = self._workload.at_once(limits.BURST_MESSAGES)
        for first in range(self.submitted, upto, step):
            await self.submit(min(first + step, upto))
            await asyncio.sleep(0)  # Let the event loop read acks.
            if self.submitted - len(self.acks.seqs) > limits.FUTURES_MAX:
                self.collect_acks()
        await self.client.flush()

    async def submit(self, upto: int) -> None:
        """Submit the messages numbered below `upto` in one burst. It waits only while the outbox is full."""
        first, self.submitted = self.submitted, upto
        await (self._post_many if self._bulk else self._post_each)(first, upto)

    async def _post_each(self, first: int, upto: int) -> None:
        post = self.client.post
        keep = self._futures.append
        clock = time.monotonic_ns
        every = self._timed_every
        for number, (session, body) in enumerate(self._workload.items(first, upto), first):
            while True:
                try:
                    future = post(session, body, sender=SENDER)
                    break
                except Overloaded:
                    await self.client.drain()
            keep(future)
            if number % every == 0:
                future.add_done_callback(partial(self._record_latency, number, clock()))

    async def _post_many(self, first: int, upto: int) -> None:
        """Submit one call. The latency of each of its timed messages lasts until the call's result."""
        future = await post_many_when_room(self.client, [*self._workload.items(first, upto)])
        self._futures.append(future)
        submitted_ns = time.monotonic_ns()
        for number in range(first + -first % self._timed_every, upto, self._timed_every):
            future.add_done_callback(partial(self._record_latency, number, submitted_ns))

    async def submit_paced(self, per_s: int, in_flight_max: int) -> None:
        """Submit `per_s` messages per second until the parent requests a stop. Raises `Unavailable` at the disk budget.

        Messages are submitted on schedule regardless of earlier acks, so stalls are not hidden. While `in_flight_max` messages
        are in flight or the outbox is full, scheduled sends are skipped. They are not made up later.
        """
        clock, client, workload, budget = time.monotonic_ns, self.client, self._workload, self._target.budget
        in_flight: deque[tuple[asyncio.Future[Ack], int]] = deque()
        owed, last_ns = 1.0, clock()
        while self.submitted < limits.MESSAGES_MAX and not self._parent.stop_requested:
            now_ns = clock()
            owed += (now_ns - last_ns) * per_s / 1e9
            last_ns = now_ns
            upto = self.submitted + min(int(owed), max(0, in_flight_max - client.waiting))
            owed -= int(owed)
            if budget is not None and upto > budget.messages_max(workload.body_bytes, len(workload.names)):
                raise budget.used_up()
            for session, body in workload.items(self.submitted, upto):
                submitted_ns = clock()
                try:
                    future = client.post(session, body, sender=SENDER)
                except Overloaded:
                    break
                future.add_done_callback(partial(self._record_latency, self.submitted, submitted_ns))
                self._futures.append(future)
                in_flight.append((future, submitted_ns))
                self.submitted += 1
            while in_flight and in_flight[0][0].done():
                _, self._parent.acked_upto_ns = in_flight.popleft()
            await asyncio.sleep(limits.TICK_S)
        await client.flush()

    def _record_latency(self, number: int, submitted_ns: int, _: object) -> None:
        self._acked_ns.append(time.monotonic_ns())
        self.numbers.append(number)
        self.submitted_ns.append(submitted_ns)
        self._parent.done += self._timed_every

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

    async def end_warm_up(self) -> None:
        """Exclude the messages so far from the report. They are still verified."""
        await asyncio.sleep(0)  # Let the callbacks of the last acks run.
        self.collect_acks()
        for times in (self.numbers, self.submitted_ns, self._acked_ns):
            del times[:]
        self.first = self.submitted
        disable_gc()

    @asynccontextmanager
    async def clock(self, job: CallerJob, total: int = 0) -> AsyncIterator[None]:
        """Time the `with` block from the job's start. The block must wait for the acks of its `total` messages."""
        self._parent.enter(job.shape.title, total)
        async with job.timed() as self._timing:
            yield
        await asyncio.sleep(0)  # Let the callbacks of the last acks run.

    # ------------------------------------------------------------------ verifying and reporting

    def checked_acks(self) -> Acks:
        """Check and return the acks of all messages. Raises `Unavailable` if an ack is missing."""
        self.collect_acks()
        if self._futures:
            raise Unavailable(f"{self.submitted - len(self.acks.seqs)} of {self.submitted} messages were not acked")
        self.verdict.add(self.acks.check_order())
        return self.acks

    async def verify(self) -> None:
        """Read back all submitted messages, including the warm-up, with a second client and compare them with the acks."""
        ledger = Ledger(self._workload, self.submitted, self.verdict, self.checked_acks())
        self._parent.enter("reading back", self.submitted)
        async with self._target.client() as reader:
            await read_back(self._parent, reader, ledger, range(len(self._workload.names)))

    def report[ReportType: Report](self, kind: type[ReportType], **more: Any) -> ReportType:
        """Return what `clock` has measured. `more` adds or overrides fields."""
        times: dict[str, Any] = {"submitted_ns": np.array(self.submitted_ns), "acked_ns": np.array(self._acked_ns)}
        return kind(messages=self.submitted - self.first, **self._timing | times | more)


async def read_back(
    parent: Parent,
    client: Client,
    ledger: Ledger,
    sessions: Iterable[int],
    rows: Callable[[Sequence[Message]], MessageColumns] = rows_of,
) -> None:
    async def read(session: int) -> None:
        reading = ledger.checker(session)
        async for page in pages_of(client, reading.session, ledger.workload.at_once(limits.PAGE_MESSAGES)):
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


# ------------------------------------------------------------------ the loads


async def send_all(
    parent: Parent, *, target: LoadTarget, workload: Workload, warm_up: int = 0, reads_back: bool = True
) -> Verdicts:
    """Send the whole workload in one job. The first `warm_up` messages are verified but not measured."""
    async with ClientLoad(parent, target, workload) as load:
        parent.enter("warming up", warm_up)
        await load.submit_all(warm_up)
        await load.end_warm_up()
        async for job in jobs_of(parent):
            async with load.clock(job, workload.messages - warm_up):
                await load.submit_all(workload.messages)
            parent.send(load.report(Report))
        if reads_back:
            await load.verify()
        else:
            load.checked_acks()
        return {job.prefix: load.verdict}


async def send_steadily(parent: Parent, *, target: LoadTarget, workload: Workload, per_s: int, in_flight_max: int) -> Verdicts:
    """Send `per_s` messages per second in one job, which lasts until the parent requests a stop."""
    async with ClientLoad(parent, target, workload, timed_every=1) as load:
        await load.end_warm_up()
        async for job in jobs_of(parent):
            async with load.clock(job):
                await load.submit_paced(per_s, in_flight_max)
            load.collect_acks()
            parent.send(load.report(SteadyReport, numbers=np.array(load.numbers), epochs=np.array(load.acks.epochs)))
        await load.verify()
        return {job.prefix: load.verdict}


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


class ColdAccessReport(NamedTuple):
    """The latencies of each session's first read or first send after the restart, and the totals that were read back."""

    pages_ns: Ints
    sends_ns: Ints
    sessions: int
    messages: int
    verdict: Anomalies


async def access_cold_sessions(
    parent: Parent, target: LoadTarget, workload: Workload, filled: int, to_read: Sequence[int], also: Sequence[int]
) -> ColdAccessReport:
    """Time the first access to sessions that have not been used since the system started.

    The workload's first `filled` messages are already stored. Read the first page of each session in `to_read`. Send the
    workload's remaining messages, each to a different session. Then check the last seq of every session. Read back the messages
    only for the accessed sessions and for those listed in `also`.
    """
    verdict = Anomalies()
    pages_ns = list[int]()
    sends_ns = list[int]()
    held = np.bincount(workload.order, minlength=len(workload.names)).tolist()
    to_send = workload.order[filled:].tolist()

    def rows(page: Sequence[Message]) -> MessageColumns:
        by_columns = rows_of(page)
        return by_columns._replace(ns=by_columns.seqs)  # Without acks the numbers are unknown, and the checker expects seqs.

    async with target.client() as client:
        await client.send("first", b"warm")
        ledger = Ledger(workload, filled, verdict)
        parent.enter("reading cold sessions", len(to_read))
        for session in to_read:
            reading = ledger.checker(session)
            began_ns = time.monotonic_ns()
            page = await client.history(reading.session, limit=100)
            pages_ns.append(time.monotonic_ns() - began_ns)
            reading.take(rows(page))
            reading.end()
            parent.done += 1
        parent.enter("sending to cold sessions", len(to_send))
        for session, (name, body) in zip(to_send, workload.items(filled, workload.messages), strict=True):
            began_ns = time.monotonic_ns()
            ack = await client.send(name, body, sender=SENDER)
            sends_ns.append(time.monotonic_ns() - began_ns)
            if (ack.session, ack.seq, ack.copies >= target.copies) != (name, held[session], True):
                verdict.found("lost", f"{name} seq {held[session]} was acked as {ack}")
            parent.done += 1
        parent.enter("checking the heads of all sessions", len(held))
        for first in range(0, len(held), limits.HEADS_SESSIONS):
            names = workload.names[first : first + limits.HEADS_SESSIONS].tolist()
            heads = await client.heads(names)
            for name, messages in zip(names, held[first:], strict=False):
                verdict.check_count(f"the last seq of {name}", heads[name], messages)
            parent.done += len(names)
        parent.enter("reading back")
        sessions = [*to_read, *to_send, *also]
        await read_back(parent, client, Ledger(workload, workload.messages, verdict), sessions, rows)
    return ColdAccessReport(np.array(pages_ns), np.array(sends_ns), len(sessions), parent.done, verdict)


# ------------------------------------------------------------------ `bench throughput`, with its pattern reader


@dataclass(frozen=True, slots=True)
class SendingPlan:
    """What to send after `warm_up` messages: `messages` more, but none later than `seconds_max` after the first.

    With `per_s`, they are due at random moments, at that mean rate. Otherwise each is sent as soon as the client accepts it.
    A due message leaves whether or not earlier ones are acked, and its latency counts from that moment. If the system or the
    sender stalls, every message that was due meanwhile shows the delay. This avoids coordinated omission.
    """

    workload: Workload
    warm_up: int
    messages: int
    seconds_max: float
    per_s: float | None
    seed: int
    followed_prefix: str | None = None  # of the sessions, if a pattern reader follows them
    outbox: str | None = None
    bulk: bool = False

    @property
    def timed_every(self) -> int:
        """One message in this many is timed. At the maximum rate, timing more of them would slow the sender down."""
        if self.per_s is not None:
            return -(-self.messages // limits.TIMED_MESSAGES_MAX)
        return max(1, min(self.messages // limits.TIMED_MESSAGES, limits.TIMED_EVERY_MAX))


class FollowerResult(NamedTuple):
    """The reader's measurements. The timed message `numbers[k]` has arrived at `arrived_ns[k]`."""

    verdict: Anomalies
    numbers: Ints
    arrived_ns: Ints


async def read_pattern(parent: Parent, target: LoadTarget, workload: Workload, prefix: str, timed_every: int) -> FollowerResult:
    """Follow the workload's sessions until the parent has sent the number of its messages, and all of them have arrived.

    It checks every message as it arrives, and notes when those arrive that the sender times. After that number, it gives up
    once nothing has arrived for `READERS_STALL_TIMEOUT_S`.
    """
    checker = ArrivalChecker(workload)
    numbers, arrived_ns = array("q"), array("q")
    async with target.client() as client, client.follow(f"{glob.escape(prefix)}session-*", "now") as messages:

        async def read() -> None:
            while True:
                batch = await messages.batch()
                now_ns = time.monotonic_ns()
                timed = [number for number in checker.add(batch) if number % timed_every == 0]
                numbers.extend(timed)
                arrived_ns.extend([now_ns] * len(timed))

        reading = asyncio.create_task(read())
        parent.send("ready")
        sent: int = await parent.receive()
        parent.enter("reading", sent)
        moved_s = time.monotonic()
        while checker.received < sent and time.monotonic() - moved_s < limits.READERS_STALL_TIMEOUT_S:
            if checker.received > parent.done:
                parent.done, moved_s = checker.received, time.monotonic()
            await asyncio.wait([reading], timeout=limits.POLL_S)
            if reading.done():
                reading.result()
        reading.cancel()
        await asyncio.wait([reading])
        return FollowerResult(checker.end(sent), np.array(numbers), np.array(arrived_ns))


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedReport(Report):
    """With a rate, `submitted_ns` are the times at which the messages were due, and `delays_ns` how much later they left.

    `lags_ns` last from the times in `submitted_ns` until the reader's code has the messages. `late_s` is the time from the last
    ack until it has the last timed message.
    """

    delays_ns: Ints
    lags_ns: Ints | None = None
    late_s: float = 0.0


async def send_planned(parent: Parent, *, target: LoadTarget, plan: SendingPlan) -> Verdicts:
    """Send the planned messages in one job, and verify them."""
    with ExitStack() as stack:
        reader = None
        if plan.followed_prefix is not None:
            reader = BenchSubprocess(read_pattern, target, plan.workload, plan.followed_prefix, plan.timed_every)
            stack.enter_context(reader)
            parent.enter("starting the reader")
            await asyncio.to_thread(next, reader.reports(), None)
        load = ClientLoad(parent, target, plan.workload, outbox=plan.outbox, timed_every=plan.timed_every, bulk=plan.bulk)
        async with load:
            parent.enter("warming up", plan.warm_up)
            await _send(load, plan, _offsets_ns(plan, plan.warm_up), plan.warm_up)
            offsets_ns = _offsets_ns(plan, plan.messages)
            await load.end_warm_up()
            async for job in jobs_of(parent):
                is_count_known = plan.per_s is not None or plan.seconds_max == np.inf
                async with load.clock(job, plan.messages if is_count_known else 0):
                    start_ns = await _send(load, plan, offsets_ns, plan.messages)
                numbers, left_ns = np.array(load.numbers), np.array(load.submitted_ns)
                due_ns = left_ns if offsets_ns is None else start_ns + offsets_ns[numbers - load.first]
                report = load.report(PlannedReport, submitted_ns=due_ns, delays_ns=left_ns - due_ns)
                if reader is not None:
                    report = _with_follower(report, numbers, await _result_of(parent, reader, load.submitted))
                parent.send(report)
            await load.verify()
            return {job.prefix: load.verdict}


def _with_follower(report: PlannedReport, numbers: Ints, follower: FollowerResult) -> PlannedReport:
    _, ours, theirs = np.intersect1d(numbers, follower.numbers, return_indices=True)
    lags_ns = follower.arrived_ns[theirs] - report.submitted_ns[ours]
    late_s = max(0, int(follower.arrived_ns.max(initial=0) - report.acked_ns.max(initial=0))) / 1e9
    return replace(report, verdict=follower.verdict, lags_ns=lags_ns, late_s=late_s)


def _offsets_ns(plan: SendingPlan, messages: int) -> Ints | None:
    """Return when each message is due, from the start, if the plan has a rate. These are Poisson arrivals."""
    if plan.per_s is None:
        return None
    return np.sort(np.random.default_rng(abs(plan.seed)).integers(0, int(messages / plan.per_s * 1e9), messages))


class KernelTimer:
    """Sleeps on Linux's timerfd. Call `close` after use.

    The event loop's own timers are too coarse, because they round to milliseconds. With them, a shorter sleep would either spin
    or end late by about the duration of a send.
    """

    def __init__(self) -> None:
        self._expired = asyncio.Event()
        self._descriptor = os.timerfd_create(time.CLOCK_MONOTONIC, flags=os.TFD_NONBLOCK)
        asyncio.get_running_loop().add_reader(self._descriptor, self._on_expiry)

    async def sleep_until(self, moment_ns: int) -> None:
        self._expired.clear()
        os.timerfd_settime_ns(self._descriptor, flags=os.TFD_TIMER_ABSTIME, initial=moment_ns)
        await self._expired.wait()

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._descriptor)
        os.close(self._descriptor)

    def _on_expiry(self) -> None:
        os.read(self._descriptor, 8)
        self._expired.set()


async def _send(load: ClientLoad, plan: SendingPlan, offsets_ns: Ints | None, messages: int) -> int:
    """Send the next `messages`, each no earlier than its offset, and wait for their acks. Return the start time."""
    first, start_ns = load.submitted, time.monotonic_ns()
    upto, collected = first + messages, first
    burst_messages = plan.workload.at_once(limits.BURST_MESSAGES)
    with closing(KernelTimer()) as timer:
        while load.submitted < upto and (past_ns := time.monotonic_ns() - start_ns) < plan.seconds_max * 1e9:
            due = upto if offsets_ns is None else first + int(offsets_ns.searchsorted(past_ns, "right"))
            if offsets_ns is not None and due == load.submitted:
                await timer.sleep_until(start_ns + int(offsets_ns[due - first]))
                continue
            await load.submit(min(due, load.submitted + burst_messages))
            await asyncio.sleep(0)
            # Small steps keep the memory constant, and never stall the schedule for long.
            if load.submitted - collected >= limits.BURST_MESSAGES:
                load.collect_acks()
                collected = load.submitted
    await load.client.flush()
    return start_ns


async def _result_of(parent: Parent, reader: BenchSubprocess, sent: int) -> FollowerResult:
    def wait() -> None:
        for update in reader.reports():
            parent.done = update.done

    parent.enter("waiting for the reader", sent)
    reader.send(sent)
    await asyncio.to_thread(wait)
    result: FollowerResult = reader.result
    return result
