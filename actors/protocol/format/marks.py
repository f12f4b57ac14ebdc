"""*Marks*, by which a reader notices that the log it has read was replaced by an older one. Pure.

A restore, a copied data directory or a rescue can set a log back. The log then reuses frame indexes and seqs. Rules:

1. A mark is a committed frame's index and header CRC. Each frame has the CRC of the previous one, so a log that has a reader's
   mark has every frame that the reader has seen. Compaction and the replacement of a lost frame keep the CRC.
2. A reader never computes or compares CRCs. It gets its marks from the partition's writer, and hands them back for checking.
3. A position that an earlier release saved has no mark. Only its frame's epoch tells whether it may predate a restore.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import ProtocolError

MARKS_SINCE: Final = 9
"""The wire version that a partition's writer and all its stores need in order to give out marks."""
EPOCH_STEP: Final = 1 << 20
"""A backup or a rescue of any release adds this margin to the highest known epoch, because higher ones may exist."""
SET_BACK_EPOCH: Final = 1 << 28
"""A log continues with at least this epoch after a release with marks has restored it, or has rescued it with a loss."""
BACKUP_WRITER: Final = "backup "
"""The start of the writer's name in a backup's partition records."""


class Mark(NamedTuple):
    """A committed frame and its header CRC. Of two marks of one log, the greater vouches for the smaller."""

    frame: int = 0
    crc: int = 0

    @classmethod
    def of(cls, item: Any) -> Mark:
        """Parse a mark from an array. Raises `ProtocolError` for an unknown shape."""
        if type(item) is list and [*map(type, item)] == [int, int] and min(item) >= 0:
            return cls(*item)
        raise ProtocolError("a mark has an unknown shape")


NO_MARK: Final = Mark()
"""The mark before the first frame, which every log has."""
