"""The records that a writer has decided on, from their decision until their frame is committed. Pure.

A record's *position* counts the records of this writer, from 1. A response that depends on a record waits for its position.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any

from trilogue.actors.protocol.invariants import violated
from trilogue.actors.protocol.timing.log_clock import Times, ago

RECORD_OVERHEAD_BYTES = 640
MESSAGE_OVERHEAD_BYTES = 16
"""Upper bounds on what names, numbers and times take in a frame: for a record other than a batch, and for a run's message."""


class RecordQueue:
    """The arguments describe the inherited log: its last frame, the time of its last record, and its clock jumps."""

    def __init__(self, committed: int, stored_at_us: int, jumps: Times) -> None:
        self.last_cut = self.committed = committed  # These two are frames.
        self.last_position = self.committed_position = 0
        self.waiting_bytes = 0  # An upper bound on the size of the records that are in no frame yet.
        self.stored_at_us = stored_at_us  # The time of the next records. It never decreases within a log.
        self.is_clock_held = False  # If so, only copies advance that time (``move_states``).
        self.jumps = jumps
        self._waiting: list[tuple[Any, Any]] = []
        self._sizes: list[int] = []
        self._in_frames: deque[tuple[int, list[tuple[Any, Any]]]] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def advance_clock(self, now_us: int) -> int:
        """Return the time for the next records."""
        if now_us > self.stored_at_us and not self.is_clock_held:
            self.stored_at_us = now_us
        return self.stored_at_us

    def time_before(self, age_us: int, now_us: int = 0) -> int:
        """Return the log time at which a record was stored that now has this age."""
        return ago(self.jumps, max(now_us, self.stored_at_us), age_us)

    def add(self, record: Any, size_bytes: int, context: Any = None) -> int:
        """Queue a record, and return its position. `commit` gives `context` back with it."""
        self._waiting.append((record, context))
        self._sizes.append(size_bytes)
        self.waiting_bytes += size_bytes
        self.last_position += 1
        return self.last_position

    def add_together(self, records: Sequence[Any], size_bytes: int) -> int:
        """Queue records for one frame. The last has the whole size, so that a frame cannot fill up between them."""
        for record in records[:-1]:
            self.add(record, 0)
        return self.add(records[-1], size_bytes)

    def cut(self, index: int, target_bytes: int) -> list[Any]:
        """Return the records for the frame `index`, up to about this size."""
        entries = self._waiting
        if not entries or index <= self.last_cut:
            violated("a frame is cut out of order, or from nothing")
        if self.waiting_bytes <= target_bytes:
            self._waiting, self._sizes, self.waiting_bytes = [], [], 0
        else:
            count, size = next(one for one in enumerate(accumulate(self._sizes), 1) if one[1] >= target_bytes)
            entries = entries[:count]
            del self._waiting[:count], self._sizes[:count]
            self.waiting_bytes -= size
        self.last_cut = index
        self._in_frames.append((index, entries))
        return [record for record, _ in entries]

    def commit(self, upto: int) -> list[tuple[Any, Any]]:
        """Remove the records of the frames up to `upto`, and return them with their contexts."""
        entries: list[tuple[Any, Any]] = []
        if upto > self.committed:
            self.committed = upto
        while self._in_frames and self._in_frames[0][0] <= upto:
            entries += self._in_frames.popleft()[1]
        self.committed_position += len(entries)
        return entries

    def uncommitted(self) -> Iterator[Any]:
        for entries in self._waiting, *(entries for _, entries in self._in_frames):
            yield from (record for record, _ in entries)
