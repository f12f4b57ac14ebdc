"""Adds entries to a journal, and decides how the next commit stores them. Pure.

A journal moves to a log once it is large, and never moves back. Until then it is the commit's `steps`, with these keys and
values:

    a step's name    its result
    `NOTES`          [{name: type annotation}, {name: [[count, failure] …]}, crc, [entry …]]
    `CALLS`          [[[session, method, digest, outcome, is_open] …], [[session, method, sends that have left] …]]

The entries omit the results and outcomes. They count only if the CRC is that of all other values (``old_journals``). Otherwise
they are derived from the failures and the sends, which are only read.

A handler gets a child's outcome, or a patch's answer, before that is committed. If it then returns, its last commit keeps these
entries, the journal's *end*, as ``[number of earlier entries, [packed entry …]]``, so that a rebuild and a timeline know them
and their order. If they exceed `journal_end_bytes_max`, each large result is replaced by its call's seq, under which the child
has it. If that is not enough, the end is not kept.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.commits.calls.outcomes import ERROR
from trilogue.commits.commit import pack, unpack
from trilogue.durable.replay.journal import RETURNED, CallJournal, JournalEntry, Kind, StepResult, entry_of
from trilogue.durable.replay.old_journals import derived_entries, present_form

NOTES: Final = ""
CALLS: Final = "\0awaited calls"
_OUTCOME_KINDS: Final = {Kind.CALLED, Kind.RETURNED, Kind.RETRIED}  # They may change a step's result, or an item in `CALLS`.
_pack_array_header = msgpack.Packer(buf_size=16).pack_array_header
INLINE_BYTES_MAX: Final = 32 << 10
_INDECISIVE: Final = frozenset({Kind.REQUESTED, Kind.SET, Kind.STORED, Kind.RETRIED, Kind.MESSAGE, Kind.STARTED, Kind.RUN})
_OF_WORK: Final = frozenset(
    {Kind.RETURNED, Kind.BASIS, Kind.ABSORBED, Kind.LATE, Kind.ALTERED, Kind.CALLED, *_INDECISIVE} - {Kind.SET, Kind.RUN}
)
LOGGED: Final = {NOTES: pack(({}, {}))}  # A commit's `steps` must not be empty while its event is unfinished.
SMALL_RESULT_BYTES_MAX: Final = 64
_CALLED: Final = Kind.CALLED  # A global is faster to read than an enum's attribute.


class _Notes(NamedTuple):
    marks: Mapping[str, Any] = {}
    failures: Mapping[str, Any] = {}
    crc: int | None = None
    entries: Sequence[Any] = ()


class InlineForm:
    """Builds the `steps` of the commits that hold one journal. It packs each entry only once."""

    def __init__(self, journal: CallJournal) -> None:
        self._journal = journal
        self._results: dict[str, bytes] = {}
        self._crc = 0  # Of those results.
        self._marks: dict[str, Any] = {}
        self._entries = bytearray()  # The packed ones.
        self._count = 0  # Of those entries.
        self._calls: list[bytes] = []

    def steps(self) -> dict[str, bytes]:
        journal = self._journal
        for entry in journal.entries[self._count :]:
            self._count += 1
            if entry.kind == RETURNED:
                self._entries += pack((RETURNED, entry.subject, entry.place, None))
            else:
                self._entries += entry.recorded_form or entry.packed()
            if entry.kind in _OUTCOME_KINDS:
                self._note_outcome(entry)
        steps, crc = self._results.copy(), self._crc
        if journal.calls:
            steps[CALLS] = _array_of([_array_of(self._calls), pack([])])
            crc = crc32(steps[CALLS], crc)
        before_entries = pack((self._marks, {}, crc, None))[:-1]  # None takes one byte.
        steps[NOTES] = before_entries + _pack_array_header(self._count) + self._entries
        return steps

    def _note_outcome(self, entry: JournalEntry) -> None:
        kind, subject = entry.kind, entry.subject
        if kind == RETURNED and isinstance(subject, str):
            is_new = subject not in self._results
            self._results[subject], mark = entry.value
            self._crc = crc32(self._results[subject], self._crc) if is_new else _crc_of(self._results)
            if mark is not None:
                self._marks[subject] = mark
        elif isinstance(subject, int):
            call, returned = self._journal.calls[subject], self._journal.get(RETURNED, subject)
            outcome = None if returned is None else returned.value
            fields = call.session, call.method, call.digest, outcome, not self._journal.is_void(subject)
            self._calls[subject : subject + 1] = [pack(fields)]


def _array_of(items: list[bytes]) -> bytes:
    return b"".join([_pack_array_header(len(items)), *items])


def _crc_of(steps: Mapping[str, bytes]) -> int:
    return crc32(b"".join([value for name, value in steps.items() if name != NOTES]))


def journal_of(steps: Mapping[str, bytes], logged: Sequence[bytes] = ()) -> CallJournal:
    """Return the journal that consists of the `logged` entries, or else the one in a commit's `steps`."""
    if not (logged or steps):
        return CallJournal()
    if logged:
        return CallJournal(map(present_form, map(entry_of, logged)), sum(map(len, logged)))
    notes = _Notes(*unpack(steps[NOTES])[: len(_Notes._fields)]) if NOTES in steps else _Notes()
    calls, left, *_ = unpack(steps[CALLS]) if CALLS in steps else ((), ())
    if notes.crc == _crc_of(steps):
        entries = [JournalEntry(kind, subject, place, value) for kind, subject, place, value, *_ in notes.entries]
    else:
        entries = [*derived_entries((name for name in steps if name not in (NOTES, CALLS)), notes.failures, calls, left)]
    for entry in entries:
        if entry.kind == Kind.RETURNED and isinstance(entry.subject, str):
            entry.value = StepResult(steps[entry.subject], notes.marks.get(entry.subject))
        elif entry.kind == Kind.RETURNED and isinstance(entry.subject, int):
            _, _, _, entry.value, *_ = calls[entry.subject]
    return CallJournal(map(present_form, entries), sum(len(name) + len(value) for name, value in steps.items()))


class Recorder:
    """The journal of one attempt. `room_bytes` returns how much the next commit has left for it."""

    is_looking_ahead = False  # If so, it records only work that had begun before (``premises``).

    def __init__(
        self,
        steps: Mapping[str, bytes],
        logged: Sequence[bytes],
        room_bytes: Callable[[], int],
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        self.journal = journal_of(steps, logged)
        self.journal.limits = limits
        self.is_logged = bool(logged)
        self.decisive = 0  # This many entries must be committed before further work begins, because it may depend on them.
        self._room_bytes = room_bytes
        self._steps = steps
        self.count = self.reported = len(self.journal.entries)
        self._inline = InlineForm(self.journal)
        self._logged = self.count if logged else 0  # The number of entries that a log has.
        self._inline_bytes = self.journal.size_bytes  # It also counts what the commit's form has twice.

    def add(self, entry: JournalEntry, *, is_decisive: bool = False) -> JournalEntry:
        """Record the entry, and return it. Most kinds are `decisive` anyway."""
        if self.is_looking_ahead and entry.kind not in _OF_WORK:
            return entry
        packed = entry.recorded_form = entry.packed_if_small()
        size_bytes = sum(map(len, entry.result_parts())) if packed is None else len(packed)
        self.journal.add(entry, size_bytes)
        self.count += 1
        self._inline_bytes += size_bytes
        if entry.kind == RETURNED:
            self._inline_bytes += 2 * len(pack(entry.subject))
        elif entry.kind == Kind.CALLED:
            self._inline_bytes += size_bytes
        if is_decisive or entry.kind not in _INDECISIVE:
            self.decisive = self.count
        return entry

    def report(self) -> tuple[Mapping[str, bytes], Sequence[bytes]]:
        """Return the next commit's `steps`, and the entries that it appends to the log."""
        if self.reported == (count := self.count):
            return self._steps, ()
        self.reported = count
        if not self.is_logged:
            size_bytes = self._inline_bytes
            is_small = count <= self.journal.limits.journal_inline_entries_max and size_bytes <= INLINE_BYTES_MAX
            if is_small and size_bytes <= self._room_bytes():
                self._steps = self._inline.steps()
                return self._steps, ()
            self.is_logged = True
            self._steps = LOGGED
        appended = []
        for entry in self.journal.entries[self._logged :]:
            appended.append(entry.recorded_form or entry.packed())
            entry.recorded_form = None
        self._logged = count
        return self._steps, appended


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
