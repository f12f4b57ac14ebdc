"""The load of `bench throughput`: one sender, and optionally one pattern reader of all its sessions in another process.

The reader checks every message against the workload as it arrives. It notes when the messages arrive that the sender times.
"""

import asyncio
import glob
import time
from array import array
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import psutil

from trilogue.bench import limits
from trilogue.bench.load import open_loop
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import ClientLoad, LoadTarget, Report
from trilogue.bench.load.subprocesses import BenchSubprocess, Parent
from trilogue.bench.load.workload import Ints, Workload
from trilogue.client import Message

STARTED = "started"


@dataclass(frozen=True, slots=True)
class SendingPlan:
    """What to send after `warm_up` messages: `messages` more, but none later than `seconds_max` after the first.

    With `per_s`, they are due at random moments, at that mean rate. Otherwise each is sent as soon as the client accepts it.
    """

    warm_up: int
    messages: int
    seconds_max: float
    per_s: int | None
    burst_messages: int
    seed: int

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
    rss_start_bytes: int
    rss_max_bytes: int
    cursor_characters: int


@dataclass(frozen=True, slots=True, kw_only=True)
class FollowedReport(Report):
    """The sender's report with the reader's result.

    `lags_ns` last from the times in `submitted_ns` until the reader's code has the messages. `late_s` is the time from the last
    ack until it has the last timed message.
    """

    follower: FollowerResult
    lags_ns: Ints
    late_s: float


class ArrivalChecker:
    """Compares messages of interleaved sessions with a workload that one sender submits in order, and may repeat."""

    def __init__(self, workload: Workload) -> None:
        self.verdict, self.received = Anomalies(), 0
        self._workload = workload
        self._highest = -1  # of the message numbers so far
        self._numbers = array("q", np.argsort(workload.order, kind="stable").tobytes())  # message numbers by session, then seq
        counts = np.bincount(workload.order, minlength=len(workload.names))
        firsts = (np.cumsum(counts) - counts).tolist()
        # session -> [its offset in `_numbers`, its number of messages there, the last seq received]
        self._sessions = {name: [at, count, 0] for name, at, count in zip(workload.names, firsts, counts.tolist(), strict=True)}

    def add(self, batch: list[Message]) -> list[int]:
        """Check the next messages, and return their numbers."""
        numbers, bodies, period = list[int](), list[bytes](), self._workload.messages
        for message in batch:
            at, count, last = state = self._sessions.get(message.session) or [0, 0, 0]
            if message.seq <= last or not count:
                self.verdict.found("duplicated", f"the pattern reader got {message.session} seq {message.seq} after {last}")
                continue
            if message.seq != last + 1:
                self.verdict.found("reordered", f"the pattern reader got {message.session} seq {message.seq} after {last}")
            state[2] = message.seq  # Sets `last` in place, because this loop runs for every measured message.
            repeats, offset = divmod(message.seq - 1, count)
            numbers.append(repeats * period + self._numbers[at + offset])
            bodies.append(message.body)
        self.received += len(numbers)
        self._highest = max(self._highest, max(numbers, default=-1))
        if bodies != (expected := self._workload.bodies(numbers)):
            self.verdict.found("lost", "the pattern reader got wrong bodies", sum(map(bytes.__ne__, bodies, expected)))
        return numbers

    def end(self, sent: int) -> Anomalies:
        """Return all anomalies, given the number of messages that were sent."""
        if self.received < sent:
            self.verdict.found("lost", "the pattern reader timed out", sent - self.received)
        if self._highest >= sent:
            self.verdict.found("duplicated", "the pattern reader got a message that was never submitted")
        return self.verdict


async def read_pattern(parent: Parent, target: LoadTarget, workload: Workload, prefix: str, timed_every: int) -> FollowerResult:
    """Follow the workload's sessions until the parent has sent the number of its messages, and all of them have arrived.

    After that number, the reader gives up once nothing has arrived for `READERS_STALL_TIMEOUT_S`.
    """
    checker, process = ArrivalChecker(workload), psutil.Process()
    numbers, arrived_ns = array("q"), array("q")
    async with target.client() as client, client.follow(f"{glob.escape(prefix)}session-*", "now") as messages:
        rss_start = rss_max = process.memory_info().rss

        async def read() -> None:
            nonlocal rss_max
            sampled_ns = 0
            while True:
                batch = await messages.batch()
                now_ns = time.monotonic_ns()
                timed = [number for number in checker.add(batch) if number % timed_every == 0]
                numbers.extend(timed)
                arrived_ns.extend([now_ns] * len(timed))
                if now_ns - sampled_ns > limits.POLL_S * 1e9:
                    rss_max, sampled_ns = max(rss_max, process.memory_info().rss), now_ns

        reading = asyncio.create_task(read())
        parent.send(STARTED)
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
        verdict = checker.end(sent)
        return FollowerResult(verdict, np.array(numbers), np.array(arrived_ns), rss_start, rss_max, len(messages.cursor))


async def send_planned(
    parent: Parent,
    target: LoadTarget,
    workload: Workload,
    plan: SendingPlan,
    *,
    followed_prefix: str | None,
    outbox: str | None = None,
    bulk: bool = False,
) -> Report:
    """Send and verify the planned messages. With `followed_prefix`, return a `FollowedReport`.

    If the plan has a rate, the report's `submitted_ns` are the times at which the messages were due.
    """
    with ExitStack() as stack:
        reader = None
        if followed_prefix is not None:
            reader = stack.enter_context(BenchSubprocess(read_pattern, target, workload, followed_prefix, plan.timed_every))
            parent.enter("starting the reader")
            await asyncio.to_thread(next, reader.reports(), None)
        async with ClientLoad(
            parent, target, workload, outbox=outbox, burst_messages=plan.burst_messages, timed_every=plan.timed_every, bulk=bulk
        ) as load:
            parent.enter("warming up", plan.warm_up)
            await _send(load, plan, _offsets_ns(plan, plan.warm_up), plan.warm_up)
            offsets_ns = _offsets_ns(plan, plan.messages)
            is_count_known = plan.per_s is not None or plan.seconds_max == np.inf
            async with load.clock("sending", plan.messages if is_count_known else 0):
                start_ns = await _send(load, plan, offsets_ns, plan.messages)
            follower = None if reader is None else await _result_of(parent, reader, load.submitted)
            await load.verify()
            numbers, began_ns = np.array(load.numbers), np.array(load.submitted_ns)
            due_ns = began_ns if offsets_ns is None else start_ns + offsets_ns[numbers - load.first]
            report = load.report(Report, submitted_ns=due_ns, delays_ns=began_ns - due_ns)
            if follower is None:
                return report
            load.verdict.add(follower.verdict)
            _, ours, theirs = np.intersect1d(numbers, follower.numbers, return_indices=True)
            return load.report(
                FollowedReport,
                submitted_ns=due_ns,
                delays_ns=report.delays_ns,
                follower=follower,
                lags_ns=follower.arrived_ns[theirs] - due_ns[ours],
                late_s=max(0, int(follower.arrived_ns.max(initial=0) - report.acked_ns.max(initial=0))) / 1e9,
            )


def _offsets_ns(plan: SendingPlan, messages: int) -> Ints | None:
    return None if plan.per_s is None else open_loop.arrivals(messages, messages / plan.per_s, plan.seed)


async def _send(load: ClientLoad, plan: SendingPlan, offsets_ns: Ints | None, messages: int) -> int:
    """Send the next `messages`, each no earlier than its offset, and wait for their acks. Return the start time."""
    first, start_ns = load.submitted, time.monotonic_ns()
    upto, collected = first + messages, first
    with closing(open_loop.KernelTimer()) as timer:
        while load.submitted < upto and (past_ns := time.monotonic_ns() - start_ns) < plan.seconds_max * 1e9:
            due = upto if offsets_ns is None else first + int(offsets_ns.searchsorted(past_ns, "right"))
            if offsets_ns is not None and due == load.submitted:
                await timer.sleep_until(start_ns + int(offsets_ns[due - first]))
                continue
            await load.submit(min(due, load.submitted + plan.burst_messages))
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
