"""Chooses the record of a call, among those of the same method of the same actor. Each is taken once. Rules:

1. A call at once takes the record with its name, or else its own branch's first that is here and has equal arguments. If no
   record has equal arguments, those that differ only in times and UUIDs count as equal.
2. Any other call decides when the other branches have taken their records, or cannot proceed without it. It takes the first of:
   a. a record with equal arguments that is here, because pools move work between branches;
   b. a record with equal arguments that another call has wrongly taken, which ``review`` then corrects;
   c. a record with equal arguments in another section, because the steps around a call may move;
   d. the next record that is here, because any argument may change;
   e. the next record in another section, because a landmark may be gone.
   Otherwise the call is new. The choices d and e are not made for a call whose own record is void.
3. The choices c to e only let the replay look further. ``review`` decides whether new work may rely on them.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from itertools import islice
from typing import Final

from trilogue.durable.replay.journal import CallJournal, CallRecord, Subject
from trilogue.durable.replay.matching.findings import MatchFindings
from trilogue.durable.replay.matching.landmarks import Inserted, Landmarks
from trilogue.durable.replay.matching.records import ANY, ORPHAN, Fit, Record, Records, Seeker, Take
from trilogue.durable.replay.matching.review import Review

COMPARED_TAKES_MAX: Final = 16  # Rule 2b looks at this many of the latest takes of records with the call's arguments.


class Matcher:
    """Matches one kind of request in one attempt."""

    def __init__(self, records: Iterable[Record], journal: CallJournal, landmarks: Landmarks, findings: MatchFindings) -> None:
        self.records = Records(records, journal, landmarks)
        self.review = Review(self.records, findings)
        self._findings = findings
        self._contestable: dict[Hashable, list[Take]] = {}  # The takes that rule 2b can undo, by their records' traits.
        self._taken_upto: dict[Hashable, tuple[int, int]] = {}  # The last of its own records that each branch has taken.
        self._strays: set[bytes | None] = set()  # Branches that have taken a sibling's record, so that their ids mislead.

    def at_once(self, seeker: Seeker) -> Record | None:
        """Take the call's record by rule 1."""
        records, call = self.records, seeker.call
        if call.name and (named := records.first(call, ("name", call.name))) is not None:
            return self._take(Take(seeker, named, Fit.EQUAL))
        if (equal := records.here(seeker, (Fit.EQUAL, call.digest, call.shape, call.branch))) is not None:
            return None if self._would_displace(seeker, equal) else self._take_here(seeker, equal, Fit.EQUAL)
        if records.next(seeker, (Fit.EQUAL, call.digest)) or _keyed(call, (Fit.EQUAL, call.digest)) in self._contestable:
            return None
        return self._take_here(seeker, records.here(seeker, (Fit.ALIKE, call.shape, call.branch)), Fit.ALIKE)

    def at_last(self, seeker: Seeker, is_on_its_way: Callable[[Subject], bool]) -> Record | None:
        """Take the call's record by rule 2, or return None for a new call.

        `is_on_its_way` says whether the branch that has made a record may yet come for it.
        """
        records, call = self.records, seeker.call
        if (equal := records.here(seeker, (Fit.EQUAL, call.digest))) is not None and self._would_displace(seeker, equal):
            return self._by_place(seeker, is_on_its_way)
        if call.name and (named := self._take_back(seeker, ("name", call.name))) is not None:
            return named
        for trait, fit in (((Fit.EQUAL, call.digest), Fit.EQUAL), ((Fit.ALIKE, call.shape), Fit.ALIKE)):
            here = records.here(seeker, trait)
            if here is not None and fit is Fit.ALIKE and is_on_its_way(here.subject):
                break
            record = self._take_here(seeker, here, fit) or self._take_back(seeker, trait) or self._moved(seeker, trait)
            if record is None and not call.name:  # A deploy may have removed the call's name.
                record = self._take_here(seeker, records.first(call, ("named", call.shape)), Fit.ALIKE)
            if record is not None:
                return record
        return None if seeker.is_named or seeker.has_void else self._by_place(seeker, is_on_its_way)

    def by_arguments(self, seeker: Seeker) -> Record | None:
        """Take a record only if it is here, and has the call's arguments."""
        for trait in ((Fit.EQUAL, seeker.call.digest), (Fit.ALIKE, seeker.call.shape), ("named", seeker.call.shape)):
            if record := self._take_here(seeker, self.records.here(seeker, trait), Fit.ALIKE):
                return record
        return None

    def _would_displace(self, seeker: Seeker, equal: Record) -> bool:
        """Return whether a record precedes `equal` that an earlier release has matched without noting the arguments."""
        first = self.records.here(seeker, (ANY, seeker.call.branch))
        return first is not None and first is not equal and first.was_placed and not first.matches

    def _take_here(self, seeker: Seeker, record: Record | None, fit: Fit) -> Record | None:
        if record is None:
            return None
        recorded, call = record.call, seeker.call
        if (recorded.digest != call.digest) if fit is Fit.EQUAL else (recorded.shape != call.shape):
            fit = Fit.KEPT
        return self._take(Take(seeker, record, fit))

    def _take_back(self, seeker: Seeker, trait: Hashable) -> Record | None:
        """Apply rule 2b."""
        records = self.records
        for take in islice(reversed(self._contestable.get(_keyed(seeker.call, trait), ())), COMPARED_TAKES_MAX):
            record, taker = take.record, take.seeker.call
            if record.take is not take or (records.is_bypassed(record, seeker) and not seeker.is_unique):
                continue
            if take.fit is Fit.MOVED:
                is_better = not records.is_behind(record, seeker) and not records.is_ahead(record, seeker)
            elif trait == (Fit.ALIKE, seeker.call.shape):
                is_better = taker.shape != seeker.call.shape
            else:
                is_better = taker.digest != seeker.call.digest or taker.name != seeker.call.name
            if is_better:
                self.review.undo(take, seeker)
                record.take = Take(seeker, record, Fit.EQUAL)
                record.is_contested = True
                return record
        return None

    def _moved(self, seeker: Seeker, trait: Hashable) -> Record | None:
        """Apply rule 2c."""
        records = self.records
        record = records.first(seeker.call, trait)
        if record is not None and not seeker.is_unique and not self.review.may_move_back(seeker, record):
            record = records.next(seeker, trait)
        rival = None if seeker.is_unique else records.here(seeker, (ANY, seeker.call.branch)) or records.here(seeker, ANY)
        if record is None:
            return None
        prefers_place = record.floor > seeker.any_floor or self._findings.prefers_places(seeker.call)
        if prefers_place and rival is not None and not self._findings.is_barred(rival, Fit.PLACED):
            self.review.warn_of_shift(seeker, record)
            return None
        if not records.is_behind(record, seeker) and not records.is_ahead(record, seeker):
            return None  # It is barred.
        return self._take(Take(seeker, record, Fit.MOVED, is_across=True, rival=rival))

    def _by_place(self, seeker: Seeker, is_on_its_way: Callable[[Subject], bool]) -> Record | None:
        """Apply the rules 2d and 2e."""
        records, call = self.records, seeker.call
        traits = [(ANY, branch) for branch in (call.branch, *seeker.lineage, None)] + ([] if seeker.is_retry else [ANY, ORPHAN])
        firsts = (one for trait in traits for one in (records.first(call, trait), records.next(seeker, trait)))
        reachable = (one for one in firsts if one is not None and not records.is_bypassed(one, seeker))
        found = [one for one in reachable if one.call.branch is None or not is_on_its_way(one.subject)]
        if not found:
            return None
        record = min(found, key=lambda one: (records.is_ahead(one, seeker), records.is_behind(one, seeker)))
        take = Take(seeker, record, Fit.PLACED)
        is_past_insertion = bool(seeker.passed.inserted) and not record.section.is_inserted
        take.is_across = is_past_insertion or records.is_ahead(record, seeker) or records.is_behind(record, seeker)
        if record.call.branch in (call.branch, *seeker.lineage, None):
            keys = (_keyed(call, (branch, record.section.previous)) for branch in (call.branch, *seeker.lineage))
            take.is_out_of_turn = call.branch in self._strays or any(
                self._taken_upto.get(key, (0, 0)) > record.rank for key in keys
            )
        else:  # The branches have changed, so nothing shows the order of several records.
            take.is_out_of_turn = not records.is_alone(record)
        take.is_out_of_turn |= is_past_insertion and seeker.passed.inserted is Inserted.WAITS
        take.is_out_of_turn |= record.is_orphan or (seeker.any_floor > record.order and not seeker.is_due)
        return self._take(take)

    def _take(self, take: Take) -> Record | None:
        """Return the record, unless an earlier look has shown that it belongs to another call."""
        record, call = take.record, take.seeker.call
        if take.fit is not Fit.EQUAL:
            if self._findings.is_barred(record, take.fit):
                return None
            traits: set[Hashable] = {("name", record.call.name)}
            for digest, shape in record.arguments:
                traits |= {(Fit.EQUAL, digest), (Fit.ALIKE, shape)}
            for trait in traits:
                self._contestable.setdefault(_keyed(call, trait), []).append(take)
        record.take = take
        self.review.add(take)
        if record.call.branch is not None and call.branch and not call.branch.startswith(record.call.branch):
            self._strays.add(call.branch)
        if record.call.branch == call.branch:
            key = _keyed(call, (call.branch, record.section.previous))
            self._taken_upto[key] = max(self._taken_upto.get(key, (0, 0)), record.rank)
        return record


def _keyed(call: CallRecord, trait: Hashable) -> Hashable:
    return call.session, call.method, trait
