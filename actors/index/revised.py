"""Finds the few sessions of a frame that may have lost or changed messages, without a look-up for each of the others."""

from typing import Final

from trilogue.actors.index.disk_index import DiskIndex
from trilogue.actors.index.recent import Recent
from trilogue.actors.protocol.format.watermarks import Watermarks
from trilogue.actors.protocol.globs import matcher

LISTED_PER_SESSION_MAX: Final = 8
"""If the disk has more revised sessions than this for each one in question, it is faster to look those up."""
_LISTED: Final = "SELECT session FROM {} WHERE segment = ? AND session BETWEEN ? AND ? GROUP BY session LIMIT ?"


def maybe_revised(
    sessions: set[str], frame: int, watermarks: Watermarks, memories: list[Recent], disk_index: DiskIndex, partition: int
) -> set[str]:
    """Implement `PartitionIndex.maybe_revised`."""
    floor, expiries = watermarks
    if frame <= floor or not sessions:
        return sessions
    found: set[str] = set()
    for pattern in {rule.pattern for rules in expiries for rule in rules if frame <= rule.upto}:
        found.update(filter(matcher((pattern,)), sessions))
    for memory in memories:
        found.update(memory.trims.keys() & sessions, memory.edits.keys() & sessions)
    later = {one.id for one in disk_index.segments if one.upto >= frame}  # Earlier records cannot affect the frame.
    room = LISTED_PER_SESSION_MAX * len(sessions)
    for table in ("trims", "edits"):
        for segment in later.intersection(disk_index.filled(table, partition)):
            rows = disk_index.database.execute(_LISTED.format(table), (segment, min(sessions), max(sessions), room)).fetchall()
            if not (room := room - len(rows)):
                return sessions
            found.update(sessions.intersection([name for (name,) in rows]))
    return found
