"""Rewrites a closed segment without the bodies of trimmed messages.

- Each record is read and verified before it is copied, and the order is preserved. Frames may be compacted
  (``protocol.format.compacted_frame``); in other records, only the embedded location (segment and offset) changes.
- The new segment is completely written and read back before it atomically replaces the old one. Both segments have exactly the
  same frames, in the same order, except that a GAP record replaces those of dropped logs, and those that precede the release of
  their log.
- Compaction also repairs a damaged or missing segment: it replaces unreadable or misplaced records with a GAP record. After
  such a gap, it also drops each frame that the store has since replaced. The caller must ensure that nothing dropped is still
  needed.
- The last segment is never compacted, because it is still growing.
- Emptied frames merge into a span (``format.folds``) if no control record and no other frame of their log lies between
  them. So a replay passes through the same states, apart from those within the span.
"""

import contextlib
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import groupby
from typing import Final

from trilogue.actors.journal import control_records
from trilogue.actors.journal.control_records import FLAG_FILL, FLAG_HEAD, ControlRecord, FillRecord, Gap, HeadRecord, Position
from trilogue.actors.journal.medium import Identity, Medium, SegmentDraft, SegmentReader
from trilogue.actors.journal.summary import intact_headers, record_at, records_in, summary_path
from trilogue.actors.protocol.errors import Corrupt, ProtocolError
from trilogue.actors.protocol.format.compacted_frame import FLAG_COMPACTED, encode_at_location, header_of, is_compacted
from trilogue.actors.protocol.format.folds import Link, Span
from trilogue.actors.protocol.format.frames import ALIGNMENT, ANY_FRAME_BYTES, HEADER_BYTES, Header, decode_header
from trilogue.actors.protocol.invariants import require

STEP_BYTES: Final = 256 * 1024
"""A compaction step ends after this many bytes, so that it takes only a few ms."""
RECORD_COST_BYTES: Final = 32 * 1024
"""Each record counts as this many extra bytes of a step, because copying even a small record takes 0.1 ms."""

type LeftOf = Callable[[int, int, Position, bytes], bytes]
"""(partition, index, position, frame) -> the compacted frame. It may be unchanged, and is empty for a dropped log."""

type IsHeld = Callable[[int, int, Position], bool]
"""(partition, index, position) -> True if the store still uses the frame at this position, and has not replaced it."""

type AsSpan = Callable[[int, int, Position, bytes], Span | None]
"""(partition, index, position, compacted frame) -> the frame as a span, or None if it must not be merged."""

type Record = tuple[int, Header, bytes]


class Moves:
    """The new locations of a compacted segment's frames, in segment order. They are in arrays: there can be over 100,000."""

    def __init__(self) -> None:
        self._rows: dict[int, tuple[array[int], ...]] = {}

    def add(self, partition: int, index: int, old_offset: int, offset: int, size: int) -> None:
        rows = self._rows.get(partition)
        if rows is None:
            rows = self._rows[partition] = array("Q"), array("Q"), array("Q"), array("I")
        for row, item in zip(rows, (index, old_offset, offset, size), strict=True):
            row.append(item)

    @property
    def partitions(self) -> list[int]:
        return list(self._rows)

    def of(self, partition: int) -> Iterator[tuple[int, int, int, int]]:
        """Return (index, old offset, new offset, new size) for each frame of the partition."""
        indexes, old_offsets, offsets, sizes = self._rows[partition]
        return zip(indexes, old_offsets, offsets, sizes, strict=True)

    def written(self, partition: int) -> Iterator[tuple[int, int, int]]:
        """Yield (index, offset, size) for each frame or span of the partition in the new segment."""
        indexes, _, offsets, sizes = self._rows[partition]
        for (offset, size), merged in groupby(range(len(indexes)), lambda row: (offsets[row], sizes[row])):
            yield max(map(indexes.__getitem__, merged)), offset, size


class _Merging:
    """Consecutive emptied frames of one log that are not written yet. `frame` is the first one."""

    def __init__(self, span: Span, frame: bytes, *, is_fill: bool) -> None:
        self.span = span
        self.frame = frame
        self.is_fill = is_fill
        self.indexes: array[int] = array("Q")
        self.old_offsets: array[int] = array("Q")


@dataclass(eq=False)
class Compaction:
    """The compaction of one segment. Run `write` to its end, then commit with `take_place` or abort with `give_up`."""

    _medium: Medium
    number: int
    _identity: Identity
    _left_of: LeftOf
    _is_held: IsHeld
    _as_span: AsSpan
    _release_offsets: dict[int, int]  # The offset of each partition's last release in the segment. `take_place` empties it.
    moves: Moves = field(default_factory=Moves)
    spans: defaultdict[int, list[Link]] = field(default_factory=lambda: defaultdict(list))
    """The new spans of each partition. `moves` gives each of their frames the span's location."""
    freed_bytes: int = 0
    gaps: int = 0
    """The number of GAP records written in place of unreadable data. `moves` lists every frame that was kept."""
    _has_dropped: bool = False
    _merging: dict[int, _Merging] = field(default_factory=dict)
    _draft: SegmentDraft | None = None
    _at: int = 0  # The size of the new segment so far.

    def write(self) -> Iterator[None]:
        """Write the new segment in small steps. After `Corrupt`, `OSError` or `Unavailable`, the caller must `give_up`."""
        draft = self._draft = self._medium.draft(self.number)
        own, following = self._head_of(self.number), self._head_of(self.number + 1)
        # If the segment's HEAD record is lost, a placeholder is enough, because later segments repeat what it held.
        head = own or HeadRecord(control_records.SEGMENT_FORMAT, self._identity.store, 1, 0, 0)
        should_end = head.end if head.original_bytes else following.previous_bytes if following is not None else 0
        first = self._encoded(head, 0)  # Reserves space for the final HEAD record, which has the same size.
        self._write(first)
        old_end = self._at
        since = 0
        for found in self._records(len(first) if own is not None else 0, should_end):
            since += RECORD_COST_BYTES
            if found is not None:
                offset, header, data = found
                self._copy(offset, header, data)
                old_end = offset + len(data)
                since += len(data)
            else:
                self._write_control(Gap())
                self.gaps += 1
            if since >= STEP_BYTES:
                since = 0
                yield
        self._write_all_merged()
        at = self._at
        draft.finish(self._encoded(head._replace(original_bytes=max(head.original_bytes, old_end, at), end=at), 0))
        self.freed_bytes = old_end - at
        yield from self._read_back(SegmentReader(draft, self.number), at)

    def take_place(self) -> None:
        """Replace the old segment, as `SegmentDraft.take_place` does. The frames are then at the locations in `moves`."""
        assert self._draft is not None
        self._draft.take_place()
        self._release_offsets.clear()  # Later frames may have moved below these offsets.
        with contextlib.suppress(OSError):
            summary_path(self._medium.directory, self.number).unlink()  # The summary describes the old segment.

    def give_up(self) -> None:
        if self._draft is not None:
            self._draft.discard()

    # ------------------------------------------------------------------ records

    def _head_of(self, number: int) -> HeadRecord | None:
        """Return a segment's HEAD record, or None if it is unreadable or belongs to another store."""
        with contextlib.suppress(Corrupt, ProtocolError):
            found = record_at(SegmentReader(self._medium, number), self._identity.log_id, 0)
            record = control_records.decode_control(found.header, found.payload, segment=number, offset=0) if found else None
            if isinstance(record, HeadRecord) and record.store == self._identity.store:
                return record
        return None

    def _records(self, offset: int, should_end: int) -> Iterator[Record | None]:
        """Yield the records of the old segment from `offset` on, and None for each gap."""
        try:
            old = SegmentReader(self._medium, self.number)
        except Corrupt:
            yield None
            return
        while offset < (should_end or old.size):
            try:
                found = record_at(old, self._identity.log_id, offset)
            except Corrupt:
                yield None
                offset = self._next_record(old, offset + ALIGNMENT)
                continue
            if found is None:
                break
            header, data = found
            if offset == 0 and header.flags == FLAG_HEAD:
                yield None  # The segment belongs to another store.
                return
            is_left_out = (header.flags or self.gaps) and not self._belongs(offset, header)
            yield None if is_left_out else (offset, header, bytes(data))
            offset += len(data)
        if offset < should_end:
            yield None

    def _next_record(self, old: SegmentReader, offset: int) -> int:
        headers = intact_headers(old, self._identity.log_id, offset)
        return next((at for at, header in headers if self._belongs(at, header)), old.size)

    def _belongs(self, offset: int, header: Header) -> bool:
        """A control record belongs at the location that it embeds, and a frame at the offset where the store expects it."""
        if header.flags:
            return (header.count, header.index) == (self.number, offset)
        return self._is_held(header.partition, header.index, Position(self.number, offset, header.frame_bytes))

    def _copy(self, offset: int, header: Header, data: bytes) -> None:
        if header.flags in (0, FLAG_COMPACTED):
            self._copy_frame(Position(self.number, offset, len(data)), data, is_fill=False)
            return
        payload = data[HEADER_BYTES : HEADER_BYTES + header.payload_bytes]
        record = control_records.decode_control(header, payload, segment=self.number, offset=offset)
        if isinstance(record, FillRecord):
            place = Position(self.number, offset + HEADER_BYTES, len(record.frame))
            self._copy_frame(place, bytes(record.frame), is_fill=True)
        else:
            self._write_control(record)

    def _copy_frame(self, place: Position, frame: bytes, *, is_fill: bool) -> None:
        header = header_of(frame, ANY_FRAME_BYTES)
        partition = header.partition
        is_released = place.offset < self._release_offsets.get(partition, 0)
        left = b"" if is_released else self._left_of(partition, header.index, place, frame)
        if not left:
            # One GAP record for each segment makes a scan expect the dropped logs' chains to be broken.
            if not self._has_dropped:
                self._write_control(Gap())
            self._has_dropped = True
            return
        require(left is frame or header_of(left, ANY_FRAME_BYTES) == header, "removing bodies does not change a frame's header")
        if (span := self._as_span(partition, header.index, place, left)) is None:
            self._write_merged(partition)
            self.moves.add(partition, header.index, place.offset, self._write_frame(partition, left, is_fill), len(left))
            return
        merging = self._merging.get(partition)
        is_next = merging is not None and merging.is_fill == is_fill == (header.index < merging.span.link.first)
        if merging is not None and is_next and (joined := merging.span.joined(span)) is not None:
            merging.span = joined
        else:
            self._write_merged(partition)
            merging = self._merging[partition] = _Merging(span, left, is_fill=is_fill)
        merging.indexes.append(header.index)
        merging.old_offsets.append(place.offset)

    def _write_merged(self, partition: int) -> None:
        if (merging := self._merging.pop(partition, None)) is None:
            return
        frame = merging.frame
        if len(merging.indexes) > 1:
            frame = merging.span.encoded()
            self.spans[partition].append(merging.span.link)
        at = self._write_frame(partition, frame, merging.is_fill)
        for index, old_offset in zip(merging.indexes, merging.old_offsets, strict=True):
            self.moves.add(partition, index, old_offset, at, len(frame))

    def _write_all_merged(self) -> None:
        for partition in [*self._merging]:
            self._write_merged(partition)

    def _write_frame(self, partition: int, frame: bytes, is_fill: bool) -> int:
        at = self._at
        if is_fill:
            self._write(self._encoded(FillRecord(partition, frame), at))
            return at + HEADER_BYTES
        self._write(encode_at_location(frame, self.number, at) if is_compacted(frame) else frame)
        return at

    def _write_control(self, record: ControlRecord) -> None:
        self._write_all_merged()
        self._write(self._encoded(record, self._at))

    def _write(self, data: bytes) -> None:
        assert self._draft is not None
        self._draft.write(data)
        self._at += len(data)

    def _encoded(self, record: ControlRecord, offset: int) -> bytes:
        return control_records.encode_control(record, log_id=self._identity.log_id, segment=self.number, offset=offset)

    def _read_back(self, new: SegmentReader, end: int) -> Iterator[None]:
        """Read the new segment back. Raises `Corrupt` unless it contains exactly the frames that were copied."""
        expected = {partition: self.moves.written(partition) for partition in self.moves.partitions}
        since = reached = 0
        for offset, header, data in records_in(new, self._identity.log_id):
            reached = offset + len(data)
            if header.flags in (0, FLAG_COMPACTED, FLAG_FILL):
                at = HEADER_BYTES if header.flags == FLAG_FILL else 0
                size = decode_header(data[at : at + HEADER_BYTES], 0, ANY_FRAME_BYTES).frame_bytes
                found = header_of(bytes(data[at : at + size]), ANY_FRAME_BYTES)
                if next(expected.get(found.partition, iter(())), None) != (found.index, offset + at, size):
                    raise new.damaged(offset + at, "it holds a different frame from the one that was copied there")
            since += len(data) + RECORD_COST_BYTES
            if since >= STEP_BYTES:
                since = 0
                yield
        missing = [row for rows in expected.values() for row in rows]
        if missing or reached != end:
            raise new.damaged(reached, f"it ends here, and {len(missing)} frames are missing")
