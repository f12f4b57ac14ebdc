"""The attempt at an event that makes requests, as its ``handler_call`` sees it: its steps, awaited calls, waits and stop.

A call has at most one, because it ends after such an event. Most calls have none. This module also finds an event's key and
seed (``handlers.keys``), and the work that its end would lose, for which the event fails with `UsageError`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import filterfalse, islice
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.actors.protocol.format.handler_sessions import OpenWaits
from trilogue.commits.calls.continuations import Continuation
from trilogue.commits.commit import pack
from trilogue.commits.long_calls import LISTED_NAMES_MAX
from trilogue.durable.call_machine import CallPhase
from trilogue.durable.handlers.event import Event, EventWithHeaders
from trilogue.durable.handlers.running_call import NO_START, CallStart, start_of
from trilogue.durable.replay.attempt import Attempt, AttemptHost
from trilogue.durable.replay.branches import Branch, Branches
from trilogue.durable.replay.call_values import Send
from trilogue.durable.replay.children.awaited_calls import AwaitedCalls
from trilogue.durable.replay.children.handles import HandleSteps
from trilogue.durable.replay.children.issuing import AwaitingHost
from trilogue.durable.replay.code_changes import FormerNames
from trilogue.durable.replay.journal import JournalEntry, KeptMessage, Kind, Subject
from trilogue.durable.replay.once import Steps
from trilogue.durable.replay.recorder import end_of
from trilogue.durable.replay.step_runs import StepRun, interrupt, is_task_cancelled
from trilogue.durable.replay.stopping import Stop
from trilogue.durable.replay.waits import WaitRunner
from trilogue.durable.workers.calls.worker_services import StepServices
from trilogue.durable.workers.failure_reports import FailuresHost, StepFailures
from trilogue.values.comparing.surroundings import Surroundings


class HeldUndoing(NamedTuple):
    """Something that takes effect only with the event's commit, and that the handler has asked for while it handled `error`."""

    error: BaseException
    what: str
    send: object | None  # None for a timer.


def check_tasks(branches: Branches) -> None:
    """Cancel the tasks that the handler's own code has left running at its return, and raise `UsageError` if there are any."""
    if left := [one.task for one in branches.by_task.values() if one.task is not None and _is_left(one, branches)]:
        name = _name_of(left[0])
        for task in left:
            interrupt(task)
        advice = "await it or cancel it. Work that should go on belongs in a one-way call, or in a resource"
        raise UsageError(f"the task {name} is still running at the handler's return, so its work would be lost: {advice}")


def _is_left(branch: Branch, branches: Branches) -> bool:
    if not branch.is_own or branch.task is None or branch.task.done():
        return False
    lineage = [one for one in branch.lineage() if one.parent is not None]
    is_cancelled = any(one.task is not None and (one.task.cancelled() or is_task_cancelled(one.task)) for one in lineage)
    return not is_cancelled and all(one.born > branches.excused_ticks for one in lineage)


def _name_of(task: asyncio.Task[Any]) -> str:
    work = task.get_coro()
    return str(getattr(work, "__qualname__", None) or repr(work))


def lost_undoing(
    error: BaseException,
    undoings: Sequence[HeldUndoing],
    held: Sequence[object],
    discarded: Sequence[tuple[str, BaseException | None]],
    outer: BaseException | None,
) -> UsageError | None:
    """Return the mistake of a handler that has reacted to an error in vain, because it has then raised `error`.

    `held` has the sends that have not left. `outer` is what the program was handling before the handler began.
    """
    causes = {id(one) for one in _within(error, set())} - {id(outer)}

    def is_behind(handled: BaseException | None) -> bool:  # Each cancelled task has an error of its own.
        return id(handled) in causes or (isinstance(handled, asyncio.CancelledError) and handled is not outer)

    sends = {*map(id, held)}
    texts = [text for text, handled in discarded if is_behind(handled)]
    for handled, what, send in undoings:
        if is_behind(handled) and (send is None or id(send) in sends):
            advice = "await a call or a step instead, or return instead of raising"
            texts.append(f"{what} reacts to {type(handled).__name__}, but the handler then raises, which discards it: {advice}")
    if not texts:
        return None
    mistake = UsageError(texts[0])
    mistake.__context__ = error
    return mistake


def _within(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    if error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        for one in (error.__cause__, error.__context__, *(error.exceptions if isinstance(error, BaseExceptionGroup) else ())):
            yield from _within(one, seen)


class RequestsHost(AttemptHost, AwaitingHost, FailuresHost, Protocol):
    event: Event
    origin: Continuation | None
    sender_id: str
    start: CallStart
    step_work: StepServices

    @property
    def context(self) -> Any: ...

    @property
    def is_rebuilt(self) -> bool: ...

    async def keep(self, deaths: int = 0) -> None: ...

    def awaited_calls(self) -> AwaitedCalls: ...

    def surroundings(self) -> Surroundings:
        """Return what the handler has from outside its call."""

    def changed_fields(self) -> Collection[str]:
        """Return the names of the state's fields that the event has changed so far."""

    def whole_start(self) -> CallStart:
        """Return `start` with the defaults that are constant."""

    def work(self, step: StepRun, function: Callable[[], Any]) -> Awaitable[Any]:
        """Call a step's function without blocking other sessions."""

    def wait(self, woken: asyncio.Future[None], due_us: int) -> Awaitable[None]:
        """Wait until `woken` is done, or until the time `due_us` unless that is 0."""


class EventRequests:
    def __init__(self, host: RequestsHost, attempt: Attempt) -> None:
        self.attempt = attempt
        self.steps: Steps | None = None
        self.awaited: AwaitedCalls | None = None
        self.handles: HandleSteps | None = None
        self.waits: WaitRunner | None = None
        self.failing: StepFailures | None = None
        self.awaited_positions: list[int] = []  # Of the awaited calls among the next commit's sends.
        self._host = host
        self._stop: Stop | None = None

    @cached_property
    def former_names(self) -> FormerNames:
        return FormerNames(self.attempt)

    def own_steps(self) -> Steps:
        if self.steps is None:
            self.record_start()
            first = self._host.origin or self._host.event
            event = self._host.session, first.seq or (first.timer, first.at_us)
            self.steps = Steps(self.attempt, self._host.work, event, self._host.surroundings, self._host)
        return self.steps

    def own_awaited(self, chain: Sequence[str]) -> AwaitedCalls:
        """Return the awaited calls. `chain` has the actors that wait for this event, including its own."""
        if self.awaited is None:
            self.record_start()
            self.awaited = AwaitedCalls(self.attempt, self._host, chain)
        return self.awaited

    def own_waits(self) -> WaitRunner:
        if self.waits is None:
            self.record_start()
            wait = self._host.wait if self.attempt.journal.get(Kind.DIGESTS, "") is None else self._compare_and_wait
            self.waits = WaitRunner(self.attempt, wait, self._held_target, self.former_names)
            self.copy_message()
        return self.waits

    async def _compare_and_wait(self, woken: asyncio.Future[None], due_us: int) -> None:
        """Other branches may arrive where the call was suspended before this wait, or during it (``step_changes``)."""
        if self.steps is not None and self.steps.changes is not None:
            self.steps.changes.compare()
        await self._host.wait(woken, due_us)
        if self.steps is not None and self.steps.changes is not None and not self.attempt.is_closed:
            self.steps.changes.compare()

    def held_sends(self) -> list[Send]:
        """Return the one-way sends that will leave only when the event ends."""
        if self.awaited is None and self.attempt.journal.left:  # Only the issuer knows which have left in earlier attempts.
            self._host.awaited_calls()
        if self.awaited is not None:
            return self.awaited.issuer.held_back()
        return [send for send in self._host.sends if id(send) not in self.attempt.branches.expressions.calls]

    def _held_target(self) -> str | None:
        return next((session for session, _ in self.held_sends()), None) if self._host.sends else None

    def own_failing(self) -> StepFailures:
        if self.failing is None:
            self.failing = StepFailures(self._host, self.attempt, self._host.step_work.retrying)
        return self.failing

    def close(self, *, has_failed: bool) -> None:
        self.attempt.close()
        if self.awaited is not None:
            self.awaited.stops.close()
            if has_failed:
                self.awaited.fail()

    def release(self) -> None:
        self.attempt.release()
        if self.steps is not None:
            self.steps.refusals.clear()
            self.steps.changes = None
        if self._stop is not None:
            self._stop.release()
        if self.failing is not None:
            self.failing.release()
        self.awaited = self.handles = self.failing = self.waits = None

    def revoke_failures(self, error: BaseException) -> bool:
        """Return whether the next attempt runs a request again whose failure is behind this error (``premises``)."""
        if revocations := [*filter(None, self.attempt.premises.revocations_for(error))]:
            self.attempt.premises.revoke(revocations)
        return bool(revocations)

    # ------------------------------------------------------------------ what the journal keeps beside the requests

    @property
    def recorded_start(self) -> CallStart:
        entry = self.attempt.journal.get(Kind.STARTED, "")
        return NO_START if entry is None else start_of(entry.value)

    def record_start(self) -> None:
        host, recorded = self._host, self.recorded_start if self.attempt.journal.entries else NO_START
        if (start := host.whole_start()) != recorded:
            arguments = start.arguments
            arguments_bytes = sum(map(len, arguments.values())) + len(pack([*arguments])) if arguments else 1
            try:
                self.attempt.journal.check_room(len(start.state) + arguments_bytes)
            except MessageTooLarge:
                start = start._replace(state=recorded.state, arguments=recorded.arguments)  # The key depends on the rest.
                host.start, is_decisive = start._replace(state=host.start.state, arguments=host.start.arguments), True
            else:
                is_decisive = host.start != recorded or (start.has_used_cause and recorded.cause > 0)
                host.start = start
            if start != recorded:
                self.attempt.recorder.add(JournalEntry(Kind.STARTED, "", 0, start.stored()), is_decisive=is_decisive)

    def journal_end(self, room_bytes: int) -> Sequence[Any]:
        end, attempt = () if self.awaited is None else self.awaited.journal_end(room_bytes), self.attempt
        if end or attempt.patches is None or not attempt.patches.has_new_answer:
            return end
        return end_of(attempt.journal, attempt.recorder.reported, room_bytes, lambda _: None)

    def refuse_unless_chosen(self, reason: str) -> None:
        """Park the event with this reason, unless an operator has let it go on anyway."""
        journal = self.attempt.journal
        if journal.get(Kind.CHOSEN, "") is None:
            if not journal.entries:  # The operator's choice needs a journal to join.
                self.attempt.recorder.add(JournalEntry(Kind.STARTED, "", 0, NO_START.stored()))
            raise self.attempt.ask_choice(reason)

    def copy_message(self) -> bool:
        """Add the event's message to the journal (``rules.next_commits``). Return whether it was added."""
        event, recorder = self._host.event, self.attempt.recorder
        if event.timer or recorder.journal.get(Kind.MESSAGE, "") is not None:
            return False
        headers = event.packed_headers if type(event) is EventWithHeaders else b""
        with suppress(MessageTooLarge):
            recorder.journal.check_room(len(event.body) + len(headers))
            kept = KeptMessage(self._host.sender_id, event.at_us, event.body, headers, event.sent_at_us)
            recorder.add(JournalEntry(Kind.MESSAGE, "", 0, kept))
            return True
        return False

    # ------------------------------------------------------------------ signals, suspension and the stop

    def open_waits(self) -> OpenWaits | None:
        """Return the first signals, sleeps and actors that the event waits for, or None if this attempt cannot tell."""
        attempt, waits = self.attempt, dict[str, int]()
        if attempt.order.recorded or attempt.ahead is not None:
            return None
        if attempt.machine.waits is not None:
            for wait in islice(attempt.machine.waits.open, LISTED_NAMES_MAX):
                waits[f"{'sleep' if wait.is_sleep else 'signal'}:{wait.name}"] = wait.due_us
        if self.awaited is not None and (unanswered := self.awaited.unanswered):
            for request in [*islice(filterfalse(attrgetter("entry"), unanswered), LISTED_NAMES_MAX)]:
                waits[f"actor:{unanswered[request]}"] = 0
        return [*waits.items()] or (None if attempt.is_closed else ())

    def signalled(self) -> None:
        if self._stop is None and self.attempt.machine.phase is CallPhase.STOP_DUE:
            self._stop = Stop(self.attempt, self._stop_delivered)
            if self.attempt.journal.calls:
                self._host.hold_awaited()
            if self.attempt.ending is not None:  # The handler has failed, and only its last steps are awaited.
                self.attempt.ending.cancel_soon()
        if self.waits is not None:
            self.waits.wake()

    def _stop_delivered(self) -> None:
        if self.awaited is not None:
            self.awaited.stops.stop_delivered()

    def suspend(self, brief_us: int) -> bool:
        """Suspend the machine if the event only waits, and is not due within `brief_us`."""
        machine, now_us = self.attempt.machine, self._host.now_us()
        if self.waits is None or machine.is_over:
            return False
        is_idle = self.waits.only_waits and (self.awaited is None or not self.awaited.stops.is_storing)
        is_suspended = is_idle and not self.waits.refuse_held_send() and machine.suspend(now_us, brief_us)
        if is_suspended and self.steps is not None and self.steps.changes is not None:
            self.steps.changes.record()
        return is_suspended

    @property
    def may_reach_stop(self) -> bool:
        """Whether a retry of the handler, which has failed before it got its stop, may get that."""
        return self._stop is not None and not self._stop.is_out_of_reach

    def move_stop(self) -> bool:
        """Return whether the next attempt can get the stop that this one has missed (``stopping``)."""
        if self._stop is None:
            return self.attempt.branches.root.task is not None  # The stop has only just arrived.
        if self._stop.is_recorded:
            self.attempt.cannot_compensate("its method has ended before the place of its stop: do all I/O in steps")
        return self._stop.move_earlier()

    async def finish_stop(self) -> None:
        """Wait for what the stop has begun, because the handler has ended."""
        assert self._stop is not None
        assert self._stop.compensation is not None
        await self._stop.compensation.await_branches()
        await self.end_children()

    @property
    def has_left_work(self) -> bool:
        return len(self.attempt.branches.by_task) > 1 or self.attempt.on_caught is not None

    async def end_left_work(self) -> None:
        """End those tasks and children. Raises `Superseded` if the attempt must restart for that."""
        attempt, root = self.attempt, self.attempt.branches.root
        attempt.end_look_ahead("the method returns")
        attempt.check()
        attempt.goes_on(root)
        root.is_inside = True  # The replay must not take this for the handler's own waits.
        await attempt.unwanted.await_ends(root)
        if self.awaited is not None:
            self.awaited.given_up.restart_if_left()
        check_tasks(attempt.branches)  # The retry after that mistake needs their children.
        await self.end_children()

    async def end_children(self, *, is_accident: bool = False) -> None:
        if self.awaited is not None:
            await self.awaited.given_up.end_remaining(is_accident=is_accident)
            await self.awaited.stops.await_stored()

    def failure_after_stop(self, error: BaseException) -> tuple[BaseException, bool] | None:
        """Return None if the handler's error ends the event as stopped. Otherwise return why it fails, and if a request has."""
        failures = [one for one in self.attempt.failures if one.follows_stop]
        if not isinstance(error, asyncio.CancelledError):
            return error, self.attempt.failures.revoke(error) or bool(failures)
        for failure in failures:
            if failure.error is not None and failure.is_unawaited:
                return failure.error, True
        for name in [one.subject for one in failures if one.error is None and isinstance(one.subject, str)][:1]:
            advice = "let no timeout cover both the work and its compensation"
            self.attempt.cannot_compensate(f"its step {name!r} has timed out after the stop: {advice}")
        self._check_unentered_steps()
        return None

    def _check_unentered_steps(self) -> None:
        """Look for a step that an earlier attempt has begun within an unfinished one, whose function has not got the stop."""
        journal, requested = self.attempt.journal, () if self.steps is None else self.steps.requested
        outer: dict[bytes, Subject] = {}  # The last step of each branch that is not within another.
        for entry in (one for one in journal.entries if one.kind == Kind.REQUESTED and isinstance(one.subject, str)):
            branch = journal.origin_of(entry.subject).branch
            if entry.place:
                outer[branch] = entry.subject
            elif branch in outer and entry.subject not in requested and journal.get(Kind.RETURNED, outer[branch]) is None:
                text = f"it cannot enter step {outer[branch]!r} again, so nothing in that has undone step {entry.subject!r}"
                self.attempt.cannot_compensate(f"{text}: compensate in the method, and not in a step's function")
                return
