"""Keeps a command that runs as root from leaving files that another user, such as a service's, cannot continue with. Rules:

1. A directory that is in use belongs to the owner of its *marker*, a file that trilogue has written there. So root can always
   continue what it has begun.
2. Any other path belongs to its owner, or to that of its nearest existing parent, if that user has an account. A container's
   volume often belongs to a user of the host, for whom nothing runs in the container.
3. Root is refused in another user's directory, unless the file system gives its files away, as NFS does with `root_squash`.
   Changing the owner afterwards would not cover a killed command, or the processes that a command leaves running.
4. A single file is given to its user before it appears.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import stat
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.errors import DirectoryUnusable

ROOT_UID: Final = 0
RECORD_MARKER: Final = "cluster.json"
"""The marker of a data directory, and of a backup."""


def other_owner(path: Path, marker: str = RECORD_MARKER) -> int | None:
    """Return the id of the user for whose sake this process must not write at `path`, or None. `marker` is a glob pattern."""
    if os.geteuid() != ROOT_UID:
        return None
    with contextlib.suppress(OSError):  # The write itself reports an unusable path.
        nearest, marked = _nearest(path), min(path.glob(marker), default=None)
        uid = (marked or nearest).stat().st_uid
        if uid != ROOT_UID and (marked or _account(uid)) and not _gives_files_away(nearest):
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
