"""What a machine needs to run a trilogue system. A client also runs with an older SQLite."""

import sqlite3
import sys
from typing import Final

from trilogue.actors.protocol.errors import LaunchError

OLDEST_SQLITE: Final = (3, 37)
"""The first version with STRICT tables, which the register and the index use."""


def platform_problem(*, on_ray: bool = True) -> str:
    """Return one line that says why a system cannot run on this machine; empty if it can."""
    system: str = sys.platform
    if system == "darwin" and on_ray:
        advice = "use `trilogue dev` or launch(in_process=True), or a Linux VM or container"
        return f"a trilogue system on Ray needs Linux, and this is macOS: {advice}"
    if system not in ("linux", "darwin"):
        return f"a trilogue system needs Linux, and this is {system}: run it and its clients in a Linux VM or container"
    if sqlite3.sqlite_version_info < OLDEST_SQLITE:
        return (
            f"a trilogue system needs SQLite {OLDEST_SQLITE[0]}.{OLDEST_SQLITE[1]} or newer, and this Python has "
            f"{sqlite3.sqlite_version}: use a Python with a newer SQLite"
        )
    return ""


def check_platform(*, on_ray: bool = True) -> None:
    if problem := platform_problem(on_ray=on_ray):
        raise LaunchError(problem)
