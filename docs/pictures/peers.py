"""Draws peers.png for `make figures`: `python docs/pictures/peers.py PEERS.json CALLS.json PICTURE.png`."""

import json
import sys
from pathlib import Path
from textwrap import fill

import matplotlib as mpl
from matplotlib.figure import Figure

from trilogue.bench.output.plots import BLUE, QUIET, RED, STYLE
from trilogue.bench.output.report import figure as rounded

NAMES = {"nats": "NATS", "kafka": "Kafka", "redis": "Redis"}
SENDS = (("lone", "1 caller"), ("callers", "64 callers"), ("pipelined", "One pipelining client"))
CALLS = (("lone", "1 caller"), ("callers", "64 callers"), ("new-actors", "256 callers, new actors"))


def draw_row(row, systems, workloads, unit):
    """Draw one panel for each workload. The first system is trilogue, and each other bar has trilogue's ratio to it."""
    for axes, (workload, title) in zip(row, workloads, strict=True):
        rates = [next(one["operations_per_s"] for one in it["workloads"] if one["workload"] == workload) for it in systems]
        axes.barh(range(len(rates)), rates, color=[BLUE, *["#b4bcc6"] * len(rates)], height=0.6)
        for place, rate in enumerate(rates):
            text = rounded(rate) + (f"   {rates[0] / rate:.2g} ×" if place else "")
            colour = RED if rate > rates[0] else None
            axes.annotate(text, (rate, place), (4, 0), textcoords="offset points", va="center", fontsize=9, color=colour)
        axes.set(xticks=[], yticks=[], xlim=(0, 1.7 * max(rates)), ylim=(len(rates) - 0.5, -0.5))
        axes.set_title(f"{title}\n{unit} per second", fontsize=10)
        axes.spines["bottom"].set_visible(False)
    for place, system in enumerate(systems):
        name = NAMES.get(system["system"], system["system"])
        name += f", {system['configuration']}" if place and "configuration" in system else ""
        meaning = system.get("ack_means") or system["result_means"]
        where = {"xy": (0, place), "textcoords": "offset points", "ha": "right"}
        row[0].annotate(name, xytext=(-6, 4), fontsize=9.5, weight="bold", **where)
        row[0].annotate(fill(meaning, 48), xytext=(-6, 1), va="top", fontsize=8, color=QUIET, **where)
    row[0].annotate(
        "What an ack means" if unit == "messages" else "What a result means",
        (0, 1),
        (-6, 10),
        xycoords="axes fraction",
        textcoords="offset points",
        ha="right",
        color=QUIET,
    )


def main():
    *inputs, picture = sys.argv[1:]
    results = [json.loads(Path(name).read_text()) for name in inputs]
    sends, calls = (result["systems"] for result in results)
    cores = results[0]["machine"]["cores"]
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(11, 6.6))
        spacing = {"left": 0.28, "right": 0.99, "top": 0.91, "bottom": 0.06, "hspace": 0.35, "wspace": 0.06}
        rows = figure.subplots(2, 3, height_ratios=(len(sends), len(calls)), gridspec_kw=spacing)
        draw_row(rows[0], sends, SENDS, "messages")
        draw_row(rows[1], calls, CALLS, "actor calls")
        note = f"× is trilogue's rate divided by the other's; red is where trilogue loses. All processes share {cores} cores."
        figure.text(0.99, 0.015, note, ha="right", fontsize=8.5, color=QUIET)
        figure.savefig(picture, dpi=130)


if __name__ == "__main__":
    main()
