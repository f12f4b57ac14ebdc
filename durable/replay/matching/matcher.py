"""Chooses the record of a call, among those of the same method of the same actor. Each is taken once. Rules:

1. A call at once takes the record with its name, or else its own branch's first that is here and has equal arguments.
2. Any other call decides when the other branches have taken their records, or cannot proceed without it. It takes the first of:
   a. a record with equal arguments that is here, because pools move work between branches;
   b. a record with equal arguments that another call has wrongly taken, which ``review`` then corrects;
   c. a record with equal arguments in another section, because the steps around a call may move;
   d. the next record that is here, because any argument may change;
   e. the next record in another section, because a landmark may be gone.
   Otherwise the call is new. The choices d and e are not made for a call whose own record is void. Once a method's arguments
   have changed, its further calls do not wait before they make choice d in their own branch, because waiting is slow.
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
        for record in (records := [*records]):
            record.is_reserved = bool(record.call.name) and findings.has_barred(record)
        self.records = Records(records, journal, landmarks)
        self.review = Review(self.records, findings)
        self._findings = findings
        self._contestable: dict[Hashable, list[Take]] = {}  # The takes that rule 2b can undo, by their records' traits.
        self._taken_upto: dict[Hashable, tuple[int, int]] = {}  # The last of its own records that each branch has taken.
        self._strays: set[bytes | None] = set()  # Branches that have taken a sibling's record, so that their ids mislead.
        self._changed: set[str] = set()  # The methods whose calls have taken their own branches' records with other arguments.

    def at_once(self, seeker: Seeker) -> Record | None:
        """Take the call's record by rule 1."""
        records, call = self.records, seeker.call
        if call.name and (named := records.first(call, ("name", call.name))) is not None:
            return self._take(Take(seeker, named, Fit.EQUAL))
        if (equal := records.here(seeker, (Fit.EQUAL, call.digest, call.branch))) is not None:
            return None if self._would_displace(seeker, equal) else self._take_equal(seeker, equal)
        own = self.own_place(seeker) if call.method in self._changed else None
        return None if own is None else self._take_placed(seeker, own)

    def own_place(self, seeker: Seeker) -> Record | None:
        """Return the next record of the call's branch that is here, unless a record has the call's name or arguments."""
        records, call = self.records, seeker.call
        is_contesting = any(
            _keyed(call, one) in self._contestable for one in ((Fit.EQUAL, call.digest), ("name", call.name or None))
        )
        if seeker.is_named or seeker.has_void or is_contesting or records.first(call, (Fit.EQUAL, call.digest)):
            return None
        own = records.here(seeker, (ANY, call.branch))
        return None if own is None or self._findings.has_barred(own) else own

    def at_last(self, seeker: Seeker, is_on_its_way: Callable[[Subject], bool]) -> Record | None:
        """Take the call's record by rule 2, or return None for a new call.

        `is_on_its_way` says whether the branch that has made a record may yet come for it.
        """
        call, trait = seeker.call, (Fit.EQUAL, seeker.call.digest)
        if (equal := self.records.here(seeker, trait)) is not None and self._would_displace(seeker, equal):
            return self._by_place(seeker, is_on_its_way)
        if call.name and (named := self._take_back(seeker, ("name", call.name))) is not None:
            return named
        record = self._take_equal(seeker, equal) or self._take_back(seeker, trait) or self._moved(seeker, trait)
        return record if record or seeker.is_named or seeker.has_void else self._by_place(seeker, is_on_its_way)

    def by_arguments(self, seeker: Seeker) -> Record | None:
        """Take a record only if it is here, and has the call's arguments."""
        return self._take_equal(seeker, self.records.here(seeker, (Fit.EQUAL, seeker.call.digest)))

    def _would_displace(self, seeker: Seeker, equal: Record) -> bool:
        """Return whether a record precedes `equal` that was matched without a note of the arguments."""
        first = self.records.here(seeker, (ANY, seeker.call.branch))
        return first is not None and first is not equal and first.was_placed and not first.matches

    def _take_equal(self, seeker: Seeker, record: Record | None) -> Record | None:
        if record is None:
            return None
        is_sent_instead = seeker.is_one_way and isinstance(record.subject, int)
        is_same = record.call.digest == seeker.call.digest and not (record.call.name or is_sent_instead)
        return self._take(Take(seeker, record, Fit.EQUAL if is_same else Fit.KEPT))

    def _take_back(self, seeker: Seeker, trait: Hashable) -> Record | None:
        """Apply rule 2b."""
        records = self.records
        for take in islice(reversed(self._contestable.get(_keyed(seeker.call, trait), ())), COMPARED_TAKES_MAX):
            record, taker = take.record, take.seeker.call
            if record.take is not take or (records.is_bypassed(record, seeker) and not seeker.is_unique):
                continue
            if take.fit is Fit.MOVED:
                is_better = not records.is_behind(record, seeker) and not records.is_ahead(record, seeker)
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
        if record.call.branch == call.branch:
            self._changed.add(call.method)
        return self._take_placed(seeker, record)

    def _take_placed(self, seeker: Seeker, record: Record) -> Record | None:
        records, call, take = self.records, seeker.call, Take(seeker, record, Fit.PLACED)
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
            for trait in {("name", record.call.name), *((Fit.EQUAL, digest) for digest in record.digests)}:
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
