"""The workload `neighbours` of `trilogue bench chat`: a light user's latency beside each of several heavy users."""

import random
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
from rich.table import Table

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.harness.measure import Bench, MeasuredRun
from trilogue.bench.harness.system import MeasuredSystem
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Report
from trilogue.bench.load.machine import machine_facts
from trilogue.bench.load.subprocesses import BenchSubprocess
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, figure, table_of, verdict_cell
from trilogue.bench.scenarios.loads import neighbours as users
from trilogue.bench.scenarios.loads.neighbours import OPERATIONS, Footprint, HeavyReport, LightReport, Timing

QUIET: Final = "quiet"
CONTROL: Final = "busy-core"
LOADS: Final = (QUIET, CONTROL, "reads", "pipelined", "large", "new-sessions", "one-way-calls", "bulk")
"""The order of the results, which programs may rely on."""
RUNNING_ORDER: Final = (CONTROL, "reads", "pipelined", "bulk", "large", "new-sessions", "one-way-calls")
"""The one-way calls are last, because they leave the worker a backlog."""
WORKER_LEAD_S: Final = 4.0
HEAVY_LEAD_S: Final = 2.0
REST_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class Beside:
    """The light user's timings beside one load. `heavy_per_s` is None if the load does not use the system."""

    load: str
    timings: Mapping[str, Sequence[Timing]]
    heavy_per_s: float | None
    footprints: Sequence[Footprint]
    verdict: Anomalies = field(default_factory=Anomalies)

    @classmethod
    def of(cls, load: str, light: LightReport, heavy: HeavyReport) -> Beside:
        """Keep the operations that were due while the heavy user ran. Raises `Unavailable` if there are none."""
        timings = {name: [one for one in all_ if one.due_s <= heavy.ended_s] for name, all_ in light.timings.items()}
        if not all(timings.values()):
            raise Unavailable(f"{load} has reached its limit on disk space before the measurement: give --data a larger disk")
        return cls(load, timings, None if load == CONTROL else heavy.per_s, [light.footprint, heavy.footprint])

    @property
    def seconds(self) -> float:
        """The length of the schedule that was measured."""
        return len(self.timings["send"]) / users.LIGHT_PER_S

    def latency_ms(self, operation: str, percent: int) -> float:
        """Return a percentile, rounded down to the next observed latency."""
        latencies_s = [one.latency_s for one in self.timings[operation]]
        return round(1000 * float(np.percentile(latencies_s, percent, method="lower")), 1)

    def as_json(self) -> dict[str, Any]:
        """Return the figures as `--json` writes them."""
        return {
            "load": self.load,
            "heavy_call": users.HEAVY_CALLS.get(self.load),
            **{name: {"p50_ms": self.latency_ms(name, 50), "p99_ms": self.latency_ms(name, 99)} for name in OPERATIONS},
            "heavy_per_s": None if self.heavy_per_s is None else round(self.heavy_per_s, 1),
            "seconds": self.seconds,
            "timed_out": sum(one.has_timed_out for timings in self.timings.values() for one in timings),
            "lost": self.verdict.lost,
            "duplicated": self.verdict.duplicated,
            "reordered": self.verdict.reordered,
        }


def neighbours(bench: Bench, seconds: int) -> BenchOutcome:
    """Run all loads, one after another, on a new system. The result's totals are those of the light user."""
    with bench.system() as system:
        floor = bench.baseline(system.scratch)
        rows = _measure(bench, system, seconds)
        floor = floor.merged_with(bench.baseline(system.scratch))
        settings = {"seconds_each": seconds, "workers": 1, "seed": bench.seed, **system.settings}
        run = MeasuredRun(_total(rows), floor, machine_facts(system.scratch), settings)
    figures = [row.as_json() for row in rows]
    result = run.result("chat", workloads=[], open_loop=[], p99_at_half_load_over_lone_p50=None, neighbours=figures)
    control, worst = rows[LOADS.index(CONTROL)], max(rows, key=lambda row: row.latency_ms("send", 50))
    summary = f"a light send's p50 is {control.latency_ms('send', 50)} ms beside a busy core"
    summary += f", and at most {worst.latency_ms('send', 50)} ms ({worst.load})"
    panels = [
        plots.ranking(f"Light {name} beside each load: p50 in ms", {row.load: row.latency_ms(name, 50) for row in rows})
        for name in ("send", "call")
    ]
    return run.outcome(result, summary, read="all users verified", tables=[_table(rows)], panels=panels, widths=(1, 1))


def _measure(bench: Bench, system: MeasuredSystem, seconds: int) -> list[Beside]:
    target, names, rows = system.target, random.Random(bench.seed), list[Beside]()
    bench.progress.phase("starting the worker")
    with BenchSubprocess(users.run_worker, target) as worker, BenchSubprocess(users.run_light, target, seconds) as light:

        def run_light() -> LightReport:
            light.send(names.randbytes(4).hex())
            report: LightReport = _next_report(light, "the light user", seconds + users.LIGHT_TIMEOUT_S)
            return report

        _next_report(worker, "the worker")
        _next_report(light, "the light user")
        time.sleep(WORKER_LEAD_S)
        bench.progress.phase(f"neighbours: {QUIET}")
        alone = run_light()
        rows.append(Beside(QUIET, alone.timings, None, [alone.footprint]))
        for load in RUNNING_ORDER:
            bench.progress.phase(f"neighbours: {load}")
            bytes_max = min(limits.HEAVY_BYTES_MAX, shutil.disk_usage(system.scratch).free // (2 * target.copies))
            with BenchSubprocess(users.run_heavy, target, names.randbytes(4).hex(), load, bytes_max) as heavy:
                _next_report(heavy, f"the heavy user {load}")
                time.sleep(HEAVY_LEAD_S)
                report = run_light()
                heavy.request_stop()
                if [*heavy.reports(limits.HEAVY_END_TIMEOUT_S)] or not heavy.ended:
                    raise Unavailable(f"the heavy user {load} has not ended within {limits.HEAVY_END_TIMEOUT_S:.0f} s")
            rows.append(Beside.of(load, report, heavy.result))
            time.sleep(REST_S)
        verdicts = iter(bench.run(users.run_check, target, [one for row in rows for one in row.footprints]))
    for row in rows:
        for _ in row.footprints:
            row.verdict.add(next(verdicts))
    return sorted(rows, key=lambda row: LOADS.index(row.load))


def _next_report(process: BenchSubprocess, who: str, expected_s: float = 0) -> Any:
    if (report := next(process.reports(expected_s + limits.STUCK_S), None)) is None:
        raise Unavailable(f"{who} has not responded within {expected_s + limits.STUCK_S:.0f} s")
    return report


def _total(rows: Sequence[Beside]) -> Report:
    waits_ns = [1e9 * one.latency_s for row in rows for all_ in row.timings.values() for one in all_]
    verdict = Anomalies.total(row.verdict for row in rows)
    return Report.of_waits(
        waits_ns, messages=len(waits_ns), seconds=sum(row.seconds for row in rows), cpu_s={}, verdict=verdict
    )


def _table(rows: Sequence[Beside]) -> Table:
    table = table_of("beside", *(f"{name}, ms\np50 / p99" for name in OPERATIONS), "heavy\nper s", "s", "lost/dup\n/reord")
    for row in rows:
        latencies = (f"{row.latency_ms(name, 50):,} / {row.latency_ms(name, 99):,}" for name in OPERATIONS)
        label = f"{row.load}\n({users.HEAVY_CALLS[row.load]})" if row.load in users.HEAVY_CALLS else row.load
        table.add_row(label, *latencies, figure(row.heavy_per_s), f"{row.seconds:g}", verdict_cell(row.verdict))
    return table
