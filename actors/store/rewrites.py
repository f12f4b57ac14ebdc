"""Remembers which frames compaction has changed, so that a repeated backup copies only those again (REWRITTEN).

A *state* names a moment in the life of this process. Nothing is stored: for the state of another process, any frame may have
changed, and the backup compares all of them with its own.
"""

import secrets
from typing import NamedTuple

from trilogue.actors.journal.compaction import LeftOf
from trilogue.actors.journal.control_records import Position


class _Changed(NamedTuple):
    first: int
    last: int
    compaction: int


class Rewrites:
    """The changes to one store's frames. It has one entry for each log in each segment. Use it in the reader thread."""

    def __init__(self) -> None:
        self._process = secrets.token_hex(8)
        self._compactions = 0
        self._changed: dict[int, dict[int, _Changed]] = {}  # by log and segment
        self._draft: dict[int, tuple[int, int]] = {}  # log -> the first and last frame that the running compaction changes

    def watching(self, left_of: LeftOf) -> LeftOf:
        """Begin a compaction. Return `left_of`, extended to note the frames that it changes."""
        self._draft = {}

        def watched(log: int, frame_index: int, location: Position, frame: bytes) -> bytes:
            left = left_of(log, frame_index, location, frame)
            if left is not frame:
                first, last = self._draft.get(log, (frame_index, frame_index))
                self._draft[log] = min(first, frame_index), max(last, frame_index)
            return left

        return watched

    def took_place(self, segment: int) -> None:
        self._compactions += 1
        for log, (first, last) in self._draft.items():
            segments = self._changed.setdefault(log, {})
            before = segments.get(segment, _Changed(first, last, 0))
            segments[segment] = _Changed(min(first, before.first), max(last, before.last), self._compactions)

    def since(self, log: int, state: str) -> tuple[str, list[tuple[int, int]] | None]:
        """Return the current state, and inclusive ranges with all frames that have changed since `state`, or None for all."""
        now = f"{self._process} {self._compactions}"
        process, _, compactions = state.partition(" ")
        if process != self._process or not compactions.isdecimal():
            return now, None
        return now, [(one.first, one.last) for one in self._changed.get(log, {}).values() if one.compaction > int(compactions)]
