"""The file `reserve`, which holds disk space for freeing a full store (``protocol.replication.disk_space``).

- The file is allocated but never written, so no other program can take its space. It has no content, and may be deleted.
- The file shrinks only just before its space is used, and only by that much. It grows again as soon as there is room.
- SQLite and small files cannot allocate in advance. For them, the file gives up enough to keep `SLACK_BYTES` free. Regular
  checks give up at most half of `METADATA_BYTES` in that way, because another program may take whatever is free.
- The file's size is its only state, so a process that must write `cluster.json` can shrink it too.
- The stores on one disk pool their reserves, because the last one to grow its file may have found no space.
- Empty files, `.reserve-1` and so on, hold inodes in the same way. Some are removed just before a file is created.
"""

import contextlib
import errno
import os
import shutil
import threading
from pathlib import Path
from typing import Final

from trilogue.actors.protocol.limits import KIB, MIB
from trilogue.actors.protocol.replication.disk_space import METADATA_BYTES, RESERVE_INODES, DiskUsage, reserve_bytes
from trilogue.actors.runtime import system_calls
from trilogue.actors.runtime.private_files import create_file, private

FILE: Final = "reserve"
NO_SPACE: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
SLACK_BYTES: Final = MIB
SMALL_WRITE_BYTES: Final = 256 * KIB
SHORT_SEGMENT_BYTES: Final = MIB
ALLOCATION_TRIES: Final = 3
SLACK_INODES: Final = 4
"""Enough for the files that a store creates at once, such as those of an SQLite database."""


class ReserveFile:
    def __init__(self, directory: Path) -> None:
        self.draft_bytes = 0
        """The space that a running compaction occupies. It counts as a part of the reserve."""
        self._directory = directory
        self._path = directory / FILE
        self._wanted_bytes = 0
        self._holds_inodes = False
        self._lock = threading.RLock()

    def maintain(self, segment_bytes: int, used_bytes: int, logs: int) -> DiskUsage | None:
        """Bring the file to its due size as far as possible. Return None if the file system reports no size."""
        with self._lock:
            try:
                disk = shutil.disk_usage(self._directory)
            except OSError:
                return None
            if not disk.total:
                return None
            self._wanted_bytes = reserve_bytes(disk.total, segment_bytes, used_bytes, logs)
            inodes = self._hold_inodes()
            held_bytes = self._held_bytes()
            missing_bytes = self._wanted_bytes - self.draft_bytes - held_bytes
            if missing_bytes < 0 and not self.draft_bytes:
                self._shrink(-missing_bytes)
            elif disk.free < SLACK_BYTES:
                self._shrink(min(SLACK_BYTES - disk.free, METADATA_BYTES // 2 - missing_bytes))
            elif not self._grow(min(missing_bytes, disk.free - SLACK_BYTES)):
                return DiskUsage(disk.total, -missing_bytes, (), inodes)  # `disk.free` does not show an exhausted quota.
            stores = tuple(one._directory.name for one in self._pool())
            return DiskUsage(disk.total, disk.free - missing_bytes, stores, inodes)

    def make_room(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            self._shrink(SMALL_WRITE_BYTES - shutil.disk_usage(self._directory).free)
            self.release_inodes()

    def release_inodes(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            if (free := free_inodes(self._directory)) is not None and free < SLACK_INODES:
                self._holds_inodes = False
                for path in [path for path in self._inode_files() if path.exists()][: SLACK_INODES - free]:
                    path.unlink()

    def _hold_inodes(self) -> int | None:
        """Create the files that hold inodes if there is room. Return how many inodes are free, or None if unlimited."""
        free = None
        with contextlib.suppress(OSError):
            free = free_inodes(self._directory)
            if free is not None and not self._holds_inodes and free >= RESERVE_INODES + SLACK_INODES:
                for path in self._inode_files():
                    create_file(path)
                self._holds_inodes = True
                free = free_inodes(self._directory)
        return free

    def _inode_files(self) -> list[Path]:
        return [self._directory / f".{FILE}-{number}" for number in range(1, RESERVE_INODES + 1)]

    def preallocate(self, fd: int, needed_bytes: int, wanted_bytes: int) -> int:
        """Allocate a segment file, and return its size. Raises `OSError` if not even the reserve has `needed_bytes`."""
        least = max(needed_bytes, min(wanted_bytes, SHORT_SEGMENT_BYTES))
        size = min(wanted_bytes, shutil.disk_usage(self._directory).free // 4)
        if size > least and _try_to_allocate(fd, 0, size):
            return size
        os.ftruncate(fd, 0)
        self.allocate(fd, 0, least)
        return least

    def extend(self, fd: int, wanted_bytes: int) -> int:
        """Enlarge a segment file towards `wanted_bytes` if that needs nothing from the reserve, and return its size."""
        size = os.fstat(fd).st_size
        more = min(wanted_bytes, shutil.disk_usage(self._directory).free // 4) - size
        if more > 0:
            _try_to_allocate(fd, size, more)
        return os.fstat(fd).st_size

    def allocate(self, fd: int, offset: int, size: int) -> None:
        """Allocate a range of a file, from the reserve if the disk is full. Raises `OSError`."""
        with self._lock:
            if _try_to_allocate(fd, offset, size):
                return
            pool = self._pool()
            for _ in range(ALLOCATION_TRIES * len(pool)):  # Another store or program may take the released space first.
                missing_bytes = size
                for reserve in pool:
                    released_bytes = max(0, min(missing_bytes, reserve._held_bytes() - SLACK_BYTES))
                    reserve._shrink(released_bytes)
                    missing_bytes -= released_bytes
                if _try_to_allocate(fd, offset, size):
                    return
            system_calls.allocate(fd, offset, size)

    def end_draft(self) -> None:
        """Take back the space that a compaction has used, before another program can take it."""
        with self._lock, contextlib.suppress(OSError):
            self.draft_bytes = 0
            self._grow(min(self._wanted_bytes - self._held_bytes(), shutil.disk_usage(self._directory).free - SLACK_BYTES))

    def _pool(self) -> list[ReserveFile]:
        """Return this reserve, and then the others on its disk."""
        stores = _stores_on_disk_of(self._directory, self._directory.parent)
        return [self, *(ReserveFile(store) for store in stores if store != self._directory)]

    def _held_bytes(self) -> int:
        try:
            return self._path.stat().st_size
        except OSError:
            return 0

    def _shrink(self, size: int) -> None:
        if size > 0:
            with contextlib.suppress(OSError):
                os.truncate(self._path, max(0, self._held_bytes() - size))

    def _grow(self, size: int) -> bool:
        """Return False if there was no space. Other errors are left to the journal, which meets them too."""
        if size > 0:
            try:
                fd = private(self._path, os.O_WRONLY | os.O_CREAT)
                try:
                    system_calls.allocate(fd, self._held_bytes(), size)
                finally:
                    os.close(fd)
            except OSError as error:
                return error.errno not in NO_SPACE
        return True


def free_inodes(directory: Path) -> int | None:
    """Return how many more files fit on the disk, or None if it has no such limit, as with Btrfs. Raises `OSError`."""
    disk = os.statvfs(directory)
    return disk.f_favail if disk.f_files else None


def make_room_in(data: Path) -> None:
    """Make room for a small file in a data directory, from the reserves of the stores on the same disk."""
    with contextlib.suppress(OSError):
        if shutil.disk_usage(data).free >= SMALL_WRITE_BYTES and free_inodes(data) != 0:
            return
        for store in _stores_on_disk_of(data, data):
            ReserveFile(store).make_room()


def _stores_on_disk_of(place: Path, data: Path) -> list[Path]:
    """Return the directories of the stores in `data` that have a reserve on the same disk as `place`."""
    stores = []
    for path in data.glob(f"store-*/{FILE}"):
        with contextlib.suppress(OSError):
            if path.stat().st_dev == place.stat().st_dev:
                stores.append(path.parent)
    return stores


def _try_to_allocate(fd: int, offset: int, size: int) -> bool:
    """Return False if there is no space. Raises any other `OSError`."""
    try:
        system_calls.allocate(fd, offset, size)
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        return False
    return True
