"""The parent side of the benchmarks' driver: runs jobs on several client processes at once, and adds up their reports."""

import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from rich.table import Table

from trilogue.bench import limits
from trilogue.bench.harness.baseline import HardwareBaseline
from trilogue.bench.harness.clients import Clients, ClientWork
from trilogue.bench.harness.measure import MeasuredRun, next_reports
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import CallerJob, Report, Shape
from trilogue.bench.load.machine import SPAN_S_MIN, machine_facts, us_each
from trilogue.bench.output.ratios import RoundRatio
from trilogue.bench.output.report import Latency, Progress, figure, table_of, verdict_cell

WARM_UP: Final = Shape("warm-up", "warming up", "send", 8, 8)
LONE: Final = Shape("lone", "send, 1 caller", "send", 1, 1)
CALLERS: Final = Shape("callers", "send, 64 callers", "send", 64, 64)
NEW_SESSIONS: Final = Shape("new-sessions", "send, 256 callers, 10,000 new sessions", "send", 256, 10_000)
HISTORY: Final = Shape("history", "send and read the last 20, 64 callers", "history", 64, 64)
CLOSED_LOOPS: Final = (LONE, CALLERS, NEW_SESSIONS, HISTORY)


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement(Report):
    """The report of one workload, whose `messages` are its operations. `Trial.verify` fills in `verdict`."""

    shape: Shape
    turns: Sequence[Measurement] = ()  # by round, if this is their total

    @classmethod
    def of_turns(cls, turns: Sequence[Measurement]) -> Measurement:
        """Return the total of one system's turns at one workload. Call this after `Trial.verify`."""
        return cls.total(turns, shape=turns[0].shape, turns=turns)

    @property
    def rates(self) -> list[float]:
        """Each turn's operations per second."""
        return [turn.per_s for turn in self.turns]

    def beside(self, other: Measurement) -> RoundRatio:
        """Return this system's rate divided by that of another in the same rounds."""
        return RoundRatio.of(self.rates, other.rates)

    @property
    def per_s(self) -> float:
        """Operations per second, measured from the moment when all clients start until the last response."""
        return self.messages / self.seconds

    @property
    def latency_ms(self) -> Latency:
        """The latency percentiles over all operations."""
        return Latency.of(self.waits_ns)

    @property
    def cpu_us(self) -> dict[str, float | None]:
        """Processor time per operation, by role."""
        return {role: us_each(used, self.messages, 2) for role, used in self.cpu_s.items()}

    def as_json(self) -> dict[str, Any]:
        """Return the measurement as `--json` writes it."""
        shape, verdict = self.shape, self.verdict
        return {
            "workload": shape.name,
            "callers": shape.callers,
            "sessions": shape.sessions,
            "operations": self.messages,
            "seconds": round(self.seconds, 4),
            "operations_per_s": round(self.per_s, 1),
            "latency_ms": self.latency_ms,
            "cpu_us_per_operation": self.cpu_us,
            "lost": verdict.lost,
            "duplicated": verdict.duplicated,
            "reordered": verdict.reordered,
            **({"operations_per_s_by_round": [round(rate, 1) for rate in self.rates]} if self.turns else {}),
        }


def shares_of(serve: ClientWork, processes: int, **options: object) -> list[ClientWork]:
    """Return the loads of `processes` clients that divide the callers of each workload among them."""
    return [partial(serve, process=k, processes=processes, **options) for k in range(processes)]


class Trial:
    """Client processes that stay connected for several workloads. They are stopped when `stack` closes.

    Each runs one of the `loads`, which takes its jobs from `jobs_of`, and returns each job's anomalies by its prefix.
    """

    def __init__(
        self, stack: ExitStack, loads: Sequence[ClientWork], clients: Clients, progress: Progress, prefix: str = ""
    ) -> None:
        """`prefix` is prepended to every job's prefix."""
        self._clients = clients
        self._progress = progress
        self._prefix = prefix
        self._measurements: dict[str, Measurement] = {}
        progress.phase("connecting")
        self._workers = [clients.start(stack, load) for load in loads]
        next_reports(self._workers, progress, limits.STUCK_S)

    def run(self, shape: Shape, seconds: float, victims: Sequence[int] = ()) -> Measurement:
        """Run a workload on new sessions. Raises `Unavailable` if a request fails or a client stops responding."""
        self._progress.phase(shape.title)
        prefix = f"{self._prefix}w{len(self._measurements)}-"
        stop_meter, metered_s = self._clients.start_meter(), time.monotonic()
        for worker, start_ns in zip(self._workers, self._clients.common_start_ns(), strict=True):
            worker.send(CallerJob(shape, prefix, start_ns, seconds, victims))
        reports: list[Report] = next_reports(self._workers, self._progress, seconds + limits.STUCK_S)
        time.sleep(
            max(0.0, metered_s + SPAN_S_MIN - time.monotonic())
        )  # A short turn counts too: its error evens out in the total.
        cpu_s = stop_meter() | {"client": sum(report.cpu_s["client"] or 0.0 for report in reports)}
        self._proceed(limits.STUCK_S)
        longest_s = max(report.seconds for report in reports)
        self._measurements[prefix] = Measurement.total(reports, shape=shape, seconds=longest_s, cpu_s=cpu_s)
        return self._measurements[prefix]

    def turn(self, shape: Shape, seconds: float, deferral_s: float, machines: int = 0) -> Measurement:
        """Run a workload, and `settle`."""
        measurement = self.run(shape, seconds)
        self.settle(deferral_s, machines)
        return measurement

    def settle(self, deferral_s: float, machines: int = 0) -> None:
        """Wait for the background work of the last workload, which would slow down the next system's turn.

        The system may rest for `deferral_s` before it begins that work.
        """
        time.sleep(deferral_s)
        settled_s = limits.SETTLING_WINDOW_S * (limits.SETTLED_CORES + limits.SETTLED_CORES_PER_MACHINE * machines)
        deadline = time.monotonic() + limits.SETTLING_S_MAX
        while time.monotonic() < deadline:
            stop_meter = self._clients.start_meter()
            time.sleep(limits.SETTLING_WINDOW_S)
            if sum(filter(None, stop_meter().values())) < settled_s:
                return

    def verify(self) -> Anomalies:
        """Read back everything that was sent, warm-ups included, and return the anomalies. No workload may run afterwards."""
        for verdicts in self._proceed():
            for prefix, verdict in verdicts.items():
                self._measurements[prefix].verdict.add(verdict)
        return Anomalies.total(one.verdict for one in self._measurements.values())

    def _proceed(self, silence_s: float | None = None) -> list[Any]:
        """Let the clients take their next step: to get ready after a job, or to verify if they are ready."""
        for worker in self._workers:
            worker.send(None)
        return next_reports(self._workers, self._progress, silence_s)


def combined(
    measurements: Sequence[Report], verdict: Anomalies, floor: HardwareBaseline, scratch: Path, settings: Mapping[str, Any]
) -> MeasuredRun[Report]:
    """Combine all measurements into one result, which supplies the `--json` fields that every benchmark reports."""
    return MeasuredRun(Report.total(measurements, verdict=verdict), floor, machine_facts(scratch), settings)


def measurement_table(measurements: Sequence[Measurement]) -> Table:
    """Return a table of one system's rates, latencies, processor times per operation, and anomalies."""
    roles = [*measurements[0].cpu_s]
    table = table_of("workload", "per s", "p50\nms", "p99\nms", *(f"{role}\nµs" for role in roles), "lost/dup\n/reord")
    for one in measurements:
        latency, cpu_us = one.latency_ms, one.cpu_us
        figures = (one.per_s, latency.p50, latency.p99, *(cpu_us.get(role) for role in roles))
        table.add_row(one.shape.title, *map(figure, figures), verdict_cell(one.verdict))
    return table
