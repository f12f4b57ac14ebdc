"""The README's workloads, each beside the fastest comparable peer, and their picture."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib as mpl
from matplotlib.figure import Figure

from trilogue.bench.output.plots import BLUE, QUIET, RED, STYLE
from trilogue.bench.output.ratios import RoundRatio

Json = Mapping[str, Any]
NAMES = {"nats": "NATS", "kafka": "Kafka", "redis": "Redis"}
WORKLOADS = {
    ("peers", "lone"): "Sends, 1 caller",
    ("peers", "callers"): "Sends, 64 callers",
    ("peers", "pipelined"): "Sends, one pipelining client",
    ("peers", "bulk"): "Sends, one client in bulk",
    ("peers", "history"): "Sends with a read of the last 20, 64 callers",
    ("calls", "callers"): "Calls of a counter, 64 callers",
    ("calls", "five-steps"): "Calls with five steps, 64 callers",
    ("calls", "lone-steps"): "Steps in a row, 1 caller",
    ("calls", "fan-out"): "Child calls, 1,000 at once",
}
TRAFFIC = {
    ("traffic", "chat"): "Writing a chat with many senders",
    ("traffic", "orders"): "Writing order events with a header",
    ("traffic", "read-chat"): "Reading the chat",
    ("traffic", "read-orders"): "Reading the order events",
    ("traffic", "read-bulk"): "Reading 64 long sessions",
}


class Headline(NamedTuple):
    """`ratio` is trilogue's rate divided by that of `peer`, whose ack means `ack`."""

    title: str
    per_s: float
    peer: str
    ack: str
    ratio: RoundRatio


def headlines(results: Any, titles: Mapping[tuple[str, str], str] = WORKLOADS) -> Iterator[Headline]:
    """Yield each workload that a comparable peer has run. That is one which syncs before its ack."""
    for (run, workload), title in titles.items():
        ours, *others = results[run]["systems"]
        peers = [one for one in others if one.get("configuration") != "default" and workload in one["trilogue_ratios"]]
        if peers:
            fastest = min(peers, key=lambda one: one["trilogue_ratios"][workload]["median"])
            per_s = next(one["operations_per_s"] for one in ours["workloads"] if one["workload"] == workload)
            name, ack = NAMES.get(fastest["system"], fastest["system"]), fastest.get("ack_means") or fastest["result_means"]
            yield Headline(title, per_s, name, ack, ratio_in(fastest["trilogue_ratios"][workload]))


def draw(results: Any, picture: Path) -> None:
    """Draw each ratio with its range, on a logarithmic axis."""
    rows = [*headlines(results)]
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(9, 1.1 + 0.36 * len(rows)), layout="constrained")
        axes = figure.subplots()
        for place, row in enumerate(rows):
            ratio = row.ratio
            colour = QUIET if ratio.is_tie else BLUE if ratio.median > 1 else RED
            axes.plot([ratio.low, ratio.high], [place, place], color=colour, linewidth=6, alpha=0.3, solid_capstyle="butt")
            axes.plot(ratio.median, place, "o", color=colour)
            text = f"a tie with {row.peer}" if ratio.is_tie else f"{ratio.median:.2g} × {row.peer}"
            axes.annotate(text, (ratio.high, place), (8, 0), textcoords="offset points", va="center", color=colour)
        axes.axvline(1, color=QUIET, linewidth=1)
        axes.set_xscale("log", base=2)
        axes.xaxis.set_major_formatter("{x:g}")
        axes.set_yticks(range(len(rows)), [row.title for row in rows])
        axes.set_xlim(min([0.5, *(row.ratio.low for row in rows)]) / 1.2, 2.6 * max([1, *(row.ratio.high for row in rows)]))
        axes.set(ylim=(len(rows) - 0.4, -0.6), xlabel="The median and the range of the rounds. Left of 1, trilogue is slower.")
        axes.grid(visible=False, axis="y")
        axes.set_title("trilogue's rate ÷ that of the fastest peer that syncs")
        figure.savefig(picture, dpi=130)


def ratio_in(value: Json) -> RoundRatio:
    """Read the result of `RoundRatio.as_json`."""
    return RoundRatio(value["median"], value["min"], value["max"])
