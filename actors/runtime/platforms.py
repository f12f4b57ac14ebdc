"""What a machine needs to run a trilogue system. Clients need less: they also run on macOS and with an older SQLite."""

from __future__ import annotations

import sqlite3
import sys
from typing import Final

from trilogue.actors.protocol.errors import LaunchError

OLDEST_SQLITE: Final = (3, 37)
"""The first version with STRICT tables, which the register and the index use."""


def platform_problem() -> str:
    """Return one line that says why stores cannot run on this machine; empty if they can."""
    system: str = sys.platform
    if system != "linux":
        name = "macOS" if system == "darwin" else system
        return f"a trilogue system needs Linux, and this is {name}: run it in a Linux VM or container; clients work here"
    if sqlite3.sqlite_version_info < OLDEST_SQLITE:
        return (
            f"a trilogue system needs SQLite {OLDEST_SQLITE[0]}.{OLDEST_SQLITE[1]} or newer, and this Python has "
            f"{sqlite3.sqlite_version}: use a Python with a newer SQLite"
        )
    return ""


def check_platform() -> None:
    """Raise `LaunchError` if stores cannot run on this machine."""
    if problem := platform_problem():
        raise LaunchError(problem)
