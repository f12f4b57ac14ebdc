"""Notes that a system has gone back in time, in the ways that no backup's record shows (``format.marks``).

A copy of a data directory is recognized by a *witness*: an empty file, whose inode and time of change no copy can reproduce.
A change of the file's owner looks like a copy too. That only gives the keys of later calls a stamp.
"""

import contextlib
from pathlib import Path
from typing import Final

from trilogue import wire
from trilogue.actors.protocol.errors import DirectoryUnusable
from trilogue.cluster.files import ClusterRecord, write_whole
from trilogue.cluster.running.changes import request_supervisor
from trilogue.cluster.running.locate import LocatedSystem, ask_all, is_response
from trilogue.cluster.running.status import gather, leading, stores_in

WITNESS: Final = ".witness"
FINGERPRINT: Final = ".witness-seen"


async def note_setback(system: LocatedSystem, *, is_move: bool) -> None:
    """Have the running system stamp its keys from now on. Raises `Unavailable` if no Supervisor does that.

    A system that no Supervisor has started, such as a `TestSystem`, has no record for stamps, and is left alone.
    """
    actors = (await gather(system))["actors"]
    if leading(actors) is None:
        stores = [store["address"] for store in stores_in(actors).values()]
        routes = (await ask_all(stores, system.trust, wire.Where())).values()
        if routes and all(is_response(route) and not route["actors"] for route in routes):  # Only a Supervisor names these.
            return
    await request_supervisor(system, wire.SetBack(is_move))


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
