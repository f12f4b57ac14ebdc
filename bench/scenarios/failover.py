"""`trilogue bench failover`: kills one actor after another under load, waits for recovery, and measures the stalls.

Victims are chosen from the current `trilogue status`, not by name. Only local Ray actors are signalled, and a suspended one is
always resumed. The next fault waits until every actor and copy is back, and all messages submitted so far are acked.

A *stall* starts at the fault. It ends when each of the victim's partitions has acked a message that was submitted after the
fault. It is never underestimated: timing starts before the signal is sent, and only messages submitted after the signal count.

A partition's epoch never decreases from ack to ack, and a killed writer acks no message submitted after the kill. A violation
is a *stale ack*, which fails the benchmark.
"""

import contextlib
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import psutil

from trilogue.actors.protocol.errors import TrilogueError, Unavailable, UsageError, counted
from trilogue.bench import limits
from trilogue.bench.harness.runner import Bench, ClientProcess, Trial
from trilogue.bench.harness.system import LOOPBACK, MeasuredSystem, is_local
from trilogue.bench.load.driver import SENDING, ProgressUpdate, Shape
from trilogue.bench.load.sending import SteadyReport, send_steadily
from trilogue.bench.load.workload import Ints, over_partitions
from trilogue.bench.output import plots
from trilogue.bench.output.report import BenchOutcome, Measurement, Progress, spread
from trilogue.cluster.status_types import SystemStatus

VICTIMS = {"session": "the partition's SessionActor", "store": "a store of the partition", "supervisor": "the Supervisor"}
MS: Final = 1_000_000
STEP_MS: Final = 10.0
BEFORE_MS: Final = 200.0
# The bounds on how much time the plot shows after a fault.
AFTER_MS_MIN: Final = 400.0
AFTER_MS_MAX: Final = 20_000.0
MARGIN_NS: Final = 250 * MS  # long enough for the load to send a message to every partition


class FaultTarget(NamedTuple):
    """The target of a fault: its process, the partitions it serves, and its epoch (0 unless it is a writer)."""

    name: str
    pid: int
    partitions: list[int]
    epoch: int = 0


class Injection(NamedTuple):
    """A kill or pause of one process. The signal was sent between the times `before_ns` and `after_ns`.

    `recovery_s` is the time until full recovery, measured from the kill or from the end of the pause.
    """

    victim: FaultTarget
    before_ns: int
    after_ns: int
    recovery_s: float = 0.0


def failover(bench: Bench, *, kills: int, kill: str, pause: bool) -> BenchOutcome:
    settings = {
        "kill": kill,
        "pause_s": limits.PAUSE_S if pause else 0,
        "sessions": 64,
        "body_bytes": limits.BODY_BYTES,
        "outbox": "memory",
        "offered_messages_per_s": limits.OFFERED_PER_S,
        "in_flight_max": limits.IN_FLIGHT_MAX,
        "seed": bench.seed,
    }
    with bench.system() as system:
        faults = Faults(system, bench.progress, kill, kills, pause=pause, seed=bench.seed)
        workload = over_partitions(system.partitions, 64, limits.BODY_BYTES, bench.seed, system.prefix)
        load = partial(
            send_steadily,
            target=system.target,
            workload=workload,
            per_s=limits.OFFERED_PER_S,
            in_flight_max=limits.IN_FLIGHT_MAX,
        )
        run = bench.run(bench.sending([load], settings, system, faults={SENDING.name: faults}))
    impact = measure_impact(faults.injected, run.only.parts[0], np.arange(system.partitions), paused=pause)
    stalls = [
        {
            "victim": fault.victim.name,
            "victim_epoch": fault.victim.epoch or None,
            "partitions": fault.victim.partitions,
            "stall_ms": stall_ms,
            "epoch": epoch,
            "whole_again_s": round(fault.recovery_s, 2),
        }
        for fault, stall_ms, epoch in zip(faults.injected, impact.stalls_ms, impact.ended_by, strict=True)
    ]
    stall, recovery = spread(impact.stalls_ms), spread([round(fault.recovery_s, 2) for fault in faults.injected])
    result = run.result(
        "failover",
        kills=len(stalls),
        stall_ms=stall,
        stalls=stalls,
        whole_again_s=recovery,
        longest_gap_ms=impact.longest_gap_ms,
        epochs=impact.epochs,
        stale_acks=len(impact.stale),
    )
    what = f"{'a pause' if pause else 'kill -9'} of {VICTIMS[kill]}, {counted(kills, 'time')}"
    each = " ".join(f"{stall_ms:,.0f}" for stall_ms in impact.stalls_ms[:40]) + (" …" if kills > 40 else "")
    epochs = ", ".join(f"{group[0]} to {group[-1]}" for group in impact.epochs[:8]) + (" …" if len(impact.epochs) > 8 else "")
    longest = f"longest {stall['max']:,.0f}; from the fault to the first ack of a later message"
    rows = [
        ("stall", f"{stall['p50']:,.0f} ms p50", longest),
        ("", counted(kills, "time"), each),
        ("longest gap", f"{impact.longest_gap_ms:,.0f} ms", "between two acks of one partition, in the whole run"),
        ("full recovery", f"{recovery['p50']:.1f} s p50", f"longest {recovery['max']:.1f}; every actor and every copy is back"),
        ("epochs", f"{sum(map(len, impact.epochs))} acked", epochs),
    ]
    if pause and kill == "session":
        taken = sum(epoch > fault.victim.epoch for fault, epoch in zip(faults.injected, impact.ended_by, strict=True))
        rows.append(("taken over", f"{taken} of {kills}", "pauses in which another writer took over"))
    noun = "pause" if pause else "kill"
    return run.outcome(
        result,
        f"{stall['p50']:,.0f} ms stall (p50), {stall['max']:,.0f} ms at most, after {what}",
        rows=rows,
        also={"stale acks": len(impact.stale)},
        examples=[*run.report.verdict.examples, *impact.stale[:10]],
        panels=[
            plots.strips(noun, impact.strips, STEP_MS, BEFORE_MS, limits.OFFERED_PER_S, impact.stalls_ms),
            plots.stalls(noun, impact.stalls_ms),
        ],
        height=2.6 + max(1.2, min(4.4, 0.22 * kills)),
    )


def choose(status: SystemStatus, kind: str, index: int) -> FaultTarget:
    """Return the victim of fault number `index`, cycling through all writers or all replicas.

    Raises `Unavailable` if no actor of this kind exists now, and `UsageError` if the victim runs on another machine.
    """
    actors, partitions = status["actors"], status["partitions"]
    serves: dict[str, list[int]] = {}
    if kind == "session":
        one = partitions[index % len(partitions)]
        serves = {one["actor"]: [one["partition"]]} if one["state"] == "open" and one["actor"] else {}
    elif kind == "store":
        for one in partitions:
            for name in set(one["stores"]) & set(actors):
                serves.setdefault(name, []).append(one["partition"])
    else:
        serves = {name: list(range(len(partitions))) for name, one in actors.items() if one.get("role") == kind}
    if not serves:
        raise Unavailable(f"there is no {kind} to kill: see `trilogue status`")
    name = sorted(serves)[index % len(serves)]
    actor = actors[name]
    if not str(actor.get("address", "")).startswith(LOOPBACK):
        raise UsageError(f"{name} does not run on this machine: failover sends signals, and can only send them here")
    if not is_local(actor):
        raise Unavailable(f"{name}, process {actor.get('pid')}, has exited, or runs in another container")
    return FaultTarget(name, actor["pid"], serves[name], actor["epoch"] if actor["role"] == "session" else 0)


def recovery_problem(status: SystemStatus, before: SystemStatus, copies: int, killed_pid: int = 0) -> str:
    """Describe the first thing in `status` that has not recovered, or return "". `before` is the status before the fault."""
    actors = status["actors"].values()
    if missing := sorted(set(status["missing"]) - set(before["missing"])):
        return f"{', '.join(missing)} does not answer"
    if any(one.get("pid") == killed_pid for one in actors):
        return f"process {killed_pid} still seems to answer"
    present, needed = (Counter(one.get("role") for one in group["actors"].values()) for group in (status, before))
    for role, count in needed.items():
        if present[role] < count:
            return f"{present[role]} of {count} actors with the role {role} answer"
    for one in status["partitions"]:
        if one["state"] != "open" or one["copies"] < copies:
            return f"partition {one['partition']} is {one['state']}, with {one['copies']} of {copies} copies"
    if len([one for one in actors if one.get("role") == "session" and one["state"] == "open"]) > len(status["partitions"]):
        return "two SessionActors serve the same partition"
    for actor in actors:
        if actor["role"] in ("session", "store") and not actor["state"].startswith(("open", "spare")):
            return f"{actor['name']} is {actor['state']}"
    return ""


def signal_victim(victim: FaultTarget, number: signal.Signals) -> Injection:
    """Send the signal and record the time before and after. Raises `Unavailable` unless the process is a Ray actor."""
    with contextlib.suppress(psutil.Error):
        if not "".join(psutil.Process(victim.pid).cmdline()[:1]).startswith("ray::"):
            raise Unavailable(f"process {victim.pid} is not a Ray actor: {victim.name} exited or runs in another container")
    before_ns = time.monotonic_ns()
    try:
        os.kill(victim.pid, number)
    except OSError as error:
        raise Unavailable(f"{victim.name}, process {victim.pid}, cannot be signalled: {error.strerror}") from None
    return Injection(victim, before_ns, time.monotonic_ns())


class Faults:
    """The `Fault` of this benchmark. `injected` lists the faults so far."""

    def __init__(self, system: MeasuredSystem, progress: Progress, kind: str, count: int, *, pause: bool, seed: int) -> None:
        self.injected: list[Injection] = []
        self._system = system
        self._progress = progress
        self._kind = kind
        self._count = count
        self._pause = pause
        self._random = random.Random(seed)
        self._acked_upto_ns = 0

    def __call__(self, trial: Trial, shape: Shape) -> Measurement:
        """Inject all faults. Raises `Unavailable` if the system does not recover."""
        return trial.run(shape, meanwhile=lambda clients: self._inject(*clients))

    def _inject(self, worker: ClientProcess) -> None:
        status, progress = self._system.status(), self._progress
        progress.phase("waiting for the first acks")
        self._retry(worker, partial(self._check_recovery, status, "the start", time.monotonic_ns()))
        for index in range(self._count):
            progress.phase(f"{'pausing' if self._pause else 'killing'} a {self._kind}", index, self._count)
            self._wait(worker, self._random.uniform(*limits.STEADY_S))
            fault = self._retry(worker, partial(self._signal, index))
            if self._pause:
                try:
                    self._wait(worker, limits.PAUSE_S)
                finally:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(fault.victim.pid, signal.SIGCONT)
            since_ns = time.monotonic_ns()
            what = f"{'the pause' if self._pause else 'kill -9'} of {fault.victim.name}"
            killed_pid = 0 if self._pause else fault.victim.pid
            self._retry(worker, partial(self._check_recovery, status, what, fault.after_ns, killed_pid))
            self.injected.append(fault._replace(recovery_s=(time.monotonic_ns() - since_ns) / 1e9))
        worker.send(True)

    def _wait(self, worker: ClientProcess, seconds: float) -> None:
        """Wait while reading the load's progress reports, so that a failed load raises here."""
        until = time.monotonic() + seconds
        while (left := until - time.monotonic()) > 0:
            for report in worker.reports(left):
                if not isinstance(report, ProgressUpdate):
                    raise Unavailable("the load finished before all faults were injected: reduce --kills")
                self._acked_upto_ns = report.acked_upto_ns
                break

    def _retry[Value](self, worker: ClientProcess, attempt: Callable[[], Value]) -> Value:
        """Repeat `attempt` while it raises `Unavailable`, for up to `HEALTHY_TIMEOUT_S`."""
        deadline = time.monotonic() + limits.HEALTHY_TIMEOUT_S
        while time.monotonic() < deadline:
            with contextlib.suppress(Unavailable):
                return attempt()
            self._wait(worker, limits.POLL_S)
        return attempt()

    def _signal(self, index: int) -> Injection:
        """Signal the next actor. This may fail at first, because the status can be stale after the last fault."""
        victim = choose(self._system.status(), self._kind, index)
        return signal_victim(victim, signal.SIGSTOP if self._pause else signal.SIGKILL)

    def _check_recovery(self, before: SystemStatus, what: str, since_ns: int, killed_pid: int = 0) -> None:
        try:
            why = recovery_problem(self._system.status(), before, self._system.target.copies, killed_pid)
        except TrilogueError as error:
            why = str(error)
        if why or self._acked_upto_ns <= since_ns + MARGIN_NS:
            why = why or "some messages submitted since then are not acked"
            raise Unavailable(f"the system had not recovered {limits.HEALTHY_TIMEOUT_S:.0f} s after {what}: {why}")


@dataclass(frozen=True, slots=True)
class FaultImpact:
    """The impact of the faults. `stalls_ms` has each fault's stall. `ended_by` has the epoch of the ack that ended each stall.

    `strips` is the data of the heat map: one row per fault, with the number of acks in each interval of `STEP_MS`. A row starts
    `BEFORE_MS` before its fault. Intervals after the next fault are NaN. `epochs` lists the epochs seen in each partition's
    acks.
    """

    stalls_ms: list[float]
    ended_by: list[int]
    strips: list[list[float]]
    longest_gap_ms: float
    epochs: list[list[int]]
    stale: list[str]


def measure_impact(
    faults: Sequence[Injection], report: SteadyReport, partition_of: Ints, *, paused: bool = False
) -> FaultImpact:
    """Compute the stalls and find stale acks. Message k went to partition ``partition_of[k % len(partition_of)]``.

    Raises `Unavailable` if a stall never ended, because a partition acked no message that was submitted after the fault.
    """
    # These three arrays are in ack order.
    submitted_ns = report.submitted_ns
    acked_ns = report.acked_ns
    epochs = report.epochs[report.numbers]
    partitions = partition_of[report.numbers % len(partition_of)]
    by_partition = [np.flatnonzero(partitions == partition) for partition in range(int(partition_of.max()) + 1)]
    ends, stale = [], []
    for number, fault in enumerate(faults, 1):
        later = [acks[submitted_ns[acks] > fault.after_ns] for acks in (by_partition[one] for one in fault.victim.partitions)]
        for partition, acks in zip(fault.victim.partitions, later, strict=True):
            if not len(acks):
                raise Unavailable(f"fault {number}: partition {partition} acked nothing that was submitted afterwards")
            if fault.victim.epoch and not paused and (dead := epochs[acks] <= fault.victim.epoch).any():
                stale += [f"stale ack: epoch {fault.victim.epoch} acked after kill {number}"] * int(dead.sum())
        ends.append(max(acks[0] for acks in later))
    for partition, acks in enumerate(by_partition):
        falls = epochs[acks] < np.maximum.accumulate(epochs[acks])
        stale += [f"stale ack: partition {partition}: epoch {epoch} after a higher one" for epoch in epochs[acks][falls]]
    stalls_ms = [round(float(acked_ns[end] - fault.before_ns) / MS, 3) for fault, end in zip(faults, ends, strict=True)]
    return FaultImpact(
        stalls_ms=stalls_ms,
        ended_by=[int(epochs[end]) for end in ends],
        strips=_strips(faults, partitions, acked_ns, max(stalls_ms, default=0.0)),
        longest_gap_ms=round(max(float(np.diff(acked_ns[acks]).max(initial=0)) for acks in by_partition) / MS, 3),
        epochs=[np.unique(epochs[acks]).tolist() for acks in by_partition],
        stale=stale,
    )


def _strips(faults: Sequence[Injection], partitions: Ints, acked_ns: Ints, longest_ms: float) -> list[list[float]]:
    after_ms = min(max(AFTER_MS_MIN, longest_ms * 1.12), AFTER_MS_MAX)
    edges = np.arange(-BEFORE_MS, after_ms + STEP_MS, STEP_MS)
    ends_ns = [*(fault.before_ns for fault in faults[1:]), int(acked_ns[-1])]
    strips = []
    for fault, end_ns in zip(faults, ends_ns, strict=True):
        acks_ms = (acked_ns[np.isin(partitions, fault.victim.partitions)] - fault.before_ns) / MS
        counts = np.histogram(acks_ms, edges)[0].astype(float)
        counts[edges[1:] > (end_ns - fault.before_ns) / MS] = np.nan
        strips.append(counts.tolist())
    return strips
