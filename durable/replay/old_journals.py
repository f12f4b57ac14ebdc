"""What only earlier releases wrote into journals and call events. Pure. Rules:

1. The first releases store a small journal without entries, or let its entries become outdated (``inline_form``). The
   entries are then derived from the results, which keeps only the order of the steps.
2. Releases up to 0.8.0 identify a point in the code by its line within the function (``code_positions``). Such a digest cannot
   be converted, so it is compared with the one that those releases would compute now.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import count
from types import FrameType
from typing import Any
from zlib import crc32

from trilogue.durable.replay.journal import CallRecord, JournalEntry, Kind


def derived_entries(
    steps: Iterable[str], failures: Mapping[str, Any], calls: Sequence[Sequence[Any]], left: Sequence[Any]
) -> Iterator[JournalEntry]:
    """Apply rule 1. `steps` are the names of the steps that have results."""
    places = count(1)
    yield JournalEntry(Kind.SHARED_SERIES, "")
    for name, runs in failures.items():
        for repeats, failure in runs:
            kind = Kind.FAILED if isinstance(failure, list) else Kind.TIMED_OUT
            yield from (JournalEntry(kind, name, 0, failure) for _ in range(repeats))
    for name in steps:
        yield JournalEntry(Kind.RETURNED, name, 0 if name in failures else next(places))
    for index, (session, method, digest, outcome, is_open) in enumerate(calls):
        yield JournalEntry(Kind.CALLED, index, 0, CallRecord(session, method, digest))
        yield JournalEntry(Kind.REQUESTED, index, next(places), (b"", 0))
        if not is_open:
            yield JournalEntry(Kind.RETRIED, index)
        if outcome is not None:
            yield JournalEntry(Kind.RETURNED, index)
    for session, method, sends in left:
        yield from (JournalEntry(Kind.LEFT, "", 0, CallRecord(session, method, b"")) for _ in range(sends))


def await_position_by_line(frames: Iterable[FrameType]) -> int:
    """Apply rule 2 to a stop."""
    return crc32(repr([(one.f_code.co_qualname, one.f_lineno - one.f_code.co_firstlineno) for one in frames]).encode())


def emit_position_by_line(frame: FrameType) -> int:
    """Apply rule 2 to an event."""
    code = frame.f_code
    return crc32(code.co_qualname.encode(errors="replace"), max(0, frame.f_lineno - code.co_firstlineno))
