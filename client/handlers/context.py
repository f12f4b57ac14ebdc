"""The handler API (`Event`, `Context`), and the code that runs a handler and builds its result for the ``dispatcher``.

A *call* runs a handler on one timer, or on the pending messages in order. It does all I/O through its `Host`. Rules:

1. The state is serialized and deserialized after each event. So a crash between two events does not change what the handler
   sees. If a state cannot be stored, the event that produced it fails.
2. If an event fails, only its steps are committed. The events before it are committed in full.
3. A step's result is stored before the handler sees it, in the same commit as the results of all earlier events.
4. The first step claims the session. No step begins if another worker has written a newer commit, because that worker may
   already have run the step.
5. A call takes no further message once it has run for `call_ms`, has run a step, or has half filled its commit.
"""

from __future__ import annotations

import inspect
import logging
import math
import traceback
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import nullcontext
from fnmatch import fnmatchcase
from itertools import islice
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from trilogue.actors.protocol.errors import InvalidRange, MessageTooLarge, UsageError
from trilogue.actors.protocol.format.headers import Content, HeadedBody, Headers
from trilogue.actors.protocol.ids import check_writable, sender_of
from trilogue.actors.protocol.invariants import InvariantBroken, require
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Message, WithHeaders
from trilogue.client import tracing
from trilogue.client.calls.call_messages import SEND
from trilogue.client.calls.interface import ActorInterface
from trilogue.client.calls.references import OneWayRef
from trilogue.client.connection.queries import LIMIT_MAX, check_count
from trilogue.client.durable.commits import Parked, Timers, check_group, pack
from trilogue.client.durable.states import StateCodec, check_state_class
from trilogue.client.handlers.former_paths import pickled_by_former_path
from trilogue.client.handlers.patterns import covers
from trilogue.client.handlers.retries import DEFAULT_RETRY, RetryPolicy, attempts_allowed_by
from trilogue.client.handlers.steps.attempt import StepLog, in_step
from trilogue.client.outbox.outbox import as_bytes, with_headers
from trilogue.client.workers.effects import CallHandlerEffect, CallResult, Claiming, FailureAnswer, HandledSession

logger = logging.getLogger(__name__)
A = TypeVar("A")

SEND_OVERHEAD_BYTES: Final = 32
# A call with more messages than this always gets an asyncio task. That is cheaper than checking each for an async method.
BODIES_CHECKED_MAX: Final = 16
LATER_S_MAX: Final = 100 * 365 * 86_400
_WRAPPERS: Final = (
    "trilogue.client.handlers.method_runner",
    "trilogue.client.handlers.scheduled_calls",
    "trilogue.client.spans",
)  # Modules to omit from a handler's traceback.
_new = tuple.__new__


@pickled_by_former_path
class Event(NamedTuple):
    """A message or a timer of the session. For a timer, `timer` is its name and `seq` is 0.

    `own` is true if this handler sent the message to its own session. `at_us` is the Unix time in microseconds at which the
    message was stored or the timer was due.
    """

    session: str
    seq: int
    sender: str
    body: bytes
    own: bool
    timer: str
    at_us: int

    @property
    def headers(self) -> dict[str, str]:
        """The message's headers as a new dict, which is empty for a timer.

        This is a property, so it adds no field to the tuple.
        """
        return {}


@pickled_by_former_path
class EventWithHeaders(WithHeaders, Event):
    """An `Event` for a message that has headers."""


Function = Callable[[Event, "Context"], Awaitable[None] | None]


class MethodRunner(Protocol):
    """The extra operations that a worker needs for an actor class. ``method_runner`` implements and documents them."""

    interface: ActorInterface
    concurrency: int | None

    def prepare(self) -> None: ...
    def may_wait(self, body: bytes) -> bool: ...
    def schedule_own(self, context: Context, body: bytes) -> None: ...
    def retry_of(self, sender_id: str, body: bytes) -> RetryPolicy: ...
    def answer_failure(
        self, seq: int, sender_id: str, body: bytes, error: BaseException | None, reason: str
    ) -> FailureAnswer | None: ...
    async def read(self, session: str, state: bytes, body: bytes) -> bytes: ...


@pickled_by_former_path
class Handler(NamedTuple):
    """A handler function with its session pattern, state class and retry policy. Only an actor class has a `runner`."""

    pattern: str
    state: type
    function: Function
    is_async: bool
    retry: RetryPolicy = DEFAULT_RETRY
    runner: MethodRunner | None = None

    def __reduce__(self) -> tuple[type[Handler], tuple[object, ...]]:
        """Omit fields that have their default values. An older worker that lacks those fields can then unpickle the handler."""
        return Handler, self[:] if self.runner else self[:4] if self.retry == DEFAULT_RETRY else self[:5]


@pickled_by_former_path
class Group:
    """Handlers that run on the same workers. With `begins_now`, messages stored before the group's first start are skipped."""

    # Warnings about patterns. The default is set on the class, because groups that an older release pickled lack this
    # attribute.
    warnings: tuple[str, ...] = ()

    def __init__(self, name: str, *, begins_now: bool = False) -> None:
        self.name, self.begins_now = check_group(name), begins_now
        self.handlers: list[Handler] = []

    def add(self, pattern: str, state: type, function: Function, retry: RetryPolicy = DEFAULT_RETRY) -> None:
        """Add a handler, replacing any with the same pattern. Raises `UsageError` if its state cannot be stored."""
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise UsageError(f"the handler of {pattern!r} has a `yield`, and so would never run: use ctx.send")
        check_state_class(state)
        is_async = is_async_function(function)
        if not isinstance(retry, RetryPolicy):
            raise UsageError(f"retry={retry!r}: pass a RetryPolicy, such as RetryPolicy(attempts=5)")
        if retry.timeout_s is not None and not is_async:
            raise UsageError(f"the handler of {pattern!r} cannot be interrupted at timeout_s: write it as `async def`")
        self.put(Handler(pattern, state, function, is_async, retry))

    def put(self, handler: Handler) -> None:
        """Add a validated handler, replacing any with the same pattern."""
        if (mistake := self._unreachable(handler)) is not None:
            self.warnings = (*self.warnings, mistake)
            logger.warning("%s: %s", self.name, mistake)
        by_pattern = {one.pattern: one for one in (*self.handlers, handler)}
        self.handlers = [*by_pattern.values()]

    def prepare(self) -> None:
        """Build the codecs of the actors' methods now, so that no call is delayed.

        Raises `UsageError` for an invalid type hint.
        """
        for handler in self.handlers:
            if handler.runner is not None:
                handler.runner.prepare()

    def _unreachable(self, new: Handler) -> str | None:
        """Return a warning if adding this handler would make any handler unreachable, and otherwise None."""
        pattern = new.pattern
        for one in self.handlers:
            if one.pattern == pattern:
                if _label(one) == _label(new) if new.runner else _is_redefinition(one.function, new.function):
                    return None
                return f"two handlers have the pattern {pattern!r}: {_label(new)} replaces {_label(one)}"
            if covers(one.pattern, pattern):
                return f"the handler of {pattern!r} is never called, because {one.pattern!r} matches first: swap the two"
        return None

    @property
    def patterns(self) -> list[str]:
        """The patterns of all handlers."""
        return [one.pattern for one in self.handlers]

    def handler_of(self, session: str) -> Handler | None:
        """Return the first handler whose pattern matches the session, or None."""
        for one in self.handlers:
            if fnmatchcase(session, one.pattern):
                return one
        return None


def is_async_function(function: Callable[..., Any]) -> bool:
    """Return whether calling the function or callable object returns a coroutine, even through a decorator."""
    return any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function), type(function).__call__)))


def _label(handler: Handler) -> str:
    if handler.runner is not None:
        return f"{handler.state.__module__}.{handler.state.__qualname__}"
    return getattr(handler.function, "__name__", type(handler.function).__name__)


def _is_redefinition(old: Function, new: Function) -> bool:
    """Whether `new` is `old`, or redefines `old` because a notebook cell or a module was executed again."""
    first, second = (getattr(inspect.unwrap(one), "__code__", None) for one in (old, new))
    if old == new or first is None or second is None or first is second:
        return old == new
    is_elsewhere_in_file = first.co_filename == second.co_filename and first.co_firstlineno != second.co_firstlineno
    return first.co_qualname == second.co_qualname and not is_elsewhere_in_file


class Superseded(BaseException):
    """Another worker has taken over the session, so this call's results are discarded. Handlers must not catch this."""


class Host(Protocol):
    """The worker services that a handler call uses."""

    limits: Limits

    def now_us(self) -> int:
        """Return the Unix time in microseconds."""

    async def is_newest(self, cell: HandledSession) -> bool:
        """Return whether the commit that this worker has cached is the session's newest."""

    async def work(self, session: str, step: str, function: Callable[[], Any]) -> Any:
        """Call a step's function without blocking other sessions."""

    async def keep(self, cell: HandledSession, result: CallResult) -> bool:
        """Commit what the handler call has produced so far, and return whether the commit succeeded."""

    async def history(self, session: str, after: int, upto: int) -> list[Message]:
        """Return the untrimmed messages with `after` < seq <= `upto`, retrying until the system responds."""


@pickled_by_former_path
class Context:
    """The handler API.

    If the handler returns, `state`, sends and timers commit atomically. If it raises, they are discarded.
    """

    __slots__ = ("_call", "state")

    def __init__(self, call: HandlerCall) -> None:
        self._call = call
        self.state: Any = None

    @property
    def session(self) -> str:
        """The handled session. For a durable actor, that is "CLASS/ID"."""
        return self._call.cell.session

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
        return f"{self._call.cell.sender[1:]}/{f'{event.timer}@{event.at_us}' if event.timer else event.seq}"

    @property
    def newer(self) -> bool:
        """Whether the worker knows of a later message in the session, other than the handler's own messages."""
        cell, seq = self._call.cell, self._call.event.seq or self._call.cursor
        later = (run for run in reversed(cell.waiting) if run.first_seq + len(run.bodies) - 1 > seq)
        return any(sender_of(run.sender_id) != cell.sender for run in later)

    def send(self, session: str, body: bytes, *, headers: Headers | None = None) -> None:
        """Send a message as "@GROUP/SESSION" when this event commits. It is stored exactly once.

        Messages to the same session are stored in the order of the `send` calls. `headers` works as in `Client.post`. The
        event's own headers are not passed on.
        """
        self._check_committable("send")
        call, content = self._call, as_bytes(body) if headers is None else with_headers(body, headers)
        session = check_writable(session)
        if tracing.spans is not None:
            span, content = tracing.spans.begin_send("send", session, content, call.host.limits.commit_bytes_max // 2)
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
        timer = self._call.host.now_us() + math.ceil(1e6 * max(0, total_s)), as_bytes(body)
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
        call = self._call
        upto = call.event.seq or call.cursor
        return call.host.history(call.cell.session, max(0, upto - check_count("last", last, 1, LIMIT_MAX)), upto)

    def _send_call(self, session: str, kind: int, body: bytes) -> None:
        """See `OneWaySender`."""
        self._check_committable("actor")
        if kind != SEND and session == self.session and (runner := self._call.cell.handler.runner) is not None:
            runner.schedule_own(self, body)
        else:
            self.send(session, body)

    def _own_actor(self) -> tuple[ActorInterface, str] | None:
        """See `OneWaySender`."""
        runner = self._call.cell.handler.runner
        return None if runner is None else (runner.interface, self.session)

    def _check_plain(self, what: str, instead: str) -> None:
        if (own := self._own_actor()) is not None:
            raise UsageError(f"an actor has no ctx.{what}: use ctx.actor({own[0].cls.__name__}, ctx.id).METHOD.{instead}")

    def _check_committable(self, what: str) -> None:
        if in_step.get():
            raise UsageError(f"ctx.{what} in a step would be lost when the step is skipped: call it after `await ctx.once`")
        if self._call.is_over:
            raise UsageError(f"ctx.{what} was called after its handler returned: await all tasks that use ctx")

    def _check_async(self, what: str) -> None:
        if not self._call.cell.handler.is_async:
            raise UsageError(f"ctx.{what} has to be awaited: write the handler as `async def`")


def _check_name(what: str, name: object) -> str:
    if not isinstance(name, str) or not 0 < len(name) <= 255:
        raise UsageError(f"{name!r} is not a valid {what} name: pass a string of 1 to 255 characters")
    return name


class HandlerCall:
    """One call of a handler. `cursor` is the last handled seq. `sends` and `timers` include the current event's changes."""

    __slots__ = (
        "_claimed_at", "_done_sends", "_done_state", "_done_timers", "_effect", "_log", "_steps", "cell", "cursor", "event",
        "host", "is_answered", "is_over", "outcome", "results", "sender_id", "sends", "sends_bytes", "timers",
    )  # fmt: skip

    def __init__(self, effect: CallHandlerEffect, host: Host) -> None:
        commit = effect.commit
        self._effect, self.cell, self.host = effect, effect.cell, host
        self.cursor, self._done_state, self._done_timers = commit.cursor, commit.state, commit.timers
        self.timers: Timers = commit.timers
        self.sends: list[tuple[str, Content]] = []
        self.results: dict[int, bytes] = {}  # The outcomes of an actor's awaited calls. They count towards `sends_bytes`.
        self.sender_id = ""  # The current event's sender id, if the event is a message.
        self.is_answered = False  # True if a failure of the current event is reported to its caller.
        self.sends_bytes = self._done_sends = 0
        self._steps: Mapping[str, bytes] = commit.steps
        self._log: StepLog | None = None
        self._claimed_at = -1  # The last handled seq when this call last claimed the session.
        self.is_over = False
        self.outcome: CallResult | None = None  # The return value of `run`.

    async def run(self) -> CallResult:
        """Handle the events, capturing any handler exception in the result. Never suspends unless the handler is async."""
        handler, limits, now_us = self.cell.handler, self.host.limits, self.host.now_us
        function, context, codec = handler.function, Context(self), StateCodec(handler.state)
        if tracing.spans is not None:
            function = tracing.spans.around(function, handler.pattern, is_async=handler.is_async)
        end_us = now_us() + 1000 * limits.call_ms
        try:
            context.state = codec.load(self._done_state)
            if self._effect.timer:
                self.drop_timer(self._effect.timer)
            for event in self._events():
                self.event = event
                returned = function(event, context)
                if handler.is_async:
                    await returned
                elif returned is not None and inspect.isawaitable(returned):
                    raise UsageError("the handler returned an awaitable: write it as `async def`")
                if self._log is not None:
                    self._log.finish()
                state, context.state = codec.save(context.state)
                size = len(state) + self.sends_bytes + (len(pack(self.timers)) if self.timers else 0)
                is_full = 2 * size > limits.commit_bytes_max or 2 * len(self.sends) > limits.commit_sends_max
                if is_full:
                    self._check_room(size)
                self.cursor = event.seq or self.cursor
                self._done_state, self._done_timers, self._done_sends = state, self.timers, len(self.sends)
                if is_full or self._steps or self._log is not None or now_us() > end_us:
                    break
            self._steps = {}
        except InvariantBroken:
            raise
        except BaseException as error:  # Also catches `sys.exit`, `GeneratorExit`, and awaiting a cancelled task.
            self.outcome = self.end(traceback_of(error), attempts_allowed_by(error))
            if self.is_answered:
                self.outcome = self.outcome._replace(error=error)
        else:
            self.is_over = True
            self.outcome = self._result()
        return self.outcome

    def end(self, reason: str | None = None, attempts_max: int | None = None) -> CallResult:
        """Abort the current event and return the results to commit. With a `reason`, the event counts as failed."""
        self.is_over = True
        if reason is None:
            return self._result()
        timer, text = self._effect.timer, reason[-self.host.limits.parked_text_max :]
        failure = Parked(text, self.host.now_us(), self.cursor + (not timer), timer)
        return self._result(failure)._replace(attempts_max=attempts_max)

    @property
    def committed_state(self) -> bytes:
        """The serialized state before the current event."""
        return self._done_state

    def drop_timer(self, name: str) -> bool:
        """Remove a timer, and return whether it existed."""
        timers, self.timers = self.timers, {other: timer for other, timer in self.timers.items() if other != name}
        return name in timers

    @property
    def can_claim(self) -> bool:
        """Whether the call is running, is allowed to claim the session, and has not yet claimed it for this event."""
        return not self.is_over and self._claimed_at != self.cursor and self._effect.claiming is not Claiming.NEVER

    async def claim(self) -> None:
        """Commit the finished events with a claim on the session. If that commit fails, the call is over."""
        if not self.can_claim:
            return
        result = self._result()._replace(is_claim=True)
        if await self.host.keep(self.cell, result):
            self._claimed_at = result.cursor
        else:
            self.is_over = True

    def step_log(self) -> StepLog:
        """Return the current event's `StepLog`.

        A call needs only one log, because the call ends after any event that has a step.
        """
        if self._log is None:
            self._log = StepLog(self, self.event, self._steps)
        return self._log

    async def check_newest(self, event: Event) -> None:
        """See `StepHost`."""
        self.check_current(event)
        if self.can_claim:
            await self.claim()
            self.check_current(event)
        elif not await self.host.is_newest(self.cell):
            await self.keep(event)  # This commit will conflict, so the dispatcher will reload the session.

    async def work(self, name: str, function: Callable[[], Any]) -> Any:
        """See `StepHost`."""
        with nullcontext() if tracing.spans is None else tracing.spans.step(name):
            return await self.host.work(self.cell.session, name, function)

    def record_steps(self, records: Mapping[str, bytes]) -> None:
        """See `StepHost`."""
        self._check_room(len(self._done_state) + self.sends_bytes + len(pack((self._done_timers, records))))
        self._steps = records

    async def keep(self, event: Event) -> None:
        """See `StepHost`."""
        self.check_current(event)
        if not await self.host.keep(self.cell, self._result()):
            self.is_over = True
        self.check_current(event)

    def check_current(self, event: Event) -> None:
        """Raise `Superseded` unless `event` is the current event.

        This keeps a leftover task from recording steps for another event.
        """
        if self.is_over or event is not self.event:
            raise Superseded

    def _result(self, failure: Parked | None = None) -> CallResult:
        sends, self.sends, self._done_sends = self.sends[: self._done_sends], self.sends[self._done_sends :], 0
        results, self.results = self.results, {}
        results.pop(self.cursor + 1, None)  # The event may have failed after its method returned.
        done = self.cursor, self._done_state, self._done_timers, self._steps, self._effect.timer, sends
        return _new(CallResult, (*done, failure, None, False, None, results, None))

    def _events(self) -> Iterator[Event]:
        cell, commit, timer, runs, _, _ = self._effect
        if timer:
            due_us, body = commit.timers[timer]
            yield Event(cell.session, 0, cell.sender, body, False, timer, due_us)
        for first_seq, sender_id, stored_at_us, bodies, _, headers in runs:
            sender, seq = sender_of(sender_id), self.cursor + 1
            own, self.sender_id = sender == cell.sender, sender_id
            require(first_seq <= seq < first_seq + len(bodies), "a call's messages follow each other")
            for body in bodies[seq - first_seq :]:
                fields = cell.session, seq, sender, body, own, "", stored_at_us
                packed = headers[seq - first_seq] if headers else b""
                yield EventWithHeaders.of(fields, packed) if packed else _new(Event, fields)
                seq += 1

    def _check_room(self, size_bytes: int) -> None:
        limits = self.host.limits
        if size_bytes > limits.commit_bytes_max:
            text = f"state, timers, steps, sends and results take {size_bytes:,} bytes"
            raise MessageTooLarge(
                f"{text}, but a commit holds {limits.commit_bytes_max:,}: keep large things in a session, or elsewhere"
            )
        if len(self.sends) > limits.commit_sends_max:
            text = f"{len(self.sends):,} sends exceed the limit of {limits.commit_sends_max:,} per commit"
            raise MessageTooLarge(f"{text}: send the others from a timer")


def may_wait(effect: CallHandlerEffect) -> bool:
    """Return whether this call of an async handler can suspend. It cannot if it runs only non-async methods of an actor."""
    if (runner := effect.cell.handler.runner) is None:
        return True
    if effect.timer:
        return bool(runner.may_wait(effect.commit.timers[effect.timer][1]))
    bodies = [*islice((body for run in effect.runs for body in run.bodies), BODIES_CHECKED_MAX + 1)]
    return len(bodies) > BODIES_CHECKED_MAX or any(map(runner.may_wait, bodies))


def traceback_of(error: BaseException) -> str:
    """Format the error with its traceback, starting at the handler's stack frame."""
    frames = error.__traceback__.tb_next if error.__traceback__ is not None else None
    while frames is not None and frames.tb_frame.f_globals.get("__name__", "").startswith(_WRAPPERS):
        frames = frames.tb_next
    text = "".join(traceback.format_exception(type(error), error, frames))
    if frames is None or frames.tb_frame.f_globals.get("__name__", "").startswith(
        ("msgpack", "trilogue.client.durable", __package__)
    ):
        text = f"the state cannot be kept or loaded: {text}" if not isinstance(error, UsageError | TimeoutError) else text
    return text.strip().encode(errors="replace").decode()
