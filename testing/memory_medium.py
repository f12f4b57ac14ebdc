"""An in-memory storage backend for tests and the simulation. It can simulate a full disk and a crash during a write."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from trilogue.actors.journal.identity import encode_identity
from trilogue.actors.journal.medium import Buffer, Identity, JournalBroken, JournalFull, MemoryDraft
from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.status import MediumStatus

SEGMENT_BYTES: Final = 1024 * 1024


class MemoryDisk:
    """The state that survives a process or machine crash. Tests may modify every field."""

    def __init__(self) -> None:
        self.identity: bytes | None = None
        self.segments: dict[int, bytearray] = {}
        self.owner = 0
        self.bytes_free: int | None = None
        """Free space in bytes, or None for unlimited."""
        self.stops_in_write: Callable[[bytes], bytes] | None = None
        """If set, the next append crashes the machine. The function maps the written bytes to those that reach the disk."""


class MemoryMedium:
    """A log stored on a `MemoryDisk`. Segments are preallocated, like segment files."""

    def __init__(self, disk: MemoryDisk, directory: Path, segment_bytes: int = SEGMENT_BYTES) -> None:
        self.name = "a disk in memory"
        self.directory = directory
        self.segment_bytes = segment_bytes
        self.capacity = 0
        self.next_incarnation = 0
        self.is_remote = False
        self._disk = disk
        self._owner = 0

    def read_identity(self) -> bytes | None:
        return self._disk.identity

    def lock(self, known: Identity | None) -> None:
        """Take ownership, so that writes by the former owner are refused."""
        self._disk.owner += 1
        self._owner = self._disk.owner

    def write_identity(self, identity: Identity) -> None:
        self._check_owner()
        self._disk.identity = encode_identity(identity)

    def segments(self) -> list[int]:
        return sorted(self._disk.segments)

    def sync(self, segment: int) -> int:
        if segment not in self._disk.segments:
            raise self.damaged(segment, 0, "it is missing")
        return len(self._disk.segments[segment])

    def read(self, segment: int, offset: int, size: int, *, cached: bool = True) -> bytes:
        data = bytes(self._disk.segments.get(segment, b"")[offset : offset + size])
        if len(data) != size:
            raise self.damaged(segment, offset + len(data), "it ends here")
        return data

    def damaged(self, segment: int, offset: int, what: str) -> Corrupt:
        where = f"segment {segment}" if segment else "the identity"
        return Corrupt(f"{where} of {self.name} is damaged at byte {offset}: {what}")

    def resume(self, segment: int, end: int, *, cut: bool) -> None:
        self._check_owner()
        data = self._disk.segments[segment]
        if cut:
            del data[end:]
        data.extend(bytes(max(0, self.segment_bytes - len(data))))
        self.capacity = len(data)

    def append(self, segment: int, offset: int, buffers: Sequence[Buffer], total: int, following: int = 0) -> None:
        """Write the buffers, or simulate a crash if `stops_in_write` is set."""
        self._check_owner()
        disk, data = self._disk, b"".join(buffers)
        if disk.bytes_free is not None and total > disk.bytes_free:
            raise JournalFull(f"{self.name} is full; free some space")
        stops, disk.stops_in_write = disk.stops_in_write, None
        if stops is not None:
            if segment in disk.segments:  # A new segment is created atomically, so it cannot be torn.
                disk.segments[segment][offset : offset + total] = stops(data)
            raise JournalBroken("the machine stopped in the middle of a write")
        if segment not in disk.segments:
            disk.segments[segment] = bytearray(max(self.segment_bytes, total + following))
            self.capacity = len(disk.segments[segment])
        disk.segments[segment][offset : offset + total] = data

    def draft(self, segment: int) -> MemoryDraft:
        return MemoryDraft(self, segment, self._replace)

    def _replace(self, segment: int, data: bytearray) -> None:
        self._check_owner()
        self._disk.segments[segment] = data

    def _check_owner(self) -> None:
        if self._disk.owner != self._owner:
            raise JournalBroken(f"another process has taken {self.name}")

    def discard_replaced(self) -> None:
        """Nothing is kept of a replaced segment."""

    def reason_to_end(self, full: bool) -> str:
        """Return a reason to restart, or "": another process has taken over the log, or a full disk has space again."""
        if self._disk.owner != self._owner:
            return f"another process has taken {self.name}"
        has_room = self._disk.bytes_free is None or self._disk.bytes_free >= 2 * self.segment_bytes
        return f"{self.name} has room again: the journal is reopened" if full and has_room else ""

    def status(self) -> MediumStatus:
        return {"bytes_free": self._disk.bytes_free}

    def close(self) -> None:
        """Do nothing: this backend holds no resources."""
