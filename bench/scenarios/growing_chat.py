"""The results of the workload `growing-chat` of `trilogue bench calls`, and their presentation."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from rich.table import Table

from trilogue.bench.load.chats import ChatSample
from trilogue.bench.load.driver import Report, Shape
from trilogue.bench.output import plots
from trilogue.bench.output.report import Latency, figure, spread, table_of, verdict_cell

GROWING_CHAT: Final = Shape("growing-chat", "a growing chat", "call", 1, 1)


@dataclass(frozen=True, slots=True)
class ChatResults:
    """One system's figures for an almost empty chat, and for one that was filled with `turns`."""

    turns: int
    sample: ChatSample

    @property
    def empty_ms(self) -> Latency:
        """The latency of a call to an almost empty chat."""
        return Latency.of(np.array(self.sample.empty_ns))

    @property
    def grown_ms(self) -> Latency:
        """The latency of a call to the filled chat."""
        return Latency.of(np.array(self.sample.grown_ns))

    @property
    def p50_ratio(self) -> float:
        """The filled chat's p50, divided by an empty chat's."""
        return round(self.grown_ms.p50 / self.empty_ms.p50, 3)

    @property
    def load_ms(self) -> dict[str, float] | None:
        """The median and the longest time from a new worker being ready to its first result. None if nothing is loaded."""
        return spread([round(ns / 1e6, 1) for ns in self.sample.loads_ns]) if self.sample.loads_ns else None

    @property
    def load_ratio(self) -> float | None:
        """The median load time, divided by an empty chat's p50."""
        return None if self.load_ms is None else round(self.load_ms["p50"] / self.empty_ms.p50, 1)

    @property
    def summary(self) -> str:
        """The headline."""
        return f"at {self.turns:,} turns, a call takes {self.p50_ratio:.2f} × as long as on an empty chat"

    def as_report(self) -> Report:
        """Return the timed calls to both chats as one closed loop."""
        waits_ns = self.sample.empty_ns + self.sample.grown_ns
        return Report.of_waits(
            waits_ns, messages=len(waits_ns), seconds=sum(waits_ns) / 1e9, cpu_s={}, verdict=self.sample.verdict
        )

    def as_json(self) -> dict[str, Any]:
        """Return the results as `--json` writes them."""
        return {
            "turns": self.turns,
            "calls_each": len(self.sample.grown_ns),
            "empty_latency_ms": self.empty_ms,
            "grown_latency_ms": self.grown_ms,
            "grown_p50_over_empty_p50": self.p50_ratio,
            "load_ms": self.load_ms,
            "load_over_empty_p50": self.load_ratio,
        }


def chat_table(systems: Mapping[str, ChatResults]) -> Table:
    """Return a table with a row for each system."""
    latencies = (f"{chat}\n{percentile} ms" for chat in ("empty", "grown") for percentile in ("p50", "p99"))
    table = table_of("growing chat", *latencies, "p50\nratio", "load\nms", "load ÷\np50", "lost/dup\n/reord")
    for system, one in systems.items():
        empty, grown, load_ms = one.empty_ms, one.grown_ms, one.load_ms["p50"] if one.load_ms else None
        figures = (empty.p50, empty.p99, grown.p50, grown.p99, one.p50_ratio, load_ms, one.load_ratio)
        table.add_row(system, *map(figure, figures), verdict_cell(one.sample.verdict))
    return table


def chat_panel(systems: Mapping[str, ChatResults]) -> Any:
    """Return a plot of each system's p50 on both chats."""
    bars = {f"empty:\n{system}": one.empty_ms.p50 for system, one in systems.items()}
    bars |= {f"{one.turns:,} turns:\n{system}": one.grown_ms.p50 for system, one in systems.items()}
    return plots.ranking("A growing chat: p50 in ms", bars, (plots.BLUE, plots.QUIET)[: len(systems)])
