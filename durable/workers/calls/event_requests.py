"""The attempt at an event that makes requests, as its ``handler_call`` sees it: its steps, awaited calls, waits and stop.

A call has at most one, because it ends after such an event. Most calls have none.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import filterfalse, islice
from operator import attrgetter
from typing import Any, Protocol

from trilogue.actors.protocol.errors import MessageTooLarge
from trilogue.actors.protocol.format.call_standing import OpenWaits
from trilogue.commits.calls.continuations import Continuation
from trilogue.commits.commit import pack
from trilogue.commits.long_calls import LISTED_NAMES_MAX
from trilogue.durable.call_machine import CallPhase
from trilogue.durable.handlers.call_start import NO_START, CallStart, start_of
from trilogue.durable.handlers.event import Event, EventWithHeaders
from trilogue.durable.replay.attempt import Attempt, AttemptHost
from trilogue.durable.replay.call_values import Send
from trilogue.durable.replay.children.awaited_calls import AwaitedCalls
from trilogue.durable.replay.children.handles import HandleSteps
from trilogue.durable.replay.children.host import AwaitingHost
from trilogue.durable.replay.former_names import FormerNames
from trilogue.durable.replay.journal import JournalEntry, KeptMessage, Kind, Subject
from trilogue.durable.replay.journal_ends import end_of
from trilogue.durable.replay.once import Steps
from trilogue.durable.replay.step_runs import StepRun
from trilogue.durable.replay.stopping import Stop
from trilogue.durable.replay.waits import WaitRunner
from trilogue.durable.workers.calls.lost_work import check_tasks
from trilogue.durable.workers.calls.worker_services import StepServices
from trilogue.durable.workers.failures.step_failures import FailuresHost, StepFailures
from trilogue.values.comparing.surroundings import Surroundings


class RequestsHost(AttemptHost, AwaitingHost, FailuresHost, Protocol):
    """The services that a handler call provides to its requests."""

    event: Event
    origin: Continuation | None
    sender_id: str
    start: CallStart
    step_work: StepServices

    @property
    def context(self) -> Any:
        """See `ChangesHost`."""

    @property
    def is_rebuilt(self) -> bool:
        """See `ChangesHost`."""

    async def keep(self, deaths: int = 0) -> None:
        """See `FailuresHost`."""

    def awaited_calls(self) -> AwaitedCalls:
        """Return the awaited calls."""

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
    """Creates each part of the attempt on first use."""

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
        """The renamed steps and waits."""
        return FormerNames(self.attempt)

    def own_steps(self) -> Steps:
        """Return the steps."""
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
        """Return the sleeps and signals."""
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
        """Return the steps that are retried under their own policies."""
        if self.failing is None:
            self.failing = StepFailures(self._host, self.attempt, self._host.step_work.retrying)
        return self.failing

    def close(self, *, has_failed: bool) -> None:
        """End the attempt, whose event is unfinished."""
        self.attempt.close()
        if self.awaited is not None:
            self.awaited.stops.close()
            if has_failed:
                self.awaited.fail()

    def release(self) -> None:
        """See `Attempt.release`."""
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
        """Return whether the next attempt runs a request again whose failure is behind this error (``premises``, rule 5)."""
        if revocations := [*filter(None, self.attempt.premises.revocations_for(error))]:
            self.attempt.premises.revoke(revocations)
        return bool(revocations)

    # ------------------------------------------------------------------ what the journal keeps beside the requests

    @property
    def recorded_start(self) -> CallStart:
        """What the journal has of the event's start (``call_start``)."""
        entry = self.attempt.journal.get(Kind.STARTED, "")
        return NO_START if entry is None else start_of(entry.value)

    def record_start(self) -> None:
        """Add the event's start to the journal, if it has changed."""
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
        """Return what the commit of a handler that has returned keeps of the journal (``journal_ends``)."""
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
        """Add the event's message to the journal (``long_calls``, rule 37). Return whether it was added."""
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
        """Act on the machine's new signals, and on its stop."""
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
        """Return whether the next attempt can get the stop that this one has missed (``stopping``, rule 5)."""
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
        """Whether a handler that has returned may have left tasks or children behind."""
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
        """Stop the children that are still awaited, and wait for their ends."""
        if self.awaited is not None:
            await self.awaited.given_up.end_remaining(is_accident=is_accident)
            await self.awaited.stops.await_stored()

    def failure_after_stop(self, error: BaseException) -> tuple[BaseException, bool] | None:
        """Return None if the handler's error ends the event as stopped. Otherwise return why it fails, and if a request has."""
        failures = [one for one in self.attempt.failures if one.follows_stop]
        if not isinstance(error, asyncio.CancelledError):
            return error, self.attempt.revoke(error) or bool(failures)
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
