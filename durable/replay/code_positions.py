"""Identifies a point in a handler's code by numbering the points of its kind within the function.

A comment, another layout, or a statement of another kind changes no number. Journals and call events store these digests.
"""

import dis
from collections.abc import Iterable
from functools import lru_cache
from types import CodeType, FrameType
from typing import Final
from zlib import crc32

POINTS_CACHED_MAX: Final = 1_024


def await_position(frames: Iterable[FrameType]) -> int:
    """Return a digest of the names of these suspended functions, and of the `await` that each is at."""
    points = [f"{one.f_code.co_qualname}#{_number_of(one.f_code, one.f_lasti, is_await=True)}" for one in frames]
    return crc32(repr(points).encode())


def emit_position(frame: FrameType) -> int:
    """Return a digest of the name of a function that is calling `emit`, and of which of its calls of `emit` that is."""
    code = frame.f_code
    return crc32(f"{code.co_qualname}#{_number_of(code, frame.f_lasti, is_await=False)}".encode(errors="replace"))


@lru_cache(POINTS_CACHED_MAX)
def _number_of(code: CodeType, offset: int, *, is_await: bool) -> int:
    """Count the points up to this instruction, in the order of the source. Python copies and reorders the blocks of a `try`."""
    points, here = set(), (0, 0)
    for one in dis.get_instructions(code):
        at = one.positions or dis.Positions()
        start = at.lineno or 0, at.col_offset or 0
        if one.offset <= offset:
            here = start
        if one.opname == "YIELD_VALUE" if is_await else one.argval == "emit":
            points.add(start)
    return sum(point <= here for point in points)
