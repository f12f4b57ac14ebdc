"""Runs a load in a subprocess between two baseline measurements, and builds the result."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import numpy as np

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.harness.baseline import HardwareBaseline, measure_baseline
from trilogue.bench.harness.system import MeasuredSystem, SystemOptions, running_system
from trilogue.bench.load.driver import Report
from trilogue.bench.load.machine import commit, machine_facts
from trilogue.bench.load.subprocesses import BenchSubprocess, ProgressUpdate
from trilogue.bench.load.workload import Ints
from trilogue.bench.output.report import BaselineFigures, BenchResult, CpuUs, Latency, Progress

ReportType = TypeVar("ReportType", bound=Report)
Value = TypeVar("Value")


@dataclass(frozen=True, slots=True)
class MeasuredRun(Generic[ReportType]):
    """One measured run and its context. `failovers` counts replaced SessionActors, or is None if no Supervisor reported it."""

    report: ReportType
    floor: HardwareBaseline
    machine: Mapping[str, Any]
    settings: Mapping[str, Any]
    failovers: int | None = None

    @property
    def floor_ns(self) -> Ints:
        """The baseline latencies of small frames."""
        return np.array(self.floor.small_frames_ns)

    def result(self, command: str, **own: Any) -> BenchResult:
        """Return the result that `--json` writes. `own` holds the keys specific to this command."""
        report, floor = self.report, self.floor
        used = {
            role: None if cpu_s is None else round(cpu_s / report.messages * 1e6, 3) for role, cpu_s in report.cpu_s.items()
        }
        return BenchResult(
            command=command,
            commit=commit(),
            machine=self.machine,
            settings=self.settings,
            messages=report.messages,
            seconds=round(report.seconds, 4),
            messages_per_s=round(report.messages / report.seconds, 1),
            latency_ms=Latency.of(report.waits_ns),
            lost=report.verdict.lost,
            duplicated=report.verdict.duplicated,
            reordered=report.verdict.reordered,
            cpu_us_per_message=CpuUs(used.get("client"), used.get("session"), used.get("store")),
            floor=BaselineFigures(Latency.of(self.floor_ns).p50, round(floor.messages / floor.seconds, 1)),
            own=own,
        )


@dataclass(frozen=True, slots=True)
class Bench:
    """The arguments common to all scenarios: where to measure, the workload seed, and the progress display."""

    where: SystemOptions
    seed: int
    progress: Progress

    def system(self) -> contextlib.AbstractContextManager[MeasuredSystem]:
        """Return a context manager that provides the system to measure."""
        return running_system(self.where, self.progress)


def warm_up_count(messages: int) -> int:
    """Return the number of warm-up messages: enough to warm connections and caches, but at most a tenth of the run."""
    return min(limits.WARM_UP_MESSAGES, max(1, messages // 10))


def measure(
    system: MeasuredSystem,
    progress: Progress,
    settings: Mapping[str, Any],
    work: Callable[..., Coroutine[Any, Any, ReportType]],
    *arguments: Any,
    attend: Callable[[BenchSubprocess, Progress], Any] | None = None,
    **options: Any,
) -> MeasuredRun[ReportType]:
    """Measure ``work(parent, system.target, *arguments, **options)`` in a subprocess, which `attend` monitors.

    Raises `Unavailable` if the work fails.
    """
    progress.phase("measuring the floor")
    floor = measure_baseline(system.scratch)
    failovers = system.status().get("failovers")
    report = run_in_subprocess(progress, work, system.target, *arguments, attend=attend, **options)
    system.check_replicas()
    after = system.status().get("failovers")
    progress.phase("measuring the floor")
    floor = floor.merged_with(measure_baseline(system.scratch))
    about = {"partitions": system.partitions, "copies": system.target.copies, "nodes": system.nodes}
    if system.on_redis:
        about["stores_on_redis"] = len(system.on_redis)
    return MeasuredRun(
        report=report,
        floor=floor,
        machine=machine_facts(system.scratch),
        settings={**settings, **about},
        failovers=after - failovers if after is not None and failovers is not None else None,
    )


def run_in_subprocess(
    progress: Progress,
    work: Callable[..., Coroutine[Any, Any, Value]],
    *arguments: Any,
    attend: Callable[[BenchSubprocess, Progress], Any] | None = None,
    **options: Any,
) -> Value:
    """Run ``work(parent, *arguments, **options)`` in a subprocess and return its result."""
    with BenchSubprocess(work, *arguments, **options) as worker:
        (attend or show_progress)(worker, progress)
        result: Value = worker.result
        return result


def show_progress(worker: BenchSubprocess, progress: Progress) -> None:
    """Show the worker's progress until it finishes. Raises `Unavailable` after `STUCK_S` without progress."""
    seen, since = None, time.monotonic()
    for report in worker.reports():
        assert isinstance(report, ProgressUpdate)
        progress.phase(report.phase, report.done, report.total)
        if report != seen:
            seen, since = report, time.monotonic()
        elif time.monotonic() - since > limits.STUCK_S:
            raise Unavailable(
                f"{report.phase}: no progress for {limits.STUCK_S:.0f} s after {report.done}: "
                "run `trilogue status` to see what the system is waiting for"
            )
