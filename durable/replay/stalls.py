"""Continues a replay whose next entry does not come, because the code has changed or has taken another path. Rules:

1. If all branches wait for the journal or for each other, the entry cannot come, and the replay continues at once.
2. A branch that waits for anything else gets `PATIENCE_S`. The entry's own branch gets twice its recorded time on top of that.
   Whenever this has been in vain, the next wait is shorter, so that changed code costs a bounded time.
   An entry whose large outcome is being read is awaited without a limit.
3. The replay then does the first of these that applies, to keep as much of the order as it can:
   a. It inserts the deferred work that is likeliest to lead to the entry.
   b. If branches wait for locks or queues, which they may have reached in another order, it gives one outcome out of turn.
   c. It abandons all entries before the first outcome for which a branch waits, or the first request that it has made again.
"""

from __future__ import annotations

import asyncio
import math
from contextvars import Context
from itertools import takewhile
from typing import Final

from trilogue.durable.replay.asyncio_internals import Waiting, waiting_of
from trilogue.durable.replay.branches import Branch, Branches
from trilogue.durable.replay.journal import CallJournal, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching.landmarks import Landmarks
from trilogue.durable.replay.matching.waits import name_of
from trilogue.durable.replay.replay_order import BranchRequest, Gate, ReplayOrder

PATIENCE_S: Final = 5.0
BUSY_OWNER_FACTOR: Final = 12  # If the entry's own branch is the busy one, it is probably just slower than before.
LOOK_FIRST_S: Final = 0.02
LOOK_S_MAX: Final = 1.0
DETOURS_MAX: Final = 32  # After this many uses of rules 3a and 3b for one entry, rule 3c applies.


class Stalls:
    """Watches the replay of one attempt."""

    def __init__(self, journal: CallJournal, branches: Branches, order: ReplayOrder, landmarks: Landmarks) -> None:
        self.reading: set[Subject] = set()  # The calls whose large outcomes are being read.
        self._journal = journal
        self._branches = branches
        self._order = order
        self._landmarks = landmarks
        self._watcher: asyncio.Task[None] | None = None
        self._busy: Branch | None = None  # The branch that was busy at the last look.
        self._entry: JournalEntry | None = None  # The entry that the replay waits for.
        self._waited_s = 0.0
        self._detours = 0
        self._patience_s = self._lock_patience_s = PATIENCE_S

    def look(self) -> None:
        """Continue the replay if the rules allow it. Otherwise look again later, because busy branches give no notice."""
        order = self._order
        entry = next(iter(order.line))
        if entry is not self._entry and entry in order.recorded:
            self._entry = entry
            self._waited_s = self._detours = 0
        if not (order.waiters or order.deferred or order.timers) or entry not in order.recorded:
            return
        if isinstance(gate := order.waiters.get(entry), Gate) and self._waited_s >= gate.patience_s:
            order.give(entry)
        elif entry.kind not in (Kind.FIRED, Kind.STOPPED) and self._continue(entry):
            self._waited_s = 0
        elif self._watcher is None:
            self._watcher = Context().run(asyncio.create_task, self._look_later(entry))

    def close(self) -> None:
        """Stop watching."""
        if self._watcher is not None and not self._watcher.get_loop().is_closed():
            self._watcher.cancel()

    def is_on_its_way(self, subject: Subject) -> bool:
        """Return whether the branch that made this recorded request may yet make it by itself."""
        owner = self._owner_of(subject)
        return not owner.is_inside and waiting_of(owner, self._branches) in (Waiting.LOCK, Waiting.OTHER)

    async def _look_later(self, entry: JournalEntry) -> None:
        delay_s = min(LOOK_FIRST_S + self._waited_s / 2, LOOK_S_MAX)
        await asyncio.sleep(delay_s)
        self._watcher = None
        if entry is self._entry:
            self._waited_s += delay_s
        self._order.stir()

    def _owner_of(self, subject: Subject) -> Branch:
        return self._branches.nearest(self._journal.origin_of(subject).branch)

    def _continue(self, entry: JournalEntry) -> bool:
        if entry.subject in self.reading:
            return False
        order, owner = self._order, self._owner_of(entry.subject)
        if owner.is_held and (equal := self._calls_like(entry, "digest")):  # A pool has given its work to another branch.
            self._landmarks.is_order_lost = True
            order.insert(equal[0])
            return True
        waits = self._waits()
        is_locked = not waits.isdisjoint((Waiting.LOCK, Waiting.QUEUE))
        retries = [one for one in order.deferred if one.is_retry] if is_locked else []
        if Waiting.OTHER in waits:
            owner_waits = waiting_of(owner, self._branches)
            factor = BUSY_OWNER_FACTOR if owner_waits is Waiting.OTHER and not owner.is_inside else 1
            is_stuck = owner_waits in (Waiting.JOURNAL, Waiting.LOCK)
            recorded_s = 0 if is_stuck else self._journal.origin_of(entry.subject).waited_ms / 1000
            if self._waited_s < factor * self._patience_s + 2 * recorded_s:
                return False
            self._patience_s = self._patience_s / 2 if self._patience_s > LOOK_FIRST_S else 0
        elif is_locked and not retries and not owner.is_held:
            if self._waited_s < self._lock_patience_s:
                return False
            self._lock_patience_s = 0
        self._detours += 1
        is_busy = not owner.is_inside and waiting_of(owner, self._branches) is Waiting.OTHER
        self._landmarks.is_order_lost |= is_locked or is_busy
        own = [one for one in order.deferred if owner in one.branch.lineage() and self._place_of(one) < entry.place]
        if placed := self._calls_like(entry, "branch")[:1]:  # Other calls with a place go along, because each detour is slow.
            placed += [one for one in order.deferred if one.has_place and one is not placed[0]]
        likely = self._calls_like(entry, "digest")[:1] or placed or retries or own
        self._take_detour(likely, is_locked, owner)
        return True

    def _take_detour(self, likely: list[BranchRequest], is_locked: bool, owner: Branch) -> None:
        order = self._order
        awaited = next((one for one in order.line if one in order.waiters), None)
        may_detour = self._detours <= DETOURS_MAX
        front = next(iter(order.line)).place
        resumed = min((place for place in map(self._place_of, order.deferred) if place >= front), default=math.inf)
        if may_detour and (likely or (is_locked and order.deferred and awaited is None)):
            for request in likely or [*order.deferred]:
                order.insert(request)
        elif may_detour and is_locked and awaited is not None:
            order.give(awaited)
        else:
            for request in order.deferred:
                request.branch.is_overtaken = True
            owner.is_overtaken |= waiting_of(owner, self._branches) not in (Waiting.BRANCHES, Waiting.JOURNAL)
            for one in [
                *takewhile(lambda one: one is not awaited and one in order.recorded and one.place <= resumed, order.line)
            ]:
                order.drop(one)

    def _place_of(self, request: BranchRequest) -> float:
        """Return the place of a request that was recorded without an outcome. A new one may come before any entry."""
        entry = None if request.subject is None or request.is_retry else self._journal.get(Kind.REQUESTED, request.subject)
        return -math.inf if entry is None else entry.place

    def _calls_like(self, entry: JournalEntry, field: str) -> list[BranchRequest]:
        """Return the deferred calls that have no record, and equal the entry's call in this field. A wait has only a name."""
        if entry.kind == Kind.REQUESTED and isinstance(entry.subject, bytes):
            return [one for one in self._order.deferred if one.subject is None and one.wait == name_of(entry.subject)]
        if entry.kind != Kind.REQUESTED or not isinstance(entry.subject, int):
            return []
        record = self._journal.calls[entry.subject]
        calls = ((one, one.call) for one in self._order.deferred if one.subject is None and one.call)
        wanted = record.session, record.method, getattr(record, field)
        return [one for one, call in calls if (call.session, call.method, getattr(call, field)) == wanted]

    def _waits(self) -> set[Waiting]:
        """Return what the branches wait for, or only `Waiting.OTHER` while the same branch stays busy."""
        branches, busy = self._branches, self._busy
        is_patient = self._waited_s < self._patience_s
        if is_patient and busy is not None and busy.task in branches.by_task and waiting_of(busy, branches) is Waiting.OTHER:
            return {Waiting.OTHER}
        waits = {waiting_of(one, branches): one for one in branches.by_task.values()}
        self._busy = waits.get(Waiting.OTHER)
        return {*waits}
