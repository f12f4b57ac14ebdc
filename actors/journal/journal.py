"""Appends to and reads from a store's log. Appended data is on disk when `append` returns.

One thread appends, and any thread may read. ``medium`` says what remains after a failed write.

- Each `append` is one write and one sync to a single segment, which is enlarged if necessary.
- Each segment starts with the fences in effect when it was created.
- The store may have lost acknowledged data if the log is damaged, or if the backend reports a loss. The store's incarnation is
  then raised on disk before any truncation or append.
- An `append` with the release of a partition starts a new segment, so that the partition's former frames can be removed from
  closed segments. Those that share the `append` lie before the release in the new segment.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from zlib_ng.zlib_ng import crc32

from trilogue.actors.journal.compaction import AsSpan, Compaction, IsHeld, LeftOf
from trilogue.actors.journal.control_records import (
    CLOSED_BYTES,
    SEGMENT_FORMAT,
    Entry,
    FenceRecord,
    FillRecord,
    FrameKey,
    Gap,
    HeadRecord,
    IncarnationRaised,
    JoinRecord,
    Position,
    SegmentClosed,
    control_bytes,
    encode_control,
    follows,
)
from trilogue.actors.journal.identity import no_space
from trilogue.actors.journal.medium import Buffer, Identity, JournalBroken, JournalFull, Medium, Reserve
from trilogue.actors.journal.scan import JournalTail, Scanner
from trilogue.actors.journal.summary import summarise, summary_path
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.format.compacted_frame import encode_at_location, header_of, is_compacted
from trilogue.actors.protocol.format.frames import ALIGNMENT, HEADER_BYTES
from trilogue.actors.protocol.invariants import require, violated
from trilogue.actors.status import JournalStatus

_new = tuple.__new__

Record = FenceRecord | JoinRecord | FillRecord
type Copied = Buffer | Record | IncarnationRaised | Gap
"""The entries that can be copied from another log."""


class Journal:
    """One store's log. Create it with `Journal.open`."""

    def __init__(self, medium: Medium, identity: Identity, scanner: Scanner, tail: JournalTail) -> None:
        self.identity = identity
        self.full = False  # True if the last append, or `open`, ran out of space.
        self.bytes_written = 0  # Counted since the journal was opened.
        self.fdatasyncs = 0
        self.freed_bytes = 0  # Bytes freed in closed segments since the journal was opened.
        self.damage = scanner.damage
        """The byte ranges that were unreadable when the journal was opened."""
        self.released_in = scanner.released_in
        """The segment of each partition's latest release. The partition's frames in earlier segments are obsolete."""
        self.reserve: Reserve | None = getattr(medium, "reserve", None)  # Only a running store's backend has one.
        self._release_offsets = scanner.release_offsets
        self._medium = medium
        self._read_part: Callable[[int, int, int], bytes] = getattr(medium, "read_part", medium.read)  # `FilesMedium` only.
        self._fences = scanner.fences
        self._joins = {partition: state.joins for partition, state in scanner.partitions.items() if state.joins}
        self._number = tail.segment
        self._offset = tail.offset
        self._older_bytes = scanner.older_bytes
        self._must_roll = tail.closed
        self._owes_incarnation = scanner.incarnation < identity.incarnation
        self._stopped: JournalFull | JournalBroken | None = None  # The error that permanently stopped all writes.
        self._closed = False

    @classmethod
    def open(cls, medium: Medium, identity: Identity, replay: Callable[[Entry], None], *, summaries: bool = False) -> Journal:
        """Open the log on `medium` and replay its entries in order. The caller must own the log (see `open_identity`).

        A damaged log still opens, and its unreadable records are skipped. If acknowledged data may have been lost, the last
        replayed entry is `IncarnationRaised`. If the backend is full, the journal opens read-only with `full` set. With
        `summaries`, closed segments are replayed from their summaries where possible.

        Raises `NewerFormat` (nothing was changed), `DirectoryUnusable` (older format, or no space for a new log), `Unavailable`
        or `JournalBroken`.
        """
        numbers = medium.segments()
        lost = medium.next_incarnation
        if identity.incarnation == 0:
            identity = _begin(medium, identity, numbers)
            numbers = numbers or [1]
            lost = 0
        scanner = Scanner(medium, identity, replay, summaries)
        tail = scanner.run(numbers)
        no_room = None
        # If the log's incarnation is higher than the identity's, someone has restored an old copy of the identity.
        if scanner.lost or lost or scanner.incarnation > identity.incarnation:
            raised = max(identity.incarnation, scanner.incarnation) + 1
            identity = replace(identity, incarnation=max(raised, lost))
            try:
                medium.write_identity(identity)
            except JournalFull as full:
                no_room = JournalFull(f"{full}; until then nothing can be written after the damage: {scanner.lost}")
                no_room.final = True
        journal = cls(medium, identity, scanner, tail)
        if no_room is None:
            journal._make_ready(cut=bool(tail.torn))
        else:
            journal._note(no_room)
        if journal.incarnation > scanner.incarnation:
            replay(IncarnationRaised(journal.incarnation))
        return journal

    @classmethod
    def create(cls, medium: Medium, identity: Identity) -> Journal:
        """Create an empty log. The caller writes its identity when it is complete. Raises `JournalFull` or `JournalBroken`."""
        head = _head(identity, 1, 0, ())
        medium.append(1, 0, [head], len(head))
        return cls(
            medium,
            identity,
            Scanner(medium, identity, lambda _: None, incarnation=identity.incarnation),
            JournalTail(1, len(head)),
        )

    @property
    def incarnation(self) -> int:
        return self.identity.incarnation

    @property
    def directory(self) -> Path:
        return self._medium.directory

    # ------------------------------------------------------------------ appending

    def copy(self, entries: Sequence[Copied]) -> list[Position]:
        """Append entries from another log, and return their positions. Each compacted frame's embedded location is updated."""
        return self._append(entries, are_copies=True)

    def append(self, entries: Sequence[Buffer | Record]) -> list[Position]:
        """Durably write frames and control records in order, and return their positions.

        For a `FillRecord`, the position of the frame inside it is returned. Frames are not validated. Raises `JournalFull` (no
        entry was written) or `JournalBroken` (the process must exit).
        """
        if self._owes_incarnation:
            self._append([IncarnationRaised(self.incarnation)])
            self._owes_incarnation = False
        return self._append(entries)

    def _append(self, entries: Sequence[Copied], *, are_copies: bool = False) -> list[Position]:
        if self._closed:
            violated("a closed journal is not appended to")
        if self._stopped is not None:
            raise self._stopped.with_traceback(None)
        total = 0
        controls = []
        for entry in entries:
            # Control records are tuples, so len() would count their fields instead of their bytes.
            if isinstance(entry, tuple):
                controls.append(entry)
                total += control_bytes(entry)
            else:
                total += len(entry)
        if total % ALIGNMENT:
            violated("only whole, padded frames are appended")
        in_force, joins = self._with(controls) if controls else (self._fences, self._joins)
        releases = _releases_among(entries) if controls else None
        if releases or self._must_roll or self._offset + total + CLOSED_BYTES > self._medium.capacity:
            self._roll(total)
        buffers: Sequence[Any] = self._encoded(entries) if controls or are_copies else entries
        number = self._number
        at = self._offset
        positions = []
        for buffer in buffers:
            size = len(buffer)
            positions.append(_new(Position, (number, at, size)))
            at += size
        if controls:
            positions = [_inside(position, entry) for position, entry in zip(positions, entries, strict=True)]
        try:
            self._medium.append(number, self._offset, buffers, total)
        except (JournalFull, JournalBroken) as failure:
            self._note(failure)
            raise
        self.fdatasyncs += 1
        self._offset += total
        self.bytes_written += total
        self.full = False
        self._fences = in_force
        self._joins = joins
        if releases:
            self._release_offsets[number] = {partition: positions[entry].offset for partition, entry in releases.items()}
            self.released_in.update(dict.fromkeys(releases, number))
        return positions

    def _encoded(self, entries: Sequence[Copied]) -> list[Buffer]:
        """Encode the entries for the current end of the log. Control records embed their own location."""
        buffers: list[Buffer] = []
        at = self._offset
        for entry in entries:
            if isinstance(entry, tuple):
                entry = encode_control(entry, log_id=self.identity.log_id, segment=self._number, offset=at)
            elif is_compacted(entry):
                entry = encode_at_location(bytes(entry), self._number, at)
            buffers.append(entry)
            at += len(entry)
        return buffers

    def _with(self, controls: Sequence[Record | IncarnationRaised | Gap]) -> tuple[dict[int, FenceRecord], dict[int, int]]:
        """Return each partition's fence and JOIN number after these records. An outdated fence or JOIN is a bug, and raises."""
        in_force = dict(self._fences)
        joins = dict(self._joins)
        for record in controls:
            if not isinstance(record, FenceRecord | JoinRecord):
                continue
            partition = record.partition
            fence = record.fence if isinstance(record, JoinRecord) else record
            before = in_force.get(partition)
            require(before is None or follows(before, fence), f"{fence} cannot come after {before}")
            if before is not None and fence.epoch > before.epoch:
                joins.pop(partition, None)
            if isinstance(record, JoinRecord):
                newest = joins.get(partition, 0)
                require(record.number > newest, f"join {record.number} cannot come after join {newest}")
                joins[partition] = record.number
            in_force[partition] = fence
        return in_force, joins

    def _roll(self, total: int) -> None:
        """Start a new segment with the current fences and room for `total` bytes."""
        number = self._number + 1
        end = self._offset
        try:
            if not self._must_roll:
                closed = encode_control(SegmentClosed(), log_id=self.identity.log_id, segment=self._number, offset=end)
                self._medium.append(self._number, end, [closed], len(closed))
                end += len(closed)
            head = _head(self.identity, number, end, list(self._fences.values()))
            try:
                self._medium.append(number, 0, [head], len(head), total + CLOSED_BYTES)
            except JournalFull:
                if not self._must_roll:  # Remove the CLOSED record. Otherwise the next `open` reports a missing segment.
                    self._medium.resume(self._number, self._offset, cut=True)
                raise
        except (JournalFull, JournalBroken) as failure:
            self._note(failure)
            raise
        self._must_roll = False
        self._older_bytes += end
        self._number = number
        self._offset = len(head)

    def _make_ready(self, *, cut: bool) -> None:
        try:
            if not self._must_roll:
                self._medium.resume(self._number, self._offset, cut=cut)
        except JournalFull as full:
            self._note(full)
            return
        if self._owes_incarnation:
            with contextlib.suppress(JournalFull):
                self.append(())

    def _note(self, failure: JournalFull | JournalBroken) -> None:
        self.full = isinstance(failure, JournalFull)
        if failure.final:
            self._stopped = failure

    # ------------------------------------------------------------------ reading

    def read(self, position: Position) -> bytes:
        """Read and verify a frame, which may be compacted, in any thread. Raises `Corrupt` or `Unavailable`."""
        return self.read_row([position])[0]

    def read_row(self, positions: Sequence[Position]) -> list[bytes]:
        """Read and verify several frames of one segment with a single read. `positions` must be sorted by offset."""
        number, start, _ = positions[0]
        _, last, size = positions[-1]
        data = self._medium.read(number, start, last + size - start)
        frames = []
        for position in positions:
            at = position.offset - start
            frame = data[at : at + position.size]
            try:
                header = header_of(frame, position.size)
            except ProtocolError as error:
                raise self._medium.damaged(number, position.offset, str(error)) from None
            if header.log_id != self.identity.log_id or header.flags:
                raise self._medium.damaged(number, position.offset, "another record lies where a frame was stored")
            frames.append(frame)
        return frames

    def read_part(self, position: Position, offset: int, size: int, crc: int) -> bytes:
        """Like `read`, for `size` bytes at `offset` within the frame, which must have this `crc`."""
        require(offset + size <= position.size, "a part lies inside its frame")
        data = self._read_part(position.segment, position.offset + offset, size)
        if crc32(data) != crc:
            raise self._medium.damaged(position.segment, position.offset + offset, "a record of a stored frame fails its CRC")
        return data

    def check_frame(self, position: Position, key: FrameKey) -> None:
        """Raise `Corrupt` unless the frame on the disk matches `key`. Thread-safe. An unreachable backend passes."""
        with contextlib.suppress(Unavailable):
            data = self._medium.read(*position, cached=False)
            if problem := _difference(data, position, key):
                raise self._medium.damaged(position.segment, position.offset, problem)

    # ------------------------------------------------------------------ closed segments

    @property
    def segment_bytes(self) -> int:
        return self._medium.segment_bytes

    def closed_segments(self) -> range:
        return range(1, self._number)

    def close_segment(self, segment: int) -> None:
        """If `segment` is the last segment and space is available, start a new one. Raises `JournalBroken`."""
        if segment == self._number and not self.full and self._stopped is None and not self._owes_incarnation:
            with contextlib.suppress(JournalFull):
                self._roll(0)
            self.full = self._stopped is not None  # Even without room for a new segment, the current one accepts frames.

    def size_of(self, segment: int) -> int:
        return self._medium.sync(segment)

    def summarise(self, segment: int) -> Iterator[None]:
        if not summary_path(self.directory, segment).exists():
            yield from summarise(self._medium, segment, self.identity)

    def compaction(self, segment: int, left_of: LeftOf, is_held: IsHeld, as_span: AsSpan = lambda *_: None) -> Compaction:
        release_offsets = self._release_offsets.get(segment, {})
        return Compaction(self._medium, segment, self.identity, left_of, is_held, as_span, release_offsets)

    # ------------------------------------------------------------------ monitoring

    @property
    def used_bytes(self) -> int:
        return self._older_bytes + self._offset - self.freed_bytes

    @property
    def needs_polling(self) -> bool:
        """Whether the caller must poll `reason_to_end`: True if the journal is full or is on a remote server."""
        return self.full or self._medium.is_remote

    def discard_replaced(self) -> None:
        """See `Medium.discard_replaced`. Call this after erased bodies were removed."""
        self._medium.discard_replaced()

    def reason_to_end(self) -> str:
        """Return the reason why the process must restart and reopen the journal, or "" if none. Blocking and thread-safe."""
        return self._medium.reason_to_end(self.full)

    def status(self) -> JournalStatus:
        return {
            "directory": str(self.directory),
            "store": self.identity.store,
            "incarnation": self.incarnation,
            "files": self._number,
            "bytes": self.used_bytes,
            "freed_bytes": self.freed_bytes,
            "bytes_written": self.bytes_written,
            "fdatasyncs": self.fdatasyncs,
            "full": self.full,
            **self._medium.status(),
        }

    def close(self) -> None:
        self._closed = True
        self._medium.close()


def _begin(medium: Medium, identity: Identity, numbers: Sequence[int]) -> Identity:
    """Create a new store's first segment, then set the incarnation to 1 to record that the segment exists."""
    identity = replace(identity, incarnation=1)
    try:
        if not numbers:
            head = _head(identity, 1, 0, ())
            medium.append(1, 0, [head], len(head))
        medium.write_identity(identity)
    except JournalFull:
        raise no_space(medium.name) from None
    return identity


def _releases_among(entries: Sequence[Copied]) -> dict[int, int]:
    return {one.partition: index for index, one in enumerate(entries) if isinstance(one, JoinRecord) and one.is_release}


def _head(identity: Identity, number: int, previous_bytes: int, fences: Sequence[FenceRecord]) -> bytes:
    head = HeadRecord(SEGMENT_FORMAT, identity.store, identity.incarnation, previous_bytes, len(fences))
    data = encode_control(head, log_id=identity.log_id, segment=number, offset=0)
    for fence in fences:
        data += encode_control(fence, log_id=identity.log_id, segment=number, offset=len(data))
    return data


def _inside(position: Position, entry: object) -> Position:
    """Return the position of the frame inside a FILL record, or `position` itself for any other entry."""
    if not isinstance(entry, FillRecord):
        return position
    return Position(position.segment, position.offset + HEADER_BYTES, position.size - HEADER_BYTES)


def _difference(frame: bytes, position: Position, key: FrameKey) -> str:
    """Describe how these bytes differ from the frame `key` stored at `position`, or return "" if they match."""
    try:
        header = header_of(frame, position.size)
    except ProtocolError as error:
        return str(error)
    found = FrameKey(header.partition, header.index, header.header_crc)
    covers = header.partition == key.partition and header.first <= key.frame_index < header.index
    if (found != key and not covers) or header.flags or len(frame) != position.size:
        return (
            f"frame {header.index} of partition {header.partition} where frame {key.frame_index} of {key.partition} was stored"
        )
    return ""
