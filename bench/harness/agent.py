"""The Ray actors through which a benchmark uses the machines of an existing Ray cluster.

1. Each machine has one `Agent`. It holds the benchmark's directory, runs client processes, and measures local processes.
2. Clients are subprocesses of an agent, so that they run without Ray, exactly as on one machine.
3. Agents outlive the benchmark's process, as the measured system does. If that process is killed, they stop the system, remove
   its data, and exit. `ray job stop` kills a job that takes more than three seconds to exit.
"""

import contextlib
import os
import shutil
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from trilogue.bench import limits
from trilogue.bench.harness.clients import ClientWork
from trilogue.bench.harness.scratch import temporary_directory
from trilogue.bench.load.machine import CpuMeter, cpu_s_of, largest_memory_mib
from trilogue.bench.load.subprocesses import BenchSubprocess
from trilogue.client.connection.discovery import SUPERVISORS, namespace_of
from trilogue.cluster.running.locate import wait_for

SYSTEM_VARIABLES: Final = ("TRILOGUE_ADDRESS", "TRILOGUE_NAME", "TRILOGUE_TLS_DIR", "TRILOGUE_TOKEN_FILE")


class Polled(NamedTuple):
    """A client's next report, if it has one. `result` is valid once the client has `ended`."""

    reports: list[Any]
    ended: bool
    result: Any


class Lifeline:
    """An actor that Ray stops when the benchmark's process exits."""

    def hold(self) -> None:
        """Never return. The call fails when this actor stops."""
        threading.Event().wait()


class Agent:
    """Acts on one machine for the benchmark whose system is called `system_name`."""

    def __init__(self, directory: Path, system_name: str, lifeline: Any) -> None:
        import ray

        for name in SYSTEM_VARIABLES:
            os.environ.pop(name, None)
        self._directory = directory
        self._namespace = namespace_of(system_name)
        self._held = contextlib.ExitStack()
        self._clients: dict[int, BenchSubprocess] = {}
        self._meter = CpuMeter({})
        self._lock = threading.Lock()  # `close` may run in the thread that watches the lifeline
        threading.Thread(target=self._outlive, args=(lifeline, ray.get_runtime_context().current_actor), daemon=True).start()

    def _outlive(self, lifeline: Any, own_handle: Any) -> None:
        import ray

        with contextlib.suppress(ray.exceptions.RayError):
            ray.get(lifeline.hold.remote())
        try:
            self.close()
        finally:
            ray.kill(own_handle)

    def prepare(self) -> None:
        """Create the directory. Raises `DirectoryUnusable`."""
        with self._lock:
            self._held.enter_context(temporary_directory(self._directory))

    def close(self) -> bool:
        """Stop the clients and the system, and remove the directory. Return whether it is gone."""
        with self._lock:
            while self._clients:
                self._clients.popitem()[1].kill()
            timeout_ms = int(limits.KILL_TIMEOUT_S * 1000)
            wait_for(lambda: not _kill_actors(self._namespace), timeout_ms)
            # Ray kills asynchronously, and an actor that still runs could create files again.
            wait_for(lambda: not _is_in_use(self._directory / "data"), timeout_ms)
            self._held.close()
            shutil.rmtree(self._directory, ignore_errors=True)  # Its creator may be the benchmark's process, which was killed.
            return not self._directory.exists()

    # ------------------------------------------------------------------ clients

    def start_client(self, number: int, work: ClientWork, arguments: Sequence[object]) -> None:
        """Start a `BenchSubprocess`."""
        with self._lock:
            self._clients[number] = BenchSubprocess(work, *arguments)

    def send(self, number: int, request: object) -> None:
        """Send an object to a client."""
        with self._lock:
            self._clients[number].send(request)

    def poll(self, number: int) -> Polled:
        """Wait up to `AGENT_POLL_S` for a client's next report. Raises the client's error."""
        with self._lock:
            client = self._clients[number]
            for report in client.reports(limits.AGENT_POLL_S):
                return Polled([report], False, None)
            return Polled([], client.ended, client.result)

    def stop_client(self, number: int) -> None:
        """Stop a client, if it is running."""
        with self._lock, self._clients.pop(number, contextlib.nullcontext()):
            pass

    # ------------------------------------------------------------------ measuring

    def now_ns(self) -> int:
        """Return the time on this machine's monotonic clock."""
        return time.monotonic_ns()

    def start_meter(self, pids: Mapping[str, Sequence[int]]) -> None:
        """Start to measure the CPU time of these processes, by role."""
        self._meter = CpuMeter(pids)

    def stop_meter(self, pids: Mapping[str, Sequence[int]]) -> dict[str, float | None]:
        """Return the CPU seconds since `start_meter` of each role in `pids`."""
        used = self._meter.stop()
        return {role: used[role] for role in pids}

    def cpu_s(self, pids: Mapping[str, Sequence[int]]) -> float | None:
        """Return the total CPU time of these processes, or None if one has exited."""
        return cpu_s_of(pid for group in pids.values() for pid in group)

    def largest_memory_mib(self, pids: Mapping[str, Sequence[int]]) -> dict[str, float]:
        """Return the memory use of each role's largest process."""
        return {role: largest_memory_mib(group) for role, group in pids.items()}


def _kill_actors(namespace: str) -> bool:
    """Kill all actors in the namespace, and return whether there were any. Supervisors go first: they recreate the others."""
    import ray

    listed: Any = ray.util.list_named_actors(all_namespaces=True)
    names = [one["name"] for one in listed if one["namespace"] == namespace]
    for name in sorted(names, key=lambda name: name not in SUPERVISORS):
        with contextlib.suppress(ValueError, ray.exceptions.RayError):
            ray.kill(ray.get_actor(name, namespace=namespace), no_restart=True)
    return bool(names)


def _is_in_use(directory: Path) -> bool:
    """Return whether a Ray actor on this machine has a file open in the directory."""
    real = directory.resolve()
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            is_actor = "".join(process.cmdline()[:1]).startswith("ray::")
            if is_actor and any(Path(file.path).is_relative_to(real) for file in process.open_files()):
                return True
    return False
