"""The interface of a *medium*, the storage backend of a log. ``media`` implements it for files, Redis and memory.

A log is a sequence of *segments*, numbered from 1. Only the last one grows; the others are closed. Every backend guarantees:

- After `lock`, only this process can modify the log. Each write checks ownership atomically, so a former owner cannot change
  anything when it wakes from a pause.
- A write that has returned is on disk. After `JournalFull`, the write did not happen. After `JournalBroken`, its outcome is
  unknown: all further writes stop, and the process exits.
- Any thread may read. One thread appends. Closed segments are replaced by the store's reader thread.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Protocol

from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.replication.disk_space import DiskUsage
from trilogue.actors.status import MediumStatus

Buffer = bytes | memoryview
BLOCK_BYTES = 1024 * 1024
SECTOR_BYTES = 4096
LONG_RECORD_BYTES_MIN = 128 * 1024
ZEROS = bytes(BLOCK_BYTES)


@dataclass(frozen=True, slots=True)
class Identity:
    """`incarnation` is raised when the store may have lost acknowledged data. It is then no replica until it rejoins."""

    store: str
    incarnation: int
    cluster: str
    log_id: int


class JournalBroken(InvariantBroken):
    """A write or sync failed. The stored contents are unknown until they are read again, so the process must exit."""

    final = True


class JournalFull(Exception):
    """The storage backend is full. Nothing was appended; earlier entries remain readable."""

    final = False
    """True if the journal must be reopened before the next write, even once space is available."""


class Source(Protocol):
    def sync(self, segment: int) -> int:
        """Drop stale caches, and return the segment's size in bytes. Raises `Corrupt`, `JournalBroken` or `Unavailable`."""

    def read(self, segment: int, offset: int, size: int, *, cached: bool = True) -> bytes:
        """Read exactly `size` bytes. Raises `Corrupt` if they are missing, or `Unavailable` if the backend is unreachable."""

    def damaged(self, segment: int, offset: int, what: str) -> Corrupt:
        """Return a `Corrupt` error with a one-line, actionable message. Segment 0 denotes the store's identity."""


class SegmentDraft(Source, Protocol):
    """A new version of a closed segment, readable before it replaces the original."""

    def write(self, data: bytes) -> None:
        """Append `data`. Raises `OSError`."""

    def finish(self, head: bytes) -> None:
        """Overwrite the start of the draft with `head`, and sync. Raises `OSError`."""

    def take_place(self) -> None:
        """Atomically replace the segment with this draft.

        Raises `OSError` or `Unavailable` if nothing changed, or `JournalBroken` if the outcome is unknown.
        """

    def discard(self) -> None: ...


class Reserve(Protocol):
    """Space that a full backend uses, so that messages can still be removed (``protocol.replication.disk_space``)."""

    def maintain(self, segment_bytes: int, used_bytes: int, logs: int) -> DiskUsage | None:
        """Adapt the reserve to a journal of this size, and return the backend's usage, or None if space is unlimited."""

    def make_room(self) -> None:
        """Ensure that a small write to another file in the store's directory succeeds now, if possible."""


class Medium(Source, Protocol):
    name: str
    directory: Path
    segment_bytes: int
    capacity: int
    """The space allocated for the last segment, in bytes."""
    next_incarnation: int
    """The new incarnation that the store must take because the backend may have lost acknowledged data, otherwise 0."""
    is_remote: bool
    """True if a server holds the log. The server's data and settings can change at any time, so they must be polled."""

    def read_identity(self) -> bytes | None:
        """Return the identity stored by `write_identity`, or None for a new store."""

    def lock(self, known: Identity | None) -> None:
        """Take ownership of the log. `known` is the identity that the caller has read."""

    def write_identity(self, identity: Identity) -> None:
        """Durably replace the identity. Raises `JournalFull`, `JournalBroken` or `DirectoryUnusable`."""

    def segments(self) -> list[int]:
        """Return the numbers of the existing segments, in order."""

    def resume(self, segment: int, end: int, *, cut: bool) -> None:
        """Prepare to append to the last segment at offset `end`. With `cut`, truncate the segment there."""

    def append(self, segment: int, offset: int, buffers: Sequence[Buffer], total: int, following: int = 0) -> None:
        """Write and sync `total` bytes at the log's end. Offset 0 atomically adds a segment with room for `following` more."""

    def draft(self, segment: int) -> SegmentDraft:
        """Start writing a new version of a closed segment. Raises `OSError`."""

    def discard_replaced(self) -> None:
        """Begin to remove whatever the backend still keeps of the segments' earlier versions. This does not block."""

    def reason_to_end(self, full: bool) -> str:
        """Implement `Journal.reason_to_end`. `full` is True if the last append ran out of space."""

    def status(self) -> MediumStatus:
        """Return the backend's state for status output. `bytes_free` is None if space is unlimited."""

    def close(self) -> None: ...


class SegmentReader:
    """Reads one segment in blocks. The block size starts small and grows, so reading only the first record is cheap."""

    __slots__ = ("_ahead", "_block", "_source", "_start", "number", "size")

    def __init__(self, source: Source, number: int) -> None:
        self.number = number
        self.size = source.sync(number)
        self._source = source
        self._block = memoryview(b"")
        self._start = 0
        self._ahead = 4096

    def view(self, offset: int, size: int) -> memoryview:
        """Return the `size` bytes at `offset`, or fewer at the end of the segment."""
        at = offset - self._start
        if at < 0 or at + size > len(self._block):
            is_long = size >= LONG_RECORD_BYTES_MIN  # The next record is probably long too, and would be read twice.
            self._block = memoryview(self.read(offset, size + SECTOR_BYTES if is_long else max(size, self._ahead)))
            self._start = offset
            self._ahead = SECTOR_BYTES if is_long else min(16 * self._ahead, BLOCK_BYTES)
            at = 0
        return self._block[at : at + size]

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes, unbuffered. Unreadable sectors are filled with 0xFF, as zeros would look like the log's end."""
        size = min(size, max(0, self.size - offset))
        try:
            return self._source.read(self.number, offset, size)
        except Corrupt:
            if size <= SECTOR_BYTES:
                return b"\xff" * size
        end = offset + size
        starts = (offset, *range(offset + SECTOR_BYTES - offset % SECTOR_BYTES, end, SECTOR_BYTES), end)
        return b"".join(self.read(start, stop - start) for start, stop in pairwise(starts))

    def first_nonzero(self, offset: int) -> int | None:
        while offset < self.size:
            block = self.read(offset, BLOCK_BYTES)
            if block != ZEROS[: len(block)]:
                return offset + len(block) - len(block.lstrip(b"\0"))
            offset += len(block)
        return None

    def damaged(self, offset: int, what: str) -> Corrupt:
        return self._source.damaged(self.number, offset, what)


class MemoryDraft:
    """A new version of a closed segment, buffered in memory. The `replace` callback stores it atomically."""

    def __init__(self, source: Source, segment: int, replace: Callable[[int, bytearray], None]) -> None:
        self._source = source
        self._segment = segment
        self._replace = replace
        self._data = bytearray()

    def write(self, data: bytes) -> None:
        self._data += data

    def finish(self, head: bytes) -> None:
        self._data[: len(head)] = head

    def sync(self, segment: int) -> int:
        return len(self._data)

    def read(self, segment: int, offset: int, size: int, *, cached: bool = True) -> bytes:
        return bytes(self._data[offset : offset + size])

    def damaged(self, segment: int, offset: int, what: str) -> Corrupt:
        return self._source.damaged(segment, offset, f"in its new version: {what}")

    def take_place(self) -> None:
        self._replace(self._segment, self._data)

    def discard(self) -> None:
        self._data.clear()
