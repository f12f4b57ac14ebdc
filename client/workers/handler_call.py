"""Runs a handler on its events, and builds the result for the ``dispatcher``.

A *call* runs a handler on one timer, or on the pending messages in order. It does all I/O through its `Host`. Rules:

1. The state is serialized and deserialized after each event. So a crash between two events does not change what the handler
   sees. If a state cannot be stored, the event that produced it fails.
2. If an event fails, only its steps are committed. The events before it are committed in full.
3. A step's result is stored before the handler sees it, in the same commit as the results of all earlier events.
4. The first step claims the session. No step begins if another worker has written a newer commit, because that worker may
   already have run the step.
5. A call takes no further message once it has run for `call_ms`, has run a step, or has half filled a commit that has
   sends or results. It also ends before a message that was stored after a timer was due, and when the session is forgotten.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from itertools import islice
from typing import Any, Final, Protocol

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.ids import is_imported_id, sender_of
from trilogue.actors.protocol.invariants import InvariantBroken, require
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Message
from trilogue.client import tracing
from trilogue.client.calls.one_way import OutgoingCall
from trilogue.client.calls.unfinished import Expression
from trilogue.client.durable.commits import Parked, pack
from trilogue.client.durable.state_log import commit_bytes_of
from trilogue.client.durable.states import StateCodec, largest_fields
from trilogue.client.handlers.context import SEND_OVERHEAD_BYTES, Context
from trilogue.client.handlers.event import Event, EventWithHeaders
from trilogue.client.handlers.resources import Resources
from trilogue.client.handlers.retries import attempts_allowed_by
from trilogue.client.handlers.running_call import MethodRunner
from trilogue.client.handlers.steps.attempt import StepLog
from trilogue.client.handlers.steps.awaited_calls import RECORD_NAME, AwaitedCalls
from trilogue.client.handlers.timer_table import TimerTable
from trilogue.client.handlers.tracebacks import traceback_of
from trilogue.client.values.collections.references import State
from trilogue.client.workers.effects import CallHandlerEffect, CallResult, Claiming, HandledSession

# A call with more messages than this always gets an asyncio task. That is cheaper than checking each for an async method.
BODIES_CHECKED_MAX: Final = 16
_new = tuple.__new__


class Superseded(BaseException):
    """Another worker has taken over the session, so this call's results are discarded. Handlers must not catch this."""


class Host(Protocol):
    """The worker services that a handler call uses."""

    limits: Limits
    resources: Resources

    def now_us(self) -> int:
        """Return the Unix time in microseconds."""

    def warn(self, key: str, text: str) -> None:
        """Report a probable mistake, once for each key."""

    async def is_newest(self, handled: HandledSession) -> bool:
        """Return whether the commit that this worker has cached is the session's newest."""

    async def work(self, session: str, step: str, function: Callable[[], Any]) -> Any:
        """Call a step's function without blocking other sessions."""

    async def keep(self, handled: HandledSession, result: CallResult) -> bool:
        """Commit what the handler call has produced so far, and return whether the commit succeeded."""

    async def outcome_of(self, handled: HandledSession, call: OutgoingCall, seq: int) -> bytes:
        """Wait for the outcome of a stored call to an actor, and cancel the call if it has not begun within its timeout."""

    async def history(self, session: str, after: int, upto: int) -> list[Message]:
        """Return the untrimmed messages with `after` < seq <= `upto`, retrying until the system responds."""


class HandlerCall:
    """One call of a handler. `RunningCall` documents the public attributes."""

    # Without slots, CPython gives each object with this many attributes a dictionary of its own, which slows every call.
    __slots__ = (
        "_awaited",
        "_awaited_positions",
        "_claimed_at",
        "_done_forgets",
        "_done_sends",
        "_done_state",
        "_effect",
        "_log",
        "_steps",
        "chain",
        "cursor",
        "event",
        "expressions",
        "forgets",
        "handled",
        "host",
        "is_answered",
        "is_async",
        "is_outdated",
        "is_over",
        "is_refused",
        "limits",
        "outcome",
        "own_sender",
        "results",
        "runner",
        "sender_id",
        "sends",
        "sends_bytes",
        "session",
        "timers",
    )

    event: Event

    def __init__(self, effect: CallHandlerEffect, host: Host) -> None:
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
        self.is_outdated = False
        self.is_refused = False
        self.chain: Sequence[str] = ()
        self.expressions: list[Expression] = []
        self.is_over = False
        self.outcome: CallResult | None = None  # The return value of `run`.
        self._effect = effect
        # What the finished events have produced.
        self._done_state: State = commit.state if effect.state is None else effect.state
        self._done_sends: list[tuple[str, Content]] = []  # Also has the sends that leave with an awaited call.
        self._done_forgets = False
        # What the current event has recorded.
        self._awaited_positions: list[int] = []
        self._awaited: AwaitedCalls | None = None
        self._steps: Mapping[str, bytes] = commit.steps
        self._log: StepLog | None = None
        self._claimed_at = -1  # The last handled seq when this call last claimed the session.

    async def run(self) -> CallResult:
        """Handle the events, capturing any handler exception in the result. Never suspends unless the handler is async."""
        handler = self.handled.handler
        now_us = self.host.now_us
        function = handler.function
        context = Context(self)
        codec = StateCodec(handler.state, self.host.warn, self._effect.splits)
        spans, span = tracing.spans, None
        end_us = now_us() + 1000 * self.limits.call_ms
        try:
            context.state = codec.load(self._done_state)
            if self._effect.timer:
                self.timers.drop(self._effect.timer)
            for event in self._events():
                self.event = event
                self.chain = ()
                if spans is not None:
                    span = spans.processing(event, handler, self.own_sender[1:].partition("/")[0])
                returned = function(event, context)
                if handler.is_async:
                    await returned  # type: ignore[misc]  # `is_async` says that it is awaitable
                elif returned is not None and inspect.isawaitable(returned):
                    raise UsageError("the handler returned an awaitable: write it as `async def`")
                has_recorded = bool(self._steps) or self._log is not None or self._awaited is not None
                if has_recorded or self.expressions:
                    self._check_event()
                state, context.state = codec.save(context.state)
                is_full = self._finish_event(state)
                if span is not None:
                    span.close()
                if is_full or has_recorded or now_us() > end_us:
                    break
            self._steps = {}
            self._awaited = None
        except InvariantBroken:
            raise
        except BaseException as error:  # Also catches `sys.exit`, `GeneratorExit`, and awaiting a cancelled task.
            if span is not None:
                span.__exit__(type(error), error, error.__traceback__)
            is_outdated = self.is_outdated and not self.is_answered
            attempts_max = 1 if self.is_refused else attempts_allowed_by(error)
            failed = self.end(traceback_of(error), None if is_outdated else attempts_max)
            self.outcome = failed._replace(error=error if self.is_answered else None, is_outdated=is_outdated)
        else:
            self.is_over = True
            self.outcome = self._result()
        return self.outcome

    def _check_event(self) -> None:
        """Report the mistakes of an event whose handler has returned, and drop the sends that have already left."""
        if self._log is not None:
            self._log.finish()
        if self._awaited is not None or RECORD_NAME in self._steps:
            self._own_awaited_calls().finish()
        for expression in self.expressions:
            if not expression.is_finished:
                self.warn(expression.mistake, expression.mistake)
        self.expressions.clear()

    def _finish_event(self, state: State) -> bool:
        """Add the current event to the next commit, and return whether that commit should take no further event (rule 5)."""
        limits, timers = self.limits, self.timers
        state_bytes = len(state) if type(state) is bytes else commit_bytes_of(state, limits)
        size = state_bytes + self.sends_bytes + (timers.commit_bytes if timers.is_used else 0)
        sends = len(self._done_sends) + len(self.sends)
        is_full = 2 * size > limits.commit_bytes_max or 2 * sends > limits.commit_sends_max
        if is_full:
            self._check_room(size, sends)
            if 2 * state_bytes > limits.commit_bytes_max:
                self._warn_of_size(state)
        self.cursor = self.event.seq or self.cursor
        self._done_state = state
        self._done_forgets = self.forgets
        if self.sends:
            if self.runner is None or not is_imported_id(self.sender_id):  # ``imports``, rule 2
                self._done_sends += self.sends
            self.sends = []
        if timers.is_used:
            timers.finish_event()
        return (is_full and self.sends_bytes > 0) or self.forgets

    def _warn_of_size(self, state: State) -> None:
        handler = self.handled.handler
        text = f"the plain fields of {self.session!r} take over half of their limit of {self.limits.commit_bytes_max:,} bytes"
        fields = ", ".join(largest_fields(state))
        self.warn(f"large state {handler.pattern}", f"{text}, mostly in {fields}: {self._advice_on_size}")

    @property
    def _advice_on_size(self) -> str:
        advice = "declare the fields that grow as DurableList or DurableDict"
        return advice if self._effect.splits else f"{advice}, and upgrade all workers and machines"

    def end(self, reason: str | None = None, attempts_max: int | None = None) -> CallResult:
        """Abort the current event and return the results to commit. With a `reason`, the event counts as failed."""
        self.is_over = True
        if reason is None:
            return self._result()
        if self._awaited is not None:
            self._awaited.fail()
        timer, text = self._effect.timer, reason[-self.host.limits.parked_text_max :]
        failure = Parked(text, self.host.now_us(), self.cursor + (not timer), timer)
        return self._result(failure)._replace(attempts_max=attempts_max)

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
        return not self.is_over and self._claimed_at != self.cursor and self._effect.claiming is not Claiming.NEVER

    async def claim(self) -> None:
        """Commit the finished events with a claim on the session. If that commit fails, the call is over."""
        if not self.can_claim:
            return
        result = self._result()._replace(is_claim=True)
        if await self.host.keep(self.handled, result):
            self._claimed_at = result.cursor
        else:
            self.is_over = True

    def step_log(self) -> StepLog:
        """Return the current event's `StepLog`.

        A call needs only one log, because the call ends after any event that has a step.
        """
        if self._awaited is not None:
            self._awaited.proceed()
        if self._log is None:
            self._log = StepLog(self, self.event, self._steps)
        return self._log

    def awaited_calls(self) -> AwaitedCalls:
        """See `RunningCall`."""
        if self._log is not None:
            self._log.record_caught()
        return self._own_awaited_calls()

    def _own_awaited_calls(self) -> AwaitedCalls:
        if self._awaited is None:
            chain = self.chain if self.runner is None else [*self.chain, self.session]
            stored_seqs = len(self._effect.commit.call_seqs)
            self._awaited = AwaitedCalls(self, self.event, self._steps.get(RECORD_NAME), stored_seqs, chain)
        return self._awaited

    def send_early(self, sends: Sequence[tuple[str, Content]], awaited_positions: Sequence[int], record_bytes: int) -> None:
        """See `AwaitingHost`."""
        steps_bytes = sum(len(record) for name, record in self._steps.items() if name != RECORD_NAME)
        size = commit_bytes_of(self._done_state, self.limits) + self.timers.commit_bytes + steps_bytes + record_bytes
        sends_bytes = sum(len(session) + len(content) + SEND_OVERHEAD_BYTES for session, content in (*self._done_sends, *sends))
        self._check_room(size + sends_bytes, len(self._done_sends) + len(sends))
        self._awaited_positions += [len(self._done_sends) + position for position in awaited_positions]
        self._done_sends += sends

    async def seq_of(self, event: Event, index: int) -> Any:
        """See `AwaitingHost`."""
        while index >= len(self.handled.call_seqs):
            # The first of these commits sends the call. The second is not written, and returns once the sends are stored.
            self.check_current(event)
            if not await self.host.keep(self.handled, self._result()._replace(is_claim=True)):
                self.is_over = True
            self.check_current(event)
            self._claimed_at = self.cursor
        return self.handled.call_seqs[index]

    async def outcome_of(self, call: OutgoingCall, seq: int) -> bytes:
        """See `AwaitingHost`."""
        work = self.host.outcome_of(self.handled, call, seq)
        if (spans := tracing.spans) is not None:
            work = spans.until(spans.begin_result(call.session, call.method, seq), work)
        return await work

    async def check_newest(self, event: Event) -> None:
        """See `StepHost`."""
        self.check_current(event)
        if self.can_claim:
            await self.claim()
            self.check_current(event)
        elif not await self.host.is_newest(self.handled):
            await self.keep(event)  # This commit will conflict, so the dispatcher will reload the session.

    async def work(self, name: str, function: Callable[[], Any]) -> Any:
        """See `StepHost`."""
        with nullcontext() if tracing.spans is None else tracing.spans.step(name):
            return await self.host.work(self.session, name, function)

    def record_steps(self, records: Mapping[str, bytes]) -> None:
        """See `StepHost`."""
        self._check_room(
            commit_bytes_of(self._done_state, self.limits) + self.sends_bytes + self.timers.commit_bytes + len(pack(records)), 0
        )
        self._steps = records

    async def keep(self, event: Event) -> None:
        """See `StepHost`."""
        self.check_current(event)
        if not await self.host.keep(self.handled, self._result()):
            self.is_over = True
        self.check_current(event)

    def check_current(self, event: Event) -> None:
        """Raise `Superseded` unless `event` is the current event.

        This keeps a leftover task from recording steps for another event.
        """
        if self.is_over or event is not self.event:
            raise Superseded

    def _result(self, failure: Parked | None = None) -> CallResult:
        sends, self._done_sends = self._done_sends, []
        results, self.results = self.results, {}
        results.pop(self.cursor + 1, None)  # The event may have failed after its method returned.
        timers = self.timers.finished() if self.timers.is_used else self._effect.commit.timers
        result = CallResult(self.cursor, self._done_state, timers, self._steps, self._effect.timer, sends, results, failure)
        if self._awaited is not None:
            positions, self._awaited_positions = self._awaited_positions, []
            self.sends_bytes = sum(len(session) + len(content) + 2 * SEND_OVERHEAD_BYTES for session, content in self.sends)
            return result._replace(steps={**self._steps, RECORD_NAME: self._awaited.packed()}, awaited_positions={*positions})
        return result._replace(forgets=True) if self._done_forgets else result

    def _events(self) -> Iterator[Event]:
        handled, commit, timer, runs = self._effect[:4]
        if timer:
            due_us, body = commit.timers[timer]
            yield Event(handled.session, 0, handled.sender, body, False, timer, due_us)
        for first_seq, sender_id, stored_at_us, bodies, _, headers in runs:
            sender, seq = sender_of(sender_id), self.cursor + 1
            own, self.sender_id = sender == handled.sender, sender_id
            require(first_seq <= seq < first_seq + len(bodies), "a call's messages follow each other")
            for body in bodies[seq - first_seq :]:
                if self.timers.is_used and seq > commit.cursor + 1 and self.timers.earliest_us < stored_at_us:
                    return
                fields = handled.session, seq, sender, body, own, "", stored_at_us
                packed = headers[seq - first_seq] if headers else b""
                yield EventWithHeaders.of(fields, packed) if packed else _new(Event, fields)
                seq += 1

    def _check_room(self, size_bytes: int, sends: int) -> None:
        limits = self.limits
        if size_bytes > limits.commit_bytes_max:
            text = f"state, timers, steps, sends and results take {size_bytes:,} bytes"
            advice = f"{self._advice_on_size}, and keep other large things in a session, or elsewhere"
            raise MessageTooLarge(f"{text}, but a commit holds {limits.commit_bytes_max:,}: {advice}")
        if sends > limits.commit_sends_max:
            text = f"{sends:,} sends exceed the limit of {limits.commit_sends_max:,} per commit"
            raise MessageTooLarge(f"{text}: send the others from a timer")


def may_wait(effect: CallHandlerEffect) -> bool:
    """Return whether this call of an async handler can suspend. It cannot if it runs only non-async methods of an actor."""
    if (runner := effect.handled.handler.runner) is None:
        return True
    if effect.timer:
        return bool(runner.may_wait(effect.timer_body))
    bodies = [*islice((body for run in effect.runs for body in run.bodies), BODIES_CHECKED_MAX + 1)]
    return len(bodies) > BODIES_CHECKED_MAX or any(map(runner.may_wait, bodies))
