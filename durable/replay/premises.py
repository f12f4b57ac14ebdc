"""The one check before new work: does the recorded past still fit this attempt? If not, the call is parked. Rules:

1. A step or a call that has begun while the method handled an error must be reached again, because it may have undone earlier
   work. So must all work that precedes a change of the actor's state, as after a failure (``unreached``).
2. A finished step or a call must not get other arguments if the state has changed since, or if its branch has drawn other
   values from `ctx.uuid()` or `ctx.random` before it.
3. No new wait may precede a recorded step or call, because it would move `ctx.now` for that work.
4. Other modules add *doubts* about records, such as a failed call that nothing accounts for.
5. The operator's choice to go on anyway *waives* all this for the entries so far, until the state changes again. If a waived
   failure recurs and ends the attempt, it is revoked, so that its request runs again.

A stored request may lack the marks for rules 1 and 2, which then do not apply to it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import partial
from itertools import filterfalse
from typing import Any, Final

from trilogue.durable.replay.branches import Branches
from trilogue.durable.replay.journal import REQUESTED, CallJournal, CallRecord, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching.call_records import label_of
from trilogue.durable.replay.matching.landmarks import Landmarks
from trilogue.durable.replay.matching.waits import wait_named_by
from trilogue.durable.replay.replay_order import BranchRequest, ReplayOrder
from trilogue.durable.replay.unreached import Unreached
from trilogue.values.comparing.argument_digests import NO_DIGEST, has_digest

_CHANGED: Final = "the actor's state has changed since the call failed"


class Premises:
    """What one attempt has found out about its journal. `refuse` returns the error with which a doubt ends the attempt."""

    def __init__(
        self,
        journal: CallJournal,
        past: Iterable[JournalEntry],
        branches: Branches,
        order: ReplayOrder,
        landmarks: Landmarks,
        refuse: Callable[[str], Exception],
    ) -> None:
        """`past` has the entries of the earlier attempts."""
        self._journal = journal
        self._landmarks = landmarks
        self._refuse = refuse
        self.sends: Callable[[], Iterable[CallRecord]] = tuple  # Describes the one-way sends that the attempt has made.
        self._doubt = ""
        self._cause = ""  # Why rule 2 applies to an awaited call, and so to the sends that have left before it.
        self._has_unchecked_sends = bool(journal.left)
        changed, chosen = journal.get(Kind.CHANGED, ""), journal.get(Kind.CHOSEN, "")
        self._outdated = _entries_before(journal, changed)
        self._waived = _entries_before(journal, None if chosen in self._outdated else chosen)
        self.unreached = Unreached(journal, past, branches, order, self._outdated, self._waived)
        self._furthest: dict[bytes, int] = {}  # By recorded branch: the last place of a request that was made again.
        self._recurred: list[tuple[BaseException, JournalEntry | None]] = []

    def is_waived(self, subject: Subject) -> bool:
        """Return whether the operator has chosen to go on since this request was recorded, or since this call became void."""
        return self._journal.get(Kind.RETRIED if self._journal.is_void(subject) else REQUESTED, subject) in self._waived

    def doubt(self, subject: Subject, text: str) -> None:
        """Note why no new work may rely on the record of this request (rule 4)."""
        if not self._doubt and not self.is_waived(subject):
            self._doubt = text

    def repeated(self, request: BranchRequest, subject: Subject) -> None:
        """Note that a request has this subject, or continues this void call (rules 1 and 2)."""
        journal = self._journal
        self.unreached.reached(request, subject)
        if (entry := journal.get(REQUESTED, subject)) is None:
            return
        # A continuation may be inserted before a removed step, so only its void calls show how far the method has got.
        for one in journal.chain_of(subject) if isinstance(subject, int) else (subject,):
            self._go_by(one)
        if isinstance(subject, int) and (cause := self._cause_for(request, entry, journal.origin_of(subject).draws)):
            self._cause = cause
            digests = [journal.calls[subject].digest, *(one.digest for one in journal.matches.get(subject, ()))]
            if request.call is not None and request.call.digest not in digests:
                self.doubt(subject, f"{self._label_of(subject)} now has other arguments, and {cause}")

    def _go_by(self, subject: Subject) -> None:
        """Note that the replay has come to the place of this request."""
        if (entry := self._journal.get(REQUESTED, subject)) is not None:
            branch = self._journal.origin_of(subject).branch
            self._furthest[branch] = max(entry.place, self._furthest.get(branch, 0))

    def reused(self, request: BranchRequest, result: JournalEntry, work: partial[Any]) -> None:
        """Note that a step gets its recorded result (rule 2)."""
        basis = self._journal.basis_of(name := str(result.subject))
        if basis.arguments is not None and (cause := self._cause_for(request, result, basis.draws)):
            if basis.arguments == NO_DIGEST:
                self.doubt(name, f"the arguments of step {name!r} are too large to compare, and {cause}")
            elif not has_digest(work, basis.arguments):
                self.doubt(name, f"step {name!r} now has other arguments or captured values, and {cause}")

    def _cause_for(self, request: BranchRequest, entry: JournalEntry, draws: int | None) -> str:
        """Return why rule 2 applies to the request that has this entry, or ""."""
        if entry in self._outdated:
            return _CHANGED
        if draws in (None, request.branch.draws) or request.is_nested or self._landmarks.is_order_lost:
            return ""
        is_same_series = self._journal.origin_of(entry.subject).branch == request.branch.id
        return "the method now draws other values from ctx.uuid() or ctx.random before it" if is_same_series else ""

    def check(self, request: BranchRequest | None) -> None:
        """Raise `CannotContinue` unless the request's work may begin, or with None, unless the method may return."""
        if request is not None:
            self.unreached.reached(request, None)
        if (missed := self.unreached.missed_by(request)) is not None:
            label = self._label_of(missed.entry.subject)
            text = f"{label} was begun while the method handled an error, and may have undone earlier work"
            text = text if missed.handles_error else f"{label} is recorded, and {_CHANGED}"
            self.doubt(missed.entry.subject, f"{text}, but the replay no longer gets there")
        if self._cause and self._has_unchecked_sends:
            self._check_sends()
        if request is not None and request.wait is not None and not self._landmarks.is_order_lost:
            self._check_wait(request)
        if self._doubt:
            raise self._refuse(self._doubt)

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
        self._recurred.append((error, revocation if recorded in self._waived else None))

    def revocations_for(self, error: BaseException) -> list[JournalEntry]:
        """Return the entries that revoke the waived failures behind the error that has ended the method."""
        return [revocation for revocation in self._recurred_behind(error) if revocation is not None]

    def needs_waiver(self, error: BaseException) -> bool:
        """Return whether a recorded failure that is not waived is behind the error that has ended the method."""
        return None in self._recurred_behind(error)

    def _recurred_behind(self, error: BaseException) -> list[JournalEntry | None]:
        causes = {id(one) for one in _behind(error, set())} if self._recurred else ()
        return [revocation for recurred, revocation in self._recurred if id(recurred) in causes]

    def release(self) -> None:
        """See `Attempt.release`."""
        self._recurred.clear()
        self._refuse = RuntimeError
        self.sends = tuple


def _entries_before(journal: CallJournal, entry: JournalEntry | None) -> set[JournalEntry]:
    return set() if entry is None else {*journal.entries[: journal.entries.index(entry)]}


def _behind(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    """Yield the error, its causes and its members."""
    if error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        for one in (error.__cause__, error.__context__, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())):
            yield from _behind(one, seen)
