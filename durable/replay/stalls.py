"""Continues a replay whose next entry does not come. The entry's *owner* is the branch that has made its request.

A branch that is busy outside of requests may still bring the entry, so the replay first waits for it, within bounds. It then
does the first of these that applies:

1. It lets requests take records of other branches, or replace the records at which it is stalled (``matching``).
2. It inserts the work on which the owner may depend although the journal lacks its outcome: a request that has failed and is
   retried, or one that now holds a lock. The branches' *order is lost* from then on, so any work may be what the owner needs.
   The work nearest to a retried request goes first, because other work may win a race that cancels the owner.
3. After `--anyway`, it lets the owner run added steps, and calls that replace no record, unless the call is being stopped.
4. It ends the owner's `asyncio.sleep`, which another attempt may have passed without a delay. Or else it gives the next outcome
   out of turn, because the method may come to the entry later.
5. It lets requests replace records that lie elsewhere, because one edit may both move a call and change its arguments.
6. It abandons the entries. New work then finds the difference (``premises``).
"""

import asyncio
import math
from collections.abc import Callable, Hashable, Iterator
from contextvars import Context
from itertools import takewhile
from typing import Final, cast

from trilogue.durable.replay.asyncio_internals import Waiting, waiting_of
from trilogue.durable.replay.branches import Branch, Branches
from trilogue.durable.replay.journal import REQUESTED, CallJournal, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching import Record, name_of
from trilogue.durable.replay.premises import Premises
from trilogue.durable.replay.replay_order import BranchRequest, Gate, ReplayOrder

PATIENCE_S: Final = 5.0
BUSY_OWNER_FACTOR: Final = 12  # If the owner itself is on its way, it is probably just slower than before.
LOOK_FIRST_S: Final = 0.02
LOOK_S_MAX: Final = 1.0
OUT_OF_TURN_MAX: Final = 32  # For one entry. Each look visits all branches.


class Stalls:
    def __init__(self, journal: CallJournal, branches: Branches, order: ReplayOrder, premises: Premises) -> None:
        self.reading: set[Subject] = set()  # The calls whose large outcomes are being read.
        self.ended: set[bytes] = set()  # The branches that have ended during the replay.
        self._journal = journal
        self._branches = branches
        self._order = order
        self._premises = premises
        self._watcher: asyncio.Task[None] | None = None
        self._entry: JournalEntry | None = None  # The entry that the replay waits for.
        self._waited_s = 0.0
        self._out_of_turn = 0
        self._patience_s = PATIENCE_S
        self._is_order_lost = False
        self._retrying: set[Branch] = set()  # The branches of the retried requests that were inserted, and their ancestors.

    def look(self) -> None:
        """Continue the replay if the rules allow it. Otherwise look again later, because busy branches give no notice."""
        order = self._order
        entry = next(iter(order.line))
        if entry is not self._entry and entry in order.recorded:
            self._entry = entry
            self._waited_s = self._out_of_turn = 0
        if not (order.waiters or order.deferred or order.timers) or entry not in order.recorded:
            return
        if isinstance(gate := order.waiters.get(entry), Gate) and self._waited_s >= gate.patience_s:
            order.give(entry)
        elif entry.kind not in (Kind.FIRED, Kind.STOPPED) and entry.subject not in self.reading and self._continue(entry):
            self._waited_s = 0
        elif self._watcher is None:
            self._watcher = Context().run(asyncio.create_task, self._look_later(entry))

    def close(self) -> None:
        self._retrying.clear()
        if self._watcher is not None and not self._watcher.get_loop().is_closed():
            self._watcher.cancel()

    async def _look_later(self, entry: JournalEntry) -> None:
        delay_s = min(LOOK_FIRST_S + self._waited_s / 2, LOOK_S_MAX)
        await asyncio.sleep(delay_s)
        self._watcher = None
        if entry is self._entry:
            self._waited_s += delay_s
        self._order.stir()

    def _continue(self, entry: JournalEntry) -> bool:
        order, branches, origin = self._order, self._branches, self._journal.origin_of(entry.subject)
        owner = branches.nearest(origin.branch)
        is_elsewhere = owner.is_held or origin.branch in self.ended  # Only a pool can still bring the entry.
        if is_elsewhere and self._take_records(is_replacing=False):
            return True
        owner_waits = waiting_of(owner, branches)
        is_locked = owner_waits in (Waiting.LOCK, Waiting.QUEUE)
        earlier = [one for one in order.deferred if one.wait is None and self._place_of(_subject_of(one)) < entry.place]
        has_choice = self._journal.is_choice_open or self._journal.added is not None
        if is_stopped := has_choice and any(isinstance(one, Gate) for one in order.waiters.values()):
            earlier = [one for one in earlier if not self._journal.origin_of(_subject_of(one)).is_inserted]
        unfinished = (one for one in earlier if one.is_retry or (is_locked and self._place_of(_subject_of(one))))
        needed = [one for one in unfinished if one.branch is owner or not is_elsewhere]
        if any(waiting_of(one, branches) is Waiting.OTHER for one in branches.by_task.values()):
            is_coming = not (is_elsewhere or needed or is_locked or owner.is_inside) and owner_waits is not Waiting.JOURNAL
            limit_s = BUSY_OWNER_FACTOR * self._patience_s + 2 * origin.waited_ms / 1000 if is_coming else self._patience_s
            if self._waited_s < limit_s or self._awaits_nearer_work():
                return False
            self._patience_s = self._patience_s / 2 if self._patience_s > LOOK_FIRST_S else 0  # This bounds the total.
            self._is_order_lost |= owner.is_inside and not owner.is_held  # Its inserted work may wait for other branches.
        elif is_locked and not needed and not self._is_order_lost and self._waited_s < self._patience_s:
            return False  # Another call may hold the lock.
        if self._take_records(is_replacing=not (needed or is_locked)) or (not needed and self._take_equal()):
            return True
        awaited = next((one for one in order.line if one in order.waiters), None)
        is_exhausted = awaited is None or isinstance(order.waiters[awaited], Gate)
        self._is_order_lost |= is_locked or any(one.branch is not owner for one in needed)
        if retried := [one for one in needed if one.is_retry]:
            self._retrying.update(branch for one in retried for branch in one.branch.lineage())
        elif (self._retrying or not needed) and self._is_order_lost and is_exhausted:
            needed = [one for one in order.deferred if one.wait is None or not is_elsewhere]
        nearest = max((self._nearness(one.branch) for one in needed), default=0)
        needed = retried or [one for one in needed if self._nearness(one.branch) == nearest]
        if not (needed or is_stopped) and has_choice and entry.subject in self._premises.unreached:
            own = (one for one in earlier if owner in one.branch.lineage() and not any(self._replaceable_by(one)))
            needed = [*filter(self._premises.may_insert, own)]
        for request in needed:
            order.insert(request)
        if not needed and (is_elsewhere or entry.kind != REQUESTED or not order.end_sleep(owner, entry)):
            self._skip(entry, awaited)
        return True

    def _nearness(self, branch: Branch) -> int:
        """Return how many ancestors the branch shares with the retried requests."""
        return sum(one in self._retrying for one in branch.lineage())

    def _awaits_nearer_work(self) -> bool:
        """Return whether inserted work still runs that is nearer than all deferred work. It may depend on that, though."""
        working = (self._nearness(one) for one in self._branches.by_task.values() if one.is_inside and not one.is_held)
        deferred = max((self._nearness(one.branch) for one in self._order.deferred), default=math.inf)
        return self._waited_s < BUSY_OWNER_FACTOR * self._patience_s and max(working, default=0) > deferred

    def _place_of(self, subject: Subject | None) -> int:
        return 0 if subject is None or (requested := self._journal.requested.get(subject)) is None else requested.place

    def _take_records(self, *, is_replacing: bool) -> bool:
        """Give the records at the front of the line to the deferred requests that are equal, or else that replace them."""
        order, premises, count = self._order, self._premises, len(self._order.deferred)
        seeking: dict[Hashable, BranchRequest] = {}  # By a wait's name, an equal record, or a target and a branch.
        for request in (one for one in order.deferred if one.is_seeking):
            if (wanted := request.wanted) is None:
                seeking.setdefault(request.wait, request)
            elif (equal := premises.lookup.equal(wanted)) is not None:
                seeking.setdefault(equal, request)
            elif is_replacing and wanted.record is None:
                seeking.setdefault((wanted.target, wanted.call.branch), request)
                seeking.setdefault((wanted.target, None), request)
        for entry in takewhile(lambda one: one.kind == REQUESTED and one in order.recorded, order.line if seeking else ()):
            if (record := premises.lookup.records.get(entry.subject)) is None:
                is_wait = isinstance(entry.subject, bytes) and count == len(order.deferred)
                if is_wait and (found := seeking.get(name_of(cast(bytes, entry.subject)))) is not None:
                    order.wake(found)
                break
            found = seeking.get(record) or seeking.get((record.target, record.call.branch))
            if found is None or found.wanted is None or found.wanted.record or not record.may_go_to(found.wanted):
                break
            is_behind = any(self._place_of(one.subject) > entry.place for one in found.branch.lineage())
            if record not in seeking and (is_behind or entry.subject not in premises.unreached):
                break
            premises.take(found.wanted, record)
            order.wake(found)
        return len(order.deferred) < count

    def _take_equal(self) -> bool:
        """Let the deferred requests take equal records that lie further on."""
        order, lookup = self._order, self._premises.lookup
        seeking = ((one, one.wanted) for one in order.deferred if one.is_seeking and one.wanted)
        found = [one for one, wanted in seeking if wanted.record or lookup.equal(wanted)]
        for request in found:
            order.wake(request)
        return bool(found)

    def _replaceable_by(self, request: BranchRequest) -> Iterator[Record]:
        if request.is_seeking and request.wanted is not None and request.wanted.record is None:
            yield from self._premises.replaceable_by(request.wanted)

    def _replace_elsewhere(self) -> bool:
        """Let the deferred requests replace records: those of their own branches, else of their ancestors, else any."""
        order, count = self._order, len(self._order.deferred)
        relations: tuple[Callable[[bytes, Branch], bool], ...] = (
            lambda recorded, branch: recorded == branch.id,
            lambda recorded, branch: self._branches.nearest(recorded) in branch.lineage(),
            lambda *_: True,
        )
        for is_related in relations:
            for request in [*order.deferred]:
                related = (one for one in self._replaceable_by(request) if is_related(one.call.branch or b"", request.branch))
                if request.wanted is not None and (record := next(related, None)) is not None:
                    self._premises.take(request.wanted, record)
                    order.wake(request)
            if len(order.deferred) < count:
                return True
        return False

    def _skip(self, entry: JournalEntry, awaited: JournalEntry | None) -> None:
        order = self._order
        self._out_of_turn += 1
        if entry.subject not in self._premises.unreached:  # Nothing depends on it.
            order.drop(entry)
        elif awaited is None or isinstance(order.waiters[awaited], Gate) or self._out_of_turn > OUT_OF_TURN_MAX:
            if self._replace_elsewhere():
                return
            for one in [*takewhile(lambda one: one is not awaited and one in order.recorded, order.line)]:
                order.drop(one)
        else:
            order.give(awaited)


def _subject_of(request: BranchRequest) -> Subject:
    record = None if request.wanted is None else request.wanted.record
    return request.subject if request.subject is not None else record.subject if record else -1  # No record has that index.
