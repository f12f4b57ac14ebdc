"""Where a request stands in its method: between which recorded steps and waits. These are the *landmarks*. Rules:

1. Each recorded request has a *position*, by the journal's order when the attempt began. Two landmarks bound a *section*.
2. A branch *passes* a landmark when that request first ends. It also passes what its ended children have passed.
3. A request is *inserted* if it is new in a part of the method that the call had already left behind. Nothing shows on which
   side of an inserted landmark the former calls now stand, so it bounds only the sections of inserted records.
"""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Final, NamedTuple

from trilogue.durable.replay.journal import REQUESTED, CallJournal, JournalEntry, Subject
from trilogue.durable.replay.matching.waits import count_in, wait_named_by

BEYOND: Final = sys.maxsize
"""The position of what this attempt has appended, and the time of what has not happened."""
SPACING: Final = 4  # Between two requests lie the calls that have moved back, the sends, and the calls that have moved forward.
_new = tuple.__new__  # Much faster than a `NamedTuple`'s constructor, but it needs all fields.


class Inserted(IntEnum):
    """Which inserted landmarks a branch has passed since its last firm one."""

    NOTHING = 0
    STEPS = 1
    WAITS = 2


class Passed(NamedTuple):
    """The landmarks that a branch has passed."""

    clock: int  # The value of `Branches.clock` when it passed the last one.
    subject: Subject  # The last one.
    firm: int  # The position of the last one that is not inserted.
    last: int  # The position of the last one that has a position.
    inserted: Inserted


_NOTHING: Final = Inserted.NOTHING  # A global is faster to read than an enum's attribute.
AT_START: Final = Passed(0, "", 0, 0, _NOTHING)


def passed_new(subject: Subject, clock: int) -> Passed:
    """Return what a branch has passed, once a landmark has ended that this attempt has appended to the journal."""
    return _new(Passed, (clock, subject, BEYOND, BEYOND, _NOTHING))


class SendOrigin(NamedTuple):
    """Where a send was made."""

    branch: bytes
    passed: Passed
    clock: int


class Section(NamedTuple):
    """The surroundings of a record, as positions."""

    position: int
    previous: int  # Of the landmark before it, or 0.
    following: int  # Of the landmark after it, or `BEYOND` if the section is *open*.
    is_inserted: bool
    is_last: bool  # True if no later request could show that the replay is still on its former path.


ANYWHERE: Final = Section(BEYOND, 0, BEYOND, is_inserted=False, is_last=False)
"""The section of a record that has no position."""


class LandmarkList:
    """The positions of some landmarks, in their order."""

    def __init__(self) -> None:
        self.all: list[int] = []
        self.firm: list[int] = []  # Those that are not inserted.

    def add(self, position: int, *, is_inserted: bool) -> None:
        """Append a landmark."""
        self.all.append(position)
        if not is_inserted:
            self.firm.append(position)

    def section_at(self, position: int, *, is_inserted: bool) -> Section:
        """Return the section of a record with this position (rule 3)."""
        bounds = self.all if is_inserted else self.firm
        after = bisect_right(bounds, position)
        following = bounds[after] if after < len(bounds) else BEYOND
        return Section(position, _last_upto(bounds, position - 1), following, is_inserted, following == BEYOND)

    def among(self, passed: Passed) -> Passed:
        """Return what a branch has passed of these landmarks."""
        if passed.firm == BEYOND:
            return passed
        return passed._replace(firm=_last_upto(self.firm, passed.firm), last=_last_upto(self.all, passed.last))


def _last_upto(positions: list[int], upto: int) -> int:
    return positions[at - 1] if (at := bisect_right(positions, upto)) else 0


class Landmarks:
    """The recorded requests, and how far one attempt has repeated them. `line` is the journal in its order."""

    def __init__(self, journal: CallJournal, line: Iterable[JournalEntry], passed: Iterable[Subject] = ()) -> None:
        """`passed` has the steps that the attempt has already appended and passed."""
        self.positions: dict[Subject, int] = {}
        self.repeated: dict[int, int] = {}  # By position: the value of `Branches.clock` when the request was first made again.
        self.clock = 0  # The last of those values.
        self.is_order_lost = False  # True once the replay has gone on without a branch that may still make its request.
        self._journal = journal
        self._inserted: set[Subject] = set()
        self._subjects: list[Subject] = []
        self._bounds = LandmarkList()
        self._waits: list[int] = []
        self._passed = {*passed}
        self._reached = 0  # The furthest landmark that any branch has passed.
        ends: dict[bytes, int] = {}
        for entry in line:
            if entry.kind == REQUESTED:
                self._add(entry.subject, ends)
        self._ends = sorted(ends.values())  # Each branch's last request, until it is repeated.

    def _add(self, subject: Subject, ends: dict[bytes, int]) -> None:
        origin = self._journal.origin_of(subject)
        self._subjects.append(subject)
        position = self.positions[subject] = SPACING * len(self._subjects)
        if origin.is_inserted:
            self._inserted.add(subject)
        else:
            ends[origin.branch] = position
        if not isinstance(subject, int):
            self._bounds.add(position, is_inserted=origin.is_inserted)
            if isinstance(subject, bytes):
                self._waits.append(position)

    # ------------------------------------------------------------------ the attempt's progress

    def note_request(self, subject: Subject, clock: int) -> None:
        """Note that a branch makes a recorded request again."""
        self.repeated.setdefault(self.positions[subject], clock)
        self.clock = clock

    def note_inserted(self, subject: Subject) -> None:
        """Note a new request to which rule 3 applies."""
        self._inserted.add(subject)

    def passing(self, before: Passed, subject: Subject, clock: int) -> Passed:
        """Return what a branch has passed, now that its step or wait has ended (rule 2)."""
        position = self.positions.get(subject) if self.positions else None
        if subject in self._passed or (position is None and subject not in self._journal.requested):
            return before
        self._passed.add(subject)
        if position is not None:
            self._reached = max(self._reached, position)
        if subject in self._inserted:
            inserted = max(before.inserted, Inserted.WAITS if isinstance(subject, bytes) else Inserted.STEPS)
            return Passed(clock, subject, before.firm, position or before.last, inserted)
        return passed_new(subject, clock) if position is None else _new(Passed, (clock, subject, position, position, _NOTHING))

    def unrepeated_after(self, passed: Passed) -> Subject | None:
        """Return a recorded request that lies further on, and has not been made again. A new request is then inserted."""
        ends = self._ends
        while ends and ends[-1] in self.repeated:
            ends.pop()
        return self.subject_at(ends[-1]) if ends and ends[-1] > passed.firm else None

    def unrepeated_work_after(self, passed: Passed) -> list[Subject]:
        """Like `unrepeated_after`, but return all such steps and calls."""
        further = self._subjects[passed.firm // SPACING :] if self.unrepeated_after(passed) is not None else ()
        return [one for one in further if not isinstance(one, bytes) and self.positions[one] not in self.repeated]

    @property
    def is_replayed(self) -> bool:
        """Whether the attempt has repeated the journal's last request, and has waited for each branch on the way."""
        return not self.is_order_lost and SPACING * len(self._subjects) in self.repeated

    def has_left(self, section: Section) -> bool:
        """Return whether the attempt has come to the end of the section, or of the journal."""
        end = min(section.following, SPACING * len(self._subjects))
        return end <= section.position or end in self.repeated or end <= self._reached

    # ------------------------------------------------------------------ positions

    def section_at(self, position: int, *, is_inserted: bool) -> Section:
        """Return the section of a call with this position."""
        section = self._bounds.section_at(position, is_inserted=is_inserted)
        return section._replace(is_last=position >= SPACING * len(self._subjects))

    def bounds_without(self, is_ignored: Callable[[Subject], bool]) -> LandmarkList:
        """Return the landmarks without some of them."""
        bounds = LandmarkList()
        for position in self._bounds.all:
            if not is_ignored(subject := self.subject_at(position)):
                bounds.add(position, is_inserted=subject in self._inserted)
        return bounds

    def section_of(self, subject: Subject) -> Section:
        """Return the section of a recorded request. One without a place was inserted at the start."""
        return self.section_at(self.positions.get(subject, 1), is_inserted=subject in self._inserted)

    def section_after(self, landmark: Subject, offset: int) -> Section | None:
        """Return the section that follows a landmark, or the start for "". A negative `offset` counts from its end."""
        if (start := self.positions.get(landmark) if landmark else 0) is None:
            return None
        section = self.section_at(start + 1, is_inserted=landmark in self._inserted)
        return section._replace(position=(start if offset > 0 else section.following) + offset)

    def has_wait_between(self, first: int, second: int) -> bool:
        """Return whether a recorded wait lies between two positions, or at the later one."""
        return bisect_right(self._waits, first) != bisect_right(self._waits, second)

    def subject_at(self, position: int) -> Subject:
        """Return the recorded request with this position, or "" for the start."""
        return self._subjects[position // SPACING - 1] if position else ""


def place_after(landmark: Subject) -> str:
    """Describe the section that follows a landmark, for an error."""
    if isinstance(landmark, bytes):
        is_sleep, name = wait_named_by(landmark)
        number = f" (number {count})" if (count := count_in(landmark)) > 1 else ""
        return f"after the {'sleep' if is_sleep else 'wait for signal'} {name!r}{number}"
    return f"after step {landmark!r}" if landmark else "before the first step or wait"
