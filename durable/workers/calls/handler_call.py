"""Runs a handler on its events, and builds the result for the ``dispatcher``.

A *call* runs a handler on one timer, or on the pending messages in order. It does all I/O through its `Host`. Rules:

1. The state is serialized and deserialized after each event. So a crash between two events does not change what the handler
   sees. If a state cannot be stored, the event that produced it fails.
2. If an event fails, only its steps are committed. The events before it are committed in full.
3. A step's result is stored before the handler sees it, in the same commit as the results of all earlier events.
4. The first step claims the session. No step begins if another worker has written a newer commit, because that worker may
   already have run the step.
5. A call takes no further message once it has run for `call_ms`, has run a step, has emitted, or has half filled a commit
   that has sends or results. It also ends before a message that was stored after a timer was due, when the session is
   forgotten, and after an event that has changed a context variable (``call_variables``). A message with large arguments
   begins a new call (``value_transfers``), and an event that has used a large value ends its call.
6. Before a failed event is retried, its running steps get `LAST_STEPS_S_MAX` to end, so that the retry does not repeat them.
7. An event is *stopped* if its handler has got a stop, and raises `CancelledError`. It may also return, or fail as usual. It
   fails too if a branch has ended with the error of a request after the stop, and nothing has awaited that branch.
8. If this code cannot continue an event that has begun, the event is parked with its journal, whoever waits for it. A stop that
   finds it parked gives it one more attempt to compensate, and ends it in any case.
9. An event that has not begun waits for other code too, if this code cannot read it or its state. But a client that waits, or
   that is restricted, gets the error instead, because it must not be able to park the session.
"""

from __future__ import annotations

import asyncio
import contextvars
import decimal
import inspect
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from itertools import filterfalse, islice
from typing import Any, Final, Protocol

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.ids import is_handler_id, is_imported_id, sender_of
from trilogue.actors.protocol.invariants import InvariantBroken, require
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Message
from trilogue.client.calls import tracer
from trilogue.client.calls.early_results import Listening
from trilogue.client.calls.large_values import ValueRef
from trilogue.client.calls.one_way import OutgoingCall
from trilogue.client.calls.parties import StoredEvent
from trilogue.client.calls.unfinished import Expression
from trilogue.client.commits.commits import Parked
from trilogue.client.commits.state_log import INLINE_BYTES_MAX, commit_bytes_of
from trilogue.client.values.collections.base import is_unreadable_item
from trilogue.client.values.collections.references import SplitState, State, root_of
from trilogue.client.values.value_format import VALUE_BYTES_MAX, over_limit_text
from trilogue.durable.call_machine import RUNNING, CallPhase
from trilogue.durable.handlers.call_start import NO_START, CallStart
from trilogue.durable.handlers.context import SEND_OVERHEAD_BYTES, Context
from trilogue.durable.handlers.emitting import Emitter
from trilogue.durable.handlers.event import Event, EventWithHeaders
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.handlers.running_call import MethodRunner, UnreadablePart
from trilogue.durable.handlers.timer_table import TimerTable
from trilogue.durable.handlers.tracebacks import traceback_of
from trilogue.durable.replay.attempt import Attempt, Superseded
from trilogue.durable.replay.awaited_calls import AwaitedCalls, bytes_of_send
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.call_values import REFERENCE_MARK, CallValues
from trilogue.durable.replay.compensation import STOP_MESSAGE
from trilogue.durable.replay.frames import release_frames
from trilogue.durable.replay.journal import Kind
from trilogue.durable.replay.loop_hooks import Scope
from trilogue.durable.replay.matching.review import Occasion
from trilogue.durable.replay.once import Steps
from trilogue.durable.replay.recorder import Recorder
from trilogue.durable.replay.step_runs import StepRun
from trilogue.durable.replay.unstarted_calls import UnstartedCalls
from trilogue.durable.replay.waits import WaitRunner
from trilogue.durable.retries import AWAITS_CODE, attempts_allowed_by, needs_newer_code
from trilogue.durable.states import StateCodec, constant_new_state, dump_new_state, long_fields
from trilogue.durable.workers.awaiting.stop_holds import StopHolds, chain_of
from trilogue.durable.workers.calls.call_variables import have_changed, isolate
from trilogue.durable.workers.calls.event_requests import EventRequests
from trilogue.durable.workers.calls.event_writers import EventWriters, may_have_stale_events
from trilogue.durable.workers.rules.effects import CallHandlerEffect, CallResult, Claiming, HandledSession
from trilogue.durable.workers.values.value_transfers import ValueRead

# A call with more messages than this always gets an asyncio task. That is cheaper than checking each for an async method.
BODIES_CHECKED_MAX: Final = 16
LAST_STEPS_S_MAX: Final = 5
STOP_LOOK_S: Final = 0.02
STOP_LOOKS_MAX: Final = 100
_new = tuple.__new__


class _StopMissed(asyncio.CancelledError):
    """The handler has returned without getting its stop."""


class Host(Protocol):
    """The worker services that a handler call uses."""

    limits: Limits
    resources: Resources

    def now_us(self) -> int:
        """Return the Unix time in microseconds."""

    def warn(self, key: str, text: str) -> None:
        """Report a probable mistake, once for each key."""

    async def wait(self, handled: HandledSession, woken: asyncio.Future[None], due_us: int) -> None:
        """Wait until `woken` is done, or until the time `due_us` unless that is 0. Suspend the call if it only waits."""

    async def is_newest(self, handled: HandledSession) -> bool:
        """Return whether the commit that this worker has cached is the session's newest."""

    def work(self, handled: HandledSession, step: StepRun, function: Callable[[], Any]) -> Awaitable[Any]:
        """Call a step's function without blocking other sessions."""

    def keep(self, handled: HandledSession, result: CallResult) -> Awaitable[bool]:
        """Commit what the handler call has produced so far, and return whether the commit succeeded."""

    def listen_for(self, call: OutgoingCall) -> Listening | None:
        """Ask for the result of a call that is about to leave (``early_results``)."""

    async def outcome_of(self, handled: HandledSession, call: OutgoingCall, seq: int, listening: Listening | None) -> bytes:
        """Wait for the outcome of a stored call to an actor, and cancel the call if it has not begun within its timeout."""

    async def read_value(self, handled: HandledSession, wanted: ValueRead) -> bytes | None:
        """Return a large value, or None if it is not stored."""

    async def stop_call(self, call: OutgoingCall, seq: int) -> None:
        """Cancel a stored call to an actor, or store a stop for it if it has begun."""

    async def history(self, session: str, after: int, upto: int) -> list[Message]:
        """Return the untrimmed messages with `after` < seq <= `upto`, retrying until the system responds."""


class HandlerCall:
    """One call of a handler. `RunningCall` documents the public attributes."""

    # Without slots, CPython gives each object with this many attributes a dictionary of its own, which slows every call.
    __slots__ = (
        "_done_forgets",
        "_done_sends",
        "_done_state",
        "_effect",
        "_emitter",
        "_holds",
        "_may_begin",
        "_requests",
        "_values",
        "_writers",
        "chain",
        "cursor",
        "event",
        "expressions",
        "forgets",
        "handled",
        "host",
        "is_answered",
        "is_async",
        "is_refused",
        "limits",
        "machine",
        "outcome",
        "own_sender",
        "results",
        "runner",
        "scope",
        "sender_id",
        "sends",
        "sends_bytes",
        "session",
        "start",
        "stored_steps",
        "timers",
        "unreadable",
    )

    event: Event

    def __init__(
        self,
        effect: CallHandlerEffect,
        host: Host,
        may_begin: Callable[[HandledSession, int], bool] = lambda *_: True,
        writers: EventWriters | None = None,
        holds: StopHolds | None = None,
    ) -> None:
        """`may_begin` is asked before each message except the first. Without `writers`, what the call emits is dropped."""
        self._writers = writers
        self._holds = holds
        self._emitter: Emitter | None = None
        self._may_begin = may_begin
        commit = effect.commit
        self.handled = handled = effect.handled
        self.host = host
        self.limits = host.limits
        self.session = handled.session
        self.own_sender = handled.sender
        self.runner: MethodRunner | None = handled.handler.runner
        self.is_async: bool = handled.handler.is_async
        self.cursor = commit.cursor
        self.timers = TimerTable(commit.timers, effect.may_log)
        self.forgets = False
        self.sends: list[tuple[str, Content]] = []
        self.results: dict[int, bytes] = {}
        self.sends_bytes = 0
        self.sender_id = ""
        self.is_answered = False
        self.unreadable: UnreadablePart | None = None
        self.is_refused = False
        self.chain: Sequence[str] = ()
        self.expressions: list[Expression] = []
        self.machine = effect.machine
        self.start = NO_START
        self.outcome: CallResult | None = None  # The return value of `run`.
        self._effect = effect
        # What the finished events have produced.
        self._done_state: State = commit.state if effect.state is None else effect.state
        self._done_sends: list[tuple[str, Content]] = []  # Also has the sends that leave with an awaited call.
        self._done_forgets = False
        self.stored_steps = commit.steps  # Those of the first event, until it has finished.
        self._requests: EventRequests | None = None
        self._values: CallValues | None = None
        self.scope: Scope | None = None

    async def run(self) -> CallResult:
        """Handle the events, capturing any handler exception in the result. Never suspends unless the handler is async."""
        handler = self.handled.handler
        now_us, machine = self.host.now_us, self.machine
        function = handler.function
        context = Context(self)
        codec = StateCodec(handler.state, self.host.warn, self._effect.splits)
        spans, span = tracer.spans, None
        end_us = now_us() + 1000 * self.limits.call_ms
        may_discard = self.runner is not None and may_have_stale_events(self._effect)
        arithmetic = decimal.getcontext()
        try:
            self.unreadable = UnreadablePart.STATE
            context.state = codec.load(self._done_state)
            self.unreadable = None
            if self._effect.timer:
                self.timers.drop(self._effect.timer)
            for event in self._events():
                variables = isolate(arithmetic)
                self.event = event
                self.chain = ()
                if self.scope is not None or self.stored_steps:
                    self._prepare_event(context, codec)
                if may_discard:
                    self.emitter()
                if spans is not None:
                    span = spans.processing(event, handler, self.own_sender[1:].partition("/")[0])
                returned = function(event, context)
                if handler.is_async:
                    await returned  # type: ignore[misc]  # `is_async` says that it is awaitable
                elif returned is not None and inspect.isawaitable(returned):
                    raise UsageError("the handler returned an awaitable: write it as `async def`")
                if machine.phase is not RUNNING:
                    await self._returned_with_stop()
                if self.sends and self.scope is not None and self.scope.unstarted is not None:
                    self._drop_withdrawn(self.scope.unstarted)
                has_recorded = self._requests is not None
                if has_recorded or self.expressions:
                    self._check_event()
                state, context.state = codec.save(context.state)
                is_full = self._finish_event(state)
                if span is not None:
                    span.close()
                if is_full or has_recorded or self._emitter is not None or now_us() > end_us or have_changed(variables):
                    break
            if self._emitter is not None:
                self._emitter.end(has_returned=True)
            self.stored_steps = {}
        except InvariantBroken:
            raise
        except BaseException as error:  # Also catches `sys.exit`, `GeneratorExit`, and awaiting a cancelled task.
            if span is not None:
                span.__exit__(type(error), error, error.__traceback__)
            self.outcome = await self._raised(error)
            release_frames(error)
            self._release()
        else:
            self._release()
            machine.end()
            self.outcome = self._result()
        if self.scope is not None:
            self.scope.leave()
        return self.outcome

    def _release(self) -> None:
        """Drop what refers back to this call, whose handler has ended, so that it needs no garbage collection."""
        if self._requests is not None:
            self._requests.release()
        self._requests = self._emitter = None

    def _prepare_event(self, context: Context, codec: StateCodec) -> None:
        """Prepare an event that may make requests, so that all its attempts start from the same state (``call_start``)."""
        if (scope := self.scope) is not None:
            scope.branches = scope.unstarted = None
            scope.context = context
        self.machine.event_began(self.event.seq)
        self.start = NO_START
        if self.stored_steps:
            requests = self.own_requests()  # A replay must see the handler's first timers.
            self.start = requests.recorded_start
            if requests.attempt.journal.get(Kind.STOPPED, "") is not None:
                self.machine.stop_stored()
        if self.machine.phase is not RUNNING:
            self.signalled()
        if self._done_state:
            if codec.has_drawn and self.cursor == self._effect.commit.cursor:  # The next commit stores the new fields.
                self._done_state, context.state = codec.save(context.state)
        elif self.start.state:
            with suppress(UsageError):  # A deploy may have changed the class, which a new actor need not survive.
                context.state = codec.load(self.start.state)
            if codec.has_drawn:
                self.start = self.start._replace(state=dump_new_state(self.handled.handler.state, context.state))
        elif constant_new_state(self.handled.handler.state) is None:
            self.start = self.start._replace(state=dump_new_state(self.handled.handler.state, context.state))

    def whole_start(self) -> CallStart:
        """See `RequestsHost`."""
        start = self.start
        if not (self._done_state or start.state):
            start = start._replace(state=constant_new_state(self.handled.handler.state) or b"")
        loaded = () if self._values is None else self._values.argument_names
        return start if self.runner is None else self.runner.with_defaults(start, self.event.body, loaded)

    # ------------------------------------------------------------------ the end of an event

    async def _returned_with_stop(self) -> None:
        if self.machine.phase is CallPhase.STOP_DUE:
            raise _StopMissed
        if self.machine.phase is CallPhase.STOPPING:
            await self.own_requests().finish_stop(has_sends=bool(self.sends))

    async def _raised(self, error: BaseException) -> CallResult:
        """Return the result of a call whose current event has raised this error."""
        requests, is_undoing = self._requests, False
        if requests is not None and self.machine.phase is CallPhase.STOPPING and not isinstance(error, GeneratorExit):
            try:
                await requests.finish_stop()
            except (Exception, Superseded) as other:
                return self.result_of_failure(
                    error if isinstance(other, Superseded) and isinstance(error, Exception) else other
                )
            if self._obstacle(error) is None:
                if (failure := requests.failure_after_stop(error)) is None:
                    return self._stopped()
                error, is_undoing = failure
        if requests is not None and requests.steps is not None and requests.steps.is_working and isinstance(error, Exception):
            requests.attempt.close()
            await self._await_last_steps(requests.steps, error)
        if self.machine.phase is CallPhase.STOP_DUE and self._obstacle(error) is None:
            may_retry = bool(self.stored_steps) if requests is None else requests.may_reach_stop
            if isinstance(error, _StopMissed) or not may_retry:
                return self.end() if requests is not None and requests.move_stop() else self._stopped()
        return replace(self.result_of_failure(error), is_undoing=is_undoing)

    async def _await_last_steps(self, steps: Steps, error: Exception) -> None:
        """Apply rule 6."""
        if self.is_over or self._effect.claiming is Claiming.NEVER:
            return
        policy = self.handled.handler.retry if self.runner is None else self.runner.retry_of(self._stored_event())
        is_retried = all(most is None or self.attempt < most for most in (policy.attempts, attempts_allowed_by(error)))
        if is_retried or self._obstacle(error) is not None:
            with suppress(TimeoutError, asyncio.CancelledError):
                async with asyncio.timeout(LAST_STEPS_S_MAX):
                    await steps.idle()

    def _stopped(self) -> CallResult:
        return replace(self.end(STOP_MESSAGE), is_stopped=True)

    def _stored_event(self) -> StoredEvent:
        event = next(self._events()) if self.unreadable is UnreadablePart.STATE else self.event
        return StoredEvent(
            event.seq, self.sender_id, event.body, event.packed_headers if type(event) is EventWithHeaders else b""
        )

    def result_of_failure(self, error: BaseException) -> CallResult:
        """End the call, whose current event has failed with this error."""
        if (obstacle := self._obstacle(error)) is not None:
            return self._blocked(obstacle)
        if self.unreadable is UnreadablePart.NEWER_CALL and (is_handler_id(self.sender_id) or not self.is_answered):  # rule 9
            failed = self.end(f"{traceback_of(error)}. {AWAITS_CODE}")
            return replace(failed, is_outdated=True, must_park=self.is_answered)
        attempts_max = 1 if self.is_refused else attempts_allowed_by(error)
        if self._requests is not None and (overflow := self._requests.attempt.overflow):
            error, attempts_max = MessageTooLarge(overflow).with_traceback(error.__traceback__), 1
        return replace(self.end(traceback_of(error), attempts_max), error=error if self.is_answered else None)

    def _obstacle(self, error: BaseException) -> BaseException | None:
        """Return why only other code can continue the event, which has raised this error (rules 8 and 9)."""
        if self.is_over:
            return None
        if self.unreadable is None and not is_unreadable_item(error):
            return None if self._requests is None else self._requests.attempt.obstacle_to_failed()
        if self.stored_steps or (self._requests is not None and self._requests.attempt.journal.requests):
            return error
        if self.unreadable in (UnreadablePart.STATE, None) and self._done_state:
            return error if self.runner is None or self.runner.may_park(self._stored_event()) else None
        return None

    def _blocked(self, obstacle: BaseException) -> CallResult:
        if self._requests is not None and (bars := self._requests.bars_for_restart) is not None:
            return replace(self.end(), bars=bars)
        parked = self._effect.commit.parked
        if self.machine.phase is not RUNNING and parked is not None and needs_newer_code(parked.reason):
            text = f"the parked call {self.cursor + 1} to {self.session!r} was stopped, but this code cannot continue it"
            self.warn(f"uncompensated {self.session}", f"{text}, so it did not compensate: undo its steps and calls by hand")
            return self._stopped()
        return replace(self.end(f"{traceback_of(obstacle)}. {AWAITS_CODE}", 1, voids_calls=False), must_park=True)

    def _drop_withdrawn(self, unstarted: UnstartedCalls) -> None:
        if unstarted.may_have_withdrawn:
            unstarted.warn_of_guesses(self.warn)
            self.sends = [*filterfalse(unstarted.is_withdrawn, self.sends)]
            self._recount_sends()

    def _check_event(self) -> None:
        """Report the mistakes of an event whose handler has returned, and drop the sends that have already left."""
        if (requests := self._requests) is not None:
            requests.attempt.finish()
            if requests.attempt.reviews:
                requests.attempt.review(Occasion.RETURN)
            if requests.awaited is not None or requests.attempt.matchers is not None:
                self.awaited_calls().finish()
                self._recount_sends()
        for expression in self.expressions:
            if not expression.is_finished:
                self.warn(expression.mistake, expression.mistake)
        self.expressions.clear()

    def _finish_event(self, state: State) -> bool:
        """Add the current event to the next commit, and return whether that commit should take no further event (rule 5)."""
        timers = self.timers
        try:
            is_full = self.check_size(state, self.sends_bytes + (timers.commit_bytes if timers.is_used else 0))
        except MessageTooLarge:
            is_full = None
        if is_full is None:  # Outside of the handler above, a further error does not quote the first.
            self.make_room(state)
        self.cursor = self.event.seq or self.cursor
        self._done_state = state
        self._done_forgets = self.forgets
        if self.sends:
            if self.runner is None or not is_imported_id(self.sender_id):  # ``imports``, rule 2
                self._done_sends += self.sends
            self.sends = []
        if timers.is_used:
            timers.finish_event()
        return (is_full and self.sends_bytes > 0) or self.forgets or self._values is not None

    def check_size(self, state: State, other_bytes: int) -> bool:
        """Return whether a commit with this state would be half full. Raises `MessageTooLarge`."""
        limits = self.limits
        if type(state) is not bytes or 2 * (state_bytes := len(state)) > limits.commit_bytes_max:
            state_bytes = commit_bytes_of(state, limits, self._effect.may_be_large)
            if 2 * len(state if isinstance(state, bytes) else state.root) > limits.commit_bytes_max:
                self._check_plain_fields(state)
        size, sends = state_bytes + other_bytes, len(self._done_sends) + len(self.sends)
        is_full = 2 * size > limits.commit_bytes_max or 2 * sends > limits.commit_sends_max
        if is_full:
            self._check_room(size, state_bytes, sends)
        return is_full

    def _check_plain_fields(self, state: State) -> None:
        """Refuse plain fields that are too large, and warn when lists or dicts have made them large."""
        size_bytes, former_bytes = len(root_of(state)), len(root_of(self._done_state))
        what, commit_bytes = f"the plain fields of {self.session!r}", self.limits.commit_bytes_max
        if size_bytes > VALUE_BYTES_MAX:
            raise MessageTooLarge(f"{over_limit_text(what, size_bytes)}, or {self._advice_on_size}")
        if former_bytes <= commit_bytes < size_bytes and not self._effect.may_be_large():
            text = f"{what} would take {size_bytes:,} bytes, but the limit is {commit_bytes:,} while an older release runs"
            raise MessageTooLarge(f"{text}: upgrade all workers and machines")
        if 2 * former_bytes <= commit_bytes and (fields := ", ".join(long_fields(state))):
            text = f"every call loads and saves {what}, which take {size_bytes:,} bytes, mostly in {fields}"
            self.warn(f"large state {self.handled.handler.pattern}", f"{text}: {self._advice_on_size}")

    @property
    def _advice_on_size(self) -> str:
        advice = "declare the fields that grow as DurableList or DurableDict"
        return advice if self._effect.may_be_large() else f"{advice}, and upgrade all workers and machines"

    def end(self, reason: str | None = None, attempts_max: int | None = None, *, voids_calls: bool = True) -> CallResult:
        """Abort the current event and return the results to commit.

        With a `reason`, the event counts as failed. With `voids_calls`, its next attempt then repeats its failed calls.
        """
        self.machine.end()
        if self._emitter is not None:
            self._emitter.end(has_returned=False)
        if self._requests is not None:
            self._requests.close(has_failed=reason is not None and voids_calls)
        if reason is None:
            return self._result()
        timer, text = self._effect.timer, reason[-self.host.limits.parked_text_max :]
        failure = Parked(text, self.host.now_us(), self.cursor + (not timer), timer)
        return replace(self._result(), failure=failure, attempts_max=attempts_max)

    @property
    def is_over(self) -> bool:
        """See `RunningCall`."""
        return self.machine.is_over

    @property
    def committed_state(self) -> State:
        """The serialized state before the current event."""
        return self._done_state

    def now_us(self) -> int:
        """See `RunningCall`."""
        return self.host.now_us()

    def has_newer(self) -> bool:
        """See `RunningCall`."""
        seq = self.event.seq or self.cursor
        later = (run for run in reversed(self.handled.waiting) if run.first_seq + len(run.bodies) - 1 > seq)
        return any(sender_of(run.sender_id) != self.own_sender for run in later)

    def history(self, last: int) -> Awaitable[list[Message]]:
        """See `RunningCall`."""
        upto = self.event.seq or self.cursor
        return self.host.history(self.session, max(0, upto - last), upto)

    @property
    def attempt(self) -> int:
        """See `RunningCall`."""
        commit = self._effect.commit
        if self.cursor > commit.cursor:
            return 1
        return 1 + (self.handled.tries if commit.parked is None else commit.parked.attempts)

    @property
    def resources(self) -> Resources:
        """See `RunningCall`."""
        return self.host.resources

    def warn(self, key: str, text: str) -> None:
        """See `RunningCall`."""
        self.host.warn(key, text)

    @property
    def can_claim(self) -> bool:
        """Whether the call is running, is allowed to claim the session, and has not yet claimed it for this event."""
        return self.machine.needs_claim(self.cursor) and self._effect.claiming is not Claiming.NEVER

    async def claim(self) -> None:
        """Commit the finished events with a claim on the session. If that commit fails, the call is over."""
        if self.can_claim:
            await self.send_calls()

    def _own_scope(self) -> Scope:
        if self.scope is None:
            self.scope = Scope()
        return self.scope

    # ------------------------------------------------------------------ requests and events

    def own_requests(self) -> EventRequests:
        """Return the requests of the current event."""
        if self._requests is None:
            effect, commit = self._effect, self._effect.commit
            recorder = Recorder(self.stored_steps, effect.journal, effect.may_log, self._room_bytes, effect.may_be_large)
            has_begun = bool(self.stored_steps) or (commit.claim is not None and self.cursor == commit.cursor)
            may_lag = has_begun and commit.suspension is None
            attempt = Attempt(self, recorder, self._own_scope().own_branches(), bars=self.handled.bars, may_lag=may_lag)
            self._requests = EventRequests(self, attempt)
        return self._requests

    @property
    def begun_attempt(self) -> Attempt | None:
        """See `EmitterHost`."""
        return None if self._requests is None else self._requests.attempt

    def drawing_branch(self) -> Branch:
        """See `RunningCall`."""
        branches = self._own_scope().own_branches()
        is_shared = self._requests is not None and self._requests.attempt.journal.get(Kind.SHARED_SERIES, "")
        return branches.root if is_shared else branches.current()

    def steps(self) -> Steps:
        """See `RunningCall`."""
        steps = self.own_requests().own_steps()
        if self._emitter is not None:
            self._emitter.follow(steps)
        return steps

    def emitter(self) -> Emitter | None:
        """See `RunningCall`."""
        if self._emitter is None and self._writers is not None and self.event.seq and not self.is_over:
            self._emitter = self._writers.emitter_of(self, self._effect, self.event.seq)
            if self._requests is not None and self._requests.steps is not None:
                self._emitter.follow(self._requests.steps)
        return self._emitter

    def awaited_calls(self) -> AwaitedCalls:
        """See `RunningCall`."""
        return self.own_requests().own_awaited(self.chain if self.runner is None else [*self.chain, self.session])

    def waits(self) -> WaitRunner:
        """See `RunningCall`."""
        return self.own_requests().own_waits()

    @property
    def event_us(self) -> int:
        """See `RunningCall`."""
        waits = None if self._requests is None else self._requests.waits
        return self.event.at_us if waits is None else max(self.event.at_us, waits.woken_us)

    def signalled(self) -> None:
        """Act on the machine's new signals and its stop, if the handler has begun in a task."""
        has_begun = self.scope is not None and self.scope.has_task and self.scope.context is not None
        if has_begun and not self.is_over and (self._requests is not None or self.machine.phase is not RUNNING):
            self.own_requests().signalled()

    def suspend(self, brief_us: int) -> CallResult | None:
        """End the call and return what to commit, if its event only waits, and is not due within `brief_us`."""
        if self._requests is None or not self._requests.suspend(brief_us):
            return None
        result = self.end()
        self.waits().unwind()
        return result

    def wait(self, woken: asyncio.Future[None], due_us: int) -> Awaitable[None]:
        """See `RequestsHost`."""
        return self.host.wait(self.handled, woken, due_us)

    def stop_call(self, call: OutgoingCall, seq: int) -> Awaitable[None]:
        """See `AwaitingHost`."""
        return self.host.stop_call(call, seq)

    def unstarted_calls(self) -> UnstartedCalls:
        """See `AwaitingHost`."""
        return self._own_scope().own_unstarted()

    # ------------------------------------------------------------------ holds (``stop_holds``)

    def hold_awaited(self) -> None:
        """See `AwaitingHost`."""
        if self._holds is not None and self.runner is not None:
            self._holds.announce(self.session, self.machine)

    @property
    def is_held(self) -> bool:
        """Whether the current event must begin no work, because an actor that waits for it has a stop."""
        return self.machine.phase < CallPhase.STOPPING and self._holds is not None and bool(self._holds.holder_of(self.chain))

    async def await_hold(self) -> None:
        """Wait until the event is no longer held."""
        assert self._holds is not None
        await self._holds.wait(self.chain, lambda: self.machine.phase >= CallPhase.STOPPING)
        await contextvars.Context().run(asyncio.create_task, self._await_own_stop())  # The replay must not see its timers.
        if self.is_over:
            raise Superseded

    async def _await_own_stop(self) -> None:
        """The end of a hold may overtake the event's own stop. Find that, and give it time to cancel the held work."""
        await self.check_newest()
        for _ in range(STOP_LOOKS_MAX):
            if (phase := self.machine.phase) is not RUNNING:
                await asyncio.sleep(STOP_LOOK_S)
            if phase is not CallPhase.STOP_DUE:
                return

    # ------------------------------------------------------------------ large values (``call_values``)

    def large_values(self) -> CallValues:
        """See `RunningCall`."""
        if self._values is None:
            self._values = CallValues(self.session, self._effect.may_be_large)
        return self._values

    async def load_arguments(self, wanted: ValueRead) -> None:
        """Read the large arguments of the first event, before `run`."""
        self.large_values().loaded = await self.host.read_value(self.handled, wanted)

    def read_outcome(self, call: OutgoingCall, ref: ValueRef) -> Awaitable[bytes | None]:
        """See `AwaitingHost`."""
        return self.host.read_value(self.handled, ValueRead(call.session, ref))

    def make_room(self, state: State) -> None:
        """Detach results and arguments until they fit into a commit with this state. Raises `MessageTooLarge`."""
        values, limits, may_be_large = self.large_values(), self.limits, self._effect.may_be_large
        state_bytes, moved_bytes = commit_bytes_of(state, limits, may_be_large), 0
        room_bytes = limits.commit_bytes_max - state_bytes - self.timers.commit_bytes
        self.sends_bytes -= values.make_room(self.sends_bytes - room_bytes, self.results, self._done_sends, self.sends)
        if self.sends_bytes > room_bytes and state_bytes > INLINE_BYTES_MAX and may_be_large():
            moved_bytes = max(0, state_bytes - commit_bytes_of(SplitState(b"", {}), limits))  # Only a manifest remains.
        self.check_size(state, self.sends_bytes + self.timers.commit_bytes - moved_bytes)
        values.logs_state = moved_bytes > 0

    # ------------------------------------------------------------------ commits

    def _room_bytes(self) -> int:
        used_bytes = commit_bytes_of(self._done_state, self.limits, self._effect.may_be_large) + self.timers.commit_bytes
        return self.limits.commit_bytes_max - used_bytes - self.sends_bytes

    def _recount_sends(self) -> None:
        sends = (*self._done_sends, *self.sends)
        self.sends_bytes = sum(map(len, self.results.values())) if self.results else 0
        for session, content in sends:
            self.sends_bytes += len(session) + len(content) + 2 * SEND_OVERHEAD_BYTES

    def early_room(self) -> tuple[int, int]:
        """See `AwaitingHost`."""
        used_bytes = commit_bytes_of(self._done_state, self.limits, self._effect.may_be_large) + self.timers.commit_bytes
        used_bytes += sum(map(bytes_of_send, self._done_sends)) + sum(map(len, self.results.values()))
        return self.limits.commit_bytes_max - used_bytes, self.limits.commit_sends_max - len(self._done_sends)

    def send_early(self, sends: Sequence[tuple[str, Content]], awaited_positions: Sequence[int]) -> None:
        """See `AwaitingHost`."""
        self.own_requests().awaited_positions += [len(self._done_sends) + position for position in awaited_positions]
        self._done_sends += sends

    async def send_calls(self) -> None:
        """See `AwaitingHost`. A commit that only repeats the claim is not written."""
        result = self._result()
        result.is_claim = True
        self.machine.commit_written(result.cursor, is_stored=await self.host.keep(self.handled, result))

    def listen_for(self, call: OutgoingCall) -> Listening | None:
        """See `AwaitingHost`."""
        return self.host.listen_for(call)

    def outcome_of(self, call: OutgoingCall, seq: int, listening: Listening | None) -> Awaitable[bytes]:
        """See `AwaitingHost`."""
        work = self.host.outcome_of(self.handled, call, seq, listening)
        spans = tracer.spans
        return work if spans is None else spans.until(spans.begin_result(call.session, call.method, seq), work)

    async def check_newest(self) -> None:
        """See `AttemptHost`."""
        if self.can_claim:
            await self.send_calls()
        elif not await self.host.is_newest(self.handled):
            await self.keep()  # This commit will conflict, so the dispatcher will reload the session.

    def work(self, step: StepRun, function: Callable[[], Any]) -> Awaitable[Any]:
        """See `RequestsHost`."""
        return self.host.work(self.handled, step, function) if tracer.spans is None else self._traced_work(step, function)

    async def _traced_work(self, step: StepRun, function: Callable[[], Any]) -> Any:
        with nullcontext() if tracer.spans is None else tracer.spans.step(step.name):
            return await self.host.work(self.handled, step, function)

    async def keep(self, deaths: int = 0) -> None:
        """See `AttemptHost`. The commit's claim counts this many `deaths`."""
        if not self.machine.is_over:
            result = self._result()
            result.deaths = deaths
            self.machine.commit_written(result.cursor, is_stored=await self.host.keep(self.handled, result))

    def _result(self) -> CallResult:
        """Return the progress since the last report."""
        sends, self._done_sends = self._done_sends, []
        results, self.results = self.results, {}
        if self.cursor + 1 in results:  # The method has returned, but its event may yet fail.
            self.results[self.cursor + 1] = results.pop(self.cursor + 1)
        timers = self.timers.finished() if self.timers.is_used else self._effect.commit.timers
        result = CallResult(self.cursor, self._done_state, timers, self.stored_steps, self._effect.timer, sends, results)
        if self._values is not None:
            result.values = self._values.take_writes(results, sends)
            result.logs_state = self._values.logs_state
        if self.machine.waits is not None:
            result.waits = self.machine.report()
        if (requests := self._requests) is not None:
            result.steps, result.journal = requests.attempt.recorder.report()
            if requests.awaited is not None:
                result.awaited_positions, requests.awaited_positions = {*requests.awaited_positions}, []
                result.seqs_logged = requests.awaited.seqs_logged
                self._recount_sends()
                return result
        result.forgets = self._done_forgets
        return result

    def _events(self) -> Iterator[Event]:
        effect = self._effect
        handled, commit, timer = self.handled, effect.commit, effect.timer
        if timer:
            due_us, body = commit.timers[timer]
            yield Event(handled.session, 0, handled.sender, body, False, timer, due_us)
        for first_seq, sender_id, stored_at_us, bodies, _, headers in effect.runs:
            sender, seq = sender_of(sender_id), self.cursor + 1
            own, self.sender_id = sender == handled.sender, sender_id
            require(first_seq <= seq < first_seq + len(bodies), "a call's messages follow each other")
            for body in bodies[seq - first_seq :]:
                if self.timers.is_used and seq > commit.cursor + 1 and self.timers.earliest_us < stored_at_us:
                    return
                if seq > commit.cursor + 1 and (holds := self._holds) and holds.noticed and holds.holder_of(chain_of(body)):
                    return
                if seq > commit.cursor + 1 and self.runner is not None and REFERENCE_MARK in body:
                    return
                if seq > commit.cursor + 1 and not self._may_begin(handled, seq):
                    return
                fields = handled.session, seq, sender, body, own, "", stored_at_us
                packed = headers[seq - first_seq] if headers else b""
                yield EventWithHeaders.of(fields, packed) if packed else _new(Event, fields)
                seq += 1

    def _check_room(self, size_bytes: int, state_bytes: int, sends: int) -> None:
        limits = self.limits
        if size_bytes > limits.commit_bytes_max and sends <= limits.commit_sends_max:
            text = f"state, timers, steps, sends and results take {size_bytes:,} bytes"
            advice = f"{self._advice_on_size}, and keep other large things in a session, or elsewhere"
            if size_bytes - state_bytes > limits.commit_bytes_max or self._effect.may_be_large():
                advice = "send less with ctx.send, or pass the data to an actor's method, which takes 64 MiB"
            if sends > 1 and 2 * sum(map(bytes_of_send, self.sends)) > size_bytes:
                advice = "send less in one event, or await the calls with asyncio.gather, which sends them in turns"
            raise MessageTooLarge(f"{text}, but a commit holds {limits.commit_bytes_max:,}: {advice}")
        if sends > limits.commit_sends_max:
            text = f"{sends:,} sends exceed the limit of {limits.commit_sends_max:,} per commit"
            advice = "a timer" if self.runner is None else "a scheduled call, or await the calls with asyncio.gather"
            raise MessageTooLarge(f"{text}: send the others from {advice}")


def may_wait(effect: CallHandlerEffect) -> bool:
    """Return whether this call of an async handler can suspend. It cannot if it runs only non-async methods of an actor."""
    if (runner := effect.handled.handler.runner) is None:
        return True
    if effect.timer:
        return bool(runner.may_wait(effect.timer_body))
    if len(effect.runs) == 1 and len(bodies := effect.runs[0].bodies) == 1:
        return runner.may_wait(bodies[0])
    bodies = [*islice((body for run in effect.runs for body in run.bodies), BODIES_CHECKED_MAX + 1)]
    return len(bodies) > BODIES_CHECKED_MAX or any(map(runner.may_wait, bodies))
