"""The one report of all benchmarks: a headline, tables and a plot for people, and a JSON object with stable keys for programs.

The runner returns a `MeasuredRun`. A benchmark adds its own figures to make a `BenchResult`, and says how to show them in a
`BenchOutcome`. Every rate is printed with the verification result of the same run, and any anomalies are printed first.
"""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from statistics import median
from typing import Any, Final

import numpy as np
from rich.console import Console, RenderableType
from rich.progress import BarColumn, MofNCompleteColumn, SpinnerColumn, TaskID, TextColumn, TimeElapsedColumn
from rich.progress import Progress as Bars
from rich.table import Table
from rich.text import Text

from trilogue.actors.printable import printable_text
from trilogue.actors.protocol.errors import UsageError, counted
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import Report, Shape
from trilogue.bench.load.machine import SPAN_S_MIN, commit, us_each
from trilogue.bench.load.workload import Ints
from trilogue.cli.console import OutputConsole, progress_lines
from trilogue.cluster.health.kinds import HealthProblem

CPU_ROLES = ("client", "session", "store")
FLOOR = "the floor (bare sockets and synced files)"  # What the headlines compare with.
type Row = tuple[str, str | Text, str]  # name, value, explanation


@dataclass(frozen=True, slots=True)
class Latency:
    """The 50th, 99th and 99.9th percentiles and the maximum, in ms. All are 0 if nothing was timed."""

    p50: float = 0.0
    p99: float = 0.0
    p999: float = 0.0
    max: float = 0.0

    @classmethod
    def of(cls, waits_ns: Ints) -> Latency:
        if not len(waits_ns):
            return cls()
        return cls(*(round(float(ns) / 1e6, 4) for ns in np.percentile(waits_ns, (50, 99, 99.9, 100), method="higher")))

    def row(self, name: str, note: str = "") -> Row:
        rest = f"p99 {self.p99:.2f}, p99.9 {self.p999:.2f}, longest {self.max:.2f}"
        return name, f"{self.p50:.2f} ms p50", f"{rest}; {note}" if note else rest


def spread(values: Sequence[float]) -> dict[str, float]:
    return {"p50": sorted(values)[len(values) // 2], "max": max(values)}


@dataclass(frozen=True, slots=True)
class CpuUs:
    """User plus system CPU time per message, in µs, summed over each role's processes, or None if unknown."""

    client: float | None
    session: float | None
    store: float | None

    @property
    def total(self) -> float | None:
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
        values = {one.name: getattr(self, one.name) for one in fields(self) if one.name != "own"}
        rows = [{key: value for key, value in row.as_json().items() if key != "rows"} for row in self.rows]
        return {**values, "rows": rows, **self.own}

    @property
    def baseline_ratio(self) -> float:
        return self.messages_per_s / self.floor.messages_per_s

    @property
    def source(self) -> str:
        return self.commit if self.commit.startswith("trilogue ") else f"commit {self.commit}"

    @property
    def rate_summary(self) -> str:
        return f"{self.messages_per_s:,.0f} messages/s, {self.baseline_ratio:.2f} × {FLOOR}"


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
    steadiness: Steadiness | None = None  # of a comparison in rounds
    has_own_latency: bool = False  # whether `rows` replace the standard row for the latency

    @property
    def failed(self) -> bool:
        """Whether verification found an anomaly, which invalidates all figures of this result."""
        return any((self.result.lost, self.result.duplicated, self.result.reordered, *self.also.values()))

    @property
    def headline(self) -> str:
        result = self.result
        found = {"lost": result.lost, "duplicated": result.duplicated, "reordered": result.reordered, **self.also}
        verdict = ", ".join(f"{name} {count}" for name, count in found.items())
        if self.failed:
            return f"FAILED: {verdict} · of {counted(result.messages, 'message')}. No figure of this run counts."
        return f"{self.summary} · {self.read}: {verdict}" if self.read else self.summary


def write_json(result: BenchResult, path: Path) -> None:
    """Write the result as one JSON object. Raises `UsageError` if the file cannot be written."""
    try:
        path.write_text(json.dumps(result.as_json(), indent=2, ensure_ascii=False, default=asdict) + "\n", encoding="utf-8")
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {error.strerror}") from None


def show(outcome: BenchOutcome, console: Console) -> None:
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
    latency = result.latency_ms
    cpu = result.cpu_us_per_message
    seconds = f"{result.seconds:.2f} s" if result.seconds >= 1 else f"{result.seconds * 1000:.3g} ms"
    table.add_row("rate", f"{result.messages_per_s:,.0f} messages/s", f"{result.messages:,} in {seconds}, {outcome.span}")
    if latency.max and not outcome.has_own_latency:
        table.add_row(*latency.row("latency"))
    measured = f"{result.floor.latency_ms_p50:.3f} ms p50; bare sockets and synced files, in this run"
    table.add_row("floor", f"{result.floor.messages_per_s:,.0f} messages/s", measured)
    shares = [f"{name} {_microseconds(getattr(cpu, role))}" for role, name in outcome.roles.items()]
    total = _microseconds(cpu.total)
    table.add_row("processor", total if cpu.total is None else f"{total} per message", ", ".join(shares))
    return table


def table_of(label: str, *headings: str) -> Table:
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0))
    table.add_column(label)
    for heading in headings:
        table.add_column(heading, justify="right", no_wrap=True)
    return table


def figure(value: float | None) -> str:
    """Format a number, with at least three significant digits if it is 1 or more. None is shown as a dash."""
    return "–" if value is None else f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def verdict_cell(verdict: Anomalies) -> Text:
    found = f"{verdict.lost}/{verdict.duplicated}/{verdict.reordered}"
    return Text(found, "green" if found == "0/0/0" else "bold red")


def _microseconds(used: float | None) -> str:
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


# ------------------------------------------------------------------ comparisons in rounds


UNSTEADY_SPREAD: Final = 1.5
UNSTEADY_MARK: Final = " (unsteady machine)"
TRUSTED_ROUNDS_MIN: Final = 5
RATIO_NOTE: Final = "A ratio is the median of the rounds, with their range. A range that includes 1 is inconclusive."


@dataclass(frozen=True, slots=True)
class RoundRatio:
    """A ratio that is formed within each round, and reported as the median with the range, such as `1.40 (1.22–1.61)`.

    A range that includes 1 is *inconclusive*. Without any difference, n rounds still agree in 1 of 2^(n - 1) comparisons.
    """

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, dividends: Sequence[float], divisors: Sequence[float]) -> RoundRatio:
        ratios = [dividend / divisor for dividend, divisor in zip(dividends, divisors, strict=True)]
        return cls(round(median(ratios), 3), round(min(ratios), 3), round(max(ratios), 3))

    @property
    def is_tie(self) -> bool:
        return self.low <= 1 <= self.high

    @property
    def text(self) -> str:
        figures = f"{_digits(self.median)} ({_digits(self.low)}–{_digits(self.high)})"
        return f"inconclusive: {figures}" if self.is_tie else figures

    def as_json(self) -> dict[str, Any]:
        return {"median": self.median, "min": self.low, "max": self.high, "tie": self.is_tie}


def _digits(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio < 2 else f"{ratio:.1f}"


@dataclass(frozen=True, slots=True)
class Steadiness:
    """`spread` is the fastest round's rate divided by the slowest's, as the median over all systems and workloads.

    Above `UNSTEADY_SPREAD`, the machine counts as *unsteady*, and its rates must not be quoted.
    """

    rounds: int
    spread: float

    @classmethod
    def of(cls, rounds: int, rates: Iterable[Sequence[float]]) -> Steadiness:
        """`rates` has each system's rates at each workload, by round."""
        spreads = [max(each) / min(each) for each in rates if each]
        return cls(rounds, round(median(spreads or [1.0]), 3))

    @property
    def is_unsteady(self) -> bool:
        return self.spread > UNSTEADY_SPREAD

    @property
    def warnings(self) -> list[str]:
        found = []
        if self.is_unsteady:
            found.append(
                f"The machine was unsteady: the same work typically ran {self.spread:.1f} times as fast in one round as in "
                "another. Do not quote the rates, and expect wide ranges. Stop other programs, or use another machine."
            )
        if self.rounds < TRUSTED_ROUNDS_MIN:
            found.append(
                f"{counted(self.rounds, 'round')} cannot tell a difference from chance: use {TRUSTED_ROUNDS_MIN} or more."
            )
        return found

    def as_json(self) -> dict[str, Any]:
        return {"rounds": self.rounds, "spread": self.spread, "unsteady": self.is_unsteady}


# ------------------------------------------------------------------ from measurements to an outcome


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement(Report):
    """The report of one system at one workload, whose `messages` are its operations. `Trial.verify` completes `verdict`."""

    shape: Shape
    parts: Sequence[Any] = ()  # each client's own report, if this is a single turn
    turns: Sequence[Measurement] = ()  # by round, if this is their total

    @classmethod
    def of_turns(cls, turns: Sequence[Measurement]) -> Measurement:
        """Return the total of one system's turns at one workload. Call this after `Trial.verify`."""
        return cls.total(turns, shape=turns[0].shape, turns=turns)

    @property
    def rates(self) -> list[float]:
        return [turn.per_s for turn in self.turns]

    def beside(self, other: Measurement) -> RoundRatio:
        return RoundRatio.of(self.rates, other.rates)

    @property
    def latency_ms(self) -> Latency:
        return Latency.of(self.waits_ns)

    @property
    def cpu_us(self) -> dict[str, float | None]:
        return {role: us_each(used, self.messages, 2) for role, used in self.cpu_s.items()}

    def as_json(self) -> dict[str, Any]:
        return {
            "workload": self.shape.name,
            "callers": self.shape.callers,
            "sessions": self.shape.sessions,
            "operations": self.messages,
            "seconds": round(self.seconds, 4),
            "operations_per_s": round(self.per_s, 1),
            "latency_ms": self.latency_ms,
            "cpu_us_per_operation": self.cpu_us,
            **self.verdict.counts,
            **({"operations_per_s_by_round": [round(rate, 1) for rate in self.rates]} if self.turns else {}),
        }


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredRun:
    """The results of a `Scenario`. `report` has the totals for the common keys of `--json`, and the anomalies of all systems.

    The mappings are by an entrant's name, and `measured` then by the workload's. `verdicts` include the warm-ups. An entrant
    in `failures` has only its error there. `floor_ns` are the baseline's latencies for single bodies.
    """

    report: Report
    measured: Mapping[str, Mapping[str, Measurement]]
    verdicts: Mapping[str, Anomalies]
    failures: Mapping[str, str]
    measures: Mapping[str, Any]
    rounds: int
    floor: BaselineFigures
    floor_ns: Ints
    machine: Mapping[str, Any]
    settings: Mapping[str, Any]

    @property
    def only(self) -> Measurement:
        [measurement] = (one for own in self.measured.values() for one in own.values())
        return measurement

    def totalling(self, reports: Sequence[Report], verdict: Anomalies | None = None) -> MeasuredRun:
        """Return the run with the totals of only these reports. Unless `verdict` is given, all anomalies still count."""
        return replace(self, report=Report.total(reports, verdict=verdict or self.report.verdict))

    def result(self, command: str, **own: Any) -> BenchResult:
        """Return the result that `--json` writes. `own` holds the keys specific to this command."""
        report = self.report
        cpu_s = report.cpu_s if report.seconds >= SPAN_S_MIN else {"client": report.cpu_s.get("client")}
        return BenchResult(
            command=command,
            commit=commit(),
            machine=self.machine,
            settings=self.settings,
            messages=report.messages,
            seconds=round(report.seconds, 4),
            messages_per_s=round(report.per_s, 1),
            latency_ms=Latency.of(report.waits_ns),
            lost=report.verdict.lost,
            duplicated=report.verdict.duplicated,
            reordered=report.verdict.reordered,
            cpu_us_per_message=CpuUs(*(us_each(cpu_s.get(role), report.messages) for role in CPU_ROLES)),
            floor=self.floor,
            own=own,
        )

    def outcome(self, result: BenchResult, summary: str, **presentation: Any) -> BenchOutcome:
        rates = (one.rates for own in self.measured.values() for one in own.values())
        defaults: dict[str, Any] = {
            "read": f"{counted(result.messages, 'message')} read back",
            "examples": [*self.report.verdict.examples, *(f"{name}: {error}" for name, error in self.failures.items())],
            "also": {"failed systems": len(self.failures)} if self.failures else {},
            "steadiness": Steadiness.of(self.rounds, rates) if self.rounds else None,
        }
        return BenchOutcome(result=result, summary=summary, **defaults | presentation)


def with_conditions(outcome: BenchOutcome, problems: Collection[HealthProblem]) -> BenchOutcome:
    """Add what may spoil a result, as JSON keys and as warnings: the measured system's problems, and an unsteady machine."""
    own: dict[str, Any] = {**outcome.result.own, "problems": [one.as_json() for one in problems]}
    warnings = [*outcome.warnings, *(f"The system has a problem: {one.text}" for one in problems)]
    if outcome.steadiness is not None:
        own |= outcome.steadiness.as_json()
        warnings += outcome.steadiness.warnings
    else:
        spreads = {
            "the floor ran {:.1f} times as fast at one end of the run as at the other": outcome.result.floor.spread,
            "the load ran {:.1f} times as fast in one part of the run as in another": outcome.spread,
        }
        reasons = [text.format(spread) for text, spread in spreads.items() if spread > UNSTEADY_SPREAD]
        own["unsteady"] = bool(reasons)
        if reasons:
            advice = "Do not quote these figures. Stop other programs, or use another machine."
            warnings.append(f"The machine was unsteady: {', and '.join(reasons)}. {advice}")
    summary = outcome.summary + UNSTEADY_MARK * own["unsteady"]
    return replace(outcome, result=replace(outcome.result, own=own), summary=summary, warnings=warnings)
