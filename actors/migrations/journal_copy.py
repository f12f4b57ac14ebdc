"""Writes the entries of an old journal into a new one, and verifies the result by reading it back."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from trilogue.actors.config import NOBODY, Credentials
from trilogue.actors.journal import control_records
from trilogue.actors.journal.control_records import FenceRecord, FillRecord, Gap, JoinRecord
from trilogue.actors.journal.journal import Copied, Journal
from trilogue.actors.journal.medium import Identity, Medium
from trilogue.actors.journal.scan import Scanner
from trilogue.actors.protocol.errors import DirectoryUnusable
from trilogue.actors.protocol.format.compacted_frame import header_of, payload_of_records
from trilogue.actors.protocol.format.frames import ANY_FRAME_BYTES, Header

BATCH_BYTES: Final = 1024 * 1024
JUMP_BITS: Final = 40

type Progress = Callable[[str, float], None]
"""Receives the current phase, and the fraction of it that is done."""


@dataclass(frozen=True, slots=True)
class StoreLocation:
    """A store to migrate. `url` names its Redis server, if any. `old_directory` is its directory in the earlier release."""

    name: str
    directory: Path
    old_directory: Path
    cluster: str
    log_id: int
    partitions: int
    url: str = ""
    credentials: Credentials = field(default=NOBODY, repr=False)


class _Fingerprint:
    def __init__(self) -> None:
        self._hash = hashlib.sha256()
        self.frames = 0

    def add_frame(self, header: Header, records: memoryview, *, is_fill: bool) -> None:
        self._hash.update(b"%d %d %d " % (is_fill, header.header_crc, len(records)))
        self._hash.update(records)
        self.frames += 1

    def add_record(self, record: JoinRecord | control_records.IncarnationRaised) -> None:
        self._hash.update(repr(record).encode())

    def digest(self) -> bytes:
        return self._hash.digest()


class JournalCopy:
    """A new journal: `add` each entry, `verify`, and then write the identity. Raises `JournalFull` or `JournalBroken`."""

    def __init__(self, medium: Medium, identity: Identity) -> None:
        self._medium = medium
        self._identity = identity
        self._journal = Journal.create(medium, identity)
        self._written = _Fingerprint()
        self._fences: dict[int, FenceRecord] = {}
        self._batch: list[Copied] = []
        self._batch_bytes = 0

    def add(self, entry: bytes | FenceRecord | JoinRecord | FillRecord | control_records.IncarnationRaised | Gap) -> None:
        """Append one entry to the new journal. A `bytes` entry is an intact frame, which may be compacted."""
        if isinstance(entry, bytes | FillRecord):
            frame = entry if isinstance(entry, bytes) else entry.frame
            self._written.add_frame(header_of(frame, ANY_FRAME_BYTES), payload_of_records(frame), is_fill=frame is not entry)
        elif isinstance(entry, JoinRecord | control_records.IncarnationRaised):
            self._written.add_record(entry)
        if isinstance(entry, FenceRecord | JoinRecord):
            self._fences[entry.partition] = entry.fence if isinstance(entry, JoinRecord) else entry
        self._batch.append(entry)
        self._batch_bytes += len(entry) if isinstance(entry, bytes) else control_records.control_bytes(entry)
        if self._batch_bytes >= BATCH_BYTES:
            self._flush()

    def _flush(self) -> None:
        if self._batch:
            self._journal.copy(self._batch)
        self._batch = []
        self._batch_bytes = 0

    def verify(self, progress: Progress) -> None:
        """Replay the new journal as at startup. Raises `DirectoryUnusable` unless it holds exactly the added entries."""
        self._flush()
        found = _Fingerprint()

        def replay(entry: control_records.Entry) -> None:
            if isinstance(entry, control_records.FrameFound | control_records.FrameFilled):
                found.add_frame(entry.header, entry.payload, is_fill=isinstance(entry, control_records.FrameFilled))
                progress("verifying", found.frames / max(1, self._written.frames))
            elif isinstance(entry, JoinRecord | control_records.IncarnationRaised):
                found.add_record(entry)

        scanner = Scanner(self._medium, self._identity, replay)
        scanner.run(self._medium.segments())
        if scanner.damage or scanner.fences != self._fences or found.digest() != self._written.digest():
            cause = scanner.damage[0].what if scanner.damage else f"{found.frames} of {self._written.frames} frames were read"
            raise DirectoryUnusable(
                f"the migrated journal in {self._medium.name} differs from the original ({cause}); the original is unchanged: "
                "check the disk, then try again"
            )
