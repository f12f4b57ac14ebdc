"""The journal positions of one partition's frames: its newest unbroken chain of frames, and any older frames.

``protocol.storage.partition_state`` decides which frames the store holds.

- The event loop updates the positions after a write is on disk; any thread may read them. Only the reader thread moves frames,
  after compacting their segment (`move`).
- If the event loop changes the chain during a lookup, the lookup may return None. It never returns another frame's position.
- The lock is held only briefly, because the event loop also waits for it. Loops over many frames release the lock periodically.
- All frames of a span have the span's position, and share one entry.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from threading import Lock
from typing import Final, NamedTuple

from trilogue.actors.journal.control_records import Position
from trilogue.actors.protocol.format.frames import ALIGNMENT
from trilogue.actors.protocol.invariants import require, violated
from trilogue.actors.protocol.storage.frame_table import FrameTable, Interval, TwoEndedArray

_OFFSET_BITS: Final = 36
"""The width of an offset, counted in `ALIGNMENT` units. A 64-bit position then allows 2^28 segments of up to 512 GiB each."""
_MASK: Final = (1 << _OFFSET_BITS) - 1
_SEGMENTS: Final = 1 << 64 - _OFFSET_BITS
_OFFSET_BYTES: Final = ALIGNMENT << _OFFSET_BITS
_SIZE_BYTES_MAX: Final = ((1 << 32) - 1) * ALIGNMENT
_MOVED_AT_ONCE = 1024
_ROW_FRAMES_MAX = 128
_ROW_GAP_BYTES_MAX = 32 * 1024  # Reading across a gap of this size is cheaper than another system call.
_SUMMED_AT_ONCE = 4096  # Frame sizes are summed and cached in groups of this many. Must be a power of two.
_SAMPLED_FRAMES_MAX: Final = 8192
_new = tuple.__new__


class MovedFrames(NamedTuple):
    """Frames that a compaction moves: their indexes, old and new positions (packed as in `PackedPositions`) and new sizes."""

    indexes: array[int]
    was: array[int]
    now: array[int]
    sizes: array[int]


class PackedPositions(FrameTable):
    """The positions of consecutive frames, packed into 12 bytes for each frame or span."""

    __slots__ = ("_sizes", "_where")

    def __init__(self, where: TwoEndedArray[int] | None = None, sizes: TwoEndedArray[int] | None = None) -> None:
        self._where: TwoEndedArray[int] = where if where is not None else TwoEndedArray(array("Q"))
        self._sizes: TwoEndedArray[int] = sizes if sizes is not None else TwoEndedArray(array("I"))
        super().__init__(self._where, self._sizes)

    def __getitem__(self, at: int) -> Position:
        at = self.row_of(at)
        where, size = self._where[at], self._sizes[at]
        return _new(Position, (where >> _OFFSET_BITS, (where & _MASK) * ALIGNMENT, size * ALIGNMENT))

    def segments(self) -> set[int]:
        return {where >> _OFFSET_BITS for where in self._where.plain()}

    def estimated_bytes(self) -> int:
        """Return the frames' total size. For a long log it comes from a sample, so that the event loop is not delayed."""
        stride = len(self._sizes) // _SAMPLED_FRAMES_MAX | 1
        return sum(self._sizes.sample(stride)) * stride * ALIGNMENT

    def positions(self) -> Iterator[Position]:
        for where, size in zip(self._where.plain(), self._sizes.plain(), strict=True):
            yield _new(Position, (where >> _OFFSET_BITS, (where & _MASK) * ALIGNMENT, size * ALIGNMENT))

    def prepare(self, segment: int, moves: list[tuple[int, int, int, int]]) -> MovedFrames:
        """Pack the moves of frames within one segment. Each move is (index, old offset, new offset, new size)."""
        indexes, old, new, sizes = zip(*moves, strict=True)
        for offset, size in ((min(new), min(sizes)), (max(new), max(sizes)), (new[-1], sizes[-1])):
            self._check(segment, offset, size)
        start = segment << _OFFSET_BITS
        was, now = (array("Q", [start | offset // ALIGNMENT for offset in offsets]) for offsets in (old, new))
        return MovedFrames(array("Q", indexes), was, now, array("I", [size // ALIGNMENT for size in sizes]))

    def move(self, at: int, was: int, now: int, size: int) -> None:
        """Set the packed position and size of entry `at`, provided that its position is still `was`."""
        at = self.row_of(at)
        if self._where[at] == was:
            self._where[at] = now
            self._sizes[at] = size

    def move_row(self, at: int, frames: MovedFrames) -> bool:
        """Apply the new positions from entry `at` on. If any frame has left its old one, change nothing and return False."""
        if not 0 <= at <= len(self) - len(frames.was):
            return False
        at = self.row_of(at)
        if self._where.part(at, at + len(frames.was)).plain() != frames.was:
            return False
        self._where.replace(at, frames.now)
        self._sizes.replace(at, frames.sizes)
        return True

    def sizes(self, start: int, end: int) -> list[int]:
        """Return the bytes of each frame from `start` up to but excluding `end`. A span counts as its last frame."""
        sizes: list[int] = []
        end = min(end, len(self))
        while start < end:
            row = self.row_of(start)
            if singles := min(self.singles_from(start), end - start):
                sizes += [size * ALIGNMENT for size in self._sizes.part(row, row + singles).plain()]
                start += singles
            else:
                _, last = self.bounds(start)
                sizes += [0] * (min(last, end) - start) + [self._sizes[row] * ALIGNMENT] * (last < end)
                start = last + 1
        return sizes

    def append(self, position: Position, frames: int = 1) -> None:
        segment, offset, size = position
        self._check(segment, offset, size)
        self.add(segment << _OFFSET_BITS | offset // ALIGNMENT, size // ALIGNMENT, frames)

    def place(self, first: int, last: int, position: Position) -> None:
        """Replace the positions of the entries from `first` to `last` by one."""
        segment, offset, size = position
        self._check(segment, offset, size)
        self.put(first, last, segment << _OFFSET_BITS | offset // ALIGNMENT, size // ALIGNMENT)

    def _check(self, segment: int, offset: int, size: int) -> None:
        if (offset | size) % ALIGNMENT or not (
            0 <= segment < _SEGMENTS and 0 <= offset < _OFFSET_BYTES and 0 <= size <= _SIZE_BYTES_MAX
        ):
            violated("a frame of {} bytes at byte {} of segment {} has an unrepresentable position", size, offset, segment)

    def extend(self, segment: int, offsets: array[int], sizes: array[int]) -> None:
        if not offsets:
            return
        for offset, size in ((min(offsets), min(sizes)), (max(offsets), max(sizes)), (offsets[-1], sizes[-1])):
            self._check(segment, offset, size)
        at = segment << _OFFSET_BITS
        self._where.put_behind(TwoEndedArray(array("Q", [at | offset // ALIGNMENT for offset in offsets])))
        self._sizes.put_behind(TwoEndedArray(array("I", [size // ALIGNMENT for size in sizes])))


class FramePositions:
    def __init__(self) -> None:
        self.base = 1
        self.last_index = 0  # The index of the chain's last frame on disk.
        self._chain = PackedPositions()
        self._older: list[tuple[int, PackedPositions]] = []  # (first index, positions) of each group of frames before the chain
        self._sums: dict[int, int] = {}  # index -> total bytes of the `_SUMMED_AT_ONCE` frames starting there
        self._lock = Lock()
        self.obsolete: set[int] = set()
        """The segments with frames that were superseded, dropped or stored again. The compactor consumes them."""

    @property
    def empty(self) -> bool:
        return not self._older and not len(self._chain)

    def at(self, index: int) -> Position | None:
        with self._lock:
            if (held := self._held(index)) is None:
                return None
            places, at = held
            return places[at]

    def prepare(self, segment: int, moves: Iterable[tuple[int, int, int, int]]) -> Iterator[MovedFrames]:
        """Pack (index, old offset, new offset, new size) ahead, as the segment is unreadable until `move` has finished."""
        moves = iter(moves)
        while some := list(islice(moves, _MOVED_AT_ONCE)):
            yield self._chain.prepare(segment, some)

    def move(self, frames: MovedFrames) -> None:
        """Apply the frames' new positions, skipping any index whose frame has since been replaced."""
        indexes = frames.indexes
        first, last = indexes[0], indexes[-1]
        is_row = last + 1 - first == len(indexes) and indexes == array("Q", range(first, last + 1))
        with self._lock:
            for start in range(first, last + _SUMMED_AT_ONCE, _SUMMED_AT_ONCE) if is_row else indexes:
                self._sums.pop(start & -_SUMMED_AT_ONCE, None)
            if is_row and self._chain.move_row(first - self.base, frames):
                return
            for index, was, now, size in zip(*frames, strict=True):
                held = self._held(index)
                if held is not None:
                    places, at = held
                    places.move(at, was, now, size)

    def _older_at(self, index: int) -> int:
        """Return the place in `_older` of the last group that starts at or before frame `index`, or -1."""
        return bisect_right(self._older, index, key=_first_index) - 1

    def _held(self, index: int) -> tuple[PackedPositions, int] | None:
        first = self.base
        places = self._chain
        if index < first:
            at = self._older_at(index)
            if at < 0:
                return None
            first, places = self._older[at]
        return (places, index - first) if index < first + len(places) else None

    def segments(self) -> set[int]:
        return self._chain.segments().union(*(places.segments() for _, places in self._older))

    def estimated_bytes(self) -> int:
        with self._lock:
            return self._chain.estimated_bytes() + sum(places.estimated_bytes() for _, places in self._older)

    def in_segment(self, segment: int) -> Iterator[int]:
        """Yield the indexes of the chain's frames in this segment. Slow: scans all frames."""
        return (index for index, position in self.among(range(self.base, self.last_index + 1)) if position.segment == segment)

    def among(self, frames: range) -> Iterator[tuple[int, Position]]:
        """Yield the index and the position of these frames, as far as they are held. A span appears once, as its last frame."""
        index = frames.start
        while index < frames.stop:
            _, index = self.bounds(index)
            if (position := self.at(index)) is not None:
                yield index, position
            index += 1

    def bounds(self, index: int) -> Interval:
        """Return the first and the last frame of the span that has this frame. Without a span, both are `index`."""
        with self._lock:
            if (held := self._held(index)) is None:
                return index, index
            places, at = held
            first, last = places.bounds(at)
            return index + first - at, index + last - at

    def merge(self, spans: Sequence[Interval]) -> None:
        """Keep one entry for each of these sorted intervals, whose frames `move` has given the position of one span."""
        with self._lock:
            self._sums.clear()
            held = ((found, first, last) for first, last in spans if (found := self._held(last)) is not None)
            relative = ((places, at - (last - first), at) for (places, at), first, last in held)
            for places, some in groupby(relative, lambda one: one[0]):
                places.merge([(first, last) for _, first, last in some if first >= 0 and places[first] == places[last]])

    def row(self, first: int, last: int, bytes_max: int) -> list[Position]:
        """Return the positions of the frames from `first` on that fit into one read of about `bytes_max` bytes.

        The result ends at frame `last` or earlier. Frames of other partitions may lie between the returned positions. The
        offsets need not increase, because backfilled frames are stored in reverse order.
        """
        with self._lock:
            at = first - self.base
            if not 0 <= at < len(self._chain) or last < first:
                return []
            places = self._chain.part(at, at + min(last - first + 1, _ROW_FRAMES_MAX, self._chain.singles_from(at) or 1))
        positions = places.positions()
        found = [next(positions)]
        number, low, size = found[0]
        high = low + size
        for position in positions:
            segment, offset, size = position
            if segment != number or high - low >= bytes_max:
                break
            if 0 <= offset - high <= _ROW_GAP_BYTES_MAX:
                high = offset + size
            elif 0 <= low - offset - size <= _ROW_GAP_BYTES_MAX:
                low = offset
            else:
                break
            found.append(position)
        return found

    def before_last(self, upto: int, floor: int, bytes_max: int) -> int:
        """Return the lowest i >= `floor` such that frames i + 1 to `upto` fit into `bytes_max`. Partial sums are cached."""
        while upto > floor:
            span_first, span_last = self.bounds(upto)
            if span_last > upto:  # These frames have no size.
                upto = span_first - 1
                continue
            first = max(floor + 1, upto & -_SUMMED_AT_ONCE)
            is_whole = upto + 1 - first == _SUMMED_AT_ONCE
            size = self._sums.get(first) if is_whole else None
            if size is None or size > bytes_max:
                with self._lock:
                    if first < self.base:
                        return floor  # The first frame of the chain has changed since the search began.
                    sizes = self._chain.sizes(first - self.base, upto + 1 - self.base)
                    size = sum(sizes)
                    if is_whole:
                        self._sums[first] = size
                if size > bytes_max:
                    while sizes[-1] <= bytes_max:
                        bytes_max -= sizes.pop()
                    return first - 1 + len(sizes)
            bytes_max -= size
            upto = first - 1
        return floor

    def take(self, index: int, position: Position) -> None:
        """Add a frame to the chain, replacing the frame at its index and all later frames."""
        if index != self.last_index + 1:
            self._make_room(index)
        self._chain.append(position)
        self.last_index = index

    def take_span(self, first: int, last: int, position: Position) -> None:
        """Like `take`, for a span."""
        if first != self.last_index + 1:
            self._make_room(first)
        self._chain.append(position, last - first + 1)
        self.last_index = last

    def take_run(self, first: int, segment: int, offsets: array[int], sizes: array[int]) -> None:
        """Add consecutive frames of one segment to the chain, replacing the frame at index `first` and all later frames."""
        if first != self.last_index + 1:
            self._make_room(first)
        self._chain.extend(segment, offsets, sizes)
        self.last_index = first + len(offsets) - 1

    def _make_room(self, index: int) -> None:
        require(self.base <= index <= self.last_index, "frame {} is outside the chain", index)
        with self._lock:
            self._sums.clear()
            self.obsolete.update(self._chain.part(index - self.base, len(self._chain)).segments())
            self._chain.cut(index - self.base)

    def join(self, first: int, kept: list[Interval], base: int) -> None:
        """Resume the chain at frame `first`, keeping only the earlier frames in `kept`. The chain then starts at `base`."""
        with self._lock:
            self._sums.clear()
            pieces = [*self._older, (self.base, self._chain)]
            self._older = [
                (start, places.part(start - at, min(end, at + len(places) - 1) - at + 1))
                for at, places in pieces
                for start, end in kept
                if at <= start < at + len(places)
            ]
            require([(at, at + len(places) - 1) for at, places in self._older] == kept, "the kept frames have no positions")
            for at, places in pieces:
                self.obsolete.update(_segments_outside(at, places, kept))
            self.base = first
            self._chain = PackedPositions()
            self.last_index = first - 1
            self._settle(base)

    def fill(self, index: int, position: Position, base: int, frames: int = 1) -> None:
        """Record a backfilled frame, or a span of `frames` that ends with it, replacing others. `base` is the new base."""
        first = index - frames + 1
        with self._lock:
            self._sums.clear()
            while index >= first:
                if (held := self._held(index)) is not None:
                    places, at = held
                    count = min(at, index - first) + 1
                    self.obsolete.update(places.part(at - count + 1, at + 1).segments() if count > 1 else [places[at].segment])
                    places.place(at - count + 1, at, position)
                else:
                    start, below = self._older[at] if (at := self._older_at(index)) >= 0 else (0, ())
                    count = index + 1 - max(first, start + len(below))
                    self._connect(self._add_older(index - count + 1, position, count))
                index -= count
            self._settle(base)

    def fill_run(self, segment: int, offsets: array[int], sizes: array[int], base: int) -> None:
        """Record consecutive backfilled frames of one segment. They must directly precede the chain, and follow `_older`."""
        places = PackedPositions()
        places.extend(segment, offsets, sizes)
        with self._lock:
            self._sums.clear()
            self._chain.put_before(places)
            self.base -= len(places)
            self._settle(base)

    def _add_older(self, index: int, position: Position, frames: int) -> int:
        """Add a frame to the group in `_older` that it continues, or to a new group. Return the group's place."""
        at = self._older_at(index)
        if at >= 0:
            first, places = self._older[at]
            if index == first + len(places):
                places.append(position, frames)
                return at
        places = PackedPositions()
        places.append(position, frames)
        self._older.insert(at + 1, (index, places))
        return at + 1

    def _connect(self, at: int) -> None:
        if at + 1 == len(self._older):
            return
        first, places = self._older[at]
        behind_first, behind = self._older[at + 1]
        if first + len(places) != behind_first:
            return
        if len(places) < len(behind):
            behind.put_before(places)
            self._older[at : at + 2] = [(first, behind)]
        else:
            places.put_behind(behind)
            del self._older[at + 1]

    def _settle(self, base: int) -> None:
        """Move the frames with index `base` or higher from `_older` into the chain."""
        while self.base > base:
            first, places = self._older.pop()
            require(first + len(places) == self.base, "frames below {} have no positions", self.base)
            if first < base:
                self._older.append((first, places.part(0, base - first)))
                places = places.part(base - first, len(places))
                first = base
            self._chain.put_before(places)
            self.base = first


def _segments_outside(first: int, places: PackedPositions, kept: list[Interval]) -> Iterator[int]:
    """Yield the segments of those frames from index `first` on that lie in none of the sorted intervals."""
    at, end = first, first + len(places)
    for start, last in (*kept, (end, end)):
        if at < (stop := min(start, end)):
            yield from places.part(at - first, stop - first).segments()
        at = max(at, last + 1)


def _first_index(group: tuple[int, PackedPositions]) -> int:
    first, _ = group
    return first
