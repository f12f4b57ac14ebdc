"""Searches a partition's index: for sessions by name, for their messages by time or by sender, and for valid keys."""

from collections.abc import Iterator
from functools import lru_cache
from heapq import merge
from itertools import groupby, islice
from typing import Any

from trilogue.actors.index.call_keys import CallKeys
from trilogue.actors.index.entries import ReadRecord
from trilogue.actors.index.folds import read_fold
from trilogue.actors.index.partition import MayContinue, PartitionIndex
from trilogue.actors.index.rows import DiskIndexDamaged
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.folds import FoldedNumbers
from trilogue.actors.protocol.ids import sender_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES, NameFilter, just_after
from trilogue.actors.protocol.timing.log_clock import ago
from trilogue.wire import Among, Fact


def list_names(
    index: PartitionIndex, among: Among, wanted: NameFilter | None, start: str, count: int, may_continue: MayContinue
) -> tuple[list[str], list[Any], str | None]:
    """Build the NAMES response from the index alone. It ends, even empty, once `may_continue` refuses the names examined."""
    if among in (Among.KNOWN, Among.WITH_PROPERTIES):
        # A session that was created without messages may have no entries.
        others = index.names_between(start, ABOVE_ALL_NAMES) if among is Among.KNOWN else ()
        listed = merge(index.names_with_properties(start, count + 1), (name for name, _ in others))
        names = [*islice((name for name, _ in groupby(listed)), count + 1)]
        return names[:count], [], names[count] if len(names) > count else None
    names, extents, examined = [], list[Any](), 0
    is_selected = wanted.predicate() if wanted else bool
    for low, high in wanted.ranges(start) if wanted else [(start, ABOVE_ALL_NAMES)]:
        if examined and not may_continue(examined):
            return names, extents, low
        for name, segments in index.names_between(low, high):
            if is_selected(name):
                first_seq, last_seq, _ = extent = _extent_of(index, name, segments)
                if last_seq if among is Among.WITH_MESSAGES else first_seq <= last_seq or index.exists(name, last_seq):
                    names.append(name)
                    extents.append(extent)
            examined += 1
            if len(names) >= count or not may_continue(examined):
                return names, extents, just_after(name)
        examined += 1
    return names, extents, None


def _extent_of(index: PartitionIndex, session: str, segments: list[int]) -> tuple[int, int, int | None]:
    if (part := index.newest_part(session, segments)) is None:
        raise DiskIndexDamaged(f"session {session!r} has a name in the index, but no entries")
    first_seq, last = index.first_available(session), part.place(-1)
    if first_seq > (last_seq := last.first_seq + last.messages - 1):
        return first_seq, last_seq, None
    if not last.messages:
        last = next(index.locations_from(session, last_seq))
    return first_seq, last_seq, last.stored_at_us or None


def fact_of(index: PartitionIndex, session: str, fact: Fact, point: int, upto: int) -> int:
    """Return a fact about a session in a log that is committed up to the frame `upto`."""
    match fact:
        case Fact.FIRST:
            return index.first_available(session)
        case Fact.LAST:
            return index.last_seq(session)
        case Fact.DELETED_UPTO:
            return index.deleted_upto(session)
        case Fact.LAST_TIME:
            return part.place(-1).stored_at_us if (part := index.newest_part(session)) is not None else 0
        case Fact.LAST_AT_FRAME:
            return index.head_at(session, max(0, min(point, upto)))
    first_seq = index.first_available(session)
    seq = _first_since(index, session, first_seq, index.last_seq(session) + 1, point)
    if fact is Fact.ANY_SINCE and seq == first_seq > 1:  # Folded records are gone, but the trimmed run after them stays.
        return min(seq, _first_since(index, session, max(1, index.folded_before(session)), seq, point))
    return seq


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


def sent_by(
    index: PartitionIndex, session: str, sender: str, after: int, may_continue: MayContinue, read: ReadRecord
) -> list[Any]:
    """Build the SENT_BY response: the sender's next seqs that are neither erased nor deleted, and the next `after` or None."""
    after = max(after, index.deleted_upto(session))
    own: list[int] = []
    most = index.limits.sent_by_messages_max
    is_cut = False
    for sender_id, seqs in _runs_from(index, session, after + 1, read):
        if seqs.stop <= after + 1:
            continue
        if sender_of(sender_id) == sender:
            seqs = range(max(seqs.start, after + 1), seqs.stop)[: most - len(own)]
            own += seqs
        after = seqs[-1]
        if is_cut := len(own) == most or not may_continue(0):
            break
    left = [seq for seq in own if (edit := index.edit_in_force(session, seq)) is None or not edit.erases]
    return [left, after if is_cut else None]


def _runs_from(index: PartitionIndex, session: str, seq: int, read: ReadRecord) -> Iterator[tuple[str, range]]:
    """Yield the sender id and the seqs of each run, from that with `seq` or an earlier one."""
    folds = []
    entry = index.folds.newest(session)
    while entry is not None and entry.before > seq:
        folds.append(entry)
        entry = index.folds.newest(session, (entry.after_frame, 0))
    for entry in reversed(folds):
        fold = read_fold(session, entry, read)
        yield from FoldedNumbers.of(fold).runs(fold)
        seq = fold.before
    for location in index.locations_from(session, seq):
        yield location.sender_id, range(location.first_seq, location.first_seq + location.messages)


def valid_keys(
    index: PartitionIndex, after: tuple[str, str], now_us: int, limits: Limits, may_continue: MayContinue, read: ReadRecord
) -> list[Any]:
    """Build a page of KEYS, and the next `after`: a session, with a decimal seq or "". `may_continue` gets a count of keys."""
    start, digits = after
    if digits and not (digits.isdecimal() and len(digits) <= len(str(1 << 64))):
        raise ProtocolError("a request for keys continues at an unknown place")
    over_us = ago(index.recent.jumps, now_us, limits.key_honoured_ms * 1000)
    kept_us = ago(index.recent.jumps, now_us, limits.key_kept_us)
    calls = CallKeys(index, read)

    @lru_cache(1)
    def bounds_of(session: str) -> tuple[int, int, int | None]:
        released_upto = calls.released_upto(session, kept_us) if calls.is_actor(session) else None
        return index.deleted_upto(session), index.first_available(session), released_upto

    valid, examined = [], 0
    for session, last_seq, keys in index.keys.after(start, int(digits or 0)):
        deleted_upto, first_seq, released_upto = bounds_of(session)
        for key, (seq, stored_at_us, digest, *_) in keys.items():
            if released_upto is None:
                is_valid = seq > deleted_upto and stored_at_us > over_us
            else:  # A call's key is kept for longer than it holds, so it may have been used again.
                is_valid = (seq > released_upto or stored_at_us > kept_us) and index.keys.is_newest(session, key, seq)
            if is_valid:
                has_its_body = seq >= first_seq and not (index.has_edits and index.edit_in_force(session, seq))
                valid.append([session, key, seq, stored_at_us, b"" if has_its_body else digest])
        if not may_continue(examined := examined + max(1, len(keys))):
            return [valid, [session, str(last_seq)]]
    return [valid, None]
