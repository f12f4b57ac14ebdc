"""The tables and the plot of systems that ran the same workloads. trilogue's rates are divided by those of the others."""

import textwrap
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from trilogue.bench.load.driver import Shape
from trilogue.bench.output import plots
from trilogue.bench.output.report import RATIO_NOTE, Measurement, RoundRatio, figure, table_of, verdict_cell

TITLE_CHARACTERS: Final = 48


@dataclass(frozen=True, slots=True)
class ComparedSystem:
    """One system's measurements, by workload. `means` says what is durable when a caller gets its response.

    `notes` has a remark for some workloads, such as the reason why the system has not run one.
    """

    label: str
    version: str
    means: str
    measured: Mapping[str, Measurement]
    colour: str = plots.BLUE
    notes: Mapping[str, str] = field(default_factory=dict)


class Comparison:
    """`response` is what a caller waits for, such as "an ack". The system called trilogue need not be among the `systems`."""

    def __init__(self, shapes: Sequence[Shape], systems: Sequence[ComparedSystem], response: str) -> None:
        self._shapes = shapes
        self._systems = systems
        self._response = response
        self._ours = next((one.measured for one in systems if one.label == "trilogue"), {})

    def ratios(self, system: ComparedSystem) -> dict[str, RoundRatio]:
        ours = {} if system.measured is self._ours else self._ours
        return {name: ours[name].beside(one) for name, one in system.measured.items() if name in ours and one.turns}

    def ratios_json(self, system: ComparedSystem) -> dict[str, Any]:
        return {name: ratio.as_json() for name, ratio in self.ratios(system).items()}

    def presentation(self, *notes: Text) -> dict[str, Any]:
        """Return the fields of `BenchOutcome` for the tables and the plot. `notes` follow the tables."""
        panels = [*map(self._panel, self._shapes)]
        columns = [column for column in (panels[0::2], panels[1::2]) if column]
        meanings = {f"{one.label} ({one.version})": one.means for one in self._systems}
        count = len(self._systems)
        return {
            "tables": [*self._tables(), *notes],
            "panels": [*columns, plots.explanations(f"What {self._response} means", meanings)],
            "widths": (*[8] * len(columns), 7),
            "height": max(2.0 + 0.56 * count, 1.4 + len(columns[0]) * (0.75 + 0.22 * count)),
        }

    def _ratio_text(self, system: ComparedSystem, shape: Shape) -> str:
        ratio = self.ratios(system).get(shape.name)
        return "" if ratio is None else ratio.text

    def _tables(self) -> Iterator[RenderableType]:
        if len(self._systems) == 1:
            yield _table_by_role(self._systems[0].measured.values())
        for shape in self._shapes:
            remarks = dict.fromkeys(one.notes[shape.name] for one in self._systems if shape.name in one.notes)
            if len(self._systems) > 1:
                yield self._table_by_system(shape)
                yield from [Text("\n".join(remarks), "dim")] if remarks else []
            else:
                yield from (Text(f"{shape.title}: {remark}", "dim") for remark in remarks)
        meanings = table_of("", "version")
        meanings.add_column(f"{self._response} means")
        for one in self._systems:
            meanings.add_row(one.label, Text(one.version), one.means)
        yield meanings
        if any(map(self.ratios, self._systems)):
            yield Text(RATIO_NOTE, "dim")

    def _table_by_system(self, shape: Shape) -> RenderableType:
        is_failover = shape.kind == "failover"
        headings = "per s", "trilogue\n÷ this", "p50\nms", "p99\nms", "client\nµs", "servers\nµs"
        table = table_of("", *(["stall ms"] if is_failover else headings), "lost/dup\n/reord")
        table.title, table.title_justify, table.title_style = shape.title, "left", "bold"
        for system in self._systems:
            if (one := system.measured.get(shape.name)) is not None:
                costs = map(figure, (one.latency_ms.p50, one.latency_ms.p99, one.cpu_us["client"], _server_us(one)))
                cells = [figure(one.stall_ms)] if is_failover else [figure(one.per_s), self._ratio_text(system, shape), *costs]
                table.add_row(system.label, *cells, verdict_cell(one.verdict))
        return table if table.row_count else Text(shape.title, "bold")

    def _panel(self, shape: Shape) -> plots.Panel:
        is_failover = shape.kind == "failover"
        rate = "per second" + ", and trilogue ÷ this" * (len(self._systems) > 1)
        title = f"{textwrap.fill(shape.title, TITLE_CHARACTERS)}\n{'one stall in ms, lower is better' if is_failover else rate}"
        found = {one.label: one.measured.get(shape.name) for one in self._systems}
        values = {label: (one.stall_ms if is_failover else one.per_s) if one else None for label, one in found.items()}
        ratios = [self._ratio_text(one, shape) for one in self._systems]
        return plots.ranking(title, values, [one.colour for one in self._systems], ratios)


def _server_us(one: Measurement) -> float | None:
    by_role = [used for role, used in one.cpu_us.items() if role != "client"]
    return None if None in by_role or not by_role else sum(filter(None, by_role))


def _table_by_role(measurements: Collection[Measurement]) -> Table:
    roles = dict.fromkeys(role for one in measurements for role in one.cpu_s)
    table = table_of("workload", "per s", "p50\nms", "p99\nms", *(f"{role}\nµs" for role in roles), "lost/dup\n/reord")
    for one in measurements:
        figures = (one.per_s, one.latency_ms.p50, one.latency_ms.p99, *map(one.cpu_us.get, roles))
        title = f"{one.shape.title}: a stall of {figure(one.stall_ms)} ms" if one.stall_ms else one.shape.title
        table.add_row(title, *map(figure, figures), verdict_cell(one.verdict))
    return table
