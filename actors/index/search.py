"""Searches a partition's index: for sessions by name, and for a session's messages by time. Rules:

1. A listing reads only the ranges of names that can match. It stops when its work budget is used up, even if it has found
   nothing. It then reports the name at which to continue.
2. A session is listed if it exists (rule 1 of ``protocol.sequencing.mutations``), even if all of its messages are trimmed.
3. The index holds the time of a session's last message, so a listing rarely reads the journal. To find a message by its time, a
   binary search is used. This works because log time never decreases. Each step of the search reads one record.
4. The records of trimmed messages are read only on request. Compaction may have moved such a record within its frame, so the
   whole frame may have to be decoded to find it. Folded records are gone, but the trimmed run after them stays (``folds``).
"""

from collections.abc import Iterable
from typing import Any, Final

import msgpack

from trilogue.actors.index.disk_index import DiskIndexDamaged
from trilogue.actors.index.entries import RecordLocation
from trilogue.actors.index.partition import MayContinue, PartitionIndex, ReadRecord
from trilogue.actors.protocol.format.records import FIRST_SEQ, RUN_FIELDS, SESSION, STORED_AT_US
from trilogue.actors.protocol.name_filter import NameFilter, just_after

HEAD_BYTES: Final = 1024
"""Enough bytes for the leading items of a packed run: the session's name, the sender_id and four numbers."""


def list_sessions(
    index: PartitionIndex, wanted: NameFilter, start: str, count: int, may_continue: MayContinue, read: ReadRecord
) -> list[Any]:
    """Build the NAMES response: up to `count` selected sessions from the name `start` on, and where to continue."""
    found: list[list[Any]] = []
    is_selected = wanted.predicate()
    examined = 0
    for low, high in wanted.ranges(start):
        if examined and not may_continue(examined):
            return [found, low]
        for name, segments in index.names_between(low, high):
            if is_selected(name) and (entry := _describe(index, name, segments, read)) is not None:
                found.append(entry)
            examined += 1
            if len(found) >= count or not may_continue(examined):
                return [found, just_after(name)]
        examined += 1
    return [found, None]


def _describe(index: PartitionIndex, session: str, segments: list[int], read: ReadRecord) -> list[Any] | None:
    """Return [session, first_seq, last_seq, the last message's time or None], or None if the session does not exist."""
    part = index.newest_part(session, segments)
    first_seq = index.first_available(session)
    if part is None:
        raise DiskIndexDamaged(f"session {session!r} has a name in the index, but no entries")
    if first_seq > part.last_seq:
        return [session, first_seq, part.last_seq, None] if index.exists(session, part.last_seq) else None
    if part.last_stored_at_us:
        return [session, first_seq, part.last_seq, part.last_stored_at_us]
    last = part.place(len(part) - 1)
    if not last.messages:
        last = next(index.run_locator(session)(part.last_seq))
    return [session, first_seq, part.last_seq, _stored_at_us(session, last, read) or None]


def find_times(
    index: PartitionIndex, sessions: Iterable[str], time_us: int, with_gone: bool, may_continue: MayContinue, read: ReadRecord
) -> list[list[int]]:
    """Build the TIMES response: for each session, [first available seq, first seq stored since `time_us`, last seq].

    The second seq is an available one, unless `with_gone` is set. The first session is always included.
    The response ends early once `may_continue` returns False.
    """
    found: list[list[int]] = []
    for session in sessions:
        if found and not may_continue(len(found)):
            break
        part = index.newest_part(session)
        first_seq = index.first_available(session)
        last_seq = part.last_seq if part is not None else 0
        seq = _first_since(index, session, first_seq, last_seq + 1, time_us, read)
        if with_gone and seq == first_seq > 1:
            seq = min(seq, _first_since(index, session, max(1, index.folded_before(session)), seq, time_us, read))
        found.append([first_seq, seq, last_seq])
    return found


def _first_since(index: PartitionIndex, session: str, low: int, high: int, time_us: int, read: ReadRecord) -> int:
    """Return the first seq in [`low`, `high`) that was stored at or after `time_us`, or `high` if there is none."""
    if not time_us and low < high:
        return low
    runs_from = index.run_locator(session)
    while low < high:
        middle = (low + high) // 2
        # If all stores have lost a run, its time reads as 0, which would mislead the search. Use the next run's time instead.
        timed = ((one, _stored_at_us(session, one, read)) for one in runs_from(middle))
        location, stored_at_us = next(((one, at_us) for one, at_us in timed if at_us), (None, 0))
        if location is None:
            high = middle
        elif stored_at_us >= time_us:
            high = max(low, min(middle, location.first_seq))
        else:
            low = location.first_seq + location.messages
    return low


def _stored_at_us(session: str, location: RecordLocation, read: ReadRecord) -> int:
    """Return the time at which a run was stored, without decoding its bodies."""
    unpacker = msgpack.Unpacker(max_buffer_size=HEAD_BYTES)
    unpacker.feed(read(session, location)[:HEAD_BYTES])
    items = unpacker.read_array_header()
    head = [unpacker.unpack() for _ in range(STORED_AT_US + 1)] if items >= RUN_FIELDS else []
    if not head or (head[SESSION], head[FIRST_SEQ]) != (session, location.first_seq):
        raise DiskIndexDamaged(f"another record is where seq {location.first_seq} of session {session!r} should be")
    return int(head[STORED_AT_US])
