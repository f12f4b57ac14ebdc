"""Names the steps through which one attempt uses the handles of calls.

A *use* is a signal, a stop or a question. It finds its recorded step as an awaited call finds its record (``matcher``), among
the uses with the same verb for the same call. A signal's value is its argument, and its key is its name. The steps of other
uses are no landmarks for that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.journal import REQUESTED, CallRecord, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching.call_records import call_record
from trilogue.durable.replay.matching.matcher import Matcher
from trilogue.durable.replay.matching.records import Record, Seeker
from trilogue.durable.replay.matching.review import Occasion


class HandleUses:
    """The recorded uses, and the names of the new ones."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        journal = attempt.journal
        used = {one.subject: one.value for one in journal.entries if one.kind == Kind.USED}
        self._bounds = attempt.landmarks.bounds_without(used.__contains__)
        records = [self._record_of(name, value) for name, value in used.items() if journal.get(REQUESTED, name)]
        self._recorded = {one.subject for one in records}
        self._counts = Counter[str]()
        self._matcher = Matcher(records, journal, attempt.landmarks, attempt.own_findings()) if records else None
        if self._matcher is not None:
            attempt.reviews.append(self._matcher.review)

    def _record_of(self, name: Subject, stored: Sequence[Any]) -> Record:
        position, origin = self._attempt.landmarks.positions.get(name, 1), self._attempt.journal.origin_of(name)
        call = CallRecord(*stored[: len(CallRecord._fields)])
        return Record(name, call, self._bounds.section_at(position, is_inserted=origin.is_inserted))

    async def step_for(self, what: str, value: bytes | None = None, key: str | None = None) -> str:
        """Return the name of the step for a use. `what` describes its verb and its call. Raises `CannotContinue`."""
        attempt, branch = self._attempt, self._attempt.branches.current()
        call = call_record("", what, {} if value is None else {"value": value}, branch.id, key or "")
        call = call._replace(preview=f"`{what}` with {call.preview}" if call.preview else f"`{what}`")
        if (matcher := self._matcher) is not None:
            seeker = Seeker(call, self._bounds.among(branch.passed))
            if (record := matcher.at_once(seeker)) is None:
                with attempt.request() as request:
                    await attempt.defer(request)
                    record = attempt.match_at_last(branch, matcher, seeker)
            if record is not None:
                if record.is_contested:
                    attempt.review(Occasion.WORK)  # Two uses must not share a step, so the restart is due at once.
                return str(record.subject)
        while (name := self._numbered(what)) in self._recorded:
            pass
        attempt.recorder.add(JournalEntry(Kind.USED, name, 0, call))
        return name

    def _numbered(self, what: str) -> str:
        self._counts[what] += 1
        return what if self._counts[what] == 1 else f"{what} (number {self._counts[what]})"
