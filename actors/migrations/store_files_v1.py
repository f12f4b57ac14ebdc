"""Migrates a store of format 1 whose journal is in files (journal formats 1 and 2).

The frames are unchanged. But the first record of each segment changes size, and control records contain their own offsets, so
the whole journal is rewritten:

- The new journal is built in `migration.tmp` and verified. After a crash, that directory is discarded.
- The directory is renamed to `migration.done`. After this step, an interrupted migration is completed, not discarded.
- The files in that directory replace the old files. Each replacement can be repeated after a crash.

Damage is handled in the same way as when a store opens. Unreadable records are left out, the incarnation is raised, and the
missing frames are backfilled from other stores.
"""

import contextlib
import os
import secrets
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgpack

from trilogue.actors.journal import control_records
from trilogue.actors.journal.media.files import IDENTITY, FilesMedium, segment_path, segments_in
from trilogue.actors.journal.medium import Identity, SegmentReader
from trilogue.actors.journal.scan import Scanner, _Segment
from trilogue.actors.journal.summary import record_at
from trilogue.actors.migrations.journal_copy import JUMP_BITS, JournalCopy, Progress, StoreLocation
from trilogue.actors.protocol.errors import Corrupt, DirectoryUnusable, ProtocolError
from trilogue.actors.protocol.format.frames import Header
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.private_files import create_folder
from trilogue.actors.runtime.system_calls import sync_path

BUILDING: Final = "migration.tmp"
VERIFIED: Final = "migration.done"


def recover(directory: Path) -> None:
    """Complete or discard work that a crash interrupted: this migration, or a `verify --repair` by the earlier release."""
    shutil.rmtree(directory / BUILDING, ignore_errors=True)
    if (directory / VERIFIED).is_dir():
        _install(directory)
    for repaired in sorted(directory.glob("repair-[0-9]*")):
        stamp = repaired.name.removeprefix("repair-")
        damaged = directory / f"damaged-{stamp}"
        create_folder(damaged)
        for number in segments_in(directory):
            segment_path(directory, number).rename(segment_path(damaged, number))
        sync_path(damaged)
        repaired.rename(directory / f"repaired-{stamp}")
        sync_path(directory)
    for repaired in sorted(directory.glob("repaired-[0-9]*")):
        for path in sorted(repaired.iterdir()):
            path.rename(directory / path.name)
        sync_path(directory)
        repaired.rmdir()


def identity_in_log(store: StoreLocation) -> Identity | None:
    """Rebuild a lost store identity from the newest readable old-format segment. The identity gets an unused incarnation."""
    medium = FilesMedium(store.directory)
    for number in reversed(medium.segments()):
        with contextlib.suppress(Corrupt, ProtocolError):
            if found := record_at(SegmentReader(medium, number), store.log_id, 0):
                head = _decode_old_head(found.header, found.payload, number)
                return Identity(head.store, head.incarnation + 1 + secrets.randbits(JUMP_BITS), store.cluster, store.log_id)
    return None


def check_space(store: StoreLocation, identity: Identity) -> None:
    """Raise `DirectoryUnusable` unless the disk has room for a second copy of the journal."""
    directory = store.directory
    journal_bytes = sum(segment_path(directory, number).stat().st_size for number in segments_in(directory))
    # A new segment is closed when the next batch does not fit, so a small part of each segment stays unused.
    needed = journal_bytes + journal_bytes // 16 + DEFAULT_LIMITS.journal_file_bytes
    free = shutil.disk_usage(directory).free
    if free < needed:
        raise DirectoryUnusable(
            f"migrating {directory} needs {needed >> 20:,} MiB of free disk space, and there are {free >> 20:,} MiB: "
            "free some space, then try again"
        )


def migrate(store: StoreLocation, identity: Identity, progress: Progress) -> None:
    """Replace the store's journal and identity. The caller holds the directory's lock, and has called `recover`."""
    building = store.directory / BUILDING
    create_folder(building)
    medium = FilesMedium(building)
    try:
        if segments_in(store.directory):
            copy = JournalCopy(medium, replace(identity, incarnation=max(1, identity.incarnation)))
            identity = _OldScanner(FilesMedium(store.directory), identity, copy, progress).copy_all()
            copy.verify(progress)
        medium.write_identity(identity)
    except BaseException:
        shutil.rmtree(building, ignore_errors=True)
        raise
    finally:
        medium.close()
    building.rename(store.directory / VERIFIED)
    sync_path(store.directory)
    _install(store.directory)


def _install(directory: Path) -> None:
    verified = directory / VERIFIED
    if (verified / IDENTITY).exists():
        # Replace the identity first, so the earlier release refuses the directory instead of reading files of two formats.
        os.rename(verified / IDENTITY, directory / IDENTITY)
        sync_path(directory)
    # The new segments are moved in ascending order. Even after a crash, `numbers[-1]` is thus the new journal's last segment.
    if numbers := segments_in(verified):
        for path in (*directory.glob("journal-*.sum"), *directory.glob("journal-*.tmp"), *directory.glob("index.db*")):
            path.unlink()
        for number in segments_in(directory):
            if number > numbers[-1]:
                segment_path(directory, number).unlink()
        sync_path(directory)
    for number in numbers:
        segment_path(verified, number).rename(segment_path(directory, number))
        sync_path(directory)
    verified.rmdir()
    sync_path(directory)


def _decode_old_head(header: Header, payload: memoryview, number: int) -> control_records.HeadRecord:
    """Decode an old HEAD record: [format, store, incarnation, previous bytes, fences], plus two end offsets in format 2."""
    control_records.check_record_location(header, segment=number, offset=0)
    items = None
    with contextlib.suppress(ValueError, msgpack.exceptions.UnpackException):
        items = msgpack.unpackb(payload) if header.flags == control_records.FLAG_HEAD else None
    match items:
        case [1 | 2, str(), int(), int(), int()] | [2, str(), int(), int(), int(), bytes(), bytes()]:
            _, store, incarnation, previous_bytes, fences, *packed_ends = items
            ends = (int.from_bytes(end, "little") for end in packed_ends)
            return control_records.HeadRecord(control_records.SEGMENT_FORMAT, store, incarnation, previous_bytes, fences, *ends)
    raise ProtocolError("the first record of a segment has an unknown shape")


class _OldScanner(Scanner):
    """Reads segments of formats 1 and 2, handles damage as `Scanner` does, and passes each entry to a `JournalCopy`."""

    def __init__(self, medium: FilesMedium, identity: Identity, copy: JournalCopy, progress: Progress) -> None:
        super().__init__(medium, identity, self._copy_entry)
        self._copy = copy
        self._progress = progress
        self._numbers = medium.segments()
        self._file: SegmentReader | None = None
        self._copied_incarnation = 0

    def copy_all(self) -> Identity:
        """Copy the whole journal, and return the store's identity. The incarnation is raised if any data was unreadable."""
        self.run(self._numbers)
        incarnation = max(self.identity.incarnation, self._copied_incarnation)
        if self.damage or self._copied_incarnation > max(1, self.identity.incarnation):
            incarnation += 1
        self._raise_to(incarnation)
        return replace(self.identity, incarnation=incarnation)

    def _decode_head(self, header: Header, payload: memoryview, number: int) -> control_records.ControlRecord:
        return _decode_old_head(header, payload, number)

    def _walk(self, segment: _Segment, end: int, *, last: bool) -> tuple[int, str]:
        self._progress("copying", (segment.number - 1) / self._numbers[-1])
        self._file = segment.file
        # In the old formats, a segment's HEAD record may be the only evidence that the incarnation was raised.
        incarnation = segment.head.incarnation if segment.head is not None else 1
        self._copied_incarnation = self._copied_incarnation or incarnation
        self._raise_to(incarnation)
        return super()._walk(segment, end, last=last)

    def _raise_to(self, incarnation: int) -> None:
        if incarnation > self._copied_incarnation:
            self._copied_incarnation = incarnation
            self._copy.add(control_records.IncarnationRaised(incarnation))

    def _copy_entry(self, entry: control_records.Entry) -> None:
        match entry:
            case control_records.FrameFound():
                self._copy.add(self._frame_at(entry.position))
            case control_records.FrameFilled():
                self._copy.add(control_records.FillRecord(entry.header.partition, self._frame_at(entry.position)))
            case control_records.FenceRecord() | control_records.JoinRecord():
                self._copy.add(entry)
            case control_records.IncarnationRaised():
                self._raise_to(entry.incarnation)
            case control_records.FrameUnreadable() | control_records.ChainBroken():
                self._copy.add(control_records.Gap())

    def _frame_at(self, position: control_records.Position) -> bytes:
        assert self._file is not None
        return bytes(self._file.view(position.offset, position.size))
