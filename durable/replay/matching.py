"""Finds the records that earlier attempts have left of an attempt's awaited calls and one-way sends. Pure.

A call can take only the record of a call to the same method of the same actor, and each record is taken once. Rules:

1. A call at once takes the first record with its name, or else its own branch's first with equal arguments. If no record has
   equal arguments, it takes its branch's first of the same *shape*: one that differs only in times and UUIDs.
2. Any other call decides when the other branches have taken their records, or cannot proceed without it. It prefers equal
   arguments, because pools move work between branches. Next comes the same shape, if that record's branch is not on its way to
   it. Last comes the next record of its own branch, or of an ancestor that waits for it, because any argument may vary.
   Otherwise the call is new.
3. If a call fits a record better than the call that has taken it, that record has gone to other work: a `RecordTaken`.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from hashlib import blake2b
from typing import Final, Generic, TypeVar

from trilogue.client.calls.call_messages import Arguments
from trilogue.client.calls.large_values import LARGE_ARGUMENTS
from trilogue.client.commits.commits import pack
from trilogue.client.values.value_format import split
from trilogue.durable.replay.journal import CallJournal, CallRecord, Kind

T = TypeVar("T")

PREVIEW_CHARACTERS_MAX: Final = 80
DECODED_ARGUMENT_BYTES_MAX: Final = 4_096
_TIMES_AND_UUIDS: Final = re.compile(
    r"\b(?:[0-9a-f]{8}(?:-?[0-9a-f]{4}){4}[0-9a-f]{8}"
    r"|\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?"
    r"|(?:1[6-9]|2\d)\d{8}(?:\d{3}){0,3}(?:\.\d+)?\b"
    r"|\d+\.\d{6,})"
)
# Each match begins with eight of these characters, and only a date's time of day can follow their run.
_AS_ZEROS: Final = bytes.maketrans(b"123456789abcdef-.:T", b"0" * 19)
_ZEROS: Final = re.compile(b"000000000*(?: 0+)*")


def digest_of(data: bytes) -> bytes:
    """Return a short digest."""
    return blake2b(data, digest_size=8).digest()


def call_record(session: str, method: str, arguments: Arguments, branch: bytes, name: str = "") -> CallRecord:
    """Describe a call that a branch makes."""
    if LARGE_ARGUMENTS in arguments:
        text = f"<large arguments, {digest_of(pack(arguments)).hex()}>"
    else:
        text = ", ".join(f"{parameter}={_shown(value)}" for parameter, value in arguments.items())
    shape = digest_of(_without_times_and_uuids(text).encode())
    return CallRecord(session, method, digest_of(pack(arguments)), branch, shape, name, text[:PREVIEW_CHARACTERS_MAX])


def _without_times_and_uuids(text: str) -> str:
    """Search only where a match can be, because the pattern is slow on long prose."""
    classes, kept, at = text.encode("ascii", "replace").translate(_AS_ZEROS), [], 0
    for run in _ZEROS.finditer(classes) if b"00000000" in classes else ():
        for match in _TIMES_AND_UUIDS.finditer(text, run.start(), run.end() + 1):
            kept.append(text[at : match.start()])
            at = match.end()
    return "".join(kept) + text[at:]


def _shown(value: bytes | str) -> str:
    if isinstance(value, str) or len(value) > DECODED_ARGUMENT_BYTES_MAX:
        return f"<{len(value):,} bytes, {digest_of(pack(value)).hex()}>"
    data, _ = split(value)
    return repr(data)


class RecordTaken(Exception):
    """The record with this `index` belongs to `call`, but `taker` has taken it."""

    def __init__(self, index: int, call: CallRecord, taker: CallRecord) -> None:
        super().__init__(
            f"the call {taker.method}({taker.preview}) to {call.session!r} was not made, and got the outcome of an earlier "
            f"attempt's {call.method}({call.preview}): keep the calls' order, or name them with options(name=…)"
        )
        self.index = index
        self.is_same_shape = call.shape == taker.shape


class _Untaken:
    """The indices of the records that nothing has taken, by keys that are relative to a record's actor and method."""

    def __init__(self) -> None:
        self.taken: set[int] = set()
        self._indices: dict[Hashable, deque[int]] = {}

    def add(self, index: int, record: CallRecord, keys: Iterable[Hashable]) -> None:
        for key in keys:
            self._indices.setdefault((record.session, record.method, key), deque()).append(index)

    def pass_over(self, call: CallRecord, key: Hashable, index: int) -> None:
        """Remove the lower indices from this key."""
        indices = self._indices.get((call.session, call.method, key))
        while indices and indices[0] < index:
            indices.popleft()

    def first(self, call: CallRecord, *keys: Hashable) -> int | None:
        """Return the first index under the first of these keys that has any."""
        for key in keys:
            indices = self._indices.get((call.session, call.method, key))
            while indices and indices[0] in self.taken:
                indices.popleft()
            if indices:
                return indices[0]
        return None


class CallMatcher:
    """Matches the awaited calls of one attempt."""

    def __init__(self, journal: CallJournal) -> None:
        self._records = journal.calls
        self._untaken = _Untaken()
        self._guesses: dict[tuple[str, str, bytes], tuple[int, CallRecord]] = {}  # By what the taker lacked.
        self._pinned: set[tuple[str, str]] = set()
        self._pinned_shapes: set[tuple[str, str, bytes]] = set()  # These hide what tells the calls apart.
        self._void: set[tuple[str, str]] = set()
        for index, one in enumerate(journal.calls):
            if pin := journal.get(Kind.PINNED, index):
                self._pinned.add((one.session, one.method))
                if pin.value:
                    self._pinned_shapes.add((one.session, one.method, one.shape))
            if journal.is_void(index):
                self._void.add((one.session, one.method))
            elif one.name:
                self._untaken.add(index, one, [("name", one.name), ("named", one.shape)])
            else:
                own = [("equal", one.digest, one.branch), ("shape", one.shape, one.branch), ("any", one.branch)]
                self._untaken.add(index, one, [*own, ("equal", one.digest), ("shape", one.shape)])

    def is_retry(self, call: CallRecord) -> bool:
        """Return whether the call may replace one that has failed."""
        return (call.session, call.method) in self._void

    def at_once(self, call: CallRecord) -> int | None:
        """Take the call's record by rule 1, and return its index. Raises `RecordTaken`."""
        first = self._untaken.first
        index = first(call, ("name", call.name), ("equal", call.digest, call.branch), ("equal", call.digest, None))
        if index is None and first(call, ("equal", call.digest)) is None and self._may_guess(call):
            self._check(call, call.digest)
            index = first(call, ("shape", call.shape, call.branch))
        return self._take(index, call)

    def at_last(self, call: CallRecord, lineage: Sequence[bytes], is_on_its_way: Callable[[int], bool]) -> int | None:
        """Take the call's record by rule 2, and return its index, or None for a new call. Raises `RecordTaken`."""
        first = self._untaken.first
        index = first(call, ("equal", call.digest), None if call.name else ("named", call.shape))
        if index is None and self._may_guess(call):
            self._check(call, call.digest)
            index = first(call, ("shape", call.shape))
            if index is None or is_on_its_way(index):
                self._check(call, call.shape)
                index = self._next_in(call, lineage, is_on_its_way)
        return self._take(index, call)

    def _next_in(self, call: CallRecord, lineage: Sequence[bytes], is_on_its_way: Callable[[int], bool]) -> int | None:
        if (call.session, call.method) in self._pinned:
            return None
        index = self._untaken.first(call, *(("any", branch) for branch in lineage))
        return self._untaken.first(call, ("any", None)) if index is None or is_on_its_way(index) else index

    def _may_guess(self, call: CallRecord) -> bool:
        return (call.session, call.method, call.shape) not in self._pinned_shapes

    def _check(self, call: CallRecord, digest: bytes) -> None:
        if (guess := self._guesses.get((call.session, call.method, digest))) is not None:
            index, taker = guess
            raise RecordTaken(index, call, taker)

    def _take(self, index: int | None, call: CallRecord) -> int | None:
        if index is not None:
            self._untaken.taken.add(index)
            record = self._records[index]
            if record.branch == call.branch:
                self._untaken.pass_over(call, ("any", call.branch), index)
            if not record.name and record.digest != call.digest:
                for lacked in {record.digest, record.shape} - {call.shape}:
                    self._guesses[call.session, call.method, lacked] = index, call
        return index


class SendMatcher(Generic[T]):
    """Matches the one-way sends of one attempt with those that have already left."""

    def __init__(self, left: Sequence[CallRecord]) -> None:
        self._left = left
        self._earlier = len(left)
        self._untaken = _Untaken()
        self._withheld: dict[tuple[str, str, bytes], list[T]] = {}  # By the digest of the other send's record.
        for index, one in enumerate(left):
            self._untaken.add(index, one, [("equal", one.digest), ("shape", one.shape), ("any", one.branch)])

    @property
    def unmatched(self) -> list[CallRecord]:
        """The sends that have left in earlier attempts, and that no send of this attempt was taken for."""
        return [one for index, one in enumerate(self._left[: self._earlier]) if index not in self._untaken.taken]

    def unsent(self, sends: Sequence[tuple[CallRecord, T]], *, is_last: bool) -> list[T | None]:
        """Return what leaves in place of each send: itself, nothing, or a send that was wrongly taken for it.

        `is_last` says that no further sends follow, so that no branch needs its records any more.
        """
        equals = [self._take(record, ("equal", record.digest)) for record, _ in sends]
        return [self._guess(*one, is_last) if index is None else None for one, index in zip(sends, equals, strict=True)]

    def _guess(self, record: CallRecord, send: T, is_last: bool) -> T | None:
        if withheld := self._withheld.get((record.session, record.method, record.digest)):
            return withheld.pop()
        index = self._take(record, ("shape", record.shape) if is_last else None, ("any", record.branch), ("any", None))
        if index is None:
            return send
        self._withheld.setdefault((record.session, record.method, self._left[index].digest), []).append(send)
        return None

    def _take(self, record: CallRecord, *keys: Hashable) -> int | None:
        if (index := self._untaken.first(record, *keys)) is not None:
            self._untaken.taken.add(index)
        return index
