"""What only earlier releases wrote into journals and call events. Pure.

- The first releases store a small journal without entries, or let its entries become outdated (``recorder``). The entries are
  then derived from the results, which keeps only the order of the steps.
- Releases up to 0.8.0 identify a point in the code by its line within the function (``code_positions``). Such a digest cannot
  be converted, so it is compared with the one that those releases would compute now.
- Release 0.8.0 keeps one checksum of a step's inputs, which also covers clients' attributes and the variables outside the call.
  It is compared only if the step has nothing but plain values. Its upper bits say which inputs it leaves out.
- Releases up to 0.8.0 leave dates and times out of the digest of an agent's prompt.
- Releases up to 0.8.0 give records to calls with other arguments, pass over the records of removed calls, and note both. That
  counts as accepted (``premises``).
"""

import dataclasses
import re
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import date, time, timedelta
from enum import Enum
from functools import partial
from itertools import count
from numbers import Number
from pathlib import PurePath
from types import CellType, FrameType, FunctionType
from typing import Any, Final
from uuid import UUID
from zlib import crc32

from trilogue.durable.replay.journal import CallRecord, JournalEntry, Kind
from trilogue.values.comparing.surroundings import Surroundings
from trilogue.values.value_format import PRIMITIVES

_DATES_AND_TIMES: Final = re.compile(r"\d{4}-\d\d-\d\d|\d\d?:\d\d(?::\d\d(?:\.\d+)?)?|\b(?:1[6-9]|2\d)\d{8}(?:\.\d+)?\b")


def present_form(entry: JournalEntry) -> JournalEntry:
    """Return a stored entry, or the one that accepts what it notes."""
    if entry.kind == Kind.GUESSED:
        return JournalEntry(Kind.ACCEPTED, entry.subject, 0, True)
    if entry.kind == Kind.MATCHED:
        digest, _, is_certain, *moved_after = entry.value
        if not digest or (is_certain and moved_after in ([], [None])):
            return JournalEntry(Kind.ACCEPTED, entry.subject, 0, bool(digest))
    return entry


def derived_entries(
    steps: Iterable[str], failures: Mapping[str, Any], calls: Sequence[Sequence[Any]], left: Sequence[Any]
) -> Iterator[JournalEntry]:
    """Derive missing or outdated entries from the results. `steps` are the names of the steps that have results."""
    places = count(1)
    yield JournalEntry(Kind.SHARED_SERIES, "")
    for name, runs in failures.items():
        for repeats, failure in runs:
            kind = Kind.FAILED if isinstance(failure, list) else Kind.TIMED_OUT
            yield from (JournalEntry(kind, name, 0, failure) for _ in range(repeats))
    for name in steps:
        yield JournalEntry(Kind.RETURNED, name, 0 if name in failures else next(places))
    for index, (session, method, digest, outcome, is_open, *_) in enumerate(calls):
        yield JournalEntry(Kind.CALLED, index, 0, CallRecord(session, method, digest))
        yield JournalEntry(Kind.REQUESTED, index, next(places), (b"", 0))
        if not is_open:
            yield JournalEntry(Kind.RETRIED, index)
        if outcome is not None:
            yield JournalEntry(Kind.RETURNED, index)
    for session, method, sends in left:
        yield from (JournalEntry(Kind.LEFT, "", 0, CallRecord(session, method, b"")) for _ in range(sends))


def await_position_by_line(frames: Iterable[FrameType]) -> int:
    """Return the digest of a stop's position by lines, as releases up to 0.8.0 compute it."""
    return crc32(repr([(one.f_code.co_qualname, one.f_lineno - one.f_code.co_firstlineno) for one in frames]).encode())


def emit_position_by_line(frame: FrameType) -> int:
    """Return the digest of an event's position by its line, as releases up to 0.8.0 compute it."""
    code = frame.f_code
    return crc32(code.co_qualname.encode(errors="replace"), max(0, frame.f_lineno - code.co_firstlineno))


def differs_from_checksum(work: partial[Any], checksum: int, surroundings: Surroundings) -> bool:
    """Compare a step's inputs with the one checksum that release 0.8.0 keeps. Return False if the checksum cannot tell."""
    if type(function := work.func) is not FunctionType:
        return False
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    if surroundings.has_object(function) and (function.__closure__ or not PRIMITIVES.issuperset(map(type, defaults))):
        return False
    inputs = [*defaults, *(function.__closure__ or ()), *work.args, *sorted(work.keywords.items())]
    kept = [one for at, one in enumerate(inputs) if not checksum >> 32 >> min(at, 30) & 1]
    try:
        return (crc32(repr(_checksums_of(kept, surroundings)).encode()) or 1) != checksum & 0xFFFFFFFF
    except Exception:
        return False


def _checksums_of(values: Iterable[Any], surroundings: Surroundings) -> list[Any]:
    """Raises `TypeError` if a value is not plain."""
    found: list[Any] = []
    for value in values:
        if id(value) in surroundings.resource_ids:
            raise TypeError
        if type(value) not in PRIMITIVES:
            parts = _checksums_of(_parts_of(value, surroundings), surroundings)
            value = [crc32(repr(sorted(map(repr, parts)) if isinstance(value, set | frozenset | dict) else parts).encode())]
        found.append(value)
    return found


def _parts_of(value: Any, surroundings: Surroundings) -> Iterable[Any]:
    cls: Any = type(value)
    if cls is CellType and not surroundings.has_variable(value):
        return [value.cell_contents]
    if issubclass(cls, dict | list | tuple | deque | set | frozenset):
        return [*(value.items() if issubclass(cls, dict) else value)]
    if issubclass(cls, str | bytes | bytearray | Number | date | time | timedelta | UUID | PurePath | Enum):
        return [str(value)]
    if cls is not surroundings.code and not surroundings.has_object(value):
        if dataclasses.is_dataclass(cls):
            return [getattr(value, one.name, None) for one in dataclasses.fields(cls)]
        if hasattr(cls, "__pydantic_fields_set__"):
            return [dict(value)]
    raise TypeError


def without_times(text: str) -> str:
    """Leave dates and times out of an agent's prompt, as releases up to 0.8.0 do for its digest."""
    return _DATES_AND_TIMES.sub("", text)
