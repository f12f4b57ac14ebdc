"""The handle that a handler or an actor has of a call. Each use of it is recorded in the handler's journal."""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, NamedTuple, Protocol

from trilogue.client.calls.interface import MethodInterface
from trilogue.client.calls.methods import signal_for
from trilogue.client.calls.unfinished import NO_AWAIT, Expressions, OpenExpression
from trilogue.commits.calls.call_messages import OutgoingCall, OutgoingSignal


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
    """The running handler that has the handles."""

    def _handle_requests(self, verb: str) -> HandleRequests:
        """Return the current event's requests. Raises `UsageError` where the verb cannot be used."""

    def _expressions(self) -> Expressions:
        """Return the current event's expressions."""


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
