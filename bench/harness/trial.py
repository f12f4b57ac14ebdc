"""Runs workloads on one running log system through client processes, and combines their samples into measurements."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import numpy as np
from rich.table import Table

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.harness.baseline import HardwareBaseline
from trilogue.bench.harness.clients import Clients
from trilogue.bench.harness.measure import MeasuredRun, show_progress
from trilogue.bench.load import callers, counters
from trilogue.bench.load.callers import CallerJob, CallerSample, Shape
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.counters import CounterEndpoint
from trilogue.bench.load.driver import Report
from trilogue.bench.load.endpoint import Endpoint
from trilogue.bench.load.machine import machine_facts, us_each
from trilogue.bench.load.workload import Ints
from trilogue.bench.output.report import CPU_ROLES, Latency, Progress, figure, table_of, verdict_cell

WARM_UP: Final = Shape("warm-up", "warming up", "send", 8, 8)
LONE: Final = Shape("lone", "send, 1 caller", "send", 1, 1)
CALLERS: Final = Shape("callers", "send, 64 callers", "send", 64, 64)
NEW_SESSIONS: Final = Shape("new-sessions", "send, 256 callers, 10,000 new sessions", "send", 256, 10_000)
HISTORY: Final = Shape("history", "send and read the last 20, 64 callers", "history", 64, 64)
CLOSED_LOOPS: Final = (LONE, CALLERS, NEW_SESSIONS, HISTORY)


@dataclass(frozen=True, slots=True)
class Measurement:
    """The results of one workload on one log system. `Trial.verify` sets `verdict`. `cpu_s` is by role, and None if unknown."""

    shape: Shape
    operations: int
    seconds: float
    latencies_ns: Ints
    delays_ns: Ints
    cpu_s: Mapping[str, float | None]
    stall_ms: float
    verdict: Anomalies = field(default_factory=Anomalies)

    @property
    def per_s(self) -> float:
        """Operations per second, measured from the moment when all clients start until the last response."""
        return self.operations / self.seconds

    @property
    def latency_ms(self) -> Latency:
        """The latency percentiles over all operations."""
        return Latency.of(self.latencies_ns)

    @property
    def cpu_us(self) -> dict[str, float | None]:
        """Processor time per operation, by role."""
        return {role: us_each(used, self.operations, 2) for role, used in self.cpu_s.items()}

    def as_json(self) -> dict[str, Any]:
        """Return the measurement as `--json` writes it."""
        shape, verdict = self.shape, self.verdict
        return {
            "workload": shape.name,
            "callers": shape.callers,
            "sessions": shape.sessions,
            "operations": self.operations,
            "seconds": round(self.seconds, 4),
            "operations_per_s": round(self.per_s, 1),
            "latency_ms": self.latency_ms,
            "cpu_us_per_operation": self.cpu_us,
            "lost": verdict.lost,
            "duplicated": verdict.duplicated,
            "reordered": verdict.reordered,
        }


class Trial:
    """Client processes that stay connected to one system for several workloads. They are stopped when `stack` closes."""

    def __init__(
        self,
        stack: ExitStack,
        endpoint: Endpoint | CounterEndpoint,
        clients: Clients,
        progress: Progress,
        *,
        seed: int,
        processes: int = 1,
        prefix: str = "",
    ) -> None:
        """`prefix` is prepended to every session name."""
        self._clients = clients
        self._progress = progress
        self._prefix = prefix
        self._measurements: dict[str, Measurement] = {}
        progress.phase("connecting")
        serve, own = (callers.serve, (seed,)) if isinstance(endpoint, Endpoint) else (counters.serve, ())
        self._workers = [clients.start(stack, serve, endpoint, k, processes, *own) for k in range(processes)]
        self._responses(limits.STUCK_S)

    def run(self, shape: Shape, seconds: float, victims: Sequence[int] = ()) -> Measurement:
        """Run a workload on new sessions. Raises `Unavailable` if a request fails or a client stops responding."""
        self._progress.phase(shape.title)
        prefix = f"{self._prefix}w{len(self._measurements)}-"
        stop_meter = self._clients.start_meter()
        starts_ns = self._clients.common_start_ns()
        for worker, start_ns in zip(self._workers, starts_ns, strict=True):
            worker.send(CallerJob(shape, prefix, start_ns, seconds, victims))
        samples: list[CallerSample] = self._responses(seconds + limits.STUCK_S)
        cpu_s = stop_meter() | {"client": sum(sample.cpu_s for sample in samples)}
        self._responses(limits.STUCK_S)  # each client reports that it is ready for the next job
        self._measurements[prefix] = Measurement(
            shape=shape,
            operations=sum(sample.operations for sample in samples),
            seconds=max(sample.ended_ns - start_ns for sample, start_ns in zip(samples, starts_ns, strict=True)) / 1e9,
            latencies_ns=np.concatenate([np.array(sample.latencies_ns, np.int64) for sample in samples]),
            delays_ns=np.concatenate([np.array(sample.delays_ns, np.int64) for sample in samples]),
            cpu_s=cpu_s,
            stall_ms=round(max(sample.stall_ns for sample in samples) / 1e6, 1),
        )
        return self._measurements[prefix]

    def verify(self) -> Anomalies:
        """Read back everything that was sent, warm-ups included, and return the anomalies. No workload may run afterwards."""
        total = Anomalies()
        for worker in self._workers:
            worker.send(None)
        for worker in self._workers:
            show_progress(worker, self._progress)
            for prefix, verdict in worker.result.items():
                self._measurements[prefix].verdict.add(verdict)
                total.add(verdict)
        return total

    def _responses(self, timeout_s: float) -> list[Any]:
        try:
            return [next(worker.reports(timeout_s)) for worker in self._workers]
        except StopIteration:
            raise Unavailable(f"{self._progress.now}: a client did not finish within {timeout_s:.0f} s") from None


def combined(
    measurements: Sequence[Measurement], verdict: Anomalies, floor: HardwareBaseline, scratch: Path, settings: Mapping[str, Any]
) -> MeasuredRun[Report]:
    """Combine all measurements into one result, which supplies the `--json` fields that every benchmark reports."""
    latencies_ns = np.concatenate([one.latencies_ns for one in measurements])
    cpu_s: dict[str, float | None] = {}
    for role in CPU_ROLES:
        known = [used for one in measurements if (used := one.cpu_s.get(role)) is not None]
        cpu_s[role] = sum(known) if len(known) == len(measurements) else None
    report = Report(
        messages=sum(one.operations for one in measurements),
        seconds=sum(one.seconds for one in measurements),
        cpu_s=cpu_s,
        verdict=verdict,
        submitted_ns=np.zeros_like(latencies_ns),
        acked_ns=latencies_ns,
    )
    return MeasuredRun(report, floor, machine_facts(scratch), settings)


def measurement_table(measurements: Sequence[Measurement]) -> Table:
    """Return a table of one system's rates, latencies, processor times per operation, and anomalies."""
    roles = [*measurements[0].cpu_s]
    table = table_of("workload", "per s", "p50\nms", "p99\nms", *(f"{role}\nµs" for role in roles), "lost/dup\n/reord")
    for one in measurements:
        latency, cpu_us = one.latency_ms, one.cpu_us
        figures = (one.per_s, latency.p50, latency.p99, *(cpu_us.get(role) for role in roles))
        table.add_row(one.shape.title, *map(figure, figures), verdict_cell(one.verdict))
    return table
