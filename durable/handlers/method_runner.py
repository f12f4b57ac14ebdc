"""The handler function of an actor class: it decodes each event as a call, runs the method, and records the outcome.

- The result of an awaited call is part of the commit that contains its effects.
- An awaited call that raises is not retried, unless its method has a retry policy. The error of the last attempt becomes the
  call's result, and the actor continues. A one-way call with `on_error` is treated the same way, but its error is sent to the
  `on_error` method. But if the error leaves the call half done (``replay.journal``), and the method has no policy, the call is
  *stalled*: it is retried as a failed event, regardless of its caller.
- Any other call that raises is a failed event. Its method's retry policy applies, or the class's if the method has none.
- A message that is not a call gets an error as its result, so it cannot block the actor.
- A one-way call may name *receivers*: actor methods that get its result or its error. Only calls from handlers may do so.
  Otherwise a client could use a receiver to write to a session for which its token has no rights.
- *Restricted callers.* A *restricted* caller (``restricted_calls``) calls only exposed methods, and only a stall of its call
  parks the actor. Its one-way and scheduled calls fail like awaited ones. The error of a one-way call is stored as its result.
  A scheduled call has no seq, so its error is stored as a `DeadLetter` in the actor's own session.
- A scheduled call has the sender and the restrictions of the party that has set the schedule.
"""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import cached_property
from types import CoroutineType
from typing import Any, Final, NamedTuple, NoReturn

from trilogue.actors.protocol.errors import Forbidden, InvalidSession, MessageTooLarge, UsageError
from trilogue.actors.protocol.format.handler_sessions import for_restricted
from trilogue.actors.protocol.format.headers import Content
from trilogue.actors.protocol.ids import check_writable, is_handler_id, sender_of
from trilogue.actors.protocol.sequencing.restricted_calls import is_of_owner, is_restricted, name_refusal, not_exposed
from trilogue.actors.runtime.clocks import EPOCH, wall_us
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.client.calls.interface import ActorInterface, MethodInterface
from trilogue.client.calls.one_way import ActorCall
from trilogue.commits.calls import call_messages, continuations
from trilogue.commits.calls.call_messages import CALL, SEND, CallMessage, cause_of, starts_of_call, unpack_call
from trilogue.commits.calls.continuations import CONTINUED, Continuation, continuation_of, party_of
from trilogue.commits.calls.large_values import LARGE_ARGUMENTS
from trilogue.commits.calls.outcomes import ARE_EQUAL, JSON, Failure, describe_error, failure_in
from trilogue.commits.commit import Parked, pack, unpack
from trilogue.durable.handlers import running_call, scheduled_calls
from trilogue.durable.handlers.context import Context
from trilogue.durable.handlers.event import Event, EventWithHeaders
from trilogue.durable.handlers.group import is_async_function
from trilogue.durable.handlers.resources import Resources, resource_in
from trilogue.durable.handlers.running_call import CallStart, FailureAnswer, RunningCall, UnreadablePart, with_defaults
from trilogue.durable.handlers.tracebacks import traceback_of
from trilogue.durable.replay.attempt_timeouts import attempt_timeout
from trilogue.durable.replay.call_values import check_arguments
from trilogue.durable.replay.loop_hooks import Scope
from trilogue.durable.replay.recorded_errors import release_frames
from trilogue.durable.retries import DEFAULT_RETRY, LETTER_START, DeadLetter, RetryPolicy, is_expected
from trilogue.durable.states import StateCodec, has_changed
from trilogue.values.collections.references import State
from trilogue.values.large.size_bounds import FarTooLarge, arguments_too_large, result_too_large
from trilogue.values.value_format import PRIMITIVES, over_limit_text

logger = logging.getLogger(f"{HANDLER_LOGS}.method_runner")

ONE_ATTEMPT: Final = RetryPolicy(attempts=1)
OVERDUE_CALLS_WARNED: Final = 10
TRACEBACK_CHARACTERS_MAX: Final = 4_000


class _Receivers(NamedTuple):
    reply_to: call_messages.ReplyTarget | None
    on_error: call_messages.ReplyTarget | None


_NO_RECEIVERS: Final = _Receivers(None, None)


@dataclass(eq=False, repr=False)
class ActorRunner:
    interface: ActorInterface
    _retry: RetryPolicy
    _policies: Mapping[str, RetryPolicy]  # Those of the methods that have their own.
    concurrency: int | None  # The worker applies this and `lend_permits` (``workers.permits``).
    lend_permits: bool | None = None

    def __post_init__(self) -> None:
        self._one_attempt = replace(ONE_ATTEMPT, timeout_s=self._retry.timeout_s)
        self.async_methods = {name for name, one in self.interface.methods.items() if is_async_function(one.function)}

    def prepare(self) -> None:
        """Resolve all type hints, so that a mistake in them keeps the worker from starting. Raises `UsageError`."""
        for method in self.interface.methods.values():
            _ = method.values, method.result

    # ------------------------------------------------------------------ calls in the log

    def handle(self, event: Event, context: Context) -> None:
        if (begun := self._begin(event, context)) is not None:
            call, method, arguments = begun
            self._finish(event, context, call, method, _invoke(method, context, arguments))

    async def handle_async(self, event: Event, context: Context) -> None:
        if (begun := self._begin(event, context)) is not None:
            call, method, arguments = begun
            if (is_async := method.name in self.async_methods) and running_call.varying_parameters(method, call.is_json):
                context._call.start = running_call.with_varying_arguments(context._call.start, method, call, arguments)
            value = _invoke(method, context, arguments)
            if is_async and (type(value) is CoroutineType or inspect.isawaitable(value)):
                has_timeout = self._policies.get(method.name, self._retry).timeout_s is not None
                value = await (self._within_timeout(method, value, context._call.scope) if has_timeout else value)
            self._finish(event, context, call, method, value)

    @cached_property
    def simple_methods(self) -> Mapping[str, MethodInterface]:
        methods = self.interface.methods.items()
        return {name: one for name, one in methods if not (one.takes_context or one.is_read_only or name in self.async_methods)}

    def run_simple(self, actor: object, method: MethodInterface, call: CallMessage, arguments: dict[str, Any]) -> bytes:
        """Run an unrestricted call of one of the `simple_methods` with its decoded arguments, and return its outcome."""
        value = getattr(actor, method.name)(**arguments)
        if type(value) not in PRIMITIVES:
            self._check_value(method, value)
        return method.outcome_of(value, call.is_json)

    def _check_value(self, method: MethodInterface, value: Any) -> None:
        if inspect.isawaitable(value):
            if isinstance(value, ActorCall):
                raise UsageError(f"{method.label} returned an awaitable: {value.mistake}")
            if method.name not in self.async_methods:
                raise UsageError(f"{method.label} returned an awaitable: write it as `async def`")

    @cached_property
    def _async_starts(self) -> tuple[bytes, ...]:
        return (*(start for name in self.async_methods for kind in (CALL, SEND) for start in starts_of_call(kind, name)),)

    def may_wait(self, body: bytes) -> bool:
        if body.startswith(self._async_starts):  # This spares the arguments a second decoding.
            return True
        call = unpack_call(body)
        return call is not None and call.kind <= SEND and call.method in self.async_methods

    def with_defaults(self, start: CallStart, call: CallMessage, loaded: Sequence[str]) -> CallStart:
        """Add the constant defaults of the running call. `loaded` names its large arguments."""
        if loaded:
            call = call._replace(arguments=dict.fromkeys(loaded, b""))
        return with_defaults(start, self.interface.methods[call.method], call)

    def _begin(self, event: Event, context: Context) -> tuple[CallMessage, MethodInterface, dict[str, Any]] | None:
        """Decode the event. Return the call to run, or None if the event only changes schedules."""
        running = context._call
        running.message = call = unpack_call(event.body)
        if call is None:
            running.is_answered = True
            if event.own and event.body.startswith(LETTER_START):  # The error of a restricted caller's scheduled call.
                return None
            advice = f"use client.actor({self.interface.name}, …)" if event.body else "it was erased, or sent empty"
            raise UsageError(f"message {event.seq} of {event.session!r} is not a call: {advice}")
        if event.timer:
            sender, restricted = call_messages.party_of_timer(event.body) or call_messages.OWN
            if sender:
                running.event = event._replace(sender=sender, own=False)
        else:
            restricted = is_restricted(running.sender_id, event.packed_headers if type(event) is EventWithHeaders else b"")
            if CONTINUED in call.arguments and not restricted and (origin := _continue(running, call)) is not None:
                call, restricted = continuations.without_continuation(call), origin.is_restricted
        kind = call.kind
        running.is_answered = kind == CALL or restricted or _receivers_in(running, call).on_error is not None
        if call.detail is not None and kind == CALL and is_handler_id(running.sender_id):
            running.chain = call.chain
        if kind <= SEND:
            return self._decode(running, call, restricted)
        if event.timer:
            behind = scheduled_calls.split_occurrence(
                running.timers, event.timer, call, event.body, event.at_us, running.now_us()
            )
            if behind >= OVERDUE_CALLS_WARNED:
                text = f"a schedule of {call.method} in {running.session!r} is about {behind:,} calls behind"
                running.warn(f"behind {self.interface.name}.{call.method}", f"{text}: if one call is enough, pass merge=True")
        else:
            self._change_schedules(running, call, call_messages.Party(event.sender, restricted))
        return None

    def _change_schedules(self, running: RunningCall, call: CallMessage, party: call_messages.Party) -> None:
        timers, at_us = running.timers, running.event.at_us
        if call.kind == call_messages.SCHEDULE:
            self._decode(running, call, party.is_restricted)
        running.is_refused = party.is_restricted
        before_count, before_bytes = len(timers), timers.size_bytes
        stamp_us, _, _ = running.key_parts()
        actor, set_at = self._scheduling(running, call.method), scheduled_calls.SetAt(at_us, at_us, at_us, stamp_us)
        call = call._replace(cause=cause_of(running.seed(), "schedule"))
        scheduled_calls.apply(actor._replace(has_happened=running.is_rebuilt), call, party, set_at)
        # The other half is kept free, so that the calls of all other parties still succeed.
        count_max, bytes_max = timers.restricted_limits
        if party.is_restricted and len(timers) > max(count_max, before_count):
            text = f"{running.session!r} would have {len(timers):,} schedules"
            raise MessageTooLarge(f"{text}, and a token with rights may fill {count_max:,}: cancel some schedules")
        if party.is_restricted and timers.size_bytes > max(bytes_max, before_bytes):
            text = f"the schedules of {running.session!r} would take {timers.size_bytes:,} bytes"
            raise MessageTooLarge(f"{text}, and a token with rights may fill {bytes_max:,}: cancel some schedules")
        running.is_refused = False

    def _decode(
        self, running: RunningCall, call: CallMessage, restricted: bool
    ) -> tuple[CallMessage, MethodInterface, dict[str, Any]]:
        whole = None
        try:
            method = self.interface.methods.get(call.method) or self.interface.method(call.method)
            if restricted:
                _check_restricted(method, running.event.sender, method.is_exposed or _is_admitted(running))
            if LARGE_ARGUMENTS not in call.arguments:
                whole = call
            else:
                if restricted:
                    raise Forbidden(f"{method.label}: only actors and the system's own token may pass large arguments")
                whole = running.large_values().whole(call)
                if method.name in self.async_methods and running_call.varying_parameters(method, call.is_json):
                    call = whole  # Otherwise the encoded arguments are freed before the method runs.
            if running.stored_steps:
                return call, method, running_call.restored_arguments(running.start, method, whole)
            return call, method, method.decode(whole.arguments, call.is_json)
        except Exception:
            running.is_refused = restricted
            is_newer = call.method not in self.interface.methods or (whole is not None and not self._has_types_of(whole))
            running.unreadable = UnreadablePart.NEWER_CALL if is_newer else UnreadablePart.CALL
            raise

    def _has_types_of(self, call: CallMessage) -> bool:
        """Return whether the arguments fit the method's types. A validator's refusal says nothing about the code's version."""
        try:
            running_call.restored_arguments(running_call.NO_START, self.interface.methods[call.method], call)
        except UsageError:
            return False
        except Exception:  # A validator may raise anything.
            pass
        return True

    def _finish(self, event: Event, context: Context, call: CallMessage, method: MethodInterface, value: Any) -> None:
        running = context._call
        if type(value) not in PRIMITIVES:
            self._check_value(method, value)
        if method.is_read_only:
            _check_unchanged(method, context.state, running.committed_state)
        if call.kind == CALL:
            try:
                running.results[event.seq] = outcome = method.outcome_of(value, call.is_json)
            except FarTooLarge as error:
                raise result_too_large(running.session, event.seq, error.size_bytes) from None
            running.sends_bytes += len(outcome)
        elif (receiver := _receivers_in(running, call).reply_to) is not None:
            try:
                reply = method.reply_of(value)
            except FarTooLarge as error:
                raise arguments_too_large(receiver.session, receiver.method, error.size_bytes) from None
            context.send(receiver.session, _reply(receiver, reply, cause_of(running.seed(), "reply"), running))

    async def _within_timeout(self, method: MethodInterface, running: Awaitable[Any], scope: Scope | None = None) -> Any:
        if (timeout_s := self._policies.get(method.name, self._retry).timeout_s) is None:
            return await running
        try:
            async with attempt_timeout(timeout_s, scope) as timeout:
                return await running
        except (TimeoutError, asyncio.CancelledError) as error:  # After a stop, asyncio does not convert the cancellation.
            if timeout.expired():
                raise TimeoutError(f"the attempt took longer than {timeout_s:g} s") from error.__cause__
            raise

    def schedule_own(self, running: RunningCall, call: CallMessage) -> None:
        """Apply a SCHEDULE or UNSCHEDULE message that the running actor sends to itself. It is part of the current event."""
        if call.kind == call_messages.SCHEDULE:
            check_arguments(running.session, call.method, call.arguments)  # The log of the timers holds large ones too.
            call = call._replace(detail=unpack(pack(call.detail)))  # It must compare equal to a stored one.
        event_us, now_us = running.event_us, running.now_us()
        # A scheduled call that keeps scheduling itself for a past time must let the waiting calls run.
        stamp_us, _, _ = running.key_parts()
        set_at = scheduled_calls.SetAt(event_us, now_us, now_us if running.event.timer else event_us, stamp_us)
        scheduled_calls.apply(self._scheduling(running, call.method), call, call_messages.OWN, set_at)

    def _scheduling(self, running: RunningCall, method: str) -> scheduled_calls.Scheduling:
        def have_same_arguments(old: CallMessage, new: CallMessage) -> bool:
            return self.interface.methods[method].has_equal_arguments(old, new)

        return scheduled_calls.Scheduling(
            running.session, running.timers, running.past_runs, have_same_arguments, running.event.timer, running.warn
        )

    # ------------------------------------------------------------------ failures, for the dispatcher

    def cancels(self, message: call_messages.StoredEvent, timer: str) -> bool:
        return (call := unpack_call(message.body)) is not None and scheduled_calls.cancels(call, party_of(message), timer)

    def sender_of(self, event: call_messages.StoredEvent) -> str:
        return party_of(event).sender or sender_of(event.sender_id)

    def may_park(self, event: call_messages.StoredEvent) -> bool:
        """Return whether the event can wait for other code before it has begun. A client that waits gets an error instead."""
        call = unpack_call(event.body)
        is_awaited_by_client = call is None or (call.kind == CALL and not is_handler_id(event.sender_id))
        return not is_awaited_by_client and not party_of(event).is_restricted

    def has_own_policy(self, event: call_messages.StoredEvent) -> bool:
        return (call := unpack_call(event.body)) is not None and call.method in self._policies

    def retry_of(self, event: call_messages.StoredEvent, *, is_stalled: bool = False) -> RetryPolicy:
        if (call := unpack_call(event.body)) is None:
            return ONE_ATTEMPT
        if is_stalled:
            return self._retry
        is_answered = call.kind == CALL or _receivers_of(event, call).on_error is not None
        restricted = party_of(event).is_restricted
        policy = self._policies.get(call.method) or (self._one_attempt if is_answered or restricted else self._retry)
        if restricted and policy.attempts is None:
            policy = replace(policy, attempts=DEFAULT_RETRY.attempts)
        return policy if is_answered or policy.dead_letter else replace(policy, dead_letter=self._retry.dead_letter)

    def answer_failure(
        self, session: str, event: call_messages.StoredEvent, failure: Parked, error: BaseException | None
    ) -> FailureAnswer | None:
        """Return the result or send that reports an event's final failure, or None if the failure must park the actor."""
        call, party, described = unpack_call(event.body), party_of(event), _failure(error, failure.reason)
        if failure.timer and party.is_restricted:
            shown = failure_in(for_restricted(described.to_outcome()))  # Everyone who may read the actor sees this letter.
            text = str(shown)[:TRACEBACK_CHARACTERS_MAX].encode(errors="replace").decode()
            letter = DeadLetter(self.interface.group, session, 0, failure.timer, party.sender, failure.attempts, text, None)
            return FailureAnswer({}, [(session, letter.to_bytes())])
        if call is None or call.kind == CALL or party.is_restricted:
            return FailureAnswer({event.seq: described.to_outcome()}, [])
        replies = self.error_replies(event, described.to_outcome())
        return FailureAnswer({}, replies) if replies else None

    def error_replies(self, event: call_messages.StoredEvent, outcome: bytes) -> list[tuple[str, Content]]:
        if (call := unpack_call(event.body)) is None or (receiver := _receivers_of(event, call).on_error) is None:
            return []
        cause = call.cause if continuation_of(event) is None else 0  # Each failure of a chain has a reply of its own.
        return [(receiver.session, _reply(receiver, pack(str(failure_in(outcome))), cause and cause_of(cause, "error")))]

    # ------------------------------------------------------------------ read-only calls

    async def read(self, session: str, state: State, body: bytes, resources: Resources, caller: call_messages.Party) -> bytes:
        """Run a read-only call on a copy of this committed state, and return its outcome.

        `body` may instead hold two calls to compare. The outcome then says whether their arguments are equal.
        """
        try:
            call = unpack_call(body)
            if call is None and (calls := call_messages.unpack_comparison(body)):
                method = self.interface.method(calls[0].method)
                may_compare = method.is_exposed or not caller.is_restricted
                return ARE_EQUAL if may_compare and method.has_equal_arguments(*calls) else JSON + b"false"
            if call is None or not (method := self.interface.method(call.method)).is_read_only:
                raise UsageError("the worker's version of this method is not read-only: deploy the same code to both sides")
            if caller.is_restricted:
                _check_restricted(method, caller.sender, method.is_exposed)
            context = _ReadOnlyContext(session, caller.sender, StateCodec(self.interface.cls).load(state), resources)
            value = _invoke(method, context, method.decode(call.arguments, call.is_json))
            if method.name in self.async_methods and inspect.isawaitable(value):
                value = await self._within_timeout(method, value)
            _check_unchanged(method, context.state, state)
            return method.outcome_of(value, call.is_json)
        except FarTooLarge as error:
            return _failure(MessageTooLarge(over_limit_text("the result", error.size_bytes)), "").to_outcome()
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) and (task := asyncio.current_task()) and task.cancelling():
                raise
            reason = traceback_of(error)
            release_frames(error)
            if not is_expected(error):
                logger.warning("a read-only call to %r has failed: %s", session, reason)
            return _failure(error, reason).to_outcome()


class _ReadOnlyContext(Context):
    """The `ctx` of a read-only call. Such a call has no commit, so it cannot send messages or record steps."""

    __slots__ = ("_resources", "_sender", "_session")

    def __init__(self, session: str, sender: str, state: Any, resources: Resources) -> None:
        self._resources = resources
        self._sender = sender
        self._session = session
        self.state = state

    @property
    def session(self) -> str:
        return self._session

    @property
    def id(self) -> str:
        return self._session.partition("/")[2]

    @property
    def sender(self) -> str:
        return self._sender

    @property
    def now(self) -> datetime:
        return EPOCH + timedelta(microseconds=wall_us())  # The call is not in the log.

    def resource(self, set_up: Any, /) -> Any:
        return resource_in(self._resources, set_up)

    @property
    def _call(self) -> NoReturn:  # type: ignore[override]
        raise UsageError(
            "a read-only method may use only ctx.id, ctx.session, ctx.sender, ctx.now and ctx.resource: remove @read_only"
        )


def _invoke(method: MethodInterface, context: Context, arguments: dict[str, Any]) -> Any:
    # The method is looked up for each call, so that a test can patch it.
    function = getattr(context.state, method.name)
    return function(context, **arguments) if method.takes_context else function(**arguments)


def _is_admitted(running: RunningCall) -> bool:
    """Return whether a restricted call needs no exposed method: it was let in before, or is the owner's."""
    headers = running.event.packed_headers if type(running.event) is EventWithHeaders else b""
    return bool(running.stored_steps) or running.is_rebuilt or is_of_owner(running.sender_id, headers)


def _check_restricted(method: MethodInterface, sender: str, is_admitted: bool) -> None:
    if not is_admitted:
        raise not_exposed(method.label)
    if refusal := name_refusal(sender):
        raise Forbidden(refusal)


def _check_unchanged(method: MethodInterface, state: Any, committed: State) -> None:
    if has_changed(method.cls, state, committed):
        raise UsageError(f"{method.label} is read-only, but has changed the state: remove @read_only")


def _continue(running: RunningCall, call: CallMessage) -> Continuation | None:
    origin = running.origin = continuations.unpack_continuation(call.arguments[CONTINUED]) if call.kind <= SEND else None
    if origin is not None:
        running.event = running.event._replace(sender=origin.sender, at_us=origin.at_us)
    return origin


def _receivers_in(running: RunningCall, call: CallMessage) -> _Receivers:
    if call.detail is None or (running.origin is None and not is_handler_id(running.sender_id)):
        return _NO_RECEIVERS
    return _receivers(call)


def _receivers_of(event: call_messages.StoredEvent, call: CallMessage) -> _Receivers:
    return _receivers(call) if is_handler_id(event.sender_id) or continuation_of(event) is not None else _NO_RECEIVERS


def _receivers(call: CallMessage) -> _Receivers:
    """Return the receivers of a one-way call's result and error, if its sender may name them."""
    match call.detail if call.kind == SEND else None:
        case [reply_to, on_error, *_]:
            return _Receivers(_receiver(reply_to), _receiver(on_error))
    return _NO_RECEIVERS


def _receiver(stored: Any) -> call_messages.ReplyTarget | None:
    match stored:
        case [str(session), str(method), str(parameter), *_]:
            try:
                return call_messages.ReplyTarget(check_writable(session), method, parameter)
            except InvalidSession:
                return None
    return None


def _reply(receiver: call_messages.ReplyTarget, value: bytes, cause: int, running: RunningCall | None = None) -> bytes:
    arguments: call_messages.Arguments = {receiver.parameter: value} if receiver.parameter else {}
    if running is not None and arguments and len(value) > running.limits.commit_bytes_max:
        arguments = running.large_values().detached(receiver.session, receiver.method, arguments)
    return call_messages.pack_call(SEND, receiver.method, arguments, cause=cause)


def _failure(error: BaseException | None, reason: str) -> Failure:
    """Describe a failure. If there is no exception, as after a worker's death, the message is the last line of `reason`."""
    failure = Failure("CallFailed", reason.rpartition("\n")[2]) if error is None else describe_error(error)
    return failure._replace(traceback=reason[-TRACEBACK_CHARACTERS_MAX:])
