"""An independent, read-only parser of a store's log, written from the format description alone.

It imports nothing from trilogue, so that it cannot share a bug with trilogue's own reader.

A log is a sequence of segments: files `journal-NNNNNNNN.trl`, or strings on a Redis server. A segment is a sequence of records,
up to zeros or its end. A record is a 64-byte little-endian header, a payload, and zero padding to a multiple of 8. A record
with flags 0 is a frame of a partition's log. All other records hold their own segment number and byte offset in `count` and
`index`:

    1 HEAD     [format, store, incarnation, previous, fences, original, end]: first in a segment; the previous segment ends
               at `previous`. A compacted segment also has its original and its current end, 8 bytes each
    2 FENCE    [writer, address]: writers below the header's epoch are refused from now on
    4 RAISED   [incarnation]: the store detected data loss
    8 JOIN     [writer, address, number, first, prev_crc, [[from, to] …]]: a fence that sets the base. Unless the chain already
               has that position, all frames from `first` on are dropped. So are the frames below it, except those in the
               intervals and those that this store knew to be committed. With `first` 1 and `prev_crc` 1, nothing remains
    16 FILL    a backfilled frame
    32 THIN    a compacted frame, which replaces the original: its 64-byte header, then its records. Trimmed runs become GONE
               [7, session, sender_id, first_n, first_seq, stored_at_us, messages, keys]. Folded records become OMITTED [18, …].
               With version 2 it is a span: the frames after its `committed_upto` up to its index, whose inner CRCs are unknown
    64 CLOSED  another segment follows
    128 GAP    unreadable data was omitted here

The frames from the base on form the *chain*, in which each frame holds its predecessor's CRC. `older` frames lie below the
base, and join the chain once they connect to it. A frame at an existing index replaces that frame and all later ones.

Unreadable data is a hole. Parsing resumes after it, and a new chain may start at each partition's next frame or at a frame of a
higher epoch. A hole at the end of the last segment is a torn write, unless a later frame shows that a missing frame was
committed, or the store has since recorded the loss.
"""

import json
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from mmap import PROT_READ, mmap
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

import msgpack

from history_checker.batches import count_of, records_in

HEADER = struct.Struct("<IBBHQIQQIIIQII")
MAGIC = b"\x7fTRL"
FRAME, HEAD, FENCE, RAISED, JOIN, FILL, THIN, CLOSED = 0, 1, 2, 4, 8, 16, 32, 64
NOTHING_YET = 1 << 64
Bytes = bytes | mmap


class _UnknownCrc(int):
    """The CRC of a frame inside a span, which matches any other."""

    __hash__ = int.__hash__

    def __eq__(self, _other: object) -> bool:
        return True

    def __ne__(self, _other: object) -> bool:
        return False


UNKNOWN_CRC = _UnknownCrc()


class Frame(NamedTuple):
    """One frame of a partition's log.

    `crc` is the header CRC, which covers the whole frame. `thin` is true if the frame is compacted on this store, and `unread`
    if only its header is intact. `extent` is the record's segment, start offset and end offset.
    """

    epoch: int
    crc: int
    committed_upto: int
    records: list[Any]
    prev_crc: int
    thin: bool = False
    unread: bool = False
    extent: tuple[int, int, int] = (0, 0, 0)


class _Bad(Exception):
    """The current record is invalid."""


@dataclass(slots=True)
class Holding:
    """One store's frames of one partition. `committed_upto` is the highest commit index that any frame in the chain has
    carried."""

    chain: list[Frame] = field(default_factory=list)
    base: int = 1
    base_prev: int = 0
    older: dict[int, Frame] = field(default_factory=dict)
    committed_upto: int = 0
    fence: int = 0
    own_from: int = NOTHING_YET  # The first index written under the current fence.

    @property
    def last(self) -> int:
        """The index of the chain's last frame."""
        return self.base + len(self.chain) - 1

    @property
    def last_epoch(self) -> int:
        """The epoch of the chain's last frame; 0 for none."""
        return self.chain[-1].epoch if self.chain else 0

    def held(self, index: int) -> Frame | None:
        """Return the frame at `index`, in the chain or below it, even if it is unreadable."""
        return self.chain[index - self.base] if self.base <= index <= self.last else self.older.get(index)

    def at(self, index: int) -> Frame | None:
        """Return the frame at `index`, or None if it is missing or unreadable."""
        frame = self.held(index)
        return frame if frame is not None and not frame.unread else None

    @property
    def frames(self) -> list[Frame]:
        """Return all readable frames in index order."""
        frames = (*(self.older[index] for index in sorted(self.older)), *self.chain)
        return [frame for frame in frames if not frame.unread]

    def crc_before(self, index: int) -> int:
        """Return the predecessor CRC required of the frame at `index`, which is in or adjacent to the chain."""
        return self.chain[index - self.base - 1].crc if index > self.base else self.base_prev

    def lacks(self, index: int, frame: Frame) -> bool:
        """Return whether `frame` is missing directly below the base, or is present but unreadable."""
        held = self.held(index)
        is_unread = held is not None and held.unread and held.crc == frame.crc
        return is_unread or (index, frame.crc) == (self.base - 1, self.base_prev)

    def problem(self, index: int, frame: Frame) -> str:
        """Return the reason why the frame does not fit the chain, or an empty string if it fits."""
        at = index - self.base
        if not 0 <= at <= len(self.chain) or index < 1:
            return f"is not adjacent to the frames {self.base} to {self.last}"
        if frame.prev_crc != self.crc_before(index):
            return "does not chain to the one before"
        if frame.committed_upto >= index:
            return "marks itself as committed"
        if at and frame.epoch < self.chain[at - 1].epoch:
            return "follows one of a higher epoch"
        if at < len(self.chain) and index <= self.committed_upto:
            return "replaces one that is known to be committed"
        if at < len(self.chain) and (frame.epoch == self.chain[at].epoch or index >= self.own_from):
            return "replaces another one of the same writer"
        return ""

    def take(self, index: int, frame: Frame) -> None:
        """Insert a frame into the chain at `index`."""
        if problem := self.problem(index, frame):
            raise _Bad(f"frame {index} of epoch {frame.epoch} {problem}")
        self.chain[index - self.base :] = [frame]
        self.committed_upto = max(self.committed_upto, frame.committed_upto)
        self.own_from = min(self.own_from, index)

    def obey(self, epoch: int) -> None:
        """Apply a fence."""
        if epoch < self.fence:
            raise _Bad(f"a fence of epoch {epoch} comes after that of epoch {self.fence}")
        if epoch > self.fence:
            self.fence, self.own_from = epoch, NOTHING_YET

    def join(self, first: int, prev_crc: int, intervals: Sequence[Sequence[int]]) -> None:
        """Restart the chain at `first`, unless it already contains that position."""
        if (first, prev_crc) == (1, 1):
            self.committed_upto = 0
            self.begin_at(1, 0, [])
        elif not (self.base <= first <= self.last + 1 and self.crc_before(first) == prev_crc):
            self.begin_at(first, prev_crc, [[1, self.committed_upto], *intervals])

    def begin_at(self, first: int, prev_crc: int, allowed: Sequence[Sequence[int]]) -> None:
        """Start a new chain. Keep only those older frames that lie in `allowed`."""
        held = {**self.older, **{self.base + k: frame for k, frame in enumerate(self.chain)}}
        self.older = {i: frame for i, frame in held.items() if i < first and any(a <= i <= b for a, b in allowed)}
        self.chain, self.base, self.base_prev, self.own_from = [], first, prev_crc, NOTHING_YET
        self.absorb()

    def fill(self, index: int, frame: Frame) -> None:
        """Backfill a missing or unreadable frame. The chain passed through this frame, so any other one at `index` is stale."""
        held = self.held(index)
        if index >= self.base and (held is None or held.crc != frame.crc):
            self.begin_at(index + 1, frame.crc, [[1, index]])
        if index >= self.base:
            self.chain[index - self.base] = frame
        else:
            self.older[index] = frame
            self.absorb()
            if index >= self.base:
                self.committed_upto = max(self.committed_upto, frame.committed_upto)

    def absorb(self) -> None:
        """Move the older frames that connect to the base into the chain."""
        found: list[Frame] = []
        while (frame := self.older.get(self.base - 1)) is not None and frame.crc == self.base_prev:
            found.append(self.older.pop(self.base - 1))
            self.base, self.base_prev = self.base - 1, frame.prev_crc
        self.chain[:0] = reversed(found)


_NOTHING = Holding()


@dataclass(slots=True)
class StoreContents:
    """One store's identity and contents. `damage` lists corruption; `torn` lists torn writes, which are allowed."""

    name: str
    partitions: dict[int, Holding] = field(default_factory=dict)
    damage: list[str] = field(default_factory=list)
    torn: str = ""
    identity: tuple[str, int] = ("", 0)


def read_store(directory: Path) -> StoreContents:
    """Parse the log in `directory`. It is read again if the store has begun a segment meanwhile, as for a release."""
    while True:
        paths = sorted(directory.glob("journal-*.trl"))
        contents = _read_files(directory, paths)
        if sorted(directory.glob("journal-*.trl")) == paths:
            return contents


def _read_files(directory: Path, paths: Sequence[Path]) -> StoreContents:
    identity = json.loads((directory / "store.json").read_bytes())
    contents = StoreContents(directory.name, identity=(identity.get("store", ""), identity.get("incarnation", 0)))
    segments: list[tuple[int, Bytes]] = []
    for path in paths:
        with path.open("rb") as file:
            segments.append((int(path.stem[8:]), mmap(file.fileno(), 0, prot=PROT_READ) if path.stat().st_size else b""))
    read_segments(segments, identity["log_id"], contents)
    return contents


def read_segments(segments: Sequence[tuple[int, Bytes]], log_id: int, contents: StoreContents) -> None:
    """Parse a log's (number, data) segments in order into `contents`."""
    _Log(log_id, contents).read(segments)


class _Record(NamedTuple):
    """An intact header and the offset of the next record. `payload` is None if it is damaged."""

    flags: int
    partition: int
    epoch: int
    index: int
    prev_crc: int
    count: int
    committed_upto: int
    crc: int
    payload: bytes | None
    offset: int
    following: int
    is_span: bool = False


class _Head(NamedTuple):
    """A HEAD record: the segment's owner, the previous segment's end and, if compacted, this segment's original and current
    end."""

    store: str
    previous: int
    original: int
    end: int


def _frames_of(record: _Record, last: int, frame: Frame) -> list[tuple[int, Frame]]:
    """Return the frame with its index, or all frames of a span."""
    if not record.is_span:
        return [(last, frame)]
    indexes = range(frame.committed_upto + 1, last + 1)
    crcs = [frame.prev_crc, *[UNKNOWN_CRC] * (len(indexes) - 1), frame.crc]
    return [(at, frame._replace(prev_crc=crcs[k], crc=crcs[k + 1], committed_upto=at - 1)) for k, at in enumerate(indexes)]


class _Log:
    """The parser of one log."""

    def __init__(self, log_id: int, contents: StoreContents) -> None:
        self._log_id, self._contents = log_id, contents
        self._settled: set[int] | None = None  # Partitions with a frame since the last hole, or None before any hole.
        self._last_flags = 0  # The flags of the last record.

    def read(self, segments: Sequence[tuple[int, Bytes]]) -> None:
        """Parse the (number, data) segments."""
        there = dict(segments)
        heads = {number: self._head(number, data) for number, data in segments}
        last = max(there, default=0)
        for number in range(1, last + 1):
            if there.get(number):
                self._segment(number, there[number], heads[number], heads.get(number + 1), is_last=number == last)
            else:
                self._lose(number, 0, "the segment is missing")
        if self._last_flags == CLOSED or not there:
            self._lose(last + 1, 0, "the segment is missing")

    def _segment(self, number: int, data: Bytes, head: _Head | None, following: _Head | None, *, is_last: bool) -> None:
        self._last_flags = 0
        if head is None:
            self._lose(number, 0, "its head cannot be read")
        elif head.store != self._contents.identity[0] != "":
            self._lose(number, 0, f"it is a segment of store {head.store}")
            return
        original = head.original if head is not None else 0
        end = head.end if head is not None and original else following.previous if following is not None else 0
        reached = self._records(number, data, end or len(data), may_be_torn=is_last and head is not None and not original)
        if end and reached != end:
            self._lose(number, reached, f"it should extend to byte {end}")
        if original and following is not None and original != following.previous and self._settled is None:
            self._lose(number, 0, f"it was compacted from {original} bytes, and had {following.previous}")
        if original and is_last:
            self._last_flags = CLOSED  # Only closed segments are compacted.

    def _records(self, number: int, data: Bytes, end: int, *, may_be_torn: bool) -> int:
        """Parse the records before `end`, and return the offset at which they end."""
        offset = 0
        while offset < end:
            record = self._record(data, offset)
            try:
                if record is None and not data[offset:end].strip(b"\0"):
                    return offset
                if record is None or record.payload is None:
                    raise _Bad("no header, or a damaged one" if record is None else "a damaged payload")
                self._take(number, data, record)
                self._last_flags, offset = record.flags, record.following
            except _Bad as bad:
                if record is not None and record.payload is None and not self._belongs(number, record):
                    record = None
                if may_be_torn and self._is_torn(number, data, offset, record):
                    self._contents.torn = f"segment {number} at byte {offset}: {bad}"
                    return offset
                offset = self._leave_out(number, data, offset, record, str(bad), end)
        return offset

    def _leave_out(self, number: int, data: Bytes, offset: int, record: _Record | None, why: str, end: int) -> int:
        """Record a hole and return the offset to resume at. A frame with an intact header can still be identified."""
        self._contents.damage.append(f"segment {number} at byte {offset}: {why}")
        if record is None:
            self._settled = set()
            found = (at for at in self._headers(data, offset + 8) if at.payload is not None and self._belongs(number, at))
            return min(next((at.offset for at in found), end), end)
        try:
            if record.payload is not None or record.flags not in (FRAME, THIN):
                raise _Bad("no readable frame")
            for index, frame in _frames_of(record, *self._frame(number, data, record)):
                self._put(record.partition, index, frame)
        except _Bad:
            self._settled = set()
        return min(record.following, end)

    def _is_torn(self, number: int, data: Bytes, offset: int, record: _Record | None) -> bool:
        """Return whether the damage may be a torn write: no later record proves that the data was durable."""
        for found in self._headers(data, record.following if record is not None else offset + 8):
            if found.flags == RAISED and self._belongs(number, found):
                return False
            if found.flags != FRAME:
                continue
            holding, claimed = self._contents.partitions.get(found.partition, _NOTHING), found.committed_upto
            last, epoch = holding.last, holding.last_epoch
            if record is not None and (record.payload, record.flags, record.partition) == (None, FRAME, found.partition):
                last, epoch = record.index - 1, record.epoch
            if claimed > last or (claimed >= holding.base and claimed > holding.committed_upto and found.epoch > epoch):
                return False
        return True

    def _lose(self, number: int, offset: int, what: str) -> None:
        self._contents.damage.append(f"segment {number} at byte {offset}: {what}")
        self._settled = set()

    # ------------------------------------------------------------------ records

    def _record(self, data: Bytes, offset: int) -> _Record | None:
        """Parse the record at `offset` and verify its CRCs."""
        if offset + HEADER.size > len(data):
            return None
        fields = HEADER.unpack_from(data, offset)
        _, version, codec, flags, log, partition, epoch, index, prev_crc, count, size, upto, payload_crc, own_crc = fields
        if data[offset : offset + 4] != MAGIC or crc32(data[offset : offset + HEADER.size - 4]) != own_crc:
            return None
        if version not in (1, 2) or (codec, log) != (1, self._log_id):
            return None
        start, following = offset + HEADER.size, offset + HEADER.size + -(-size // 8) * 8
        payload: bytes | None = data[start : start + size]
        if payload is None or crc32(payload) != payload_crc or data[start + size : following] != bytes(-size % 8):
            payload = None
        return _Record(flags, partition, epoch, index, prev_crc, count, upto, own_crc, payload, offset, following, version == 2)

    def _headers(self, data: Bytes, offset: int) -> Iterator[_Record]:
        """Yield all plausible record headers from `offset` on, except those inside intact records."""
        while (offset := data.find(MAGIC, offset)) >= 0:
            record = self._record(data, offset) if offset % 8 == 0 else None
            if record is not None:
                yield record
            offset = record.following if record is not None and record.payload is not None else offset + 1

    def _belongs(self, number: int, record: _Record) -> bool:
        """Return whether the header's contents are consistent with its location."""
        if record.flags != FRAME:
            return (record.count, record.index) == (number, record.offset)
        holding = self._contents.partitions.get(record.partition, _NOTHING)
        frame = Frame(record.epoch, record.crc, record.committed_upto, [], record.prev_crc)
        is_newer = record.index > holding.last or record.epoch > holding.last_epoch > 0
        return is_newer or holding.lacks(record.index, frame) or not holding.problem(record.index, frame)

    def _head(self, number: int, data: Bytes) -> _Head | None:
        record = self._record(data, 0)
        if record is None or record.payload is None or record.flags != HEAD or not self._belongs(number, record):
            return None
        _, store, _, previous, _, original, end = msgpack.unpackb(record.payload, raw=False, use_list=True)
        return _Head(store, previous, int.from_bytes(original, "little"), int.from_bytes(end, "little"))

    def _frame(self, number: int, data: Bytes, record: _Record) -> tuple[int, Frame]:
        """Decode a record into its index and frame, which may be complete, compacted or unreadable."""
        header = record if record.flags == FRAME else self._record(data, record.offset + HEADER.size)
        if header is None or (header.flags, header.partition, header.epoch) != (FRAME, record.partition, record.epoch):
            raise _Bad(f"a compacted frame of partition {record.partition} without its header")
        records = []
        if record.payload is not None:
            try:
                records = msgpack.unpackb(record.payload[HEADER.size * (record.flags == THIN) :], raw=False, use_list=True)
            except ValueError as error:
                raise _Bad(f"undecodable records: {error}") from None
            if header.count not in (len(records), count_of(records)) and record.flags != THIN:
                raise _Bad(f"{count_of(records)} messages and other records where the header says {header.count}")
        fields = header.epoch, header.crc, header.committed_upto, [*records_in(records)], header.prev_crc
        extent = number, record.offset, record.following
        return header.index, Frame(*fields, record.flags == THIN, record.payload is None, extent)

    def _take(self, number: int, data: Bytes, record: _Record) -> None:
        """Apply an intact record."""
        payload, partition = record.payload, record.partition
        assert payload is not None
        if record.flags != FRAME and not self._belongs(number, record):
            raise _Bad(f"a record that belongs in segment {record.count} at byte {record.index}")
        if record.flags in (FRAME, THIN):
            for index, frame in _frames_of(record, *self._frame(number, data, record)):
                self._put(partition, index, frame)
        elif record.flags in (FENCE, JOIN):
            self._holding(partition).obey(record.epoch)
            if record.flags == JOIN:
                *_, first, prev_crc, intervals = msgpack.unpackb(payload, raw=False, use_list=True)
                self._holding(partition).join(first, prev_crc, intervals)
        elif record.flags == FILL:
            inner = self._record(payload, 0)
            if inner is None or inner.payload is None or inner.flags not in (FRAME, THIN) or inner.partition != partition:
                raise _Bad(f"no frame of partition {partition} was backfilled")
            index, frame = self._frame(number, payload, inner)
            holding = self._holding(partition)
            held = holding.held(index) if index >= holding.base else None
            if self._settled is None and frame.crc != (holding.base_prev if index == holding.base - 1 else held and held.crc):
                self._contents.damage.append(f"partition {partition} frame {index} was backfilled, but was not missing")
            for at, part in reversed(
                _frames_of(inner, index, frame._replace(extent=(number, record.offset, record.following)))
            ):
                holding.fill(at, part)
        elif record.flags not in (RAISED, CLOSED) and (record.flags != HEAD or record.offset):
            self._settled = set()  # a GAP

    def _put(self, partition: int, index: int, frame: Frame) -> None:
        """Insert a frame into its chain. After a hole, the frame may start a new chain."""
        holding = self._holding(partition)
        if holding.problem(index, frame) and holding.lacks(index, frame) and not frame.unread:
            holding.fill(index, frame)
            return
        may_break = self._settled is not None and (partition not in self._settled or frame.epoch > holding.last_epoch)
        if may_break and holding.problem(index, frame):
            held = holding.held(index)
            if held is not None and held.crc == frame.crc:
                return  # The frame that replaced this one is missing.
            if frame.committed_upto < index and not holding.base <= index <= min(holding.committed_upto, holding.last):
                holding.begin_at(index, frame.prev_crc, [[1, index - 1]])
        holding.take(index, frame)
        if self._settled is not None:
            self._settled.add(partition)
        elif frame.epoch > holding.fence > 0:
            self._contents.damage.append(f"partition {partition} frame {index} is above the fence of epoch {holding.fence}")

    def _holding(self, partition: int) -> Holding:
        return self._contents.partitions.setdefault(partition, Holding())
