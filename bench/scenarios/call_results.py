"""The results of `trilogue bench calls`, and their presentation as tables, JSON and a plot."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from trilogue.actors.protocol.errors import counted
from trilogue.bench.harness.measure import MeasuredRun
from trilogue.bench.harness.trial import Measurement, measurement_table
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Report, Shape
from trilogue.bench.load.workflows import WorkflowShape
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, figure, table_of
from trilogue.bench.scenarios.call_shapes import CALLERS, COUNTER_SHAPES
from trilogue.bench.scenarios.growing_chat import ChatResults, chat_panel, chat_table

COLOURS: Final = {"trilogue": plots.BLUE, "Restate": plots.QUIET, "Ray actor": plots.AMBER, "Ray tasks": plots.AMBER}
PLOT_INCHES_MIN: Final = 5.4
BAR_INCHES: Final = 0.38
UNITS_NOTE: Final = "A row that begins with steps or children counts those, but its latencies are of whole calls."

Ratios = Mapping[Shape, Mapping[str, float]]


@dataclass(frozen=True, slots=True)
class CallFigures:
    """One system's measurements. `result_means` describes what is durable by the time a caller gets its result."""

    system: str
    version: str
    result_means: str
    measurements: Mapping[Shape, Measurement]
    verdict: Anomalies
    chat: ChatResults | None

    @property
    def totalled(self) -> Sequence[Report]:
        """The reports behind the totals in `--json`: those of the counters, or else of the workflows, or else of the chat.

        The three are not mixed, because their operations differ.
        """
        of_counters = [one for shape, one in self.measurements.items() if shape in COUNTER_SHAPES]
        of_chat = [] if self.chat is None else [self.chat.as_report()]
        return of_counters or [*self.measurements.values()] or of_chat

    def as_json(self) -> dict[str, Any]:
        """Return the results as `--json` writes them."""
        workloads = [_workload_json(one) for one in self.measurements.values()]
        return {"system": self.system, "version": self.version, "result_means": self.result_means, "workloads": workloads}


class ComparedSystems(NamedTuple):
    """The figures of each system. A system that did not run is None."""

    trilogue: CallFigures
    restate: CallFigures | None
    ray_actor: CallFigures | None
    ray_tasks: CallFigures | None


def outcome(run: MeasuredRun[Report], compared: ComparedSystems) -> BenchOutcome:
    """Add the anomalies of all systems to the verdict of `run`, and build the outcome."""
    ours, restate = compared.trilogue, compared.restate
    systems = [one for one in compared if one is not None]
    grown = {one.system: one.chat for one in systems if one.chat is not None}
    for found in (*(one.verdict for one in systems), *(chat.sample.verdict for chat in grown.values())):
        run.report.verdict.add(found)
    ratios = {
        other.system: {shape: _ratios(ours.measurements[shape], one) for shape, one in other.measurements.items()}
        for other in systems[1:]
    }

    def plain(one: CallFigures | None) -> dict[str, Any] | None:
        return None if one is None else one.as_json() | {"ratios": _by_name(ratios[one.system])}

    result = run.result(
        "calls",
        systems=[one.as_json() for one in (ours, restate) if one is not None],
        ratios={} if restate is None else _by_name(ratios[restate.system]),
        ray_actor=plain(compared.ray_actor),
        growing_chat=[{"system": name, **chat.as_json()} for name, chat in grown.items()],
        ray_tasks=plain(compared.ray_tasks),
    )
    measurements = [each for one in systems for each in one.measurements.values()]
    checked = sum(len(each.waits_ns) for each in measurements) + sum(chat.sample.checked for chat in grown.values())
    return run.outcome(
        result,
        _summary(ours, ratios),
        read=f"{counted(checked, 'result')} checked",
        tables=[*_tables(systems, ratios), *([chat_table(grown)] if grown else [])],
        panels=[*(_panels(systems) if measurements else []), *([chat_panel(grown)] if grown else [])],
        widths=(1, 1, 1),
        height=max(PLOT_INCHES_MIN, BAR_INCHES * len(measurements)),
    )


def _unit(shape: Shape) -> str:
    return shape.unit if isinstance(shape, WorkflowShape) else "calls"


def _workload_json(one: Measurement) -> dict[str, Any]:
    if not isinstance(one.shape, WorkflowShape):
        return one.as_json()
    return one.as_json() | {"sessions": len(one.waits_ns), "unit": one.shape.unit}  # Each call went to a new actor.


def _summary(ours: CallFigures, ratios: Mapping[str, Ratios]) -> str:
    if ours.chat is not None and not ours.measurements:
        return ours.chat.summary
    first = CALLERS if CALLERS in ours.measurements else next(iter(ours.measurements))
    summary = f"{ours.measurements[first].per_s:,.0f} {_unit(first)}/s ({first.title})"
    return summary + "".join(f", {one[first]['operations_per_s']:.1f} × {name}" for name, one in ratios.items() if first in one)


def _by_name(ratios: Ratios) -> dict[str, Mapping[str, float]]:
    return {shape.name: one for shape, one in ratios.items()}


def _ratios(ours: Measurement, theirs: Measurement) -> dict[str, float]:
    return {
        "operations_per_s": round(ours.per_s / theirs.per_s, 3),
        "p50": round(ours.latency_ms.p50 / theirs.latency_ms.p50, 3),
        "p99": round(ours.latency_ms.p99 / theirs.latency_ms.p99, 3),
    }


def _tables(systems: Sequence[CallFigures], ratios: Mapping[str, Ratios]) -> list[RenderableType]:
    tables = list[RenderableType]()
    for one in systems:
        if one.measurements:
            tables += [_heading(one), measurement_table([*one.measurements.values()])]
    tables += [_ratio_table(name, one) for name, one in ratios.items() if one]
    if any(_unit(shape) != "calls" for shape in systems[0].measurements):
        tables.append(Text(UNITS_NOTE, "dim"))
    return tables


def _heading(results: CallFigures) -> Text:
    return Text.assemble((f"{results.system} {results.version}", "bold"), f": a result means that {results.result_means}")


def _ratio_table(other: str, ratios: Ratios) -> Table:
    table = table_of(f"trilogue ÷ {other}", "per s", "p50", "p99")
    for shape, one in ratios.items():
        table.add_row(shape.title, *(f"{figure(ratio)} ×" for ratio in one.values()))
    return table


def _panels(systems: Sequence[CallFigures]) -> list[plots.Panel]:
    pairs = [(shape, one) for shape in systems[0].measurements for one in systems if shape in one.measurements]
    bars = {f"{shape.title}:\n{one.system}": one.measurements[shape] for shape, one in pairs}
    colours = [COLOURS[one.system] for _, one in pairs]
    units = ", ".join(dict.fromkeys(map(_unit, systems[0].measurements)))
    return [
        plots.ranking(f"{units.capitalize()} per second", {label: one.per_s for label, one in bars.items()}, colours),
        plots.ranking("p50 of a call in ms", {label: one.latency_ms.p50 for label, one in bars.items()}, colours),
    ]
