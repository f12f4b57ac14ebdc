"""The recorded steps and calls that a replay must reach before it begins other work (``premises``, rule 1). Rules:

1. One that has begun while the method handled an error is reached only while the method handles an error again.
2. After a change of the state, each finished step and each call is required, because the state may name the step or the actor.
3. Work that is inserted, or that follows a stop, need not wait for what another branch is about to reach. Nor need inserted
   work wait for what lies beyond a further outcome, unless the call has ended in the handling of an error.
4. A void call has no place in the replay. Any call of its method reaches it, and only new work must wait for it.
   Work that handles an error and only runs again waits for nothing. Nor does a continuation wait for the work of rule 2 that
   began while its void call was running, as after a `start`.
5. A step within another step is required only by the later steps within that one, which must be unfinished.
"""

from __future__ import annotations

from collections.abc import Container, Hashable, Iterable
from itertools import takewhile
from typing import NamedTuple

from trilogue.durable.replay.branches import Branches
from trilogue.durable.replay.journal import REQUESTED, RETURNED, CallJournal, JournalEntry, Kind, Subject
from trilogue.durable.replay.replay_order import BranchRequest, ReplayOrder


class Required(NamedTuple):
    """A recorded request, and whether rule 1 requires it."""

    entry: JournalEntry
    branch: bytes
    handles_error: bool


class Unreached:
    """What one attempt has yet to reach of the entries in `past`. The entries in `outdated` precede a change of the state."""

    def __init__(
        self,
        journal: CallJournal,
        past: Iterable[JournalEntry],
        branches: Branches,
        order: ReplayOrder,
        outdated: Container[JournalEntry],
        waived: Container[JournalEntry],
    ) -> None:
        self._journal = journal
        self._branches = branches
        self._order = order
        self._required: dict[Hashable, Required] = {}
        self._continued: dict[BranchRequest, int] = {}  # The void call that each of these requests continues.
        self._has_ended_in_handling = False
        outer: dict[bytes, Subject] = {}  # Each branch's last request that is not within a step.
        for entry in (one for one in past if one.kind == REQUESTED):
            subject, origin = entry.subject, journal.origin_of(entry.subject)
            if entry.place:
                outer[origin.branch] = subject
                self._has_ended_in_handling = origin.handles_error
                is_required = origin.handles_error or (entry in outdated and self._has_had_effect(subject))
            else:
                is_required = origin.handles_error and origin.branch in outer and self._is_unfinished(outer[origin.branch])
            if is_required and entry not in waived:
                key = journal.calls[subject][:2] if isinstance(subject, int) and journal.is_void(subject) else subject
                self._required[key] = Required(entry, origin.branch, origin.handles_error)

    def _has_had_effect(self, subject: Subject) -> bool:
        """The uses of a handle are left out, because their names change with the seq of a continued child."""
        get = self._journal.get
        is_use = get(Kind.USED, subject) is not None or get(Kind.JOINED, subject) is not None
        return isinstance(subject, int) or (get(RETURNED, subject) is not None and not is_use)

    def _is_unfinished(self, subject: Subject) -> bool:
        return self._journal.get(RETURNED, subject) is None and subject not in self._journal.failures

    def reached(self, request: BranchRequest, subject: Subject | None) -> None:
        """Note that a request has this subject, if it has one yet."""
        if self._required and isinstance(subject, int) and self._journal.is_void(subject):
            self._continued[request] = subject
        for key in (subject, request.call and request.call[:2]) if self._required else ():
            if (required := self._required.get(key)) is not None and (request.handles_error or not required.handles_error):
                del self._required[key]

    def missed_by(self, request: BranchRequest | None) -> Required | None:
        """Return what must be reached before this request's work, or with None, before the method's end."""
        return next((one for one in self._required.values() if self._is_missed(one, request)), None)

    def _began_during(self, void: int, entry: JournalEntry) -> bool:
        """Return whether the entry lies between the first request of a void call and its failure."""
        began, failed = self._journal.get(REQUESTED, self._journal.chain_of(void)[-1]), self._journal.get(RETURNED, void)
        return began is not None and began.place < entry.place and (failed is None or entry.place < failed.place)

    def _is_missed(self, required: Required, request: BranchRequest | None) -> bool:
        journal, entry = self._journal, required.entry
        if request is None:
            return bool(entry.place)
        if request.is_nested or not entry.place:
            return request.is_nested and not entry.place and request.branch.id == required.branch
        if request in self._continued and not required.handles_error and self._began_during(self._continued[request], entry):
            return False
        is_own = self._branches.nearest(required.branch) in request.branch.lineage()
        is_rerun = request.is_retry or (request.subject is not None and journal.get(REQUESTED, request.subject) is not None)
        if journal.is_void(entry.subject) or (is_rerun and request.handles_error):
            return is_own and not is_rerun
        if not request.is_inserted:
            return is_own or not request.follows_stop
        before = takewhile(lambda one: one is not entry, self._order.line if entry in self._order.line else ())
        outcomes = (one for one in before if one.kind in (RETURNED, Kind.WOKEN) and one in self._order.recorded)
        is_far = not self._has_ended_in_handling and any(journal.get(Kind.CAUGHT, one.subject) is None for one in outcomes)
        return is_own and not is_far
