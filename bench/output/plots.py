"""Plots an outcome as a self-contained PNG or SVG.

The functions here return the panels from which a scenario composes its plot. Every axis has a unit, and every plot shows the
headline, the verification result, the commit and the machine.
"""

import math
import textwrap
from collections.abc import Callable, Mapping, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Any, Final

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine
from matplotlib.patheffects import withStroke
from matplotlib.ticker import FixedFormatter, FixedLocator, FuncFormatter, MaxNLocator, NullLocator

from trilogue.actors.protocol.errors import UsageError
from trilogue.bench.load.driver import Report
from trilogue.bench.load.workload import Floats, Ints
from trilogue.bench.output.report import BenchOutcome
from trilogue.bench.output.report import figure as format_figure

INK = "#1f2733"
QUIET = "#6b7684"
GRID = "#e4e8ed"
BLUE = "#2f6fde"
AMBER = "#e09f2c"
GREEN = "#3a9d6e"
RED = "#c8453b"
FAULTS_NAMED_MAX: Final = 25
STALL_GOAL_MS: Final = 250.0
STYLE: Final[Any] = {
    "figure.facecolor": "white",
    "axes.facecolor": "white",
    "axes.edgecolor": QUIET,
    "axes.labelcolor": INK,
    "axes.titlecolor": INK,
    "axes.titlesize": 11,
    "axes.titlelocation": "left",
    "axes.titleweight": "bold",
    "axes.titlepad": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": GRID,
    "grid.linewidth": 0.8,
    "xtick.color": QUIET,
    "ytick.color": QUIET,
    "xtick.labelcolor": INK,
    "ytick.labelcolor": INK,
    "font.size": 10,
    "legend.frameon": False,
    "legend.labelcolor": INK,
    "text.color": INK,
    "svg.fonttype": "none",
}
NINES: Final = {0.0: "0", 50.0: "50", 90.0: "90", 99.0: "99", 99.9: "99.9", 99.99: "99.99", 99.999: "99.999"}

type Panel = Callable[[Axes], None]


def save(outcome: BenchOutcome, path: Path) -> None:
    """Save the outcome's panels with the headline above and the machine details below. Raises `UsageError`."""
    height = outcome.height
    with mpl.rc_context(STYLE):
        # Reserve a fixed number of inches for the header and the footer.
        top, bottom = 0.86 / height, 0.36 / height
        layout = ConstrainedLayoutEngine(rect=(0.01, bottom, 0.98, 1 - top - bottom), wspace=0.06, hspace=0.1)
        figure = Figure(figsize=(11, height), layout=layout)
        summary, _, verdict = outcome.headline.partition(" · ")
        colour = RED if outcome.failed else INK
        title = figure.text(0.018, 1 - 0.14 / height, summary, va="top", fontsize=14, weight="bold", color=colour)
        figure.text(0.018, 1 - 0.48 / height, verdict, va="top", fontsize=9.5, color=QUIET)
        columns = [panel if isinstance(panel, list) else [panel] for panel in outcome.panels]
        grid = figure.add_gridspec(1, len(columns), width_ratios=outcome.widths[: len(columns)])
        for number, column in enumerate(columns):
            cells = grid[number].subgridspec(len(column), 1)
            for axes, panel in zip(cells.subplots(squeeze=False)[:, 0], column, strict=True):
                panel(axes)
        machine = outcome.result.machine
        footer = f"trilogue bench {outcome.result.command} · {outcome.result.source} · {machine['cpu']}, "
        footer += f"{machine['cores']} cores · {machine['kernel']} · {machine['filesystem']}"
        figure.text(0.018, 0.1 / height, footer, va="bottom", fontsize=7.5, color=QUIET)
        # A long headline gets a smaller font, so that it is not cut off.
        title.set_fontsize(14 / max(1, title.get_window_extent().width / (0.94 * figure.bbox.width)))
        try:
            figure.savefig(path, dpi=160)
        except OSError as error:
            raise UsageError(f"{path} cannot be written: {error.strerror}") from None


def _legend(axes: Axes) -> None:
    axes.legend(
        ncols=3, loc="lower right", bbox_to_anchor=(1, 1), borderaxespad=0.3, handlelength=1.4, columnspacing=1.4, fontsize=9
    )


# ------------------------------------------------------------------ latencies


def percentiles(waits_ns: Mapping[str, Ints]) -> Panel:
    """Plot latencies by percentile, with 90, 99, 99.9 … equally spaced on the axis. The hardware baseline is grey."""
    colours = iter((BLUE, AMBER, GREEN))
    curves = [
        (name, *_curve(waits), QUIET if name.startswith("floor") else next(colours))
        for name, waits in waits_ns.items()
        if len(waits)
    ]

    def draw(axes: Axes) -> None:
        for name, shares, milliseconds, colour in curves:
            axes.plot(shares, milliseconds, color=colour, linewidth=2, label=name)
        axes.set(xscale="log", yscale="log", title="Latency by percentile", xlabel="percentile", ylabel="milliseconds")
        longest = max((shares[-1] for _, shares, _, _ in curves), default=1.0)
        ticks = {100 / (100 - at): label for at, label in NINES.items() if 100 / (100 - at) <= longest}
        axes.xaxis.set_major_locator(FixedLocator(list(ticks)))
        axes.xaxis.set_major_formatter(FixedFormatter(list(ticks.values())))
        axes.xaxis.set_minor_locator(NullLocator())
        axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
        axes.yaxis.set_minor_formatter(FuncFormatter(lambda value, _: f"{value:g}" if f"{value:.0e}"[0] in "25" else ""))
        # The axis must include at least one tick; ticks are at 1, 2 and 5 times a power of ten.
        values = [value for _, _, milliseconds, _ in curves for value in (milliseconds[0], milliseconds[-1])] or [1.0]
        axes.set_ylim(min(values) / 1.6, max(values) * 1.6)
        if len(curves) > 1:
            _legend(axes)

    return draw


def _curve(waits_ns: Ints) -> tuple[Floats, Floats]:
    """Return log-spaced values of 1 / (1 - quantile), and the latency in ms at each."""
    ordered = np.sort(waits_ns) / 1e6
    shares = 2 ** np.arange(0, math.log2(len(ordered)) + 1e-9, 1 / 8)
    return shares, ordered[np.minimum(len(ordered) - 1, (len(ordered) * (1 - 1 / shares)).astype(int))]


# ------------------------------------------------------------------ rates, bars


def over_time(report: Report) -> Panel:

    def draw(axes: Axes) -> None:
        steps = min(40, max(1, len(report.acked_ns) // 20))
        unit, label = (1000, "thousand messages/s") if report.per_s >= 10_000 else (1, "messages/s")
        rates = report.rates_of_parts(steps) / unit
        seconds, mean = (np.arange(steps) + 0.5) * report.seconds / steps, report.per_s / unit
        axes.fill_between(seconds, rates, color=BLUE, alpha=0.15, linewidth=0)
        axes.plot(seconds, rates, color=BLUE, linewidth=1.6, label="acks")
        mean_label = f"mean {mean:,.0f}" if mean >= 100 else f"mean {mean:.3g}"
        axes.axhline(mean, color=AMBER, linewidth=1.6, linestyle=(0, (4, 3)), label=mean_label)
        axes.set(title="Acks over time", xlabel="seconds since the first send", ylabel=label)
        axes.set_ylim(0, max(*rates, mean) * 1.1)
        axes.set_xlim(0, report.seconds)
        axes.xaxis.set_major_locator(MaxNLocator(5))
        _legend(axes)

    return draw


def ranking(
    title: str, values: Mapping[str, float | None], colours: Sequence[str] = (BLUE,), ratios: Sequence[str] = ()
) -> Panel:
    """Draw labelled horizontal bars that fill the panel. The title carries the unit. None is shown as "n/a".

    `ratios` has a text to follow each bar's value.
    """

    def draw(axes: Axes) -> None:
        drawn = axes.barh(list(values), [value or 0 for value in values.values()], color=list(colours), height=0.7)
        labels = ["n/a" if value is None else format_figure(value) for value in values.values()]
        labels = [f"{label}   {ratio}".strip() for label, ratio in zip_longest(labels, ratios, fillvalue="")]
        axes.bar_label(drawn, labels, padding=4, fontsize=8, color=INK)
        axes.invert_yaxis()
        axes.tick_params(axis="y", labelsize=8, length=0)
        axes.grid(visible=False)
        axes.spines["bottom"].set_visible(False)
        axes.set_title(title, fontsize=9.5)
        lengths = [0.0, 1e-9, *filter(None, values.values())]
        axes.set(xticks=[], xlim=(1.25 * min(lengths), (2.4 if any(ratios) else 1.25) * max(lengths)))

    return draw


def explanations(title: str, texts: Mapping[str, str]) -> Panel:
    """List each text below its bold heading."""

    def draw(axes: Axes) -> None:
        axes.set_axis_off()
        axes.set_title(title, fontsize=9.5)
        style: dict[str, Any] = {"xycoords": "axes fraction", "textcoords": "offset points", "va": "top", "fontsize": 8}
        for row, (heading, text) in enumerate(texts.items()):
            axes.annotate(heading, (0, 1), (0, -4 - 40 * row), weight="bold", **style)
            axes.annotate(textwrap.fill(text, 52), (0, 1), (0, -16 - 40 * row), **style)

    return draw


def rate_by_machines(title: str, axis: str, rates: Mapping[int, Sequence[float]], control: float | None = None) -> Panel:
    """Plot the median and the range of the rates on each number of machines, and the line of proportional growth.

    `control` is the total rate of separate small systems, on the largest number of machines.
    """
    counts = [*rates]
    low, middle, high = np.array([np.percentile(runs, (0, 50, 100)) for runs in rates.values()]).T
    ideal = middle[0] * counts[-1] / counts[0]

    def draw(axes: Axes) -> None:
        axes.plot([0, counts[-1]], [0, ideal], color=QUIET, linestyle="--", linewidth=1.2, label="ideal")
        rounds = len(rates[counts[0]])
        label = f"median and range of {rounds} rounds" if rounds > 1 else "one round"
        axes.errorbar(counts, middle, (middle - low, high - middle), color=BLUE, marker="o", ms=4, capsize=4, label=label)
        if control is not None:
            axes.plot(counts[-1], control, "D", color=AMBER, ms=6, label=f"{counts[-1] // counts[0]} separate systems")
        axes.fill_between(counts, low, high, color=BLUE, alpha=0.12, linewidth=0)
        halo = [withStroke(linewidth=3, foreground="white")]
        for count, rate in zip(counts, middle, strict=True):
            axes.annotate(format_figure(rate), (count, rate), (7, -11), textcoords="offset points", size=8.5, path_effects=halo)
        axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.0f}"))
        axes.set(xticks=counts, xlabel=axis, xlim=(0, 1.25 * counts[-1]), ylim=(0, 1.25 * max(ideal, control or 0, *high)))
        axes.set_title(f"{title.capitalize()} per second")
        axes.legend(loc="upper left", fontsize=8.5)

    return draw


# ------------------------------------------------------------------ faults


def strips(
    noun: str, acks: Sequence[Sequence[float]], step_ms: float, before_ms: float, offered_per_s: int, stalls_ms: Sequence[float]
) -> Panel:
    """Draw a heat map of the acks over time, with one row per fault. Each row starts `before_ms` before its fault.

    White means no acks, darker means more, and grey (NaN) marks the time after the next fault.
    """
    faults = range(1, len(stalls_ms) + 1)
    colours = LinearSegmentedColormap.from_list("acks", ["white", BLUE, INK]).with_extremes(bad=GRID)

    def draw(axes: Axes) -> None:
        upto_ms = len(acks[0]) * step_ms - before_ms
        axes.imshow(
            np.array(acks),
            cmap=colours,
            vmin=0,
            vmax=2 * offered_per_s * step_ms / 1000,
            aspect="auto",
            interpolation="nearest",
            extent=(-before_ms, upto_ms, len(acks) + 0.5, 0.5),
        )
        axes.hlines([k + 0.5 for k in faults[:-1]], -before_ms, upto_ms, color="white", linewidth=1.2)
        axes.axvline(0, color=RED, linewidth=1.6)
        axes.axvline(STALL_GOAL_MS, color=QUIET, linewidth=1.2, linestyle=(0, (1, 2)))
        axes.plot(stalls_ms, faults, "|", color=AMBER, markersize=0.9 * _row_points(axes, len(faults)), markeredgewidth=2)
        axes.set(title=f"Acks around each {noun}, by {step_ms:g} ms", ylabel=noun)
        axes.set_xlabel(f"ms since the {noun}; amber: first ack of a later message; dotted: {STALL_GOAL_MS:g} ms")
        axes.yaxis.set_major_locator(FixedLocator(list(faults[:: -(-len(faults) // FAULTS_NAMED_MAX)])))
        axes.grid(visible=False)
        axes.spines["left"].set_visible(False)
        axes.tick_params(axis="y", length=0)

    return draw


def stalls(noun: str, stalls_ms: Sequence[float]) -> Panel:
    faults = range(1, len(stalls_ms) + 1)

    def draw(axes: Axes) -> None:
        points = _row_points(axes, len(faults))
        middle, longest = sorted(stalls_ms)[len(stalls_ms) // 2], max(stalls_ms)
        for at, name, colour, dashes in (
            (STALL_GOAL_MS, f"{STALL_GOAL_MS:g} ms", QUIET, (0, (1, 2))),
            (middle, f"p50 {middle:,.0f}", BLUE, (0, (4, 3))),
            (longest, f"longest {longest:,.0f}", RED, (0, (4, 3))),
        ):
            axes.axvline(at, color=colour, linewidth=1.6, linestyle=dashes, label=name)
        axes.hlines(faults, 0, stalls_ms, color=GRID, linewidth=min(6.0, points / 3))
        axes.plot(stalls_ms, faults, "o", color=BLUE, markersize=min(7.0, points * 0.7), zorder=3)
        axes.set(title="Stalls", xlabel=f"ms from the {noun} to the first ack of a later message")
        axes.set_xlim(0, max(longest, STALL_GOAL_MS) * 1.08)
        axes.set_ylim(len(faults) + 0.5, 0.5)
        axes.tick_params(axis="y", labelleft=False, length=0)
        axes.grid(visible=False, axis="y")
        _legend(axes)

    return draw


def _row_points(axes: Axes, rows: int) -> float:
    return (axes.get_figure(root=True).get_figheight() - 2.2) * 72 / rows  # type: ignore[union-attr]
