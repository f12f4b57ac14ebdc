"""Compact tables with two numbers for each frame of a chain. The frames of a span share one row (``format.folds``)."""

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, MutableSequence
from typing import Self

type Interval = tuple[int, int]
"""An inclusive range of frame indexes: (first, last)."""


class TwoEndedArray[Item]:
    """A list or array that grows at both ends in constant time per item. Positions count from the front."""

    __slots__ = ("_back", "_front", "append")

    def __init__(self, back: MutableSequence[Item]) -> None:
        self._back = back
        self.append: Callable[[Item], None] = back.append
        self._front = back[:0]  # prepended items, in reverse order

    def __len__(self) -> int:
        return len(self._front) + len(self._back)

    def sample(self, stride: int) -> list[Item]:
        """Return one item in `stride`, in no particular order."""
        return [*self._front[::stride], *self._back[::stride]]

    def __getitem__(self, at: int) -> Item:
        at -= len(self._front)
        return self._back[at] if at >= 0 else self._front[-1 - at]

    def __setitem__(self, at: int, item: Item) -> None:
        at -= len(self._front)
        if at >= 0:
            self._back[at] = item
        else:
            self._front[-1 - at] = item

    def replace(self, at: int, items: MutableSequence[Item]) -> None:
        front = len(self._front)
        if at >= front:
            self._back[at - front : at - front + len(items)] = items
        else:
            for k, item in enumerate(items):
                self[at + k] = item

    @property
    def last(self) -> Item:
        return self._back[-1] if self._back else self._front[0]

    def put_behind(self, row: TwoEndedArray[Item]) -> None:
        self._back.extend(row.plain())

    def put_before(self, row: TwoEndedArray[Item]) -> None:
        """Prepend all items of `row`, in time proportional only to the length of `row`."""
        self._front.extend(row.plain()[::-1])

    def cut(self, at: int) -> None:
        front = len(self._front)
        del self._back[max(0, at - front) :]
        if at < front:
            del self._front[: front - at]

    def splice(self, start: int, end: int, items: MutableSequence[Item]) -> None:
        front = len(self._front)
        if start >= front:
            self._back[start - front : end - front] = items
        else:
            del self._back[: max(0, end - front)]
            self._front[max(0, front - end) : front - start] = items[::-1]

    def part(self, start: int, end: int) -> TwoEndedArray[Item]:
        front = len(self._front)
        part = self._front[max(0, front - end) : max(0, front - start)][::-1]
        part.extend(self._back[max(0, start - front) : max(0, end - front)])
        return TwoEndedArray(part)

    def plain(self) -> MutableSequence[Item]:
        plain = self._front[::-1]
        plain.extend(self._back)
        return plain


class FrameTable:
    """Two columns with a row for each frame or span. A *place* counts frames. A frame's row may be appended directly."""

    __slots__ = ("_ends", "_first_place", "_first_row", "_rows", "_saved", "left", "right")

    def __init__(self, left: TwoEndedArray[int], right: TwoEndedArray[int]) -> None:
        self.left = left
        self.right = right
        # Each span's last place and its row. They count from `_first_place` and `_first_row`, so prepending changes neither.
        self._ends: TwoEndedArray[int] = TwoEndedArray(array("q"))
        self._rows: TwoEndedArray[int] = TwoEndedArray(array("q"))
        self._first_place = 0
        self._first_row = 0
        self._saved = 0  # the number of frames less the number of rows

    def __len__(self) -> int:
        return len(self.right) + self._saved

    def row_of(self, place: int) -> int:
        if not self._saved:
            return place
        span = self._span_from(place)
        end, row = self._before(span)
        row += place - end
        return min(row, self._rows[span] - self._first_row) if span < len(self._rows) else row

    def bounds(self, place: int) -> Interval:
        """Return the first and the last place that share this frame's row."""
        if self._saved and (span := self._span_from(place)) < len(self._ends) and (first := self._start_of(span)) <= place:
            return first, self._ends[span] - self._first_place
        return place, place

    def singles_from(self, place: int) -> int:
        """Return how many frames from this one on precede the next span."""
        span = self._span_from(place) if self._saved else len(self._ends)
        return max(0, self._start_of(span) - place) if span < len(self._ends) else len(self) - place

    def _span_from(self, place: int) -> int:
        """Return the number of the first span that ends at or after this place."""
        ends = self._ends
        place += self._first_place
        return len(ends) if not len(ends) or ends.last < place else bisect_left(ends, place)

    def _before(self, span: int) -> tuple[int, int]:
        """Return the last place and the row of the preceding span."""
        return (self._ends[span - 1] - self._first_place, self._rows[span - 1] - self._first_row) if span else (-1, -1)

    def _start_of(self, span: int) -> int:
        end, row = self._before(span)
        return end + self._rows[span] - self._first_row - row

    def add(self, left: int, right: int, frames: int = 1) -> None:
        self.left.append(left)
        self.right.append(right)
        if frames > 1:
            self._saved += frames - 1
            self._ends.append(self._first_place + len(self) - 1)
            self._rows.append(self._first_row + len(self.right) - 1)

    def part(self, start: int, end: int) -> Self:
        end = min(end, len(self))
        if start >= end:
            return type(self)(self.left.part(0, 0), self.right.part(0, 0))
        first_row = self.row_of(start)
        end_row = self.row_of(end - 1) + 1
        part = type(self)(self.left.part(first_row, end_row), self.right.part(first_row, end_row))
        if saved := end - start - (end_row - first_row):
            spans = self._span_from(start), bisect_left(self._rows, end_row + self._first_row)
            part._ends = self._ends.part(*spans)
            part._rows = self._rows.part(*spans)
            part._ends[len(part._ends) - 1] = min(part._ends.last, self._first_place + end - 1)
            part._first_place = self._first_place + start
            part._first_row = self._first_row + first_row
            part._saved = saved
        return part

    def cut(self, place: int) -> None:
        if place >= len(self):
            return
        rows = self.row_of(place - 1) + 1 if place else 0
        spans = bisect_left(self._rows, rows + self._first_row)
        self._ends.cut(spans)
        self._rows.cut(spans)
        if spans:
            self._ends[spans - 1] = min(self._ends.last, self._first_place + place - 1)
        self.left.cut(rows)
        self.right.cut(rows)
        self._saved = place - rows

    def put_behind(self, other: FrameTable) -> None:
        ends, rows = self._spans_of(other, len(self), len(self.right))
        self._ends.put_behind(TwoEndedArray(ends))
        self._rows.put_behind(TwoEndedArray(rows))
        self.left.put_behind(other.left)
        self.right.put_behind(other.right)
        self._saved += other._saved

    def put_before(self, other: FrameTable) -> None:
        """Prepend the frames of `other`, in time proportional only to its rows."""
        self._first_place -= len(other)
        self._first_row -= len(other.right)
        ends, rows = self._spans_of(other, 0, 0)
        self._ends.put_before(TwoEndedArray(ends))
        self._rows.put_before(TwoEndedArray(rows))
        self.left.put_before(other.left)
        self.right.put_before(other.right)
        self._saved += other._saved

    def _spans_of(self, other: FrameTable, place: int, row: int) -> tuple[array[int], array[int]]:
        """Return the ends and rows that the spans of `other` get in this table, if it begins at this place and row."""
        place += self._first_place - other._first_place
        row += self._first_row - other._first_row
        return array("q", map(place.__add__, other._ends.plain())), array("q", map(row.__add__, other._rows.plain()))

    def put(self, first: int, last: int, left: int, right: int) -> None:
        """Give the frames from `first` to `last` one new row."""
        if first == last and self.bounds(first) == (first, last):
            row = self.row_of(first)
            self.left[row] = left
            self.right[row] = right
            return
        start, _ = self.bounds(first)
        _, end = self.bounds(last)
        middle = self.part(start, first)
        middle.add(left, right, last - first + 1)
        middle.put_behind(self.part(last + 1, end + 1))
        self._splice(start, middle)

    def merge(self, intervals: Iterable[Interval]) -> None:
        """Let the frames of each interval share the row of its last one. The intervals ascend, and cut no span."""
        middle = self.part(0, 0)
        start = reached = -1
        for first, last in intervals:
            if start < 0:
                start = reached = first
            if reached < first:
                middle.put_behind(self.part(reached, first))
            row = self.row_of(last)
            middle.add(self.left[row], self.right[row], last - first + 1)
            reached = last + 1
        if start >= 0:
            self._splice(start, middle)

    def _splice(self, start: int, middle: FrameTable) -> None:
        """Replace frames from `start` on by those of `middle`, in place. No span may reach across either end."""
        first_row = self.row_of(start)
        end_row = self.row_of(start + len(middle) - 1) + 1
        first_span = bisect_left(self._rows, first_row + self._first_row)
        end_span = bisect_left(self._rows, end_row + self._first_row)
        more_rows = len(middle.right) - (end_row - first_row)
        ends, rows = self._spans_of(middle, start, first_row)
        rows.extend(map(more_rows.__add__, self._rows.part(end_span, len(self._rows)).plain()))
        self._ends.splice(first_span, end_span, ends)
        self._rows.splice(first_span, len(self._rows), rows)
        self.left.splice(first_row, end_row, middle.left.plain())
        self.right.splice(first_row, end_row, middle.right.plain())
        self._saved -= more_rows
