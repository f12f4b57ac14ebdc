"""Lets a replay that differs from its journal run on without any work, to see which operations are added or renamed.

Say the journal has the steps "charge" and "mail", and the code now begins with "pay". Only what follows tells an added step
from a renamed one, which would charge again. So "pay" is *assumed*: it does not run, and borrows the result of "charge". If the
method then comes to "charge", the step is added. If it comes to "mail", it has passed over "charge", and looks like a rename.

- An assumed request borrows the outcome of the next unreached operation of its kind, or else gets None.
- A branch halts at a request that is recorded as unfinished, or that lies beyond the recorded past.
- The *gap* of an assumed request lies between the recorded operations that its branch reaches before and after it. It looks
  like a rename of an unreached operation in its gap, and of any unreached one that has its arguments. Steps and children count
  as one kind, because either may have had the effect. Those that handle an error are another kind, and what has followed a
  revoked failure is expected to be gone.
- A borrowed outcome may mislead the method. So if that gets no further, only an operation with the same parameters counts.
- Nothing that the method does meanwhile is recorded or emitted, and no child is stopped.
"""

import asyncio
import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final

from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.journal import RETURNED, CallJournal, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching import arguments_in, name_of, wait_named_by
from trilogue.durable.replay.premises import Premises
from trilogue.durable.replay.replay_order import BranchRequest, wake_future
from trilogue.durable.retries import CannotContinue, Difference

LOOK_AHEAD_S_MAX: Final = 5.0
QUIET_ITERATIONS: Final = 32
"""The look-ahead ends once a branch has halted, and no other has made a request for this many iterations of the event loop."""
SPARE_REQUESTS_MAX: Final = 64
"""It assumes this many requests, and `REQUESTS_PER_OPERATION_MAX` more for each unreached operation."""
REQUESTS_PER_OPERATION_MAX: Final = 4
CLEARED_NAMES_MAX: Final = 256
_WORK: Final = b"work"
_UNDOING: Final = b"undoing"


@dataclass(slots=True, eq=False)
class _Assumed:
    request: BranchRequest
    kind: bytes
    arguments: dict[str, str]
    after: int  # These two are the places that bound its gap.
    before: float = math.inf
    is_beyond: bool = False  # True if no unreached operation lies ahead of it.


class LookAhead:
    """The look-ahead of one attempt. It calls `end` when it is quiet, and `cut` when its time is up."""

    def __init__(self, journal: CallJournal, premises: Premises, end: Callable[[], None], cut: Callable[[], None]) -> None:
        self.has_ended = False
        self._journal = journal
        self._premises = premises
        self._end = end
        self._assumed: list[_Assumed] = []
        self._room = SPARE_REQUESTS_MAX + REQUESTS_PER_OPERATION_MAX * len(premises.unreached)
        self._recorded = [(place, subject) for subject, place in premises.unreached.items()]
        self._revoked_place = _revoked_place(journal)
        self._lenders = self._unreached_by_kind()
        self._by_branch = defaultdict[Branch, list[_Assumed]](list)  # Those whose gaps are open.
        self._by_ancestor = defaultdict[Branch, list[_Assumed]](list)
        self._halted: list[asyncio.Future[None]] = []
        self._is_cut = False
        self._quiet = 0
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(LOOK_AHEAD_S_MAX, cut, context=Context())

    def _unreached_by_kind(self) -> dict[bytes, list[tuple[int, Subject]]]:
        found = defaultdict[bytes, list[tuple[int, Subject]]](list)
        for subject, place in self._premises.unreached.items():
            if place < self._revoked_place:
                work = _UNDOING if self._journal.origin_of(subject).handles_error else _WORK
                found[name_of(subject)[0] if isinstance(subject, bytes) else work].append((place, subject))
        return found

    # ------------------------------------------------------------------ the replay

    def reached(self, branch: Branch, place: int) -> None:
        """Note that a branch has come to the recorded operation with this place."""
        self._quiet = 0
        for assumed in self._by_ancestor.pop(branch, ()), *(self._by_branch.pop(one, ()) for one in branch.lineage()):
            for one in assumed:
                if one.after < place < one.before:
                    one.before = place

    def assume(self, request: BranchRequest, preview: str | None) -> JournalEntry | None:
        """Return the outcome that a request borrows, or None if it must halt. It has no `preview` if it can take no outcome."""
        premises, self._quiet = self._premises, 0
        after = max(premises.passed.get(one, -1) for one in request.branch.lineage())
        is_beyond = next(reversed(premises.unreached.values()), -2) < after or not premises.unreached
        if not premises.is_new(request):
            is_step = isinstance(request.subject, str) and preview is not None and not is_beyond
            return JournalEntry(RETURNED, "") if is_step else None  # A failed step may lie within the past.
        if not premises.unreached or request.is_nested:
            return None
        kind = request.wait[0] if request.wait is not None else _UNDOING if request.handles_error else _WORK
        self._assumed.append(assumed := _Assumed(request, kind, _shown_in(preview or ""), after, is_beyond=is_beyond))
        self._by_branch[request.branch].append(assumed)
        for one in request.branch.lineage():
            self._by_ancestor[one].append(assumed)
        if is_beyond or preview is None or len(self._assumed) >= self._room:
            self._is_cut |= not is_beyond
            return None
        return JournalEntry(RETURNED, "", 0, self._borrowed(assumed))

    def _borrowed(self, assumed: _Assumed) -> Any:
        lenders = self._lenders[assumed.kind]
        at = bisect_right(lenders, assumed.after, key=lambda one: one[0])
        while at < len(lenders):
            _, subject = lenders.pop(at)
            if subject in self._premises.unreached:
                outcome = self._journal.get(RETURNED if assumed.request.wait is None else Kind.WOKEN, subject)
                is_alike = isinstance(subject, int) == (assumed.request.subject is None)
                return outcome.value if outcome is not None and is_alike else None
        return None

    async def halt(self) -> None:
        if not self.has_ended:
            if not self._halted:
                self._loop.call_soon(self._tick, context=Context())
            self._halted.append(halted := self._loop.create_future())
            await halted

    def _tick(self) -> None:
        self._quiet += 1
        if self._quiet >= QUIET_ITERATIONS:
            self._end()
        elif not self.has_ended:
            self._loop.call_soon(self._tick)

    def close(self) -> None:
        self.has_ended = True
        self._timer.cancel()
        for halted in self._halted:
            wake_future(halted)

    # ------------------------------------------------------------------ the verdict

    def verdict(self, ending: str, *, is_cut: bool) -> CannotContinue:
        """Return why the attempt ends. `ending` says what the method has done last, and `is_cut` that it might have gone on."""
        premises, journal = self._premises, self._journal
        is_whole = not (is_cut or self._is_cut)
        if renames := [*self._renames(is_whole)]:
            return self._refusal(renames)
        added = [one.request for one in self._assumed if not one.is_beyond]
        if journal.is_choice_open:
            if len(journal.added or ()) > CLEARED_NAMES_MAX:
                return CannotContinue("each replay has steps or calls with other names: make those names inside a step")
            premises.clear_to_add([one.request for one in self._assumed])
            cleared = CannotContinue("the next attempt applies the operator's choice")
            cleared.is_restart = True
            return cleared
        for one in self._assumed:
            if not one.is_beyond:
                premises.adds(one.request, self._next_after(one.after))
        is_certain = not added or is_whole
        is_open_ended = not is_whole and any(one.before == math.inf and not one.is_beyond for one in self._assumed)
        premises.misses([*premises.unreached] if is_certain else premises.passed_over(), ending)
        return premises.obstacle(is_open_ended=is_open_ended) or CannotContinue("its replay has taken too long")

    def _next_after(self, after: int) -> Subject:
        return self._recorded[min(bisect_right(self._recorded, after, key=lambda one: one[0]), len(self._recorded) - 1)][1]

    def _renames(self, is_whole: bool) -> Iterator[tuple[Subject, BranchRequest]]:
        """Yield each unreached operation with the request that seems to be its new form."""
        left, unpaired = self._unreached_by_kind(), set[Branch]()
        arguments = {subject: self._arguments_of(subject) for _, subject in (*left[_WORK], *left[_UNDOING])}
        by_values = {(kind, _values_in(arguments[one])): one for kind in (_WORK, _UNDOING) for _, one in reversed(left[kind])}
        pairs: list[tuple[Subject, _Assumed]] = []
        for one in self._assumed:
            candidates = left[one.kind]
            at = bisect_right(candidates, one.after, key=lambda candidate: candidate[0])
            is_in_gap = at < len(candidates) and candidates[at][0] < one.before
            if is_in_gap and (one.request.wait is None or one.before < math.inf or one.request.branch not in unpaired):
                pairs.append((candidates.pop(at)[1], one))
            elif (values := _values_in(one.arguments)) and (one.kind, values) in by_values:
                yield by_values.pop((one.kind, values)), one.request
            else:
                unpaired.add(one.request.branch)  # If its last wait is removed, the method goes on to work, and to later waits.
        furthest = max(self._premises.passed.values(), default=-1)
        is_explained = is_whole and not any(place > furthest for some in left.values() for place, _ in some)
        for subject, one in pairs:
            is_alike = one.request.wait is not None or (one.arguments and one.arguments.keys() == arguments[subject].keys())
            if one.before < math.inf or is_explained or is_alike:
                yield subject, one.request

    def _arguments_of(self, subject: Subject) -> dict[str, str]:
        journal = self._journal
        return _shown_in(journal.calls[subject].preview if isinstance(subject, int) else journal.inputs_of(subject)[2])

    def _refusal(self, renames: list[tuple[Subject, BranchRequest]]) -> Difference:
        premises, ((subject, request), *_) = self._premises, renames
        former = wait_named_by(subject)[1] if isinstance(subject, bytes) else subject
        if isinstance(former, str) and request.subject is not None:
            remedy = f"If it is the same operation, pass formerly={former!r}"
        else:
            remedy = "If it is the same operation, give it its former form and name"
        parts = []
        for subject, request in renames:
            (old, recorded), (new, present) = premises.names_of(subject), premises.names_of(request)
            if isinstance(subject, int) and (name := self._journal.calls[subject].name):
                recorded += f", named {name!r}"
            if request.wanted is not None and request.wanted.call.name:
                present += f", named {request.wanted.call.name!r}"
            parts.append(Difference(f"{old} is recorded, but {new} now stands in its place", recorded, present))
        refusal = Difference.of_all(parts)
        refusal.is_rename, refusal.asks_choice = True, False
        refusal.remedies = [f"{remedy}. Otherwise choose between the two with ctx.patched"]
        premises.close_choice()
        return refusal


def _revoked_place(journal: CallJournal) -> float:
    """Return the place of the first request that runs again, if a revocation has opened the present choice."""
    opening = journal.get(Kind.ACCEPTED, "")
    if opening is None or not (opening.value and journal.is_choice_open):
        return math.inf
    caught = (one for one in journal.entries if one.kind == Kind.CAUGHT and journal.is_void(one.subject))
    revoked = {one.subject for one in (*caught, *(one for one in journal.entries if one.kind == Kind.REVOKED))}
    return min((one.place for subject, one in journal.requested.items() if subject in revoked and one.place), default=math.inf)


def _shown_in(preview: str) -> dict[str, str]:
    """Return a preview's values by their names, or else by their positions."""
    return arguments_in(preview) or {str(at): one for at, one in enumerate(preview.split(", ")) if one}


def _values_in(arguments: dict[str, str]) -> tuple[tuple[str, str], ...]:
    """Leave out the keys, because that of a step derives from its name."""
    return tuple(sorted(one for one in arguments.items() if "key" not in one[0]))
