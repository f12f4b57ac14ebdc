"""The difference between two serialized states. It suits a few insertions, deletions and replacements in a long string. Pure.

A *delta* is a list of parts. Each is either literal bytes, or [start, length] of a range of the old string, or [start, length,
*shift] of a *shifted* range. From b"hello world" to b"hello, world", it could be [[0, 5], b",", [5, 6]].

When a table loses its first rows, some of its buffers keep their contents, but none of their bytes. These are the shifts:

    0, bits             the range begins this many bits later, counted from the lowest. This describes bitmaps
    width, amount       the amount is added to each integer, which wraps around. This describes the offsets of texts and lists
    -width, code …      each integer is replaced by the code with that index. This describes renumbered categories

The integers are unsigned and little-endian, and their width is 1, 2, 4 or 8 bytes. numpy is slow to load, so it is imported on
first use.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Any, Final, NamedTuple

BITS: Final = 0
WIDTHS: Final = 1, 2, 4, 8
CODES_MAX: Final = 1 << 14
ANCHOR_BYTES: Final = 24  # After a difference, this many equal bytes count as a match.
SEARCHES_MAX: Final = 48  # Of the whole old string, per delta. After that, only nearby bytes are searched.
OVERLAPS_MAX: Final = 4
NEAR_BYTES: Final = 1024
PART_BYTES: Final = 12  # The approximate size of a stored range.
BACKWARD_BYTES_MAX: Final = 1 << 20  # A backward search is slow in repetitive data.
PIECE_BYTES_MIN: Final = 64 << 10  # A `PatchedString` is joined once its pieces are smaller than this on average.
type DeltaPart = bytes | memoryview | Sequence[int]
type Delta = Sequence[DeltaPart]
LITERAL: Final = bytes, memoryview


def shifted(old: bytes | memoryview, length: int, width: int, *numbers: int) -> bytes:
    """Return the first `length` bytes of `old` after the shift. A shift of bits reads one more byte."""
    import numpy as np

    if width == BITS:
        items, [bits] = _integers(old, 1)[: length + 1], numbers
        return bytes(((items[:-1] >> np.uint8(bits)) | (items[1:] << np.uint8(8 - bits))).data)
    items = _integers(old[:length], width)
    operand = np.array(numbers, items.dtype)
    return bytes((operand[items] if width < 0 else items + operand).astype(items.dtype, copy=False).data)


def invariant_of(buffer: memoryview, width: int) -> bytes:
    """Return a form of the buffer that a shift only moves.

    It has a byte for each bit, or the differences between neighbouring integers, or a byte that says whether those are equal.
    """
    import numpy as np

    if width == BITS:
        return np.unpackbits(np.frombuffer(buffer, "u1"), bitorder="little").tobytes()
    differences = np.diff(_integers(buffer, width))
    return bytes((differences == 0 if width < 0 else differences).data)


def codes_between(old: memoryview, new: memoryview, width: int) -> list[int]:
    """Return the codes that turn the integers of `old` into as many of `new`, or nothing if no short list does."""
    import numpy as np

    before, after = _integers(old, width), _integers(new, width)
    if not len(before) or int(before.max()) >= CODES_MAX:
        return []
    codes = np.zeros(int(before.max()) + 1, after.dtype)
    codes[before] = after
    return [*codes.tolist()] if np.array_equal(codes[before], after) else []


def _integers(buffer: bytes | memoryview, width: int) -> Any:
    import numpy as np

    return np.frombuffer(buffer, f"<u{abs(width)}", len(buffer) // abs(width))


class ByteMatch(NamedTuple):
    """The `length` bytes of the new string from `at` are those of the old one from `start`, after the `shift` if any."""

    at: int
    start: int
    length: int
    shift: tuple[int, ...] = ()


def delta_from(old: bytes, new: bytes, matches: Iterable[ByteMatch]) -> Delta:
    """Return the delta with these matches, which are in order. Its literal parts are views of `new`."""
    parts: list[DeltaPart] = []
    view, done = memoryview(new), 0
    last: ByteMatch | None = None
    for match in matches:
        gap = view[done : match.at]
        done = match.at + match.length
        is_in_line = last and last.start - last.at == match.start - match.at and not (last.shift or match.shift)
        if last and is_in_line and old.startswith(gap, last.start + last.length):
            last = ByteMatch(last.at, last.start, done - last.at)
            parts[-1] = last.start, last.length
        else:
            parts += gap, (match.start, match.length, *match.shift)
            last = match
    return [*filter(None, parts), *filter(None, [view[done:]])]


def matches_within(old: bytes, source: range, new: bytes, span: range, searches: int, parts_max: int) -> list[ByteMatch]:
    """Return the matches in a `span` of `new` that resembles the span `source` of `old`, in order.

    All of `source` is searched at most `searches` times for short anchors, and `OVERLAPS_MAX` times for long matches.
    """
    tail = _equal_before(old, source.stop, new, span.stop, min(len(source), len(span)))
    changed = range(span.start, span.stop - tail)
    matches: list[ByteMatch] = []
    view, done, expected = memoryview(new), span.start, source.start
    last = ByteMatch(changed.stop, source.stop - tail, tail)
    for overlap in [*(_overlaps(old, source, view, changed) if searches else ()), last]:
        if (gap_bytes := overlap.at - done) >= ANCHOR_BYTES:
            share = min(parts_max * gap_bytes // len(changed) + 1, len(changed) // (8 * PART_BYTES))
            found, searches = _anchored(old, source, expected, view, range(done, overlap.at), searches, share)
            matches += found
        if overlap.length:
            matches.append(overlap)
        done, expected = overlap.at + overlap.length, overlap.start + overlap.length
    return matches


def _anchored(
    old: bytes, source: range, expected: int, new: memoryview, span: range, searches: int, parts_max: int
) -> tuple[list[ByteMatch], int]:
    """Return the matches that short anchors find, and the searches that are left. `span` probably begins as at `expected`."""
    matches: list[ByteMatch] = []
    done, skip = span.start, 0  # `new` is covered up to `done`, which corresponds to `expected` in `old`.
    while (at := done + skip) + ANCHOR_BYTES <= span.stop and 2 * len(matches) <= parts_max:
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
        length = _equal_after(old, found, new, at, min(len(old) - found, span.stop - at))
        matches.append(ByteMatch(at - back, found - back, back + length))
        done, expected, skip = at + length, found + length, 0
    return matches, searches


def _overlaps(old: bytes, source: range, new: memoryview, span: range) -> list[ByteMatch]:
    """Return the few matches that each cover much of `span`, in order. A window that has moved has one."""
    matches: list[ByteMatch] = []
    gaps = [span]
    for _ in range(OVERLAPS_MAX):
        gap = max(gaps, key=len, default=range(0))
        if len(gap) < max(4 * ANCHOR_BYTES, len(span) // 8):
            break
        gaps.remove(gap)
        if (match := _overlap(old, source, new, gap, source.start - span.start)) is not None:
            matches.append(match)
            gaps += range(gap.start, match.at), range(match.at + match.length, gap.stop)
    return sorted(matches)


def _overlap(old: bytes, source: range, new: memoryview, span: range, likely_distance: int) -> ByteMatch | None:
    """Return a match that includes the middle of `span`, and a quarter of it or more.

    In repetitive data, a short anchor occurs at many wrong places. So the anchor grows beyond each short match, and the
    search continues from there.
    """
    middle, radius = (span.start + span.stop) // 2, ANCHOR_BYTES // 2
    best = ByteMatch(middle, source.start, 0)
    found, searched = min(middle + likely_distance, source.stop), source.start
    while True:
        back = _equal_before(old, found, new, middle, min(found - source.start, middle - span.start))
        forward = _equal_after(old, found, new, middle, min(source.stop - found, span.stop - middle))
        if back + forward > best.length:
            best = ByteMatch(middle - back, found - back, back + forward)
        radius = max(2 * radius, min(back, forward) + 1)
        if 2 * best.length >= len(span) or 4 * radius > len(span):
            break
        if (searched := old.find(new[middle - radius : middle + radius], searched, source.stop)) < 0:
            break
        found = searched + radius
    return best if 4 * best.length >= len(span) else None


def delta_bytes(delta: Delta) -> int:
    return sum(len(part) if isinstance(part, LITERAL) else range_bytes(part[2:]) for part in delta)


def range_bytes(shift: Sequence[int]) -> int:
    return PART_BYTES + 3 * len(shift)


def shifted_bytes(delta: Delta) -> int:
    return sum(part[1] for part in delta if not isinstance(part, LITERAL) and part[2:])


def patched(old: bytes, delta: Delta) -> bytes:
    view = memoryview(old)
    return b"".join([part if isinstance(part, LITERAL) else _range_of(view, *part) for part in delta])


def _range_of(old: memoryview, start: int, length: int, *shift: int) -> bytes | memoryview:
    return shifted(old[start : start + length + 1], length, *shift) if shift else old[start : start + length]


class PatchedString:
    """Applies a series of deltas to the empty string. A long string stays in pieces, so that few deltas copy it."""

    def __init__(self, piece_bytes_min: int = PIECE_BYTES_MIN) -> None:
        self._pieces: list[bytes | memoryview] = []
        self._piece_bytes_min = piece_bytes_min

    def apply(self, delta: Delta) -> None:
        old = self._pieces
        starts = [0, *accumulate(map(len, old))]
        if (len(old) + len(delta)) * self._piece_bytes_min > starts[-1]:
            self._pieces = [patched(self.joined(), delta)]
            return
        self._pieces = []
        for part in delta:
            if isinstance(part, LITERAL):
                self._pieces.append(part)
                continue
            start, length, *shift = part
            stop = min(start + length + bool(shift), starts[-1])
            first, after = bisect_right(starts, start) - 1, bisect_left(starts, stop)
            if taken := old[first:after]:
                taken[-1] = memoryview(taken[-1])[: stop - starts[after - 1]]
                taken[0] = memoryview(taken[0])[start - starts[first] :]
                self._pieces += [shifted(b"".join(taken), length, *shift)] if shift else taken

    def joined(self) -> bytes:
        whole = b"".join(self._pieces)
        self._pieces[:] = [whole]
        return whole


def _equal_after(old: bytes, old_at: int, new: bytes | memoryview, new_at: int, bytes_max: int) -> int:
    view = memoryview(new)
    count, step = 0, ANCHOR_BYTES
    while step := min(step, bytes_max - count):
        if old.startswith(view[new_at + count : new_at + count + step], old_at + count):
            count, step = count + step, 2 * step
        else:
            bytes_max, step = count + step - 1, step // 2
    return count


def _equal_before(old: bytes, old_at: int, new: bytes | memoryview, new_at: int, bytes_max: int) -> int:
    view = memoryview(new)
    count, step = 0, ANCHOR_BYTES
    while step := min(step, bytes_max - count):
        if old.endswith(view[new_at - count - step : new_at - count], 0, old_at - count):
            count, step = count + step, 2 * step
        else:
            bytes_max, step = count + step - 1, step // 2
    return count
