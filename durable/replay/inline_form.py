"""A small journal as a commit's `steps`, in the form that earlier releases read and continue. Pure. The keys and values are:

    a step's name    its result
    `NOTES`          [{name: type annotation}, {name: [[count, failure] …]}, crc, [entry …]]
    `CALLS`          [[[session, method, digest, outcome, is_open] …], [[session, method, sends that have left] …]]

The entries omit the results and outcomes. An earlier release ignores the entries, and drops them or lets them become outdated.
The CRC of all other values shows that. The journal is then derived from the rest, which keeps only the order of the steps.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import count, groupby
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgpack

from trilogue.client.commits.commits import pack, unpack
from trilogue.durable.replay.journal import RETURNED, CallJournal, CallRecord, JournalEntry, Kind, StepResult, entry_of

NOTES: Final = ""
CALLS: Final = "\0awaited calls"
_CALL_KINDS: Final = Kind.CALLED, Kind.RETURNED, Kind.RETRIED  # The entries that change a call's item in `CALLS`.
_pack_array_header = msgpack.Packer(buf_size=16).pack_array_header


class _Notes(NamedTuple):
    marks: Mapping[str, Any] = {}
    failures: Mapping[str, Any] = {}
    crc: int | None = None
    entries: Sequence[Any] = ()


class _Call(NamedTuple):
    session: str
    method: str
    digest: bytes
    outcome: bytes | None
    is_open: bool


class InlineForm:
    """Builds the `steps` of the commits that hold one journal. It packs each entry only once."""

    def __init__(self, journal: CallJournal) -> None:
        self._journal = journal
        self._results: dict[str, bytes] = {}
        self._marks: dict[str, Any] = {}
        self._entries: list[bytes] = []
        self._calls: list[bytes] = []

    def steps(self, packed: Sequence[bytes | None]) -> dict[str, bytes]:
        """Return the `steps` of the whole journal. `packed` has the stored form of each entry, where that is known."""
        journal = self._journal
        for at in range(len(self._entries), len(packed)):
            self._add(journal.entries[at], packed[at])
        steps = self._results.copy()
        if journal.calls or journal.left:
            left = Counter((send.session, send.method) for send in journal.left).items() if journal.left else ()
            steps[CALLS] = _array_of([_array_of(self._calls), pack([(*kind, sends) for kind, sends in left])])
        failures = _failures_of(journal) if journal.failures else {}
        crc = crc32(b"".join(steps.values()))
        steps[NOTES] = _array_of([pack(self._marks), pack(failures), pack(crc), _array_of(self._entries)])
        return steps

    def _add(self, entry: JournalEntry, packed: bytes | None) -> None:
        kind, subject = entry.kind, entry.subject
        self._entries.append(pack((kind, subject, entry.place, None)) if kind == RETURNED else packed or entry.packed())
        if kind == RETURNED and isinstance(subject, str):
            self._results[subject], mark = entry.value
            if mark is not None:
                self._marks[subject] = mark
        elif kind in _CALL_KINDS and isinstance(subject, int):
            call, returned = self._journal.calls[subject], self._journal.get(RETURNED, subject)
            outcome = None if returned is None else returned.value
            fields = call.session, call.method, call.digest, outcome, not self._journal.is_void(subject)
            self._calls[subject : subject + 1] = [pack(fields)]


def _array_of(items: list[bytes]) -> bytes:
    """Return the msgpack array of these packed items."""
    return b"".join([_pack_array_header(len(items)), *items])


def _failures_of(journal: CallJournal) -> dict[str, Any]:
    return {
        name: [(len([*same]), failure) for failure, same in groupby(entry.value for entry in failed)]
        for name, failed in journal.failures.items()
        if isinstance(name, str)
    }


def _crc_of(steps: Mapping[str, bytes]) -> int:
    return crc32(b"".join([value for name, value in steps.items() if name != NOTES]))


def journal_of(steps: Mapping[str, bytes], logged: Sequence[bytes] = ()) -> CallJournal:
    """Return the journal that consists of the `logged` entries, or else the one in a commit's `steps`."""
    if logged or not steps:
        return CallJournal(map(entry_of, logged), sum(map(len, logged)))
    notes = _Notes(*unpack(steps[NOTES])[: len(_Notes._fields)]) if NOTES in steps else _Notes()
    records, left, *_ = unpack(steps[CALLS]) if CALLS in steps else ((), ())
    calls = [_Call(*fields[: len(_Call._fields)]) for fields in records]
    if notes.crc == _crc_of(steps):
        entries = [JournalEntry(kind, subject, place, value) for kind, subject, place, value, *_ in notes.entries]
    else:
        entries = [*_derived(steps, notes, calls, left)]
    for entry in entries:
        if entry.kind == Kind.RETURNED and isinstance(entry.subject, str):
            entry.value = StepResult(steps[entry.subject], notes.marks.get(entry.subject))
        elif entry.kind == Kind.RETURNED and isinstance(entry.subject, int):
            entry.value = calls[entry.subject].outcome
    return CallJournal(entries, sum(len(name) + len(value) for name, value in steps.items()))


def _derived(steps: Mapping[str, bytes], notes: _Notes, calls: Sequence[_Call], left: Sequence[Any]) -> Iterator[JournalEntry]:
    places = count(1)
    yield JournalEntry(Kind.SHARED_SERIES, "")
    for name, runs in notes.failures.items():
        for repeats, failure in runs:
            kind = Kind.FAILED if isinstance(failure, list) else Kind.TIMED_OUT
            yield from (JournalEntry(kind, name, 0, failure) for _ in range(repeats))
    for name in steps:
        if name not in (NOTES, CALLS):
            yield JournalEntry(Kind.RETURNED, name, 0 if name in notes.failures else next(places))
    for index, call in enumerate(calls):
        yield JournalEntry(Kind.CALLED, index, 0, CallRecord(call.session, call.method, call.digest))
        yield JournalEntry(Kind.REQUESTED, index, next(places), (b"", 0))
        if not call.is_open:
            yield JournalEntry(Kind.RETRIED, index)
        if call.outcome is not None:
            yield JournalEntry(Kind.RETURNED, index)
    for session, method, sends in left:
        yield from (JournalEntry(Kind.LEFT, "", 0, CallRecord(session, method, b"")) for _ in range(sends))
