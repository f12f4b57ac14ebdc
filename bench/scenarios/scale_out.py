"""`trilogue bench scale` by number of machines: the rates of waiting sends, calls and pipelined sends.

The load grows with the system. Each machine has one partition, one store, one client, and for calls one worker.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from statistics import median
from typing import Any, Final

from rich.table import Table
from rich.text import Text

from trilogue.actors.protocol.errors import counted
from trilogue.bench import limits
from trilogue.bench.harness.clients import LocalClients, start_workers
from trilogue.bench.harness.cluster_machines import machine_count
from trilogue.bench.harness.fleet import Fleet, real_fleet, simulated_fleet
from trilogue.bench.harness.measure import Bench, MeasuredRun, merged_runs
from trilogue.bench.harness.system import MeasuredSystem, pids_of, running_system
from trilogue.bench.harness.trial import Measurement, Trial, combined, shares_of
from trilogue.bench.load import callers, counters
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Report, Shape
from trilogue.bench.load.endpoint import trilogue_endpoint
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, figure, table_of, verdict_cell
from trilogue.bench.scenarios.loads import calls as counter
from trilogue.cluster.terminal import write_lines

# These are the loads of one machine. Pipelining runs last, because the stores continue indexing after it.
SHAPES: Final = (
    Shape("sends", "waiting sends", "send", 64, 64),
    Shape("calls", "actor calls", "call", 64, 64),
    Shape("pipelined", "pipelined sends", "pipelined", 1, 64),
)
ROLES: Final = ("client", "worker", "session", "store")


@dataclass(frozen=True, slots=True)
class ScalePoint:
    """The repeated runs of one workload on one number of machines. `verdict` and `failovers` include the warm-up."""

    machines: int
    runs: Sequence[Measurement]
    verdict: Anomalies
    failovers: int | None

    @property
    def rates(self) -> list[float]:
        """Each run's operations per second."""
        return [run.per_s for run in self.runs]

    @property
    def per_s(self) -> float:
        """The median rate."""
        return median(self.rates)

    def cpu_us(self, role: str) -> float | None:
        """Return the role's median processor time per operation, or None if it is unknown."""
        known = [used for run in self.runs if (used := run.cpu_us.get(role)) is not None]
        return median(known) if known else None

    def as_json(self, first: ScalePoint) -> dict[str, Any]:
        """Return the point as `--json` writes it. `first` is the same workload on the fewest machines."""
        return {
            "machines": self.machines,
            "operations_per_s": {
                "median": round(self.per_s, 1),
                "min": round(min(self.rates), 1),
                "max": round(max(self.rates), 1),
            },
            "speedup": round(self.per_s / first.per_s, 3),
            "ideal_speedup": round(self.machines / first.machines, 3),
            "cpu_us_per_operation": {role: self.cpu_us(role) for role in ROLES},
            "failovers": self.failovers,
            "runs": [run.as_json() for run in self.runs],
        }


Curves = Mapping[Shape, Sequence[ScalePoint]]


@dataclass(frozen=True, slots=True)
class _Plan:
    bench: Bench
    fleet: Fleet
    shapes: Sequence[Shape]
    seconds: int
    repeats: int

    def on_machines(self, count: int) -> tuple[list[ScalePoint], MeasuredRun[Report]]:
        """Run each workload on one new system. The `MeasuredRun` has the last workload's figures, and all anomalies."""
        bench = self.bench
        bench.progress.about = f"{counted(count, 'machine')}: "
        with running_system(replace(bench.options, partitions=count, machines=count), bench.progress) as system:
            floor = bench.baseline(system.scratch)
            points = [self._measure(system, shape, count) for shape in self.shapes]
            floor = floor.merged_with(bench.baseline(system.scratch))
            verdict = Anomalies.total(point.verdict for point in points)
            settings = {
                "seconds_each": self.seconds,
                "repeats": self.repeats,
                "sessions": self.shapes[-1].sessions * count,
                "body_bytes": limits.BODY_BYTES,
                "outbox": "memory",
                "burst_messages": limits.BURST_MESSAGES,
                "seed": bench.seed,
                "processes": count,
            }
            return points, combined(points[-1].runs, verdict, floor, system.scratch, settings | system.settings)

    def _measure(self, system: MeasuredSystem, each: Shape, count: int) -> ScalePoint:
        progress, calls = self.bench.progress, each.kind == "call"
        shape = replace(each, callers=each.callers * count, sessions=each.sessions * count)
        with ExitStack() as stack:
            progress.phase("connecting")
            workers = start_workers(stack, system.clients(), count if calls else 0, counter.run_worker, system.target)
            clients = system.clients(workers)
            if calls:
                loads = shares_of(counters.serve, count, connect=partial(counter.connect, system.target))
            else:
                loads = shares_of(callers.serve, count, endpoint=trilogue_endpoint(system.target), seed=self.bench.seed)
            trial = Trial(stack, loads, clients, progress, f"{shape.name}-")
            status = system.status()
            # Spare SessionActors are capped too, so that a failover adds no processor time.
            writers = {one["actor"] for one in status["partitions"]}
            serving = {one.get("pid") for name, one in status["actors"].items() if name in writers}
            sessions = sorted(pids_of(status, "session"), key=lambda pid: pid not in serving)
            client_pids = clients.started if isinstance(clients, LocalClients) else []
            with self.fleet.capped(count, [client_pids, workers, sessions, pids_of(status, "store")]):
                trial.run(replace(shape, title="warming up"), self.seconds * 2 / 3)
                runs = [trial.run(replace(shape, reuses_actors=calls), self.seconds) for _ in range(self.repeats)]
            verdict = trial.verify()
        before, after = status.get("failovers"), system.status().get("failovers")
        return ScalePoint(count, runs, verdict, None if before is None or after is None else after - before)


def scale_out(
    bench: Bench, *, machines: Sequence[int] | None, cores: float | None, workloads: Collection[str], seconds: int, repeats: int
) -> BenchOutcome:
    """Run the named workloads on each number of machines, which are simulated unless the Ray cluster has several."""
    available = machine_count(bench.options.ray_address)
    fleet = real_fleet(available, machines, cores) if available > 1 else simulated_fleet(machines, cores)
    write_lines(fleet.description, stderr=True)
    bench.progress.print_lines()
    plan = _Plan(bench, fleet, [shape for shape in SHAPES if shape.name in workloads], seconds, repeats)
    points, runs = zip(*map(plan.on_machines, fleet.counts), strict=True)
    bench.progress.about = ""
    curves = dict(zip(plan.shapes, zip(*points, strict=True), strict=True))
    rows = [run.result("scale", partitions=run.settings["partitions"], nodes=run.settings["nodes"]) for run in runs]
    mean_messages = sum(row.messages for row in rows) // len(rows)
    settings = {**runs[-1].settings, "partitions": ",".join(map(str, fleet.counts)), "messages_each": mean_messages}
    total = merged_runs(runs, settings)
    scaling = {shape.name: [point.as_json(curve[0]) for point in curve] for shape, curve in curves.items()}
    checked = sum(run.messages for curve in curves.values() for point in curve for run in point.runs)
    axis = fleet.kind + (f", {fleet.cores:g} cores each" if fleet.cores else "")
    return total.outcome(
        replace(total.result("scale", **fleet.as_json(), scaling=scaling), rows=rows),
        _summary(fleet, curves),
        read=f"{counted(checked, 'operation')} verified",
        tables=[Text(fleet.description), *(_table(shape, curve) for shape, curve in curves.items())],
        panels=[
            plots.rate_by_machines(shape.title, axis, {point.machines: point.rates for point in curve})
            for shape, curve in curves.items()
        ],
        widths=(1, 1, 1),
    )


def _summary(fleet: Fleet, curves: Curves) -> str:
    if len(fleet.counts) == 1:
        rates = ", ".join(f"{shape.name} {curve[0].per_s:,.0f}/s" for shape, curve in curves.items())
        return f"{fleet.counts[0]} {fleet.kind}: {rates}"
    gains = ", ".join(f"{shape.name} {curve[-1].per_s / curve[0].per_s:.1f} ×" for shape, curve in curves.items())
    return f"From {fleet.counts[0]} to {fleet.counts[-1]} {fleet.kind}: {gains}"


def _table(shape: Shape, curve: Sequence[ScalePoint]) -> Table:
    table = table_of("machines", "median\nper s", "range", "gain", "ideal", "CPU\nµs", "fail-\novers", "lost/dup\n/reord")
    table.title, table.title_justify = shape.title.capitalize(), "left"
    for point in curve:
        used = [point.cpu_us(role) for role in point.runs[0].cpu_s]
        table.add_row(
            str(point.machines),
            figure(point.per_s),
            f"{figure(min(point.rates))}–{figure(max(point.rates))}",
            f"{point.per_s / curve[0].per_s:.1f} ×",
            f"{point.machines / curve[0].machines:.1f} ×",
            figure(None if None in used else sum(filter(None, used))),
            "–" if point.failovers is None else str(point.failovers),
            verdict_cell(point.verdict),
        )
    return table
