"""The difference between two serialized states. It suits a few insertions, deletions and replacements in a long string. Pure.

A *delta* is a list of parts. Each is either literal bytes, or [start, length] of a range of the old string.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

ANCHOR_BYTES: Final = 24  # After a difference, this many equal bytes count as a match.
SEARCHES_MAX: Final = 48  # Of the whole old string, per delta. After that, only nearby bytes are searched.
NEAR_BYTES: Final = 1024
PART_BYTES: Final = 12  # The approximate size of a stored range.
BACKWARD_BYTES_MAX: Final = 1 << 20  # A backward search is slow in repetitive data.
PIECE_BYTES_MIN: Final = 64 << 10  # A `PatchedString` is joined once its pieces are smaller than this on average.
DeltaPart = bytes | memoryview | Sequence[int]
Delta = Sequence[DeltaPart]
LITERAL: Final = bytes, memoryview


def delta_of(old: bytes, new: bytes) -> Delta:
    """Return a delta that turns `old` into `new`. The work is linear in their lengths."""
    return delta_within(old, range(len(old)), new, SEARCHES_MAX, len(new))


def delta_within(old: bytes, source: range, new: bytes | memoryview, searches: int, parts_max: int) -> Delta:
    """Like `delta_of`, if `new` resembles the span `source` of `old`. All of that span is searched at most `searches` times."""
    tail = _equal_before(old, source.stop, new, len(new), min(len(source), len(new)))
    end = len(new) - tail
    parts_max = min(parts_max, end // (8 * PART_BYTES))
    parts: list[DeltaPart] = []
    done, expected = 0, source.start  # `new` is covered up to `done`, which corresponds to `expected` in `old`.
    skip = 0
    while (at := done + skip) + ANCHOR_BYTES <= end and len(parts) <= parts_max:
        anchor = new[at : at + ANCHOR_BYTES]
        found = old.find(anchor, expected, expected + skip + NEAR_BYTES)
        if found < 0 and skip >= 2 * ANCHOR_BYTES and searches:
            searches -= 1
            if (found := old.find(anchor, expected, source.stop)) < 0:
                found = old.rfind(anchor, max(source.start, expected - BACKWARD_BYTES_MAX), expected + ANCHOR_BYTES)
        if found < 0:
            skip = 2 * skip or ANCHOR_BYTES // 2
            continue
        back = _equal_before(old, found, new, at, min(found, skip))
        length = _equal_after(old, found, new, at, min(len(old) - found, end - at))
        parts += [new[done : at - back], (found - back, back + length)]
        done, expected, skip = at + length, found + length, 0
    parts += [new[done:end], (source.stop - tail, tail) if tail else b""]
    return [*filter(None, parts)]


def delta_bytes(delta: Delta) -> int:
    """Return the approximate stored size of a delta."""
    return sum(len(part) if isinstance(part, LITERAL) else PART_BYTES for part in delta)


def patched(old: bytes, delta: Delta) -> bytes:
    """Return the string that a delta describes."""
    view = memoryview(old)
    return b"".join([part if isinstance(part, LITERAL) else view[part[0] : sum(part)] for part in delta])


class PatchedString:
    """Applies a series of deltas to the empty string. A long string stays in pieces, so that few deltas copy it."""

    def __init__(self) -> None:
        self._pieces: list[bytes | memoryview] = []

    def apply(self, delta: Delta) -> None:
        """Replace the string by the one that the delta describes."""
        old = self._pieces
        starts = [0, *accumulate(map(len, old))]
        if (len(old) + len(delta)) * PIECE_BYTES_MIN > starts[-1]:
            self._pieces = [patched(self.joined(), delta)]
            return
        self._pieces = []
        for part in delta:
            if isinstance(part, LITERAL):
                self._pieces.append(part)
                continue
            first, after = bisect_right(starts, part[0]) - 1, bisect_left(starts, sum(part))
            if taken := old[first:after]:
                taken[-1] = memoryview(taken[-1])[: sum(part) - starts[after - 1]]
                taken[0] = memoryview(taken[0])[part[0] - starts[first] :]
                self._pieces += taken

    def joined(self) -> bytes:
        """Return the string."""
        whole = b"".join(self._pieces)
        self._pieces[:] = [whole]
        return whole


def _equal_after(old: bytes, old_at: int, new: bytes | memoryview, new_at: int, bytes_max: int) -> int:
    """Return how many bytes are equal from these offsets on."""
    view = memoryview(new)
    count, step = 0, ANCHOR_BYTES
    while step := min(step, bytes_max - count):
        if old.startswith(view[new_at + count : new_at + count + step], old_at + count):
            count, step = count + step, 2 * step
        else:
            bytes_max, step = count + step - 1, step // 2
    return count


def _equal_before(old: bytes, old_at: int, new: bytes | memoryview, new_at: int, bytes_max: int) -> int:
    """Return how many bytes are equal just before these offsets."""
    view = memoryview(new)
    count, step = 0, ANCHOR_BYTES
    while step := min(step, bytes_max - count):
        if old.endswith(view[new_at - count - step : new_at - count], 0, old_at - count):
            count, step = count + step, 2 * step
        else:
            bytes_max, step = count + step - 1, step // 2
    return count
