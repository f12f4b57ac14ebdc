"""Benchmark output: a headline, a table and a plot for people, and a JSON object with stable keys for programs.

Every rate is printed with the verification result of the same benchmark run. Any anomalies are printed first.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console, RenderableType
from rich.progress import BarColumn, MofNCompleteColumn, SpinnerColumn, TaskID, TextColumn, TimeElapsedColumn
from rich.progress import Progress as Bars
from rich.table import Table
from rich.text import Text

from trilogue.actors.printable import printable_text
from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.workload import Ints
from trilogue.cli.console import OutputConsole, progress_lines

CPU_ROLES = ("client", "session", "store")
FLOOR = "the floor (bare sockets and synced files)"  # What the headlines compare with.
Row = tuple[str, str | Text, str]  # name, value, explanation


@dataclass(frozen=True, slots=True)
class Latency:
    """The 50th, 99th and 99.9th percentiles and the maximum, in ms. All are 0 if nothing was timed."""

    p50: float = 0.0
    p99: float = 0.0
    p999: float = 0.0
    max: float = 0.0

    @classmethod
    def of(cls, waits_ns: Ints) -> Latency:
        """Compute the percentiles without interpolation, by rounding up to the next observed latency."""
        if not len(waits_ns):
            return cls()
        return cls(*(round(float(ns) / 1e6, 4) for ns in np.percentile(waits_ns, (50, 99, 99.9, 100), method="higher")))

    def row(self, name: str, note: str = "") -> Row:
        """Return the percentiles as a row of a result's table."""
        rest = f"p99 {self.p99:.2f}, p99.9 {self.p999:.2f}, longest {self.max:.2f}"
        return name, f"{self.p50:.2f} ms p50", f"{rest}; {note}" if note else rest


def spread(values: Sequence[float]) -> dict[str, float]:
    """Return the median (the higher middle value for an even count) and the maximum."""
    return {"p50": sorted(values)[len(values) // 2], "max": max(values)}


@dataclass(frozen=True, slots=True)
class CpuUs:
    """User plus system CPU time per message, in µs, summed over each role's processes, or None if unknown."""

    client: float | None
    session: float | None
    store: float | None

    @property
    def total(self) -> float | None:
        """The sum over all roles, or None if any is unknown."""
        parts = (self.client, self.session, self.store)
        return None if None in parts else sum(part for part in parts if part is not None)


@dataclass(frozen=True, slots=True)
class BaselineFigures:
    """The figures of the hardware baseline that was measured together with the benchmark.

    `spread` is the ratio of its rates before and after the benchmark, the higher one first.
    """

    latency_ms_p50: float
    messages_per_s: float
    spread: float = 1.0


@dataclass(frozen=True, slots=True)
class BenchResult:
    """The result that `--json` writes.

    `seconds` is the time from the first send to the last ack. `own` has the JSON fields that only this benchmark reports.
    """

    command: str
    commit: str
    machine: Mapping[str, Any]
    settings: Mapping[str, Any]
    messages: int
    seconds: float
    messages_per_s: float
    latency_ms: Latency
    lost: int
    duplicated: int
    reordered: int
    cpu_us_per_message: CpuUs
    floor: BaselineFigures
    rows: Sequence[BenchResult] = ()
    own: Mapping[str, Any] = field(default_factory=dict)

    def as_json(self) -> dict[str, Any]:
        """Return the result as a JSON object. The benchmark-specific fields (`own`) come last, at the top level."""
        values = {one.name: _plain(getattr(self, one.name)) for one in fields(self) if one.name not in ("rows", "own")}
        rows = [{key: value for key, value in row.as_json().items() if key != "rows"} for row in self.rows]
        return {**values, "rows": rows, **_plain(self.own)}

    @property
    def baseline_ratio(self) -> float:
        """The rate as a fraction of the baseline rate."""
        return self.messages_per_s / self.floor.messages_per_s

    @property
    def source(self) -> str:
        """The measured code: a commit, or an installed version."""
        return self.commit if self.commit.startswith("trilogue ") else f"commit {self.commit}"

    @property
    def rate_summary(self) -> str:
        """The headline of a load that was sent at the maximum rate."""
        return f"{self.messages_per_s:,.0f} messages/s, {self.baseline_ratio:.2f} × {FLOOR}"


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _plain(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(one) for one in value]
    return asdict(value) if hasattr(value, "__dataclass_fields__") else value


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchOutcome:
    """A result and its human-readable presentation.

    `summary` is the headline, and `read` describes what was verified. `rows` are printed before the standard rows. If `tables`
    are given, they are printed instead of any rows. `span` describes the interval over which the rate was measured. `also`
    counts anomalies other than lost, duplicated and reordered messages. `panels` are plotted from left to right, and a nested
    list is stacked vertically. `warnings` follow the figures. `spread` is the rate of the run's fastest part, divided by
    that of its slowest.
    """

    result: BenchResult
    summary: str
    read: str = ""
    rows: Sequence[Row] = ()
    span: str = "first send to last ack"
    roles: Mapping[str, str] = field(default_factory=lambda: {role: role for role in CPU_ROLES})
    also: Mapping[str, int] = field(default_factory=dict)
    examples: Sequence[str] = ()
    tables: Sequence[RenderableType] = ()
    panels: Sequence[Any] = ()
    widths: Sequence[int] = (3, 2)
    height: float = 4.6
    warnings: Sequence[str] = ()
    spread: float = 1.0
    has_own_latency: bool = False  # whether `rows` replace the standard row for the latency

    @property
    def failed(self) -> bool:
        """Whether verification found an anomaly, which invalidates all figures of this result."""
        return any((self.result.lost, self.result.duplicated, self.result.reordered, *self.also.values()))

    @property
    def headline(self) -> str:
        """The main figure and the verification result on one line, separated by " · "."""
        result = self.result
        found = {"lost": result.lost, "duplicated": result.duplicated, "reordered": result.reordered, **self.also}
        verdict = ", ".join(f"{name} {count}" for name, count in found.items())
        if self.failed:
            return f"FAILED: {verdict} · of {counted(result.messages, 'message')}. No figure of this run counts."
        return f"{self.summary} · {self.read}: {verdict}" if self.read else self.summary


def write_json(result: BenchResult, path: Path) -> None:
    """Write the result as one JSON object. Raises `UsageError` if the file cannot be written."""
    try:
        path.write_text(json.dumps(result.as_json(), indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {error.strerror}") from None


def show(outcome: BenchOutcome, console: Console) -> None:
    """Print the outcome."""
    result = outcome.result
    console.print(Text(outcome.headline, "bold red" if outcome.failed else "bold green"), soft_wrap=True)
    for example in outcome.examples:
        console.print(Text(f"  {example}", style="red"), soft_wrap=True)
    console.print()
    for table in outcome.tables:
        console.print(table)
        console.print()
    if not outcome.tables:
        console.print(_single_run_table(outcome))
    for warning in outcome.warnings:
        console.print(Text(printable_text(warning), "yellow"), soft_wrap=True)
    names = (name.replace("_per_s", "/s").replace("_", " ") for name in result.settings)
    values = (", ".join(value) if isinstance(value, list) else value for value in result.settings.values())
    settings = " · ".join(f"{name} {value}" for name, value in zip(names, values, strict=True))
    machine = "{cpu} · {cores} cores · {memory_gib} GiB · {kernel} · Python {python} · {filesystem}".format_map(result.machine)
    for line in (settings, machine, result.source):
        console.print(Text(line, style="dim"), soft_wrap=True)


def _single_run_table(outcome: BenchOutcome) -> Table:
    table = Table(show_header=False, box=None, pad_edge=False, padding=(0, 3, 0, 0))
    for row in outcome.rows:
        table.add_row(*row)
    result = outcome.result
    latency = outcome.result.latency_ms
    cpu = outcome.result.cpu_us_per_message
    seconds = f"{result.seconds:.2f} s" if result.seconds >= 1 else f"{result.seconds * 1000:.3g} ms"
    table.add_row("rate", f"{result.messages_per_s:,.0f} messages/s", f"{result.messages:,} in {seconds}, {outcome.span}")
    if latency.max and not outcome.has_own_latency:
        table.add_row(*latency.row("latency"))
    if result.command != "floor":
        floor = result.floor
        measured = f"{floor.latency_ms_p50:.3f} ms p50; bare sockets and synced files, in this run"
        table.add_row("floor", f"{floor.messages_per_s:,.0f} messages/s", measured)
        shares = [f"{name} {microseconds(getattr(cpu, role))}" for role, name in outcome.roles.items()]
        total = microseconds(cpu.total)
        table.add_row("processor", total if cpu.total is None else f"{total} per message", ", ".join(shares))
    return table


def partitions_table(rows: Sequence[BenchResult], ratios: Sequence[str]) -> Table:
    """Return a table of the results by partition count. `ratios` compare their CPU times with that of the first."""
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0))
    for heading in (
        "parti-\ntions",
        "per s",
        "×\nfloor",
        "client",
        "session",
        "store",
        "sum\nµs",
        "÷ first",
        "lost/dup\n/reord",
    ):
        table.add_column(heading, justify="right", no_wrap=True)
    for row, ratio in zip(rows, ratios, strict=True):
        cpu = row.cpu_us_per_message
        table.add_row(
            str(row.own["partitions"]),
            f"{row.messages_per_s:,.0f}",
            f"{row.baseline_ratio:.2f}",
            *("–" if used is None else f"{used:.2f}" for used in (cpu.client, cpu.session, cpu.store, cpu.total)),
            ratio,
            verdict_cell(row),
        )
    return table


def table_of(label: str, *headings: str) -> Table:
    """Return an empty table with a column of labels, and columns of figures."""
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0))
    table.add_column(label)
    for heading in headings:
        table.add_column(heading, justify="right", no_wrap=True)
    return table


def figure(value: float | None) -> str:
    """Format a number, with at least three significant digits if it is 1 or more. None is shown as a dash."""
    return "–" if value is None else f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def verdict_cell(verdict: Anomalies | BenchResult) -> Text:
    """Format the counts of lost, duplicated and reordered messages."""
    found = f"{verdict.lost}/{verdict.duplicated}/{verdict.reordered}"
    return Text(found, "green" if found == "0/0/0" else "bold red")


def microseconds(used: float | None) -> str:
    """Format a CPU time given in µs. None is shown as "not known", never as 0."""
    return "not known" if used is None else f"{used:.2f} µs" if used < 100 else f"{used:.0f} µs"


class Progress:
    """A one-line progress bar on stderr, or `progress_lines` without a terminal. Use it as a context manager."""

    def __init__(self) -> None:
        console = OutputConsole(stderr=True)
        columns = SpinnerColumn(), TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn()
        self._bars = Bars(*columns, console=console, transient=True, disable=not console.is_terminal)
        self._task: TaskID | None = None
        self._showing = ExitStack()
        self.about = ""  # prefix of each phase name
        self.now = self._line = "starting"

    def phase(self, name: str, done: int = 0, total: int = 0) -> None:
        """Show phase `name` at `done` of `total` steps. A `total` of 0 means unknown."""
        if self.about + name != self.now or self._task is None:
            self.now = self.about + name
            if self._task is not None:
                self._bars.remove_task(self._task)
            self._task = self._bars.add_task(self.now, total=total or None)
        self._bars.update(self._task, completed=done, total=total or None)
        self._line = f"{self.now}: {done:,} of {total:,}" if total else self.now

    def __enter__(self) -> Progress:
        self._showing.enter_context(self._bars)
        self._showing.enter_context(progress_lines(lambda: self._line))
        return self

    def __exit__(self, *_: object) -> None:
        self._showing.close()
