"""Waits for a system to become idle, and measures the CPU use of idle processes."""

import contextlib
import os
import time
from collections.abc import Iterator, Sequence
from typing import Any

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.harness.system import ROLES, MeasuredSystem
from trilogue.bench.load.machine import cpu_s_of
from trilogue.bench.output.report import Progress


class EmptyActor:
    """An actor that does nothing. It still uses CPU, because Ray wakes its process about 100 times per second."""

    async def pid(self) -> int:
        """Return the actor's PID."""
        return os.getpid()


@contextlib.contextmanager
def empty_actors(count: int) -> Iterator[list[int]]:
    """Start `count` empty Ray actors and yield their PIDs."""
    import ray

    remote: Any = ray.remote(num_cpus=0)(EmptyActor)
    empty = [remote.remote() for _ in range(count)]
    yield ray.get([actor.pid.remote() for actor in empty])


def cpu_percents(progress: Progress, seconds: int, groups: Sequence[Sequence[int]]) -> list[float]:
    """Return the CPU use of each group of PIDs over `seconds`, in % of a core. Raises `Unavailable` if a process exits."""
    began, before = time.monotonic(), [cpu_s_of(pids) for pids in groups]
    wait(progress, seconds, "measuring the idle system")
    passed_s, used = time.monotonic() - began, [cpu_s_of(pids) for pids in groups]
    if None in (*before, *used):
        raise Unavailable("an actor was replaced during the measurement, so the system was not idle: measure again")
    return [round(100 * ((now or 0.0) - (then or 0.0)) / passed_s, 2) for then, now in zip(before, used, strict=True)]


def wait(progress: Progress, seconds: int, what: str) -> None:
    """Sleep for `seconds`, and show the label `what` on the progress bar."""
    for second in range(seconds):
        progress.phase(what, second, seconds)
        time.sleep(1.0)


def actor_pids(system: MeasuredSystem) -> dict[str, int]:
    """Return the current PIDs of the SessionActors and stores, by name. A PID changes when its actor is replaced."""
    actors = system.status()["actors"]
    return {name: int(one["pid"]) for name, one in actors.items() if one.get("role") in ROLES and one.get("pid")}


def until_idle(system: MeasuredSystem, progress: Progress) -> float:
    """Wait until the actors have been idle for `QUIET_S`. Give up after `IDLE_TIMEOUT_S`. Return the seconds they were busy."""
    actors, cpu_s = system.cpu_counter()
    quiet_since = began = time.monotonic()
    used_s = cpu_s()
    while (now := time.monotonic()) - began < limits.IDLE_TIMEOUT_S and now - quiet_since < limits.QUIET_S:
        progress.phase("waiting until all are idle", int(now - began))
        time.sleep(1.0)
        before_s, used_s = used_s, cpu_s()
        if used_s is None or before_s is None:  # an actor was replaced
            actors, cpu_s = system.cpu_counter()
        if used_s is None or before_s is None or used_s - before_s > limits.QUIET_CORES * actors:
            quiet_since = time.monotonic()
    return quiet_since - began
