"""Gives a new call the *void* record of a failed call, so that it continues that call (``continuing``). Rules:

1. A call takes the record with its name, or else one with equal arguments, or else the next one of its own branch, or else the
   only one that no running branch may come for. With other arguments it may be another call, so that gives a warning.
2. A one-way call takes a record only with equal arguments, and only when the method ends.
3. A call that takes none is a doubt (``premises``) if no other running branch may come for a record, or if its own has gone to
   a call with other arguments.
4. Once a new call has been made in a record's place, only its name or its arguments lead to it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from itertools import islice

from trilogue.durable.call_machine import CallPhase
from trilogue.durable.replay.asyncio_internals import Waiting, may_proceed, waiting_of
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.branches import Branch, Branches
from trilogue.durable.replay.children.continuing import argument_of
from trilogue.durable.replay.journal import NO_CALL, CallJournal, CallRecord, Kind, Subject
from trilogue.durable.replay.matching.call_records import label_of
from trilogue.durable.replay.matching.landmarks import ANYWHERE, AT_START
from trilogue.durable.replay.matching.records import ANY, Fit, Record, Records, Seeker, Take


class VoidCalls:
    """The void records that no call has continued yet."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        journal = self._journal = attempt.journal
        takers = {one.value: journal.calls[int(one.subject)] for one in journal.entries if one.kind == Kind.CONTINUES}
        self._given_away: dict[Hashable, tuple[Subject, CallRecord]] = {}  # With the takers, by the failed calls' arguments.
        for index, taker in takers.items():
            self._note_taker(index, journal.calls[index], taker)
        records = [  # The first call of a chain orders it among the others.
            Record(index, journal.calls[index], ANYWHERE, journal.chain_of(index)[-1], matches=[NO_CALL] * is_replaced)
            for index, is_replaced in _void_in(journal)
            if index not in takers and (argument_of(journal, index) or not is_replaced)
        ]
        self._records = Records(records, journal, attempt.landmarks)

    def __bool__(self) -> bool:
        return bool(self._records.all or self._given_away)

    def is_due(self, call: CallRecord, recorded: Record | None) -> bool:
        """Return whether a record has the call's name or arguments, or precedes its branch's next one that is `recorded`."""
        if self._named(call) or self._equal(call):
            return True
        own = self._own(call)
        return own is not None and (recorded is None or own.order < self._journal.chain_of(int(recorded.subject))[-1])

    def take(self, calls: Sequence[CallRecord]) -> list[int | None]:
        """Return the index of the record that each of these concurrent new calls continues (rules 1 and 3)."""
        taken: dict[int, int | None] = {}
        for find in (self._named, self._own_equal, self._equal, self._own):
            for at, call in enumerate(calls):
                if at not in taken and (record := find(call)) is not None:
                    taken[at] = self._take(record, call)
        others = {at: call for at, call in enumerate(calls) if at not in taken}
        rivals = Counter(call[:2] for call in others.values())
        for at, call in others.items():
            left = [*islice(self._unaccounted(call), 2)]
            is_only = len(left) == rivals[call[:2]] == 1 and not (call.name and left[0].call.name)
            if is_only and not self._attempt.premises.is_waived(left[0].subject):
                taken[at] = self._take(left[0], call)
            else:
                self.check_new(call)
        return [taken.get(at) for at in range(len(calls))]

    def take_one_way(self, call: CallRecord) -> bytes | None:
        """Return the argument with which a one-way call continues a record, if one has its arguments (rule 2)."""
        index = None if (record := self._equal(call)) is None else self._take(record, call)
        return None if index is None else argument_of(self._journal, index)

    def check_new(self, call: CallRecord) -> None:
        """Apply rule 3, unless the method compensates for a stop."""
        if self._attempt.machine.phase is CallPhase.STOPPING:
            return
        premises, label = self._attempt.premises, label_of(call)
        if (given := self._given_away.get((*call[:3], call.name))) is not None:
            index, taker = given
            premises.doubt(index, f"{label} may be the failed call whose steps {label_of(taker)} has continued")
        for record in self._unaccounted(call):
            if argument_of(self._journal, int(record.subject)):
                text = f"{label} would run as a new call, although it may be {label_of(record.call)}, which has failed"
                premises.doubt(record.subject, f"{text}. To continue that call, await it with its former name or arguments")

    def _named(self, call: CallRecord) -> Record | None:
        return self._records.first(call, ("name", call.name))

    def _own_equal(self, call: CallRecord) -> Record | None:
        return self._records.first(call._replace(name=""), (Fit.EQUAL, call.digest, call.branch))

    def _equal(self, call: CallRecord) -> Record | None:
        return self._records.first(call._replace(name=""), (Fit.EQUAL, call.digest))

    def _own(self, call: CallRecord) -> Record | None:
        return self._records.first(call, (ANY, call.branch))

    def _unaccounted(self, call: CallRecord) -> Iterator[Record]:
        """Yield the records of the call's method for which no other branch may come."""
        branches = self._attempt.branches
        lineage = [*branches.nearest(call.branch or b"").lineage()]
        for record in self._records.untaken(call._replace(name=""), ANY):
            owner = branches.nearest(record.call.branch or b"")
            if self._attempt.is_closed or owner is lineage[0] or (owner in lineage and _awaits_tasks(owner, branches)):
                yield record

    def _take(self, record: Record, call: CallRecord) -> int | None:
        """Return the record's index, or None if its call has left nothing to continue."""
        record.take = Take(Seeker(call, AT_START), record, Fit.PLACED)
        if not argument_of(self._journal, index := int(record.subject)):
            return None
        if self._note_taker(index, record.call, call):
            text = f"{label_of(call)} continues the steps of {label_of(record.call)}, which has failed"
            if self._records.taker_of_own(call) is not None:
                self._attempt.premises.doubt(index, f"{text}, although it shares an argument with another failed call")
            advice = "if it is another call, give the call a name, with options(name=…)"
            self._attempt.host.warn(f"continued {call.method}", f"{text}: {advice}")
        return index

    def _note_taker(self, index: int, failed: CallRecord, call: CallRecord) -> bool:
        """Return whether only its place gives the record to this call."""
        if is_placed := failed.digest != call.digest and not (call.name and call.name == failed.name):
            self._given_away[*failed[:3], failed.name] = index, call
        return is_placed


def _awaits_tasks(branch: Branch, branches: Branches) -> bool:
    """Return whether the branch waits only for other branches, perhaps under a timeout."""
    is_busy = branch.is_inside or may_proceed(branch, branches)
    return not is_busy and waiting_of(branch, branches) in (Waiting.BRANCHES, Waiting.OTHER)


def _void_in(journal: CallJournal) -> Iterator[tuple[int, bool]]:
    """Yield the index of each void record, and whether rule 4 applies. Any branch can replace a call that cannot continue."""
    later: set[Hashable] = set()
    for entry in reversed(journal.entries):
        if entry.kind in (Kind.CALLED, Kind.RETRIED) and isinstance(index := entry.subject, int):
            call = journal.calls[index]
            if entry.kind == Kind.CALLED and journal.get(Kind.CONTINUES, index) is None:
                later |= {call[:2], (call[:2], call.branch)}
            elif entry is journal.get(Kind.RETRIED, index):
                yield index, ((call[:2], call.branch) if entry.value else call[:2]) in later
