"""Locks a directory or an SQLite file for one process, and finds the process that holds a lock.

The lock is on the directory itself, because a cleanup job could delete a lock file and thereby let a second process in.

- A renamed directory stays locked. A new directory under the old name is not locked.
- The lock is released when the process that took it exits. A forked child does not hold it.
- On a network file system a directory lock is local to the machine, so a `.lock` file in the directory is locked as well.
"""

import fcntl
import os
from pathlib import Path
from weakref import WeakSet

from trilogue.actors.protocol.errors import DirectoryInUse
from trilogue.actors.runtime.private_files import private
from trilogue.actors.runtime.system_calls import lock_against_sqlite

_NETWORK_FILESYSTEMS = frozenset(
    ("9p", "afs", "beegfs", "ceph", "cifs", "gfs2", "lustre", "nfs", "nfs4", "ocfs2", "smb3", "smbfs", "vboxsf", "virtiofs")
)


class DirectoryLock:
    __slots__ = ("__weakref__", "_descriptors")

    def __init__(self, descriptors: list[int]) -> None:
        self._descriptors = descriptors
        _held.add(self)

    def release(self) -> None:
        """Release the lock. Harmless when called twice, or in a forked child."""
        while self._descriptors:
            os.close(self._descriptors.pop())


_held: WeakSet[DirectoryLock] = WeakSet()


def _release_in_child() -> None:
    for lock in list(_held):
        lock.release()  # the parent's descriptor keeps the lock


os.register_at_fork(after_in_child=_release_in_child)


def lock_directory(directory: str | os.PathLike[str]) -> DirectoryLock:
    """Lock the directory, without waiting. Raises `DirectoryInUse`, or `OSError` where locking is not possible."""
    while True:
        descriptors = [os.open(directory, os.O_RDONLY | os.O_DIRECTORY)]
        try:
            fcntl.flock(descriptors[0], fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not os.path.samestat(os.fstat(descriptors[0]), os.stat(directory)):
                continue  # the directory was replaced after it was opened
            kind = filesystem_of(directory)
            if kind in _NETWORK_FILESYSTEMS or kind.startswith("fuse."):
                descriptors.append(private(os.path.join(directory, ".lock"), os.O_RDWR | os.O_CREAT))
                fcntl.flock(descriptors[-1], fcntl.LOCK_EX | fcntl.LOCK_NB)
            lock = DirectoryLock(descriptors.copy())
            descriptors.clear()
            return lock
        except BlockingIOError:
            text = f"{os.fspath(directory)} is in use by {holder_of(directory)}"
            raise DirectoryInUse(f"{text}: stop it, or give another directory") from None
        finally:
            for descriptor in descriptors:
                os.close(descriptor)


def lock_file(path: str) -> DirectoryLock:
    """Lock an SQLite file, which is created if it is missing. Raises `BlockingIOError` if it is in use, or `OSError`."""
    descriptor = private(path, os.O_RDWR | os.O_CREAT)
    lock = DirectoryLock([descriptor])
    try:
        lock_against_sqlite(descriptor)
    except BaseException:
        lock.release()
        raise
    return lock


def holder_of(path: str | os.PathLike[str]) -> str:
    """Describe the holder of a lock on `path`: "process 123", or "another process" if unknown.

    `path` is never opened, because closing the descriptor would release all of this process's POSIX locks on the file.
    """
    try:
        seen = os.stat(path)
        place = f"{os.major(seen.st_dev):02x}:{os.minor(seen.st_dev):02x}:{seen.st_ino}"
        # The kernel lists locks a page at a time, so one reading can miss a lock while others are being released.
        locks = [line.split() for _ in range(2) for line in Path("/proc/locks").read_text().splitlines()]
        for pid in (pid for _, kind, _, _, pid, locked, *_ in locks if kind != "->" and locked == place):  # "->" marks a waiter
            # Check that this process has the file open. The listed PID may have exited, leaving the lock to a child, and may
            # now belong to an unrelated process.
            if pid != "-1" and any(_is_same_file(seen, opened) for opened in os.scandir(f"/proc/{pid}/fd")):
                return f"process {pid}"
    except OSError, ValueError:
        pass
    return "another process"


def _is_same_file(seen: os.stat_result, descriptor: os.DirEntry[str]) -> bool:
    try:
        return os.path.samestat(seen, descriptor.stat())
    except OSError:  # The process has closed this descriptor meanwhile.
        return False


def filesystem_of(path: str | os.PathLike[str]) -> str:
    """Return the type of the file system that holds `path`, such as "ext4", or "" if unknown."""
    device = os.stat(path).st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    try:
        lines = Path("/proc/self/mountinfo").read_text().splitlines()
    except OSError:
        return ""
    for line in lines:
        fields = line.split()
        _, _, mounted, *_ = fields
        if mounted == number:
            return fields[fields.index("-") + 1]
    return ""
