"""The file storage backend: segments in `journal-00000001.trl` …, and the store's identity in `store.json`.

The caller holds the directory's lock. Files are created atomically: each is written under a temporary name, synced and renamed,
and then the directory is synced. A failed sync is never retried.

New files are preallocated, not zero-filled, which would delay other syncs on that disk. But the first write to a preallocated
block makes its sync write metadata too. So a small append also writes zeros to the next blocks, for the following appends.
"""

import contextlib
import errno
import mmap
import os
import re
import shutil
import threading
from collections.abc import Callable, Sequence
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Final

from trilogue.actors.journal.identity import encode_identity, unusable
from trilogue.actors.journal.media.reserve_file import ReserveFile, free_inodes
from trilogue.actors.journal.medium import BLOCK_BYTES, Buffer, Identity, JournalBroken, JournalFull
from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.replication.disk_space import lacks_inodes
from trilogue.actors.runtime import system_calls
from trilogue.actors.runtime.locks import filesystem_of
from trilogue.actors.runtime.private_files import private
from trilogue.actors.runtime.system_calls import check_platform, sync_path
from trilogue.actors.status import MediumStatus

IDENTITY: Final = "store.json"
IOVECS_MAX = 1024  # Linux's IOV_MAX
KEPT_FILES_MAX: Final = 8
ZEROED_BYTES: Final = 256 * 1024
ZEROING_APPEND_BYTES = range(1024, 48 * 1024)
"""Smaller appends rarely reach a new block. For larger ones, writing each block twice costs more than the metadata."""

_ZEROS = memoryview(bytes(ZEROED_BYTES))
_OVERWRITING_FILESYSTEMS = "ext4", "xfs"  # With copy-on-write, the zeros would use up the preallocated space.
_ENDS = "the store exits, and reads its disk again when it restarts"
_FULL = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_READ_ONLY = frozenset({errno.EROFS, errno.EACCES, errno.EPERM})
_UNREADABLE = frozenset({errno.EIO, errno.ENOENT, errno.ENXIO, getattr(errno, "EUCLEAN", errno.EIO), errno.EBADMSG})
_NAME = re.compile(r"journal-([0-9]{8,})\.trl")


class FilesMedium:
    """The log in `directory`. With a `reserve`, segments get shorter as the disk fills, and then come from the reserve."""

    def __init__(
        self, directory: Path, segment_bytes: int = DEFAULT_LIMITS.journal_file_bytes, reserve: ReserveFile | None = None
    ) -> None:
        check_platform(on_ray=False)
        self.reserve = reserve
        self.name = str(directory)
        self.directory = directory
        self.segment_bytes = segment_bytes
        self.capacity = 0
        self.next_incarnation = 0  # This backend never reports data loss, because the startup scan detects it in the files.
        self.is_remote = False
        self._segment = 0
        self._fd = -1
        self._zeroed_upto = 0  # The offset in the last segment at which the written zeros end.
        self._path = directory
        self._kept: dict[int, tuple[int, Path]] = {}  # segment -> (descriptor, path), in order of opening
        self._kept_lock = threading.Lock()

    # ------------------------------------------------------------------ the identity

    def read_identity(self) -> bytes | None:
        try:
            return (self.directory / IDENTITY).read_bytes()
        except FileNotFoundError:
            return None
        except OSError as error:
            raise self.damaged(0, 0, f"it cannot be read: {error.strerror}") from error

    def lock(self, known: Identity | None) -> None:
        """Remove the temporary files left by the process that last held the directory's lock."""
        for path in self.directory.glob("journal-*.trl.tmp"):
            path.unlink(missing_ok=True)

    def write_identity(self, identity: Identity) -> None:
        temporary = self.directory / f"{IDENTITY}.tmp"
        try:
            with open(temporary, "wb", opener=private) as file:
                file.write(encode_identity(identity) + b"\n")
                file.flush()
                system_calls.sync_file(file.fileno())
            os.rename(temporary, self.directory / IDENTITY)
            sync_path(self.directory)
        except OSError as error:
            if error.errno in _READ_ONLY:
                raise unusable(self.directory, error) from error
            raise disk_error(error, f"cannot write {temporary}") from error

    # ------------------------------------------------------------------ reading

    def segments(self) -> list[int]:
        return segments_in(self.directory)

    def sync(self, segment: int) -> int:
        """The cached pages are dropped because a failed sync can leave some that look clean but differ from the disk."""
        path = segment_path(self.directory, segment)
        fd = self._open(path, 0)
        try:
            system_calls.sync_file(fd)
            system_calls.drop_cached(fd)
            return os.fstat(fd).st_size
        except OSError as error:
            raise JournalBroken(f"cannot sync {path}: {error.strerror}; start the store again") from error
        finally:
            os.close(fd)

    def read(self, segment: int, offset: int, size: int, *, cached: bool = True) -> bytes:
        """Read with one `pread` on a new descriptor, because the write descriptor may be closed at any time."""
        path = segment_path(self.directory, segment)
        fd = self._open(path, offset)
        try:
            if not cached:
                _drop_cached(fd, offset, size)
            return _read_all(fd, path, offset, size)
        finally:
            os.close(fd)

    def read_part(self, segment: int, offset: int, size: int) -> bytes:
        """Read through a cached file descriptor, because a page of history reads many small records from one file."""
        with self._kept_lock:
            kept = self._kept.get(segment)
            if kept is None:
                if len(self._kept) >= KEPT_FILES_MAX:
                    oldest, _ = self._kept.pop(next(iter(self._kept)))
                    os.close(oldest)
                path = segment_path(self.directory, segment)
                kept = self._kept[segment] = self._open(path, offset), path
            return _read_all(*kept, offset, size)

    def _close_kept(self) -> None:
        with self._kept_lock:
            while self._kept:
                _, (descriptor, _) = self._kept.popitem()
                os.close(descriptor)

    @staticmethod
    def _open(path: Path, offset: int) -> int:
        try:
            return os.open(path, os.O_RDONLY)
        except OSError as error:
            raise _unreadable(error, path, offset) from error

    def damaged(self, segment: int, offset: int, what: str) -> Corrupt:
        return _corrupt(segment_path(self.directory, segment) if segment else self.directory / IDENTITY, offset, what)

    # ------------------------------------------------------------------ writing

    def resume(self, segment: int, end: int, *, cut: bool) -> None:
        self.close()
        self._segment = segment
        self._zeroed_upto = 0
        self._path = segment_path(self.directory, segment)
        self._fd = os.open(self._path, os.O_RDWR)
        self.capacity = os.fstat(self._fd).st_size
        if cut:
            self._cut(end)
        if self.capacity < self.segment_bytes:
            try:
                self.capacity = self._extend()
            except OSError as error:
                self._fail(error, f"cannot preallocate {self._path}", end)
            self._fdatasync()

    def _extend(self) -> int:
        if self.reserve is not None:
            return self.reserve.extend(self._fd, self.segment_bytes)
        system_calls.allocate(self._fd, self.capacity, self.segment_bytes - self.capacity)
        return self.segment_bytes

    def _preallocate(self, fd: int, needed_bytes: int) -> int:
        size = max(self.segment_bytes, needed_bytes)
        if self.reserve is not None:
            return self.reserve.preallocate(fd, needed_bytes, size)
        system_calls.allocate(fd, 0, size)
        return size

    def append(self, segment: int, offset: int, buffers: Sequence[Buffer], total: int, following: int = 0) -> None:
        if segment != self._segment:
            self._begin(segment, buffers, total, total + following)
            return
        if total in ZEROING_APPEND_BYTES and self._zeroed_upto < offset + total < self.capacity and self._overwrites:
            zeros = _ZEROS[: self.capacity - offset - total]
            buffers = [*buffers, zeros]
            total += len(zeros)
            self._zeroed_upto = offset + total
        try:
            _write_all(self._fd, buffers, total, offset)
        except OSError as error:
            self._fail(error, f"cannot write {self._path}", offset)
        self._fdatasync()

    @cached_property
    def _overwrites(self) -> bool:
        try:
            return filesystem_of(self.directory) in _OVERWRITING_FILESYSTEMS
        except OSError:  # The directory was deleted, which the store notices elsewhere.
            return False

    def _fail(self, error: OSError, what: str, end: int) -> None:
        """Raise `JournalFull` or `JournalBroken`. If space ran out, first truncate the partial write."""
        failure = disk_error(error, what)
        if isinstance(failure, JournalFull):
            self._cut(end)
        raise failure from error

    def _fdatasync(self) -> None:
        try:
            system_calls.sync_data(self._fd)
        except OSError as error:
            failure = disk_error(error, f"cannot sync {self._path}")
            failure.final = True  # A failed sync may mark unwritten pages as clean, even if the error is ENOSPC.
            raise failure from error

    def _cut(self, end: int) -> None:
        """Truncate the file at `end`. The next append starts a new file."""
        self.capacity = end
        try:
            os.ftruncate(self._fd, end)
        except OSError as error:
            raise JournalBroken(f"cannot truncate {self._path}: {error.strerror}; the store exits") from error
        self._fdatasync()

    def _begin(self, segment: int, buffers: Sequence[Buffer], total: int, needed_bytes: int) -> None:
        """Create a new segment file that starts with `buffers`. After `JournalFull`, the directory is unchanged."""
        path = segment_path(self.directory, segment)
        temporary = path.with_name(path.name + ".tmp")
        what = f"cannot make {path}"
        fd = -1
        if self.reserve is not None:
            self.reserve.release_inodes()
        try:
            fd = private(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
            capacity = self._preallocate(fd, needed_bytes)
            _write_all(fd, buffers, total, 0)
            system_calls.sync_file(fd)
            os.rename(temporary, path)
        except OSError as error:
            if fd >= 0:
                os.close(fd)
            with contextlib.suppress(OSError):
                os.unlink(temporary)
            raise disk_error(error, what) from error
        try:
            sync_path(self.directory)
        except OSError as error:
            # Stop writing. The new file may survive a crash, and the previous file must not grow once it has a successor.
            os.close(fd)
            raise JournalBroken(f"{what}: {error.strerror}; {_ENDS}") from error
        self._close_last()
        self._segment = segment
        self._zeroed_upto = 0
        self._fd = fd
        self._path = path
        self.capacity = capacity

    def draft(self, segment: int) -> FileDraft:
        return FileDraft(self.directory, segment, self._close_kept, self.reserve)

    # ------------------------------------------------------------------ monitoring

    def discard_replaced(self) -> None:
        """Nothing is kept of a replaced segment."""

    def reason_to_end(self, full: bool) -> str:
        """If the disk was full and has space again, return that as the reason to restart. Otherwise return ""."""
        has_bytes = full and shutil.disk_usage(self.directory).free >= 2 * self.segment_bytes
        if has_bytes and not lacks_inodes(free_inodes(self.directory), was_full=True):
            return "the disk has room again: the journal is reopened"
        return ""

    def status(self) -> MediumStatus:
        return {"bytes_free": shutil.disk_usage(self.directory).free}

    def close(self) -> None:
        self._close_kept()
        self._close_last()

    def _close_last(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
            self._segment = 0


class FileDraft:
    """A new version of a closed segment file. After a crash, either the old or the new version exists."""

    def __init__(self, directory: Path, segment: int, replaced: Callable[[], None], reserve: ReserveFile | None) -> None:
        """`replaced` is called after the rename to close the old file's descriptors, so that its disk space is freed."""
        self._directory = directory
        self._replaced = replaced
        self._reserve = reserve
        self._allocated_bytes = 0
        self._path = segment_path(directory, segment)
        self._temporary = self._path.with_name(self._path.name + ".tmp")
        if reserve is not None:
            reserve.release_inodes()
        self._file = open(self._temporary, "w+b", opener=private)  # noqa: SIM115

    def write(self, data: bytes) -> None:
        if self._reserve is not None and (missing := self._file.tell() + len(data) - self._allocated_bytes) > 0:
            size = max(missing, BLOCK_BYTES)
            self._reserve.allocate(self._file.fileno(), self._allocated_bytes, size)
            self._allocated_bytes += size
            self._reserve.draft_bytes = self._allocated_bytes
        self._file.write(data)

    def finish(self, head: bytes) -> None:
        self._file.truncate()
        self._file.seek(0)
        self._file.write(head)
        self._file.flush()
        system_calls.sync_file(self._file.fileno())

    def sync(self, segment: int) -> int:
        fd = self._file.fileno()
        system_calls.drop_cached(fd)
        return os.fstat(fd).st_size

    def read(self, segment: int, offset: int, size: int, *, cached: bool = True) -> bytes:
        return _read_all(self._file.fileno(), self._temporary, offset, size)

    def damaged(self, segment: int, offset: int, what: str) -> Corrupt:
        return _corrupt(self._temporary, offset, what)

    def take_place(self) -> None:
        os.rename(self._temporary, self._path)
        self._replaced()
        self._file.close()
        try:
            sync_path(self._directory)
        except OSError as error:
            raise JournalBroken(f"cannot sync the name of {self._path}: {error.strerror}; the store exits") from error
        self._end()

    def discard(self) -> None:
        with contextlib.suppress(OSError):  # Closing writes the buffer, which fails again on a full disk.
            self._file.close()
        self._temporary.unlink(missing_ok=True)
        self._end()

    def _end(self) -> None:
        if self._reserve is not None:
            self._reserve.end_draft()


@lru_cache(maxsize=1024)  # Every record read needs a path, and building it takes twice as long as opening the file.
def segment_path(directory: Path, segment: int) -> Path:
    return directory / f"journal-{segment:08d}.trl"


def segments_in(directory: Path) -> list[int]:
    found = (_NAME.fullmatch(name) for name in os.listdir(directory))
    return sorted(int(match[1]) for match in found if match)


def disk_error(error: OSError, what: str) -> JournalFull | JournalBroken:
    if error.errno in _FULL:
        return JournalFull(f"{what}: {error.strerror}; free some space, then start the store again")
    return JournalBroken(f"{what}: {error.strerror}; {_ENDS}")


def _corrupt(path: Path, offset: int, what: str) -> Corrupt:
    return Corrupt(f"{path} is damaged at byte {offset}: {what}; it is backfilled from other stores")


def _unreadable(error: OSError, path: Path, offset: int) -> Exception:
    """Convert an `OSError` from an open or read to `Corrupt` if it indicates damage. Return other errors unchanged."""
    if error.errno in _UNREADABLE:
        return _corrupt(path, offset, f"it cannot be read: {error.strerror}")
    return error


def _write_all(fd: int, buffers: Sequence[Buffer], left: int, offset: int) -> None:
    while left:
        done = system_calls.write_at(fd, buffers if len(buffers) <= IOVECS_MAX else buffers[:IOVECS_MAX], offset)
        if done == 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        left -= done
        offset += done
        buffers = _without_first(buffers, done) if left else ()


def _without_first(buffers: Sequence[Buffer], done: int) -> list[Buffer]:
    for k, buffer in enumerate(buffers):
        if done < len(buffer):
            return [memoryview(buffer)[done:], *buffers[k + 1 :]]
        done -= len(buffer)
    return []


def _read_all(fd: int, path: Path, offset: int, size: int) -> bytes:
    try:
        data = os.pread(fd, size, offset)
        while len(data) < size:
            more = os.pread(fd, size - len(data), offset + len(data))
            if not more:
                raise _corrupt(path, offset + len(data), "the file ends here")
            data += more
    except OSError as error:
        raise _unreadable(error, path, offset) from error
    return data


def _drop_cached(fd: int, offset: int, size: int) -> None:
    first = offset - offset % mmap.PAGESIZE
    last = offset + size + -(offset + size) % mmap.PAGESIZE
    with contextlib.suppress(OSError):
        system_calls.drop_cached(fd, first, last - first)
