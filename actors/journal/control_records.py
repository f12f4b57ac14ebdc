"""The journal's *control records*: the store's own bookkeeping. They have the layout of a frame, with a header flag set.

- A record without flags is a frame of a partition's log. A record with exactly one known flag is a control record.
- A control record embeds its own location: the header's `count` is its segment, and `index` is its offset. This detects a
  misdirected write. (A misplaced frame is detected because it does not continue its chain.)
- HEAD is the first record of each segment. Its field `previous_bytes` is the end offset of the previous segment's records, so
  truncation of that segment can be detected. HEAD is followed by the fences that were in effect when the segment was created,
  and its field `fences` gives their count.
- A frame that is backfilled below a partition's base does not continue the chain. It is therefore wrapped in a FILL record,
  which embeds its own location.
- A JOIN record says that the store joins a partition's replicas. It names the frame at which the store's copy of the log
  resumes, and the ranges of earlier frames that the store keeps. Replay thus has these facts even if earlier records are
  damaged. A JOIN also acts as a fence. Later segments repeat only that fence. A *release* is a JOIN that keeps no frame.
- A compacted frame (``protocol.format.compacted_frame``) is part of its partition's chain and embeds its location. Inside a
  FILL, the embedded location is optional.
- The HEAD of a compacted segment records the segment's end offsets before and after compaction. The next segment's
  `previous_bytes` remains the offset before compaction (``compaction``).
- Every segment except the newest ends with CLOSED. So if the log ends with CLOSED, its newest segment was lost.
- GAP marks where a compaction dropped unreadable data.

Payloads (msgpack, except FILL):  HEAD [format, store, incarnation, previous_bytes, fences, original end, current end] (the last
two are 8 bytes each, and 0 if never compacted) · FENCE [writer, address] · INCARNATION [incarnation] · JOIN [writer, address,
number, first, prev_crc, [[from, to] …]] · FILL: the frame's bytes · CLOSED, GAP [].
"""

from array import array
from typing import NamedTuple

import msgpack

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.frames import HEADER_BYTES, VERSION, Header, encode_frame, padded, version_in
from trilogue.wire import RELEASE_BASE

FLAG_HEAD = 1
FLAG_FENCE = 2
FLAG_INCARNATION = 4
FLAG_JOIN = 8
FLAG_FILL = 16
FLAG_CLOSED = 64
FLAG_GAP = 128


class Position(NamedTuple):
    segment: int
    offset: int
    size: int


class FrameKey(NamedTuple):
    """Identifies a frame. Frames with equal keys have identical bytes, unless they were compacted."""

    partition: int
    frame_index: int
    crc: int


class FrameFound(NamedTuple):
    """A replayed frame. `payload` is a view into a large buffer, so copy any data that must be kept."""

    header: Header
    position: Position
    payload: memoryview


class FramesFound(NamedTuple):
    """One or more chained frames that are replayed at once. `committed_upto` is the highest in their headers."""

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
    """A journal record of a fence: the store accepts this writer for the partition and refuses lower epochs."""

    partition: int
    epoch: int
    writer: str
    address: str


class JoinRecord(NamedTuple):
    """A JOIN: the store is a replica from frame `first` on, and keeps the earlier frames in `intervals`."""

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
        return FenceRecord(self.partition, self.epoch, self.writer, self.address)

    @property
    def is_release(self) -> bool:
        return (self.first, self.prev_crc) == RELEASE_BASE


class FillRecord(NamedTuple):
    """A backfilled frame that precedes its partition's unbroken chain of frames. It is replayed as `FrameFilled`."""

    partition: int
    frame: bytes | memoryview


class FrameFilled(NamedTuple):
    """A replayed, backfilled frame. `position` locates the frame itself, inside its FILL record."""

    header: Header
    position: Position
    payload: memoryview


class FramesFilled(NamedTuple):
    """A replayed batch of backfilled frames that directly precede the partition's chain and overlap no stored frame."""

    frames: FramesFound


class FrameUnreadable(NamedTuple):
    """A frame that replay found with an intact header but a damaged payload. The frame must be backfilled."""

    header: Header
    position: Position


class ChainBroken(NamedTuple):
    """A replay entry that means frames are missing before frame `first`. `prev_crc` is the CRC of frame `first - 1`."""

    partition: int
    first: int
    prev_crc: int


class IncarnationRaised(NamedTuple):
    """Marks a point at which the store may have lost acknowledged data, so its earlier contents are uncertain."""

    incarnation: int


class SegmentClosed(NamedTuple):
    """Marks the end of a segment that has a successor."""


class Gap(NamedTuple):
    """Marks where a compaction dropped unreadable data, which the store had already backfilled."""


class HeadRecord(NamedTuple):
    format: int
    store: str
    incarnation: int
    previous_bytes: int
    fences: int
    original_bytes: int = 0  # End offset of the records before compaction, or 0 if the segment was never compacted.
    end: int = 0  # End offset of the records after compaction.

    @property
    def wrong_end(self) -> str:
        """An error message if `end` and `original_bytes` are inconsistent, otherwise ""."""
        return "" if 0 <= self.end <= self.original_bytes else f"it ends at {self.end}, and at {self.original_bytes} before"


type Entry = (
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
type ControlRecord = FenceRecord | JoinRecord | FillRecord | IncarnationRaised | HeadRecord | SegmentClosed | Gap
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
    """Return True if `fence` may follow `before` in a partition: it has a higher epoch, or the same epoch and writer."""
    return fence.epoch > before.epoch or (fence.epoch, fence.writer) == (before.epoch, before.writer)


def control_bytes(record: ControlRecord) -> int:
    payload = record.frame if isinstance(record, FillRecord) else _payload(record)
    return HEADER_BYTES + padded(len(payload))


def encode_control(record: ControlRecord, *, log_id: int, segment: int, offset: int) -> bytes:
    flags = FLAGS[type(record)]
    partition = 0
    epoch = 0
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
        version=version_in(record.frame) if isinstance(record, FillRecord) else VERSION,
    )
    return data


def decode_control(header: Header, payload: bytes | memoryview, *, segment: int, offset: int) -> ControlRecord:
    """Decode a control record from a verified header and payload. Raises `ProtocolError` if it is malformed or misplaced."""
    check_record_location(header, segment=segment, offset=offset)
    if header.flags == FLAG_FILL:
        return FillRecord(header.partition, memoryview(payload))
    try:
        items = msgpack.unpackb(payload, use_list=True, raw=False)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise ProtocolError(f"a control record's payload is not msgpack: {error}") from None
    match header.flags, items:
        case 1, [int(version), str(store), int(incarnation), int(previous_bytes), int(fences), bytes(original), bytes(end)]:
            head = HeadRecord(version, store, incarnation, previous_bytes, fences)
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


def check_record_location(header: Header, *, segment: int, offset: int) -> None:
    if (header.count, header.index) != (segment, offset):
        raise ProtocolError(f"a control record that belongs in segment {header.count} at byte {header.index}")


def _is_interval(item: object) -> bool:
    return isinstance(item, list) and [type(end) for end in item] == [int, int]


def _payload(record: ControlRecord) -> bytes:
    if isinstance(record, FillRecord):
        return bytes(record.frame)
    if isinstance(record, JoinRecord):
        _partition, _epoch, *items = record  # These two are in the header.
    elif isinstance(record, HeadRecord):
        # The end offsets have a fixed size, because compaction rewrites the HEAD record in place when it finishes.
        *items, original_bytes, end = record
        items += original_bytes.to_bytes(8, "little"), end.to_bytes(8, "little")
    else:
        items = [record.writer, record.address] if isinstance(record, FenceRecord) else list(record)
    packed: bytes = msgpack.packb(items, use_bin_type=True)
    return packed
