"""Runs a handler on its events, and builds the result for the ``dispatcher``.

A *handler call* runs a handler on one timer, or on the pending messages in order. It does all I/O through its `Host`.

- The state is serialized and deserialized after each event. So a crash between two events does not change what the handler
  sees. If a state cannot be stored, the event that produced it fails.
- If an event fails, only its steps are committed. The events before it are committed in full.
- A step's result is stored before the handler sees it, in the same commit as the results of all earlier events.
- The first step claims the session. No step begins if another worker has written a newer commit, because that worker may
  already have run the step.
- A call takes no further message once it has run for `call_ms`, has run a step, has emitted, or has half filled a commit that
  has sends or results. It also ends before a message that was stored after a timer was due, when the session is forgotten, and
  after an event that has changed a context variable (``handler_tasks``). A continuation or a message with large arguments
  begins a new call. An event that has used a large value or has left a task ends its call.
- *Last steps.* An event fails only once its running steps have ended, so that a retry or a resumption does not repeat them.
  Only a stop or the attempt's timeout cancels them. Its callers meanwhile learn the error as a `Stall`. Unless a retry will
  await its calls again, those are stopped, and must end too.
- An event is *stopped* if its handler has got a stop, and raises `CancelledError`. It may also return, or fail as usual. It
  fails too if a branch has ended with the error of a request after the stop, and nothing has awaited that branch.
- If this code cannot continue an event that has begun, the event is parked with its journal, even if a caller waits for it.
  So is a stopped event that cannot finish its compensation.
- *Unreadable events.* An event that has not begun waits for other code too, if this code cannot read it or its state. But a
  client that waits, or that is restricted, gets the error instead, because it must not be able to park the session.
"""

import asyncio
import decimal
import inspect
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from contextvars import Context as Variables
from dataclasses import replace
from itertools import islice
from typing import Final

from trilogue.actors.protocol.errors import MessageTooLarge, UsageError
from trilogue.actors.protocol.format.grants import GRANTS, changes_in, check_hidden, hidden_upto
from trilogue.actors.protocol.format.handler_sessions import CANCELLED_TYPE, Stall
from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.ids import is_handler_id, sender_of
from trilogue.actors.protocol.invariants import InvariantBroken, require
from trilogue.client.calls import tracer
from trilogue.commits.calls.call_messages import Arguments, StoredEvent
from trilogue.commits.calls.outcomes import failure_behind
from trilogue.commits.commit import MESSAGE_CHARACTERS_MAX, ParkCause, Parked
from trilogue.commits.failures import CallError
from trilogue.durable import retries
from trilogue.durable.call_machine import RUNNING, CallPhase
from trilogue.durable.handlers.context import Context
from trilogue.durable.handlers.event import Event, EventWithHeaders
from trilogue.durable.handlers.running_call import NO_START, UnreadablePart
from trilogue.durable.handlers.tracebacks import traceback_of
from trilogue.durable.replay.attempt import Attempt, Superseded
from trilogue.durable.replay.journal import ASKS_OWN_REFUSAL, Kind, has_done_work, is_own_refusal
from trilogue.durable.replay.recorded_errors import release_frames, revealed
from trilogue.durable.replay.stopping import STOP_MESSAGE
from trilogue.durable.retries import CannotCompensate, CannotContinue, Difference, attempts_allowed_by
from trilogue.durable.states import StateCodec, constant_new_state, dump_new_state
from trilogue.durable.workers.awaiting.left_children import LeftChildren, StopHolds, chain_of
from trilogue.durable.workers.calls.call_services import CallServices
from trilogue.durable.workers.calls.event_requests import check_tasks, lost_undoing
from trilogue.durable.workers.calls.event_writers import EventWriters, may_have_stale_events
from trilogue.durable.workers.calls.handler_tasks import have_changed, isolate
from trilogue.durable.workers.calls.worker_services import Host
from trilogue.durable.workers.failure_reports import FIRST_REPORT_S
from trilogue.durable.workers.rules.effects import CallHandlerEffect, CallResult, Claiming, HandledSession
from trilogue.durable.workers.value_transfers import ValueRead
from trilogue.values import exceptions, value_format
from trilogue.values.collections.base import is_unreadable_item
from trilogue.values.large.size_bounds import FarTooLarge

# A call with more messages than this always gets an asyncio task. That is cheaper than checking each for an async method.
BODIES_CHECKED_MAX: Final = 16
_BEGINS_CALL: Final = b": upgrade trilogue>"  # Both `LARGE_ARGUMENTS` and `CONTINUED` end like this.
_new = tuple.__new__


class _StopMissed(asyncio.CancelledError):
    """The handler has returned without getting its stop."""


def _hidden_by(sends: Iterable[tuple[str, Content]]) -> dict[str, int]:
    bodies = (body for session, body in sends if session.startswith(GRANTS) and isinstance(body, bytes))
    return dict(sorted(pair for body in bodies for pair in hidden_upto(changes_in(body)).items()))


class HandlerCall(CallServices):
    __slots__ = ("_is_suspended", "_may_begin", "_timeout", "outcome")

    def __init__(
        self,
        effect: CallHandlerEffect,
        host: Host,
        may_begin: Callable[[HandledSession, int], bool] = lambda *_: True,
        writers: EventWriters | None = None,
        holds: StopHolds | None = None,
    ) -> None:
        """`may_begin` is asked before each message except the first. Without `writers`, what the call emits is dropped."""
        super().__init__(effect, host, writers, holds)
        self._may_begin = may_begin
        self._is_suspended = False
        self._timeout: tuple[str, TimeoutError] | None = None
        self.outcome: CallResult | None = None  # The return value of `run`.

    async def load_arguments(self, wanted: ValueRead[Arguments]) -> None:
        self.large_values().loaded = await self.host.read_value(self.handled, wanted)

    async def review_children(self) -> None:
        """Bring the journal of the first event up to date with its children, before `run`."""
        self._recorder = self._new_recorder()
        await LeftChildren(self.called, self._recorder, self._effect.commit).review(self.own_sender[1:].partition("/")[0])

    async def run(self) -> CallResult:
        """Handle the events, capturing any handler exception in the result. Never suspends unless the handler is async."""
        handler = self.handled.handler
        now_us, machine = self.host.now_us, self.machine
        function = handler.function
        context = self.context = Context(self)
        codec = StateCodec(handler.state, is_strict=True, splits=True, bytes_max=self.limits.state_bytes_max)
        spans, span = tracer.spans, None
        may_discard = self.runner is not None and may_have_stale_events(self._effect)
        arithmetic = decimal.getcontext()
        outer_error = sys.exception() if self.scope is None else self.scope.outer_error
        last_seq = runs[-1].first_seq + len(runs[-1].bodies) - 1 if (runs := self._effect.runs) else 0  # 0 is a timer's.
        end_us = now_us() + 1000 * self.limits.call_ms if last_seq > self.cursor + 1 else 0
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
                if self._requests is not None or machine.phase is not RUNNING:
                    await self._await_event_end()
                if self.sends and (afters := _hidden_by(self.sends)):
                    await self._check_hidden(afters)
                has_recorded = self._requests is not None
                if self.undoings or (self.scope is not None and self.scope.branches is not None):
                    self._check_event()
                try:
                    state, following = codec.save(context.state, is_last=event.seq == last_seq)
                except FarTooLarge as large:
                    raise self.plain_fields_too_large(large.size_bytes) from None
                if following is not None:
                    context.state = following
                is_full = self._finish_event(state)
                if span is not None:
                    span.close()
                if event.seq == last_seq:
                    continue
                if is_full or has_recorded or self._emitter is not None or now_us() > end_us or have_changed(variables):
                    break
                if self.scope is not None and self.scope.branches is not None and self.scope.branches.root.running:
                    break  # The requests of a leftover task would count as the next event's.
            if self._emitter is not None:
                self._emitter.end(has_returned=True)
            self.stored_steps = {}
        except InvariantBroken:
            raise
        except BaseException as error:  # Also catches `sys.exit`, `GeneratorExit`, and awaiting a cancelled task.
            if span is not None:
                span.__exit__(type(shown := revealed(error)), shown, shown.__traceback__)
            self.outcome = await self._raised(error, outer_error)
            release_frames(error)
            self._release()
        else:
            self.outcome = self._returned()
        if self.scope is not None:
            self.scope.leave()
        return self.outcome

    def _events(self) -> Iterator[Event]:
        effect = self._effect
        handled, commit, timer = self.handled, effect.commit, effect.timer
        if timer:
            due_us, body = commit.timers[timer]
            yield Event(handled.session, 0, handled.sender, body, False, timer, due_us)
        for first_seq, sender_id, stored_at_us, bodies, _, headers, times, _ in effect.runs:
            sender, seq = sender_of(sender_id), self.cursor + 1
            own, self.sender_id = sender == handled.sender, sender_id
            require(first_seq <= seq < first_seq + len(bodies), "a call's messages follow each other")
            for body in bodies[seq - first_seq :]:
                if self.timers.is_used and seq > commit.cursor + 1 and self.timers.earliest_us < stored_at_us:
                    return
                if seq > commit.cursor + 1 and (holds := self._holds) and holds.noticed and holds.holder_of(chain_of(body)):
                    return
                if seq > commit.cursor + 1 and self.runner is not None and _BEGINS_CALL in body:
                    return
                if seq > commit.cursor + 1 and not self._may_begin(handled, seq):
                    return
                fields = handled.session, seq, sender, body, own, "", stored_at_us
                packed = headers[seq - first_seq] if headers else b""
                event = EventWithHeaders.of(fields, packed) if packed or times else _new(Event, fields)
                if times:
                    vars(event)["imported_time_us"] = times[seq - first_seq]
                yield event
                seq += 1

    def _release(self) -> None:
        """Drop what refers back to this call, whose handler has ended, so that it needs no garbage collection."""
        if self._requests is not None:
            self._requests.release()
        self._requests = self._recorder = self._stalls = self._emitter = self.context = None
        if self.undoings:
            self.undoings.clear()
        if self.scope is not None and (branches := self.scope.branches) is not None:
            branches.expressions.release()

    def _prepare_event(self, context: Context, codec: StateCodec) -> None:
        """Prepare an event that may make requests, so that all its attempts start from the same state (`CallStart`)."""
        if (scope := self.scope) is not None:
            scope.branches = None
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

    # ------------------------------------------------------------------ the end of an event

    async def _await_event_end(self) -> None:
        """End what the handler has left behind at its return, and act on its stop."""
        if self._requests is not None and self.machine.phase is RUNNING and self._requests.has_left_work:
            await self._requests.end_left_work()
        if self.machine.phase is CallPhase.STOP_DUE:
            raise _StopMissed
        if self.machine.phase is CallPhase.STOPPING:
            await self.own_requests().finish_stop()

    def _returned(self) -> CallResult:
        left = None
        if (requests := self._requests) is not None and (requests.awaited or requests.attempt.patches):
            acted_on = requests.awaited and requests.awaited.take_acted_on(has_returned=True)
            left = acted_on or (), requests.journal_end(self._room_bytes())
        self._release()
        self.machine.end()
        result = self._result()
        if left is not None:
            result.acted_on, result.journal_end = left
        return result

    async def _check_hidden(self, afters: dict[str, int]) -> None:
        """Refuse grants that would hide future messages. The handler's own messages count, even if they are not stored yet."""
        unstored = Counter(session for session, _ in (*self._done_sends, *self.sends))
        for session, _, _, bodies, *_ in self._effect.commit.sends:
            unstored[session] += len(bodies)
        heads = await self.host.heads([*afters])
        check_hidden(afters, {session: head + unstored[session] for session, head in heads.items()})

    async def _raised(self, error: BaseException, outer_error: BaseException | None) -> CallResult:
        """Return the result of a call whose current event has raised this error. `outer_error` is older than the event."""
        requests, is_undoing = self._requests, False
        if requests is not None and (requests.attempt.must_restart or self._timeout):
            await self._await_last_steps(requests.attempt)
            if self._timeout is not None:
                return self.end(self._timeout[0], error=self._timeout[1])
            return replace(self.end(), is_restart=True)
        if requests is not None and self.machine.phase is CallPhase.STOPPING and not isinstance(error, GeneratorExit):
            try:
                await requests.finish_stop()
            except (Exception, Superseded) as other:
                keeps_error = isinstance(other, Superseded) and isinstance(error, Exception)
                return self.result_of_failure(error if keeps_error else other)
            if self._obstacle(error := self._lost_undoing(error, outer_error) or error) is None:
                if (failure := requests.failure_after_stop(error)) is None:
                    return self._stopped(error)
                error, is_undoing = failure
        else:
            error = self._lost_undoing(error, outer_error) or error
        if requests is not None and requests.attempt.working and isinstance(error, Exception):
            telling = Variables().run(asyncio.create_task, self._tell_callers(error))
            await self._await_last_steps(requests.attempt)
            telling.cancel()
        if requests is not None and requests.awaited is not None and self._gives_up_children(error):
            try:
                await requests.end_children(is_accident=not self._is_deliberate(error))
            except (Superseded, asyncio.CancelledError) as ended:
                release_frames(ended)  # They refer to the task that holds it.
        if self.machine.phase is CallPhase.STOP_DUE and self._obstacle(error) is None:
            may_retry = bool(self.stored_steps) if requests is None else requests.may_reach_stop
            child = failure_behind(error)  # The stop may have closed a child, whose error would end each retry.
            if isinstance(error, _StopMissed) or not may_retry or (child is not None and child.type_name == CANCELLED_TYPE):
                return self.end() if requests is not None and requests.move_stop() else self._stopped(error)
        if self._is_suspended:  # Its result is reported, so nobody would read the failure, which is costly to describe.
            return self.end()
        return replace(self.result_of_failure(error), is_undoing=is_undoing)

    async def _await_last_steps(self, attempt: Attempt) -> None:
        """Let the steps of a failed event end, unless a stop or the attempt's timeout cancels them."""
        attempt.close()
        if attempt.ending is None or self.is_over or self._effect.claiming is Claiming.NEVER:
            return
        policy = self.handled.handler.retry if self.runner is None else self.runner.retry_of(self._stored_event())
        is_due = self.machine.phase is CallPhase.STOP_DUE or isinstance(attempt.branches.root.expired, asyncio.Timeout)
        attempt.ending.let_run(0 if is_due or self._timeout else policy.timeout_s)
        with suppress(asyncio.CancelledError):
            await attempt.outlast(attempt.ending.finished.wait)

    async def _tell_callers(self, error: Exception) -> None:
        """Put the error into the claim, unless the running steps end soon. The callers would otherwise only time out."""
        await asyncio.sleep(FIRST_REPORT_S)
        if self.runner is not None and not self._effect.timer and not self.is_over:
            may_end = self._is_deliberate(error) or self.runner.has_own_policy(self._stored_event())
            self.own_stall = Stall("", *_described(error), may_end)
            commit = self.handled.commit
            await self.keep(commit.claim.deaths if commit and commit.claim else 0)

    def time_out(self, text: str, error: TimeoutError) -> CallResult | None:
        """End the call, whose attempt has timed out. Return None if that must wait for the thread of a step."""
        steps = () if self._requests is None else self._requests.attempt.working.values()
        if self._requests is None or not any(one.run is not None and one.run.late_result is not None for one in steps):
            return self.end(text, error=error)
        self._timeout = text, error
        self._requests.attempt.close()
        return None

    def _gives_up_children(self, error: BaseException) -> bool:
        """Return whether the handler has raised this error on purpose, or a retry policy ends the call with it."""
        if not isinstance(error, Exception) or self.machine.phase is not RUNNING or self._obstacle(error) is not None:
            return False
        if self._is_deliberate(error) and not self._would_keep_half(error):
            return True
        if self.runner is None or self._has_no_last_attempt():
            return False
        has_own_policy = self.runner.has_own_policy(event := self._stored_event())
        policy = self.runner.retry_of(event, is_stalled=not has_own_policy)
        is_last = any(most is not None and self.attempt >= most for most in (policy.attempts, attempts_allowed_by(error)))
        return is_last and ((has_own_policy and self.is_answered) or policy.dead_letter is not None)

    def _stopped(self, error: BaseException) -> CallResult:
        if self._requests is not None and self._requests.attempt.obstacle is not None:
            return self.result_of_failure(error)
        return replace(self.end(STOP_MESSAGE), is_stopped=True)

    def _stored_event(self) -> StoredEvent:
        event = next(self._events()) if self.unreadable is UnreadablePart.STATE else self.event
        headers = event.packed_headers if type(event) is EventWithHeaders else b""
        return StoredEvent(event.seq, self.sender_id, event.body, headers)

    def result_of_failure(self, error: BaseException) -> CallResult:
        if (obstacle := self._obstacle(error)) is not None:
            return self._blocked(obstacle)
        if self._requests is not None and not self.is_over and self._requests.revoke_failures(error):
            return replace(self.end(), is_restart=True)  # The call restarts at once, which does not count as an attempt.
        if self.unreadable is UnreadablePart.NEWER_CALL and (is_handler_id(self.sender_id) or not self.is_answered):
            failed = self.end(f"{traceback_of(error)}. {retries.AWAITS_CODE}", error=error, cause=ParkCause.CODE)
            return replace(failed, is_outdated=True, must_park=self.is_answered)
        attempts_max = 1 if self.is_refused else attempts_allowed_by(error)
        if self._requests is not None and (overflow := self._requests.attempt.overflow):
            error, attempts_max = MessageTooLarge(overflow).with_traceback(error.__traceback__), 1
        cause = CallError(*_described(error), retries.is_expected(error) or self.is_refused)
        reason, is_accident = traceback_of(error), not self._is_deliberate(error)
        if not is_accident and self._would_keep_half(error):
            reason, is_accident = f"{reason.removesuffix('.')}. {ASKS_OWN_REFUSAL}", True
        is_half_done = is_accident and self._keeps_work()
        failed = self.end(reason, attempts_max, error=error, cause=self._cause_of(error))
        failed.must_park = is_half_done and attempts_max is not None and self._has_no_last_attempt()
        if retries.is_refusal(error) and not is_half_done and self._requests is not None and self._requests.awaited is not None:
            failed.acted_on = [*failed.acted_on, *self._requests.awaited.take_collected()] or ()
        return replace(failed, error=error if self.is_answered else None, cause=cause, is_half_done=is_half_done)

    def _is_deliberate(self, error: BaseException) -> bool:
        return retries.is_refusal(error) or (self._requests is not None and self._requests.attempt.compensations.covers(error))

    def _would_keep_half(self, error: BaseException) -> bool:
        """Return whether ending the call would keep its work and discard its changes, without its method's own refusal."""
        if self.runner is None or (requests := self._requests) is None or not has_done_work(requests.attempt.journal):
            return False
        if is_own_refusal(error, () if requests.steps is None else requests.steps.refusals):
            return False
        has_set_timers = self.timers.has_changes(self._effect.timer)
        return bool(self.forgets or has_set_timers or requests.held_sends() or self.changed_fields())

    def _has_no_last_attempt(self) -> bool:
        """Return whether the call's policy never gives up, so that an error which is not retried must not end it either."""
        assert self.runner is not None
        policy = self.runner.retry_of(self._stored_event())
        return policy.attempts is None and policy.dead_letter is None

    def _keeps_work(self) -> bool:
        """Return whether the event is a call that has done work. If so, copy its message, which retention may remove."""
        if self.runner is None or self._requests is None or not has_done_work(self._requests.attempt.journal):
            return False
        self._requests.copy_message()
        return True

    def _cause_of(self, error: BaseException) -> ParkCause:
        if self.unreadable is UnreadablePart.CALL and value_format.has_unexpected_field(error):
            return ParkCause.CODE
        requests = None if self.is_over else self._requests
        recurs = requests is not None and None in requests.attempt.premises.revocations_for(error)
        return ParkCause.RECURS if recurs else ParkCause.OTHER

    def _obstacle(self, error: BaseException) -> BaseException | None:
        """Return why only other code can continue the event, which has raised this error."""
        if self.is_over:
            return None
        if self.unreadable is None and not is_unreadable_item(error):
            if self._requests is None:
                return None
            policy = self.handled.handler.retry if self.runner is None else self.runner.retry_of(self._stored_event())
            is_retried = all(most is None or self.attempt < most for most in (policy.attempts, attempts_allowed_by(error)))
            return self._requests.attempt.obstacle_to_failed(error, is_retried=is_retried)
        if self.stored_steps or (self._requests is not None and self._requests.attempt.journal.requested):
            return error
        if self.unreadable in (UnreadablePart.STATE, None) and self._done_state:
            return error if self.runner is None or self.runner.may_park(self._stored_event()) else None
        return None

    def _blocked(self, obstacle: BaseException) -> CallResult:
        if isinstance(obstacle, CannotContinue) and obstacle.is_restart:
            return replace(self.end(), is_restart=True)
        cause = ParkCause.CHOICE if isinstance(obstacle, CannotContinue) and obstacle.asks_choice else ParkCause.CODE
        cause = ParkCause.COMPENSATION if isinstance(obstacle, CannotCompensate) else cause
        cause = ParkCause.RENAME if isinstance(obstacle, Difference) and obstacle.is_rename else cause
        is_half_done = self._requests is not None and has_done_work(self._requests.attempt.journal)
        failed = self.end(f"{traceback_of(obstacle)}. {retries.AWAITS_CODE}", 1, voids_calls=False, error=obstacle, cause=cause)
        return replace(failed, must_park=True, is_half_done=is_half_done)

    def _lost_undoing(self, error: BaseException, outer_error: BaseException | None) -> UsageError | None:
        branches = None if self.scope is None else self.scope.branches
        discarded = () if branches is None else branches.expressions.discarded
        if not (self.undoings or discarded) or self.is_over or isinstance(error, GeneratorExit | CannotContinue):
            return None
        calls = {} if branches is None else branches.expressions.calls
        held = [one for one in self.sends if id(one) not in calls] if self._requests is None else self._requests.held_sends()
        return lost_undoing(error, self.undoings, held, discarded, outer_error)

    def _check_event(self) -> None:
        """Raise the mistakes of an event whose handler has returned, and drop the sends that must not leave with its commit."""
        self.undoings.clear()
        if self.scope is not None and (branches := self.scope.branches) is not None:
            if self._requests is not None:
                self._requests.attempt.raise_mistake()
            if len(branches.by_task) > 1:
                check_tasks(branches)
            if (expressions := branches.expressions).open or expressions.discarded:
                expressions.check()
            if expressions.calls:
                self.sends = [send for send in self.sends if id(send) not in expressions.calls]
                self._recount_sends()
        if (requests := self._requests) is not None:
            requests.attempt.finish()
            if self.forgets and requests.awaited is not None:
                requests.awaited.check_none_runs_on()
            if requests.awaited is not None or requests.attempt.journal.left:
                self.awaited_calls().issuer.finish()
                self._recount_sends()

    def end(
        self,
        reason: str | None = None,
        attempts_max: int | None = None,
        *,
        voids_calls: bool = True,
        error: BaseException | None = None,
        cause: ParkCause = ParkCause.OTHER,
    ) -> CallResult:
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
        failure = Parked(text, self.host.now_us(), self.cursor + (not timer), timer, cause=cause)
        if error is not None:
            failure = failure.with_error(*_described(error))
        return replace(self._result(), failure=failure, attempts_max=attempts_max)

    def suspend(self, brief_us: int) -> CallResult | None:
        """End the call and return what to commit, if its event only waits, and is not due within `brief_us`."""
        if self._requests is None or not self._requests.suspend(brief_us):
            return None
        result, self._is_suspended = self.end(), True
        self.waits().unwind()
        return result


def _described(error: BaseException) -> tuple[str, str]:
    inner = failure_behind(error)
    return type(error).__name__ if inner is None else inner.type_name, exceptions.text_of(error, MESSAGE_CHARACTERS_MAX)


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
