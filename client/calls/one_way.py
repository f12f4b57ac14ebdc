"""Calls from a handler or an actor to an actor. They are one-way, and are stored exactly once after the caller's commit."""

from __future__ import annotations

import copy
from collections.abc import Callable, Generator
from datetime import datetime
from typing import Any, Generic, NoReturn, ParamSpec, Protocol, Self

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.calls.call_messages import SCHEDULE, SEND, UNSCHEDULE, ReplyTarget, pack_call
from trilogue.client.calls.interface import ActorInterface, MethodInterface
from trilogue.client.calls.schedules import Duration, check_schedule_name, new_schedule

P = ParamSpec("P")


class OneWaySender(Protocol):
    """The running handler that makes the calls."""

    def _send_call(self, session: str, kind: int, body: bytes) -> None:
        """Add an encoded call to the current event's commit."""

    def _own_actor(self) -> tuple[ActorInterface, str] | None:
        """Return the class and the session of the running actor, or None for a plain handler."""


class _NoResult:
    """The return value of a one-way call. Awaiting it raises an error that explains the mistake."""

    def __await__(self) -> Generator[Any, None, NoReturn]:
        raise UsageError("a call from an actor is one-way: remove the `await`, and use options(reply_to=…) to get its result")

    def __repr__(self) -> str:
        return "<a one-way call, which has no result>"


_NO_RESULT: Any = _NoResult()


class OneWayMethod(Generic[P]):
    """A method of an actor, as a handler or another actor sees it: ``ctx.actor(Account, to).deposit(amount)``."""

    _replies: tuple[ReplyTarget | None, ReplyTarget | None] | None = None

    def __init__(self, sender: OneWaySender, session: str, method: MethodInterface) -> None:
        self._sender = sender
        self._session = session
        self._method = method

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call the method once the current event commits. Raises `InvalidArguments`."""
        return self._send(SEND, self._method.encode(args, kwargs), self._replies)

    def options(self, *, reply_to: Callable[..., Any] | None = None, on_error: Callable[..., Any] | None = None) -> Self:
        """Return this method with callbacks for its outcome: ``payment.charge.options(reply_to=self.paid)(amount)``.

        Each callback is a method of the calling actor, or a method of `ctx.actor(…)`. It receives the outcome exactly once, as
        a one-way call.

        Args:
            reply_to: Receives the return value as its first argument, if it takes one.
            on_error: Receives the text "Type: message" if the call raises. With `on_error`, a failed call is retried only if
                its method declares a retry policy, just like an awaited call.
        """
        changed = copy.copy(self)
        result_target, error_target = self._replies or (None, None)
        changed._replies = self._target(reply_to) or result_target, self._target(on_error) or error_target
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
    ) -> Callable[P, None]:
        """Return a function that schedules the call, like `ActorMethod.schedule`.

        If an actor schedules a call to itself, the schedule is committed atomically with the current event.
        """
        if self._replies is not None:
            raise UsageError("a scheduled call cannot have reply_to or on_error: schedule a method that makes the call")
        schedule = new_schedule(after, at, every, cron, timezone, name)
        return lambda *args, **kwargs: self._send(SCHEDULE, self._method.encode(args, kwargs), schedule)

    def unschedule(self, name: str | None = None) -> None:
        """Cancel this method's schedule of that name, or by default all its schedules."""
        return self._send(UNSCHEDULE, {}, None if name is None else check_schedule_name(name))

    def __repr__(self) -> str:
        return f"<method {self._method.name} of actor {self._session!r}>"

    def _send(self, kind: int, arguments: dict[str, bytes], detail: Any) -> None:
        self._sender._send_call(self._session, kind, pack_call(kind, self._method.name, arguments, False, detail))
        return _NO_RESULT  # type: ignore[no-any-return]

    def _target(self, receiver: Callable[..., Any] | None) -> ReplyTarget | None:
        if receiver is None:
            return None
        if isinstance(receiver, OneWayMethod):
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
