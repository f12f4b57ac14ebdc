"""Presents the comparison as tables, JSON and a plot."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from trilogue.bench.harness.measure import MeasuredRun
from trilogue.bench.harness.trial import LONE, Measurement
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Report, Shape
from trilogue.bench.output import plots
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

    def as_json(self) -> dict[str, Any]:
        """Return the result as `--json` writes it."""
        failover = self.measurements.get("failover")
        return {
            "system": self.peer.name,
            "configuration": self.configuration,
            "version": self.version,
            "ack_means": self.peer.acks[self.configuration],
            "stall_ms": failover.stall_ms if failover else None,
            "workloads": [one.as_json() for one in self.measurements.values()],
            "unsupported": self.peer.unsupported,
            "warm_up_s": round(self.warm_up_s, 2),
        }


def outcome(
    run: MeasuredRun[Report],
    shapes: Sequence[Shape],
    results: Sequence[SystemResult],
    missing: Mapping[str, Sequence[str]],
    failures: Mapping[str, str],
) -> BenchOutcome:
    """Build the outcome. `missing` has install advice for each absent system. `failures` has each failed system's error."""
    result = run.result("peers", systems=[one.as_json() for one in results], not_installed=missing, failures=failures)
    notes = [Text(f"{name} was skipped. {line}", "yellow") for name, advice in missing.items() for line in advice]
    cold = [one for one in results if one.warm_up_s < one.peer.warm_up_s_min]
    notes += [Text(f"{one.label} needs a warm-up of {one.peer.warm_up_s_min} s to reach its full speed.") for one in cold]
    names = list(dict.fromkeys(one.peer.name for one in results))
    panels = [_panel(shape, results) for shape in shapes]
    columns: list[Any] = [panels[0::2], panels[1::2]] if len(panels) > 1 else panels
    return run.outcome(
        result,
        f"The same work on {', '.join(names)}",
        also={"failed systems": len(failures)} if failures else {},
        examples=[*run.report.verdict.examples, *(f"{name}: {error}" for name, error in failures.items())],
        tables=[*(part for shape in shapes for part in _workload(shape, results)), _acks(results), *notes],
        panels=[*columns, _ack_panel(results)],
        widths=(*[8] * len(columns), 7),
        height=max(2.0 + 0.56 * len(results), 1.4 + (len(panels) + 1) // 2 * (0.6 + 0.22 * len(results))),
    )


def _server_us(one: Measurement) -> float | None:
    by_role = [used for role, used in one.cpu_us.items() if role != "client"]
    return None if None in by_role else sum(used or 0.0 for used in by_role)


def _workload(shape: Shape, results: Sequence[SystemResult]) -> Iterator[RenderableType]:
    is_failover = shape.kind == "failover"
    headings = ("stall ms",) if is_failover else ("per s", "p50 ms", "p99 ms", "client µs", "servers µs")
    table = table_of("", *headings, "lost/dup\n/reord")
    table.title = shape.title
    table.title_justify = "left"
    table.title_style = "bold"
    for result in results:
        if (one := result.measurements.get(shape.name)) is not None:
            costs = (one.per_s, one.latency_ms.p50, one.latency_ms.p99, one.cpu_us["client"], _server_us(one))
            table.add_row(result.label, *map(figure, (one.stall_ms,) if is_failover else costs), verdict_cell(one.verdict))
    reasons = {one.peer.name: one.peer.unsupported[shape.name] for one in results if shape.name in one.peer.unsupported}
    yield table if table.row_count else Text(shape.title, "bold")
    if reasons:
        yield Text("\n".join(f"{name}: {reason}" for name, reason in reasons.items()), "dim")


def _acks(results: Sequence[SystemResult]) -> Table:
    table = table_of("", "version")
    table.add_column("an ack means")
    for result in results:
        table.add_row(result.label, Text(result.version), result.peer.acks[result.configuration])
    return table


def _colour(result: SystemResult) -> str:
    return plots.BLUE if result.peer.name == "trilogue" else COLOURS[result.configuration]


def _panel(shape: Shape, results: Sequence[SystemResult]) -> plots.Panel:
    value: Callable[[Measurement], float]
    if shape.kind == "failover":
        unit, value = "stall in ms, lower is better", lambda one: one.stall_ms
    elif shape == LONE:
        unit, value = "p50 in ms, lower is better", lambda one: one.latency_ms.p50
    else:
        unit, value = "per second, higher is better", lambda one: one.per_s
    values = {one.label: value(found) if (found := one.measurements.get(shape.name)) else None for one in results}
    return plots.ranking(f"{shape.title}\n{unit}", values, [_colour(one) for one in results])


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
