"""Describes the machine and the code version behind a result, and measures the CPU time of processes.

A fact that cannot be determined is reported as unknown and never aborts a measurement.
"""

import contextlib
import os
import platform
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any, Final

import psutil

from trilogue.actors.protocol.limits import MIB
from trilogue.actors.runtime.locks import filesystem_of

SPAN_S_MIN: Final = 0.2  # shorter measurements are too coarse: the kernel counts other processes' CPU time in 10 ms ticks

type Pids = Mapping[str, Sequence[int]]  # by role
type StopMeter = Callable[[], dict[str, float | None]]
"""Returns the CPU seconds of each role. A value is None if the role has no known process, or if one has exited."""


def start_meter(pids: Pids) -> StopMeter:
    before = {role: cpu_s_of(group) for role, group in pids.items()}

    def used_s(role: str) -> float | None:
        then, now = before[role], cpu_s_of(pids[role])
        return None if then is None or now is None else now - then

    return lambda: {role: used_s(role) for role in pids}


def cpu_s_of(pids: Iterable[int]) -> float | None:
    """Return the total CPU time of these processes, or None if `pids` is empty or a process has exited."""
    try:
        times = [psutil.Process(pid).cpu_times() for pid in pids]
    except psutil.Error:
        return None
    return sum(each.user + each.system for each in times) if times else None


def add_cpu_s(total: dict[str, float | None], more: Mapping[str, float | None]) -> None:
    """Add the CPU times in `more` to `total`, by role. A sum is None if either value is None."""
    for role, used_s in more.items():
        before_s = total.get(role, 0.0)
        total[role] = None if used_s is None or before_s is None else before_s + used_s


def largest_memory_mib(pids: Iterable[int]) -> float:
    """Return the largest resident size among the processes that exist, without shared pages: the kernel can reclaim those."""
    largest = 0.0
    for pid in pids:
        with contextlib.suppress(psutil.Error):
            used = psutil.Process(pid).memory_info()
            largest = max(largest, round((used.rss - used.shared) / MIB, 1))
    return largest


def us_each(cpu_s: float | None, count: int, digits: int = 3) -> float | None:
    return None if cpu_s is None else round(cpu_s / count * 1e6, digits)


def _cpu_model() -> str:
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


def machine_facts(data: Path) -> dict[str, Any]:
    return {
        "cpu": _cpu_model(),
        "cores": os.cpu_count() or 0,
        "memory_gib": round(psutil.virtual_memory().total / (1 << 30), 1),
        "kernel": f"{platform.system()} {platform.release()}",
        "python": platform.python_version(),
        "filesystem": filesystem_of(data) or "unknown",
    }


def commit() -> str:
    # Run git only in a checkout, which has pyproject.toml beside the package. Inside site-packages, git could describe an
    # unrelated repository.
    here = Path(__file__).resolve().parents[2]
    if (here / "pyproject.toml").is_file():
        command = ["git", "-C", str(here), "describe", "--always", "--dirty", "--tags"]
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            return subprocess.run(command, capture_output=True, text=True, timeout=10, check=True).stdout.strip()
    try:
        return f"trilogue {metadata.version('trilogue')}"
    except metadata.PackageNotFoundError:
        return "unknown"
