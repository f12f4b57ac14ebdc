"""Runs a load in a subprocess between two baseline measurements, and builds the result."""

import contextlib
import functools
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from trilogue.actors.protocol.errors import Unavailable, counted
from trilogue.bench import limits
from trilogue.bench.harness.baseline import HardwareBaseline, measure_baseline
from trilogue.bench.harness.clients import ClientProcess
from trilogue.bench.harness.system import MeasuredSystem, SystemOptions, running_system
from trilogue.bench.load.driver import Report
from trilogue.bench.load.machine import commit, machine_facts, us_each
from trilogue.bench.load.subprocesses import BenchSubprocess, ProgressUpdate
from trilogue.bench.load.workload import Ints
from trilogue.bench.output.report import CPU_ROLES, BaselineFigures, BenchOutcome, BenchResult, CpuUs, Latency, Progress
from trilogue.cluster.health.kinds import HealthProblem
from trilogue.cluster.health.problems import system_problems

type Work[Value] = Callable[..., Coroutine[Any, Any, Value]]
type Monitor = Callable[[BenchSubprocess, Progress], object]


@dataclass(frozen=True, slots=True)
class MeasuredRun[ReportType: Report]:
    """A load's report, with the baseline, machine and settings. `failovers` counts replaced SessionActors (None if unknown)."""

    report: ReportType
    floor: HardwareBaseline
    machine: Mapping[str, Any]
    settings: Mapping[str, Any]
    failovers: int | None = None

    @property
    def floor_ns(self) -> Ints:
        """The latencies of the hardware baseline for single bodies."""
        return np.array(self.floor.small_frames_ns)

    def result(self, command: str, **own: Any) -> BenchResult:
        """Return the result that `--json` writes. `own` holds the keys specific to this command."""
        report, floor = self.report, self.floor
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
            cpu_us_per_message=CpuUs(*(us_each(report.cpu_s.get(role), report.messages) for role in CPU_ROLES)),
            floor=BaselineFigures(
                Latency.of(self.floor_ns).p50, round(floor.messages / floor.seconds, 1), round(floor.spread, 3)
            ),
            own=own,
        )

    def outcome(self, result: BenchResult, summary: str, **presentation: Any) -> BenchOutcome:
        """Return the outcome to print and plot. `presentation` sets further fields of `BenchOutcome`."""
        presentation.setdefault("read", f"{counted(result.messages, 'message')} read back")
        presentation.setdefault("examples", self.report.verdict.examples)
        return BenchOutcome(result=result, summary=summary, **presentation)


@dataclass(frozen=True, slots=True)
class Bench:
    """The arguments common to all scenarios: where to measure, the workload seed, and the progress display.

    `problems` collects those of the measured systems, by kind and subject.
    """

    options: SystemOptions
    seed: int
    progress: Progress
    problems: dict[tuple[str, str], HealthProblem] = field(default_factory=dict)

    @contextlib.contextmanager
    def system(self) -> Iterator[MeasuredSystem]:
        """Yield the system to measure, and note its problems before and after."""
        with running_system(self.options, self.progress) as system:
            self.note_problems(system)
            yield system
            self.note_problems(system)

    def note_problems(self, system: MeasuredSystem) -> None:
        """Add the problems that the system has now. Raises `Unavailable`."""
        named = () if self.options.address is None else ("--address", self.options.address)
        self.problems.update({(one.kind.name, one.subject): one for one in system_problems(system.status(), named)})

    def baseline(
        self, directory: Path, part_s: float = limits.FLOOR_PART_S, body_bytes: int = limits.BODY_BYTES
    ) -> HardwareBaseline:
        """Measure the hardware baseline on the disk that holds `directory`."""
        self.progress.phase("measuring the floor")
        return measure_baseline(directory, part_s, body_bytes)

    def run[Value](self, work: Work[Value], *arguments: Any, monitor: Monitor | None = None, **options: Any) -> Value:
        """Return the result of ``work(parent, *arguments, **options)``, run in a subprocess that `monitor` watches."""
        with BenchSubprocess(work, *arguments, **options) as worker:
            (monitor or show_progress)(worker, self.progress)
            result: Value = worker.result
            return result

    def measure[ReportType: Report](
        self, system: MeasuredSystem, settings: Mapping[str, Any], work: Work[ReportType], *arguments: Any, **options: Any
    ) -> MeasuredRun[ReportType]:
        """Run `work` on `system.target` between two baseline measurements, with the `body_bytes` of the settings.

        Raises `Unavailable` if the work fails.
        """
        body_bytes = settings.get("body_bytes", limits.BODY_BYTES)
        floor = self.baseline(system.scratch, body_bytes=body_bytes)
        before = system.status().get("failovers")
        report = self.run(work, system.target, *arguments, **options)
        system.check_replicas()
        after = system.status().get("failovers")
        floor = floor.merged_with(self.baseline(system.scratch, body_bytes=body_bytes))
        failovers = after - before if after is not None and before is not None else None
        return MeasuredRun(report, floor, machine_facts(system.scratch), {**settings, **system.settings}, failovers)


def merged_runs(runs: Sequence[MeasuredRun[Report]], settings: Mapping[str, Any]) -> MeasuredRun[Report]:
    """Return the totals of runs on several systems. `settings` override those of the run with the most nodes."""
    report = Report.total([run.report for run in runs])
    floor = functools.reduce(HardwareBaseline.merged_with, (run.floor for run in runs))
    widest = max(runs, key=lambda run: run.settings["nodes"])
    return MeasuredRun(report, floor, runs[0].machine, {**widest.settings, **settings})


def warm_up_count(messages: int) -> int:
    """Return the number of warm-up messages: enough to warm connections and caches, but at most a tenth of `messages`."""
    return min(limits.WARM_UP_MESSAGES, max(1, messages // 10))


def show_progress(worker: ClientProcess, progress: Progress) -> None:
    """Show the worker's progress until it finishes. Raises `Unavailable` after `STUCK_S` without progress."""
    next_reports([worker], progress)
    assert worker.ended


def next_reports(workers: Sequence[ClientProcess], progress: Progress, silence_s: float | None = None) -> list[Any]:
    """Show the workers' progress until each has reported something else or finished, and return those reports or results.

    Raises `Unavailable` if a worker is silent for `silence_s`, or if all report the same progress for `STUCK_S`.
    """
    found, latest, silent = dict[int, Any](), dict[int, ProgressUpdate](), object()
    since = time.monotonic()
    # The workers are read in turns, because a worker whose reports are not read would eventually block.
    while waiting := [k for k in range(len(workers)) if k not in found]:
        for k in waiting:
            report = next(workers[k].reports(silence_s), silent)
            if report is silent and not workers[k].ended:
                raise Unavailable(f"{progress.now}: a client did not finish within {silence_s:.0f} s")
            if not isinstance(report, ProgressUpdate):
                found[k], since = workers[k].result if report is silent else report, time.monotonic()
                continue
            if report != latest.get(k):
                latest[k], since = report, time.monotonic()
            elif time.monotonic() - since > limits.STUCK_S:
                raise Unavailable(
                    f"{report.phase}: no progress for {limits.STUCK_S:.0f} s after {report.done}: "
                    "run `trilogue status` to see what the system is waiting for"
                )
            alike = [one for one in latest.values() if one.phase == report.phase]
            progress.phase(report.phase, sum(one.done for one in alike), sum(one.total for one in alike))
    return [found[k] for k in range(len(workers))]
