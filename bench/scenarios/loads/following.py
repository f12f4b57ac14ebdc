"""The load of `bench throughput --follow`: the usual sender, and one pattern reader of all its sessions in another process.

The reader checks every message against the workload as it arrives, and keeps only a few numbers for each session.
"""

from __future__ import annotations

import asyncio
import glob
import time
from array import array
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import psutil

from trilogue.bench import limits
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import ClientLoad, LoadTarget, Report
from trilogue.bench.load.subprocesses import BenchSubprocess, Parent
from trilogue.bench.load.workload import Ints, Workload
from trilogue.client import Message

STARTED = "started"


class FollowerResult(NamedTuple):
    """The reader's measurements. `lags_ns` has the time from `post` to receipt, for the oldest message of each delivery."""

    verdict: Anomalies
    lags_ns: Ints
    last_ns: int
    rss_start_bytes: int
    rss_max_bytes: int
    cursor_characters: int


@dataclass(frozen=True, slots=True, kw_only=True)
class FollowedReport(Report):
    """The sender's report with the reader's result.

    `late_s` is the time from the last ack until the reader has every message.
    """

    follower: FollowerResult
    late_s: float


class _ArrivalChecker:
    """Compares messages of interleaved sessions with a workload that one sender submits in order."""

    def __init__(self, workload: Workload) -> None:
        self.verdict, self.received = Anomalies(), 0
        self._workload = workload
        self._numbers = array("q", np.argsort(workload.order, kind="stable").tobytes())  # message numbers by session, then seq
        counts = np.bincount(workload.order, minlength=len(workload.names))
        firsts = (np.cumsum(counts) - counts).tolist()
        # session -> [its offset in `_numbers`, its number of messages, the last seq received]
        self._sessions = {name: [at, count, 0] for name, at, count in zip(workload.names, firsts, counts.tolist(), strict=True)}

    def add(self, batch: list[Message]) -> None:
        """Check the next messages."""
        numbers, bodies = list[int](), list[bytes]()
        for message in batch:
            at, count, last = state = self._sessions.get(message.session) or [0, 0, 0]
            if not last < message.seq <= count:
                self.verdict.found("duplicated", f"the pattern reader got {message.session} seq {message.seq} after {last}")
                continue
            if message.seq != last + 1:
                self.verdict.found("reordered", f"the pattern reader got {message.session} seq {message.seq} after {last}")
            state[2] = message.seq  # Sets `last` in place, because this loop runs for every measured message.
            numbers.append(self._numbers[at + message.seq - 1])
            bodies.append(message.body)
        self.received += len(numbers)
        if bodies != (expected := self._workload.bodies(numbers)):
            self.verdict.found("lost", "the pattern reader got wrong bodies", sum(map(bytes.__ne__, bodies, expected)))


async def read_pattern(parent: Parent, target: LoadTarget, workload: Workload, prefix: str, warm_up: int) -> FollowerResult:
    """Follow the workload's sessions until all messages have arrived, or until none has arrived for `STUCK_S`."""
    checker = _ArrivalChecker(workload)
    process = psutil.Process()
    lags_ns = array("q")
    async with target.client() as client, client.follow(f"{glob.escape(prefix)}session-*", "now") as messages:
        rss_start = rss_max = process.memory_info().rss
        last_ns = sampled_ns = 0
        parent.send(STARTED)
        while checker.received < workload.messages:
            try:
                async with asyncio.timeout(limits.STUCK_S / 2):
                    batch = await messages.batch()
            except TimeoutError:
                checker.verdict.found("lost", "the pattern reader timed out", workload.messages - checker.received)
                break
            last_ns = time.monotonic_ns()
            if checker.received + len(batch) > warm_up:
                lags_ns.append(time.time_ns() - 1000 * batch[0].sent_at_us)
            checker.add(batch)
            if last_ns - sampled_ns > limits.TICK_S * 1e9:
                rss_max, sampled_ns = max(rss_max, process.memory_info().rss), last_ns
        return FollowerResult(checker.verdict, np.array(lags_ns), last_ns, rss_start, rss_max, len(messages.cursor))


async def send_followed(
    parent: Parent, target: LoadTarget, workload: Workload, *, prefix: str, warm_up: int, outbox: str | None, bulk: bool = False
) -> FollowedReport:
    """Send the whole workload at the maximum rate, like `send_all`, while a pattern reader follows it."""
    with BenchSubprocess(read_pattern, target, workload, prefix, warm_up) as reader:
        parent.enter("starting the reader")
        await asyncio.to_thread(next, reader.reports(), None)
        async with ClientLoad(parent, target, workload, outbox=outbox, bulk=bulk) as load:
            parent.enter("warming up", warm_up)
            await load.submit_all(warm_up)
            async with load.clock("sending", workload.messages - warm_up):
                await load.submit_all(workload.messages)
            acked_ns = time.monotonic_ns()
            parent.enter("waiting for the reader")
            await asyncio.to_thread(list, reader.reports())
            follower: FollowerResult = reader.result
            await load.verify()
            report = load.report(FollowedReport, follower=follower, late_s=max(0, follower.last_ns - acked_ns) / 1e9)
    report.verdict.add(follower.verdict)
    return report
