"""What a handler is given, what it may do, and how that becomes a result for the ``dispatcher``.

A *call* runs a handler with one timer, or with the messages that wait, one after the other. It reaches the world only through
its `Host`. Rules:

1. After each event the state is packed and unpacked again. So a handler sees the same whether or not there was a crash between
   two events, and a state that cannot be kept fails at the event that has made it.
2. Of an event that fails, only the steps count. The events before it count wholly.
3. A step's result is stored before the handler sees it, together with all events before this one.
4. The first step claims the session. No step begins if another worker has continued the session: that one may know its result.
5. A call takes no further message after `call_ms`, after a step, or when its commit is half full.
"""

from __future__ import annotations

import inspect
import logging
import math
import traceback
from collections.abc import Awaitable, Callable, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any, Final, NamedTuple, Protocol

from trilogue.actors.protocol.errors import InvalidRange, MessageTooLarge, UsageError
from trilogue.actors.protocol.ids import check_writable, sender_of
from trilogue.actors.protocol.invariants import InvariantBroken, require
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Message
from trilogue.client.handlers.commits import Parked, Timers, check_group, pack
from trilogue.client.handlers.effects import Cell, Claiming, Handle, Result
from trilogue.client.handlers.patterns import covers
from trilogue.client.handlers.retries import DEFAULT_RETRY, RetryPolicy, attempts_allowed_by
from trilogue.client.handlers.states import StateCodec, check_state_class
from trilogue.client.handlers.steps import StepLog, in_step
from trilogue.client.history import LIMIT_MAX, check_count
from trilogue.client.outbox import as_bytes

logger = logging.getLogger(__name__)

SEND_OVERHEAD_BYTES: Final = 32
LATER_S_MAX: Final = 100 * 365 * 86_400
_new = tuple.__new__


class Event(NamedTuple):
    """A message of the session, or one of its timers: then `timer` is that one's name, and `seq` is 0.

    `own`: this handler has sent the message to its own session. `at_us`: when it was stored, or when the timer was due.
    """

    session: str
    seq: int
    sender: str
    body: bytes
    own: bool
    timer: str
    at_us: int


Function = Callable[[Event, "Context"], Awaitable[None] | None]


class Handler(NamedTuple):
    """A function, the sessions that it handles, the class of their state, and what happens when it fails."""

    pattern: str
    state: type
    function: Function
    is_async: bool
    retry: RetryPolicy = DEFAULT_RETRY


class Group:
    """Handlers that share their workers. `begins_now`: at its first start it passes over the messages that are there."""

    warnings: tuple[str, ...] = ()  # about its patterns. Ray may restore a pickled group that lacks this attribute

    def __init__(self, name: str, *, begins_now: bool = False) -> None:
        self.name, self.begins_now = check_group(name), begins_now
        self.handlers: list[Handler] = []

    def add(self, pattern: str, state: type, function: Function, retry: RetryPolicy = DEFAULT_RETRY) -> None:
        """Add a handler, in place of one with the same pattern. Raises `UsageError` for a state that cannot be kept."""
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise UsageError(f"the handler of {pattern!r} has a `yield`, and so would never run: use ctx.send")
        check_state_class(state)
        is_async = any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function), type(function).__call__)))
        if not isinstance(retry, RetryPolicy):
            raise UsageError(f"retry={retry!r}: pass a RetryPolicy, such as RetryPolicy(attempts=5)")
        if retry.timeout_s is not None and not is_async:
            raise UsageError(f"the handler of {pattern!r} cannot be interrupted at timeout_s: write it as `async def`")
        if (mistake := self._unreachable(pattern, function)) is not None:
            self.warnings = (*self.warnings, mistake)
            logger.warning("%s: %s", self.name, mistake)
        by_pattern = {one.pattern: one for one in (*self.handlers, Handler(pattern, state, function, is_async, retry))}
        self.handlers = [*by_pattern.values()]

    def _unreachable(self, pattern: str, function: Function) -> str | None:
        """Describe the handler that will never be called once this one is added, if there is one."""
        for one in self.handlers:
            if one.pattern == pattern:
                if _is_redefinition(one.function, function):
                    return None
                return f"two handlers have the pattern {pattern!r}: {_label(function)} replaces {_label(one.function)}"
            if covers(one.pattern, pattern):
                return f"the handler of {pattern!r} is never called, because {one.pattern!r} matches first: swap the two"
        return None

    @property
    def patterns(self) -> list[str]:
        """Those of all handlers."""
        return [one.pattern for one in self.handlers]

    def handler_of(self, session: str) -> Handler | None:
        """The first handler whose pattern matches."""
        return next((one for one in self.handlers if fnmatchcase(session, one.pattern)), None)


def _label(function: Function) -> str:
    return getattr(function, "__name__", type(function).__name__)


def _is_redefinition(old: Function, new: Function) -> bool:
    """Whether `new` is `old`, or comes from a notebook cell or a module that was run again."""
    first, second = (getattr(inspect.unwrap(one), "__code__", None) for one in (old, new))
    if old == new or first is None or second is None or first is second:
        return old == new
    is_elsewhere_in_file = first.co_filename == second.co_filename and first.co_firstlineno != second.co_firstlineno
    return first.co_qualname == second.co_qualname and not is_elsewhere_in_file


def state_of(handler: Handler, packed: bytes) -> Any:
    """The state in a commit; a new one if it has none."""
    return StateCodec(handler.state).load(packed)


class Superseded(BaseException):
    """Another worker has gone on with this session: nothing more of this call counts. Handlers should let it pass."""


class Host(Protocol):
    """The worker, as a call sees it."""

    limits: Limits

    def now_us(self) -> int:
        """Unix time."""

    async def is_newest(self, cell: Cell) -> bool:
        """Whether this worker has the session's newest commit."""

    async def work(self, function: Callable[[], Any]) -> Any:
        """Call a step's function, without holding up other sessions."""

    async def keep(self, cell: Cell, result: Result) -> bool:
        """Commit the result; whether it counts."""

    async def history(self, session: str, after: int, upto: int) -> list[Message]:
        """Those of these messages that are there. It waits for as long as the system does not answer."""


class Context:
    """What a handler may do. Its `state`, sends and timers count together when it returns, and not at all if it raises."""

    __slots__ = ("_call", "state")

    def __init__(self, call: Call) -> None:
        self._call = call
        self.state: Any = None

    @property
    def key(self) -> str:
        """Names this event, and is the same at each attempt: an idempotency key for other systems."""
        event = self._call.event
        return f"{self._call.cell.sender[1:]}/{f'{event.timer}@{event.at_us}' if event.timer else event.seq}"

    @property
    def newer(self) -> bool:
        """Whether the worker knows of a later message. The handler's own messages do not count."""
        cell, seq = self._call.cell, self._call.event.seq or self._call.cursor
        later = (run for run in reversed(cell.waiting) if run.first_seq + len(run.bodies) - 1 > seq)
        return any(sender_of(run.sender_id) != cell.sender for run in later)

    def send(self, session: str, body: bytes) -> None:
        """Send a message when this event is committed. It is stored exactly once, in the order of the calls for that session.
        Its sender is "@GROUP/SESSION"."""
        self._check_counts("send")
        call, body = self._call, as_bytes(body)
        call.sends.append((check_writable(session), body))
        call.sends_bytes += len(session.encode()) + len(body) + SEND_OVERHEAD_BYTES

    def later(
        self, seconds: float = 0, *, minutes: float = 0, hours: float = 0, days: float = 0, name: str, body: bytes = b""
    ) -> None:
        """Call this handler after that time, with ``event.timer == name`` and this body: never earlier by the workers' clocks,
        and later after an outage. A time in the past fires at once. A timer that has this name already is moved."""
        self._check_counts("later")
        total_s = seconds + 60 * (minutes + 60 * (hours + 24 * days))
        if not total_s <= LATER_S_MAX:
            raise InvalidRange(f"a timer in {total_s} s: give a number, and 100 years at most")
        timer = self._call.host.now_us() + math.ceil(1e6 * max(0, total_s)), as_bytes(body)
        self._call.timers = {**self._call.timers, _check_name("timer", name): timer}

    def cancel(self, name: str) -> bool:
        """End the timer of this name; return whether there was one."""
        self._check_counts("cancel")
        timers = self._call.timers
        self._call.timers = {other: timer for other, timer in timers.items() if other != name}
        return name in timers

    def once(self, name: str, work: Callable[..., Any], /, *arguments: Any, **options: Any) -> Awaitable[Any]:
        """``await ctx.once("charge", pay, ctx.key)``: the result of ``pay(ctx.key)``, which is stored before it is returned.

        The work is done at least once, and never again when its result is stored: each later attempt at this event gets the
        same one under this name. If the work raises, nothing is stored. A plain function runs in a thread. The result must be
        made of None, bool, int, float, str, bytes, list and dict. (Restate's `ctx.run`, without a replay of earlier events.)
        """
        self._check_async("once")
        return self._call.step_log().run(_check_name("step", name), work, arguments, options)

    def history(self, last: int = 100) -> Awaitable[list[Message]]:
        """``await ctx.history(last=40)``: the session's messages up to this one, the oldest first, as far as they are there."""
        self._check_async("history")
        call = self._call
        upto = call.event.seq or call.cursor
        return call.host.history(call.cell.session, max(0, upto - check_count("last", last, 1, LIMIT_MAX)), upto)

    def _check_counts(self, what: str) -> None:
        if in_step.get():
            raise UsageError(f"ctx.{what} in a step would be lost when that is not done again: call it after `await ctx.once`")
        if self._call.is_over:
            raise UsageError(f"ctx.{what} comes after its handler has ended: await all tasks that use ctx")

    def _check_async(self, what: str) -> None:
        if not self._call.cell.handler.is_async:
            raise UsageError(f"ctx.{what} has to be awaited: write the handler as `async def`")


def _check_name(what: str, name: object) -> str:
    if not isinstance(name, str) or not 0 < len(name) <= 255:
        raise UsageError(f"{name!r} cannot name a {what}: give a text of 1 to 255 characters")
    return name


class Call:
    """One call of a handler. `cursor` is the last message that it has finished; `sends` and `timers` are those of this
    moment."""

    __slots__ = (
        "_claimed_at",
        "_done_sends",
        "_done_state",
        "_done_timers",
        "_log",
        "_order",
        "_steps",
        "cell",
        "cursor",
        "event",
        "host",
        "is_over",
        "outcome",
        "sends",
        "sends_bytes",
        "timers",
    )  # fmt: skip

    def __init__(self, order: Handle, host: Host) -> None:
        commit = order.commit
        self._order, self.cell, self.host = order, order.cell, host
        self.cursor, self._done_state, self._done_timers = commit.cursor, commit.state, commit.timers
        self.timers: Timers = commit.timers
        self.sends: list[tuple[str, bytes]] = []
        self.sends_bytes = self._done_sends = 0
        self._steps: Mapping[str, bytes] = commit.steps
        self._log: StepLog | None = None
        self._claimed_at = -1  # the cursor in its last claim
        self.is_over = False
        self.outcome: Result | None = None  # what `run` has returned

    async def run(self) -> Result:
        """Handle the events; whatever the handler raises is in the result. It awaits nothing unless the handler is async."""
        handler, limits, now_us = self.cell.handler, self.host.limits, self.host.now_us
        function, context, codec = handler.function, Context(self), StateCodec(handler.state)
        end_us = now_us() + 1000 * limits.call_ms
        try:
            context.state = codec.load(self._done_state)
            if self._order.timer:
                context.cancel(self._order.timer)
            for event in self._events():
                self.event = event
                returned = function(event, context)
                if handler.is_async:
                    await returned
                elif returned is not None and inspect.isawaitable(returned):
                    raise UsageError("the handler has returned something to await: write it as `async def`")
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
        except BaseException as error:  # also `sys.exit`, `GeneratorExit`, or a cancelled task that the handler has awaited
            self.outcome = self.end(_traceback(error), attempts_allowed_by(error))
        else:
            self.is_over = True
            self.outcome = self._result()
        return self.outcome

    def end(self, reason: str | None = None, attempts_max: int | None = None) -> Result:
        """End the call in the middle of an event, and return what counts of it. With a `reason`, that event has failed."""
        self.is_over = True
        if reason is None:
            return self._result()
        timer, text = self._order.timer, reason[-self.host.limits.parked_text_max :]
        failure = Parked(text, self.host.now_us(), self.cursor + (not timer), timer)
        return self._result(failure)._replace(attempts_max=attempts_max)

    @property
    def can_claim(self) -> bool:
        """Whether the call is running without a claim for this event, and may take one."""
        return not self.is_over and self._claimed_at != self.cursor and self._order.claiming is not Claiming.NEVER

    async def claim(self) -> None:
        """Commit the finished events with a claim on the session. If that commit does not count, the call is over."""
        if not self.can_claim:
            return
        result = self._result()._replace(is_claim=True)
        if await self.host.keep(self.cell, result):
            self._claimed_at = result.cursor
        else:
            self.is_over = True

    def step_log(self) -> StepLog:
        """Return the steps of this event. A call has only one such log, because it takes no further event after a step."""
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
            await self.keep(event)  # this fails, and so tells the dispatcher

    async def work(self, function: Callable[[], Any]) -> Any:
        """See `StepHost`."""
        return await self.host.work(function)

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
        """A task that the handler has left behind must not keep steps for another event."""
        if self.is_over or event is not self.event:
            raise Superseded

    def _result(self, failure: Parked | None = None) -> Result:
        sends, self.sends, self._done_sends = self.sends[: self._done_sends], self.sends[self._done_sends :], 0
        return Result(self.cursor, self._done_state, self._done_timers, self._steps, self._order.timer, sends, failure)

    def _events(self) -> Iterator[Event]:
        cell, commit, timer, runs, _, _ = self._order
        if timer:
            due_us, body = commit.timers[timer]
            yield Event(cell.session, 0, cell.sender, body, False, timer, due_us)
        for first_seq, sender_id, stored_at_us, bodies, _ in runs:
            sender, seq = sender_of(sender_id), self.cursor + 1
            own = sender == cell.sender
            require(first_seq <= seq < first_seq + len(bodies), "a call's messages follow each other")
            for body in bodies[seq - first_seq :]:
                yield _new(Event, (cell.session, seq, sender, body, own, "", stored_at_us))
                seq += 1

    def _check_room(self, size_bytes: int) -> None:
        limits = self.host.limits
        if size_bytes > limits.commit_bytes_max:
            text = f"state, timers, steps and sends take {size_bytes:,} bytes, and {limits.commit_bytes_max:,} fit a commit"
            raise MessageTooLarge(f"{text}: keep large things in a session, or elsewhere")
        if len(self.sends) > limits.commit_sends_max:
            text = f"{len(self.sends):,} sends, and {limits.commit_sends_max:,} fit a commit"
            raise MessageTooLarge(f"{text}: send the others from a timer")


def _traceback(error: BaseException) -> str:
    """The error with its traceback, from the handler on."""
    frames = error.__traceback__.tb_next if error.__traceback__ is not None else None
    text = "".join(traceback.format_exception(type(error), error, frames))
    if frames is None or frames.tb_frame.f_globals.get("__name__", "").startswith(("msgpack", __package__)):
        text = f"the state cannot be kept or loaded: {text}" if not isinstance(error, UsageError) else text
    return text.strip().encode(errors="replace").decode()
