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

from trilogue.client.commits.commits import pack, unpack
from trilogue.durable.replay.journal import CallJournal, CallRecord, JournalEntry, Kind, StepResult, entry_of

NOTES: Final = ""
CALLS: Final = "\0awaited calls"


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


def as_steps(journal: CallJournal) -> dict[str, bytes]:
    """Return the `steps` of a commit that holds the journal."""
    steps, marks, entries = {}, {}, []
    for entry in journal.entries:
        has_returned = entry.kind == Kind.RETURNED
        entries.append((entry.kind, entry.subject, entry.place, None if has_returned else entry.value))
        if has_returned and isinstance(entry.subject, str):
            steps[entry.subject], mark = entry.value
            if mark is not None:
                marks[entry.subject] = mark
    if journal.calls or journal.left:
        left = Counter((send.session, send.method) for send in journal.left)
        steps[CALLS] = pack(([*_calls_in(journal)], [(*kind, sends) for kind, sends in left.items()]))
    failures = {
        name: [(len([*same]), failure) for failure, same in groupby(entry.value for entry in failed)]
        for name, failed in journal.failures.items()
        if isinstance(name, str)
    }
    steps[NOTES] = pack(_Notes(marks, failures, _crc_of(steps), entries))
    return steps


def _calls_in(journal: CallJournal) -> Iterator[_Call]:
    for index, call in enumerate(journal.calls):
        returned = journal.get(Kind.RETURNED, index)
        outcome = None if returned is None else returned.value
        yield _Call(call.session, call.method, call.digest, outcome, not journal.is_void(index))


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
