"""The records that a call can take, by their arguments and their sections. For one call, a record lies

- *behind* if the call's branch has passed a landmark that follows the record,
- *ahead* if the landmark before the record has not been requested again,
- and otherwise *here*.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from functools import cached_property
from operator import attrgetter
from typing import Final

from trilogue.durable.replay.journal import NO_CALL, CallJournal, CallRecord, Match, Subject
from trilogue.durable.replay.matching.call_records import label_of, parts_of
from trilogue.durable.replay.matching.landmarks import BEYOND, Landmarks, Passed, Section, place_after

ANY: Final = "any"
ORPHAN: Final = "orphan"
_MOVED_BACK: Final = 1  # These are offsets for `Landmarks.section_after`.
_MOVED_FORWARD: Final = -1


class Fit(IntEnum):
    """Why a call has taken a record."""

    EQUAL = auto()  # It has the record's name, or its arguments and its section.
    KEPT = auto()  # An earlier attempt has given the record to such a call, or the call has lost its name or become one-way.
    MOVED = auto()  # It has equal arguments, in another section.
    PLACED = auto()  # It has other arguments, and the record is the next one.


@dataclass(slots=True, eq=False)
class Seeker:
    """A call that looks for its record."""

    call: CallRecord
    passed: Passed
    is_due: bool = False  # True if it stands where an earlier attempt would have recorded it.
    lineage: Sequence[bytes | None] = ()  # Its branch, and the ancestors that wait for it.
    clock: int = BEYOND - 1  # For a send, the value of `Branches.clock` when it was made.
    floor: int = -1  # For a send, the highest `order` of the calls that its branch has awaited at the same actor.
    any_floor: int = -1  # The same for all branches.
    is_retry: bool = False  # True if it may replace a call that has failed.
    is_one_way: bool = False
    is_unique: bool = False  # True if equal arguments mean the same request, wherever it stands.
    is_named: bool = False  # True if only equal arguments do.
    has_void: bool = False  # True if a failed call has its name, its arguments or its place.

    def __str__(self) -> str:
        return f"{label_of(self.call)} {place_after(self.passed.subject)}"


@dataclass(slots=True, eq=False)
class Record:
    """A recorded call. `subject` names it in the journal, and `order` is its number among all that have left."""

    subject: Subject
    call: CallRecord
    section: Section
    order: int = 0
    was_placed: bool = False  # True if it has gone to a call with other arguments, which were not noted.
    floor: int = -1  # As in `Seeker`.
    next_call: int | None = None  # For a send, the index of the awaited call before which it has left.
    matches: Sequence[Match] = ()
    take: Take | None = None
    is_contested: bool = False  # True if a second call has taken it.
    is_reserved: bool = False  # True if an earlier look has shown that a call with its name comes for it.

    @property
    def rank(self) -> tuple[int, int]:
        """What orders the records."""
        return self.section.position, self.order

    @property
    def is_orphan(self) -> bool:
        """Whether the last replay has gone by it."""
        return bool(self.matches) and self.matches[-1] == NO_CALL

    @property
    def digests(self) -> list[bytes]:
        """Those of its own arguments, and of the arguments that earlier attempts have matched with it."""
        return [self.call.digest, *(one.digest for one in self.matches if one.is_certain)]


@dataclass(slots=True, eq=False)
class Take:
    """A call's provisional choice of a record."""

    seeker: Seeker
    record: Record
    fit: Fit
    clock: int = 0  # The value of `Branches.clock` at the choice, or when the send was made.
    is_relied_on: bool = False  # True once new work has followed it, in any attempt.
    is_across: bool = False  # True if the record is not here, or a landmark was inserted between them.
    is_out_of_turn: bool = False  # True if it was `PLACED` although the order of the calls has changed.
    rival: Record | None = None  # The record that was here, if the call has `MOVED` to another.


class Records:
    """Looks records up by *traits*, such as a digest of their arguments together with their branch.

    A call with a name does not see the records with other names.
    """

    def __init__(self, records: Iterable[Record], journal: CallJournal, landmarks: Landmarks) -> None:
        self.landmarks = landmarks
        self._by_trait: dict[Hashable, list[Record]] = {}  # The last record comes first, so that deletions are cheap.
        listed = self.all = [self._with_matches(one, journal) for one in records]
        self._counts = Counter((one.call.session, one.call.method, one.section.previous) for one in listed if not one.is_orphan)
        self._digests = Counter((one.call.session, one.call.method, one.call.digest) for one in listed)
        for record in sorted(listed, key=attrgetter("rank"), reverse=True):
            for key in _keys_of(record):
                self._by_trait.setdefault(key, []).append(record)

    def _with_matches(self, record: Record, journal: CallJournal) -> Record:
        """Put a record into the section to which its call has moved."""
        record.matches = record.matches or journal.matches.get(record.subject, ())
        for match in record.matches:
            if match.is_certain and match.after is not None:
                is_back = self.landmarks.positions.get(match.after, 0) > record.section.position
                record.section = (
                    self.landmarks.section_after(match.after, _MOVED_BACK if is_back else _MOVED_FORWARD) or record.section
                )
        return record

    def first(self, call: CallRecord, trait: Hashable) -> Record | None:
        """Return the first untaken record with this trait, wherever it lies."""
        records = self._by_trait.get((call.session, call.method, bool(call.name), trait))
        while records and records[-1].take is not None:
            records.pop()
        return records[-1] if records else None

    def untaken(self, call: CallRecord, trait: Hashable) -> Iterator[Record]:
        """Yield all that `first` would return in turn."""
        records = self._by_trait[call.session, call.method, bool(call.name), trait] if self.first(call, trait) else []
        return (one for one in reversed(records) if one.take is None)

    def next(self, seeker: Seeker, trait: Hashable) -> Record | None:
        """Return the first untaken record with this trait that is not behind."""
        if (record := self.first(seeker.call, trait)) is None or not self.is_behind(record, seeker):
            return record
        records = self._by_trait[seeker.call.session, seeker.call.method, bool(seeker.call.name), trait]
        for at in reversed(range(bisect_left(records, -seeker.passed.firm, key=lambda one: -one.section.position))):
            if records[at].take is not None:
                del records[at]
            elif not self.is_behind(records[at], seeker):
                return records[at]
        return None

    def here(self, seeker: Seeker, trait: Hashable) -> Record | None:
        """Return the first untaken record with this trait that is here."""
        record = self.next(seeker, trait)
        return None if record is None or self.is_ahead(record, seeker) else record

    def is_alone(self, record: Record) -> bool:
        """Return whether the record's section has no other of its actor and method."""
        return self._counts[record.call.session, record.call.method, record.section.previous] == 1

    def is_singular(self, record: Record) -> bool:
        """Return whether no other record has its arguments, so that those may identify its call."""
        return self._digests[record.call.session, record.call.method, record.call.digest] == 1

    def sole_holders(self, call: CallRecord) -> dict[bytes | str, Record]:
        """Return the call's `parts_of` that exactly one record has, with those records. They may raise a doubt, but no more."""
        found = {part: self._holders.get((call.session, call.method, part)) for part in parts_of(call)}
        return {part: one for part, one in found.items() if one is not None}

    def taker_of_own(self, call: CallRecord) -> Take | None:
        """Return a choice that has given the only record with one of the call's arguments to a call without that argument."""
        takes = ((part, one.take) for part, one in self.sole_holders(call).items())
        guessed = ((part, take) for part, take in takes if take is not None and take.fit in (Fit.PLACED, Fit.KEPT))
        return next((take for part, take in guessed if part not in parts_of(take.seeker.call)), None)

    @cached_property
    def _holders(self) -> dict[Hashable, Record | None]:
        holders: dict[Hashable, Record | None] = {}
        for record in self.all:
            for key in ((record.call.session, record.call.method, part) for part in parts_of(record.call)):
                holders[key] = None if key in holders else record
        return holders

    def is_behind(self, record: Record, seeker: Seeker) -> bool:
        """Return whether the record lies behind the call."""
        passed = seeker.passed.last if record.section.is_inserted else seeker.passed.firm
        return passed > record.section.position or seeker.floor > record.order

    def is_ahead(self, record: Record, seeker: Seeker) -> bool:
        """Return whether the record lies ahead of the call."""
        previous = record.section.previous
        if record.floor > seeker.any_floor:
            return True
        return previous > 0 and self.landmarks.repeated.get(previous, BEYOND) > seeker.clock

    def is_bypassed(self, record: Record, seeker: Seeker) -> bool:
        """Return whether the method has gone by the record's place. One that is merely behind may come in another order."""
        section, landmarks = record.section, self.landmarks
        if not self.is_behind(record, seeker):
            return False
        if seeker.floor > record.order or landmarks.has_wait_between(section.position, seeker.passed.firm):
            return True
        has_its_start = seeker.passed.subject == landmarks.subject_at(section.previous)
        return landmarks.repeated.get(section.following, BEYOND) <= seeker.clock and not has_its_start

    def describe(self, record: Record) -> str:
        """Name a record and its place, for an error."""
        return f"{label_of(record.call)} {place_after(self.landmarks.subject_at(record.section.previous))}"


def _keys_of(record: Record) -> list[Hashable]:
    """Return the record's traits, each for the calls with a name or for those without one."""
    call = record.call
    traits: set[Hashable] = {ORPHAN} if record.is_orphan else {ANY, (ANY, call.branch), ("section", record.section.previous)}
    for digest in record.digests:
        traits |= {(Fit.EQUAL, digest, call.branch), (Fit.EQUAL, digest)}
    for_named = {("name", call.name)} if call.name else traits
    for_unnamed = () if record.is_reserved else traits
    return [
        (call.session, call.method, has_name, one)
        for has_name, some in ((True, for_named), (False, for_unnamed))
        for one in some
    ]
