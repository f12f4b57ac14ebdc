"""Decides which records of one log a compaction removes because later records restate them (``protocol.format.folds``).

- Only folds in the on-disk index count, and only frames before its last one change. So the index still matches the journal
  after a restart.
- A fold covers its session's runs, skips, aliases, trims and edits, and properties that have changed since. Erasures stay,
  because an export learns from them which rows to remove.
- The first run of a session with a long name stays. A division needs that name before it meets the internal sessions that have
  only its digest (``protocol.format.inherited_frames``).
- A fold is removed once another supersedes it, and a watermark once a later one removes as much.
- Nothing changes in a log without folds.
"""

from functools import cache, partial
from typing import Any

from trilogue.actors.index.disk_index import DiskIndex
from trilogue.actors.index.entries import FoldEntry
from trilogue.actors.index.folds import AFTER_ALL
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.protocol.format.folds import without_covered
from trilogue.actors.protocol.format.handler_sessions import plain_name
from trilogue.actors.protocol.format.records import (
    ALIAS,
    CLEARED,
    EDIT,
    EXPIRY,
    FIRST_SEQ,
    FLOOR,
    FOLD,
    GONE,
    KEYED,
    KIND,
    REVISED,
    RUN,
    SESSION,
    SKIP,
    TRIM,
    Expiry,
    Fold,
    LowWatermark,
    Revised,
    unpack_record,
)
from trilogue.actors.protocol.format.watermarks import removes_all_of
from trilogue.actors.protocol.messages import Edit


class FoldedRecords:
    """Removes the covered records from one log's frames, during one compaction. It may miss the newest folds."""

    def __init__(self, index: PartitionIndex, disk_index: DiskIndex) -> None:
        self._index = index
        newest = disk_index.newest(index.partition)
        self.below = newest.upto if newest is not None and index.partition in disk_index.folds.partitions else 0
        """Only the frames below this one may change or merge."""
        self._fold_below = cache(partial(disk_index.folds.below, index.partition))
        self._covered_upto: dict[str, int] = {}  # session -> the last frame that its folds cover

    def removed_from(self, frame_index: int, frame: bytes) -> bytes:
        """Return the frame without its covered records."""
        if frame_index >= self.below:
            return frame
        return without_covered(frame, partial(self._is_covered, frame_index), self._index.upto)

    def _flushed(self, session: str, bound: tuple[int, int] = AFTER_ALL) -> FoldEntry | None:
        """Return the last fold below `bound`, except those of a flush that has not finished."""
        fold = self._fold_below(session, bound)
        while fold is not None and fold.frame_index > self.below:
            fold = self._fold_below(session, (fold.after_frame, fold.upto_frame))
        return fold

    def _is_covered(self, frame_index: int, item: list[Any]) -> bool:
        kind = item[KIND]
        if kind in (EXPIRY, FLOOR, FOLD):
            return self._is_superseded(frame_index, item)
        if kind not in (RUN, KEYED, GONE, SKIP, ALIAS, TRIM, EDIT, REVISED, CLEARED):
            return False
        session = item[SESSION]
        if (upto := self._covered_upto.get(session)) is None:
            fold = self._flushed(session)
            upto = self._covered_upto[session] = fold.upto_frame if fold is not None else 0
        if frame_index > upto:
            return False
        if kind in (RUN, KEYED, GONE):
            return item[FIRST_SEQ] > 1 or plain_name(session) is session
        record = unpack_record(item)
        if isinstance(record, Revised):
            return record.properties.revision < self._index.properties(session).revision
        return not isinstance(record, Edit) or record.body is not None

    def _is_superseded(self, frame_index: int, item: list[Any]) -> bool:
        record = unpack_record(item)
        if isinstance(record, Fold):
            newest = self._flushed(record.session, (record.after_frame + 1, 0))
            return newest is not None and newest.after_frame == record.after_frame and newest.upto_frame > record.upto_frame
        if isinstance(record, LowWatermark):
            return record.upto < self._index.watermarks.floor
        newest_frame, rules = self._index.recent.newest_expiry
        return isinstance(record, Expiry) and frame_index < newest_frame and removes_all_of(rules, record.rules)
