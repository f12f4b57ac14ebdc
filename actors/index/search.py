"""Searches a partition's index: for sessions by name, and for a session's messages by time. Neither reads the journal.

A listing reads only the ranges of names that can match. It stops when its budget is used up, even if it has found nothing, and
then reports the name at which to continue. A session is listed if it exists, even if all of its messages are trimmed.
"""

from collections.abc import Iterable
from typing import Any

from trilogue.actors.index.disk_index import DiskIndexDamaged
from trilogue.actors.index.partition import MayContinue, PartitionIndex
from trilogue.actors.protocol.name_filter import NameFilter, just_after


def list_sessions(index: PartitionIndex, wanted: NameFilter, start: str, count: int, may_continue: MayContinue) -> list[Any]:
    """Build the NAMES response: up to `count` selected sessions from the name `start` on, and where to continue."""
    found: list[list[Any]] = []
    is_selected = wanted.predicate()
    examined = 0
    for low, high in wanted.ranges(start):
        if examined and not may_continue(examined):
            return [found, low]
        for name, segments in index.names_between(low, high):
            if is_selected(name) and (entry := _describe(index, name, segments)) is not None:
                found.append(entry)
            examined += 1
            if len(found) >= count or not may_continue(examined):
                return [found, just_after(name)]
        examined += 1
    return [found, None]


def _describe(index: PartitionIndex, session: str, segments: list[int]) -> list[Any] | None:
    """Return [session, first_seq, last_seq, the last message's time or None], or None if the session does not exist."""
    part = index.newest_part(session, segments)
    first_seq = index.first_available(session)
    if part is None:
        raise DiskIndexDamaged(f"session {session!r} has a name in the index, but no entries")
    if first_seq > part.last_seq:
        return [session, first_seq, part.last_seq, None] if index.exists(session, part.last_seq) else None
    if not (last := part.place(-1)).messages:
        last = next(index.locations_from(session, part.last_seq))
    return [session, first_seq, part.last_seq, last.stored_at_us or None]


def find_times(
    index: PartitionIndex, sessions: Iterable[str], time_us: int, with_gone: bool, may_continue: MayContinue
) -> list[list[int]]:
    """Build the TIMES response: for each session, [first available seq, first seq stored since `time_us`, last seq].

    The second seq is an available one, unless `with_gone` is set. The first session is always included.
    The response ends early once `may_continue` returns False.
    """
    found: list[list[int]] = []
    for session in sessions:
        if found and not may_continue(len(found)):
            break
        first_seq, last_seq = index.first_available(session), index.last_seq(session)
        seq = _first_since(index, session, first_seq, last_seq + 1, time_us)
        if with_gone and seq == first_seq > 1:
            seq = min(seq, _first_since(index, session, max(1, index.folded_before(session)), seq, time_us))
        found.append([first_seq, seq, last_seq])
    return found


def _first_since(index: PartitionIndex, session: str, low: int, high: int, time_us: int) -> int:
    """Return the first seq in [`low`, `high`) that was stored at or after `time_us`, or `high` if there is none."""
    if not time_us and low < high:
        return low
    while low < high:  # Log time never decreases.
        middle = (low + high) // 2
        # If all stores have lost a run, its time reads as 0, which would mislead the search. Use the next run's time instead.
        location = next((one for one in index.locations_from(session, middle) if one.stored_at_us), None)
        if location is None:
            high = middle
        elif location.stored_at_us >= time_us:
            high = max(low, min(middle, location.first_seq))
        else:
            low = location.first_seq + location.messages
    return low
