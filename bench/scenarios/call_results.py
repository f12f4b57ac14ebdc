"""The results of `trilogue bench calls`, and their presentation as tables, JSON and a plot."""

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
from trilogue.bench.output.ratios import RATIO_NOTE, RoundRatio, Steadiness
from trilogue.bench.output.report import BenchOutcome, table_of
from trilogue.bench.scenarios.call_shapes import CALLERS, COUNTER_SHAPES
from trilogue.bench.scenarios.growing_chat import ChatResults, chat_panel, chat_table

COLOURS: Final = {"trilogue": plots.BLUE, "Restate": plots.QUIET, "Ray actor": plots.AMBER, "Ray tasks": plots.AMBER}
PLOT_INCHES_MIN: Final = 5.4
BAR_INCHES: Final = 0.38
UNITS_NOTE: Final = "A row that begins with steps or children counts those, but its latencies are of whole calls."
RATE: Final = "operations_per_s"

type Ratios = Mapping[Shape, Mapping[str, RoundRatio]]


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

    def as_json(self, ratios: Mapping[str, Ratios]) -> dict[str, Any]:
        """Return the results as `--json` writes them. `ratios` are trilogue's to each other system."""
        return {
            "system": self.system,
            "version": self.version,
            "result_means": self.result_means,
            "workloads": [_workload_json(one) for one in self.measurements.values()],
            "trilogue_ratios": {shape.name: one[RATE].as_json() for shape, one in ratios.get(self.system, {}).items()},
        }


class ComparedSystems(NamedTuple):
    """The figures of each system. A system that did not run is None."""

    trilogue: CallFigures
    restate: CallFigures | None
    ray_actor: CallFigures | None
    ray_tasks: CallFigures | None


def outcome(run: MeasuredRun[Report], compared: ComparedSystems, rounds: int) -> BenchOutcome:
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
        return None if one is None else one.as_json(ratios) | {"ratios": _by_name(ratios[one.system])}

    measurements = [each for one in systems for each in one.measurements.values()]
    steadiness = Steadiness.of(rounds, (one.rates for one in measurements))
    result = run.result(
        "calls",
        systems=[one.as_json(ratios) for one in (ours, restate) if one is not None],
        ratios={} if restate is None else _by_name(ratios[restate.system]),
        ray_actor=plain(compared.ray_actor),
        growing_chat=[{"system": name, **chat.as_json()} for name, chat in grown.items()],
        ray_tasks=plain(compared.ray_tasks),
        **steadiness.as_json(),
    )
    checked = sum(len(each.waits_ns) for each in measurements) + sum(chat.sample.checked for chat in grown.values())
    return run.outcome(
        result,
        steadiness.headline(_summary(ours, ratios)),
        read=f"{counted(checked, 'result')} checked",
        tables=[*_tables(systems, ratios), *([chat_table(grown)] if grown else []), *steadiness.notes],
        panels=[*(_panels(systems, ratios) if measurements else []), *([chat_panel(grown)] if grown else [])],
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
    beside = {name: one[first][RATE] for name, one in ratios.items() if first in one}
    return summary + "".join(
        f", inconclusive against {name}" if one.is_tie else f", {one.median:.1f} × {name}" for name, one in beside.items()
    )


def _by_name(ratios: Ratios) -> dict[str, Mapping[str, float]]:
    return {shape.name: {key: ratio.median for key, ratio in one.items()} for shape, one in ratios.items()}


def _ratios(ours: Measurement, theirs: Measurement) -> dict[str, RoundRatio]:
    own, other = ([turn.latency_ms for turn in one.turns] for one in (ours, theirs))
    return {
        RATE: ours.beside(theirs),
        "p50": RoundRatio.of([one.p50 for one in own], [one.p50 for one in other]),
        "p99": RoundRatio.of([one.p99 for one in own], [one.p99 for one in other]),
    }


def _tables(systems: Sequence[CallFigures], ratios: Mapping[str, Ratios]) -> list[RenderableType]:
    tables = list[RenderableType]()
    for one in systems:
        if one.measurements:
            tables += [_heading(one), measurement_table([*one.measurements.values()])]
    tables += [_ratio_table(name, one) for name, one in ratios.items() if one]
    if any(ratios.values()):
        tables.append(Text(RATIO_NOTE, "dim"))
    if any(_unit(shape) != "calls" for shape in systems[0].measurements):
        tables.append(Text(UNITS_NOTE, "dim"))
    return tables


def _heading(results: CallFigures) -> Text:
    return Text.assemble((f"{results.system} {results.version}", "bold"), f": a result means that {results.result_means}")


def _ratio_table(other: str, ratios: Ratios) -> Table:
    table = table_of(f"trilogue ÷ {other}", "per s", "p50", "p99")
    for shape, one in ratios.items():
        table.add_row(shape.title, *(ratio.text for ratio in one.values()))
    return table


def _panels(systems: Sequence[CallFigures], ratios: Mapping[str, Ratios]) -> list[plots.Panel]:
    pairs = [(shape, one) for shape in systems[0].measurements for one in systems if shape in one.measurements]
    bars = {f"{shape.title}:\n{one.system}": one.measurements[shape] for shape, one in pairs}
    colours = [COLOURS[one.system] for _, one in pairs]
    units = ", ".join(dict.fromkeys(map(_unit, systems[0].measurements))).capitalize()

    def panel(title: str, key: str, values: Mapping[str, float]) -> plots.Panel:
        texts = [ratios[one.system][shape][key].text if one.system in ratios else "" for shape, one in pairs]
        return plots.ranking(f"{title},\nand trilogue's ratio with its range", values, colours, texts)

    return [
        panel(f"{units} per second", RATE, {label: one.per_s for label, one in bars.items()}),
        panel("p50 of a call in ms", "p50", {label: one.latency_ms.p50 for label, one in bars.items()}),
    ]
