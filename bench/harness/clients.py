"""Where a load's client processes run. ``cluster_machines`` has the implementation for a Ray cluster of several machines."""

import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, Protocol

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.load.machine import CpuMeter
from trilogue.bench.load.subprocesses import BenchSubprocess

ClientWork = Callable[..., Coroutine[Any, Any, Any]]
type StopMeter = Callable[[], dict[str, float | None]]


class ClientProcess(Protocol):
    """A `BenchSubprocess` on this machine or on another one."""

    result: Any
    ended: bool

    def send(self, request: object) -> None:
        """Send an object to the process."""

    def reports(self, wait_s: float | None = None) -> Iterator[Any]:
        """Yield the process's reports until it finishes, and then set `result`. Stop early after `wait_s` without a report."""


class Clients(Protocol):
    """The client processes of one load, on `machines` machines."""

    machines: int

    def start(self, stack: ExitStack, work: ClientWork, *arguments: object) -> ClientProcess:
        """Run ``work(parent, *arguments)`` in one more process, which is stopped when `stack` closes."""

    def common_start_ns(self) -> list[int]:
        """Return a moment in the near future, for each process on its own monotonic clock.

        A time that a process reports may be compared only with its own start time.
        """

    def start_meter(self) -> StopMeter:
        """Start to measure the system's CPU time. The returned function gives the seconds by role, or None if unknown."""


class LocalClients:
    """Client processes on this machine. `pids` are the measured system's, by role. `launcher` is their command prefix."""

    machines = 1

    def __init__(self, pids: Mapping[str, Sequence[int]], launcher: Sequence[str] = ()) -> None:
        self._pids = pids
        self._launcher = launcher
        self.started: list[int] = []  # the PIDs of the client processes

    def another(self) -> LocalClients:
        """Return the place for another load on the same system."""
        return LocalClients(self._pids, self._launcher)

    def start(self, stack: ExitStack, work: ClientWork, *arguments: object) -> ClientProcess:
        process = stack.enter_context(BenchSubprocess(work, *arguments, launcher=self._launcher))
        self.started.append(process.pid)
        return process

    def common_start_ns(self) -> list[int]:
        return [time.monotonic_ns() + limits.START_NOTICE_NS] * len(self.started)

    def start_meter(self) -> StopMeter:
        return CpuMeter(self._pids).stop


def start_workers(stack: ExitStack, place: Clients, count: int, work: ClientWork, *arguments: object) -> list[int]:
    """Start workers that report their PID when they are ready, and return those PIDs. Raises `Unavailable`."""
    workers = [place.start(stack, work, *arguments) for _ in range(count)]
    try:
        return [next(worker.reports(limits.STUCK_S)) for worker in workers]
    except StopIteration:
        raise Unavailable(f"a worker was not ready within {limits.STUCK_S:.0f} s") from None
