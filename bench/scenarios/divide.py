"""`trilogue bench divide`: adds partitions to a filled system while one client keeps sending, and measures the pause."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import numpy as np

from trilogue.actors.protocol.errors import TrilogueError, UsageError
from trilogue.bench import limits
from trilogue.bench.harness.measure import Bench, show_progress
from trilogue.bench.harness.system import MeasuredSystem
from trilogue.bench.load.subprocesses import BenchSubprocess
from trilogue.bench.load.workload import evenly, over_partitions
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, Latency, Progress
from trilogue.bench.scenarios.loads.divide import STEADY, fill_then_send_steadily
from trilogue.cluster.running.changes import grow
from trilogue.cluster.running.locate import LocatedSystem

SESSIONS: Final = 64
BEFORE_S: Final = 5.0
LOOK_S: Final = 1.0


class _Division:
    """Monitors the load, and has the system grow once the load is steady."""

    def __init__(self, system: MeasuredSystem, partitions: int) -> None:
        self._system = system
        self._partitions = partitions
        self.began_ns = self.ended_ns = 0
        self.memory_mib = dict.fromkeys(("session", "store"), 0.0)

    def __call__(self, worker: BenchSubprocess, progress: Progress) -> None:
        for report in worker.reports():
            progress.phase(report.phase, report.done, report.total)
            if report.phase == STEADY:
                break
        self._wait(worker, BEFORE_S)
        known = LocatedSystem(self._system.status()["addresses"], self._system.target.token or "", None)
        self.began_ns = time.monotonic_ns()
        with ThreadPoolExecutor(1) as thread:
            growing = thread.submit(grow, known, self._partitions, limits.HEALTHY_TIMEOUT_S, progress.phase)
            growing.add_done_callback(lambda _: setattr(self, "ended_ns", time.monotonic_ns()))
            while not growing.done():
                self._note_memory()
                self._wait(worker, LOOK_S)
        growing.result()
        worker.request_stop()
        show_progress(worker, progress)

    def _wait(self, worker: BenchSubprocess, seconds: float) -> None:
        """Wait while reading the load's progress reports, so that a failed load raises here."""
        until = time.monotonic() + seconds
        while (left := until - time.monotonic()) > 0:
            next(worker.reports(left), None)

    def _note_memory(self) -> None:
        with contextlib.suppress(TrilogueError):  # The parents' SessionActors exit.
            for role, used_mib in self._system.largest_memory_mib().items():
                self.memory_mib[role] = max(self.memory_mib[role], used_mib)


def divide(bench: Bench, *, messages: int, body_bytes: int, to: int) -> BenchOutcome:
    """Measure the longest pause in acks, and the duration, while one partition with `messages` grows to `to` partitions."""
    if to < 2:
        raise UsageError("--to must be at least 2, because the system starts with one partition")
    settings = {"old_messages": messages, "body_bytes": body_bytes, "to": to, "seed": bench.seed}
    old = evenly(messages, SESSIONS, body_bytes, bench.seed, "old/")
    steady = over_partitions(to, max(SESSIONS, to), limits.BODY_BYTES, bench.seed, "")
    with bench.system() as system:
        division = _Division(system, to)
        run = bench.measure(system, settings, fill_then_send_steadily, old, steady, monitor=division)
    report = run.report
    waits_ns = report.acked_ns - report.submitted_ns
    is_during = (report.acked_ns > division.began_ns) & (report.submitted_ns < division.ended_ns)
    curves = {"before": waits_ns[report.acked_ns <= division.began_ns], "during": waits_ns[is_during]}
    gaps_ns = (np.diff(report.acked_ns[is_during & (report.numbers % to == one)]).max() for one in range(to))
    pause_ms, took_s = round(float(max(gaps_ns)) / 1e6, 1), round((division.ended_ns - division.began_ns) / 1e9, 1)
    latency = {name: Latency.of(waits) for name, waits in curves.items()}
    result = run.result("divide", pause_ms=pause_ms, division_s=took_s, acks_ms=latency, memory_mib=division.memory_mib)
    rows = [
        ("pause", f"{pause_ms:,.0f} ms", "the longest gap between two acks of one new partition, in the whole division"),
        ("duration", f"{took_s:,.1f} s", f"for {messages * body_bytes / 1e6:,.0f} MB, until the old log is dropped"),
        *((f"acks {name}", f"{one.p50:.1f} ms p50", f"{one.p99:.1f} ms p99") for name, one in latency.items()),
        ("memory", "{session:.0f} and {store:.0f} MiB".format(**division.memory_mib), "the largest SessionActor and store"),
    ]
    summary = f"{pause_ms:,.0f} ms pause while 1 partition grew to {to}"
    read = f"{messages + result.messages:,} messages read back"
    return run.outcome(result, summary, read=read, rows=rows, panels=[plots.percentiles(curves)])
