"""The handler function of an actor class: it decodes each event as a call, runs the method, and records the outcome. Rules:

1. The result of an awaited call is part of the commit that contains its effects.
2. An awaited call that raises is not retried, unless its method has a retry policy. The error of the last attempt becomes the
   call's result, and the actor continues. A one-way call with `on_error` is treated the same way, but its error is sent to the
   `on_error` method.
3. Any other call that raises is a failed event. Its method's retry policy applies, or the class's if the method has none.
4. A message that is not a call gets an error as its result, so it cannot block the actor.
5. A one-way call may name *receivers*: actor methods that get its result or its error. Only calls from handlers may do so.
   Otherwise a client could use a receiver to write to a session for which its token has no rights.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Mapping
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple, NoReturn

from trilogue.actors.protocol.errors import InvalidSession, UsageError
from trilogue.actors.protocol.ids import check_writable, is_handler_id
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.calls.call_messages import (
    CALL,
    SCHEDULE,
    SEND,
    CallMessage,
    ReplyTarget,
    pack_call,
    unpack_call,
    unpack_comparison,
)
from trilogue.client.calls.interface import ActorInterface, MethodInterface
from trilogue.client.calls.one_way import ActorCall
from trilogue.client.calls.outcomes import ARE_EQUAL, JSON, Failure, describe_error
from trilogue.client.durable.commits import pack
from trilogue.client.durable.states import StateCodec, has_changed
from trilogue.client.handlers import scheduled_calls
from trilogue.client.handlers.context import EPOCH, Context
from trilogue.client.handlers.event import Event
from trilogue.client.handlers.former_paths import pickled_by_former_path
from trilogue.client.handlers.group import is_async_function
from trilogue.client.handlers.resources import Resources, resource_in
from trilogue.client.handlers.retries import RetryPolicy, is_expected, needs_newer_code
from trilogue.client.handlers.running_call import FailureAnswer, RunningCall
from trilogue.client.handlers.tracebacks import traceback_of
from trilogue.client.values.value_format import PRIMITIVES

logger = logging.getLogger(__name__)

ONE_ATTEMPT: Final = RetryPolicy(attempts=1)
TRACEBACK_CHARACTERS_MAX: Final = 4_000


class _Receivers(NamedTuple):
    reply_to: ReplyTarget | None
    on_error: ReplyTarget | None


_NO_RECEIVERS: Final = _Receivers(None, None)


@pickled_by_former_path
class ActorRunner:
    """Runs the calls of one actor class. `retry` is the class's policy, and `policies` has the methods' own policies.

    `concurrency` is the class's cap on concurrent calls, which the worker applies (``permits``).
    """

    def __init__(
        self, interface: ActorInterface, retry: RetryPolicy, policies: Mapping[str, RetryPolicy], concurrency: int | None
    ) -> None:
        self.interface = interface
        self._retry = retry
        self._policies = policies
        self.concurrency = concurrency
        self.async_methods = {name for name, one in interface.methods.items() if is_async_function(one.function)}

    def prepare(self) -> None:
        """Resolve all type hints, so that a mistake in them keeps the worker from starting. Raises `UsageError`."""
        for method in self.interface.methods.values():
            _ = method.values, method.result

    # ------------------------------------------------------------------ calls in the log

    def handle(self, event: Event, context: Context) -> None:
        """Handle an event of a class without async methods."""
        if (begun := self._begin(event, context)) is not None:
            call, method, arguments = begun
            self._finish(event, context, call, method, _invoke(method, context, arguments))

    async def handle_async(self, event: Event, context: Context) -> None:
        """Handle an event of a class with async methods."""
        if (begun := self._begin(event, context)) is not None:
            call, method, arguments = begun
            value = _invoke(method, context, arguments)
            if method.name in self.async_methods and inspect.isawaitable(value):
                value = await self._within_timeout(method, value)
            self._finish(event, context, call, method, value)

    def may_wait(self, body: bytes) -> bool:
        """Return whether the event with this body calls an async method."""
        call = unpack_call(body)
        return call is not None and call.kind <= SEND and call.method in self.async_methods

    def _begin(self, event: Event, context: Context) -> tuple[CallMessage, MethodInterface, dict[str, Any]] | None:
        """Decode the event. Return the call to run, or None if the event only changes schedules."""
        running, call = context._call, unpack_call(event.body)
        running.is_answered = call is None or call.kind == CALL or _receivers(call, running.sender_id).on_error is not None
        if call is None:
            raise UsageError(
                f"message {event.seq} of {event.session!r} is not a call: use client.actor({self.interface.name}, …)"
            )
        if call.kind == CALL and call.detail is not None and is_handler_id(running.sender_id):
            running.chain = [str(session) for session in call.detail] if type(call.detail) is list else ()
        if call.kind <= SEND:
            return call, *self._decode(running, call)
        if event.timer:
            scheduled_calls.split_occurrence(running.timers, event.timer, call, event.body, event.at_us, running.now_us())
            return None
        if call.kind == SCHEDULE:
            self._decode(running, call)
        scheduled_calls.apply(running.timers, call, event.body, event.at_us, event.at_us)
        return None

    def _decode(self, running: RunningCall, call: CallMessage) -> tuple[MethodInterface, dict[str, Any]]:
        try:
            method = self.interface.methods.get(call.method) or self.interface.method(call.method)
            return method, method.decode(call.arguments, call.is_json)
        except UsageError as error:
            running.is_outdated = needs_newer_code(str(error))
            raise

    def _finish(self, event: Event, context: Context, call: CallMessage, method: MethodInterface, value: Any) -> None:
        running = context._call
        if type(value) not in PRIMITIVES and inspect.isawaitable(value):
            if isinstance(value, ActorCall):
                raise UsageError(f"{method.label} returned an awaitable: {value.mistake}")
            if method.name not in self.async_methods:
                raise UsageError(f"{method.label} returned an awaitable: write it as `async def`")
        if method.is_read_only:
            _check_unchanged(method, context.state, running.committed_state)
        if call.kind == CALL:
            running.results[event.seq] = outcome = method.outcome_of(value, call.is_json)
            running.sends_bytes += len(outcome)
        elif (receiver := _receivers(call, running.sender_id).reply_to) is not None:
            context.send(receiver.session, _reply(receiver, method.reply_of(value)))

    async def _within_timeout(self, method: MethodInterface, running: Awaitable[Any]) -> Any:
        if (timeout_s := self._policies.get(method.name, self._retry).timeout_s) is None:
            return await running
        try:
            async with asyncio.timeout(timeout_s) as timeout:
                return await running
        except TimeoutError as error:
            if timeout.expired():
                raise TimeoutError(f"the attempt took longer than {timeout_s:g} s") from error.__cause__
            raise

    def schedule_own(self, running: RunningCall, body: bytes) -> None:
        """Apply a SCHEDULE or UNSCHEDULE message that the running actor sends to itself. It is part of the current event."""
        call = unpack_call(body)
        assert call is not None
        scheduled_calls.apply(running.timers, call, body, running.now_us(), running.event.at_us)

    # ------------------------------------------------------------------ failures, for the dispatcher

    def cancels(self, body: bytes, timer: str) -> bool:
        """Return whether the message with this body cancels the timer."""
        return (call := unpack_call(body)) is not None and scheduled_calls.cancels(call, timer)

    def retry_of(self, sender_id: str, body: bytes) -> RetryPolicy:
        """Return the retry policy of the event with this body (rules 2 to 4)."""
        if (call := unpack_call(body)) is None:
            return ONE_ATTEMPT
        is_answered = call.kind == CALL or _receivers(call, sender_id).on_error is not None
        if (own := self._policies.get(call.method)) is None:
            return ONE_ATTEMPT if is_answered else self._retry
        return own if is_answered or own.dead_letter else replace(own, dead_letter=self._retry.dead_letter)

    def answer_failure(
        self, seq: int, sender_id: str, body: bytes, error: BaseException | None, reason: str
    ) -> FailureAnswer | None:
        """Return the result or send that reports an event's final failure to its caller, or None if no caller expects one."""
        call = unpack_call(body)
        if call is None or call.kind == CALL:
            return FailureAnswer({seq: _failure(error, reason).to_outcome()}, [])
        if (receiver := _receivers(call, sender_id).on_error) is not None:
            return FailureAnswer({}, [(receiver.session, _reply(receiver, pack(str(_failure(error, reason)))))])
        return None

    # ------------------------------------------------------------------ read-only calls

    async def read(self, session: str, state: bytes, body: bytes, resources: Resources) -> bytes:
        """Run a read-only call on a copy of this committed state, and return its outcome.

        `body` may instead hold two calls to compare. The outcome then says whether their arguments are equal.
        """
        try:
            call = unpack_call(body)
            if call is None and (calls := unpack_comparison(body)):
                return ARE_EQUAL if self.interface.method(calls[0].method).has_equal_arguments(*calls) else JSON + b"false"
            if call is None or not (method := self.interface.method(call.method)).is_read_only:
                raise UsageError("the worker's version of this method is not read-only: deploy the same code to both sides")
            context = _ReadOnlyContext(session, StateCodec(self.interface.cls).load(state), resources)
            value = _invoke(method, context, method.decode(call.arguments, call.is_json))
            if method.name in self.async_methods and inspect.isawaitable(value):
                value = await self._within_timeout(method, value)
            _check_unchanged(method, context.state, state)
            return method.outcome_of(value, call.is_json)
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError) and (task := asyncio.current_task()) and task.cancelling():
                raise
            reason = traceback_of(error)
            if not is_expected(error):
                logger.warning("a read-only call to %r has failed: %s", session, reason)
            return _failure(error, reason).to_outcome()


class _ReadOnlyContext(Context):
    """The `ctx` of a read-only call. Such a call has no commit, so it cannot send messages or record steps."""

    __slots__ = ("_resources", "_session")

    def __init__(self, session: str, state: Any, resources: Resources) -> None:
        self._resources = resources
        self._session = session
        self.state = state

    @property
    def session(self) -> str:
        return self._session

    @property
    def id(self) -> str:
        return self._session.partition("/")[2]

    @property
    def now(self) -> datetime:
        return EPOCH + timedelta(microseconds=wall_us())  # The call is not in the log.

    def resource(self, set_up: Any, /) -> Any:
        return resource_in(self._resources, set_up)

    @property
    def _call(self) -> NoReturn:  # type: ignore[override]
        raise UsageError("a read-only method may use only ctx.id, ctx.session, ctx.now and ctx.resource: remove @read_only")


def _invoke(method: MethodInterface, context: Context, arguments: dict[str, Any]) -> Any:
    # The method is looked up for each call, so that a test can patch it.
    function = getattr(context.state, method.name)
    return function(context, **arguments) if method.takes_context else function(**arguments)


def _check_unchanged(method: MethodInterface, state: Any, committed: bytes) -> None:
    if has_changed(method.cls, state, committed):
        raise UsageError(f"{method.label} is read-only, but has changed the state: remove @read_only")


def _receivers(call: CallMessage, sender_id: str) -> _Receivers:
    """Return the receivers of a one-way call's result and error (rule 5)."""
    if call.detail is None or call.kind != SEND or not is_handler_id(sender_id):
        return _NO_RECEIVERS
    match call.detail:
        case [reply_to, on_error, *_]:
            return _Receivers(_receiver(reply_to), _receiver(on_error))
    return _NO_RECEIVERS


def _receiver(stored: Any) -> ReplyTarget | None:
    match stored:
        case [str(session), str(method), str(parameter), *_]:
            try:
                return ReplyTarget(check_writable(session), method, parameter)
            except InvalidSession:
                return None
    return None


def _reply(receiver: ReplyTarget, value: bytes) -> bytes:
    return pack_call(SEND, receiver.method, {receiver.parameter: value} if receiver.parameter else {})


def _failure(error: BaseException | None, reason: str) -> Failure:
    """Describe a failure. If there is no exception, as after a worker's death, the message is the last line of `reason`."""
    failure = Failure("CallFailed", reason.rpartition("\n")[2]) if error is None else describe_error(error)
    return failure._replace(traceback=reason[-TRACEBACK_CHARACTERS_MAX:])
