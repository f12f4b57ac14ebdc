"""`Context`: what a handler or an actor's method can do while it handles one event."""

import contextlib
import math
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from datetime import date, datetime, timedelta
from functools import partial
from random import Random
from types import FunctionType
from typing import Any, Final, overload
from uuid import UUID

from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.actors.protocol.format.grants import Change, change_bodies, change_of, check_grantable, grants_session
from trilogue.actors.protocol.format.headers import Content, HeadedBody, Headers
from trilogue.actors.protocol.ids import check_writable, plain_text
from trilogue.actors.protocol.limits import FixedLimits
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.actors.runtime.clocks import EPOCH
from trilogue.client.calls import tracer
from trilogue.client.calls.interface import ActorInterface
from trilogue.client.calls.one_way import HandleRequests
from trilogue.client.calls.references import OneWayRef
from trilogue.client.calls.unfinished import Expressions
from trilogue.client.connection.queries import check_count
from trilogue.client.outbox.bulk_input import as_bytes, with_headers
from trilogue.commits.calls import call_messages
from trilogue.commits.calls.call_messages import ActorId, Arguments, CallMessage, OutgoingCall, check_name, pack_call
from trilogue.commits.calls.schedules import Duration, microseconds_in, unix_time_us
from trilogue.durable.handlers.emitting import as_event
from trilogue.durable.handlers.keys import PLACEHOLDER, step_key, with_step_keys
from trilogue.durable.handlers.resources import resource_in
from trilogue.durable.handlers.running_call import RunningCall
from trilogue.durable.replay.code_changes import names_in
from trilogue.durable.replay.inputs import NO_EXEMPTIONS, Exemptions
from trilogue.durable.replay.once import in_step
from trilogue.durable.replay.step_runs import current_run
from trilogue.durable.replay.waits import WaitRunner, codec_for
from trilogue.durable.retries import RetryPolicy
from trilogue.values.type_hints.annotations import signature_of

SEND_OVERHEAD_BYTES: Final = 32
LATER_S_MAX: Final = 100 * 365 * 86_400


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

        If the event comes from a handler, an actor or a handler's timer, the sender is "@APP/SESSION". The sender of a
        scheduled call is whoever has set the schedule.
        """
        return self._call.event.sender

    @property
    def key(self) -> str:
        """A unique id of this event that is the same on every attempt. All its steps share it: see `step_key`.

        A call that is resumed keeps its key, unless it starts afresh. After a restore, a child, a scheduled call or a call with
        an idempotency key gets its former key if it is made again. No other call gets a lost one's. It is printable ASCII.
        """
        return self._call.key()

    @property
    def step_key(self) -> str:
        """A step's idempotency key for other systems: ``await ctx.once("charge", pay, amount, ctx.step_key)``.

        It is a UUID as text, which derives from `key` and the step's name. So it is equal in every run of the step, and no
        other step has it. Pass it unchanged as an argument of `once`, also inside a small dict, list or tuple, or read it
        within the step's function. Any other use raises `UsageError`.
        """
        self._call.has_read_step_key = True
        if in_step.get() and (run := current_run.get()) is not None:
            return step_key(self._call.key(), run.name)
        return PLACEHOLDER  # type: ignore[no-any-return]

    @property
    def now(self) -> datetime:
        """The time at which the call or message was stored, or the timer was due, in UTC.

        After `sleep` or `receive`, it is the time at which that wait ended. It is equal in every attempt and in a rebuild, and
        follows a test's virtual clock.
        """
        return EPOCH + timedelta(microseconds=self._call.event_us)

    @property
    def random(self) -> Random:
        """A random generator that yields the same numbers in every attempt at this event, and in a rebuild.

        Each task has its own generator, so do not pass it to other tasks. The numbers differ between systems, but they can
        be predicted, so make secrets with the module `secrets`, in a step.
        """
        return self._series("random", "numbers")

    def uuid(self) -> UUID:
        """Return a new version 4 UUID. Every attempt at this event gets the same series of them, as with `random`."""
        return UUID(int=self._series("uuid", "uuids").getrandbits(128), version=4)

    @property
    def attempt(self) -> int:
        """The number of this attempt at the event under its retry policy, from 1. A crash does not count as an attempt."""
        return self._call.attempt

    @overload
    def resource[T](self, set_up: Callable[[], AsyncIterator[T]], /) -> T: ...

    @overload
    def resource[T](self, set_up: Callable[[], Coroutine[Any, Any, T]], /) -> T: ...

    @overload
    def resource[T](self, set_up: Callable[[], Iterator[T]], /) -> T: ...

    @overload
    def resource[T](self, set_up: Callable[[], T], /) -> T: ...

    def resource(self, set_up: Callable[[], Any], /) -> Any:
        """Return this worker's value of a function that has `@app.resource`: ``ctx.resource(database)``."""
        return resource_in(self._call.resources, set_up)

    @property
    def newer(self) -> bool:
        """Whether the worker knows of a later message in the session, other than the handler's own messages."""
        return self._call.has_newer()

    def send(self, session: str, body: bytes, *, headers: Headers | None = None) -> None:
        """Send a message as "@APP/SESSION" when this event commits. It is stored exactly once.

        Messages to the same session are stored in the order of the `send` calls. `headers` works as in `Client.post`. The
        event's own headers are not passed on.
        """
        self._check_committable("send")
        self._send(session, body, headers)

    def _send(self, session: str, body: bytes, headers: Headers | None, *, is_call: bool = False) -> object:
        content = as_bytes(body) if headers is None else with_headers(body, headers)
        session = check_writable(session)
        if (spans := tracer.spans) is not None:
            begin = spans.begin_call if is_call else partial(spans.begin_send, "send")
            span, content = begin(session, content, self._call.limits.commit_bytes_max // 2)
            spans.end_when_sent(span, content)
        return self._add_send(session, content)

    def _add_send(self, session: str, content: Content) -> object:
        call = self._call
        send = session, content
        call.sends.append(send)
        if (error := sys.exception()) is not None:
            call.note_undoing(error, f"what is sent one-way to {session!r}", send)
        call.sends_bytes += len(session.encode()) + len(content) + SEND_OVERHEAD_BYTES
        if type(content) is HeadedBody:  # The commit stores the target's name a second time, with the headers.
            call.sends_bytes += len(session.encode()) + SEND_OVERHEAD_BYTES
        return send

    def grant(self, member: str, session: str, *, write: bool = True, after: int | None = None, moderate: bool = False) -> None:
        """Let a gateway's user read the session, and with `write` also write to it, when this event commits.

        Like a message from `send`, the grant is stored exactly once. This handler's changes for one member keep their order.
        It is stored just after the commit, so a caller may get its result a moment earlier. See `Client.grant`. If `after` is
        beyond the session's last seq, the event fails with `InvalidRange` when the handler returns.
        """
        self._change_grant("grant", member, session, change_of(write, after, moderate))

    def revoke(self, member: str, session: str) -> None:
        """Remove the member's grant of the session when this event commits. See `grant` and `Client.revoke`."""
        self._change_grant("revoke", member, session, None)

    def _change_grant(self, what: str, member: str, session: str, grant: Change) -> None:
        self._check_committable(what)
        [body] = change_bodies({check_grantable(session): grant})
        self._add_send(grants_session(member), body)

    @overload
    def actor[A](self, cls: type[A], id: ActorId) -> OneWayRef[A]: ...

    @overload
    def actor[A](self, cls: A) -> OneWayRef[A]: ...

    def actor(self, cls: Any, id: ActorId | None = None) -> OneWayRef[Any]:
        """Return a reference to a durable actor: ``ctx.actor(Account, "bob")``, or ``ctx.actor(self)``.

        Await a method's call for its result, `send` it one-way, or `start` it for a handle. Each call is stored exactly once.
        Calls to the same actor keep their order.
        """
        self._check_committable("actor")
        if id is not None or isinstance(cls, type):
            return OneWayRef(self, cls, id)  # type: ignore[arg-type]
        if cls is not self.state or (runner := self._call.runner) is None:
            raise UsageError("ctx.actor takes an actor class and an id, or the `self` of an actor's method")
        return OneWayRef(self, runner.interface.cls, self.id)

    def forget(self) -> None:
        """Delete this actor or session with this event's commit: its state, its timers, and its messages up to this event.

        The event's sends still leave, and its caller gets its result. Later calls start from a new state.
        """
        self._check_committable("forget")
        self._call.forgets = True

    def later(
        self, seconds: float = 0, *, minutes: float = 0, hours: float = 0, days: float = 0, name: str, body: bytes = b""
    ) -> None:
        """Set a timer that calls this handler after the given delay, with ``event.timer == name`` and this body.

        The timer never fires early by the workers' clocks, but can fire late after an outage. A negative delay fires
        immediately. An existing timer with the same name is rescheduled.
        """
        self._check_committable("later")
        self._check_plain("later", "schedule(after=…)(…)")
        seconds, minutes, hours, days = map(plain_number, (seconds, minutes, hours, days))
        total_s = seconds + 60 * (minutes + 60 * (hours + 24 * days))
        if not total_s <= LATER_S_MAX:
            raise InvalidRange(f"a timer delay of {total_s} s is invalid: pass a number of at most 100 years")
        due_us = self._call.now_us() + math.ceil(1e6 * max(0, total_s))
        self._call.timers.set(check_name("timer", name), due_us, as_bytes(body))
        self._note_timer(f"the timer {name!r}")

    def cancel(self, name: str) -> bool:
        """Cancel the timer with this name, and return whether it existed."""
        self._check_committable("cancel")
        self._check_plain("cancel", "unschedule()")
        return self._call.timers.drop(plain_text(name))

    def patched(self, name: str) -> bool:
        """Return whether this call takes the new branch of an edit: ``if ctx.patched("fraud check"): …``.

        It is false in a call that had passed this point under code without it, and true in any other. A call gets one answer
        for each name, which is recorded. So in a loop, put the pass into the name. `App.check` reports the calls that still get
        false. Raises `UsageError` within a step, whose function a deploy may change freely.
        """
        if in_step.get():
            raise UsageError("ctx.patched in a step would not be asked when the step is skipped: call it outside `ctx.once`")
        self._check_committable("patched")
        return self._call.patched(check_name("patch", name), sys._getframe(1).f_code)

    def once(
        self,
        name: str,
        work: Callable[..., Any],
        /,
        *arguments: Any,
        formerly: str | Sequence[str] = (),
        uncompared: str | Sequence[str] = (),
        **options: Any,
    ) -> Awaitable[Any]:
        """Run a durable step: ``await ctx.once("charge", pay, ctx.step_key)`` stores the result of `pay`, and returns it.

        The work runs at least once. After its result is stored, it never runs again. Later attempts at this event get the
        stored result for this name. If the work raises, no result is stored. A plain function runs in a thread.
        docs/guides/actors/values.md lists the supported result types. This resembles Restate's `ctx.run`, but earlier
        events are not replayed.

        With ``retry=RetryPolicy(…)``, failed work is repeated within this attempt, and the last failure is raised. That keyword
        goes to `work` instead if `work` has a parameter of that name.

        `formerly` has the step's former name, or several with the oldest first. The step keeps its record and its `step_key`.
        `uncompared` names parameters, keywords or captured variables that may differ in a replay, or fields of them as in
        ``"self.status"``. Raises `UsageError` if the step has no such input, or if `work` has a parameter named like one of
        these two keywords.
        """
        self._check_async("once")
        retry = options.pop("retry") if "retry" in options and _is_step_policy(options["retry"], work) else None
        call, name, exempt = self._call, check_name("step", name), NO_EXEMPTIONS
        if type(formerly) is not tuple or formerly or call.has_former_names:
            name = call.recorded_name(name, _own_keyword("formerly", formerly, work))
        if type(uncompared) is not tuple or uncompared:
            exempt = Exemptions(_own_keyword("uncompared", uncompared, work))
        if call.has_read_step_key:
            key, (work, arguments, options) = with_step_keys(call.key(), name, work, arguments, options)
            exempt = Exemptions(exempt.names, key)
        return call.steps().run(name, work, arguments, options, retry, exempt)

    def emit(self, value: Any) -> None:
        """Show a value to the readers of this call (`CallHandle.events`) at once, also from a step or its thread.

        The value is converted to JSON like a result. A step that runs again replaces its events. Outside of steps, an event
        that a replay repeats counts once. All events are stored before the call's result. A scheduled call has no handle, so
        its events are dropped. Raises `UsageError` in a plain handler or if the value has no JSON, and `MessageTooLarge` above
        256 KiB, or if the call has emitted 500,000 events or 64 MiB.
        """
        call = self._call
        if call.runner is None:
            raise UsageError("a plain handler has no caller who could read ctx.emit: use ctx.send, or an actor's method")
        encoded = as_event(value, call.limits)
        if (emitter := call.emitter()) is not None:
            emitter.emit(encoded, sys._getframe(1))

    def sleep(self, name: str, duration: Duration | datetime, *, formerly: str | Sequence[str] = ()) -> Awaitable[None]:
        """Sleep durably, for seconds or a `timedelta`, or until a `datetime`: ``await ctx.sleep("trial", timedelta(days=14))``.

        The due time is recorded under the name, so a crash or a deploy does not change it. A loop may repeat a name. While a
        call only waits, it has no task, and later runs again from its start with its recorded steps. The actor stays occupied.

        A sleep until a past date ends at once. Raises `InvalidRange` if a date has no time zone, or beyond 100 years.
        `formerly` has the former name of a renamed sleep, which keeps its due time, or several with the oldest first.
        """
        if isinstance(duration, date):
            delay_us, until_us = 0, unix_time_us("duration", duration)
            if until_us > self._call.event_us + 1_000_000 * LATER_S_MAX:
                raise InvalidRange(f"duration={duration!r}: pass a date that is at most 100 years away")
        else:
            delay_us, until_us = microseconds_in("duration", duration, -math.inf), 0
        return self._waits("sleep").wait(check_name("sleep", name), names_in("formerly", formerly), delay_us, until_us=until_us)

    @overload
    def receive[T](self, name: str, type: type[T], /, *, formerly: str | Sequence[str] = ()) -> Awaitable[T]: ...

    @overload
    def receive[T](
        self, name: str, type: type[T], /, *, timeout: Duration | None, formerly: str | Sequence[str] = ()
    ) -> Awaitable[T | None]: ...

    @overload
    def receive(
        self, name: str, type: Any = Any, /, *, timeout: Duration | None = None, formerly: str | Sequence[str] = ()
    ) -> Awaitable[Any]: ...

    def receive(
        self, name: str, type: Any = Any, /, *, timeout: Duration | None = None, formerly: str | Sequence[str] = ()
    ) -> Awaitable[Any]:
        """Wait durably for this call's signal with this name (`CallHandle.signal`), and return its value.

        Return None if the timeout comes first. A signal that came early is returned at once. A call uses a name once, like a
        step's: a second wait raises `UsageError`, unless the method has a `signal_queue` for the name.

        The value is validated like an argument with the hint `type`. If it does not fit, the wait continues. See also `sleep`.
        A wait that has `formerly` keeps its record, and takes a signal with any of its names.
        """
        call, waits = self._call, self._waits("receive")
        if call.runner is None or (call.event.timer and timeout is None):
            raise UsageError("ctx.receive would wait forever: only a call to an actor can get signals, unless it is scheduled")
        delay_us = None if timeout is None else microseconds_in("timeout", timeout, -math.inf)
        package = call.runner.interface.cls.__module__.partition(".")[0]
        assert call.message is not None
        is_queued = call.runner.interface.methods[call.message.method].queues(check_name("signal", name))
        return waits.wait(name, names_in("formerly", formerly), delay_us, codec_for(type, package), asks=not is_queued)

    def _waits(self, what: str) -> WaitRunner:
        self._check_async(what)
        if in_step.get():
            raise UsageError(f"ctx.{what} in a step would repeat the step's work after the wait: call it outside `ctx.once`")
        return self._call.waits()

    def history(self, last: int | None = None) -> Awaitable[list[Message]]:
        """Return the session's untrimmed messages up to this event, oldest first. `last=40` returns only the newest 40.

        Without `last`, it raises `InvalidRange` beyond 1,000,000 messages or 256 MiB of bodies.
        """
        self._check_async("history")
        return self._call.history(None if last is None else check_count("last", last, 1, FixedLimits.returned_items_max))

    def _send_call(
        self, session: str, kind: int, method: str, arguments: Arguments, detail: Any, is_one_way: bool
    ) -> tuple[object, Arguments]:
        self._check_committable("actor")
        cause = self._call.cause_of_send(kind, session, method, arguments) if is_one_way else 0
        if kind != call_messages.SEND and session == self.session and (runner := self._call.runner) is not None:
            runner.schedule_own(self._call, CallMessage(kind, method, arguments, False, detail, cause))
            if kind == call_messages.SCHEDULE:
                self._note_timer(f"the schedule of {method}")
            return None, arguments
        if sum(map(len, arguments.values())) > self._call.limits.commit_bytes_max:
            arguments = self._call.large_values().detached(session, method, arguments)
        return self._send(session, pack_call(kind, method, arguments, False, detail, cause), None, is_call=True), arguments

    def _await_call(self, call: OutgoingCall, value_of: Callable[[bytes], Any]) -> Awaitable[Any]:
        self._check_committable("actor")
        return self._call.awaited_calls().result(call, value_of)

    def _note_timer(self, what: str) -> None:
        if (error := sys.exception()) is not None:
            self._call.note_undoing(error, what, None)

    def _handle_requests(self, verb: str) -> HandleRequests:
        self._check_committable(f"actor(…).METHOD.{verb}" if verb in ("start", "handle") else f"actor's handle.{verb}")
        if not self._call.is_async or self._call.scope is None:
            raise UsageError(f"{verb}(…) has to be awaited: write the method as `async def`, or use `send` for a one-way call")
        return self._call.handles(self._call.position_key())

    def _expressions(self) -> Expressions:
        return self._call.expressions()

    def _series(self, what: str, name: str) -> Random:
        """Return a generator of the running branch. UUIDs have their own, so that drawing a number does not change them."""
        if in_step.get():
            advice = "pass the value to the step"
            raise UsageError(f"ctx.{what} in a step would change later values when the step is skipped: {advice}")
        branch = self._call.drawing_branch()
        if name not in branch.series:
            # Python promises that a text seed gives the same `random()` numbers in all its versions.
            branch.series[name] = Random(f"{name} {self._call.seed(is_drawn_from=True)} {branch.id.hex()}".rstrip())
        return branch.series[name]

    def _own_actor(self) -> tuple[ActorInterface, str] | None:
        runner = self._call.runner
        return None if runner is None else (runner.interface, self.session)

    def _check_plain(self, what: str, instead: str) -> None:
        if self._call.runner is not None:
            raise UsageError(f"an actor has no ctx.{what}: use ctx.actor(self).METHOD.{instead}")

    def _check_committable(self, what: str) -> None:
        if in_step.get():
            raise UsageError(f"ctx.{what} in a step would be lost when the step is skipped: call it after `await ctx.once`")
        if self._call.is_over:
            raise UsageError(f"ctx.{what} was called after its handler returned: await all tasks that use ctx")

    def _check_async(self, what: str) -> None:
        if not self._call.is_async:
            raise UsageError(f"ctx.{what} has to be awaited: write the handler as `async def`")


def _has_parameter(work: Callable[..., Any], name: str) -> bool:
    may_have_it = type(work) is not FunctionType or work.__dict__ or name in work.__code__.co_varnames  # A quick look.
    with contextlib.suppress(TypeError, ValueError):  # Some built-in functions have no signature.
        return bool(may_have_it) and name in signature_of(work).parameters
    return False


def _own_keyword(keyword: str, given: object, work: Callable[..., Any]) -> tuple[str, ...]:
    """Return the names in a keyword of `Context.once`, unless it may be meant for the step's function."""
    if (type(given) is not tuple or given) and _has_parameter(work, keyword):
        text = f"both ctx.once and the step's function have the keyword `{keyword}`"
        raise UsageError(f"{text}: wrap the function in a lambda, as in ctx.once(name, lambda: work({keyword}=…))")
    return names_in(keyword, given)


def _is_step_policy(retry: object, work: Callable[..., Any]) -> bool:
    if not isinstance(retry, RetryPolicy) or _has_parameter(work, "retry"):
        return False
    if retry.dead_letter is not None:
        raise UsageError("a step's retry policy cannot have a dead_letter: catch the step's last failure instead")
    return True
