"""`Context`: what a handler or an actor's method can do while it handles one event."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.actors.protocol.format.headers import HeadedBody, Headers
from trilogue.actors.protocol.ids import check_writable
from trilogue.actors.protocol.messages import Message
from trilogue.client import tracing
from trilogue.client.calls.call_messages import SEND
from trilogue.client.calls.interface import ActorInterface
from trilogue.client.calls.references import OneWayRef
from trilogue.client.connection.queries import LIMIT_MAX, check_count
from trilogue.client.handlers.former_paths import pickled_by_former_path
from trilogue.client.handlers.running_call import RunningCall
from trilogue.client.handlers.steps.attempt import in_step
from trilogue.client.outbox.outbox import as_bytes, with_headers

A = TypeVar("A")

SEND_OVERHEAD_BYTES: Final = 32
LATER_S_MAX: Final = 100 * 365 * 86_400


@pickled_by_former_path
class Context:
    """The handler API.

    If the handler returns, `state`, sends and timers commit atomically. If it raises, they are discarded.
    """

    __slots__ = ("_call", "state")

    def __init__(self, call: RunningCall) -> None:
        self._call = call
        self.state: Any = None

    @property
    def session(self) -> str:
        """The handled session. For a durable actor, that is "CLASS/ID"."""
        return self._call.session

    @property
    def id(self) -> str:
        """The id of the durable actor. In a plain handler, this is the session's name."""
        return self.session if self._own_actor() is None else self.session.partition("/")[2]

    @property
    def sender(self) -> str:
        """The sender of the event: a client's name or a gateway's user.

        If the event comes from a handler, an actor or a timer, the sender is "@GROUP/SESSION".
        """
        return self._call.event.sender

    @property
    def key(self) -> str:
        """A unique id of this event that is the same on every attempt. Use it as an idempotency key for other systems."""
        event = self._call.event
        position = f"{event.timer}@{event.at_us}" if event.timer else event.seq
        return f"{self._call.own_sender.removeprefix('@')}/{position}"

    @property
    def newer(self) -> bool:
        """Whether the worker knows of a later message in the session, other than the handler's own messages."""
        return self._call.has_newer()

    def send(self, session: str, body: bytes, *, headers: Headers | None = None) -> None:
        """Send a message as "@GROUP/SESSION" when this event commits. It is stored exactly once.

        Messages to the same session are stored in the order of the `send` calls. `headers` works as in `Client.post`. The
        event's own headers are not passed on.
        """
        self._check_committable("send")
        call, content = self._call, as_bytes(body) if headers is None else with_headers(body, headers)
        session = check_writable(session)
        if tracing.spans is not None:
            span, content = tracing.spans.begin_send("send", session, content, call.limits.commit_bytes_max // 2)
            span.end()
        call.sends.append((session, content))
        call.sends_bytes += len(session.encode()) + len(content) + SEND_OVERHEAD_BYTES
        if type(content) is HeadedBody:  # The commit stores the target's name a second time, with the headers.
            call.sends_bytes += len(session.encode()) + SEND_OVERHEAD_BYTES

    def actor(self, cls: type[A], id: str) -> OneWayRef[A]:
        """Return a reference for one-way calls to a durable actor: ``ctx.actor(Account, "bob").deposit(amount)``.

        As with `send`, each call is stored exactly once after this event commits. Calls to the same actor keep their order.
        """
        self._check_committable("actor")
        return OneWayRef(self, cls, id)

    def later(
        self, seconds: float = 0, *, minutes: float = 0, hours: float = 0, days: float = 0, name: str, body: bytes = b""
    ) -> None:
        """Set a timer that calls this handler after the given delay, with ``event.timer == name`` and this body.

        The timer never fires early by the workers' clocks, but can fire late after an outage. A negative delay fires
        immediately. An existing timer with the same name is rescheduled.
        """
        self._check_committable("later")
        self._check_plain("later", "schedule(after=…)(…)")
        total_s = seconds + 60 * (minutes + 60 * (hours + 24 * days))
        if not total_s <= LATER_S_MAX:
            raise InvalidRange(f"a timer delay of {total_s} s is invalid: pass a number of at most 100 years")
        timer = self._call.now_us() + math.ceil(1e6 * max(0, total_s)), as_bytes(body)
        self._call.timers = {**self._call.timers, _check_name("timer", name): timer}

    def cancel(self, name: str) -> bool:
        """Cancel the timer with this name, and return whether it existed."""
        self._check_committable("cancel")
        self._check_plain("cancel", "unschedule()")
        return self._call.drop_timer(name)

    def once(self, name: str, work: Callable[..., Any], /, *arguments: Any, **options: Any) -> Awaitable[Any]:
        """Run a durable step: ``await ctx.once("charge", pay, ctx.key)`` stores the result of ``pay(ctx.key)`` and returns it.

        The work runs at least once. After its result is stored, it never runs again. Later attempts at this event get the
        stored result for this name. If the work raises, no result is stored. A plain function runs in a thread. docs/state.md
        lists the supported result types. This resembles Restate's `ctx.run`, but earlier events are not replayed.
        """
        self._check_async("once")
        return self._call.step_log().run(_check_name("step", name), work, arguments, options)

    def history(self, last: int = 100) -> Awaitable[list[Message]]:
        """Return the session's `last` untrimmed messages up to this event, oldest first: ``await ctx.history(last=40)``."""
        self._check_async("history")
        return self._call.history(check_count("last", last, 1, LIMIT_MAX))

    def _send_call(self, session: str, kind: int, body: bytes) -> None:
        """See `OneWaySender`."""
        self._check_committable("actor")
        if kind != SEND and session == self.session and (runner := self._call.runner) is not None:
            runner.schedule_own(self._call, body)
        else:
            self.send(session, body)

    def _own_actor(self) -> tuple[ActorInterface, str] | None:
        """See `OneWaySender`."""
        runner = self._call.runner
        return None if runner is None else (runner.interface, self.session)

    def _check_plain(self, what: str, instead: str) -> None:
        if (runner := self._call.runner) is not None:
            raise UsageError(
                f"an actor has no ctx.{what}: use ctx.actor({runner.interface.cls.__name__}, ctx.id).METHOD.{instead}"
            )

    def _check_committable(self, what: str) -> None:
        if in_step.get():
            raise UsageError(f"ctx.{what} in a step would be lost when the step is skipped: call it after `await ctx.once`")
        if self._call.is_over:
            raise UsageError(f"ctx.{what} was called after its handler returned: await all tasks that use ctx")

    def _check_async(self, what: str) -> None:
        if not self._call.is_async:
            raise UsageError(f"ctx.{what} has to be awaited: write the handler as `async def`")


def _check_name(what: str, name: object) -> str:
    if not isinstance(name, str) or not 0 < len(name) <= 255:
        raise UsageError(f"{name!r} is not a valid {what} name: pass a string of 1 to 255 characters")
    return name
