"""Finds a partition's newest frame that exceeds the retention limit for age or size. ``session.retention`` uses the result.

The search runs in the reader thread.

- A search always finishes. Its work is bounded by counts and not by time, so a slow machine gets the same result.
- The result does not advance over a few frames that hold only retention's own records. Otherwise an idle partition would log
  low watermarks forever: the frame that holds one watermark would expire, and cause the next.
- The search remembers those frames, so an idle partition does not read them again.
"""

from collections.abc import Callable
from typing import Final

from trilogue.actors.protocol.format.compacted_frame import holds_only_watermarks, last_stored
from trilogue.actors.store.frame_positions import FramePositions

IDLE_FRAMES_MAX: Final = 256
"""How many frames of watermarks the search steps back over. It must exceed 68: each of 34 rules may log one, in two frames."""

type ReadFrame = Callable[[int], bytes]


class RetentionSearch:
    """Finds the frames of one partition that exceed the retention limits."""

    def __init__(self, places: FramePositions, read_frame: ReadFrame, frame_bytes_max: int) -> None:
        self._places = places
        self._frame = read_frame
        self._frame_bytes_max = frame_bytes_max
        self._idle = range(0)  # Frames that are known to hold only watermarks.

    def upto(self, floor: int, upto: int, before_us: int, bytes_max: int) -> int:
        """Return the last expired frame from `floor` to `upto`, or `floor` if there is nothing to remove. A frame is expired if
        it is older than `before_us` or lies outside the newest `bytes_max` bytes."""
        old = self._older_than(before_us, floor, upto)
        if bytes_max < (upto - floor) * self._frame_bytes_max:
            old = max(old, self._places.before_last(upto, floor, bytes_max))
        return self._before_idle(floor, old)

    def older_than(self, before_us: int, upto: int) -> int:
        """Return the last frame up to `upto` whose records are all older than `before_us`."""
        return self._older_than(before_us, 0, upto)

    def _older_than(self, before_us: int, floor: int, upto: int) -> int:
        low, high = floor, upto  # Invariant: frame `low` is expired, and no frame after `high` is.
        while low < high:
            middle = at = (low + high + 1) // 2
            # A frame has no time if it is empty, or was lost on every store. It expires with the previous frame.
            while at > low and not (stored_at_us := last_stored(self._frame(at))):
                at = max(low, self._places.bounds(at)[0] - 1)
            if at == low or (stored_at_us or 0) < before_us:
                low = middle
            else:
                high = at - 1
        return low

    def _before_idle(self, floor: int, old: int) -> int:
        """Step back from frame `old` over the frames that hold only watermarks. Return `old` if they are too many."""
        at = old
        while at > floor and (at in self._idle or holds_only_watermarks(self._frame(at))):
            at -= 1
            if old - at > IDLE_FRAMES_MAX:
                return old
        self._idle = range(at + 1, old + 1)
        return at
