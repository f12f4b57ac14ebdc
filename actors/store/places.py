"""Where the frames of one partition lie in a store's journal: those of its chain, and older ones below its base.

``protocol.holdings`` decides which frames there are. Rules:

1. The event loop changes the places, after a write is on disk; any thread may ask. Only the reader's thread moves frames, when
   their segment was compacted (`move`).
2. A thread that asks while the event loop changes the chain gets the place of the right frame, or None.
3. The lock is never held for long, since the event loop waits for it, too. Loops over many frames release it in between.
4. Segment and offset are packed into one number. A place that does not fit breaks an invariant.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from threading import Lock
from typing import Final, NamedTuple

from trilogue.actors.journal import Position
from trilogue.actors.protocol.frames import ALIGNMENT
from trilogue.actors.protocol.holdings import Interval, Row
from trilogue.actors.protocol.invariants import require, violated

_OFFSET_BITS: Final = 36
"""The bits of an offset, in units of the alignment. So a segment has half a TiB at most, and there are up to 2^28."""
_MASK: Final = (1 << _OFFSET_BITS) - 1
_SEGMENTS: Final = 1 << 64 - _OFFSET_BITS
_OFFSET_BYTES: Final = ALIGNMENT << _OFFSET_BITS
_SIZE_BYTES_MAX: Final = ((1 << 32) - 1) * ALIGNMENT
_MOVED_AT_ONCE = 1024
_ROW_FRAMES_MAX = 128
_ROW_GAP_BYTES_MAX = 32 * 1024  # reading past this much is cheaper than another system call
_SUMMED_AT_ONCE = 4096  # a power of two
_new = tuple.__new__


class MovedFrames(NamedTuple):
    """Frames that move within a segment: their indexes, old places, new places and new sizes, packed as in `Places`."""

    indexes: array[int]
    was: array[int]
    now: array[int]
    sizes: array[int]


class Places:
    """The places of consecutive frames: 12 bytes each."""

    __slots__ = ("_sizes", "_where")

    def __init__(self, where: Row[int] | None = None, sizes: Row[int] | None = None) -> None:
        self._where: Row[int] = where if where is not None else Row(array("Q"))
        self._sizes: Row[int] = sizes if sizes is not None else Row(array("I"))

    def __len__(self) -> int:
        return len(self._sizes)

    def __getitem__(self, at: int) -> Position:
        where, size = self._where[at], self._sizes[at]
        return _new(Position, (where >> _OFFSET_BITS, (where & _MASK) * ALIGNMENT, size * ALIGNMENT))

    def positions(self) -> Iterator[Position]:
        """All places, in order."""
        for where, size in zip(self._where.plain(), self._sizes.plain(), strict=True):
            yield _new(Position, (where >> _OFFSET_BITS, (where & _MASK) * ALIGNMENT, size * ALIGNMENT))

    def prepare(self, segment: int, moves: list[tuple[int, int, int, int]]) -> MovedFrames:
        """Pack the moves of frames in a segment: (index, old offset, new offset, new size) each."""
        indexes, old, new, sizes = zip(*moves, strict=True)
        for offset, size in ((min(new), min(sizes)), (max(new), max(sizes)), (new[-1], sizes[-1])):
            self._check(segment, offset, size)
        start = segment << _OFFSET_BITS
        was, now = (array("Q", [start | offset // ALIGNMENT for offset in offsets]) for offsets in (old, new))
        return MovedFrames(array("Q", indexes), was, now, array("I", [size // ALIGNMENT for size in sizes]))

    def move(self, at: int, was: int, now: int, size: int) -> None:
        """Give the frame at `at` a new place and size (all packed), if its place is still `was`."""
        if self._where[at] == was:
            self._where[at], self._sizes[at] = now, size

    def move_row(self, at: int, frames: MovedFrames) -> bool:
        """As `move`, for consecutive frames at once. Returns false, and does nothing, if one is not at its old place."""
        if not 0 <= at <= len(self) - len(frames.was) or self._where.part(at, at + len(frames.was)).plain() != frames.was:
            return False
        self._where.replace(at, frames.now)
        self._sizes.replace(at, frames.sizes)
        return True

    def sizes(self, start: int, end: int) -> list[int]:
        """The sizes of the frames from `start` to before `end`, in bytes."""
        return [size * ALIGNMENT for size in self._sizes.part(start, end).plain()]

    def append(self, position: Position) -> None:
        """Add a place at the end."""
        segment, offset, size = position
        self._check(segment, offset, size)
        self._where.append(segment << _OFFSET_BITS | offset // ALIGNMENT)
        self._sizes.append(size // ALIGNMENT)

    def put(self, at: int, position: Position) -> None:
        """Give the frame at `at` another place."""
        segment, offset, size = position
        self._check(segment, offset, size)
        self._where[at], self._sizes[at] = segment << _OFFSET_BITS | offset // ALIGNMENT, size // ALIGNMENT

    def _check(self, segment: int, offset: int, size: int) -> None:
        """Break an invariant if the place does not fit into its bits."""
        if (offset | size) % ALIGNMENT or not (
            0 <= segment < _SEGMENTS and 0 <= offset < _OFFSET_BYTES and 0 <= size <= _SIZE_BYTES_MAX
        ):
            violated("a frame of {} bytes at byte {} of segment {} has no place", size, offset, segment)

    def extend(self, segment: int, offsets: array[int], sizes: array[int]) -> None:
        """Add many places in one segment at the end."""
        if not offsets:
            return
        for offset, size in ((min(offsets), min(sizes)), (max(offsets), max(sizes)), (offsets[-1], sizes[-1])):
            self._check(segment, offset, size)
        at = segment << _OFFSET_BITS
        self._where.put_behind(Row(array("Q", [at | offset // ALIGNMENT for offset in offsets])))
        self._sizes.put_behind(Row(array("I", [size // ALIGNMENT for size in sizes])))

    def put_behind(self, places: Places) -> None:
        """Add the places of the frames that follow."""
        self._where.put_behind(places._where)
        self._sizes.put_behind(places._sizes)

    def put_before(self, places: Places) -> None:
        """Add the places of the frames before these. The time that takes depends only on the length of `places`."""
        self._where.put_before(places._where)
        self._sizes.put_before(places._sizes)

    def cut(self, at: int) -> None:
        """Drop the places from position `at` on."""
        self._where.cut(at)
        self._sizes.cut(at)

    def part(self, start: int, end: int) -> Places:
        """The places from `start` to before `end`, copied."""
        return Places(self._where.part(start, end), self._sizes.part(start, end))


class FramePlaces:
    """The places of one partition's frames."""

    def __init__(self) -> None:
        self.base = 1
        self.last_index = 0  # of the chain, on disk
        self._chain = Places()
        self._older: list[tuple[int, Places]] = []  # (the first index, …), in order
        self._sums: dict[int, int] = {}  # index -> the bytes of `_SUMMED_AT_ONCE` frames from there on
        self._lock = Lock()

    @property
    def empty(self) -> bool:
        """Whether there is no frame at all."""
        return not self._older and not len(self._chain)

    def at(self, index: int) -> Position | None:
        """Where the frame at `index` lies; None if it is not held."""
        with self._lock:
            held = self._held(index)
            return held[0][held[1]] if held is not None else None

    def prepare(self, segment: int, moves: Iterable[tuple[int, int, int, int]]) -> Iterator[MovedFrames]:
        """Prepare the moves of frames within a segment, for `move`: (index, old offset, new offset, new size) each. Comes in
        small parts, so that `move` is quick: until all have moved, nobody can read them."""
        moves = iter(moves)
        while some := list(islice(moves, _MOVED_AT_ONCE)):
            yield self._chain.prepare(segment, some)

    def move(self, frames: MovedFrames) -> None:
        """Give these frames their new places. Skips an index that has another frame by now."""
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
                    held[0].move(held[1], was, now, size)

    def _held(self, index: int) -> tuple[Places, int] | None:
        first, places = self.base, self._chain
        if index < first:
            at = bisect_right(self._older, index, key=lambda piece: piece[0]) - 1
            if at < 0:
                return None
            first, places = self._older[at]
        return (places, index - first) if index < first + len(places) else None

    def in_segment(self, segment: int) -> Iterator[int]:
        """The indexes of the chain's frames in this segment. Slow: it goes through all frames."""
        for index in range(self.base, self.last_index + 1):
            position = self.at(index)
            if position is not None and position.segment == segment:
                yield index

    def row(self, first: int, last: int, bytes_max: int) -> list[Position]:
        """The places of the frames from `first` up to `last`, as far as one read of about `bytes_max` bytes covers them.

        Frames of other partitions may lie between them, and frames that were filled in lie in reverse order.
        """
        with self._lock:
            at = first - self.base
            if not 0 <= at < len(self._chain) or last < first:
                return []
            places = self._chain.part(at, min(at + last - first + 1, at + _ROW_FRAMES_MAX, len(self._chain)))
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

    def before_last(self, upto: int, floor: int, bytes_max: int, goes_on: Callable[[], bool] = lambda: True) -> int:
        """The lowest index, not below `floor`, behind which the frames up to `upto` take `bytes_max` at most.

        Returns the floor if `goes_on` turns false before. The sums are kept: so the next call gets further.
        """
        while upto > floor and goes_on():
            first = max(floor + 1, upto & -_SUMMED_AT_ONCE)
            is_whole = upto + 1 - first == _SUMMED_AT_ONCE
            size = self._sums.get(first) if is_whole else None
            if size is None or size > bytes_max:
                with self._lock:
                    if first < self.base:
                        return floor  # it has moved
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
        """Add a frame of the chain. It replaces the one at its index, and all after that."""
        if index != self.last_index + 1:
            self._make_room(index)
        self._chain.append(position)
        self.last_index = index

    def take_run(self, first: int, segment: int, offsets: array[int], sizes: array[int]) -> None:
        """As `take`, for consecutive frames of one segment."""
        if first != self.last_index + 1:
            self._make_room(first)
        self._chain.extend(segment, offsets, sizes)
        self.last_index = first + len(offsets) - 1

    def _make_room(self, index: int) -> None:
        require(self.base <= index <= self.last_index, "the place of frame {} is not its own", index)
        with self._lock:
            self._sums.clear()
            self._chain.cut(index - self.base)

    def join(self, first: int, kept: list[Interval], base: int) -> None:
        """The chain was cut, and begins at `first`. Below that, the frames in `kept` stay; with them it begins at `base`."""
        with self._lock:
            self._sums.clear()
            pieces = [*self._older, (self.base, self._chain)]
            self._older = [
                (start, places.part(start - at, min(end, at + len(places) - 1) - at + 1))
                for at, places in pieces
                for start, end in kept
                if at <= start < at + len(places)
            ]
            require([(at, at + len(places) - 1) for at, places in self._older] == kept, "what was kept has no places")
            self.base, self._chain, self.last_index = first, Places(), first - 1
            self._settle(base)

    def fill(self, index: int, position: Position, base: int) -> None:
        """A frame was filled in, and replaces what was at its index. With it, the chain begins at `base`."""
        with self._lock:
            self._sums.clear()
            held = self._held(index)
            if held is not None:
                held[0].put(held[1], position)
            else:
                at = bisect_right(self._older, index, key=lambda piece: piece[0]) - 1
                if at >= 0 and index == self._older[at][0] + len(self._older[at][1]):
                    self._older[at][1].append(position)
                else:
                    at += 1
                    places = Places()
                    places.append(position)
                    self._older.insert(at, (index, places))
                self._connect(at)
            self._settle(base)

    def fill_run(self, segment: int, offsets: array[int], sizes: array[int], base: int) -> None:
        """As `fill`, for consecutive frames of one segment that end right below the chain, and lie above all older frames."""
        places = Places()
        places.extend(segment, offsets, sizes)
        with self._lock:
            self._sums.clear()
            self._chain.put_before(places)
            self.base -= len(places)
            self._settle(base)

    def _connect(self, at: int) -> None:
        """Join the older piece number `at` with the next one, if there is no hole between them."""
        if at + 1 == len(self._older):
            return
        (first, places), (behind_first, behind) = self._older[at], self._older[at + 1]
        if first + len(places) != behind_first:
            return
        if len(places) < len(behind):
            behind.put_before(places)
            self._older[at : at + 2] = [(first, behind)]
        else:
            places.put_behind(behind)
            del self._older[at + 1]

    def _settle(self, base: int) -> None:
        """Make the older frames from `base` on part of the chain."""
        while self.base > base:
            first, places = self._older.pop()
            require(first + len(places) == self.base, "frames below {} have no places", self.base)
            if first < base:
                self._older.append((first, places.part(0, base - first)))
                first, places = base, places.part(base - first, len(places))
            self._chain.put_before(places)
            self.base = first
