"""Finds many sessions whose names lie close together by one pass over that range, without a search for each."""

from collections.abc import Sequence
from typing import Any, Final

from trilogue.actors.index.disk_index import DiskIndex
from trilogue.actors.protocol.name_filter import just_after

LISTED_PER_SESSION_MAX: Final = 6
"""If the range has more entries than this for each wanted session, the searches are faster."""
_UNBUNDLED: Final = "SELECT session FROM parts WHERE segment = ? AND session >= ? AND session < ? LIMIT ?"


def newest_in_range(sessions: Sequence[str], disk_index: DiskIndex, partition: int) -> dict[str, Any] | None:
    """Map each name on disk in the range of these sessions to the fields of its newest `SessionEntries`.

    A session whose newest entries are in no bundle maps to None. Return None if the range has too many other sessions.
    """
    low, high = min(sessions), just_after(max(sessions))
    room = LISTED_PER_SESSION_MAX * len(sessions)
    found: dict[str, Any] = {}
    for segment in (one.id for one in disk_index.segments if one.partition == partition):
        rows = disk_index.database.execute(_UNBUNDLED, (segment, low, high, room)).fetchall()
        if (room := room - len(rows)) <= 0:
            return None
        found |= {name: None for (name,) in rows}
        for bundle in disk_index.bundles.between(segment, low, high):
            if (room := room - len(bundle)) <= 0:
                return None
            found |= bundle
    return found
