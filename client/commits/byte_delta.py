"""The difference between two serialized states. It suits a few insertions, deletions and replacements in a long string. Pure.

A *delta* is a list of parts. Each is either literal bytes, or [start, length] of a range of the old string.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

ANCHOR_BYTES: Final = 24  # After a difference, this many equal bytes count as a match.
SEARCHES_MAX: Final = 48  # Of the whole old string, per delta. What remains after that is literal.
NEAR_BYTES: Final = 1024
PART_BYTES: Final = 12  # The approximate size of a stored range.
Delta = Sequence[bytes | Sequence[int]]


def delta_of(old: bytes, new: bytes) -> Delta:
    """Return a delta that turns `old` into `new`. The work is linear in their lengths."""
    tail = _equal_before(old, len(old), new, len(new), min(len(old), len(new)))
    end = len(new) - tail
    parts: list[bytes | Sequence[int]] = []
    done = expected = 0  # `new` is covered up to `done`, which corresponds to `expected` in `old`.
    skip, searches = 0, SEARCHES_MAX
    while (at := done + skip) + ANCHOR_BYTES <= end and searches and len(parts) * 8 * PART_BYTES <= end:
        anchor = new[at : at + ANCHOR_BYTES]
        found = old.find(anchor, expected, expected + skip + NEAR_BYTES)
        if found < 0 and skip >= 2 * ANCHOR_BYTES:
            searches -= 1
            if (found := old.find(anchor, expected)) < 0:
                found = old.rfind(anchor, 0, expected + ANCHOR_BYTES)
        if found < 0:
            skip = 2 * skip or ANCHOR_BYTES // 2
            continue
        back = _equal_before(old, found, new, at, min(found, skip))
        length = _equal_after(old, found, new, at, min(len(old) - found, end - at))
        parts += [new[done : at - back], (found - back, back + length)]
        done, expected, skip = at + length, found + length, 0
    parts += [new[done:end], (len(old) - tail, tail) if tail else b""]
    return [*filter(None, parts)]


def delta_bytes(delta: Delta) -> int:
    """Return the approximate stored size of a delta."""
    return sum(len(part) if isinstance(part, bytes) else PART_BYTES for part in delta)


def patched(old: bytes, delta: Delta) -> bytes:
    """Return the string that a delta describes."""
    view = memoryview(old)
    return b"".join([part if isinstance(part, bytes) else view[part[0] : sum(part)] for part in delta])


def _equal_after(old: bytes, old_at: int, new: bytes, new_at: int, bytes_max: int) -> int:
    """Return how many bytes are equal from these offsets on."""
    view = memoryview(new)
    count, step = 0, ANCHOR_BYTES
    while step := min(step, bytes_max - count):
        if old.startswith(view[new_at + count : new_at + count + step], old_at + count):
            count, step = count + step, 2 * step
        else:
            bytes_max, step = count + step - 1, step // 2
    return count


def _equal_before(old: bytes, old_at: int, new: bytes, new_at: int, bytes_max: int) -> int:
    """Return how many bytes are equal just before these offsets."""
    view = memoryview(new)
    count, step = 0, ANCHOR_BYTES
    while step := min(step, bytes_max - count):
        if old.endswith(view[new_at - count - step : new_at - count], 0, old_at - count):
            count, step = count + step, 2 * step
        else:
            bytes_max, step = count + step - 1, step // 2
    return count
