"""The journal's own records, beside frames: *control records*, in the layout of frames with a flag.

1. A record without a flag is a frame of a partition's log; one with exactly one known flag is a control record.
2. A control record names its own place: the header's `count` is its segment, `index` its offset. So a copy that a disk puts
   elsewhere is not taken for it. (A frame in a wrong place does not continue its chain.)
3. HEAD is the first record of each segment. `previous_bytes` says where the records of the segment before end: so it is noticed
   if the end of a closed segment is lost. `fences` says how many fences follow it: those that were obeyed when the segment
   began.
4. A frame that is filled in below a partition's base does not continue the chain. So it lies inside a FILL, which names its
   place.
5. A JOIN is a fence, too. Only that fence is repeated at the start of later segments. The JOIN also says with which frame the
   log goes on, and what was kept below: so this is known even if earlier records go bad.
6. A compacted frame (``protocol.compaction``) names its place, and is a frame of its partition's chain. Inside a FILL it need
   not name its place.
7. The HEAD of a compacted segment says where the segment ended before the compaction, and where it ends now. The next segment's
   `previous_bytes` is the former (``compaction``).
8. CLOSED is the last record of each segment but the last: so it is noticed if the last segment is lost.
9. GAP stands where a compaction has left out what could not be read.

Payloads (msgpack, but for FILL):  HEAD [format, store, incarnation, previous_bytes, fences, original end, present end] (the
last two of 8 bytes each, 0 if it was never compacted) ·
FENCE [writer, address] · INCARNATION [incarnation] · JOIN [writer, address, number, first, prev_crc, [[from, to] …]] ·
FILL: the frame's bytes · CLOSED, GAP [].
"""

from __future__ import annotations

from array import array
from typing import NamedTuple

import msgpack

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.frames import HEADER_BYTES, Header, encode_frame, padded

FLAG_HEAD = 1
FLAG_FENCE = 2
FLAG_INCARNATION = 4
FLAG_JOIN = 8
FLAG_FILL = 16
FLAG_CLOSED = 64
FLAG_GAP = 128


class Position(NamedTuple):
    """Where a record lies: the segment's number, the first byte, and how many bytes."""

    segment: int
    offset: int
    size: int


class FrameKey(NamedTuple):
    """Identifies a frame. Two whole frames with one key have the same bytes; others with this key are compacted."""

    partition: int
    frame_index: int
    crc: int


class FrameFound(NamedTuple):
    """A replayed frame. `payload` is a view of a large block: copy what you want to keep."""

    header: Header
    position: Position
    payload: memoryview


class FramesFound(NamedTuple):
    """Frames that are replayed together (``summary``, ``stretches``): at least one, each chaining to the one before.

    `committed_upto` is the highest that one of them carries.
    """

    partition: int
    first: int
    prev_crc: int
    committed_upto: int
    epochs: array[int]
    crcs: array[int]
    segment: int
    offsets: array[int]
    sizes: array[int]


class FenceRecord(NamedTuple):
    """The store obeys this writer of the partition, and no lower epoch. Appended, and replayed."""

    partition: int
    epoch: int
    writer: str
    address: str


class JoinRecord(NamedTuple):
    """A fence that also says with which frame, `first`, the partition's log goes on here; `intervals` are kept below it."""

    partition: int
    epoch: int
    writer: str
    address: str
    number: int
    first: int
    prev_crc: int
    intervals: tuple[tuple[int, int], ...]

    @property
    def fence(self) -> FenceRecord:
        """Its fence."""
        return FenceRecord(*self[:4])


class FillRecord(NamedTuple):
    """A frame that was missing, below its partition's base. Appended; replayed as a `FrameFilled`."""

    partition: int
    frame: bytes | memoryview


class FrameFilled(NamedTuple):
    """A replayed frame that was filled in. `position` is that of the frame itself, inside its FILL."""

    header: Header
    position: Position
    payload: memoryview


class FramesFilled(NamedTuple):
    """Frames that were filled in, and are replayed together: they end right below the base, and lie above all older frames."""

    frames: FramesFound


class FrameUnreadable(NamedTuple):
    """A frame of the chain with an intact header and a damaged payload: it must be filled in again. Replayed."""

    header: Header
    position: Position


class ChainBroken(NamedTuple):
    """Frames are missing before the partition's next frame, `first`, which names the CRC of the one before it. Replayed."""

    partition: int
    first: int
    prev_crc: int


class IncarnationRaised(NamedTuple):
    """At this point the store may have lost something that it had confirmed: it cannot tell what it held before."""

    incarnation: int


class SegmentClosed(NamedTuple):
    """Another segment follows."""


class Gap(NamedTuple):
    """Something here could not be read, and was replaced since."""


class HeadRecord(NamedTuple):
    """The first record of a segment."""

    format: int
    store: str
    incarnation: int
    previous_bytes: int
    fences: int
    original_bytes: int = 0  # where the records ended before the segment was compacted; 0: it never was
    end: int = 0  # where they end now

    @property
    def wrong_end(self) -> str:
        """Why these two ends make no sense; empty if they do."""
        return "" if 0 <= self.end <= self.original_bytes else f"it ends at {self.end}, and at {self.original_bytes} before"


Entry = (
    FrameFound
    | FramesFound
    | FrameFilled
    | FramesFilled
    | FrameUnreadable
    | ChainBroken
    | FenceRecord
    | JoinRecord
    | IncarnationRaised
)
ControlRecord = FenceRecord | JoinRecord | FillRecord | IncarnationRaised | HeadRecord | SegmentClosed | Gap
SEGMENT_FORMAT = 4

FLAGS = {
    HeadRecord: FLAG_HEAD,
    FenceRecord: FLAG_FENCE,
    IncarnationRaised: FLAG_INCARNATION,
    JoinRecord: FLAG_JOIN,
    FillRecord: FLAG_FILL,
    SegmentClosed: FLAG_CLOSED,
    Gap: FLAG_GAP,
}
CLOSED_BYTES = HEADER_BYTES + padded(1)


def follows(before: FenceRecord, fence: FenceRecord) -> bool:
    """Whether `fence` may come after `before` in one partition: it has a higher epoch, or the same epoch and writer."""
    return fence.epoch > before.epoch or (fence.epoch, fence.writer) == (before.epoch, before.writer)


def control_bytes(record: ControlRecord) -> int:
    """The size of the encoded record."""
    payload = record.frame if isinstance(record, FillRecord) else _payload(record)
    return HEADER_BYTES + padded(len(payload))


def encode_control(record: ControlRecord, *, log_id: int, segment: int, offset: int) -> bytes:
    """The record's bytes for this place."""
    flags, partition, epoch = FLAGS[type(record)], 0, 0
    if isinstance(record, FenceRecord | JoinRecord):
        partition, epoch = record.partition, record.epoch
    elif isinstance(record, FillRecord):
        partition = record.partition
    data, _ = encode_frame(
        log_id=log_id,
        partition=partition,
        epoch=epoch,
        index=offset,
        prev_crc=0,
        count=segment,
        committed_upto=0,
        payload=_payload(record),
        flags=flags,
    )
    return data


def decode_control(header: Header, payload: bytes | memoryview, *, segment: int, offset: int) -> ControlRecord:
    """The control record with this intact header and payload. Raises `ProtocolError` if it is none, or belongs elsewhere."""
    check_place(header, segment=segment, offset=offset)
    if header.flags == FLAG_FILL:
        return FillRecord(header.partition, memoryview(payload))
    try:
        items = msgpack.unpackb(payload, use_list=True, raw=False)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(f"a control record's payload is not msgpack: {error}") from None
    match header.flags, items:
        case 1, [int(), str(), int(), int(), int(), bytes(original), bytes(end)]:
            head = HeadRecord(*items[:5])
            return head._replace(original_bytes=int.from_bytes(original, "little"), end=int.from_bytes(end, "little"))
        case 1, [int(version), *_] if version != SEGMENT_FORMAT:
            return HeadRecord(version, "", 0, 0, 0)
        case 2, [str(writer), str(address)]:
            return FenceRecord(header.partition, header.epoch, writer, address)
        case 4, [int(incarnation)]:
            return IncarnationRaised(incarnation)
        case 64, []:
            return SegmentClosed()
        case 128, []:
            return Gap()
        case 8, [str(writer), str(address), int(number), int(first), int(prev_crc), [*intervals]]:
            if all(_is_interval(item) for item in intervals):
                pairs = tuple((start, end) for start, end in intervals)
                return JoinRecord(header.partition, header.epoch, writer, address, number, first, prev_crc, pairs)
    raise ProtocolError(f"a control record of unknown shape: flags {header.flags:#06x}")


def check_place(header: Header, *, segment: int, offset: int) -> None:
    """Raise `ProtocolError` unless the record names this place."""
    if (header.count, header.index) != (segment, offset):
        raise ProtocolError(f"a control record that belongs in segment {header.count} at byte {header.index}")


def _is_interval(item: object) -> bool:
    return isinstance(item, list) and [type(end) for end in item] == [int, int]


def _payload(record: ControlRecord) -> bytes:
    if isinstance(record, FillRecord):
        return bytes(record.frame)
    if isinstance(record, JoinRecord):
        items = list(record[2:])
    elif isinstance(record, HeadRecord):
        items = [*record[:5], *(end.to_bytes(8, "little") for end in record[5:])]  # of a fixed size: the end is known last
    else:
        items = [record.writer, record.address] if isinstance(record, FenceRecord) else list(record)
    packed: bytes = msgpack.packb(items, use_bin_type=True)
    return packed
