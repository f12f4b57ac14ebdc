"""`trilogue bench scale`: the rates of waiting sends, calls and pipelined sends, by number of machines (``harness.fleet``).

The load grows with the system. The *control* is the separate systems of `--control`, whose total is what perfect scaling gives.
"""

import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from statistics import median
from typing import Any, Final

from rich.table import Table
from rich.text import Text

from trilogue.actors.protocol.errors import counted
from trilogue.bench import limits
from trilogue.bench.harness.cluster_machines import machine_count
from trilogue.bench.harness.fleet import Fleet, Freezer, SystemProcesses, real_fleet, simulated_fleet
from trilogue.bench.harness.runner import Bench, Entrant, Scenario, Stage, Trial, shares_of
from trilogue.bench.harness.system import LocalClients, MeasuredSystem, pids_of, running_system
from trilogue.bench.load import callers
from trilogue.bench.load.calls import call_counters, connect_counters
from trilogue.bench.load.driver import CLIENT_CALLS, ClientWork, LoadTarget, Shape
from trilogue.bench.output import plots, report
from trilogue.bench.output.report import BenchOutcome, BenchResult, MeasuredRun, Measurement, RoundRatio, table_of
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import write_lines

# These are the loads of one machine. Pipelining runs last, because the stores continue indexing after it.
SHAPES: Final = (
    Shape("sends", "waiting sends", "send", 64, 64),
    Shape("calls", "actor calls", "call", 64, 64, reuses_actors=True),
    Shape("pipelined", "pipelined sends (post)", "pipelined", 1, 64),
    Shape("bulk", "bulk posts (post_many)", "bulk", 1, 64),
)
ROLES: Final = ("client", "worker", "session", "store")


def scale(
    bench: Bench,
    *,
    machines: Sequence[int] | None,
    cores: float | None,
    workloads: Collection[str],
    seconds: int,
    rounds: int,
    control: bool,
) -> BenchOutcome:
    ray_address = bench.options.ray_address
    available = machine_count(ray_address)
    fleet = real_fleet(available, machines, cores) if available > 1 else simulated_fleet(machines, cores)
    separate = [f"control-{k}" for k in range(fleet.control_systems())] if control else []
    is_ray_too_small = fleet.is_simulated and ray_address is not None
    write_lines(f"The Ray at {ray_address} has only one machine. " * is_ray_too_small + fleet.description, stderr=True)
    shapes = [shape for shape in SHAPES if shape.name in workloads]

    @contextmanager
    def capped() -> Iterator[None]:
        with fleet.capped(*(system for group in groups for system in group.processes)):
            yield

    with ExitStack() as stack:
        groups = [_Group(stack, bench, count, [f"machines-{count}"]) for count in fleet.counts]
        groups += [_Group(stack, bench, fleet.counts[0], separate)] if control else []
        bench.progress.about = ""
        stages = [Stage([shape], [group.entrant(shape) for group in groups], capped()) for shape in shapes]
        settings = {
            "seconds_each": seconds,
            "repeats": rounds,
            "body_bytes": limits.BODY_BYTES,
            "outbox": "memory",
            "burst_messages": limits.BURST_MESSAGES,
            "seed": bench.seed,
        }
        run = bench.run(Scenario(stages, settings, groups[0].systems[0], seconds=seconds, rounds=rounds))
    return _outcome(run, fleet, groups, shapes)


class _Group:
    """One system, or the control's separate systems, with `size` machines each. `failovers` are by workload."""

    def __init__(self, stack: ExitStack, bench: Bench, size: int, names: Sequence[str]) -> None:
        """Start a system for each name, and freeze them. They are stopped when `stack` closes."""
        self.size = size
        self.machines = size * len(names)
        self.name = f"{len(names)} systems of " * (len(names) > 1) + counted(size, "machine")
        self.processes: list[SystemProcesses] = []
        self.failovers: dict[str, int | None] = {}
        self._bench = bench
        self._freezer = Freezer()
        bench.progress.about = f"{self.name}: "
        options = [replace(bench.options, partitions=size, machines=size, name=name) for name in names]
        self.systems = [stack.enter_context(running_system(one, bench.progress)) for one in options]
        for system in self.systems:
            bench.note_problems(system)
        stack.callback(self._freezer.thaw)
        self._freeze_later(self._statuses())
        self._freezer.freeze()

    def entrant(self, shape: Shape) -> Entrant:
        return Entrant(
            self._clients(shape),
            name=self.name,
            deferral_s=limits.OWN_DEFERRAL_S,
            size=self.size,
            machines=self.machines,
            freezer=self._freezer,
        )

    @contextmanager
    def _clients(self, shape: Shape) -> Iterator[Trial]:
        bench, systems, size = self._bench, self.systems, self.size
        with ExitStack() as stack:
            worker_count = size if shape.kind == "call" else 0
            workers = [bench.start_workers(stack, one.clients(), worker_count, one.target, "calls") for one in systems]
            place = systems[0].clients(workers[0]) if len(systems) == 1 else _clients_of_all(systems, workers)
            loads = [load for system in systems for load in self._loads(system.target, shape)]
            trial = stack.enter_context(bench.clients(loads, place, f"{shape.name}-"))
            statuses, clients = self._statuses(), place.started if isinstance(place, LocalClients) else []
            self.processes = [
                SystemProcesses(size, [clients[k * size : (k + 1) * size], workers[k], *_actor_pids(status)])
                for k, status in enumerate(statuses)
            ]
            self._freeze_later(statuses, itertools.chain(clients, *workers))
            yield trial
            before, after = _failovers(statuses), _failovers(self._statuses())
            self.failovers[shape.name] = None if before is None or after is None else after - before

    def _loads(self, target: LoadTarget, shape: Shape) -> list[ClientWork]:
        if shape.kind == "call":
            return shares_of(call_counters, self.size, connect=partial(connect_counters, target))
        return shares_of(callers.serve, self.size, endpoint=callers.trilogue_endpoint(target), seed=self._bench.seed)

    def _statuses(self) -> list[SystemStatus]:
        return [system.status() for system in self.systems]

    def _freeze_later(self, statuses: Sequence[SystemStatus], others: Iterable[int] = ()) -> None:
        """Add all actors and the `others` to the freezer, except on an existing Ray cluster, which gets no signals."""
        if self.systems[0].machines is None:
            self._freezer.add([*others, *(actor["pid"] for status in statuses for actor in status["actors"].values())])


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


# ------------------------------------------------------------------ the results


@dataclass(frozen=True, slots=True)
class ScalePoint:
    """One workload on one number of machines. `failovers` includes those of the warm-up."""

    machines: int
    total: Measurement
    failovers: int | None

    @property
    def per_s(self) -> float:
        return median(self.total.rates)

    def beside(self, other: ScalePoint) -> RoundRatio:
        return self.total.beside(other.total)

    def cpu_us(self, role: str) -> float | None:
        known = [used for turn in self.total.turns if (used := turn.cpu_us.get(role)) is not None]
        return median(known) if known else None

    def as_json(self, first: ScalePoint) -> dict[str, Any]:
        """`first` is the same workload on the fewest machines."""
        rates = self.total.rates
        return {
            "machines": self.machines,
            "operations_per_s": {"median": round(self.per_s, 1), "min": round(min(rates), 1), "max": round(max(rates), 1)},
            "speedup": self.beside(first).median,
            "speedup_ratio": self.beside(first).as_json(),
            "ideal_speedup": round(self.machines / first.machines, 3),
            "cpu_us_per_operation": {role: self.cpu_us(role) for role in ROLES},
            "failovers": self.failovers,
            "runs": [turn.as_json() for turn in self.total.turns],
        }


@dataclass(frozen=True, slots=True)
class _Curve:
    shape: Shape
    points: Sequence[ScalePoint]
    control: ScalePoint | None = None

    @property
    def gain(self) -> RoundRatio:
        return self.points[-1].beside(self.points[0])

    @property
    def efficiency(self) -> RoundRatio:
        assert self.control is not None
        return self.points[-1].beside(self.control)

    def control_json(self) -> dict[str, Any]:
        assert self.control is not None
        return self.control.as_json(self.points[0]) | {
            "systems": self.control.machines // self.points[0].machines,
            "efficiency": self.efficiency.median,
            "efficiency_ratio": self.efficiency.as_json(),
        }

    def panel(self, axis: str) -> plots.Panel:
        lines = [axis, f"gain: {self.gain.text}"] if self.points[1:] else [axis]
        lines += [f"efficiency: {self.efficiency.text}"] if self.control else []
        rates = {point.machines: point.total.rates for point in self.points}
        return plots.rate_by_machines(self.shape.title, "\n".join(lines), rates, self.control.per_s if self.control else None)

    def table(self) -> Table:
        table = table_of("machines", "median\nper s", "range", "gain", "ideal", "CPU\nµs", "fail-\novers", "lost/dup\n/reord")
        table.title, table.title_justify = self.shape.title.capitalize(), "left"
        first, rows = self.points[0], {str(point.machines): point for point in self.points}
        if self.control is not None:
            rows[f"{self.control.machines // first.machines} × {first.machines}"] = self.control
            table.caption, table.caption_justify = f"Efficiency beside the separate systems: {self.efficiency.text}", "left"
        for label, point in rows.items():
            used = [point.cpu_us(role) for role in point.total.cpu_s]
            table.add_row(
                label,
                report.figure(point.per_s),
                f"{report.figure(min(point.total.rates))}–{report.figure(max(point.total.rates))}",
                "" if point is first else point.beside(first).text,
                f"{point.machines / first.machines:.1f}",
                report.figure(None if None in used else sum(filter(None, used))),
                "–" if point.failovers is None else str(point.failovers),
                report.verdict_cell(point.total.verdict),
            )
        return table


def _outcome(run: MeasuredRun, fleet: Fleet, groups: Sequence[_Group], shapes: Sequence[Shape]) -> BenchOutcome:
    def curve_of(shape: Shape) -> _Curve:
        points = [ScalePoint(one.machines, run.measured[one.name][shape.name], one.failovers[shape.name]) for one in groups]
        return _Curve(shape, points[: len(fleet.counts)], *points[len(fleet.counts) :])

    def row(group: _Group) -> BenchResult:
        """Return the last workload's figures on one number of machines, with the anomalies of all workloads."""
        last = run.measured[group.name][shapes[-1].name]
        settings = {**run.settings, "sessions": last.shape.sessions, "processes": group.size, **group.systems[0].settings}
        own = replace(run.totalling([last], run.verdicts[group.name]), settings=settings)
        return own.result("scale", partitions=group.size, nodes=settings["nodes"])

    curves, rows = [*map(curve_of, shapes)], [*map(row, groups[: len(fleet.counts)])]
    mean_messages = sum(one.messages for one in rows) // len(rows)
    settings = {**rows[-1].settings, "partitions": ",".join(map(str, fleet.counts)), "messages_each": mean_messages}
    result = run.totalling([point.total for point in curves[-1].points]).result(
        "scale",
        **fleet.as_json(),
        scaling={curve.shape.name: [point.as_json(curve.points[0]) for point in curve.points] for curve in curves},
        control={curve.shape.name: curve.control_json() for curve in curves if curve.control},
        client_calls={shape.name: CLIENT_CALLS[shape.kind] for shape in shapes if shape.kind in CLIENT_CALLS},
    )
    axis = fleet.kind + (f", {fleet.cores:g} cores each" if fleet.cores else "")
    return run.outcome(
        replace(result, rows=rows, settings=settings),
        _summary(fleet, curves),
        read=f"{counted(run.report.messages, 'operation')} verified",
        tables=[Text(fleet.description), *(curve.table() for curve in curves), Text(report.RATIO_NOTE, "dim")],
        panels=[curve.panel(axis) for curve in curves],
        widths=(1,) * len(curves),
    )


def _summary(fleet: Fleet, curves: Sequence[_Curve]) -> str:
    def brief(ratio: RoundRatio, unit: str = "") -> str:
        return "inconclusive" if ratio.is_tie else f"{ratio.median:.2f}{unit}"

    if len(fleet.counts) == 1:
        rates = ", ".join(f"{curve.shape.name} {curve.points[0].per_s:,.0f}/s" for curve in curves)
        return f"{fleet.counts[0]} {fleet.kind}: {rates}"
    if curves[0].control is not None:
        parts = ", ".join(f"{curve.shape.name} {brief(curve.efficiency)}" for curve in curves)
        return f"Efficiency of {fleet.counts[-1]} {fleet.kind}, beside separate systems on as many: {parts}"
    gains = ", ".join(f"{curve.shape.name} {brief(curve.gain, ' ×')}" for curve in curves)
    return f"From {fleet.counts[0]} to {fleet.counts[-1]} {fleet.kind}: {gains}"
