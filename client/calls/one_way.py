"""Calls from a handler or an actor to an actor. Each is stored exactly once, whether it is sent, started or awaited.

Each use of a call's handle is recorded in the handler's journal.
"""

import copy
from collections.abc import Awaitable, Callable, Coroutine, Generator
from datetime import datetime
from typing import Any, Final, NamedTuple, NoReturn, Protocol, Self

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.calls.interface import ActorInterface, MethodInterface
from trilogue.client.calls.methods import DEFAULT_TIMEOUT_S, check_timeout, seq_or_none, signal_for
from trilogue.client.calls.unfinished import NO_ARGUMENTS, NO_AWAIT, UNAWAITED_CALL, Expressions, OpenExpression, Scheduler
from trilogue.commits.calls import call_messages
from trilogue.commits.calls.call_messages import SCHEDULE, SEND, Arguments, OutgoingCall, OutgoingSignal, ReplyTarget
from trilogue.commits.calls.schedules import Duration, check_schedule_name, new_schedule
from trilogue.values.large.size_bounds import arguments_too_large

_UNCHANGED: Final[Any] = ...
_SENT: Final = "is one-way, and leaves when the method that sends it has returned"


class StoredCall(NamedTuple):
    """A call with its seq. `record` is the index of its record, if the running event has started it."""

    call: OutgoingCall
    seq: int
    record: int | None = None


class HandleRequests(Protocol):
    """The running event's requests about stored calls. `ChildHandle` and `OneWayMethod` document them."""

    def start(self, call: OutgoingCall) -> Awaitable[StoredCall]: ...
    def find(self, call: OutgoingCall, seq: int | None) -> Awaitable[StoredCall]: ...
    def result(self, stored: StoredCall, value_of: Callable[[bytes], Any]) -> Awaitable[Any]: ...
    def done(self, stored: StoredCall) -> Awaitable[bool]: ...
    def cancel(self, stored: StoredCall, running: bool) -> Awaitable[bool]: ...
    def signal(self, stored: StoredCall, signal: OutgoingSignal) -> Awaitable[bool]: ...


class HandleOwner(Protocol):
    def _handle_requests(self, verb: str) -> HandleRequests:
        """Return the current event's requests. Raises `UsageError` where the verb cannot be used."""

    def _expressions(self) -> Expressions: ...


def when_awaited[T](
    owner: HandleOwner, label: str, verb: str, request: Callable[[HandleRequests], Awaitable[T]], *, name: str = "requested"
) -> Coroutine[Any, Any, T]:
    """Return a coroutine that makes the request, and that the handler must await. Its `name` identifies its task."""
    owner._handle_requests(verb)

    async def requested(expression: OpenExpression) -> T:
        expression.begin()
        return await request(owner._handle_requests(verb))

    requested.__name__, requested.__qualname__ = name, f"{label}.{verb}"
    expression = OpenExpression(owner._expressions(), NO_AWAIT, f"{verb}(…) of {label}")
    return expression.awaits(requested(expression))


class ChildHandle[R = Any]:
    """A stored call, as a handler or an actor's method sees it: ``await ctx.actor(Booking, id).hold.start()``.

    Like a step, each use takes effect once, and a replay gets its recorded outcome. A handle is valid only until its handler
    returns. To reach the call later, store `seq`, and pass it to `OneWayMethod.handle`. If the call fails and is resumed, its
    handles reach the continuation.
    """

    def __init__(self, owner: HandleOwner, method: MethodInterface, stored: StoredCall) -> None:
        self._owner = owner
        self._method = method
        self._stored = stored
        self.seq = stored.seq
        """The seq of the call's message in the actor's session."""

    def result(self) -> Coroutine[Any, Any, R]:
        """Wait for the result. Each wait gets the same result, and cancelling one leaves the call as it is.

        For a call that this handler has started, this has the timeout and the errors of an awaited call. For any other call,
        it waits without a limit, and raises `NoResult` if that call is one-way or its result has expired.
        """
        stored, value_of = self._stored, self._method.value_of
        return when_awaited(
            self._owner, self._label, "result", lambda requests: requests.result(stored, value_of), name="result"
        )

    def done(self) -> Coroutine[Any, Any, bool]:
        """Return whether the call has ended or is cancelled, without waiting for it."""
        return when_awaited(self._owner, self._label, "done", lambda requests: requests.done(self._stored), name="done")

    def cancel(self, *, running: bool = False) -> Coroutine[Any, Any, bool]:
        """Cancel the call unless it has begun, or stop it if it is `running`, like `CallHandle.cancel`."""
        return when_awaited(self._owner, self._label, "cancel", lambda requests: requests.cancel(self._stored, running))

    def signal(self, name: str, value: Any = True, *, key: str | None = None) -> Coroutine[Any, Any, bool]:
        """Store a value for the call's `Context.receive`, like `CallHandle.signal`. It counts once even without a `key`.

        The exception is a repeat after a crash, if a `signal_queue` has received 64 signals from other senders in between.
        """
        signal = signal_for(self._method, name, value, key)
        return when_awaited(self._owner, self._label, "signal", lambda requests: requests.signal(self._stored, signal))

    @property
    def _label(self) -> str:
        return f"{self._method.label}'s handle"

    def __repr__(self) -> str:
        return f"<call {self.seq} to actor {self._stored.call.session!r}>"


class OneWaySender(HandleOwner, Protocol):
    def _send_call(
        self, session: str, kind: int, method: str, arguments: Arguments, detail: Any, is_one_way: bool
    ) -> tuple[object, Arguments]:
        """Add a call to the current event's commit. Return what identifies it there, and its arguments as they are stored."""

    def _await_call(self, call: OutgoingCall, value_of: Callable[[bytes], Any]) -> Awaitable[Any]:
        """Send a call of the current event at once, and return `value_of` its outcome."""

    def _own_actor(self) -> tuple[ActorInterface, str] | None:
        """Return the class and the session of the running actor, or None for a plain handler."""


class ActorCall[R = Any](Coroutine[Any, Any, R]):
    """A call from a handler. It leaves when it is awaited, and the event fails with `UsageError` if nothing awaits it.

    It is a coroutine, so that `asyncio.create_task` and task groups accept it. Closing it gives it up.
    """

    __slots__ = ("_call", "_expression", "_method", "_no_result", "_running", "_sender")

    def __init__(self, sender: OneWaySender, method: MethodInterface, call: OutgoingCall, no_result: str = "") -> None:
        """`no_result` is the reason why the call cannot be awaited, if there is one."""
        self._sender = sender
        self._method = method
        self._call = call
        self._no_result = no_result
        self._running: Coroutine[Any, Any, R] | None = None
        self._expression: OpenExpression | None = None
        if not no_result:  # Its send already has its place among the event's, so that calls to one actor keep their order.
            expressions = sender._expressions()
            expressions.calls[id(call.send)] = call.send
            self._expression = OpenExpression(expressions, UNAWAITED_CALL, method.label)

    def _coroutine(self) -> Coroutine[Any, Any, R]:
        if self._running is None:
            self._running = self._result()
        return self._running

    async def _result(self) -> R:
        expression, self._expression = self._expression, None
        if expression is None:
            raise UsageError(f"this call of {self._method.label} {self._no_result}: remove the `await`")
        expression.begin()
        value: R = await self._sender._await_call(self._call, self._method.value_of)
        return value

    def __await__(self) -> Generator[Any, None, R]:
        return self._coroutine().__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine().send(value)

    def throw(self, *error: Any) -> Any:
        self._give_up()
        return self._coroutine().throw(*error)

    def close(self) -> None:
        self._give_up()
        self._coroutine().close()

    def _give_up(self) -> None:
        if self._expression is not None:
            self._expression.finish()

    @property
    def mistake(self) -> str:
        if self._no_result:
            return f"a one-way call of {self._method.label} has no value: `await` a call in an async method to get its result"
        return f"a call of {self._method.label} has no value until it is awaited: `await` it in an async method"

    def _refuse(self, *_: object) -> NoReturn:
        raise _OneWayValue(self.mistake)

    __bool__ = __len__ = __contains__ = __getitem__ = __int__ = __float__ = __index__ = __neg__ = _refuse
    __lt__ = __le__ = __gt__ = __ge__ = __str__ = _refuse
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __rtruediv__ = _refuse

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ActorCall):
            self._refuse()
        return self is other

    def __hash__(self) -> int:
        return id(self)

    def __repr__(self) -> str:
        return f"<a call of {self._method.label}>"


class _OneWayValue(UsageError, TypeError):
    """A call is used as a value. Python raises `TypeError` for most operations that an object lacks."""


class OneWayMethod[**P, R = Any]:
    """A method of an actor, as a handler or another actor sees it: ``await ctx.actor(Account, to).deposit(amount)``."""

    _replies: tuple[ReplyTarget | None, ReplyTarget | None] | None = None
    _timeout_s: float | None = DEFAULT_TIMEOUT_S
    _has_default_timeout = True
    _name = ""
    _expression: OpenExpression | None = None  # Set on the result of `options`.

    def __init__(self, sender: OneWaySender, group: str, session: str, method: MethodInterface) -> None:
        self._sender = sender
        self._group = group
        self._session = session
        self._method = method

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> ActorCall[R]:
        """Call the method exactly once. Raises `InvalidArguments`, or `MessageTooLarge` if the arguments exceed 64 MiB.

        Await the call to get the method's result. It then leaves at once, and its effect survives a later failure of the
        caller, as a step's does. A call that is never awaited does not leave, and its event fails with `UsageError`.

        Awaiting raises `CallFailed` if the method raised, and `UsageError` if the actor already waits for this caller. It
        raises `CallTimeout` if the call has not begun within its timeout; the call then never runs.
        """
        self._use()
        if self._replies is not None:
            raise UsageError(f"a call of {self._method.label} with reply_to or on_error is one-way: make it with `.send(…)`")
        return self._send(SEND, self._encode(args, kwargs), None, "")

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Make a one-way call, which leaves with the current event's commit. It needs no `await`, and has no result.

        It is stored exactly once if the event commits, and not at all otherwise. Raises like a call.
        """
        # The returned object explains the mistake if it is awaited, as a client's `send` would be.
        return self._send(SEND, self._encode(args, kwargs), self._replies, _SENT)  # type: ignore[return-value]

    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, ChildHandle[R]]:
        """Store the call at once, and return its handle without waiting for it to run: ``handle = await method.start(…)``.

        The call counts once, like an awaited one: if it has failed, a retry of this handler continues it with its finished
        steps. It runs on if this handler returns or fails, but a stop of this handler stops it too.
        Raises like a call, and `UsageError` in a step or in a handler that is not async.
        """
        self._use()
        if self._replies is not None:
            raise UsageError("a started call cannot have reply_to or on_error: use its handle's result, or `send`")
        arguments = self._encode(args, kwargs)

        async def started(requests: HandleRequests) -> ChildHandle[R]:
            return ChildHandle(self._sender, self._method, await requests.start(self._outgoing(SEND, arguments, None)))

        return when_awaited(self._sender, self._method.label, "start", started)

    def handle(self, seq: int = _UNCHANGED) -> Coroutine[Any, Any, ChildHandle[R]]:
        """Return a handle for the stored call with this seq, or by default for this method's oldest unfinished call.

        A replay gets the same call. Raises `NoResult` if that call was to another method, or if none is unfinished, and
        `UsageError` if the actor has no such seq.
        """
        self._use()
        call = OutgoingCall(self._group, self._session, self._method.name, {}, None, None, is_foreign=True)

        async def found(requests: HandleRequests) -> ChildHandle[R]:
            return ChildHandle(self._sender, self._method, await requests.find(call, seq_or_none(seq)))

        return when_awaited(self._sender, self._method.label, "handle", found, name="handle")

    def options(
        self,
        *,
        reply_to: Callable[..., Any] | None = None,
        on_error: Callable[..., Any] | None = None,
        timeout_s: float | None = _UNCHANGED,
        name: str | None = None,
    ) -> Self:
        """Return this method with other options: ``payment.charge.options(reply_to=self.paid).send(amount)``.

        Each callback is a method of the calling actor, or a method of `ctx.actor(…)`. It receives the outcome of a one-way call
        exactly once, as a one-way call.

        Args:
            reply_to: Receives the return value as its first argument, if it takes one.
            on_error: Receives the text "Type: message" if the call raises. With `on_error`, a failed call is retried only if
                its method declares a retry policy, just like an awaited call.
            timeout_s: How long an awaited call may wait for its turn, or None for no limit. By default, it waits until its
                actor has been stuck for about 60 s. Running a step, or waiting for a permit or a named limit, does not count.
            name: Identifies an awaited or started call among the event's calls to this method of this actor. In a later
                attempt, the call with this name gets its outcome, and must have equal arguments. The name has 1 to 255
                characters. Using it again raises `UsageError`, unless its call has failed.
        """
        self._use()
        changed = copy.copy(self)
        if reply_to is not None or on_error is not None:
            result_target, error_target = self._replies or (None, None)
            changed._replies = self._target(reply_to) or result_target, self._target(on_error) or error_target
        if timeout_s is not _UNCHANGED:
            changed._timeout_s = check_timeout(timeout_s)
            changed._has_default_timeout = False
        if name is not None:
            changed._name = call_messages.check_name("call", name)
        changed._expression = OpenExpression(self._sender._expressions(), NO_ARGUMENTS, f"{self._method.label}.options")
        return changed

    def schedule(
        self,
        *,
        after: Duration | None = None,
        at: datetime | None = None,
        every: Duration | None = None,
        cron: str | None = None,
        timezone: str = "UTC",
        name: str | None = None,
        merge: bool = False,
    ) -> Callable[P, None]:
        """Return a function that schedules the call, like `ActorMethod.schedule`.

        If an actor schedules a call to itself, the schedule is committed atomically with the current event.
        """
        self._use()
        if self._replies is not None:
            raise UsageError("a scheduled call cannot have reply_to or on_error: schedule a method that makes the call")
        schedule = new_schedule(after, at, every, cron, timezone, name, merge)

        def send(*args: Any, **kwargs: Any) -> Any:
            return self._send(SCHEDULE, self._encode(args, kwargs), schedule.detail, "is scheduled, so it has no result")

        return Scheduler(OpenExpression(self._sender._expressions(), NO_ARGUMENTS, f"{self._method.label}.schedule"), send)

    def unschedule(self, name: str | None = None) -> None:
        """Cancel this method's schedule of that name, or by default all its schedules."""
        name = None if name is None else check_schedule_name(name)
        # The returned object explains the mistake if it is awaited.
        return self._send(call_messages.UNSCHEDULE, {}, name, "only cancels schedules")  # type: ignore[return-value]

    def __repr__(self) -> str:
        return f"<method {self._method.name} of actor {self._session!r}>"

    def _use(self) -> None:
        if self._expression is not None:
            self._expression.finish()

    def _encode(self, args: Any, kwargs: Any) -> Arguments:
        try:
            return self._method.encode(args, kwargs, self._too_large)
        except Exception:
            self._sender._expressions().excuse()  # Such as the earlier arguments of a `gather`.
            raise

    def _outgoing(self, kind: int, arguments: Arguments, detail: Any, is_one_way: bool = False) -> OutgoingCall:
        self._use()
        name = self._method.name
        send, arguments = self._sender._send_call(self._session, kind, name, arguments, detail, is_one_way)
        return OutgoingCall(
            self._group, self._session, name, arguments, self._timeout_s, send, self._name, self._has_default_timeout
        )

    def _too_large(self, size_bytes: int) -> Exception:
        return arguments_too_large(self._session, self._method.name, size_bytes)

    def _send(self, kind: int, arguments: Arguments, detail: Any, no_result: str) -> ActorCall[R]:
        return ActorCall(self._sender, self._method, self._outgoing(kind, arguments, detail, no_result != ""), no_result)

    def _target(self, receiver: Callable[..., Any] | None) -> ReplyTarget | None:
        if receiver is None:
            return None
        if isinstance(receiver, OneWayMethod):
            receiver._use()
            session, method = receiver._session, receiver._method
        elif (own := self._sender._own_actor()) is not None:
            interface, session = own
            method = interface.method(receiver)
        else:
            raise UsageError("a plain handler has no methods that could receive a reply: pass ctx.actor(CLASS, ID).METHOD")
        first = next(iter(method.signature.parameters), "")
        if {*method.required} - {first}:
            raise UsageError(f"{method.label} cannot receive a reply: only its first parameter may lack a default")
        return ReplyTarget(session, method.name, first)
