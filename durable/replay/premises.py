"""The one rule for replays: before new work, a replay has reached every recorded operation, with equal arguments.

For example, a journal has the step `charge(10)`, and a deploy makes that `charge(12)`. The recorded result may not stand for
the new request, and running it would charge twice. So the call is parked with a `Difference`. The same check precedes a wait,
and the end of the call.

- An *operation* is a call, a one-way send that has left, a wait, or a step that has a result or a recorded failure. An
  unfinished step is one only if it began while the method handled an error, because it may have undone earlier work.
- A replay continues after a difference, as far as it can without new work, so that the reason names all that it can see.
- Work that ``stalls`` inserts need not wait for the operations that lie beyond it.
- Other modules add *doubts* about records, such as a failed call whose journal has expired.
- *Open choice.* An operator's choice to go on anyway is *open* until a replay is complete. The differences that this finds are
  recorded as accepted, and all else is compared as before. If a failure from before the choice recurs and ends the attempt, it
  is revoked, so that its request runs again.
- *Renames.* No choice lets new work run within the past until a look-ahead has found that it is no rename. A deploy's check
  instead stores the `Difference.acceptance` of one reason, which accepts only the arguments and the operations that it names.

A **look-ahead** lets a replay that differs run on without any work, to see which operations are added or renamed.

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
import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final

from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.journal import ANY_NAME, REQUESTED, RETURNED, CallJournal, CallRecord, JournalEntry, Kind, Subject
from trilogue.durable.replay.matching import Lookup, Record, Wanted, arguments_in, label_of, name_of, wait_named_by
from trilogue.durable.replay.recorded_errors import errors_behind
from trilogue.durable.replay.recorder import Recorder
from trilogue.durable.replay.replay_order import BranchRequest, wake_future
from trilogue.durable.retries import ASKS_CHOICE, CannotContinue, Difference

ADDED_SHOWN_MAX: Final = 24
_OPEN_END: Final = "and whatever the method then does with the result"
_PATCH: Final = "To apply an edit only to calls that have not got this far, put it under ctx.patched"
_VARIES: Final = "If the code is unchanged, what varies between attempts belongs inside a step"
_VARYING: Final = re.compile(r"(?<=/)[^\s']+|\w{8,}(?:-\w{4}){3}-\w{12}|(?:\w*\d\w*[-.:@]?)+(?<![-.:@])")  # Keys and ids.
LOOK_AHEAD_S_MAX: Final = 5.0
QUIET_ITERATIONS: Final = 32
"""The look-ahead ends once a branch has halted, and no other has made a request for this many iterations of the event loop."""
SPARE_REQUESTS_MAX: Final = 64
"""It assumes this many requests, and `REQUESTS_PER_OPERATION_MAX` more for each unreached operation."""
REQUESTS_PER_OPERATION_MAX: Final = 4
CLEARED_NAMES_MAX: Final = 256
_WORK: Final = b"work"
_UNDOING: Final = b"undoing"


class Premises:
    """What one attempt has found out about its journal. `line` is what it must repeat, and `session` its actor."""

    def __init__(self, recorder: Recorder, line: Iterable[JournalEntry], session: str, *, is_replay: bool) -> None:
        journal = self._journal = recorder.journal
        self.lookup = Lookup(journal)
        self.match_sends: Callable[[], bool] | None = None  # Returns whether all sends so far must have been made again.
        self.unreached = {one.subject: one.place for one in _operations_in(journal, line)}
        self._nested_undoing = dict(_nested_undoing_in(journal)) if is_replay else {}
        self.passed: dict[Branch, int] = {}  # The last place of an operation that each branch has reached.
        self._recorder = recorder
        self._session = session
        self._found: dict[Hashable, Difference] = {}
        self._changed: dict[Subject, Sequence[str]] = {}  # The names of the arguments that differ, if they are known.
        self._exemptible: set[str] = set()
        self._missing: list[Subject] = []
        self._added: list[tuple[str, str]] = []  # As from `names_of`.
        self._has_added = False  # Whether an accepted addition has begun.
        self._replaced: dict[Hashable, Record] = {}  # By their targets, and the keys that their takers lack.
        self._passed: dict[Hashable, int] = {}  # The last place of a taken record, by its target and its taker's branch.
        self._misplaced: Difference | None = None
        self._doubt = ""
        self._furthest = 0  # The last place of an operation that has been reached.
        self._recurred: list[tuple[BaseException, JournalEntry | None]] = []
        chosen = journal.get(Kind.CHOSEN, "")
        # The entries that precede the operator's last choice to go on.
        self.before_choice = set() if chosen is None else {*journal.entries[: journal.entries.index(chosen)]}

    def reached(self, subject: Subject, branch: Branch) -> int:
        """Note that a branch has come to this request. Return its place if it is a recorded operation, and otherwise 0."""
        if place := self.unreached.pop(subject, 0):
            self._furthest = max(self._furthest, place)
            self.passed[branch] = place
        if self._nested_undoing:
            self._nested_undoing.pop(subject, None)
        return place

    def take(self, wanted: Wanted, record: Record | None) -> None:
        for key in wanted.keys if self._replaced and self._misplaced is None else ():
            own = self._replaced.get((wanted.target, key))
            if own and own.taker and (record is None or not own.equals(own.taker)) and not self._is_settled(own.subject):
                self._note_misplaced(own, own.taker)
        if record is None:
            return
        wanted.record, record.taker = record, wanted
        is_operation = record.subject in self.unreached or record.is_one_way or record.subject in self._journal.gone
        series = record.target, wanted.call.branch
        if (place := self.unreached.get(record.subject, 0)) > self._passed.get(series, 0):
            self._passed[series] = place
        if is_operation or record.subject in self._journal.changed:
            if not record.call.name or record.call.name != wanted.call.name:
                self._replaced |= {(record.target, key): record for key in {*record.keys} - {*wanted.keys}}
            if record.differs_from(wanted):
                self.differs(record.subject, label_of(record.call), label_of(wanted.call))

    def _is_settled(self, subject: Subject) -> bool:
        """Return whether a replacement is accepted. A replay that had to await the outcome could not see what follows."""
        return self._journal.changed.get(subject) == (self._journal.get(RETURNED, subject) is not None)

    def _note_misplaced(self, record: Record, taker: Wanted) -> None:
        """Note that a replaced record's own request has come too. To go on would skip one request, and repeat the other."""
        reason, present = f"{self.names_of(record.call)[0]} is recorded, but another one", label_of(taker.call)
        if taker.call.name:
            self._recorder.add(JournalEntry(Kind.ACCEPTED, taker.addition, 0, False))
        else:
            reason, present = f"{reason} without a name", f"{present}, which needs a name before the call can go on anyway"
        self._misplaced = Difference(f"{reason} now comes first", label_of(record.call), present)

    def replaceable_by(self, wanted: Wanted) -> Iterator[Record]:
        """Yield the unreached operations with the request's target, except those before one that its branch has taken."""
        passed = self._passed.get((wanted.target, wanted.call.branch), -1)
        return (one for one in self.lookup.left_for(wanted) if self.unreached.get(one.subject, passed) > passed)

    def differs(self, subject: Subject, recorded: str, present: str, labels: Sequence[str] = ()) -> None:
        """Note that an operation is requested with other arguments. `labels` names them, if a step's record tells."""
        old, new = (arguments_in(one.rpartition(") to ")[0] or one) for one in (recorded, present))
        names = labels or sorted(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))
        accepted = self._journal.changed_names.get(subject, set())
        if ANY_NAME in accepted or (names and accepted.issuperset(names)):
            return
        self._changed[subject] = names = [one for one in names if one not in accepted]
        self._exemptible.update(one for one in labels if one not in accepted)
        reason = f"{self.names_of(subject)[0]} has other arguments{f' ({", ".join(names)})' if names else ''}"
        self._found[subject] = Difference(reason, recorded, present)

    def adds(self, request: BranchRequest, following: Subject) -> None:
        if not self.may_insert(request):
            (old, recorded), (new, present) = self.names_of(following), self.names_of(request)
            self._added.append((new, present))
            self._found.setdefault(new, Difference(f"{old} is recorded, but {new} now comes first", recorded, present))

    def misses(self, missing: Sequence[Subject], present: str) -> None:
        """Note that the method does not come to these operations. `present` is what it does instead."""
        self._missing = [*missing]
        for subject in missing:
            reason, recorded = self.names_of(subject)
            why = "the method no longer gets there"
            self._found.setdefault(subject, Difference(f"{reason} is recorded, but {why}", recorded, present))
            if self.unreached.get(subject, 0) >= self._furthest:  # What follows says only how far this call had come.
                break

    def passed_over(self) -> list[Subject]:
        return [subject for subject, place in self.unreached.items() if place < self._furthest]

    def is_new(self, request: BranchRequest) -> bool:
        return request.subject not in self._journal.requested and not request.is_retry

    def may_insert(self, request: BranchRequest) -> bool:
        """Return whether an operator has let the request's work run within the recorded past (*renames*)."""
        if (added := self._journal.added) is None:
            return False
        return self.names_of(request)[0] in added if self.is_new(request) else self._journal.is_choice_open

    def clear_to_add(self, requests: Iterable[BranchRequest]) -> None:
        self._recorder.add(JournalEntry(Kind.ADDED, "", 0, sorted({self.names_of(one)[0] for one in requests})))

    def close_choice(self) -> None:
        """Withdraw what an operator's choice has left open, so that it does not apply to later code."""
        if self._journal.is_choice_open or self._journal.added is not None:
            self._recorder.add(JournalEntry(Kind.ACCEPTED, "", 0, False))

    def must_look_ahead(self, request: BranchRequest) -> bool:
        """Return whether the request comes before recorded operations, and no look-ahead has cleared that."""
        if not self.unreached or request.is_inserted or request.is_nested or self._misplaced is not None:
            return False
        return not (self._journal.is_choice_open and self.may_insert(request))

    def doubt(self, subject: Subject, text: str) -> None:
        """Note why no new work may rely on the record of this request, unless an operator has since chosen to go on."""
        if self._journal.get(Kind.RETRIED if self._journal.is_void(subject) else REQUESTED, subject) not in self.before_choice:
            self._doubt = self._doubt or text

    # ------------------------------------------------------------------ the check

    def obstacle_to(self, request: BranchRequest | None, ending: str = "returns") -> CannotContinue | None:
        """Return why the request's work must not begin, or with None, why the method must not end."""
        is_complete = request is None or not (request.is_inserted or request.is_nested)
        missing = [*self.unreached] if is_complete else []
        if request is not None and request.is_nested and not request.handles_error:
            missing = [one for one, branch in self._nested_undoing.items() if branch == request.branch.id]
        if is_complete and self.lookup.sends and (self.match_sends is None or self.match_sends() or request is None):
            self.lookup.sends = [one for one in self.lookup.sends if one.taker is None]
            missing += [one.subject for one in self.lookup.sends if one.subject not in self._journal.gone]
        for subject in self.unreached if self._journal.is_choice_open else ():  # A choice does not cover what has run since.
            origin = self._journal.origin_of(subject)
            if origin.is_inserted and (is_complete or (request is not None and origin.branch == request.branch.id)):
                self.doubt(subject, f"{self.names_of(subject)[1]} has run since the last choice, but is no longer reached")
        if self._journal.is_choice_open and not (self._doubt or self._misplaced):
            self._accept(missing, is_complete)
            return None
        if missing:
            self.misses(missing, f"the method {ending}" if request is None else self.names_of(request)[1])
        if self._journal.added is not None and not (self._journal.is_choice_open or self._found):
            self._has_added |= request is not None and self.may_insert(request)
            if self._has_added and is_complete:
                self.close_choice()
        return self.obstacle()

    def obstacle(self, *, is_open_ended: bool = False) -> CannotContinue | None:
        """Return what has been found so far. `is_open_ended` says that further additions may follow the known ones."""
        if self._misplaced is not None:
            return self._misplaced
        if self._found and not self._journal.is_choice_open:
            return self._difference(is_open_ended)
        return asking_choice(self._doubt) if self._doubt else None

    def _difference(self, is_open_ended: bool) -> Difference:
        found = Difference.of_all(self._found.values())
        added = [label for _, label in self._added]
        if omitted := added[ADDED_SHOWN_MAX:]:
            added[ADDED_SHOWN_MAX:] = [f"{len(omitted):,} more"]
        found.added = [*added, _OPEN_END] if added and is_open_ended else added
        found.remedies = [_PATCH] if added else [_PATCH, _VARIES]
        if names := tuple(sorted(self._exemptible)):
            exemption = f"uncompared={names if names[1:] else names[0]!r}"
            found.remedies = [f"If the step's effect stands with either value, pass {exemption}", *found.remedies]
        additions = [JournalEntry(Kind.ADDED, "", 0, sorted({name for name, _ in self._added}))] if added else []
        found.acceptance = [*self._acceptance_of(self._missing), *additions]
        return found

    def _acceptance_of(self, missing: Iterable[Subject]) -> list[JournalEntry]:
        changed = (JournalEntry(Kind.ACCEPTED, subject, 0, names or True) for subject, names in self._changed.items())
        return [*changed, *(JournalEntry(Kind.ACCEPTED, subject, 0, False) for subject in missing)]

    def _accept(self, missing: list[Subject], is_complete: bool) -> None:
        for entry in self._acceptance_of(missing):
            self._recorder.add(entry)
            self._nested_undoing.pop(entry.subject, None)
        self._found.clear()
        self._changed.clear()
        if is_complete:
            self.unreached.clear()
            self._recorder.add(JournalEntry(Kind.ACCEPTED, "", 0, False))

    def names_of(self, request: Subject | CallRecord | BranchRequest) -> tuple[str, str]:
        """Name a request in general, without what varies from call to call, and in full."""
        if isinstance(request, BranchRequest):
            request = request.wanted.call if request.wanted else "" if request.subject is None else request.subject
        if isinstance(request, int):
            request = self._journal.calls[request]
        elif not isinstance(request, CallRecord) and request in self.lookup.records:
            request = self.lookup.records[request].call
        if isinstance(request, CallRecord):
            kind, label = request.method, label_of(request)
            if request.session:
                return f"a call of {kind} to {class_of(request.session)}" if kind else "a message", label
        elif isinstance(request, bytes):
            is_sleep, name = wait_named_by(request)
            kind = label = f"the {'sleep' if is_sleep else 'wait for signal'} {name!r}"
        else:
            kind = label = f"step {request!r}"
        return in_general(kind, self._session), label

    # ------------------------------------------------------------------ recorded failures

    def recurs(self, error: BaseException, recorded: JournalEntry, revocation: JournalEntry) -> None:
        """Note that a branch gets the error of a recorded failure, which the entry `revocation` would take back."""
        self._recurred.append((error, revocation if recorded in self.before_choice else None))

    def revoke(self, revocations: Iterable[JournalEntry]) -> None:
        """Take failures back. The method then takes another path, so the next replay accepts what it finds."""
        for entry in (*revocations, JournalEntry(Kind.ACCEPTED, "", 0, True)):
            self._recorder.add(entry)

    def revocations_for(self, error: BaseException) -> list[JournalEntry | None]:
        """Return the entry that revokes each recorded failure behind this error, or None for one that no choice follows."""
        causes = {id(one) for one in errors_behind(error)} if self._recurred else ()
        return [revocation for recurred, revocation in self._recurred if id(recurred) in causes]

    def release(self) -> None:
        self._recurred.clear()
        self.passed.clear()
        self.match_sends = self._misplaced = None
        for record in self.lookup.records.values():
            record.taker = None


def in_general(text: str, session: str) -> str:
    """Replace the numbers and ids in a text about this actor's call, so that the text fits similar calls too."""
    before, quote, quoted = text.partition("'")
    if key := session.partition("/")[2]:
        quoted = re.sub(rf"(?<!\w){re.escape(key)}(?!\w)", "#", quoted)
    return _VARYING.sub("#", before + quote + quoted)


def asking_choice(doubt: str) -> CannotContinue:
    error = CannotContinue(f"{doubt}. {ASKS_CHOICE}")
    error.asks_choice = True
    return error


def _operations_in(journal: CallJournal, line: Iterable[JournalEntry]) -> Iterator[JournalEntry]:
    # A call that is made again gets another seq, and so the uses of its handle get other names.
    repeated = {f" {call.session} call " for at, call in enumerate(journal.calls) if journal.is_repeated_afresh(at)}
    seen: set[Subject] = set()
    cut: set[JournalEntry] = set()
    for entry in line:
        subject = entry.subject
        if entry.kind == Kind.STOPPED:  # It may have moved before requests that an attempt has made without getting it.
            cut = {*journal.entries[: journal.entries.index(entry)]}
        if entry.kind not in (REQUESTED, RETURNED) or subject in seen:
            continue
        seen.add(subject)
        if isinstance(subject, str):
            has_ended = journal.get(RETURNED, subject) is not None or subject in journal.failures
            is_stale = journal.get(Kind.USED, subject) is not None and any(one in subject for one in repeated)
            if is_stale or not (has_ended or journal.origin_of(subject).handles_error):
                continue
        if entry not in cut:
            yield entry


def _nested_undoing_in(journal: CallJournal) -> Iterator[tuple[Subject, bytes]]:
    """Yield the steps that began while the function of an unfinished step handled an error, with their branches."""
    outer: dict[bytes, Subject] = {}  # Each branch's last request that is not within a step.
    for subject, entry in journal.requested.items():
        origin = journal.origin_of(subject)
        if entry.place:
            outer[origin.branch] = subject
        elif origin.handles_error and (name := outer.get(origin.branch)):
            is_unfinished = journal.get(RETURNED, name) is None and name not in journal.failures
            if is_unfinished and subject not in journal.gone:
                yield subject, origin.branch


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
