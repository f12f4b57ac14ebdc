"""The results of `trilogue bench scale` by number of machines, and their presentation as tables, JSON and a plot."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any, Final

from rich.table import Table
from rich.text import Text

from trilogue.actors.protocol.errors import counted
from trilogue.bench.harness.fleet import Fleet
from trilogue.bench.harness.measure import MeasuredRun, merged_runs
from trilogue.bench.harness.trial import Measurement
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import CLIENT_CALLS, Report, Shape
from trilogue.bench.output import plots
from trilogue.bench.output.ratios import RATIO_NOTE, RoundRatio, Steadiness
from trilogue.bench.output.report import BenchOutcome, figure, table_of, verdict_cell

ROLES: Final = ("client", "worker", "session", "store")


@dataclass(frozen=True, slots=True)
class ScalePoint:
    """The turns of one workload on one number of machines, by round. `verdict` and `failovers` include the warm-up."""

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

    def beside(self, other: ScalePoint) -> RoundRatio:
        """Return this system's rate divided by that of another in the same rounds."""
        return RoundRatio.of(self.rates, other.rates)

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
            "speedup": self.beside(first).median,
            "speedup_ratio": self.beside(first).as_json(),
            "ideal_speedup": round(self.machines / first.machines, 3),
            "cpu_us_per_operation": {role: self.cpu_us(role) for role in ROLES},
            "failovers": self.failovers,
            "runs": [run.as_json() for run in self.runs],
        }


type Curves = Mapping[Shape, Sequence[ScalePoint]]


def outcome(
    fleet: Fleet, runs: Sequence[MeasuredRun[Report]], curves: Curves, controls: Mapping[Shape, ScalePoint]
) -> BenchOutcome:
    """Build the outcome. `runs` has the totals for each number of machines, and `controls` the separate systems."""
    rows = [run.result("scale", partitions=run.settings["partitions"], nodes=run.settings["nodes"]) for run in runs]
    mean_messages = sum(row.messages for row in rows) // len(rows)
    settings = {**runs[-1].settings, "partitions": ",".join(map(str, fleet.counts)), "messages_each": mean_messages}
    total = merged_runs(runs, settings)
    total.report.verdict.add(Anomalies.total(point.verdict for point in controls.values()))
    beside = {shape.name: _control_json(curves[shape], point) for shape, point in controls.items()}
    scaling = {shape.name: [point.as_json(curve[0]) for point in curve] for shape, curve in curves.items()}
    points = [point for curve in (*curves.values(), controls.values()) for point in curve]
    calls = {shape.name: CLIENT_CALLS[shape.kind] for shape in curves if shape.kind in CLIENT_CALLS}
    steadiness = Steadiness.of(len(points[0].runs), (point.rates for point in points))
    axis = fleet.kind + (f", {fleet.cores:g} cores each" if fleet.cores else "")
    tables = [_table(shape, curve, controls.get(shape)) for shape, curve in curves.items()]
    result = total.result(
        "scale", **fleet.as_json(), scaling=scaling, control=beside, client_calls=calls, **steadiness.as_json()
    )
    return total.outcome(
        replace(result, rows=rows),
        steadiness.headline(_summary(fleet, curves, controls)),
        read=f"{counted(sum(run.messages for point in points for run in point.runs), 'operation')} verified",
        tables=[Text(fleet.description), *tables, Text(RATIO_NOTE, "dim"), *steadiness.notes],
        panels=[_panel(shape, axis, curve, controls.get(shape)) for shape, curve in curves.items()],
        widths=(1,) * len(curves),
    )


def _control_json(curve: Sequence[ScalePoint], control: ScalePoint) -> dict[str, Any]:
    efficiency = curve[-1].beside(control)
    systems = control.machines // curve[0].machines
    return control.as_json(curve[0]) | {
        "systems": systems,
        "efficiency": efficiency.median,
        "efficiency_ratio": efficiency.as_json(),
    }


def _panel(shape: Shape, axis: str, curve: Sequence[ScalePoint], control: ScalePoint | None) -> plots.Panel:
    rates = {point.machines: point.rates for point in curve}
    lines = [axis, f"gain: {curve[-1].beside(curve[0]).text}"] if curve[1:] else [axis]
    if control is not None:
        lines.append(f"efficiency: {curve[-1].beside(control).text}")
    return plots.rate_by_machines(shape.title, "\n".join(lines), rates, None if control is None else control.per_s)


def _brief(ratio: RoundRatio, unit: str = "") -> str:
    return "inconclusive" if ratio.is_tie else f"{ratio.median:.2f}{unit}"


def _summary(fleet: Fleet, curves: Curves, controls: Mapping[Shape, ScalePoint]) -> str:
    if len(fleet.counts) == 1:
        rates = ", ".join(f"{shape.name} {curve[0].per_s:,.0f}/s" for shape, curve in curves.items())
        return f"{fleet.counts[0]} {fleet.kind}: {rates}"
    if controls:
        shares = ", ".join(f"{shape.name} {_brief(curves[shape][-1].beside(point))}" for shape, point in controls.items())
        return f"Efficiency of {fleet.counts[-1]} {fleet.kind}, beside separate systems on as many: {shares}"
    gains = ", ".join(f"{shape.name} {_brief(curve[-1].beside(curve[0]), ' ×')}" for shape, curve in curves.items())
    return f"From {fleet.counts[0]} to {fleet.counts[-1]} {fleet.kind}: {gains}"


def _table(shape: Shape, curve: Sequence[ScalePoint], control: ScalePoint | None) -> Table:
    table = table_of("machines", "median\nper s", "range", "gain", "ideal", "CPU\nµs", "fail-\novers", "lost/dup\n/reord")
    table.title, table.title_justify = shape.title.capitalize(), "left"
    rows = {str(point.machines): point for point in curve}
    if control is not None:
        rows[f"{control.machines // curve[0].machines} × {curve[0].machines}"] = control
        table.caption, table.caption_justify = (
            f"Efficiency beside the separate systems: {curve[-1].beside(control).text}",
            "left",
        )
    for label, point in rows.items():
        used = [point.cpu_us(role) for role in point.runs[0].cpu_s]
        table.add_row(
            label,
            figure(point.per_s),
            f"{figure(min(point.rates))}–{figure(max(point.rates))}",
            "" if point is curve[0] else point.beside(curve[0]).text,
            f"{point.machines / curve[0].machines:.1f}",
            figure(None if None in used else sum(filter(None, used))),
            "–" if point.failovers is None else str(point.failovers),
            verdict_cell(point.verdict),
        )
    return table
