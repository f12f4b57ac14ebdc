"""The client processes: the system that they load, the jobs that they receive, and their reports.

A load is a function that runs in a `BenchSubprocess`, so it has an interpreter without Ray to itself::

    async def load(parent, *, target):
        ...  # connect, and warm up
        async for job in jobs_of(parent):
            async with job.timed() as timing:
                ...
            parent.send(Report(messages=count, **timing))
        ...  # read everything back
        return {job.prefix: anomalies}
"""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from array import array
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any, Final, Literal, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import uvloop

from trilogue.actors.protocol.errors import TrilogueError, Unavailable, UsageError, counted
from trilogue.bench import limits
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.machine import Pids, add_cpu_s
from trilogue.bench.load.workload import SENDER, Floats, Ints
from trilogue.client import Client
from trilogue.cluster.config.placement import machine_of
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import size


@dataclass(frozen=True, slots=True)
class DiskBudget:
    """One copy of the benchmark's messages may take `bytes_max`. `bound` says why."""

    bytes_max: int
    bound: str

    @classmethod
    def of(cls, status: SystemStatus) -> DiskBudget:
        """Return half of the room on the fullest store. The stores of a machine are taken to share one disk.

        A retention limit on the size counts too, because exceeding it would delete other people's messages early.
        """
        copies = max(partition["copies"] for partition in status["partitions"])
        places = {store["name"]: store["url"] or machine_of(store["address"]) for store in status["stores"]}
        sharing, keep_bytes = Counter(places.values()), status["retention"]["keep_bytes"]
        found = []
        for store in status["stores"]:
            name, free_bytes = store["name"], store["disk_bytes_free"]
            if free_bytes is None:
                found.append(cls(limits.UNLIMITED_STORE_BYTES_MAX, f"the bound for {name}, which does not know its free space"))
            else:
                beside = max(1, min(copies, sharing[places[name]]))
                shared = f", divided among {beside} copies" if beside > 1 else ""
                bound = f"half of the {size(free_bytes)} that are free for {name}{shared}"
                found.append(cls(free_bytes // (2 * beside), bound))
            if keep_bytes:
                left_bytes = max(0, keep_bytes - store["bytes"])
                found.append(cls(left_bytes // 2, f"half of the {size(left_bytes)} that --keep-bytes leaves on {name}"))
        return min(found, key=lambda one: one.bytes_max, default=cls(0, "no store responds"))

    def messages_max(self, body_bytes: int, sessions: int) -> int:
        """Return how many messages with such bodies fit, if they go to at most this many sessions."""
        each = body_bytes + limits.STORED_MESSAGE_BYTES
        in_new_sessions = self.bytes_max // (each + limits.STORED_SESSION_BYTES)
        return max(in_new_sessions, (self.bytes_max - sessions * limits.STORED_SESSION_BYTES) // each)

    def check(self, messages: int, body_bytes: int, sessions: int) -> None:
        if messages > (most := self.messages_max(body_bytes, sessions)):
            raise UsageError(
                f"{counted(messages, 'message')} of {size(body_bytes)} would exceed {self.text}: "
                f"only {most:,} fit, so send fewer or smaller ones, or measure a system with more room"
            )

    def share(self, processes: int, sessions: int) -> DiskBudget:
        """Return the budget for the messages of one of several client processes, which create this many sessions in all."""
        bytes_max = max(0, self.bytes_max - sessions * limits.STORED_SESSION_BYTES) // processes
        return DiskBudget(bytes_max, f"a client's share of {self.bound}")

    def used_up(self) -> Unavailable:
        return Unavailable(f"the load has used up {self.text}: choose a shorter run")

    @property
    def text(self) -> str:
        return f"the benchmark's disk budget of {size(self.bytes_max)} ({self.bound})"


@dataclass(frozen=True, slots=True)
class LoadTarget:
    """The system under load. `pids` are the PIDs of its local SessionActors and stores, by role."""

    address: str
    token: str | None = field(repr=False)
    copies: int
    pids: Pids
    tls: str = ""
    budget: DiskBudget | None = None  # for all that one load sends

    def client(self, outbox: str | None = None, sender: str = SENDER) -> Client:
        return Client(sender=sender, outbox=outbox, address=self.address, token=self.token, tls=self.tls)


@dataclass(frozen=True, slots=True)
class Shape:
    """A workload on new sessions. Of n callers, caller c alone uses the sessions c, c + n, c + 2n, and so on, in turn."""

    name: str
    title: str
    kind: Literal["send", "history", "pipelined", "bulk", "failover", "call", "read-only", "workflow", "reading"]
    callers: int
    sessions: int
    reuses_actors: bool = False  # whether calls go to the actors of the preceding job, if any, instead of new ones
    reads: str = ""  # the workload whose latest messages a reading workload reads


SENDING: Final = Shape("sending", "sending", "pipelined", 1, 1)
"""The workload of a load that knows its own messages, and takes only one job."""

CLIENT_CALLS: Final = {"pipelined": "post", "bulk": "post_many"}
"""The call of `Client` that each kind of workload without waiting callers measures."""


@dataclass(frozen=True, slots=True)
class CallerJob:
    """A request to each client process to run its share of `shape`. A failover job kills the PIDs `victims` after `seconds`."""

    shape: Shape
    prefix: str
    start_ns: int
    seconds: float
    victims: Sequence[int] = ()

    @asynccontextmanager
    async def timed(self) -> AsyncIterator[dict[str, Any]]:
        """Wait for the clients' common start, and time the `with` block. The dict then has those fields of a `Report`."""
        await asyncio.sleep(max(0.0, (self.start_ns - time.monotonic_ns()) / 1e9))
        timing: dict[str, Any] = {"began_ns": min(self.start_ns, time.monotonic_ns())}
        before_s = time.process_time()
        yield timing
        timing["seconds"] = (time.monotonic_ns() - timing["began_ns"]) / 1e9
        timing["cpu_s"] = {"client": time.process_time() - before_s}


def _no_times() -> Ints:
    return np.zeros(0, np.int64)


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The measurements of a job, and the anomalies found in it. `cpu_s` is None for a role whose CPU time is unknown.

    `submitted_ns` and `acked_ns` have the times of a sample of the messages, in ack order. They and `began_ns` are of the
    client's monotonic clock.
    """

    messages: int = 0
    seconds: float = 0.0
    cpu_s: Mapping[str, float | None] = field(default_factory=dict)
    verdict: Anomalies = field(default_factory=Anomalies)
    began_ns: int = 0
    submitted_ns: Ints = field(default_factory=_no_times)
    acked_ns: Ints = field(default_factory=_no_times)
    stall_ms: float = 0.0  # from the kill of a failover job until every caller had a new ack

    @classmethod
    def of_waits(cls, waits_ns: npt.ArrayLike, **fields: Any) -> Self:
        """Return a report that has the latencies `waits_ns`, but not the times at which they occurred."""
        acked_ns = np.array(waits_ns, np.int64)
        return cls(submitted_ns=np.zeros_like(acked_ns), acked_ns=acked_ns, **fields)

    @classmethod
    def total(cls, reports: Sequence[Report], **fields: Any) -> Self:
        """Return the sums, with times that count from each report's beginning. `fields` adds or overrides fields."""
        cpu_s = dict[str, float | None]()
        for report in reports:
            add_cpu_s(cpu_s, {role: report.cpu_s.get(role) for role in reports[0].cpu_s})
        totals: dict[str, Any] = {
            "messages": sum(report.messages for report in reports),
            "seconds": sum(report.seconds for report in reports),
            "cpu_s": cpu_s,
            "verdict": Anomalies.total(report.verdict for report in reports),
            "submitted_ns": np.concatenate([report.submitted_ns - report.began_ns for report in reports]),
            "acked_ns": np.concatenate([report.acked_ns - report.began_ns for report in reports]),
            "stall_ms": max(report.stall_ms for report in reports),
        }
        return cls(**totals | fields)

    @property
    def waits_ns(self) -> Ints:
        return self.acked_ns - self.submitted_ns

    @property
    def per_s(self) -> float:
        """The rate from the moment when all clients start until the last response."""
        return self.messages / self.seconds

    def rates_of_parts(self, parts: int) -> Floats:
        """Return the rate in each of this many equal parts of the job, as the sample of acks shows it."""
        counts, _ = np.histogram((self.acked_ns - self.began_ns) / 1e9, parts, (0, self.seconds))
        return counts / max(1, len(self.acked_ns)) * self.per_s * parts


def disable_gc() -> None:
    """Collect garbage once, then disable the collector so that it cannot interrupt a measurement."""
    if gc.isenabled():
        gc.collect()
        gc.freeze()
        gc.disable()


async def jobs_of(parent: Parent) -> AsyncIterator[CallerJob]:
    """Yield the jobs of the parent's `Trial` until it sends None. The caller sends one `Report` for each."""
    while True:
        # Exclude the objects that earlier jobs have left from garbage collection, which most loads keep on.
        gc.collect()
        gc.freeze()
        parent.enter("")
        parent.send(None)
        if (job := await parent.receive()) is None:
            return
        yield job
        parent.enter("")
        await parent.receive()  # A collection would slow down the clients that are still measuring.


class TimedShare(ABC):
    """The share of a job's callers that one client process runs, for the job's duration."""

    def __init__(self, job: CallerJob, process: int, processes: int) -> None:
        self._waits_ns = array("q")
        self._stall_ns = 0
        self._job, shape = job, job.shape
        self._sessions_by_caller = [
            [f"{job.prefix}{k}" for k in range(caller, shape.sessions, shape.callers)]
            for caller in range(process, shape.callers, processes)
        ]
        self._end_ns = job.start_ns + int(job.seconds * 1e9)

    async def run(self) -> Report:
        """Run from the job's start time until every request has its response. The verification follows later."""
        async with self._job.timed() as timing:
            operations = await self._work() if self._sessions_by_caller else 0
        return Report.of_waits(self._waits_ns, messages=operations, stall_ms=round(self._stall_ns / 1e6, 1), **timing)

    @abstractmethod
    async def _work(self) -> int:
        """Run the callers, and return the number of their operations."""


@contextmanager
def failing_as_unavailable(what: str) -> Iterator[None]:
    """Raise `Unavailable` for any error, because each client library has its own."""
    try:
        yield
    except Exception as error:
        raise Unavailable(f"{what} failed: {type(error).__name__}: {error}") from error


# ------------------------------------------------------------------ the processes


type ClientWork = Callable[..., Coroutine[Any, Any, Any]]


class ProgressUpdate(NamedTuple):
    """A progress report. If the load tracks acks, every message submitted before the time `acked_upto_ns` has been acked."""

    phase: str
    done: int
    total: int
    acked_upto_ns: int


class SubprocessResult(NamedTuple):
    value: Any
    error: TrilogueError | None


class Parent:
    """The subprocess's handle to its parent, for reporting progress and receiving requests."""

    def __init__(self, pipe: Connection) -> None:
        self.phase = ""
        self.done = 0
        self.total = 0
        self.acked_upto_ns = 0
        self._pipe, self._stop_requested = pipe, False

    def enter(self, phase: str, total: int = 0) -> None:
        """Start a phase of `total` steps (0 if unknown). The caller counts completed steps in `done`."""
        self.phase = phase
        self.done = 0
        self.total = total

    def send(self, report: object) -> None:
        """Send an object to the parent immediately. Exits this process if the parent has died."""
        try:
            self._pipe.send(report)
        except BrokenPipeError, ConnectionResetError:
            os._exit(1)

    async def receive(self) -> Any:
        """Wait for the next object that the parent sends. Exits this process if the parent has died."""
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._pipe.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(self._pipe.fileno())
            os.set_blocking(self._pipe.fileno(), True)  # uvloop made the pipe non-blocking
        return self._read()

    def _read(self) -> Any:
        try:
            return self._pipe.recv()
        except EOFError, ConnectionResetError:
            os._exit(1)

    @property
    def stop_requested(self) -> bool:
        if not self._stop_requested and self._pipe.poll():
            self._stop_requested = bool(self._read())
        return self._stop_requested

    async def report_progress(self) -> None:
        while True:
            await asyncio.sleep(limits.PROGRESS_INTERVAL_S)
            if self.phase:
                self.send(ProgressUpdate(self.phase, self.done, self.total, self.acked_upto_ns))


class BenchSubprocess:
    """Runs ``await work(parent, *arguments)`` in a subprocess. `work` must be a module-level function.

    `launcher` is a command prefix, such as `nsenter`, that execs the interpreter. Objects travel over a private pipe, so no
    token appears on a command line. The subprocess is stopped when the `with` block ends, and exits if its parent dies.
    """

    def __init__(self, work: ClientWork, *arguments: object, launcher: Sequence[str] = ()) -> None:
        self.result: Any = None
        self.ended = False
        self._pipe, theirs = Pipe()
        with theirs:
            self._process = subprocess.Popen(
                [*launcher, sys.executable, "-c", f"from {__name__} import main; main({theirs.fileno()})"],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                process_group=0,  # Ctrl-C reaches only the parent, which then stops the subprocess
            )
        self.pid = self._process.pid
        with suppress(BrokenPipeError, ConnectionResetError):  # `reports` raises if the subprocess exited early
            self._pipe.send((work, arguments))

    def reports(self, wait_s: float | None = None) -> Iterator[Any]:
        """Yield the subprocess's reports until it finishes, and then set `result`. Stop early after `wait_s` without a report.

        Re-raises the function's `TrilogueError`. Any other failure raises `Unavailable`, and its traceback goes to stderr.
        """
        while not self.ended and self._pipe.poll(wait_s):
            try:
                report = self._pipe.recv()
            except EOFError, OSError:
                self.ended = True
                raise Unavailable(f"a benchmark subprocess exited early ({self._exit_reason()}): see above") from None
            if isinstance(report, SubprocessResult):
                self.ended, self.result = True, report.value
                if report.error is not None:
                    raise report.error
            else:
                yield report

    def send(self, request: object) -> None:
        """Send an object to the subprocess. If the subprocess has exited, the error is raised later by `reports`."""
        with suppress(BrokenPipeError, ConnectionResetError):
            self._pipe.send(request)

    def kill(self) -> list[Any]:
        """Send SIGKILL, wait for the subprocess to exit, and return its unread reports."""
        self._process.kill()
        self._process.wait()
        reports = []
        with suppress(EOFError, OSError):
            while not self.ended:
                reports.append(self._pipe.recv())
        self.ended = True
        return reports

    def __enter__(self) -> BenchSubprocess:
        return self

    def __exit__(self, *_: object) -> None:
        if self.ended:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(limits.EXIT_TIMEOUT_S)
        self.kill()
        self._pipe.close()

    def _exit_reason(self) -> str:
        try:
            code = self._process.wait(limits.EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            return "it closed its pipe but is still running"
        return f"exit code {code}" if code >= 0 else f"killed by {signal.Signals(-code).name}"


def main(descriptor: int) -> None:
    """Entry point of the subprocess: receive the function, run it, and send back its result."""
    pipe = Connection(descriptor)
    parent = Parent(pipe)
    work, arguments = pipe.recv()

    async def run() -> Any:
        reporting = asyncio.create_task(parent.report_progress())
        try:
            return await work(parent, *arguments)
        finally:
            reporting.cancel()

    try:
        result = SubprocessResult(uvloop.run(run()), None)
    except (UsageError, Unavailable) as error:
        result = SubprocessResult(None, error)
    except TrilogueError as error:
        result = SubprocessResult(None, Unavailable(f"{type(error).__name__}: {error}"))
    parent.send(result)
