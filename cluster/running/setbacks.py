"""Notes that a system has gone back in time, in the ways that no backup's record shows (``protocol.format.setbacks``).

A copy of a data directory is recognized by a *witness*: an empty file, whose inode and time of change no copy can reproduce.
A change of the file's owner looks like a copy too. That only gives the keys of later calls a stamp.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.errors import DirectoryUnusable
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.cluster.files import ClusterRecord, write_whole
from trilogue.cluster.running.changes import request_supervisor
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.running.status import gather, leading

WITNESS: Final = ".witness"
FINGERPRINT: Final = ".witness-seen"


async def note_setback(system: LocatedSystem, *, is_move: bool) -> str:
    """Have the running system stamp its keys from now on. Return "", or a warning if it cannot. Raises `Unavailable`."""
    supervisor = leading((await gather(system))["actors"])
    if supervisor is None:
        return "no Supervisor responds, so a new call may get the ctx.key of a call that this system lacks"
    await request_supervisor(system, MessageType.SET_BACK, is_move)
    return ""


def noting_copy(record: ClusterRecord, data: Path) -> ClusterRecord:
    """Return the record for a start in `data`, which is set back if that directory is a copy. Write it before `witness`."""
    try:
        seen = (data / FINGERPRINT).read_bytes()
    except OSError:
        return record
    return record if seen == fingerprint(data) else record.set_back()


def witness(data: Path) -> None:
    """Let later starts recognize a copy of this directory. A full disk must not prevent this start."""
    with contextlib.suppress(OSError, DirectoryUnusable):
        if not (data / WITNESS).exists():
            write_whole(data / WITNESS, b"")
        if not (data / FINGERPRINT).exists() or (data / FINGERPRINT).read_bytes() != fingerprint(data):
            write_whole(data / FINGERPRINT, fingerprint(data))


def fingerprint(data: Path) -> bytes:
    """Return the inode and the time of change of the witness, or b"" if it is missing."""
    try:
        found = (data / WITNESS).stat()
    except OSError:
        return b""
    return f"{found.st_ino} {found.st_ctime_ns}\n".encode()
