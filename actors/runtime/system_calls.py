"""What a machine needs to run a system, and the system calls that differ between Linux and macOS. Those raise `OSError`.

Some constants are given as numbers, because Python lacks them if it was built with an old C library, as many conda builds were.
"""

import errno
import fcntl
import os
import socket
import sqlite3
import struct
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

from trilogue.actors.protocol.errors import LaunchError

_IS_MACOS: Final = str(sys.platform) == "darwin"
BOOT_CLOCK: Final[int] = time.CLOCK_MONOTONIC if _IS_MACOS else getattr(time, "CLOCK_BOOTTIME", 7)
"""A clock that never jumps, and keeps running while the machine sleeps."""
TCP_USER_TIMEOUT: Final[int] = getattr(socket, "TCP_USER_TIMEOUT", 18)  # Only Linux has this option.
_F_OFD_SETLK: Final = 37  # Linux
_FLOCK: Final = struct.Struct("hhqqi4x")

# These are defined in macOS's sys/fcntl.h.
_F_PREALLOCATE: Final = 42
_F_FULLFSYNC: Final = 51
_F_ALLOCATEALL: Final = 4
_F_PEOFPOSMODE: Final = 3
_FSTORE: Final = struct.Struct("Iiqqq")
_UNSUPPORTED: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})
OLDEST_SQLITE: Final = (3, 37)
"""The first version with STRICT tables, which the register and the index use. A client can do without."""


def sync_file(fd: int) -> None:
    """Make a file or a directory durable. On macOS, a plain fsync would leave the data in the drive's cache."""
    if not (_IS_MACOS and _control(fd, _F_FULLFSYNC, 0)):
        os.fsync(fd)


def lock_against_sqlite(fd: int) -> None:
    """Lock a file, also against SQLite's locks, until this descriptor is closed. Raises `BlockingIOError` if it is locked.

    Unlike a POSIX lock, this one survives when the process closes another descriptor of the file.
    """
    if _IS_MACOS:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)  # There, it conflicts with POSIX locks.
        return
    fcntl.fcntl(fd, _F_OFD_SETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 1, 0, 0))
    fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)  # /proc/locks names the process only for this lock on the first byte.


def sync_path(path: str | os.PathLike[str]) -> None:
    """Like `sync_file`, for a file or a directory that is not open. Raises `OSError`."""
    fd = os.open(path, os.O_RDONLY)
    try:
        sync_file(fd)
    finally:
        os.close(fd)


def sync_data(fd: int) -> None:
    """Like `sync_file`, but the file's times may be left out."""
    if _IS_MACOS:
        sync_file(fd)
    else:
        os.fdatasync(fd)


def allocate(fd: int, offset: int, size: int) -> None:
    """Reserve disk space for this range at the end of a file, and extend the file with zeros."""
    if not _IS_MACOS:
        os.posix_fallocate(fd, offset, size)
    elif (missing_bytes := offset + size - os.fstat(fd).st_size) > 0:
        _control(fd, _F_PREALLOCATE, _FSTORE.pack(_F_ALLOCATEALL, _F_PEOFPOSMODE, 0, missing_bytes, 0))
        os.ftruncate(fd, offset + size)


def write_at(fd: int, buffers: Sequence[Any], offset: int) -> int:
    """Write the buffers in one call, and return the number of written bytes. A Python for macOS may lack `pwritev`."""
    return os.pwrite(fd, b"".join(buffers), offset) if _IS_MACOS else os.pwritev(fd, buffers, offset)


def drop_cached(fd: int, offset: int = 0, size: int = 0) -> None:
    """Make the next read of a range, by default the whole file, come from the disk. macOS has no such call."""
    if not _IS_MACOS:
        os.posix_fadvise(fd, offset, size, os.POSIX_FADV_DONTNEED)


def usable_cores() -> int:
    return (os.cpu_count() or 1) if _IS_MACOS else len(os.sched_getaffinity(0))


def _control(fd: int, command: int, argument: Any) -> bool:
    """Call `fcntl`, and return False if the file system lacks the command, as network file systems do."""
    try:
        fcntl.fcntl(fd, command, argument)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    return True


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
