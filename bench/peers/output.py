"""Presents the comparison as tables, JSON and a plot."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from trilogue.bench.harness.measure import MeasuredRun
from trilogue.bench.harness.trial import Measurement
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Report, Shape
from trilogue.bench.output import plots
from trilogue.bench.output.ratios import RATIO_NOTE, RoundRatio, Steadiness
from trilogue.bench.output.report import BenchOutcome, figure, table_of, verdict_cell
from trilogue.bench.peers.peer import Peer

COLOURS: Final = {"default": "#b4bcc6", "syncing": plots.QUIET}


@dataclass(frozen=True, slots=True)
class SystemResult:
    """The results of one system in one configuration. `measurements` are by workload name. `verdict` includes the warm-ups."""

    peer: Peer
    configuration: str
    version: str
    warm_up_s: float
    measurements: Mapping[str, Measurement]
    verdict: Anomalies

    @property
    def label(self) -> str:
        """The name in tables and plots."""
        return self.peer.name if len(self.peer.acks) == 1 else f"{self.peer.name}, {self.configuration}"

    def ratios(self, ours: SystemResult | None) -> dict[str, RoundRatio]:
        """Return trilogue's rate divided by this system's, for each workload that both have run in rounds."""
        own = {} if ours is None or ours is self else ours.measurements
        return {name: own[name].beside(one) for name, one in self.measurements.items() if name in own and one.turns}

    def as_json(self, ours: SystemResult | None) -> dict[str, Any]:
        """Return the result as `--json` writes it."""
        failover = self.measurements.get("failover")
        return {
            "system": self.peer.name,
            "configuration": self.configuration,
            "version": self.version,
            "ack_means": self.peer.acks[self.configuration],
            "client_calls": self.peer.client_calls,
            "stall_ms": failover.stall_ms if failover else None,
            "workloads": [one.as_json() for one in self.measurements.values()],
            "unsupported": self.peer.unsupported,
            "warm_up_s": round(self.warm_up_s, 2),
            "trilogue_ratios": {name: one.as_json() for name, one in self.ratios(ours).items()},
        }


def outcome(
    run: MeasuredRun[Report],
    shapes: Sequence[Shape],
    results: Sequence[SystemResult],
    missing: Mapping[str, Sequence[str]],
    failures: Mapping[str, str],
    rounds: int,
) -> BenchOutcome:
    """Build the outcome. `missing` has install advice for each absent system. `failures` has each failed system's error."""
    steadiness = Steadiness.of(rounds, (one.rates for result in results for one in result.measurements.values()))
    systems = [one.as_json(_ours(results)) for one in results]
    result = run.result("peers", systems=systems, not_installed=missing, failures=failures, **steadiness.as_json())
    notes = [Text(RATIO_NOTE, "dim"), *steadiness.notes]
    notes += [Text(f"{name} was skipped. {line}", "yellow") for name, advice in missing.items() for line in advice]
    cold = [one for one in results if one.warm_up_s < one.peer.warm_up_s_min]
    notes += [Text(f"{one.label} needs a warm-up of {one.peer.warm_up_s_min} s to reach its full speed.") for one in cold]
    names = list(dict.fromkeys(one.peer.name for one in results))
    panels = [_panel(shape, results) for shape in shapes]
    columns: list[Any] = [panels[0::2], panels[1::2]] if len(panels) > 1 else panels
    return run.outcome(
        result,
        steadiness.headline(f"The same work on {', '.join(names)}"),
        also={"failed systems": len(failures)} if failures else {},
        examples=[*run.report.verdict.examples, *(f"{name}: {error}" for name, error in failures.items())],
        tables=[*(part for shape in shapes for part in _workload(shape, results)), _acks(results), *notes],
        panels=[*columns, _ack_panel(results)],
        widths=(*[8] * len(columns), 7),
        height=max(2.0 + 0.56 * len(results), 1.4 + (len(panels) + 1) // 2 * (0.6 + 0.22 * len(results))),
    )


def _ours(results: Sequence[SystemResult]) -> SystemResult | None:
    return next((one for one in results if one.peer.name == "trilogue"), None)


def _ratio_text(result: SystemResult, shape: Shape, results: Sequence[SystemResult]) -> str:
    ratio = result.ratios(_ours(results)).get(shape.name)
    return "" if ratio is None else ratio.text


def _server_us(one: Measurement) -> float | None:
    by_role = [used for role, used in one.cpu_us.items() if role != "client"]
    return None if None in by_role else sum(used or 0.0 for used in by_role)


def _workload(shape: Shape, results: Sequence[SystemResult]) -> Iterator[RenderableType]:
    is_failover = shape.kind == "failover"
    headings = (
        ("stall ms",) if is_failover else ("per s", "trilogue\n÷ this", "p50\nms", "p99\nms", "client\nµs", "servers\nµs")
    )
    table = table_of("", *headings, "lost/dup\n/reord")
    table.title = shape.title
    table.title_justify = "left"
    table.title_style = "bold"
    for result in results:
        if (one := result.measurements.get(shape.name)) is not None:
            costs = map(figure, (one.latency_ms.p50, one.latency_ms.p99, one.cpu_us["client"], _server_us(one)))
            cells = (figure(one.stall_ms),) if is_failover else (figure(one.per_s), _ratio_text(result, shape, results), *costs)
            table.add_row(result.label, *cells, verdict_cell(one.verdict))
    peers = {one.peer.name: {**one.peer.client_calls, **one.peer.unsupported} for one in results}
    notes = [f"{name}: {about[shape.name]}" for name, about in peers.items() if shape.name in about]
    yield table if table.row_count else Text(shape.title, "bold")
    if notes:
        yield Text("\n".join(notes), "dim")


def _acks(results: Sequence[SystemResult]) -> Table:
    table = table_of("", "version")
    table.add_column("an ack means")
    for result in results:
        table.add_row(result.label, Text(result.version), result.peer.acks[result.configuration])
    return table


def _colour(result: SystemResult) -> str:
    return plots.BLUE if result.peer.name == "trilogue" else COLOURS[result.configuration]


def _panel(shape: Shape, results: Sequence[SystemResult]) -> plots.Panel:
    is_failover = shape.kind == "failover"
    unit = "one stall in ms, lower is better" if is_failover else "per second, and trilogue ÷ this"
    found = {one.label: one.measurements.get(shape.name) for one in results}
    values = {label: (one.stall_ms if is_failover else one.per_s) if one else None for label, one in found.items()}
    ratios = [_ratio_text(one, shape, results) for one in results]
    return plots.ranking(f"{shape.title}\n{unit}", values, [_colour(one) for one in results], ratios)


def _ack_panel(results: Sequence[SystemResult]) -> plots.Panel:
    def draw(axes: Any) -> None:
        axes.set_axis_off()
        axes.set_title("What an ack means", fontsize=9.5)
        for row, result in enumerate(results):
            meaning = result.peer.acks[result.configuration].replace("; a retry", ";\na retry")
            for text, drop, weight in ((f"{result.label} ({result.version})", 0, "bold"), (meaning, 12, "normal")):
                axes.annotate(
                    text,
                    (0, 1),
                    (0, -4 - 40 * row - drop),
                    xycoords="axes fraction",
                    textcoords="offset points",
                    va="top",
                    fontsize=8,
                    weight=weight,
                )

    return draw
