"""One attempt at an event that makes requests: what steps, awaited calls and waits have in common.

Say a method runs `a = await ctx.once("a", f)` and then `await ctx.once("b", g)`, and its worker dies in `g`. The next attempt
runs the method from its start. The *request* for `a` finds its result in the journal, and that for `b` finds none, so `g` runs.

- A request first replays the recorded failures of its subject, one for each time that it is made. It then gets the recorded
  result. If there is none, its work runs.
- A failure is recorded when another request acts on it (``caught``). Repeating the failed step does not count as that until a
  repetition succeeds. So if all repetitions fail, the next attempt has them all again.
- A recorded cancellation waits to recur. If a timeout does not recur, the request raises `TimeoutError`. If another
  cancellation does not, its cause was a failure that is now retried, so the work runs. In a branch that is not fully followed,
  the cause may also have been an unseen timeout, so the attempt fails instead.
- *Absorbed cancellations.* A step's function may absorb a cancellation. A replay, which skips the function, ignores that
  cancellation too.
- A request is committed with the next outcome. It is committed before its work only after a pause of `unrecorded_pause_ms`, or
  if it handles an error.
- *Full journal.* If the journal is full, the event fails with that error and without a retry, whatever the handler makes of it.
- *Obstacle.* If this code cannot continue the journal, the attempt begins no new work, whatever the handler makes of that
  error.
- A closed attempt begins no work, and its steps end with it (``step_runs``).

An attempt is *straight* while its journal began empty, and the handler's own task has only run new steps, one after the other,
without a failure or a timer. There is then nothing to order, to match or to doubt, so the parts that do this are built on first
use (`Attempt.build_parts`). That may happen at any time, even within a step, and changes no record.
"""

import asyncio
import contextlib
import weakref
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextvars import Context
from functools import cached_property, partial
from types import CodeType
from typing import Any, Final, Protocol

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.durable.call_machine import CallPhase
from trilogue.durable.replay import recorded_errors
from trilogue.durable.replay.asyncio_internals import fail_join
from trilogue.durable.replay.attempt_commits import AttemptCommits, CommitHost
from trilogue.durable.replay.branches import Branch, Branches, BranchTimer
from trilogue.durable.replay.caught import OpenFailure, OpenFailures
from trilogue.durable.replay.journal import (
    FAILURES,
    REQUESTED,
    RETURNED,
    CallTooLong,
    Compensations,
    JournalEntry,
    Kind,
    RequestOrigin,
    Subject,
)
from trilogue.durable.replay.matching import Record, Wanted
from trilogue.durable.replay.premises import LookAhead, Premises, asking_choice
from trilogue.durable.replay.recorded_errors import lineage_in, restore, stand_in
from trilogue.durable.replay.recorder import Recorder
from trilogue.durable.replay.replay_order import BranchRequest, ReplayOrder
from trilogue.durable.replay.stalls import PATIENCE_S, Stalls
from trilogue.durable.replay.step_runs import RetryListener, StepEnding, WorkingStep, interrupt
from trilogue.durable.replay.unwanted_tasks import UnwantedTasks
from trilogue.durable.retries import CannotCompensate, CannotContinue
from trilogue.values.class_changes.classes import why_lost

TIMERS_MAX: Final = 100_000
_UNRECORDED_ON_ARRIVAL: Final = frozenset({*FAILURES, Kind.WOKEN, Kind.HANDED})
_STOPPING: Final = CallPhase.STOPPING  # A global is faster to read than an enum's attribute.
_new = tuple.__new__  # Much faster than a `NamedTuple`'s constructor, but it needs all fields.


class Superseded(BaseException):
    """The attempt has ended, as when another worker takes over, so its results are discarded. Handlers must not catch this."""


class AttemptHost(CommitHost, Protocol):
    session: str

    def retry_listener(self) -> RetryListener:
        """Return what reports the attempt's failing steps."""


class PatchRecords(Protocol):
    """Answers `Context.patched` (``code_changes``)."""

    @property
    def has_new_answer(self) -> bool: ...

    def answer(self, attempt: Attempt, name: str, asker: CodeType) -> bool: ...

    def work_begins(self, attempt: Attempt, request: BranchRequest) -> None: ...


class Undoing(Protocol):
    """Orders the work of a handler that has got its stop (``stopping``)."""

    def goes_on(self, branch: Branch) -> None: ...
    def branch_ended(self, branch: Branch, running: Iterable[Branch]) -> None: ...
    async def before_work(self, branch: Branch) -> None: ...


class _OpenRequest:
    __slots__ = ("_attempt", "_request")

    def __init__(self, attempt: Attempt, request: BranchRequest) -> None:
        self._attempt = attempt
        self._request = request

    def __enter__(self) -> BranchRequest:
        return self._request

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._attempt.end_request(self._request, error)


class Attempt:
    # These have defaults here, because most attempts never change them.
    ending: StepEnding | None = None  # Set if steps were at work when the attempt closed.
    compensation: Undoing | None = None  # Set once the handler has got its stop.
    on_caught: Callable[[], None] | None = None  # Is called when a request has acted on failures.
    must_restart = False  # True if the next attempt is due at once, and this one does not count.
    obstacle: CannotContinue | None = None  # *obstacle*
    ahead: LookAhead | None = None  # Set once the attempt only looks ahead.
    patches: PatchRecords | None = None  # Set if the code or the journal has any.

    def __init__(self, host: AttemptHost, recorder: Recorder, branches: Branches, *, may_lag: bool = False) -> None:
        """`may_lag` says that an earlier attempt may have begun work that the journal lacks."""
        self.may_lag = may_lag
        self.working: dict[str, WorkingStep] = {}
        self.machine = host.machine
        self.recorder = recorder
        self.journal = recorder.journal  # What this and earlier attempts have recorded.
        self.branches = branches
        self.is_straight = True
        self.has_past = bool(self.journal.requested)
        self.expected_steps: set[Subject | None] = set()  # They are new because a failed call was replaced, not the code.
        self.advanced: dict[bytes, None] = {}  # The branches that have got an outcome which no earlier attempt has had.
        self.notes: list[JournalEntry] = []  # They are recorded with the next work, because only then is the code trusted.
        self.is_closed = False
        self.overflow = ""  # The text of the error of a *full journal*.
        self.host = host
        self._open_requests = 0
        self._straight_step: BranchRequest | None = None  # The open request, while the attempt is straight.
        self._began_s = self._active_s = branches.root.resumed_s  # The latter is when a request last ended.
        self._mistake: UsageError | None = None
        self.compensations = Compensations()
        self.commits = AttemptCommits(host, recorder, branches)
        if self.journal.entries or not branches.is_sequential:
            self.build_parts(is_replay=True)
        branches.listener = self

    # ------------------------------------------------------------------ the parts that a straight attempt lacks

    def build_parts(self, *, is_replay: bool = False) -> Attempt:
        """End the straight part of the attempt, if it has not ended. Unless `is_replay`, the journal has only that part."""
        if not self.is_straight:
            return self
        journal, branches, step = self.journal, self.branches, self._straight_step
        self.failures = failures = FailureRecords(self)
        recorded = journal.in_order() if is_replay else ()
        self.order = order = ReplayOrder(journal, recorded, branches, self._began_s, failures.timer_fires)
        self.premises = Premises(self.recorder, order.line, self.host.session, is_replay=is_replay)
        self.stalls = Stalls(journal, branches, order, self.premises)
        order.on_stall = self.stalls.look
        if step is not None and step.entry is not None:
            order.enqueue(step, step.entry)
        self._straight_step = None
        self.is_straight = False  # Another thread may ask `is_replaying` meanwhile.
        if self.is_closed:  # A step has outlived the attempt, which must still be freed without a garbage collection.
            order.close()
            self.premises.release()
        return self

    @cached_property
    def order(self) -> ReplayOrder:
        """What gives the branches their outcomes. Like the next three, it is built on first use, in the event loop."""
        return self.build_parts().order

    @cached_property
    def premises(self) -> Premises:
        return self.build_parts().premises

    @cached_property
    def stalls(self) -> Stalls:
        return self.build_parts().stalls

    @cached_property
    def failures(self) -> FailureRecords:
        """The failures on which no request has acted."""
        return self.build_parts().failures

    @cached_property
    def unwanted(self) -> UnwantedTasks:
        return UnwantedTasks(self.journal, self.branches, self.order)

    @property
    def is_replaying(self) -> bool:
        """Whether recorded entries have yet to pass. Any thread may ask."""
        return not self.is_straight and bool(self.order.recorded)

    # ------------------------------------------------------------------ errors, and the end

    def check(self) -> None:
        """Raise `Superseded` if the attempt has ended. Raise its mistake again, because the handler may have caught it."""
        if self.is_closed or self.machine.is_over:
            raise Superseded
        if self.overflow:  # A shared error would collect the tracebacks of thousands of branches.
            raise MessageTooLarge(self.overflow)
        if self._mistake is not None:
            raise self._mistake

    def mistake(self, text: str) -> UsageError:
        """Return an error with which the attempt fails, even if the handler catches it."""
        self._mistake = UsageError(text)
        return self._mistake

    def cannot_continue(self, text: str) -> UsageError:
        """Like `mistake`, for a journal that other code may be able to continue (*obstacle*)."""
        self._mistake = self.obstacle = self.obstacle or self.premises.obstacle() or CannotContinue(text)
        return self._mistake

    def ask_choice(self, doubt: str) -> UsageError:
        """Like `cannot_continue`, for a doubt that an operator can settle."""
        self.obstacle = self.obstacle or asking_choice(doubt)
        return self.cannot_continue(doubt)

    def cannot_compensate(self, reason: str) -> None:
        """Let the stopped event be parked, unless an operator has chosen to go on since its stop."""
        kinds = [one.kind for one in self.journal.entries if one.kind in (Kind.STOPPED, Kind.CHOSEN)]
        if kinds[-1:] != [Kind.CHOSEN]:
            self._mistake = self.obstacle = self.obstacle or CannotCompensate(reason)

    def restart(self) -> Superseded:
        """End the attempt, so that the next one begins at once. Return the error for the running branch."""
        self.must_restart = True
        self.close()
        if (root := self.branches.root).task is not None and self.branches.current() is not root:
            interrupt(root.task)
        return Superseded()

    def is_stopped(self, request: BranchRequest) -> bool:
        """Return whether the handler has got its stop since this request began."""
        return self.machine.phase is _STOPPING and not request.follows_stop

    async def outlast[T](self, wait: Callable[[], Awaitable[T]]) -> T:
        """Repeat the wait after each cancellation, unless the call is over. The task's count keeps those cancellations."""
        while True:
            try:
                return await wait()
            except asyncio.CancelledError:
                if self.machine.is_over:
                    raise

    def check_class(self, lineage: Sequence[str], label: str) -> None:
        """Raise `CannotContinue` if a recorded failure has lost its class, by which the handler may have caught it."""
        if lineage and (reason := why_lost(lineage[0])) is not None:
            raise self.cannot_continue(f"the recorded failure of {label} cannot be loaded: {reason}")

    def obstacle_to_failed(self, error: BaseException, *, is_retried: bool) -> CannotContinue | None:
        if self.ahead is not None:
            self.end_look_ahead(f"the method raises {type(error).__name__}", is_cut=True)
        if self.obstacle is None and self.has_past:
            is_stopped = self.machine.phase is _STOPPING and isinstance(error, asyncio.CancelledError)
            if (is_stopped or not is_retried) and self._mistake is None and not self.journal.is_choice_open:
                self.obstacle = self.premises.obstacle_to(None, "is stopped" if is_stopped else f"raises {error!r:.200}")
            else:
                self.obstacle = self.premises.obstacle()
        return self.obstacle

    def admit(self, request: BranchRequest | None) -> None:
        """Raise `CannotContinue` unless the request's work may begin, or with None, unless the handler may return."""
        if self.has_past and (obstacle := self.premises.obstacle_to(request)) is not None:
            self.obstacle = self.obstacle or obstacle
            raise self.cannot_continue("")

    def check_room(self, what: str, size_bytes: int, requests: int = 0) -> None:
        try:
            self.journal.check_room(size_bytes, requests)
        except CallTooLong as error:
            raise self.lacks_room(what, error) from None

    def lacks_room(self, what: str, error: CallTooLong) -> UsageError:
        """Like `mistake`, for something that cannot be recorded (*full journal*)."""
        if not self.overflow:
            self.overflow = f"{what}: {error}"
            if self.branches.root.task is not None:
                asyncio.get_running_loop().call_soon(self._fail_joins, context=Context())
        self._mistake = MessageTooLarge(self.overflow)
        return self._mistake

    def _fail_joins(self) -> None:
        """End each `gather` that collects errors, because its other branches may wait for days."""
        for branch in () if self.is_closed else self.branches.by_task.values():
            if not branch.is_inside:
                fail_join(branch, MessageTooLarge(self.overflow))

    def raise_mistake(self) -> None:
        """Raise the attempt's mistake, if it has one, because its handler has returned."""
        if self.ahead is not None:
            self.end_look_ahead("the method returns")
        if self._mistake is not None:
            raise self._mistake

    def finish(self) -> None:
        """End the attempt, whose handler has returned. Raises its mistake."""
        self.close()
        self.raise_mistake()
        self.admit(None)

    def close(self) -> None:
        """End the attempt. Each request that remains raises `Superseded`."""
        if not self.is_closed:
            self.is_closed = True
            if self.working and (loop := self.branches.loop) is not None and not loop.is_closed():
                self.ending = StepEnding(self.working, loop, self.journal.limits.step_clean_up_ms / 1000)
            self.branches.listener = None
            if not self.is_straight:
                self.order.close()
                self.stalls.close()
            self.commits.close()
            if self.ahead is not None:
                self.end_look_ahead("the method is interrupted", is_cut=True)

    def release(self) -> None:
        """Note that the closed attempt's handler has ended. Drop the errors and the cycles, so that it is freed at once."""
        if self.ending is not None:
            self.ending.cancel_soon()
        if (root := self.branches.root).last_error is not None:
            recorded_errors.release_frames(root.last_error)
        root.last_error = root.expired = self._mistake = None
        self.compensations = Compensations()
        if self.is_straight:
            return
        self.branches.failed.clear()
        self.compensation = self.on_caught = self.obstacle = self.ahead = None
        self.failures.clear()
        self.premises.release()

    # ------------------------------------------------------------------ requests

    def request(self) -> _OpenRequest:
        """Follow a call or a wait of the running branch during a `with` block."""
        self.check()
        return _OpenRequest(self, self.begin_request())

    def begin_request(self, name: str | None = None, is_nested: bool = False, is_repetition: bool = False) -> BranchRequest:
        """Follow a request of the running branch until `end_request`. A step has a `name`. Call `check` first.

        `is_repetition` says that the step has failed with the same function and arguments.
        """
        branches = self.branches
        branch = branches.current()
        if self.is_straight:
            is_new_step = name is not None and name not in self.journal.requested
            if not is_new_step or is_nested or branch.task is None or self._open_requests:
                self.build_parts()
        if not is_nested:
            branch.is_in_step = name is not None
            if branches.failed or branches.cancelled or self.compensation is not None:
                self.goes_on(branch)
        if not self.is_straight and self.ahead is None:
            self._record_earlier_events(branch, name if is_repetition else None)
        request = BranchRequest(branch, branches.now_s(), is_nested, branch.is_inside, self.machine.phase is _STOPPING)
        request.handles_error = branches.handled_error(branch) is not None
        if name is not None:
            self.work_requested(branch)
        branch.is_inside = True
        self._open_requests += 1
        if self.is_straight:
            self._straight_step = request
        else:
            self.order.stir()
        return request

    def goes_on(self, branch: Branch) -> None:
        """Cancel the tasks that the branch has left behind, because it makes a request or has returned from the handler."""
        self.branches.passed_cancellation(branch)
        if self.compensation is None:
            self.unwanted.goes_on(branch)
        else:
            self.compensation.goes_on(branch)

    def _record_earlier_events(self, branch: Branch, repeated: str | None) -> None:
        """Record the failures on which a new request acts, and the sleeps that have ended."""
        caught = self.failures.acted_on_by(branch)
        if caught and any(one.subject != repeated for one in caught):
            self.failures.record(caught)
            if self.on_caught is not None:
                self.on_caught()
        if branch.last_error is not None:
            recorded_errors.release_frames(branch.last_error)
        self.failures.record_sleeps()

    def end_request(self, request: BranchRequest, error: BaseException | None) -> None:
        branches, branch = self.branches, request.branch
        if error is not None:
            self.build_parts()
            recorded_errors.conceal(error)
            if not isinstance(error, asyncio.CancelledError):
                branches.excuse()
            branch.last_error = None if self.is_closed else error
            is_cancelled = isinstance(error, asyncio.CancelledError) and branch.task is not None and branch.task.cancelling()
            if is_cancelled and not self.is_closed and not request.is_given_up:
                self.failures.note_cancellation(request)
        branch.is_inside = request.was_inside
        branch.outcomes += not request.was_inside
        branch.resumed_s = self._active_s = branches.now_s()
        self._open_requests -= 1
        self._straight_step = None
        if not self.is_straight:
            self.order.drop(request.entry)
            if not request.is_nested:
                branches.passed_cancellation(branch)
                if branch.parent is not None and not self.is_closed:
                    self.unwanted.request_ended(branch)
        if branches.new_timers:
            self._record_timers()

    def identify(self, request: BranchRequest, subject: Subject) -> None:
        request.subject = subject
        request.branch.requests(subject)
        if self.is_straight:
            return
        request.is_retry = self.journal.get(Kind.RETRIED, subject) is not None or subject in self.expected_steps
        self.reach(subject, request.branch)

    def reach(self, subject: Subject, branch: Branch) -> None:
        if (place := self.premises.reached(subject, branch)) and self.ahead is not None:
            self.ahead.reached(branch, place)
        self.order.drop(self.journal.requested.get(subject))

    async def find(self, wanted: Wanted, request: BranchRequest | None = None) -> Record | None:
        """Return the record of a request that is identified by its arguments, or None if it is new (``matching``)."""
        lookup = self.premises.lookup
        if (record := wanted.record or lookup.own(wanted)) is None and any(lookup.left_for(wanted)):
            with self.request() if request is None else contextlib.nullcontext(request) as seeking:
                seeking.wanted = wanted
                await self.seek(seeking)
        if wanted.record is None:
            record = record or lookup.equal(wanted)
            if record is None and self.ahead is not None and not wanted.call.name:  # No stall lets it replace one any more.
                record = next(self.premises.replaceable_by(wanted), None)
            self.premises.take(wanted, record)
        return wanted.record

    async def seek(self, request: BranchRequest) -> None:
        """Wait until the other branches have taken their records, or cannot proceed without this request."""
        request.is_seeking = True
        await self.order.defer(request)
        request.is_seeking = False
        self.check()

    def work_requested(self, running: Branch) -> None:
        """Note that the running branch makes a step or a call, which may compensate for an error."""
        if (handled := self.branches.handled_error(running)) is not None or self.compensations.caught:
            self.compensations.work_requested(handled)

    async def replay_failure(self, request: BranchRequest, label: str) -> None:
        """Raise the next recorded failure of the request's subject, if there is one."""
        assert request.subject is not None
        failures = self.journal.failures.get(request.subject, ())
        while failures and (position := self.failures.replayed.get(request.subject, 0)) < len(failures):
            self.failures.replayed[request.subject] = position + 1
            await self.deliver(request, failure := failures[position])
            if failure.kind == Kind.CANCELLED:
                await self._await_cancellation(request, failure.value, label)
                request.entry = None
                continue
            if failure.kind == Kind.FAILED:
                self.check_class(lineage_in(failure.value), label)
                error = restore(failure.value)
            else:
                self.order.resume_timeouts(request.branch)
                await asyncio.sleep(2 * failure.value + PATIENCE_S)
                error = TimeoutError(f"{label} was cancelled")
            revocation = JournalEntry(Kind.REVOKED, failure.subject, 0, failure.place)
            self.recurs(error, label, failure, revocation if failure.kind == Kind.FAILED else None)
            raise error

    def recurs(self, error: BaseException, label: str, recorded: JournalEntry, revocation: JournalEntry | None) -> None:
        """Note that a branch gets the error of a recorded failure. The entry `revocation` would let its request run again."""
        self.compensations.caught.append(error)
        stand_in(error, note=f"In an earlier attempt, {label} failed, and the handler continued with other work.")
        if revocation is not None:
            advice = "To run it again, let the call go on anyway, or start it afresh: see `trilogue handlers retry`."
            stand_in(error, note=advice)
            self.premises.recurs(error, recorded, revocation)

    async def _await_cancellation(self, request: BranchRequest, recorded_s: float, label: str) -> None:
        is_followed = request.is_nested or all(one.is_followed for one in request.branch.lineage())
        if not is_followed:
            await asyncio.sleep(2 * recorded_s + PATIENCE_S)
        await self.order.defer(request)
        if not is_followed:
            text = f"in an earlier attempt, {label} was cancelled in a task that a replay cannot follow"
            raise self.mistake(f"{text}: create that task in the method with asyncio.create_task, and give it no new context")

    async def defer(self, request: BranchRequest, preview: Callable[[], str] | None = None) -> JournalEntry | None:
        """Wait until the request's work may begin. Raises `CannotContinue` if the replay differs from the journal.

        A request with a `preview` of its arguments may instead get an entry, whose value stands in for its outcome.
        """
        if self.order.recorded or self.order.deferred:
            await self.order.defer(request)
        if self.ahead is not None or (self.has_past and self.premises.must_look_ahead(request)):
            return await self._look_ahead(request, preview)
        if self.compensation is not None and not request.is_nested:
            await self.compensation.before_work(request.branch)
        elif len(self.branches.by_task) > 1 and not request.is_nested and self.unwanted.has_any:
            await self.unwanted.await_ends(request.branch)
        self.check()
        self.admit(request)
        return None

    async def _look_ahead(self, request: BranchRequest, preview: Callable[[], str] | None) -> JournalEntry:
        self.check()
        if self.ahead is None:
            self.obstacle = CannotContinue("the replay differs from the journal")
            end = partial(self.end_look_ahead, self.premises.names_of(request)[1])
            self.ahead = LookAhead(self.journal, self.premises, end, self._cut_look_ahead)
            self.recorder.is_looking_ahead = True
        if (borrowed := self.ahead.assume(request, preview and preview())) is not None:
            return borrowed
        await self.ahead.halt()
        self.check()
        raise self.cannot_continue("")

    def end_look_ahead(self, ending: str, *, is_cut: bool = False) -> None:
        """Let each further request raise the verdict of the look-ahead, if one is under way."""
        if self.ahead is not None and not self.ahead.has_ended:
            self.ahead.close()
            self.recorder.is_looking_ahead = False
            self._mistake = self.obstacle = self.ahead.verdict(ending, is_cut=is_cut)
            self.recorder.is_looking_ahead = True

    def _cut_look_ahead(self) -> None:
        self.end_look_ahead("the method waits outside of its steps", is_cut=True)
        if self.branches.root.task is not None:
            interrupt(self.branches.root.task)

    def begin(self, request: BranchRequest) -> None:
        assert request.subject is not None
        if self.patches is not None:
            self.patches.work_begins(self, request)
        if self.notes:
            for entry in self.notes:
                self.recorder.add(entry)
            self.notes.clear()
        if request.is_inserted:
            self.order.resume_timeouts(request.branch)
        if request.subject not in self.journal.requested:
            self.record_request(request, self.journal.next_place() if self.is_straight else self.order.place_for(request))
        self.may_lag = self.may_lag and not self.branches.is_sequential
        if self.branches.new_timers:
            self._record_timers()

    def record_request(self, request: BranchRequest, place: int) -> None:
        assert request.subject is not None
        if request.subject not in self.journal.requested:
            branch = request.branch
            waited_ms = round(1000 * (request.began_s - branch.resumed_s)) if request.began_s > branch.resumed_s else 0
            may_undo = request.handles_error and request.wait is None
            origin = _new(RequestOrigin, (branch.id, waited_ms, request.is_inserted, may_undo, True, *request.inputs))
            pause_ms = 1000 * (request.began_s - self._active_s)
            has_paused = not request.is_nested and pause_ms >= self.journal.limits.unrecorded_pause_ms
            self.recorder.add(JournalEntry(REQUESTED, request.subject, place, origin), is_decisive=has_paused or may_undo)

    def arrive(self, request: BranchRequest, kind: Kind, value: Any) -> JournalEntry:
        """Give a new outcome its place, and record it unless it is a failure, a wait's or a start's."""
        assert request.subject is not None
        place = self.journal.next_place() if self.is_straight else self.order.place_for(request)
        entry = JournalEntry(kind, request.subject, place, value)
        self.advanced[request.branch.id] = None
        if self.branches.new_timers:
            self._record_timers()
        if self.is_straight:
            request.entry = entry
        else:
            self.order.enqueue(request, entry)
        return entry if kind in _UNRECORDED_ON_ARRIVAL else self.recorder.add(entry)

    async def deliver(self, request: BranchRequest, entry: JournalEntry) -> None:
        """Wait until the branch may have this outcome."""
        is_absorbing = entry in self.order.recorded and entry.kind in (RETURNED, Kind.FAILED)
        absorbed = self.journal.get(Kind.ABSORBED, entry.subject) if is_absorbing else None
        for _ in range(0 if absorbed is None else absorbed.value):  # *absorbed cancellations*
            with contextlib.suppress(asyncio.CancelledError):
                await self.order.turn(request, entry)
        await self.order.turn(request, entry)
        self.check()

    # ------------------------------------------------------------------ failures

    async def new_failure(self, request: BranchRequest, error: Exception) -> OpenFailure:
        """Wait until the branch may have this error. Raise the failure's own error next, outside of any `except` block."""
        await self.deliver(request, entry := self.arrive(request, Kind.FAILED, recorded_errors.describe(error)))
        return OpenFailure(entry, entry.subject, self.compensations.replaced(error, stand_in(restore(entry.value), error)))

    # ------------------------------------------------------------------ the `Listener` of the branches

    def branch_began(self) -> None:
        self.order.stir()

    def branch_ended(self, branch: Branch) -> None:
        self.failures.branch_ended(branch)
        if self.compensation is not None and branch.running:
            self.compensation.branch_ended(branch, branch.running)
        if self.order.recorded:
            self.stalls.ended.add(branch.id)
        self.order.stir()

    def timer_set(self, timer: BranchTimer) -> None:
        self.order.timer_set(timer)

    def timer_ended(self, timer: BranchTimer) -> None:
        self.order.release(timer)

    def timer_due(self, timer: BranchTimer) -> None:
        if timer.is_held:
            self.order.stir()
            return
        if self._open_requests:
            self._record_timers()
        if not self.order.recorded and self.journal.get(Kind.SET, timer.id) and not self.journal.get(Kind.FIRED, timer.id):
            self.order.enqueue_timer(timer)
        else:
            timer.fire()

    def _record_timers(self) -> None:
        timers = self.branches.new_timers
        if timers and not self.order.recorded and not self.is_closed:
            for id in [timer.id for timer in timers]:
                if self.journal.timers < TIMERS_MAX and self.journal.get(Kind.SET, id) is None:
                    self.recorder.add(JournalEntry(Kind.SET, id))
            timers.clear()


class FailureRecords(OpenFailures):
    """Moves an attempt's failures into its journal. The ends of sleeps and timeouts wait with them, until a request acts."""

    def __init__(self, attempt: Attempt) -> None:
        super().__init__(attempt.branches)
        self.replayed: dict[Subject, int] = {}  # How many of each subject's recorded failures the attempt has got.
        self._attempt: Attempt = weakref.proxy(attempt)  # An attempt must be freed without a garbage collection.
        self._recorder = attempt.recorder
        self._by_subject: dict[Subject, list[OpenFailure]] = {}
        self._timeouts: dict[Branch, tuple[BranchTimer, OpenFailure]] = {}  # Each branch's last.
        self._slept: list[JournalEntry] = []  # The sleeps that have ended since the last request.
        self._last_caught: tuple[BaseException, JournalEntry] | None = None  # The last one after the stop.

    def failed(self, failure: OpenFailure, branch: Branch) -> None:
        if failure.error is not None:
            stand_in(failure.error)
        failure.follows_stop |= failure.error is not None and self._attempt.machine.phase is CallPhase.STOPPING
        self.add(failure, branch)
        self._by_subject.setdefault(failure.subject, []).append(failure)

    def succeeded(self, name: str, *, forgets: bool) -> None:
        """Record the open failures of a step that now has a result, or forget them."""
        failures = [one for one in self._by_subject.pop(name, ()) if one in self]
        for failure in failures if forgets else ():
            self.discard(failure)
        if failures and not forgets:
            self.record(sorted(failures, key=lambda one: one.entry.place))

    def revoke(self, error: BaseException) -> bool:
        """Let a step run again whose failure after the stop has ended the handler with this error, and return whether one has.

        That holds even if a `finally` block has acted on the failure.
        """
        caught, entry = self._last_caught or (None, None)
        raised = error, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())
        is_raised = any(one is caught for member in raised for one in recorded_errors.with_originals(member))
        if entry is not None and is_raised:
            self._attempt.premises.revoke([JournalEntry(Kind.REVOKED, entry.subject, 0, entry.place)])
        return entry is not None and is_raised

    def note_cancellation(self, request: BranchRequest) -> OpenFailure | None:
        """Note that the request is cancelled. Return that failure, unless the journal says how the request has ended."""
        subject = request.subject
        if subject is None or request.entry in self._recorder.journal.failures.get(subject, ()):
            return None
        if self._attempt.order.recorded and not ((request.is_inserted or request.is_given_up) and request.entry is None):
            return None
        self._attempt.advanced[request.branch.id] = None
        expired = next((one.expired for one in request.branch.lineage() if one.expired), None)
        kind = Kind.CANCELLED if expired is None else Kind.TIMED_OUT
        is_cancelled_again = not request.is_nested and (task := request.branch.task) is not None and task.cancelling() > 1
        if request.follows_stop and expired is None and is_cancelled_again and not self._attempt.machine.is_over:
            self._attempt.cannot_compensate("its task was cancelled again: cancel only the tasks whose cancelling() is 0")
        entry = JournalEntry(kind, subject, self._attempt.order.place_for(request), self._branches.now_s() - request.began_s)
        failure = OpenFailure(entry, subject, follows_stop=request.follows_stop and expired is not None)
        self.failed(failure, request.branch)
        if isinstance(expired, BranchTimer) and expired.branch in self._timeouts:
            timer, timeout = self._timeouts.pop(expired.branch)
            if timer is expired:
                timeout.entry.value = True
                timeout.subject = subject
                self._by_subject[subject].append(timeout)
        return failure

    def note_late_result(self, request: BranchRequest) -> None:
        """Note that a step has absorbed a cancellation. If a timeout has caused that, a replay need not wait for it."""
        for one in request.branch.lineage():
            timer, timeout = self._timeouts.get(one, (None, None))
            if timeout is not None and timer is one.expired:
                timeout.entry.value = True

    def record(self, caught: Iterable[OpenFailure]) -> None:
        """Let these open failures recur in later attempts."""
        self.record_sleeps()
        for failure in caught:
            self._attempt.check_room(f"the failure of {failure.subject!r} cannot be recorded", len(failure.entry.packed()))
            self.discard(failure)
            self._recorder.add(failure.entry)
            if failure.inputs is not None:
                subject = self.next_failure(str(failure.subject))
                self._recorder.add(JournalEntry(Kind.BASIS, subject, 0, (None, *failure.inputs)))
            if failure.follows_stop and failure.error is not None and failure.entry.kind == Kind.FAILED:
                self._last_caught = failure.error, failure.entry
            if failure.error is not None:
                self._attempt.compensations.caught.append(failure.error)
            failure.error = failure.traceback = failure.task = None
            if failure.entry.kind in FAILURES:
                self.replayed[failure.subject] = self.replayed.get(failure.subject, 0) + 1

    def next_failure(self, name: str) -> bytes:
        return b"%d %s" % (self.replayed.get(name, 0), name.encode(errors="surrogatepass"))

    def record_sleeps(self) -> None:
        while self._slept:
            self._recorder.add(self._slept.pop())

    def timer_fires(self, timer: BranchTimer, entry: JournalEntry) -> None:
        if timer.is_sleep:
            self._slept.append(entry)
        else:
            self.add(failure := OpenFailure(entry, entry.subject), timer.branch)
            self._timeouts[timer.branch] = timer, failure

    def branch_ended(self, branch: Branch) -> None:
        super().branch_ended(branch)
        self._timeouts.pop(branch, None)

    def clear(self) -> None:
        super().clear()
        self._last_caught = None
        self._by_subject.clear()
        self._timeouts.clear()
