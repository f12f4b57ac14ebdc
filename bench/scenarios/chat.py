"""`trilogue bench chat`: callers that wait for each response, alone or beside a heavy user."""

import itertools
import random
import shutil
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

import numpy as np
from rich.table import Table

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.release import RELEASE
from trilogue.bench import limits
from trilogue.bench.harness.runner import Bench, Entrant, Fault, Scenario, Stage, Trial, next_reports, shares_of
from trilogue.bench.harness.system import LocalClients
from trilogue.bench.load import callers
from trilogue.bench.load import neighbours as users
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import BenchSubprocess, Report, Shape
from trilogue.bench.load.neighbours import OPERATIONS, Footprint, HeavyReport, LightReport, Timing
from trilogue.bench.output import plots
from trilogue.bench.output.comparison import ComparedSystem, Comparison
from trilogue.bench.output.report import BenchOutcome, Measurement, figure, table_of, verdict_cell


def chat(bench: Bench, *, workloads: Collection[str], seconds: int, processes: int | None) -> BenchOutcome:
    if "neighbours" in workloads:
        return _neighbours(bench, seconds)
    shapes = [shape for shape in callers.CLOSED_LOOPS if shape.name in workloads]
    with bench.system() as system:
        place, budget = system.clients(), system.target.budget
        processes = processes or min(place.machines, limits.CALLER_PROCESSES_MAX)
        share = budget and budget.share(processes, sum(shape.sessions for shape in shapes))
        endpoint = callers.trilogue_endpoint(replace(system.target, budget=share))
        loads = shares_of(callers.serve, processes, endpoint=endpoint, seed=bench.seed)
        entrant = Entrant(bench.clients(loads, place, system.prefix), warm_up=(callers.WARM_UP, seconds / 3))
        settings = {"seconds_each": seconds, "processes": processes, "body_bytes": limits.BODY_BYTES, "seed": bench.seed}
        run = bench.run(Scenario([Stage(shapes, [entrant])], settings, system, seconds=seconds))
    measured = run.measured[entrant.name]
    result = run.result("chat", workloads=[one.as_json() for one in measured.values()])
    first = measured.get(callers.CALLERS.name, measured[shapes[0].name])
    ours = ComparedSystem(entrant.name, RELEASE, f"all copies ({system.target.copies}) are synced", measured)
    summary = f"{first.per_s:,.0f}/s ({first.shape.title})"
    return run.outcome(result, summary, **Comparison(shapes, [ours], "an ack").presentation())


# ------------------------------------------------------------------ the neighbours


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
        latencies_s = [one.latency_s for one in self.timings[operation]]
        return round(1000 * float(np.percentile(latencies_s, percent, method="lower")), 1)

    def as_json(self) -> dict[str, Any]:
        return {
            "load": self.load,
            "heavy_call": users.HEAVY_CALLS.get(self.load),
            **{name: {"p50_ms": self.latency_ms(name, 50), "p99_ms": self.latency_ms(name, 99)} for name in OPERATIONS},
            "heavy_per_s": None if self.heavy_per_s is None else round(self.heavy_per_s, 1),
            "seconds": self.seconds,
            "timed_out": sum(one.has_timed_out for timings in self.timings.values() for one in timings),
            **self.verdict.counts,
        }


def _neighbours(bench: Bench, seconds: int) -> BenchOutcome:
    """Measure a light user beside each heavy user in turn, on a new system. The result's totals are those of the light user."""
    names, rows = random.Random(bench.seed), list[Beside]()

    def alone(trial: Trial, shape: Shape) -> Measurement:
        time.sleep(WORKER_LEAD_S)
        measurement = trial.run(shape, seconds)
        rows.append(Beside(QUIET, measurement.parts[0].timings, None, [measurement.parts[0].footprint]))
        return measurement

    def beside_heavy_user(trial: Trial, shape: Shape) -> Measurement:
        bytes_max = min(limits.HEAVY_BYTES_MAX, shutil.disk_usage(system.scratch).free // (2 * target.copies))
        bench.progress.phase(f"starting the heavy user {shape.name}")
        with BenchSubprocess(users.run_heavy, target, names.randbytes(4).hex(), shape.name, bytes_max) as heavy:
            next_reports([heavy], bench.progress, bench.options.timeout_s)
            time.sleep(HEAVY_LEAD_S)
            measurement = trial.run(shape, seconds)
            heavy.send(True)
            [report] = next_reports([heavy], bench.progress, limits.HEAVY_END_TIMEOUT_S)
        rows.append(Beside.of(shape.name, measurement.parts[0], report))
        time.sleep(REST_S)
        return measurement

    def check() -> None:
        verdicts = iter(bench.call(users.run_check, target, [one for row in rows for one in row.footprints]))
        for row in rows:
            row.verdict.add(Anomalies.total(itertools.islice(verdicts, len(row.footprints))))

    with bench.system() as system, ExitStack() as stack:
        target = system.target
        bench.start_workers(stack, LocalClients({}), 1, target, "neighbours")
        faults: dict[str, Fault] = {QUIET: alone, **dict.fromkeys(RUNNING_ORDER, beside_heavy_user)}
        light = bench.clients([partial(users.run_light, target=target, seed=bench.seed + 1)], LocalClients({}))
        stage = Stage([Shape(name, f"neighbours: {name}", "send", 1, 1) for name in faults], [Entrant(light, faults=faults)])
        settings = {"seconds_each": seconds, "workers": 1, "seed": bench.seed}
        run = replace(bench.run(Scenario([stage], settings, system, measures={"check": check})), report=_total(rows))
    rows.sort(key=lambda row: LOADS.index(row.load))
    figures = [row.as_json() for row in rows]
    result = run.result("chat", workloads=[], neighbours=figures)
    control, worst = rows[LOADS.index(CONTROL)], max(rows, key=lambda row: row.latency_ms("send", 50))
    summary = f"a light send's p50 is {control.latency_ms('send', 50)} ms beside a busy core"
    summary += f", and at most {worst.latency_ms('send', 50)} ms ({worst.load})"
    panels = [
        plots.ranking(f"Light {name} beside each load: p50 in ms", {row.load: row.latency_ms(name, 50) for row in rows})
        for name in ("send", "call")
    ]
    return run.outcome(result, summary, read="all users verified", tables=[_table(rows)], panels=panels, widths=(1, 1))


def _total(rows: Sequence[Beside]) -> Report:
    waits_ns = [1e9 * one.latency_s for row in rows for all_ in row.timings.values() for one in all_]
    verdict = Anomalies.total(row.verdict for row in rows)
    return Report.of_waits(waits_ns, messages=len(waits_ns), seconds=sum(row.seconds for row in rows), verdict=verdict)


def _table(rows: Sequence[Beside]) -> Table:
    table = table_of("beside", *(f"{name}, ms\np50 / p99" for name in OPERATIONS), "heavy\nper s", "s", "lost/dup\n/reord")
    for row in rows:
        latencies = (f"{row.latency_ms(name, 50):,} / {row.latency_ms(name, 99):,}" for name in OPERATIONS)
        label = f"{row.load}\n({users.HEAVY_CALLS[row.load]})" if row.load in users.HEAVY_CALLS else row.load
        table.add_row(label, *latencies, figure(row.heavy_per_s), f"{row.seconds:g}", verdict_cell(row.verdict))
    return table
