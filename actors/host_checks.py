"""Checks this machine and one disk for `trilogue doctor`. Runs in a store or in the command's own process."""

import contextlib
import os
import platform
import resource
import shutil
import sqlite3
import tempfile
from collections.abc import Callable
from pathlib import Path
from time import monotonic
from typing import Any, Final

from trilogue.actors.net.tls import CERTIFICATE, check_actors_files, read_pem
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.runtime import system_calls

SYNCS: Final = 30
SYNCS_S_MAX: Final = 2.0
RAY_VARIABLES: Final = ("RAY_gcs_", "RAY_STARTED_BY_")

further_checks: list[Callable[[], dict[str, Any]]] = []
"""The process that hosts a store adds the checks that need Ray, which this package does not import."""


def checkup(directory: str, tls: str = "") -> dict[str, Any]:
    """Return host and disk diagnostics as plain values. Spends up to 2 s measuring sync latency in `directory`."""
    from importlib.metadata import PackageNotFoundError, version

    found: dict[str, Any] = {
        "directory": directory,
        "open_files_max": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        "versions": {"Python": platform.python_version(), "SQLite": sqlite3.sqlite_version},
    }
    for name in ("trilogue", "Ray"):
        with contextlib.suppress(PackageNotFoundError):
            found["versions"][name] = version(name)
    if os.environ.get("RAY_RAYLET_PID"):  # Set only in Ray workers, whose environment shows their Ray node's settings.
        found["ray_memory_monitor"] = os.environ.get("RAY_memory_monitor_refresh_ms") != "0"  # noqa: SIM112
        found["ray_variables"] = {name: value for name, value in os.environ.items() if name.startswith(RAY_VARIABLES)}
        if os.environ.get("RAY_REDIS_ADDRESS"):
            found["ray_variables"]["RAY_REDIS_ADDRESS"] = ""  # The value may hold a password.
        with contextlib.suppress(OSError, ValueError):
            own, raylets = (int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for pid in ("self", os.getppid()))
            found["oom_score_raised_by"] = own - max(raylets, 0)
    for check in further_checks:
        found |= check()
    if tls:
        found["certificate"] = b""
        with contextlib.suppress(OSError):
            found["certificate"] = read_pem(Path(tls, CERTIFICATE))
        try:
            check_actors_files(tls, mutual=False)
        except TrilogueError as error:
            found["certificate_problem"] = str(error)
    try:
        disk = shutil.disk_usage(directory)
        return found | {"bytes": disk.total, "bytes_free": disk.free, "syncs_s": sorted(time_syncs_s(directory, SYNCS))}
    except OSError as error:
        return found | {"disk_problem": str(error.strerror)}


def time_syncs_s(directory: str, count: int) -> list[float]:
    """Return the durations of `count` small synced writes, or of as many as begin within 2 s. Raises `OSError`."""
    waits_s: list[float] = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        while len(waits_s) < count and sum(waits_s) < SYNCS_S_MAX:
            began_s = monotonic()
            os.pwrite(file.fileno(), os.urandom(4096), 0)
            system_calls.sync_data(file.fileno())
            waits_s.append(monotonic() - began_s)
    return waits_s
