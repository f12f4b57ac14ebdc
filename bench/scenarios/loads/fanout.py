"""The loads of `bench fanout` (many readers of one session) and `bench catchup` (one lagging reader).

The sender and each group of readers run in separate processes. The readers verify these benchmarks, by checking every message
that they receive. Rules:

1. Without a target rate, the sender stays a bounded distance ahead of the slowest reader.
2. Once all messages are acked, a reader is stopped if it makes no progress. Its missing messages count as lost.
3. A delivery is timed when the reader's application code receives it.
"""

import asyncio
import time
from array import array
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from trilogue.bench import limits
from trilogue.bench.load.checker import Anomalies, Ledger, ReadChecker, rows_of
from trilogue.bench.load.driver import ClientLoad, LoadTarget, Report, disable_gc
from trilogue.bench.load.subprocesses import BenchSubprocess, Parent
from trilogue.bench.load.workload import Ints, Workload
from trilogue.client import Subscription


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryReport(Report):
    """A report on deliveries to readers. `deliveries` counts those made within `delivery_s` seconds.

    `behind_messages_max` is the slowest reader's largest backlog of acked messages. `alone_ns` are the send latencies before
    the lagging reader started.
    """

    deliveries: int
    delivery_s: float
    lags_ns: Ints
    behind_messages_max: int
    readers_cpu_s: float
    alone_ns: Ints


class ReaderProgress(NamedTuple):
    """The progress of one reader process: how many messages its slowest reader has received, and its total deliveries."""

    at: int
    deliveries: int


class ReaderResult(NamedTuple):
    """The final result of one reader process. `got` is each reader's message count.

    A reader receives several messages at a time. For each such delivery, `taken` has the number of the oldest message, and
    `taken_ns` has the time of receipt.
    """

    got: list[int]
    verdict: Anomalies
    taken: Ints
    taken_ns: Ints
    cpu_s: float
    last_ns: int


async def read_live(parent: Parent, target: LoadTarget, workload: Workload, messages: int, readers: int) -> ReaderResult:
    """Run `readers` subscriptions to the session until each has all messages or the parent requests a stop."""
    verdict = Anomalies()
    expected = Ledger(workload, messages).session(0)
    expected.precompute()
    readings = [ReadChecker(expected, verdict) for _ in range(readers)]
    taken = array("q")
    taken_ns = array("q")
    last_ns = 0
    deliveries = 0

    async def follow(subscription: Subscription, reading: ReadChecker) -> None:
        nonlocal last_ns, deliveries
        while reading.at < messages:
            batch = await subscription.batch()
            last_ns = time.monotonic_ns()
            deliveries += len(batch)
            if len(taken) < limits.LAGS_MAX:
                taken.append(batch[0].seq - 1)
                taken_ns.append(last_ns)
            reading.take(rows_of(batch))

    async with target.client() as client:
        subscriptions = [client.subscribe(expected.name, after=0) for _ in readings]
        for subscription in subscriptions:
            await subscription.__aenter__()
        disable_gc()
        parent.send(ReaderProgress(0, 0))
        began_ns = time.process_time_ns()
        all_read = asyncio.gather(*map(follow, subscriptions, readings))
        while not all_read.done() and not parent.stop_requested:
            await asyncio.wait([all_read], timeout=limits.READERS_PROGRESS_INTERVAL_S)
            parent.send(ReaderProgress(min(reading.at for reading in readings), deliveries))
        cpu_s = (time.process_time_ns() - began_ns) / 1e9
        all_read.cancel()
        with suppress(asyncio.CancelledError):
            await all_read
    return ReaderResult([reading.got for reading in readings], verdict, np.array(taken), np.array(taken_ns), cpu_s, last_ns)


class ReaderPool(ExitStack):
    """Manages all reader processes. Use it as a context manager."""

    def __init__(
        self, parent: Parent, target: LoadTarget, workload: Workload, messages: int, readers: int, processes: int
    ) -> None:
        super().__init__()
        self.progress: list[tuple[int, int]] = []  # (time in ns, messages received by the slowest reader)
        self._parent = parent
        shares = [readers // processes + (number < readers % processes) for number in range(processes)]
        self._workers = [self.enter_context(BenchSubprocess(read_live, target, workload, messages, n)) for n in shares]
        self._latest: list[ReaderProgress | None] = [None] * processes

    @property
    def is_ready(self) -> bool:
        """Whether all readers have subscribed."""
        return None not in self._latest

    @property
    def at(self) -> int:
        """The number of messages that the slowest reader has received."""
        return min(one.at if one is not None else 0 for one in self._latest)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Collect progress reports until `condition` is true. Raises `Unavailable` if a process exits early."""
        while not condition():
            await asyncio.sleep(limits.TICK_S)
            for number, worker in enumerate(self._workers):
                for report in worker.reports(0):
                    self._latest[number] = report
                    self.progress.append((time.monotonic_ns(), self.at))
            self._parent.done = sum(one.deliveries for one in self._latest if one is not None)

    async def results(self) -> list[ReaderResult]:
        """Return the results of all processes, once they have received everything or have stopped making progress."""
        seen, since = -1, time.monotonic()

        def ended() -> bool:
            nonlocal seen, since
            if self._parent.done != seen:
                seen, since = self._parent.done, time.monotonic()
            elif time.monotonic() - since > limits.READERS_STALL_TIMEOUT_S:
                self.request_stop()
                since = time.monotonic()
            return all(worker.ended for worker in self._workers)

        await self.until(ended)
        return [worker.result for worker in self._workers]

    def request_stop(self) -> None:
        """Ask all reader processes to stop."""
        for worker in self._workers:
            worker.request_stop()


async def fan_out(
    parent: Parent, target: LoadTarget, workload: Workload, warm_up: int, readers: int, processes: int, per_s: int
) -> DeliveryReport:
    """Send `per_s` messages per second to a session with many live readers. With 0, send at the slowest reader's pace."""
    messages = workload.messages
    with ReaderPool(parent, target, workload, messages, readers, processes) as pool:
        async with ClientLoad(parent, target, workload, burst_messages=32) as load:
            parent.enter("starting readers")
            await pool.until(lambda: pool.is_ready)

            def after_burst() -> Awaitable[None]:
                return pool.until(lambda: load.submitted - pool.at < limits.READERS_AHEAD_MESSAGES)

            parent.enter("warming up", warm_up * readers)
            await load.submit_all(warm_up, after_burst)
            await pool.until(lambda: pool.at >= warm_up)
            async with load.clock("delivering", messages * readers):
                if per_s:
                    await load.submit_paced(per_s, messages)
                else:
                    await load.submit_all(messages, after_burst)
                results = await pool.results()
            await load.checked_acks()
            delivery_s = (max(one.last_ns for one in results) - load.began_ns) / 1e9
            return _delivery_report(load, pool, results, (messages - warm_up) * readers, delivery_s)


async def catch_up(
    parent: Parent, target: LoadTarget, workload: Workload, *, per_s: int, alone_s: float = limits.ALONE_S
) -> DeliveryReport:
    """Populate a session, then time `per_s` sends per second: first without a reader, then while one reader catches up."""
    async with ClientLoad(parent, target, workload) as load:
        parent.enter("filling the session", workload.messages)
        await load.submit_all(workload.messages)
        await asyncio.sleep(0)  # The callbacks of the last acks record their latencies, which belong to this phase.
        load.collect_acks()
        disable_gc()
        load.timed_every = 1
        load.clear_latencies()
        parent.enter("the writer alone")
        until = time.monotonic() + alone_s
        await load.submit_paced(per_s, limits.MESSAGES_MAX, lambda: time.monotonic() > until)
        await asyncio.sleep(0)  # The same holds for this phase.
        alone_ns = load.waits_ns
        behind = load.submitted
        most = behind + min(per_s * limits.CATCH_UP_S_MAX, limits.CATCH_UP_MESSAGES_MAX)
        with ReaderPool(parent, target, workload, most, 1, 1) as pool:
            # Start the reader's process before timing begins, so that interpreter startup is not measured.
            writer = asyncio.create_task(load.submit_paced(per_s, most, lambda: pool.at >= behind))
            await pool.until(lambda: pool.is_ready)
            async with load.clock("catching up", behind):
                await pool.until(lambda: pool.at >= behind)
            await writer
            await pool.until(lambda: pool.at >= load.submitted)
            pool.request_stop()
            results = await pool.results()
        await load.checked_acks()
        report = _delivery_report(load, pool, results, behind, load.seconds)
        return replace(report, messages=workload.messages, behind_messages_max=behind, alone_ns=alone_ns)


def _delivery_report(
    load: ClientLoad, pool: ReaderPool, results: list[ReaderResult], deliveries: int, delivery_s: float
) -> DeliveryReport:
    for number, one in enumerate(results):
        load.verdict.add(one.verdict)
        if missing := sum(load.submitted - got for got in one.got):
            load.verdict.found("lost", f"readers of process {number} lack messages", missing)
    numbers = np.array(load.numbers)
    submitted_ns = np.array(load.submitted_ns)
    acked_ns = np.array(load.acked_ns)
    # A lag is measured from a message's submission, but the sender recorded that time for only some messages. For the other
    # messages, use the nearest earlier message that has a recorded time.
    taken, taken_ns = (np.concatenate(each) for each in zip(*((one.taken, one.taken_ns) for one in results), strict=True))
    timed = np.searchsorted(numbers, taken, side="right") - 1
    taken_ns, timed = taken_ns[timed >= 0], timed[timed >= 0]
    behind = [
        load.first + int(np.searchsorted(acked_ns, now_ns)) * load.timed_every - at
        for now_ns, at in pool.progress
        if now_ns > load.began_ns
    ]
    readers_cpu_s = sum(one.cpu_s for one in results)
    load.cpu_s["client"] = (load.cpu_s["client"] or 0.0) + readers_cpu_s
    return load.report(
        DeliveryReport,
        deliveries=deliveries,
        delivery_s=delivery_s,
        lags_ns=taken_ns - submitted_ns[timed],
        behind_messages_max=max(0, *behind),
        readers_cpu_s=readers_cpu_s,
        alone_ns=np.zeros(0, np.int64),
    )
