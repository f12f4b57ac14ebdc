"""Tells a system that it has been backed up, for its status, its metrics and its console.

The Supervisor stores the time in the `ClusterRecord`. It is told an age, so that only its own clock is involved.
"""

import asyncio
import time
from typing import Final

from trilogue import wire
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.cluster.running.changes import request_supervisor
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import leading
from trilogue.data_tools.backups.cut import Cut

NOTE_WAIT_S: Final = 30.0
_NOT_NOTED: Final = "the backup is complete, but `trilogue status` will not show it"


async def note_backup(system: LocatedSystem, cut: Cut) -> str:
    """Record that a complete backup reaches up to `cut`. Return "", or a warning if the system could not record that."""
    supervisor = leading(cut.status["actors"])
    if supervisor is None:
        return f"{_NOT_NOTED}: no Supervisor responds"
    system = system._replace(addresses=[*dict.fromkeys([*cut.status["addresses"], *system.addresses])])
    try:
        async with asyncio.timeout(NOTE_WAIT_S):
            await request_supervisor(system, wire.BackedUp(int((time.monotonic() - cut.read_at_s) * 1000)))
    except TimeoutError:
        return f"{_NOT_NOTED}: no Supervisor has recorded it within {NOTE_WAIT_S:.0f} s"
    except TrilogueError as error:
        return f"{_NOT_NOTED}: {error}"
    return ""
