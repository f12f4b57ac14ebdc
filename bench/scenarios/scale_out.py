"""`trilogue bench scale` by number of machines: the rates of waiting sends, calls and pipelined sends.

The load grows with the system. Each machine has one partition, one store, one client, and for calls one worker.

Simulated machines slow each other down, because they share a host. The control measures by how much: separate systems of the
smallest size run at the same time, on as many machines as the largest system has. Their total is what perfect scaling gives.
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
from trilogue.bench.harness.clients import ClientWork, LocalClients, start_workers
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
from trilogue.cluster.status_types import SystemStatus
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
            points = [self._measure([system], shape, count) for shape in self.shapes]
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

    def control(self, systems: int) -> list[ScalePoint]:
        """Run each workload on that many new systems of the smallest size at once, and return their totals."""
        bench, count = self.bench, self.fleet.counts[0]
        bench.progress.about = f"{systems} systems of {counted(count, 'machine')}: "
        options = [replace(bench.options, partitions=count, machines=count, name=f"control-{k}") for k in range(systems)]
        with ExitStack() as stack:
            running = [stack.enter_context(running_system(one, bench.progress)) for one in options]
            return [self._measure(running, shape, count) for shape in self.shapes]

    def _measure(self, systems: Sequence[MeasuredSystem], each: Shape, count: int) -> ScalePoint:
        """Run a workload on all `systems` at once. Each has `count` machines."""
        progress, calls = self.bench.progress, each.kind == "call"
        shape = replace(each, callers=each.callers * count, sessions=each.sessions * count)
        with ExitStack() as stack:
            progress.phase("connecting")
            workers = [
                start_workers(stack, one.clients(), count if calls else 0, counter.run_worker, one.target) for one in systems
            ]
            clients = systems[0].clients(workers[0]) if len(systems) == 1 else _clients_of_all(systems, workers)
            loads = [load for system in systems for load in self._loads(system, shape, count)]
            trial = Trial(stack, loads, clients, progress, f"{shape.name}-")
            before = [system.status() for system in systems]
            client_pids = clients.started if isinstance(clients, LocalClients) else []
            pids = [[client_pids[k * count : (k + 1) * count], workers[k], *_actor_pids(one)] for k, one in enumerate(before)]
            with self.fleet.capped(count, *pids):
                trial.run(replace(shape, title="warming up"), self.seconds * 2 / 3)
                runs = [trial.run(replace(shape, reuses_actors=calls), self.seconds) for _ in range(self.repeats)]
            verdict = trial.verify()
        first, last = _failovers(before), _failovers([system.status() for system in systems])
        return ScalePoint(count * len(systems), runs, verdict, None if first is None or last is None else last - first)

    def _loads(self, system: MeasuredSystem, shape: Shape, count: int) -> list[ClientWork]:
        if shape.kind == "call":
            return shares_of(counters.serve, count, connect=partial(counter.connect, system.target))
        return shares_of(callers.serve, count, endpoint=trilogue_endpoint(system.target), seed=self.bench.seed)


def _clients_of_all(systems: Sequence[MeasuredSystem], workers: Sequence[Sequence[int]]) -> LocalClients:
    """Return the place for the clients of several systems on this machine, which measures the CPU time of them all."""
    pids = {role: [pid for one in systems for pid in one.target.pids[role]] for role in systems[0].target.pids}
    return LocalClients({"worker": [pid for own in workers for pid in own], **pids} if any(workers) else pids)


def _actor_pids(status: SystemStatus) -> tuple[list[int], list[int]]:
    """Return the SessionActors and the stores. Spares come last, and are capped too: a failover must add no processor time."""
    writers = {one["actor"] for one in status["partitions"]}
    serving = {one.get("pid") for name, one in status["actors"].items() if name in writers}
    return sorted(pids_of(status, "session"), key=lambda pid: pid not in serving), pids_of(status, "store")


def _failovers(statuses: Sequence[SystemStatus]) -> int | None:
    known = [count for status in statuses if (count := status.get("failovers")) is not None]
    return sum(known) if len(known) == len(statuses) else None


def scale_out(
    bench: Bench,
    *,
    machines: Sequence[int] | None,
    cores: float | None,
    workloads: Collection[str],
    seconds: int,
    repeats: int,
    control: bool,
) -> BenchOutcome:
    """Run the named workloads on each number of machines, which are simulated unless the Ray cluster has several."""
    available = machine_count(bench.options.ray_address)
    fleet = real_fleet(available, machines, cores) if available > 1 else simulated_fleet(machines, cores)
    systems = fleet.control_systems() if control else 0
    write_lines(fleet.description, stderr=True)
    bench.progress.print_lines()
    plan = _Plan(bench, fleet, [shape for shape in SHAPES if shape.name in workloads], seconds, repeats)
    points, runs = zip(*map(plan.on_machines, fleet.counts), strict=True)
    controls = dict(zip(plan.shapes, plan.control(systems), strict=True)) if control else {}
    bench.progress.about = ""
    curves = dict(zip(plan.shapes, zip(*points, strict=True), strict=True))
    rows = [run.result("scale", partitions=run.settings["partitions"], nodes=run.settings["nodes"]) for run in runs]
    mean_messages = sum(row.messages for row in rows) // len(rows)
    settings = {**runs[-1].settings, "partitions": ",".join(map(str, fleet.counts)), "messages_each": mean_messages}
    total = merged_runs(runs, settings)
    total.report.verdict.add(Anomalies.total(point.verdict for point in controls.values()))
    beside = {
        shape.name: point.as_json(curves[shape][0]) | {"systems": systems, "efficiency": _efficiency(curves[shape], point)}
        for shape, point in controls.items()
    }
    scaling = {shape.name: [point.as_json(curve[0]) for point in curve] for shape, curve in curves.items()}
    checked = sum(run.messages for curve in (*curves.values(), controls.values()) for point in curve for run in point.runs)
    axis = fleet.kind + (f", {fleet.cores:g} cores each" if fleet.cores else "")
    return total.outcome(
        replace(total.result("scale", **fleet.as_json(), scaling=scaling, control=beside), rows=rows),
        _summary(fleet, curves, controls),
        read=f"{counted(checked, 'operation')} verified",
        tables=[Text(fleet.description), *(_table(shape, curve, controls.get(shape)) for shape, curve in curves.items())],
        panels=[_panel(shape, axis, curve, controls.get(shape)) for shape, curve in curves.items()],
        widths=(1, 1, 1),
    )


def _efficiency(curve: Sequence[ScalePoint], control: ScalePoint) -> float:
    return round(curve[-1].per_s / control.per_s, 3)


def _panel(shape: Shape, axis: str, curve: Sequence[ScalePoint], control: ScalePoint | None) -> plots.Panel:
    rates = {point.machines: point.rates for point in curve}
    return plots.rate_by_machines(shape.title, axis, rates, None if control is None else control.per_s)


def _summary(fleet: Fleet, curves: Curves, controls: Mapping[Shape, ScalePoint]) -> str:
    if len(fleet.counts) == 1:
        rates = ", ".join(f"{shape.name} {curve[0].per_s:,.0f}/s" for shape, curve in curves.items())
        return f"{fleet.counts[0]} {fleet.kind}: {rates}"
    if controls:
        shares = ", ".join(f"{shape.name} {_efficiency(curves[shape], point):.2f}" for shape, point in controls.items())
        return f"Efficiency of {fleet.counts[-1]} {fleet.kind}: {shares}"
    gains = ", ".join(f"{shape.name} {curve[-1].per_s / curve[0].per_s:.1f} ×" for shape, curve in curves.items())
    return f"From {fleet.counts[0]} to {fleet.counts[-1]} {fleet.kind}: {gains}"


def _table(shape: Shape, curve: Sequence[ScalePoint], control: ScalePoint | None) -> Table:
    table = table_of("machines", "median\nper s", "range", "gain", "ideal", "CPU\nµs", "fail-\novers", "lost/dup\n/reord")
    table.title, table.title_justify = shape.title.capitalize(), "left"
    rows = {str(point.machines): point for point in curve}
    if control is not None:
        rows[f"{control.machines // curve[0].machines} × {curve[0].machines}"] = control
        table.caption, table.caption_justify = (
            f"Efficiency beside the separate systems: {_efficiency(curve, control):.2f}",
            "left",
        )
    for label, point in rows.items():
        used = [point.cpu_us(role) for role in point.runs[0].cpu_s]
        table.add_row(
            label,
            figure(point.per_s),
            f"{figure(min(point.rates))}–{figure(max(point.rates))}",
            f"{point.per_s / curve[0].per_s:.1f} ×",
            f"{point.machines / curve[0].machines:.1f} ×",
            figure(None if None in used else sum(filter(None, used))),
            "–" if point.failovers is None else str(point.failovers),
            verdict_cell(point.verdict),
        )
    return table
