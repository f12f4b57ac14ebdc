"""Replays a log at startup and classifies any damage. The scan is read-only; ``journal`` makes the repairs afterwards.

A record is *intact* if its header CRC, payload CRC, padding and log_id are valid and it lies entirely within its segment. A
control record must also embed its own location (``control_records``).

A range of unreadable bytes is called a *hole*. The scan skips each hole and resumes after it.

- *Broken chains.* After a hole, the next frame of each partition may start a new chain (`ChainBroken`). A later frame may do so
  too if it has a higher epoch. The missing frames are backfilled from other stores (``protocol.storage.partition_state``). Any
  other frame that does not continue its chain is a *stray*, the result of a misdirected write, and is skipped.
- *Lost promises.* A hole may have held a FENCE or JOIN record, or the end of the log, so the store's incarnation is raised.
  `Scanner.lost` gives the reason. Damage that precedes an INCARNATION record does not raise the incarnation again.
- *Intact headers.* If the damaged record's header is intact, it identifies the record. A damaged frame stays in its chain, and
  only its bytes are backfilled (`FrameUnreadable`). However, a damaged frame that was backfilled or compacted is treated as
  missing. A damaged frame raises the incarnation only if the frame is not known to be committed. If the incarnation stayed the
  same, a new writer that reaches only this store would wait for that frame forever.
- *Torn writes.* Damage at the end of the last segment may be a torn write, which was never acknowledged. The segment is
  truncated there, and the incarnation is raised. The damage is not a torn write if one of these follows it, and so proves that
  it had been synced: - An intact frame header that reports a commit (`committed_upto`) beyond the partition's last replayed
  frame. - An intact frame header from a newer epoch than the last replayed frame, if it reports a new commit at or above the
  chain's
    base. A lower commit is enough here, because the newer writer's lost frames may have replaced the last replayed frame.
  - An INCARNATION record.
- *Clean ends.* The end is clean if the last record is followed only by zeros or by the end of the segment.

A user's message may contain bytes that look like a record, so the scan must choose carefully where to resume. If the damaged
record's header is intact, the scan resumes after that record. Otherwise it resumes at the next intact record that belongs at
its location. A control record belongs there if it embeds that location. A frame belongs there if it continues its partition's
chain, has a higher index or epoch than the chain, or is known to be missing.

Data in another format is no damage: a newer format raises `NewerFormat`, and an older one `DirectoryUnusable`.

A closed segment may be replayed from its ``summary``. The last segment is always read in full.

Consecutive intact frames are replayed as one `ReplayBatch`. One by one, they take several times as long as verifying them, and
a restarted store is no spare until its journal is open. A batch has the frames that extend a chain, and the backfilled ones
that extend a non-empty chain backwards and overlap no stored frame. The order of the two kinds does not matter. Any other
record ends the batch.
"""

import contextlib
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from zlib_ng.zlib_ng import crc32

from trilogue.actors.journal.control_records import (
    FLAG_CLOSED,
    FLAG_FILL,
    FLAG_GAP,
    FLAG_INCARNATION,
    SEGMENT_FORMAT,
    ChainBroken,
    ControlRecord,
    Entry,
    FenceRecord,
    FillRecord,
    FrameFilled,
    FrameFound,
    FramesFilled,
    FramesFound,
    FrameUnreadable,
    Gap,
    HeadRecord,
    IncarnationRaised,
    JoinRecord,
    Position,
    SegmentClosed,
    check_record_location,
    decode_control,
    follows,
)
from trilogue.actors.journal.medium import ZEROS, Identity, Medium, SegmentReader
from trilogue.actors.journal.summary import FILL, ITEM_KIND, MAGIC_BYTES, FoundRecord, Summary, intact_headers, load_summary
from trilogue.actors.protocol.errors import Corrupt, DirectoryUnusable, NewerFormat, ProtocolError
from trilogue.actors.protocol.format import frames
from trilogue.actors.protocol.format.compacted_frame import FLAG_COMPACTED, header_of, inner_of, payload_of_records
from trilogue.actors.protocol.format.frames import (
    ANY_FRAME_BYTES,
    HEADER_BYTES,
    Header,
    check_payload,
    decode_frame,
    decode_header,
    padded,
    payload_bytes_in,
)
from trilogue.actors.protocol.storage.partition_state import Fence, PartitionState

_RECORD_BYTES_MAX = 1024 * 1024  # Limits a record's length before its CRC is checked. Larger records need no batching.
_VERSION_AT = len(MAGIC_BYTES)  # the offset of `Header.version`
_NO_LOSS = (FLAG_COMPACTED, FLAG_FILL, FLAG_CLOSED, FLAG_GAP)  # Losing one of these records does not raise the incarnation.
_NO_FRAME = Header._make([0] * len(Header._fields))
_NO_HEADER = ZEROS[:HEADER_BYTES]
_NONE = memoryview(b"")  # Placeholder payload for a frame that was not read.


class _Frames:
    """Consecutive frames of one partition. `index`, `crc` and `epoch` are used to check that the next frame connects."""

    __slots__ = ("committed_upto", "crc", "crcs", "epoch", "epochs", "index", "offsets", "sizes")

    def __init__(self, index: int, crc: int, epoch: int) -> None:
        self.index = index
        self.crc = crc
        self.epoch = epoch
        self.committed_upto = 0
        self.epochs = array("Q")
        self.crcs = array("I")
        self.offsets = array("Q")
        self.sizes = array("I")

    def add(self, header: Header, offset: int, size: int) -> None:
        self.epochs.append(header.epoch)
        self.crcs.append(header.header_crc)
        self.offsets.append(offset)
        self.sizes.append(size)
        if header.committed_upto > self.committed_upto:
            self.committed_upto = header.committed_upto


class ReplayBatch:
    """Consecutive intact frames of one segment, collected for replay. `states` must not change before `take` is called."""

    def __init__(self, segment: int, states: Mapping[int, PartitionState]) -> None:
        self._segment = segment
        self._states = states
        self._behind: dict[int, _Frames] = {}
        self._below: dict[int, _Frames] = {}

    def read(self, file: SegmentReader, log_id: int, offset: int, end: int) -> int:
        """Verify and collect records starting at `offset`. Return the offset of the first record that was not collected."""
        view = file.view
        try:
            while offset < end:
                size = HEADER_BYTES + padded(payload_bytes_in(view(offset, HEADER_BYTES)))
                if size > _RECORD_BYTES_MAX:
                    break
                data = view(offset, size)
                header = decode_frame(data, size)
                if header.log_id != log_id:
                    break
                if not (self._fill(header, data, offset) if header.flags else self._frame(header, offset, size)):
                    break
                offset += size
        except ProtocolError:
            pass
        return offset

    def _frame(self, header: Header, offset: int, size: int) -> bool:
        piece = self._behind.get(header.partition)
        if piece is None:
            state = self._states.get(header.partition)
            if state is None:
                return False
            piece = self._behind[header.partition] = _Frames(state.last_index, state.last_crc, state.last_epoch)
        index = header.index
        if index != piece.index + 1 or header.prev_crc != piece.crc:
            return False
        if header.epoch < piece.epoch or header.committed_upto >= index:
            return False
        piece.index = index
        piece.crc = header.header_crc
        piece.epoch = header.epoch
        piece.add(header, offset, size)
        return True

    def _fill(self, header: Header, data: memoryview, offset: int) -> bool:
        if header.flags != FLAG_FILL or header.count != self._segment or header.index != offset:
            return False
        size = header.payload_bytes
        inner = header_of(data[HEADER_BYTES : HEADER_BYTES + size], size)
        is_own = inner.log_id == header.log_id and inner.partition == header.partition and not inner.flags
        return is_own and self.filled(inner, offset + HEADER_BYTES, size)

    def filled(self, header: Header, offset: int, size: int) -> bool:
        """Add a verified, backfilled frame if it directly precedes the partition's chain. Return True if added."""
        state = self._states.get(header.partition)
        index = header.index
        if state is None or header.is_span or index <= (state.older[-1].last if state.older else 0):
            return False
        piece = self._below.get(header.partition)
        if piece is None:
            if state.last_index < state.base:
                return False
            piece = self._below[header.partition] = _Frames(state.base - 1, state.base_prev, 0)
        if index != piece.index or header.header_crc != piece.crc or header.committed_upto >= index:
            return False
        piece.index = index - 1
        piece.crc = header.prev_crc
        piece.add(header, offset, size)
        return True

    def take(self) -> list[FramesFound | FramesFilled]:
        found: list[FramesFound | FramesFilled] = []
        for partition, piece in self._behind.items():
            if piece.crcs:
                state = self._states[partition]
                found.append(self._found(partition, state.last_index + 1, state.last_crc, piece))
        for partition, piece in self._below.items():
            if piece.crcs:
                for items in (piece.epochs, piece.crcs, piece.offsets, piece.sizes):
                    items.reverse()
                found.append(FramesFilled(self._found(partition, piece.index + 1, piece.crc, piece)))
        self._behind = {}
        self._below = {}
        return found

    def _found(self, partition: int, first: int, prev_crc: int, piece: _Frames) -> FramesFound:
        where = self._segment, piece.offsets, piece.sizes
        return FramesFound(partition, first, prev_crc, piece.committed_upto, piece.epochs, piece.crcs, *where)


class Damage(NamedTuple):
    segment: int
    start: int
    end: int
    what: str


class _UnreadableRecord(Exception):
    """The record at `offset` is damaged or misplaced. If its header is intact, `header` is set and the record is skipped."""

    def __init__(self, offset: int, what: str, header: Header | None = None, *, is_stray: bool = True) -> None:
        super().__init__(what)
        self.offset = offset
        self.what = what
        self.header = header
        self.is_stray = is_stray

    @property
    def behind(self) -> int:
        """The first offset at which the next record can start."""
        return self.offset + (self.header.frame_bytes if self.header is not None else frames.ALIGNMENT)


@dataclass(frozen=True, slots=True)
class JournalTail:
    """Where the last segment's records end. `torn` says why to truncate there. If it is `closed`, appends need a new one."""

    segment: int
    offset: int
    torn: str = ""
    closed: bool = False


class _Segment(NamedTuple):
    """An opened segment. `file` and `head` are None if they are unreadable, and `damage` then gives the reason."""

    number: int
    file: SegmentReader | None
    head: HeadRecord | None = None
    head_crc: int = 0
    damage: Damage | None = None


@dataclass(slots=True)
class Scanner:
    """Replays a log. Call `run` once, then read the results from the fields."""

    medium: Medium
    identity: Identity
    replay: Callable[[Entry], None]
    summaries: bool = False  # Use summaries (``summary``) and replay frames in batches.
    fences: dict[int, FenceRecord] = field(default_factory=dict)
    released_in: dict[int, int] = field(default_factory=dict)  # See `Journal.released_in`.
    # segment -> partition -> the offset of the partition's last release in that segment
    release_offsets: dict[int, dict[int, int]] = field(default_factory=dict)
    incarnation: int = 0
    older_bytes: int = 0  # Total size of the records in all segments except the last.
    partitions: dict[int, PartitionState] = field(default_factory=dict)
    lost: str = ""
    """The reason why the store may have lost acknowledged data, or "" if it lost none."""
    damage: list[Damage] = field(default_factory=list)
    """All unreadable ranges, including those before the last INCARNATION record."""
    _may_break: bool = False  # True once unreadable data has been skipped.
    _settled: set[int] = field(default_factory=set)  # Partitions that have had a frame since the last damage.
    _unread: list[tuple[int, int]] = field(default_factory=list)  # Unreadable frames since the last INCARNATION record.
    _is_closed: bool = False  # True if the last record was CLOSED, so another segment must follow.

    def run(self, numbers: Sequence[int]) -> JournalTail:
        """Replay the segments, and return the log's end. Raises `NewerFormat`, `DirectoryUnusable` or `JournalBroken`."""
        if not numbers:
            self._lose(1, 0, 0, "all segments are missing")
            return JournalTail(0, 0, closed=True)
        there = set(numbers)
        segment = self._opened(1, there)
        while segment.number < numbers[-1]:
            following = self._opened(segment.number + 1, there)
            self._note(segment)
            self._closed_segment(segment, following)
            segment = following
        self._note(segment)
        tail = self._last_segment(segment)
        for partition, index in self._unread:
            state = self.partitions[partition]
            if index in state.bad and index > state.committed_upto:
                self.lost = self.lost or f"frame {index} of partition {partition}, which was confirmed, cannot be read"
        return tail

    def _note(self, segment: _Segment) -> None:
        if segment.damage is not None:
            self._lose(*segment.damage)

    def _opened(self, number: int, there: set[int]) -> _Segment:
        try:
            if number not in there:
                raise self.medium.damaged(number, 0, "it is missing")
            file = SegmentReader(self.medium, number)
        except Corrupt as error:
            return _Segment(number, None, damage=Damage(number, 0, 0, str(error)))
        try:
            found = self._record(file, 0)
            record = self._decode_head(found.header, found.payload, number) if found is not None else None
        except _UnreadableRecord, ProtocolError:
            record = None
        if not isinstance(record, HeadRecord) or found is None:
            return _Segment(number, file, damage=Damage(number, 0, HEADER_BYTES, "its head cannot be read"))
        text = f"segment {number} of {self.medium.name} has format {record.format}, and this program reads {SEGMENT_FORMAT}"
        if record.format > SEGMENT_FORMAT:
            raise NewerFormat(f"{text}: upgrade it")
        if record.format < SEGMENT_FORMAT:
            raise DirectoryUnusable(f"{text}: use the version that wrote it")
        if record.store != self.identity.store:
            return _Segment(number, None, damage=Damage(number, 0, file.size, f"it is a segment of store {record.store}"))
        return _Segment(number, file, record, found.header.header_crc)

    def _decode_head(self, header: Header, payload: memoryview, number: int) -> ControlRecord:
        """Decode the first record of a segment. A migration overrides this to read an earlier format."""
        return decode_control(header, payload, segment=number, offset=0)

    # ------------------------------------------------------------------ segments

    def _closed_segment(self, segment: _Segment, following: _Segment) -> None:
        if segment.file is None:
            return
        head, file = segment.head, segment.file
        end = self._end_of(head, following.head)
        if head is not None and end and self.summaries:
            summary = load_summary(self.medium, file, self.identity, segment.head_crc, end)
            if summary is not None:
                self._summarised_segment(segment.number, head, summary)
                return
        reached, _ = self._walk(segment, end or file.size, last=False)
        if end and reached != end:
            self._lose(file.number, reached, end, f"its records should extend to byte {end}")
        self.older_bytes += reached

    @staticmethod
    def _end_of(head: HeadRecord | None, following: HeadRecord | None) -> int:
        """Return where a closed segment's records end, or 0. Its own HEAD has that if it is compacted, and else the next."""
        if head is not None and head.original_bytes:
            return head.end if not head.wrong_end else 0
        return following.previous_bytes if following is not None else 0

    def _last_segment(self, segment: _Segment) -> JournalTail:
        if segment.file is None:
            return JournalTail(segment.number, 0, closed=True)
        self._is_closed = False
        is_compacted = segment.head is not None and segment.head.original_bytes > 0
        # HEAD records and compacted segments are written atomically, so damage in them cannot be a torn write.
        end, torn = self._walk(segment, segment.file.size, last=segment.head is not None and not is_compacted)
        if torn:
            self._lose(segment.number, end, segment.file.size, torn)
        if self._is_closed or is_compacted:
            self._lose(segment.number + 1, 0, 0, "it is missing")
            return JournalTail(segment.number, end, closed=True)
        text = f"segment {segment.number} of {self.medium.name} at byte {end}: {torn}" if torn else ""
        return JournalTail(segment.number, end, text, closed=segment.head is None)

    def _summarised_segment(self, number: int, head: HeadRecord, summary: Summary) -> None:
        self.incarnation = max(self.incarnation, head.incarnation)
        batch = ReplayBatch(number, self.partitions)
        for item in summary.items:
            if not isinstance(item, FramesFound) and item[ITEM_KIND] == FILL:
                _, offset, _, inner, size = item
                header = decode_header(inner, 0, ANY_FRAME_BYTES)
                if not batch.filled(header, offset + HEADER_BYTES, size):
                    self._take_batch(batch)
                    self._take_fill(header, Position(number, offset + HEADER_BYTES, size), _NONE)
                continue
            self._take_batch(batch)
            try:
                if isinstance(item, FramesFound):
                    self._take_run(item)
                    continue
                _, offset, record = item
                if offset:  # Skip the HEAD at offset 0, which has already been read.
                    data = memoryview(record)
                    self._take(number, offset, decode_header(data, 0, ANY_FRAME_BYTES), data)
            except _UnreadableRecord as unread:
                self._lose(number, unread.offset, unread.behind, unread.what)
        self._take_batch(batch)
        self.older_bytes += summary.end

    def _walk(self, segment: _Segment, end: int, *, last: bool) -> tuple[int, str]:
        """Replay the readable records up to `end`. Return their end, and for the `last` segment any torn write's text."""
        file = segment.file
        assert file is not None
        offset = 0 if segment.head is not None else self._next_record(file, _UnreadableRecord(0, ""), end)
        batch = ReplayBatch(file.number, self.partitions)
        while offset < end:
            if self.summaries:
                offset = batch.read(file, self.identity.log_id, offset, end)
                self._take_batch(batch)
                if offset >= end:
                    break
            try:
                found = self._record(file, offset)
                if found is None:
                    nonzero = file.first_nonzero(offset)
                    if nonzero is None or nonzero >= end:
                        break
                    raise _UnreadableRecord(offset, f"zeros where a record should be, but byte {nonzero} is not zero")
                self._take(file.number, offset, *found)
                offset += found.header.frame_bytes
            except _UnreadableRecord as unread:
                if last and not self._was_on_disk(file, unread):
                    return offset, unread.what
                behind = self._next_record(file, unread, end)
                self._skip_damage(file, unread, behind)
                offset = behind
        return offset, ""

    # ------------------------------------------------------------------ damage

    def _lose(self, segment: int, start: int, end: int, what: str) -> None:
        self.damage.append(Damage(segment, start, end, what))
        self.lost = self.lost or f"segment {segment} of {self.medium.name} is damaged at byte {start}: {what}"
        self._allow_chain_break()

    def _allow_chain_break(self) -> None:
        self._may_break = True
        self._settled.clear()

    def _skip_damage(self, file: SegmentReader, unread: _UnreadableRecord, behind: int) -> None:
        """Record unreadable data. If the damaged record's header is intact, use it to identify what was lost."""
        offset, header = unread.offset, unread.header
        if header is not None and not unread.is_stray:
            with contextlib.suppress(_UnreadableRecord, ProtocolError):
                if header.flags in (0, FLAG_COMPACTED):
                    frame = inner_of(header, file.view(offset + HEADER_BYTES, HEADER_BYTES)) if header.flags else header
                    self._take_frame(offset, frame, Position(file.number, offset, header.frame_bytes), None)
                    self.damage.append(Damage(file.number, offset, behind, unread.what))
                    return
            if header.flags in _NO_LOSS:
                self.damage.append(Damage(file.number, offset, behind, unread.what))
                self._allow_chain_break()
                return
        self._lose(file.number, offset, behind, unread.what)

    def _next_record(self, file: SegmentReader, unread: _UnreadableRecord, end: int) -> int:
        if unread.header is not None:
            return min(unread.behind, end)
        found = self._intact_headers(file, unread.behind)
        return min(next((at for at, header, whole in found if whole and self._belongs(file.number, at, header)), end), end)

    def _belongs(self, number: int, offset: int, header: Header) -> bool:
        """Return True if this header starts a real record at this offset, as opposed to bytes inside a user's message."""
        if header.flags:
            return (header.count, header.index) == (number, offset)
        state = self._partition(header.partition)
        is_newer = header.index > state.last_index or header.epoch > state.last_epoch > 0
        return is_newer or state.wants(header) or not state.problem(header)

    def _was_on_disk(self, file: SegmentReader, unread: _UnreadableRecord) -> bool:
        """Return True if a later record proves that the damage is not a torn write."""
        damaged = unread.header if not unread.is_stray else None
        for offset, header, _ in self._intact_headers(file, unread.behind):
            if header.flags:
                if header.flags == FLAG_INCARNATION and self._belongs(file.number, offset, header):
                    return True
                continue
            state = self._partition(header.partition)
            last, epoch = state.last_index, state.last_epoch
            if damaged is not None and damaged.flags == 0 and damaged.partition == header.partition:
                last, epoch = damaged.index - 1, damaged.epoch
            claimed = header.committed_upto
            if claimed > last or (claimed >= state.base and claimed > state.committed_upto and header.epoch > epoch):
                return True
        return False

    def _intact_headers(self, file: SegmentReader, offset: int) -> Iterator[tuple[int, Header, bool]]:
        """Yield (offset, header, whether the payload is intact) from `offset` on, except for headers inside other records."""
        skip_to = offset
        for at, header in intact_headers(file, self.identity.log_id, offset):
            if at >= skip_to:
                whole = _whole(file, at, header)
                yield at, header, whole
                if whole:
                    skip_to = at + header.frame_bytes

    # ------------------------------------------------------------------ records

    def _record(self, file: SegmentReader, offset: int) -> FoundRecord | None:
        """Return the header and bytes of the intact record at `offset`, or None if the header is all zeros."""
        head = file.view(offset, HEADER_BYTES)
        if head == _NO_HEADER[: len(head)]:
            return None
        try:
            header = decode_header(head, 0, ANY_FRAME_BYTES)
        except ProtocolError as error:
            if _is_newer(head):
                version = head[_VERSION_AT]
                raise NewerFormat(f"{self.medium.name} holds a record of version {version}: upgrade this program") from None
            raise _UnreadableRecord(offset, str(error)) from None
        if header.log_id != self.identity.log_id:
            raise _UnreadableRecord(offset, f"a record of log {header.log_id}")
        try:
            data = file.view(offset, header.frame_bytes)
            check_payload(header, data, 0)
        except ProtocolError as error:
            belongs = self._belongs(file.number, offset, header)
            raise _UnreadableRecord(offset, str(error), header if belongs else None, is_stray=False) from None
        return FoundRecord(header, data)

    def _take(self, number: int, offset: int, header: Header, data: memoryview) -> None:
        """Replay an intact record, unless it is misplaced in the journal."""
        position = Position(number, offset, header.frame_bytes)
        if header.flags == 0:
            self._take_frame(offset, header, position, frames.payload_of(data, header))
            return
        try:
            if header.flags == FLAG_COMPACTED:
                check_record_location(header, segment=number, offset=offset)
                payload = frames.payload_of(data, header)
                self._take_frame(offset, inner_of(header, payload), position, payload[HEADER_BYTES:])
                return
            record = decode_control(header, frames.payload_of(data, header), segment=number, offset=offset)
        except ProtocolError as error:
            raise _UnreadableRecord(offset, str(error), header) from None
        match record:
            case FenceRecord():
                if record != self.fences.get(record.partition):
                    self._obey(offset, header, record)
                    self.replay(record)
            case JoinRecord():
                self._join(offset, header, record)
                if record.is_release:
                    self.released_in[record.partition] = number
                    self.release_offsets.setdefault(number, {})[record.partition] = offset
            case FillRecord():
                self._fill(offset, header, record, number)
            case IncarnationRaised(incarnation):
                self.incarnation = max(self.incarnation, incarnation)
                self.lost = ""
                self._unread.clear()
                self.replay(record)
            case HeadRecord() if offset == 0:
                self.incarnation = max(self.incarnation, record.incarnation)
            case SegmentClosed():
                self._is_closed = True
            case Gap():
                self._allow_chain_break()
            case _:
                raise _UnreadableRecord(offset, "a HEAD record inside a segment", header)

    def _take_frame(self, offset: int, header: Header, position: Position, payload: memoryview | None) -> None:
        state = self._partition(header.partition)
        partition = header.partition
        index = header.first
        if problem := state.problem(header):
            # If the store needs this frame, it was backfilled, and the header of its enclosing FILL record is damaged.
            if payload is not None and state.wants(header):
                self._take_fill(header, position, payload)
                return
            may_break = self._may_break and (partition not in self._settled or header.epoch > state.last_epoch)
            if may_break and state.holds(header):
                return  # This frame was written twice, because a frame that is now lost had replaced the first copy.
            is_committed = state.base <= index <= min(state.committed_upto, state.last_index)
            if not may_break or is_committed or header.committed_upto >= index:
                raise _UnreadableRecord(offset, f"{problem} of partition {partition}", header)
            state.pass_over(index, header.prev_crc)
            self.replay(ChainBroken(partition, index, header.prev_crc))
        if self._may_break:
            self._settled.add(partition)
        state.take(header)
        if payload is not None:
            self.replay(FrameFound(header, position, payload))
        else:
            state.bad.add(header.index)
            self._unread.append((partition, header.index))
            self.replay(FrameUnreadable(header, position))

    def _take_batch(self, batch: ReplayBatch) -> None:
        for entry in batch.take():
            if isinstance(entry, FramesFound):
                self._take_run(entry)
            else:
                run = entry.frames
                self.partitions[run.partition].fill_run(run.first, run.prev_crc, run.committed_upto, run.epochs, run.crcs)
                self.replay(entry)

    def _take_run(self, run: FramesFound) -> None:
        state = self._partition(run.partition)
        if not state.run_problem(run.first, run.prev_crc, run.epochs, run.crcs):
            state.take_run(run.first, run.prev_crc, run.committed_upto, run.epochs, run.crcs)
            self._settled.add(run.partition)
            self.replay(run)
            return
        prev_crc = run.prev_crc
        last = len(run.crcs) - 1
        for k, (epoch, crc, offset, size) in enumerate(zip(run.epochs, run.crcs, run.offsets, run.sizes, strict=True)):
            header = _NO_FRAME._replace(
                partition=run.partition,
                epoch=epoch,
                index=run.first + k,
                prev_crc=prev_crc,
                header_crc=crc,
                committed_upto=run.committed_upto if k == last else 0,
            )
            self._take_frame(offset, header, Position(run.segment, offset, size), _NONE)
            prev_crc = crc

    def _obey(self, offset: int, header: Header, fence: FenceRecord) -> None:
        before = self.fences.get(fence.partition)
        if before is not None and not follows(before, fence):
            raise _UnreadableRecord(offset, f"a fence of epoch {fence.epoch} after one of epoch {before.epoch}", header)
        self.fences[fence.partition] = fence
        self._partition(fence.partition).obey(Fence(*fence[1:]))

    def _join(self, offset: int, header: Header, join: JoinRecord) -> None:
        self._obey(offset, header, join.fence)
        state = self._partition(join.partition)
        if join.number <= state.joins:
            raise _UnreadableRecord(offset, f"JOIN {join.number} of epoch {join.epoch} is out of order", header)
        state.join(join.number, join.first, join.prev_crc, join.intervals)
        self.replay(join)

    def _fill(self, offset: int, header: Header, fill: FillRecord, number: int) -> None:
        try:
            inner = header_of(fill.frame, ANY_FRAME_BYTES)
        except ProtocolError as error:
            raise _UnreadableRecord(offset, str(error), header) from None
        if (inner.log_id, inner.partition, inner.flags) != (self.identity.log_id, fill.partition, 0):
            raise _UnreadableRecord(
                offset, f"a frame of log {inner.log_id}, partition {inner.partition}, was backfilled", header
            )
        position = Position(number, offset + HEADER_BYTES, len(fill.frame))
        self._take_fill(inner, position, payload_of_records(fill.frame))

    def _take_fill(self, header: Header, position: Position, payload: memoryview) -> None:
        """Replay a backfilled frame. It is known to belong in the log, so it replaces any other frame with its index."""
        partition = header.partition
        state = self._partition(header.partition)
        index = header.index
        if index >= state.base and not state.holds(header):
            state.pass_over(index + 1, header.header_crc)
            self.replay(ChainBroken(partition, index + 1, header.header_crc))
        if state.fill(header):
            self.replay(FrameFilled(header, position, payload))

    def _partition(self, partition: int) -> PartitionState:
        state = self.partitions.get(partition)
        if state is None:
            state = self.partitions[partition] = PartitionState(certain=True)
        return state


def _whole(file: SegmentReader, offset: int, header: Header) -> bool:
    try:
        check_payload(header, file.view(offset, header.frame_bytes), 0)
    except ProtocolError:
        return False
    return True


def _is_newer(head: memoryview) -> bool:
    """Return True if this is an intact header of a newer format version."""
    if len(head) < HEADER_BYTES or head[:_VERSION_AT] != MAGIC_BYTES or head[_VERSION_AT] <= frames.SPAN_VERSION:
        return False
    return crc32(head[: HEADER_BYTES - 4]) == int.from_bytes(head[HEADER_BYTES - 4 :], "little")
