"""Decides whether new work may rely on the records that the ``matcher`` has chosen. Rules:

1. If a record has gone to the wrong call, the attempt starts again, and *bars* that choice. It first looks on as far as it can
   without new work, so that one restart corrects many choices. If new work has relied on its outcome, that is a *doubt*.
2. A call that has moved must leave no record in its own section. Otherwise the restart lets each call stay in its section.
   But if its equal record precedes that one, this is a doubt.
3. A record can go to a call with other arguments only if their section has the same number of such calls as before, in the same
   order. An argument that only this record has must not have gone to another call. If they are not in the same section, the
   landmark between them must be gone, and the replay must have come to the next one. Anything else is a doubt.
4. A new call is a doubt too if it may be one whose record is left over, or has gone to another call. With other arguments,
   and beyond the journal's end, it is simply the next call.
5. The journal gets each choice that has needed these rules, so that later attempts repeat it. It also notes each record
   that a replay has gone by. Only a call with the same arguments can take such an *orphan*.
6. Nothing shows whether the call that follows the journal's last record has changed, or has taken a removed call's place. It
   counts as changed, because arguments may vary between attempts. That gives a warning.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from enum import Enum, auto
from typing import Final

from trilogue.durable.replay.journal import NO_CALL, CallRecord, JournalEntry, Kind, Match
from trilogue.durable.replay.matching.call_records import label_of, parts_of
from trilogue.durable.replay.matching.findings import REMEDY, MatchFindings
from trilogue.durable.replay.matching.landmarks import BEYOND, Inserted
from trilogue.durable.replay.matching.records import ANY, ORPHAN, Fit, Record, Records, Seeker, Take

MATCHES_MAX: Final = 6  # For one record. Arguments may differ in every attempt.


class Occasion(Enum):
    """What the attempt is about to do."""

    WORK = auto()
    WAIT = auto()  # A new one, which may take months.
    RETURN = auto()
    RETRY = auto()
    FAILURE = auto()  # The last one, which may be due to a wrong outcome.


class Review:
    """Follows the choices of one `Matcher`."""

    def __init__(self, records: Records, findings: MatchFindings) -> None:
        self._records = records
        self._landmarks = records.landmarks
        self._findings = findings
        self._pending: dict[Take, None] = {}  # Those that are not certain yet.
        self._undone: list[Take] = []
        self._has_noted_orphans = False
        self._moved_back: set[tuple[str, str]] = set()
        self._has_taken: set[tuple[str, str]] = set()
        self._last_placed: dict[tuple[str, str], Take] = {}
        self._claimed: dict[Record, set[bytes | str]] = {}  # Its arguments that calls with other records have passed.

    def add(self, take: Take) -> None:
        """Note a choice."""
        call, record = take.seeker.call, take.record
        if take.fit is Fit.MOVED or record.section.is_inserted or any(one.after is not None for one in record.matches):
            self._findings.shuffled.setdefault(call.method, set()).add(call.session)
        self._has_taken.add((call.session, call.method))
        if take.fit is Fit.MOVED and self._records.is_bypassed(record, take.seeker) and self._records.is_singular(record):
            self._moved_back.add((call.session, call.method))
        if take.fit is Fit.EQUAL and not record.is_orphan:
            return
        self._pending[take] = None
        take.clock = min(take.seeker.clock, self._landmarks.clock)
        take.is_relied_on = take.fit in (Fit.KEPT, Fit.PLACED) and any(one.digest == call.digest for one in record.matches)
        if take.fit is Fit.MOVED and (placed := self._placed_beside(take.seeker)) is not None:  # Its section has gained a call.
            placed.is_out_of_turn |= self._landmarks.has_wait_between(placed.record.section.position, record.section.position)
        if take.fit is Fit.PLACED:
            self._last_placed[call.session, call.method] = take
            take.is_out_of_turn |= self._is_displaced(call, record)

    def undo(self, take: Take, owner: Seeker) -> None:
        """Note that the record belongs to `owner` (rule 1)."""
        has_misled = take.is_relied_on and not take.seeker.is_one_way
        doubt = f"{take.seeker} was not made, and got the outcome of {owner}" if has_misled else ""
        for fit in {take.fit, Fit.PLACED}:
            self._findings.bar((take.record.subject, fit), doubt if fit is take.fit else "")
        self._pending.pop(take, None)
        self._undone.append(take)

    def may_move_back(self, seeker: Seeker, record: Record) -> bool:
        """Return whether a call is the one with equal arguments that has left this record, and not a later one."""
        has_moved_back = (seeker.call.session, seeker.call.method) in self._moved_back  # As after an added wait.
        is_reordered = has_moved_back or self._landmarks.is_order_lost or self._is_shuffled(seeker, record)
        return seeker.is_due or is_reordered or not self._records.is_bypassed(record, seeker)

    def _is_shuffled(self, seeker: Seeker, record: Record) -> bool:
        """Return whether the method visits its actors in another order than before, as in a loop over a set."""
        actors = self._findings.shuffled.get(seeker.call.method, ())
        return record.section.is_inserted or any(one != seeker.call.session for one in actors)

    def _is_displaced(self, call: CallRecord, record: Record) -> bool:
        """Return whether a record goes to one call although only another shares an argument with it (rule 3)."""
        for part, holder in self._records.sole_holders(call).items():
            if holder.call.digest != call.digest:
                self._claimed.setdefault(holder, set()).add(part)
        return not self._claimed.pop(record, set()) <= parts_of(call) or self._records.taker_of_own(call) is not None

    def _placed_beside(self, seeker: Seeker) -> Take | None:
        """Return the last uncertain choice of a record with other arguments, if that is in the call's section."""
        take = self._last_placed.get((seeker.call.session, seeker.call.method))
        return None if take is None or take not in self._pending or self._records.is_behind(take.record, seeker) else take

    def check_new(self, seeker: Seeker) -> None:
        """Apply rule 4 to a call that has found no record."""
        records, call, findings = self._records, seeker.call, self._findings
        if seeker.is_retry or seeker.is_named or seeker.has_void:
            return
        self._bar_moves()
        if seeker.is_due and (placed := self._placed_beside(seeker)) is not None:
            findings.doubt(
                placed.record, f"the record of {records.describe(placed.record)} may belong to {placed.seeker}, or to {seeker}"
            )
        if (other := records.taker_of_own(call)) is not None:
            findings.doubt(
                other.record, f"{seeker} may be new, or may be {records.describe(other.record)}, which was already made"
            )
        left = records.first(call, (Fit.EQUAL, call.digest))
        if left is None or not records.is_behind(left, seeker):
            left = self._left_with_other_arguments(seeker)
        if left is not None and records.is_bypassed(left, seeker):
            findings.doubt(left, f"{seeker} may be new, or may be {records.describe(left)}, which was already made")
        left = records.first(call, ANY) or records.first(call, ORPHAN)
        if left is not None and records.is_bypassed(left, seeker) and (call.session, call.method) not in self._has_taken:
            text = f"{seeker} counts as new, although the method no longer makes {records.describe(left)}"
            findings.warn(f"left over {call.method}", f"{text}: if that call has moved, it takes effect twice, so {REMEDY}")
        if seeker.is_due:
            findings.shuffled.setdefault(call.method, set()).add(call.session)

    def _left_with_other_arguments(self, seeker: Seeker) -> Record | None:
        """Return an untaken record whose call may have moved here. Further on in the method, the call is simply the next."""
        if (left := self._records.first(seeker.call, ANY)) is None or left.section.is_inserted:  # As after a rollback.
            return None
        is_first_visit = (seeker.call.session, seeker.call.method) not in self._has_taken
        return left if seeker.is_due or (is_first_visit and self._is_shuffled(seeker, left)) else None

    def conclude(self, occasion: Occasion) -> list[JournalEntry]:
        """Check the choices, and return the entries that record them (rule 5). Raises a doubt, also to restart the attempt."""
        findings = self._findings
        self._bar_moves()
        for seeker, record in self._rivals_of_undone(occasion):
            findings.must_restart &= findings.is_waived(record)
            findings.doubt(record, f"{seeker} may be new, or may be {self._records.describe(record)}")
        if findings.must_restart or self._undone:
            raise findings.refusal(f"a record has gone to the wrong call: {REMEDY}")
        entries = []
        for take in [*self._pending]:
            is_certain = self._is_certain(take, occasion)
            if occasion in (Occasion.WORK, Occasion.WAIT):
                entries += self._recorded(take, is_certain)
                take.is_relied_on = True
            if is_certain and take.fit is Fit.PLACED and take.record.section.is_last and not take.record.matches[:-1]:
                self._warn_of_last(take)
            if is_certain:
                del self._pending[take]
        if occasion in (Occasion.WORK, Occasion.WAIT) and not self._has_noted_orphans and self._landmarks.is_replayed:
            self._has_noted_orphans = True
            entries += self._new_orphans()
        return entries

    def warn_of_shift(self, seeker: Seeker, equal: Record) -> None:
        """Report that a call stays in its section, although a record further on has its arguments (rule 2)."""
        if self._records.is_singular(equal) and equal.call.digest == seeker.call.digest:
            text = f"{seeker} counts as the call that was made there, and not as {self._records.describe(equal)}"
            advice = f"if an earlier call was removed, a later one is skipped, so {REMEDY}"
            self._findings.warn(f"shifted {seeker.call.method}", f"{text}: {advice}")

    def _warn_of_last(self, take: Take) -> None:
        """Apply rule 6."""
        text = f"{take.seeker} counts as made, because it stands in the place of {label_of(take.record.call)}"
        advice = "if it is another call, make it by hand, and give such calls or runs names"
        self._findings.warn(f"placed {take.seeker.call.method}", f"{text}, which had other arguments: {advice}")

    def _new_orphans(self) -> list[JournalEntry]:
        untaken = [one for one in self._records.all if one.take is None and not one.is_orphan]
        gone_by = [one for one in untaken if one.section.following in self._landmarks.repeated]
        return [JournalEntry(Kind.MATCHED, one.subject, 0, NO_CALL) for one in gone_by if len(one.matches) < MATCHES_MAX - 1]

    def _bar_moves(self) -> None:
        """Apply rule 2. Among steps alone, the rival's call may still come, because steps can move with their calls."""
        landmarks = self._landmarks
        for take in self._pending:
            if (rival := take.rival) is not None and rival.take is None:
                section, call = take.record.section, take.seeker.call
                is_across_wait = landmarks.has_wait_between(rival.section.position, section.position)
                if rival.section.following in landmarks.repeated or (is_across_wait and not landmarks.has_left(section)):
                    if rival.rank > take.record.rank:  # By their places, the calls would leave the earlier record over.
                        describe = self._records.describe
                        self._findings.doubt(rival, f"{take.seeker} may be {describe(take.record)}, or {describe(rival)}")
                    self._findings.bar((call.session, call.method, Fit.MOVED))

    def _rivals_of_undone(self, occasion: Occasion) -> Iterator[tuple[Seeker, Record]]:
        """Yield the calls that a restart would leave in doubt, each with a record that may be its own."""
        for take in self._undone:
            if take.fit is Fit.PLACED and (other := self._left_over(take.record, occasion)) is not None:
                yield take.seeker, other
        unconfirmed = {_kind_of(one) for one in self._undone if one.record.section.following == BEYOND}
        yield from ((one.seeker, one.record) for one in (self._pending if unconfirmed else ()) if _kind_of(one) in unconfirmed)

    def _is_certain(self, take: Take, occasion: Occasion) -> bool:
        """Apply rule 3. Return False if the rest of the section may yet contradict the choice."""
        records, landmarks, section = self._records, self._landmarks, take.record.section
        has_left = landmarks.has_left(section)
        if take.fit is not Fit.PLACED:
            return take.fit is not Fit.MOVED or has_left
        is_after_new_steps = take.seeker.passed.inserted is Inserted.STEPS  # A retry may have got further than before.
        is_open = section.is_last and not is_after_new_steps
        was_left = landmarks.repeated.get(section.following, BEYOND) <= take.clock
        is_unconfirmed = take.is_across and (not has_left or is_open or was_left or self._has_crossed(take))
        if take.is_out_of_turn or is_unconfirmed or (occasion is Occasion.FAILURE and not has_left):
            self._findings.doubt(take.record, f"{take.seeker} may be new, or may be {records.describe(take.record)}")
        if (other := self._left_over(take.record, occasion)) is not None:
            self._findings.doubt(other, f"{take.seeker} may be {records.describe(take.record)}, or {records.describe(other)}")
        return has_left

    def _left_over(self, beside: Record, occasion: Occasion) -> Record | None:
        """Return an untaken record in the same section, if no call can come for it any more."""
        if self._landmarks.has_left(beside.section) or occasion in (Occasion.WAIT, Occasion.RETURN):
            return self._records.first(beside.call, ("section", beside.section.previous))
        return None

    def _has_crossed(self, take: Take) -> bool:
        """Return whether the landmark before the record has come after the call, and before the one after the record."""
        section, repeated = take.record.section, self._landmarks.repeated
        return take.clock < repeated.get(section.previous, 0) < repeated.get(section.following, BEYOND)

    def _recorded(self, take: Take, is_certain: bool) -> list[JournalEntry]:
        record, call = take.record, take.seeker.call
        if take.fit is Fit.MOVED and is_certain and (self._has_crossed(take) or self._records.is_bypassed(record, take.seeker)):
            match = Match(call.digest, call.shape, is_certain, take.seeker.passed.subject)
        elif take.fit is Fit.PLACED or (record.is_orphan and is_certain):
            match = Match(call.digest, call.shape, is_certain)
        else:
            return []
        if match in record.matches[-1:] or len(record.matches) >= MATCHES_MAX or (take.is_relied_on and not is_certain):
            return []
        record.matches = [*record.matches, match]
        return [JournalEntry(Kind.MATCHED, record.subject, 0, match)]


def _kind_of(take: Take) -> Hashable:
    return take.record.call.session, take.record.call.method, take.record.section.previous, take.fit
