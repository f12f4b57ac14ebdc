"""A small journal as a commit's `steps`. Pure. The keys and values are:

    a step's name    its result
    `NOTES`          [{name: type annotation}, {name: [[count, failure] …]}, crc, [entry …]]
    `CALLS`          [[[session, method, digest, outcome, is_open] …], [[session, method, sends that have left] …]]

The entries omit the results and outcomes. They count only if the CRC is that of all other values (``old_journals``).
Otherwise they are derived from the failures and the sends, which are only read.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from trilogue.commits.commit import pack, unpack
from trilogue.durable.replay.journal import RETURNED, CallJournal, JournalEntry, Kind, StepResult, entry_of
from trilogue.durable.replay.old_journals import derived_entries, present_form

NOTES: Final = ""
CALLS: Final = "\0awaited calls"
_OUTCOME_KINDS: Final = {Kind.CALLED, Kind.RETURNED, Kind.RETRIED}  # They may change a step's result, or an item in `CALLS`.
_pack_array_header = msgpack.Packer(buf_size=16).pack_array_header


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
        """Return the `steps` of the whole journal."""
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
    """Return the msgpack array of these packed items."""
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
