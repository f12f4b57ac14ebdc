"""Reads small frames in batches, so that they share the fixed cost of being indexed as columns (``run_columns``)."""

from collections.abc import Callable
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import Corrupt, Unavailable
from trilogue.actors.protocol.format.compacted_frame import is_compacted
from trilogue.actors.protocol.format.frames import HEADER_BYTES, payload_bytes_in

BATCH_FRAMES_MAX: Final = 512
INDEXED_BYTES_PER_BYTE_MAX: Final = 4
"""The memory of the index for a byte of a frame, if each short message begins a session."""
_LENGTH_BYTES: Final = {0xDC: 2, 0xDD: 4}  # For msgpack's types of long arrays.
_SHORT_ARRAYS: Final = range(0x90, 0xA0)

_new = tuple.__new__


class FrameLayout(NamedTuple):
    """A frame that is not compacted, the number of its records, and the offsets at which they begin and end."""

    frame: bytes
    records: int
    start: int
    end: int


def next_frames(
    first: int, last: int, read_frame: Callable[[int], bytes], batch_bytes: int, memory_bytes: float
) -> tuple[list[FrameLayout], bytes | None]:
    """Read some of these frames: at least the first, and no more than can be indexed in about this much memory.

    Return a batch, and the frame after it if that must be indexed alone.
    """
    frames: list[FrameLayout] = []
    room_bytes = min(batch_bytes, memory_bytes / INDEXED_BYTES_PER_BYTE_MAX)
    for index in range(first, min(last + 1, first + BATCH_FRAMES_MAX)):
        try:
            frame = read_frame(index)
        except Corrupt, Unavailable:
            if frames:  # The frames before it can be indexed.
                break
            raise
        kind, start = frame[HEADER_BYTES], HEADER_BYTES + 1
        if is_compacted(frame):
            return frames, frame
        if kind in _SHORT_ARRAYS:
            records = kind - _SHORT_ARRAYS.start
        elif kind in _LENGTH_BYTES:
            start += _LENGTH_BYTES[kind]
            records = int.from_bytes(frame[HEADER_BYTES + 1 : start])
        else:
            return frames, frame
        frames.append(_new(FrameLayout, (frame, records, start, HEADER_BYTES + payload_bytes_in(frame))))
        if (room_bytes := room_bytes - len(frame)) <= 0:
            break
    return frames, None
