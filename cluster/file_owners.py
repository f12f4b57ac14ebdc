"""Keeps a command that runs as root from leaving files that another user, such as a service's, cannot continue with.

Root is refused in another user's directory, unless the file system gives its files away, as NFS does with `root_squash`.
Changing the owner afterwards would not cover a killed command, or the processes that it leaves running. A single file is given
to its user before it appears.

A directory that is in use belongs to the owner of its *marker*, a file that trilogue has written there, so root can always
continue what it has begun. Any other path belongs to its owner, or to that of its nearest existing parent, if that user has an
account. A container's volume often belongs to a user of the host, whose id may happen to have an account in the image. So in a
container, the user must also have a process, and otherwise root only gets a warning.
"""

import contextlib
import os
import pwd
import stat
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.errors import DirectoryUnusable
from trilogue.cluster.terminal import warn

ROOT_UID: Final = 0
RECORD_MARKER: Final = "cluster.json"
"""The marker of a data directory, and of a backup."""
_FIRST_PID_NAMESPACE: Final = 0xEFFFFFFC  # Linux gives it this inode number.
_warned: Final = set[tuple[Path, int]]()  # A command writes to a few directories at most.


def other_owner(path: Path, marker: str = RECORD_MARKER) -> int | None:
    """Return the id of the user for whose sake this process must not write at `path`, or None. `marker` is a glob pattern."""
    if os.geteuid() != ROOT_UID:
        return None
    with contextlib.suppress(OSError):  # The write itself reports an unusable path.
        nearest, marked = _nearest(path), min(path.glob(marker), default=None)
        uid = (marked or nearest).stat().st_uid
        if uid != ROOT_UID and (marked or _is_present(uid)) and not _gives_files_away(nearest):
            return uid
    return None


def refuse_root(path: Path, marker: str = RECORD_MARKER, *, source: Path | None = None) -> None:
    """Raise `DirectoryUnusable` if this process is root, and `path` is another user's.

    `source` is the data directory from which the content comes. Where anyone may write, a new `path` is for its user.
    """
    if os.geteuid() != ROOT_UID:
        return
    uid, is_new = other_owner(path, marker), not any(path.glob(marker))
    if uid is None and is_new and source is not None and _nearest(path).stat().st_mode & stat.S_IWOTH:
        uid = other_owner(source)
    if uid is not None:
        user = user_word(uid)
        other_way = ", or name a directory that belongs to root alone" if is_new else ""
        raise DirectoryUnusable(
            f"the user {user} could not use what root writes to {path}: run the command with `sudo -u {user}`{other_way}"
        )
    if is_new:
        _warn_of_owner(path)


def hand_over(descriptor: int, path: Path) -> None:
    """As root, give the open file that will become `path` to the owner of the file that it replaces, or of its directory."""
    # In a directory such as /tmp, anyone could have created the file in order to receive a secret.
    if os.geteuid() == ROOT_UID and not path.parent.stat().st_mode & stat.S_IWOTH:
        found = path.lstat() if os.path.lexists(path) else path.parent.stat()
        with contextlib.suppress(OSError):  # Some file systems have no owners.
            os.fchown(descriptor, found.st_uid, found.st_gid)


def user_word(uid: int) -> str:
    """Return the user as `sudo -u` takes it."""
    return _account(uid) or f"'#{uid}'"


def _is_present(uid: int) -> bool:
    return bool(_account(uid)) and (not _is_in_container() or _has_process(uid))


def _warn_of_owner(path: Path) -> None:
    """Warn once for each directory whose owner has an account, but no process."""
    with contextlib.suppress(OSError):
        uid = (nearest := _nearest(path)).stat().st_uid
        if uid != ROOT_UID and (user := _account(uid)) and not _is_present(uid) and (nearest, uid) not in _warned:
            _warned.add((nearest, uid))
            text = f"root writes to {path}, although {nearest} belongs to {user}"
            warn(f"{text}: if that user must use the files, run the command with `sudo -u {user}`")


def _is_in_container() -> bool:
    with contextlib.suppress(OSError):
        return os.stat("/proc/self/ns/pid").st_ino != _FIRST_PID_NAMESPACE
    return False


def _has_process(uid: int) -> bool:
    import psutil  # Every command imports this module, and few get here.

    return any(uid in (process.info["uids"] or ()) for process in psutil.process_iter(["uids"]))


def _account(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return ""


def _nearest(path: Path) -> Path:
    real = Path(os.path.realpath(path))
    return next(one for one in (real, *real.parents) if os.path.exists(one))


def _gives_files_away(directory: Path) -> bool:
    import tempfile  # Every command imports this module, and few get here.

    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=directory) as probe:
        return os.fstat(probe.fileno()).st_uid != ROOT_UID
    return False
