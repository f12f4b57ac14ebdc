"""Finds the records of the one-way sends that have left before an awaited call. The ``matcher``'s rules apply, and these:

1. Sends are matched when they would leave, so each is judged by what its branch had passed when it made the send.
2. The awaited calls to the same actor separate sends as landmarks do. A send is due if one that has a record follows it.
3. A send takes the record of an awaited call only if it has that call's arguments. The reverse is a doubt, because a one-way
   call has no outcome.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from typing import Final

from trilogue.durable.replay.journal import CallJournal, CallRecord, JournalEntry, Kind
from trilogue.durable.replay.matching.findings import MatchFindings
from trilogue.durable.replay.matching.landmarks import ANYWHERE, Landmarks, SendOrigin
from trilogue.durable.replay.matching.matcher import Matcher
from trilogue.durable.replay.matching.records import ANY, Fit, Record, Seeker
from trilogue.durable.replay.matching.review import Occasion

_SEND_OFFSET: Final = 2  # For `Landmarks.section_after`.


class CallMatchers:
    """The matchers of one attempt's awaited calls, and of its sends to each actor."""

    def __init__(self, journal: CallJournal, landmarks: Landmarks, findings: MatchFindings) -> None:
        self._findings = findings
        awaited, self._left = list[Record](), dict[str, list[Record]]()
        for record in _records_in(journal, landmarks):
            is_awaited = isinstance(record.subject, int)
            (awaited if is_awaited else self._left.setdefault(record.call.session, [])).append(record)
        self.awaited = Matcher(awaited, journal, landmarks, findings)
        self._sends = {session: Matcher(some, journal, landmarks, findings) for session, some in self._left.items()}
        self._floors: dict[tuple[str, bytes | None], list[tuple[int, int]]] = {}  # (clock, order), by actor and branch or None.
        self._due_before: dict[str, int] = {}
        self._failed: dict[tuple[str, str], set[bytes | None]] = {}  # The branches of the calls that are made again.
        continued = {one.value for one in journal.entries if one.kind == Kind.CONTINUES}
        for index, call in enumerate(journal.calls):
            if journal.is_void(index):
                self._failed.setdefault((call.session, call.method), set()).update([call.branch] * (index not in continued))

    def may_replace_failed(self, call: CallRecord) -> tuple[bool, bool]:
        """Return whether such a call has failed in an earlier attempt, and whether its branch has yet to make one again."""
        branches = self._failed.get((call.session, call.method))
        return branches is not None, call.branch in (branches or ())

    @property
    def untaken_sends(self) -> Counter[str]:
        """How many sends to each actor have left in earlier attempts, and have not been matched yet."""
        return Counter(session for session, records in self._left.items() for one in records if one.take is None)

    def note_awaited(self, record: Record, origin: SendOrigin) -> None:
        """Note that an awaited call has taken a record (rule 2)."""
        if (session := record.call.session) in self._sends:
            for branch in (origin.branch, None):
                order = max(record.order, self._floor_of(session, branch, origin.clock))
                insort(self._floors.setdefault((session, branch), []), (origin.clock, order))
            self._due_before[session] = max(self._due_before.get(session, 0), origin.clock)

    def has_left(self, call: CallRecord, origin: SendOrigin) -> bool:
        """Take the record of a send, and return whether it has one. Raises a doubt."""
        floor, any_floor = (self._floor_of(call.session, branch, origin.clock) for branch in (origin.branch, None))
        is_due = origin.clock < self._due_before.get(call.session, 0)
        seeker = Seeker(call, origin.passed, is_due, clock=origin.clock, floor=floor, any_floor=any_floor, is_one_way=True)
        matcher = self._sends.get(call.session)
        if matcher is not None and (matcher.at_once(seeker) or matcher.at_last(seeker, lambda _: False)):
            return True
        if self.awaited.by_arguments(seeker):
            return True
        if (awaited := self.awaited.records.here(seeker, ANY)) is not None:
            text = f"{seeker} is one-way, and may be new or may be {self.awaited.records.describe(awaited)}"
            self._findings.doubt(awaited, text)
        if matcher is not None:
            matcher.review.check_new(seeker)
        return False

    def _floor_of(self, session: str, branch: bytes | None, clock: int) -> int:
        floors = self._floors.get((session, branch), [])
        _, order = floors[at - 1] if (at := bisect_left(floors, (clock, 0))) else (0, -1)
        return order

    def check_awaited(self, seeker: Seeker) -> None:
        """Apply rule 3 to a new awaited call. The sends before it must have been matched."""
        if (matcher := self._sends.get(seeker.call.session)) is not None:
            records = matcher.records
            if left := records.first(seeker.call, (Fit.EQUAL, seeker.call.digest)) or records.here(seeker, ANY):
                self._findings.doubt(
                    left, f"{seeker} may be {records.describe(left)}, which has left one-way and has no result"
                )

    def conclude(self, session: str, occasion: Occasion) -> list[JournalEntry]:
        """See `Review.conclude`. All the sends to this actor so far must have been matched."""
        return self._sends[session].review.conclude(occasion) if session in self._sends else []

    @property
    def sessions(self) -> list[str]:
        """The actors to which sends have left."""
        return [*self._sends]


def _records_in(journal: CallJournal, landmarks: Landmarks) -> list[Record]:
    """Return the records of the calls and the sends."""
    records, calls, sends = list[Record](), enumerate(journal.calls), enumerate(journal.left)
    floors: dict[tuple[str, bytes | None], int] = {}
    unplaced: dict[str, list[Record]] = {}  # A send that is stored without a place precedes the next call.
    for order, kind in enumerate(one.kind for one in journal.entries if one.kind in (Kind.CALLED, Kind.LEFT)):
        index, call = next(calls if kind == Kind.CALLED else sends)
        if kind == Kind.LEFT:
            section = None if call.after is None else landmarks.section_after(call.after, _SEND_OFFSET)
            floor = -1 if call.branch is None else floors.get((call.session, call.branch), -1)  # Some noted no order either.
            records.append(Record(b"send %d" % index, call, section or ANYWHERE, order, floor=floor, next_call=order - index))
            if section is None:
                unplaced.setdefault(call.session, []).append(records[-1])
        elif not journal.is_void(index):
            was_placed = journal.get(Kind.GUESSED, index) is not None and journal.get(Kind.PINNED, index) is None
            records.append(Record(index, call, section := landmarks.section_of(index), order, was_placed))
            floors[call.session, call.branch] = order
            for send in unplaced.pop(call.session, ()):
                send.section = section._replace(position=section.previous + _SEND_OFFSET, previous=0, is_last=False)
    return records
