"""The one check before new work: does the recorded past still fit this attempt? If not, the call is parked. Rules:

1. A step or a call that has begun while the method handled an error must be reached again, because it may have undone earlier
   work. Work that itself handles an error is exempt. So is inserted work, if the replay may still get to that error.
2. A recorded step or call must not get other arguments if the actor's state has changed since, as between a failure and its
   continuation, or if its branch has drawn other values from `ctx.uuid()` or `ctx.random` before it.
3. No new wait may precede a recorded step or call, because it would move `ctx.now` for that work.
4. Other modules add *doubts* about records, such as a failed call that nothing accounts for.
5. The operator's choice to go on anyway *waives* all this for the entries so far, until the state changes again. If a waived
   failure recurs and ends the attempt, it is revoked, so that its request runs again.

The requests of earlier releases have no marks for rules 1 and 2.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import filterfalse, takewhile

from trilogue.client.calls.choices import Choice
from trilogue.client.values.argument_digests import NO_DIGEST
from trilogue.durable.replay.branches import Branches
from trilogue.durable.replay.journal import REQUESTED, CallJournal, CallRecord, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching.call_records import label_of
from trilogue.durable.replay.matching.landmarks import Landmarks
from trilogue.durable.replay.matching.waits import wait_named_by
from trilogue.durable.replay.replay_order import BranchRequest, ReplayOrder
from trilogue.durable.retries import ASKS_CHOICE


class Premises:
    """What one attempt has found out about its journal. `refuse` returns the error with which a doubt ends the attempt."""

    def __init__(
        self,
        journal: CallJournal,
        branches: Branches,
        order: ReplayOrder,
        landmarks: Landmarks,
        refuse: Callable[[str], Exception],
    ) -> None:
        self._journal = journal
        self._branches = branches
        self._order = order
        self._landmarks = landmarks
        self._refuse = refuse
        self.sends: Callable[[], Iterable[CallRecord]] = tuple  # Describes the one-way sends that the attempt has made.
        self._doubt = ""
        self._cause = ""  # Why rule 2 applies to an awaited call, and so to the sends that have left before it.
        self._has_unchecked_sends = bool(journal.left)
        self._waived: set[JournalEntry] = set()
        self._outdated: set[JournalEntry] = set()  # The entries that precede the last change of the state.
        self._unreached: dict[Hashable, JournalEntry] = {}  # The requests of rule 1.
        self._has_ended_in_handling = False
        self._furthest: dict[bytes, int] = {}  # By recorded branch: the last place of a request that was made again.
        self._recurred: list[tuple[BaseException, JournalEntry]] = []
        if journal.entries:
            self._read_journal()

    def _read_journal(self) -> None:
        journal = self._journal
        changed, chosen = (journal.get(kind, "") for kind in (Kind.CHANGED, Kind.CHOSEN))
        if changed is not None:
            self._outdated = {*journal.entries[: journal.entries.index(changed)]}
        if chosen is not None and chosen.value == Choice.ANYWAY and chosen not in self._outdated:
            self._waived = {*journal.entries[: journal.entries.index(chosen)]}
        for entry in journal.entries:
            if entry.kind == REQUESTED and entry.place:
                self._has_ended_in_handling = journal.origin_of(entry.subject).handles_error
                if self._has_ended_in_handling and entry not in self._waived:
                    self._unreached[self._key_of(entry.subject)] = entry

    def _key_of(self, subject: Subject) -> Hashable:
        """A void call is made again under another index, so any call of its method reaches it."""
        return self._journal.calls[subject][:2] if isinstance(subject, int) and self._journal.is_void(subject) else subject

    def is_waived(self, subject: Subject) -> bool:
        """Return whether the operator has chosen to go on since this request was recorded, or since this call became void."""
        return self._journal.get(Kind.RETRIED if self._journal.is_void(subject) else REQUESTED, subject) in self._waived

    def doubt(self, subject: Subject, text: str) -> None:
        """Note why no new work may rely on the record of this request (rule 4)."""
        if not self._doubt and not self.is_waived(subject):
            self._doubt = text

    def repeated(self, request: BranchRequest, subject: Subject) -> None:
        """Note that a request has this subject, or continues this void call (rules 1 and 2)."""
        if self._unreached:
            self._unreached.pop(subject, None)
            self._unreached.pop(request.call and request.call[:2], None)
        if (entry := self._journal.get(REQUESTED, subject)) is None:
            return
        origin, branch = self._journal.origin_of(subject), request.branch
        self._furthest[origin.branch] = max(entry.place, self._furthest.get(origin.branch, 0))
        if isinstance(subject, bytes):
            return
        has_same_series = origin.branch == branch.id and not self._landmarks.is_order_lost
        if entry in self._outdated:
            cause = "the actor's state has changed since the call failed"
        elif has_same_series and origin.draws not in (None, branch.draws):
            cause = "the method now draws other values from ctx.uuid() or ctx.random before it"
        else:
            return
        if isinstance(subject, int):
            self._cause = cause
            digests = [self._journal.calls[subject].digest, *(one.digest for one in self._journal.matches.get(subject, ()))]
            if request.call is not None and request.call.digest not in digests:
                self.doubt(subject, f"{self._label_of(subject)} now has other arguments, and {cause}")
        elif origin.arguments == NO_DIGEST:
            self.doubt(subject, f"the arguments of {self._label_of(subject)} are too large to compare, and {cause}")
        elif origin.arguments not in (None, request.arguments):
            self.doubt(subject, f"{self._label_of(subject)} now has other arguments, and {cause}")

    def check(self, request: BranchRequest | None) -> None:
        """Raise `CannotContinue` unless the request's work may begin, or with None, unless the method may return."""
        if self._unreached and (missed := self.missed_by(request)) is not None:
            text = f"{self._label_of(missed)} was begun while the method handled an error"
            self.doubt(missed, f"{text}, and may have undone earlier work, but the replay no longer gets there")
        if self._cause and self._has_unchecked_sends:
            self._check_sends()
        if request is not None and request.wait is not None and not self._landmarks.is_order_lost:
            self._check_wait(request)
        if self._doubt:
            raise self._refuse(f"{self._doubt}. {ASKS_CHOICE}")

    def missed_by(self, request: BranchRequest | None) -> Subject | None:
        """Return a recorded request that rule 1 requires before this one, or with None, before the method's end."""
        if request is not None and (request.handles_error or request.follows_stop):
            return None
        for entry in self._unreached.values():
            if request is None or not request.is_inserted or not self._may_be_reached(entry, request):
                return entry.subject
        return None

    def _may_be_reached(self, entry: JournalEntry, request: BranchRequest) -> bool:
        """Return whether another branch is to make a request of rule 1, or the replay has yet to get near its error."""
        journal = self._journal
        if self._branches.nearest(journal.origin_of(entry.subject).branch) not in request.branch.lineage():
            return True
        before = takewhile(lambda one: one is not entry, self._order.line if entry in self._order.line else ())
        outcomes = (one for one in before if one.kind in (Kind.RETURNED, Kind.WOKEN) and one in self._order.recorded)
        return not self._has_ended_in_handling and any(journal.get(Kind.CAUGHT, one.subject) is None for one in outcomes)

    def _check_sends(self) -> None:
        """Apply rule 2 to the one-way sends that have left before an awaited call."""
        made: dict[Hashable, set[bytes]] = {}
        for send in self.sends():
            made.setdefault(send[:2], set()).add(send.digest)
        entries = (one for one in self._journal.entries if one.kind == Kind.LEFT)
        for entry, send in zip(entries, self._journal.left, strict=True):
            if entry not in self._waived and send.digest not in made.get(send[:2], [send.digest]):
                self._doubt = self._doubt or f"{label_of(send)} now has other arguments, and {self._cause}"
        self._has_unchecked_sends = False  # They are about to be matched, and are then no longer among the attempt's sends.

    def _check_wait(self, request: BranchRequest) -> None:
        """Apply rule 3."""
        assert isinstance(request.subject, bytes)
        for subject in filterfalse(self._is_gone_by, self._landmarks.unrepeated_work_after(request.branch.passed)):
            is_sleep, name = wait_named_by(request.subject)
            text = f"the new {'sleep' if is_sleep else 'wait for signal'} {name!r} precedes {self._label_of(subject)}"
            self.doubt(subject, f"{text}, which is recorded, so the call would go back to wait, and ctx.now would move")

    def _is_gone_by(self, subject: Subject) -> bool:
        """Return whether a later request of this one's branch, or of a task of that, has been made again."""
        entry, branch = self._journal.get(REQUESTED, subject), self._journal.origin_of(subject).branch
        assert entry is not None
        return any(place > entry.place and other.startswith(branch) for other, place in self._furthest.items())

    def _label_of(self, subject: Subject) -> str:
        return label_of(self._journal.calls[subject]) if isinstance(subject, int) else f"step {subject!r}"

    # ------------------------------------------------------------------ recorded failures (rule 5)

    def recurs(self, error: BaseException, recorded: JournalEntry, revocation: JournalEntry) -> None:
        """Note that a branch gets the error of a recorded failure, which the entry `revocation` would take back."""
        if recorded in self._waived:
            self._recurred.append((error, revocation))

    def revocations_for(self, error: BaseException) -> list[JournalEntry]:
        """Return the entries that revoke the waived failures behind the error that has ended the method."""
        causes = {id(one) for one in _behind(error, set())} if self._recurred else ()
        return [revocation for recurred, revocation in self._recurred if id(recurred) in causes]

    def release(self) -> None:
        """See `Attempt.release`."""
        self._recurred.clear()
        self._refuse = RuntimeError
        self.sends = tuple


def _behind(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    """Yield the error, its causes and its members."""
    if error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        for one in (error.__cause__, error.__context__, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())):
            yield from _behind(one, seen)
