"""Finds a partition's newest frame that exceeds the retention limit for age or size. ``session.retention`` uses the result.

The search runs in the reader thread. It caches its results, so it is cheap regardless of the log's length.

1. A search stops soon after its deadline, and the next search resumes from there.
2. The result is never a frame without messages. Otherwise an idle partition would log low watermarks forever: the frame that
   holds one watermark would expire, and cause the next.
3. The search remembers which frames have no messages. That never changes, so each frame is read only once for rule 2.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic

from trilogue.actors.protocol.format.compacted_frame import holds_messages, last_stored
from trilogue.actors.store.frame_positions import FramePositions

ReadFrame = Callable[[int], bytes]


class RetentionSearch:
    """Finds the frames of one partition that exceed the retention limits."""

    def __init__(self, places: FramePositions, read_frame: ReadFrame, frame_bytes_max: int) -> None:
        self._places = places
        self._frame = read_frame
        self._frame_bytes_max = frame_bytes_max
        self._nothing = 0, 0  # (a, b): frames a + 1 to b are known to have no messages.

    def upto(self, floor: int, upto: int, before_us: int, bytes_max: int, deadline: float) -> int:
        """Return the last frame from `floor` to `upto` that is expired and has messages, or `floor` if there is none. A frame
        is expired if it is older than `before_us` or lies outside the newest `bytes_max` bytes."""
        old = self._older_than(before_us, floor, upto)
        if bytes_max < (upto - floor) * self._frame_bytes_max:
            old = max(old, self._places.before_last(upto, floor, bytes_max, lambda: monotonic() < deadline))
        return self._last_with_messages(old, floor, deadline)

    def _older_than(self, before_us: int, floor: int, upto: int) -> int:
        low, high = floor, upto  # Invariant: frame `low` is expired, and no frame after `high` is.
        while low < high:
            middle = at = (low + high + 1) // 2
            stored_at_us = None
            while at > low and stored_at_us is None:  # An empty frame has the age of the previous frame.
                stored_at_us = last_stored(self._frame(at))
                at -= 1
            if stored_at_us is None or stored_at_us < before_us:
                low = middle
            else:
                high = middle - 1
        return low

    def _last_with_messages(self, old: int, floor: int, deadline: float) -> int:
        behind, upto = self._nothing
        top = upto if behind < old <= upto else old
        at = old
        found = False
        while at > floor and not found:
            if behind < at <= upto:
                at = behind
            elif monotonic() >= deadline:
                break
            elif holds_messages(self._frame(at)):
                found = True
            else:
                at -= 1
        if at < top:
            self._nothing = at, top
        return at if found else floor
