"""The *end* of a finished event's journal: the entries that no commit with its steps has. Pure.

A handler gets a child's outcome, or a patch's answer, before that is committed. If it then returns, its last commit keeps
these entries, as ``[number of earlier entries, [packed entry …]]``, so that a rebuild and a timeline know them and their order.
If they exceed `journal_end_bytes_max`, each large result is replaced by its call's seq, under which the child has it. If that
is not enough, the end is not kept.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from trilogue.commits.calls.outcomes import ERROR
from trilogue.durable.replay.inline_form import journal_of
from trilogue.durable.replay.journal import RETURNED, CallJournal, JournalEntry, Kind

SMALL_RESULT_BYTES_MAX: Final = 64
_CALLED: Final = Kind.CALLED  # A global is faster to read than an enum's attribute.


def end_of(journal: CallJournal, committed: int, room_bytes: int, seq_of: Callable[[int], int | None]) -> Sequence[Any]:
    """Return the end of a journal whose first `committed` entries are stored. So are all up to the last call that has left."""
    entries = journal.entries
    start = len(entries)
    while start > committed and entries[start - 1].kind != _CALLED:
        start -= 1
    bytes_max = min(journal.limits.journal_end_bytes_max, room_bytes // 2)
    packed = [one.recorded_form or one.packed() for one in entries[start:]]
    if sum(map(len, packed)) > bytes_max:
        packed = [one.packed() for one in _without_large_results(entries[start:], seq_of)]
        if sum(map(len, packed)) > bytes_max:
            return ()
    return (start, packed) if packed else ()


def _without_large_results(entries: Sequence[JournalEntry], seq_of: Callable[[int], int | None]) -> Iterator[JournalEntry]:
    for entry in entries:
        index, outcome = entry.subject, entry.value
        is_result = entry.kind == RETURNED and isinstance(outcome, bytes) and not outcome.startswith(ERROR)
        if is_result and len(outcome) > SMALL_RESULT_BYTES_MAX and isinstance(index, int) and (seq := seq_of(index)):
            yield JournalEntry(Kind.STORED, index, 0, seq)
            yield JournalEntry(RETURNED, index, entry.place, None)
        else:
            yield entry


def with_end(steps: Mapping[str, bytes], logged: Sequence[bytes], end: Sequence[Any]) -> Sequence[bytes]:
    """Return the whole journal as a log, given its event's last commit with steps. Return `logged` if the end does not fit."""
    if not end:
        return logged
    start, packed, *_ = end
    earlier = logged or [one.packed() for one in journal_of(steps).entries]
    return [*earlier[:start], *packed] if start <= len(earlier) else logged


def left_to_children(logged: Sequence[bytes]) -> set[tuple[str, int]]:
    """Return the session and the seq of each call that has returned a result which the journal omits."""
    journal = journal_of({}, logged)
    return {
        (journal.calls[one.subject].session, stored.value)
        for one in journal.entries
        if one.kind == RETURNED and one.value is None and isinstance(one.subject, int)
        if (stored := journal.get(Kind.STORED, one.subject)) is not None
    }
