"""The methods of an actor reference, for `Client` and `SyncClient`. Also defines the handle of a started call."""

from collections.abc import Callable, Coroutine
from datetime import datetime
from functools import partial
from typing import Any, Final, Protocol, Self, cast

from trilogue.actors.protocol.errors import CallFailed, InvalidRange, MessageTooLarge
from trilogue.actors.protocol.ids import check_key
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.calls.caller import Caller
from trilogue.client.calls.events import CallEvents, CallProgress, SyncCallEvents
from trilogue.client.calls.interface import MethodInterface
from trilogue.client.calls.large_calls import detached
from trilogue.client.calls.pending_schedules import ScheduledCall, listed_arguments
from trilogue.client.calls.unfinished import ClientExpression, ClientExpressions, Scheduler
from trilogue.client.connection.queries import SEQ_MAX, check_count
from trilogue.client.ownership import check_write, running_handler
from trilogue.commits.calls import call_messages
from trilogue.commits.calls.call_messages import SCHEDULE, CallMessage, OutgoingSignal
from trilogue.commits.calls.continuations import choice_of, resumed_text
from trilogue.commits.calls.schedules import UNSET, Duration, Schedule, check_schedule_name, new_schedule
from trilogue.values.large.size_bounds import FarTooLarge
from trilogue.values.value_format import over_limit_text

DEFAULT_TIMEOUT_S: Final = 60.0
_PACKED_BYTES_MAX: Final = DEFAULT_LIMITS.body_bytes_max  # Packing larger arguments would only copy them.
_UNCHANGED: Final[Any] = ...


def check_timeout(timeout_s: float | None) -> float | None:
    timeout_s = plain_number(timeout_s)
    if timeout_s is not None and (not isinstance(timeout_s, int | float) or not timeout_s > 0):
        raise InvalidRange(f"timeout_s={timeout_s!r}: pass a positive number of seconds, or None for no limit")
    return timeout_s


def seq_or_none(seq: int) -> int | None:
    """Return the argument of `handle`, or None if it was omitted. An explicit None is refused, because it may be a lost seq."""
    return None if seq is _UNCHANGED else check_count("seq", seq, 1, SEQ_MAX)


def signal_for(method: MethodInterface, name: str, value: Any, key: str | None) -> OutgoingSignal:
    from trilogue.values.methods.typed_value import TypedValue  # pydantic would slow down the command line.

    call_messages.check_name("signal", name)
    try:
        packed = TypedValue(Any, f"signal {name!r}").dump_untyped(value)
    except FarTooLarge as error:
        text = f"the signal {name!r} takes {error.size_bytes:,} bytes"
        raise MessageTooLarge(f"{text}: store the value in a session, and signal its seq") from None
    return OutgoingSignal(name, packed, None if key is None else check_key(key), method.queues(name))


class RunInClient(Protocol):
    """Runs a coroutine function in the thread of a `SyncClient`, and returns its result."""

    def __call__[T](self, work: Callable[[], Coroutine[Any, Any, T]], /) -> T: ...


class ActorMethod[**P, R]:
    """A method of one durable actor. Call it to get its result: ``await account.deposit(amount)``.

    One client's calls to one actor run in the order in which they were made, each exactly once. Wrong arguments raise
    `InvalidArguments` before anything is stored. Cancelling a call only ends the wait.

    The arguments and the result may each take 64 MiB. Larger arguments raise `MessageTooLarge`, as do those above 2 MiB for a
    token with rights.
    """

    _expression: ClientExpression | None = None  # Set on the result of `options`, until that is used.
    _key: str | None = None
    _timeout_s: float | None = DEFAULT_TIMEOUT_S

    def __init__(
        self, caller: Callable[[], Caller], expressions: ClientExpressions, group: str, session: str, method: MethodInterface
    ) -> None:
        self._caller = caller
        self._expressions = expressions
        self._group = group
        self._session = session
        self._method = method

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        """Call the method, and return its result once that is committed. A read-only method stores nothing.

        Raises `CallFailed` if the method raised. Raises `CallTimeout` if the wait timed out; the call may then still run. Also
        raises the errors of `Client.send`.
        """
        return self._call(self._body(call_messages.CALL, args, kwargs))

    def options(self, *, key: str | None = _UNCHANGED, timeout_s: float | None = _UNCHANGED) -> Self:
        """Return this method with other options: ``await account.deposit.options(key="payment-7")(amount)``.

        Args:
            key: An idempotency key. Until 24 hours after the first call has ended, a call to this actor with the same key
                does not run, and gets the first call's result, or `NoResult` if that is gone.
                It raises `ConflictingKey` if its
                method or arguments differ. The key of a token with rights applies only to calls under the same sender name.
            timeout_s: How long to wait, or None for no limit. The default is 60 s.
        """
        self._use()
        changed = object.__new__(type(self))  # This is much faster than `copy.copy`.
        changed.__dict__.update(self.__dict__)
        if key is not _UNCHANGED:
            changed._key = None if key is None else check_key(key)
        if timeout_s is not _UNCHANGED:
            changed._timeout_s = check_timeout(timeout_s)
        changed._expression = ClientExpression(self._expressions, self._method.label, "options", may_stay=changed._key is None)
        return changed

    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, CallHandle[R]]:
        """Store the call, and return a handle for its result without waiting for it to run."""
        return self._start(self._body(call_messages.CALL, args, kwargs))

    async def result(self, seq: int) -> R:
        """Short for `handle` with this seq, followed by `CallHandle.result`."""
        return await self._result((await self.handle(check_count("seq", seq, 1, SEQ_MAX))).seq)

    async def handle(self, seq: int = _UNCHANGED) -> CallHandle[R]:
        """Return a handle for the stored call with this seq, even if it is one-way or another process has made it.

        Without a seq, return a handle for this method's oldest unfinished call, which is running or waits for its turn.
        Scheduled calls have no handle. That form raises `Forbidden` if the token may not read the actor's commits.

        Raises `NoResult` if no call is unfinished, or if the call with this seq was to another method. The method can be
        checked only until retention deletes the call.
        """
        self._use()
        if (wanted := seq_or_none(seq)) is None:
            return CallHandle(self, await self._caller().stored.unfinished(self._group, self._session, self._method.name))
        await self._caller().check_method(self._session, wanted, self._method.name, self._timeout_s)
        return CallHandle(self, wanted)

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, Ack]:
        """Store a one-way call, which has no result. If the method raises, its retry policy or its class's policy applies."""
        return self._store(self._body(call_messages.SEND, args, kwargs))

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
    ) -> Callable[P, Coroutine[Any, Any, Ack]]:
        """Return a function that schedules a one-way call: ``await order.remind.schedule(after=timedelta(days=1))(text)``.

        Args:
            after: Call once after this delay, in seconds or as a `timedelta`.
            at: Call once at this time, which needs a time zone.
            every: Call at this interval. `after` or `at` may set the first time.
            cron: Call at the times of this cron expression, such as "0 9 * * MON-FRI".
            timezone: The IANA time zone of `cron`.
            name: The schedule's name. The new schedule replaces this method's schedule of the same name. Without a name, a
                method can have any number of one-time schedules, but only one repeating schedule: a different one raises
                `UsageError`. Setting the same repeating schedule again, or the same named one with `at`, changes nothing.
            merge: Make one call for all due times that have passed, as after an outage or behind a long call. That suits
                polling. By default, each due time yields a call.
        """
        self._use()
        schedule = new_schedule(after, at, every, cron, timezone, name, merge)
        expression = ClientExpression(self._expressions, self._method.label, "schedule")
        return Scheduler(
            expression, lambda *args, **kwargs: self._schedule(self._body(SCHEDULE, args, kwargs, schedule.detail), schedule)
        )

    def unschedule(self, name: str | None = None) -> Coroutine[Any, Any, Ack]:
        """Cancel this method's schedule of that name, or by default all its schedules.

        A call that is already due may still run. A token with rights cancels only the schedules that it has set.
        """
        self._use()
        name = None if name is None else check_schedule_name(name)
        return self._store(call_messages.pack_call(call_messages.UNSCHEDULE, self._method.name, {}, False, name))

    async def schedules(self) -> list[ScheduledCall]:
        """Return this method's schedules, the next one first.

        If a recent `schedule` or `unschedule` still waits for an actor that is not failing or paused, this waits for it, and
        can raise `CallTimeout`. Raises `Forbidden` if the token may not read the actor's commits.
        """
        self._use()
        found = await self._caller().stored.schedules(self._group, self._session, self._method.name, self._timeout_s)
        return [one.public(listed_arguments(self._method, one.call)) for one in found]

    def __repr__(self) -> str:
        return f"<method {self._method.name} of actor {self._session!r}>"

    def _use(self) -> None:
        if self._expression is not None:
            self._expression.finish()

    def _too_large(self, size_bytes: int) -> Exception:
        return MessageTooLarge(over_limit_text(f"the arguments of a call to {self._session!r}", size_bytes))

    def _body(self, kind: int, args: Any, kwargs: Any, detail: Any = None) -> bytes:
        if self._expression is not None:
            self._expression.finish()
        arguments = self._method.encode(args, kwargs, self._too_large)
        size_bytes = 0
        for name in arguments:
            size_bytes += len(arguments[name])
        if size_bytes > _PACKED_BYTES_MAX:
            return detached(CallMessage(kind, self._method.name, arguments, False, detail))
        return call_messages.pack_call(kind, self._method.name, arguments, False, detail)

    async def _call(self, body: bytes) -> R:
        if self._method.is_read_only:
            self._caller().check_exposed(self._method.label, self._method.is_exposed)
            outcome = await self._caller().query(self._group, self._session, body, self._timeout_s)
        else:
            if (handler := running_handler.get()) is not None:
                handler.check_write("call")
            outcome = await self._caller().call(
                self._group, self._session, body, self._key, self._timeout_s, None, self._method
            )
        value: R = self._method.value_of(outcome)
        return value

    async def _result(self, seq: int) -> R:
        self._use()
        outcome = await self._caller().outcome(self._group, self._session, seq, self._timeout_s, self._method.name)
        try:
            value: R = self._method.value_of(outcome)
        except CallFailed as error:
            if (later := await self._caller().resumed_as(self._group, self._session, seq)) is not None:
                error.resumed_as = later
                error.add_note(resumed_text(later))
            raise
        return value

    async def _start(self, body: bytes) -> CallHandle[R]:
        return CallHandle(self, (await self._store(body)).seq)

    async def _schedule(self, body: bytes, schedule: Schedule) -> Ack:
        may_replace = schedule.repeats and not schedule.name
        may_repeat = schedule.name and not schedule.repeats and UNSET < schedule.at_us < wall_us()
        if may_replace or may_repeat:
            await self._caller().stored.check_schedule(self._group, self._session, body, self._method)
        return await self._store(body)

    async def _store(self, body: bytes) -> Ack:
        check_write("call")
        return await self._caller().store(self._group, self._session, body, self._key, self._timeout_s, None, self._method)


class CallHandle[R]:
    """A call that is stored. Another process gets its handle with ``actor.method.handle(seq)``, and then its `result`.

    If the call was resumed, `done`, `progress`, `signal` and `cancel` reach its continuation.
    """

    def __init__(self, method: ActorMethod[..., R], seq: int) -> None:
        self._method = method
        self.seq = seq
        """The seq of the call's message in the actor's session."""

    async def result(self, timeout_s: float | None = _UNCHANGED) -> R:
        """Wait for the call's result, which is kept for at least 24 hours. Raises `CallFailed`, `CallTimeout` or `NoResult`.

        By default, the timeout with which the call was started applies.
        """
        return await self._method.options(timeout_s=timeout_s)._result(self.seq)

    async def done(self) -> bool:
        """Return whether the call has ended or is cancelled, without waiting for it. A token with rights waits for up to 1 s.

        Raises `UsageError` if there is no such call, and `Unavailable`.
        """
        method = self._method
        return await method._caller().stored.is_done(method._group, method._session, self.seq)

    async def progress(self) -> CallProgress:
        """Return the call's status, what it waits for, and its last event. No worker is needed, and nothing is stored.

        The time of this read does not depend on the call's history. A running call's waits may be a second out of date. A
        token with rights sees neither named limits nor continuations.

        Raises `UsageError` if there is no such call, `Forbidden` for another's call if the token may not read the actor, and
        `Unavailable`.
        """
        method = self._method
        return await method._caller().stored.progress(method._group, method._session, self.seq)

    def events(self, *, after: int | None = None) -> CallEvents:
        """Iterate over what the call emits (`Context.emit`), from its first `CallEvent` or after the position `after`.

        The iteration ends when the call has ended in any way, so use `result` for the outcome. It has no timeout, and waits
        while the system is unreachable. If work is repeated, an event *discards* earlier ones. A reader that applies those
        (`CallEvent.apply`) ends with each value exactly once. A call whose events have expired or were forgotten has none.

        Raises `InvalidRange`. The iteration raises `UsageError` if there is no such call, and `Forbidden` for another's
        call if the token may not read the actor.
        """
        method, after = self._method, check_count("after", 0 if after is None else after, 0, SEQ_MAX)
        return CallEvents(method._caller().stored.events(method._group, method._session, self.seq, after))

    async def cancel(self, *, running: bool = False) -> bool:
        """Cancel the call unless it has begun, and return whether it is cancelled. No worker is needed.

        A cancelled call never takes effect. Its callers at once get a `CallFailed` that is a `TerminalError`, and whose
        `type_name` is "CallCancelled". Raises `Forbidden` for a token with rights, and `UsageError` if there is no such call.
        After `Unavailable`, repeat this call.

        With `running`, a call that has begun is stopped: its method gets `asyncio.CancelledError` once, and may compensate.
        This waits up to 10 s for a worker to deliver the stop. If the result is True, the stop takes effect. It is False if the
        call has ended otherwise, or is still running after an earlier stop.

        Either form closes a call that has failed, so that nothing continues it automatically. If that call has begun, only a
        stop returns True, and lets it compensate.
        """
        check_write("cancel")
        method = self._method
        return await method._caller().stored.cancel(method._group, method._session, self.seq, running)

    async def signal(self, name: str, value: Any = True, *, key: str | None = None) -> bool:
        """Store a value for the call's `Context.receive`, and return True. No worker is needed.

        Return False, and store nothing, if the call has ended or is cancelled, if it already has a signal with this name, or
        if its wait for that name has timed out. Only a `signal_queue` takes several signals with one name. Those with the same
        `key` count once, so pass one if you may repeat a queue's signal, as after `Unavailable`.

        Raises `InvalidArguments` if the call is suspended for this signal, and refuses the value's type within 2 s. Raises
        `MessageTooLarge` above 64 KiB, `Overloaded` if too many signals wait, and otherwise the errors of `cancel`.
        """
        check_write("signal")
        method = self._method
        signal = signal_for(method._method, name, value, key)
        return bool(await method._caller().stored.signal(method._group, method._session, self.seq, signal))

    async def resume(self, *, anyway: bool = False, afresh: bool = False) -> CallHandle[R]:
        """Continue this call, which has ended with an error or was skipped, and return the handle of the new call.

        The new call takes its turn on the actor's present state, with this call's arguments, finished steps and `Context.key`.
        This seq keeps its error. Resuming it again returns the same new call, so repeat this after `Unavailable`.

        Raises `NoResult` if the call has not failed, or if its failure has expired. Raises `Forbidden` for a token
        with rights. Raises `UsageError` for both choices at once, and for a choice while the call is parked, which
        `App.resume` takes instead.

        Args:
            anyway: Let the call go on, although its recorded past may no longer hold.
            afresh: Run the call from its first line under a new `Context.key`, which repeats its finished steps.
        """
        check_write("resume")
        method, choice = self._method, choice_of(anyway=anyway, afresh=afresh)
        return CallHandle(method, await method._caller().stored.resume(method._group, method._session, self.seq, choice))

    def __repr__(self) -> str:
        return f"<call {self.seq} to actor {self._method._session!r}>"


class SyncActorMethod[**P, R]:
    """An `ActorMethod` whose calls block until they return."""

    def __init__(self, run: RunInClient, method: ActorMethod[P, R]) -> None:
        self._run = run
        self._async = method

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the method and return its result, like `ActorMethod.__call__`."""
        body = self._async._body(call_messages.CALL, args, kwargs)
        return self._run(lambda: self._async._call(body))

    def options(self, *, key: str | None = _UNCHANGED, timeout_s: float | None = _UNCHANGED) -> SyncActorMethod[P, R]:
        """Return this method with other options, like `ActorMethod.options`."""
        return SyncActorMethod(self._run, self._async.options(key=key, timeout_s=timeout_s))

    def start(self, /, *args: P.args, **kwargs: P.kwargs) -> SyncCallHandle[R]:
        """Store the call and return a handle, like `ActorMethod.start`."""
        return SyncCallHandle(self._run, self._run(lambda: self._async.start(*args, **kwargs)))

    def result(self, seq: int) -> R:
        """Short for `handle` with this seq, followed by `SyncCallHandle.result`."""
        return self._run(lambda: self._async.result(seq))

    def handle(self, seq: int = _UNCHANGED) -> SyncCallHandle[R]:
        """Return a handle for the stored call with this seq, or for the oldest unfinished one, like `ActorMethod.handle`."""
        return SyncCallHandle(self._run, self._run(lambda: self._async.handle(seq)))

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> Ack:
        """Store a one-way call, like `ActorMethod.send`."""
        return self._run(lambda: self._async.send(*args, **kwargs))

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
    ) -> Callable[P, Ack]:
        """Return a function that schedules a one-way call, like `ActorMethod.schedule`."""
        scheduled = self._async.schedule(after=after, at=at, every=every, cron=cron, timezone=timezone, name=name, merge=merge)
        return cast(Scheduler[P, Any], scheduled).wrapped(self._run)

    def unschedule(self, name: str | None = None) -> Ack:
        """Cancel schedules of this method, like `ActorMethod.unschedule`."""
        return self._run(lambda: self._async.unschedule(name))

    def schedules(self) -> list[ScheduledCall]:
        """Return this method's schedules, like `ActorMethod.schedules`."""
        return self._run(self._async.schedules)

    def __repr__(self) -> str:
        return repr(self._async)


class SyncCallHandle[R]:
    """A `CallHandle` whose methods block."""

    def __init__(self, run: RunInClient, handle: CallHandle[R]) -> None:
        self._run = run
        self._async = handle
        self.seq = handle.seq
        """The seq of the call's message in the actor's session."""

    def result(self, timeout_s: float | None = _UNCHANGED) -> R:
        """Wait for the result, like `CallHandle.result`."""
        return self._run(lambda: self._async.result(timeout_s))

    def done(self) -> bool:
        """Return whether the call has ended or is cancelled, like `CallHandle.done`."""
        return self._run(self._async.done)

    def progress(self) -> CallProgress:
        """Return the call's status, what it waits for, and its last event, like `CallHandle.progress`."""
        return self._run(self._async.progress)

    def events(self, *, after: int | None = None) -> SyncCallEvents:
        """Iterate over what the call emits until it has ended, like `CallHandle.events`."""

        async def events() -> CallEvents:
            return self._async.events(after=after)

        return SyncCallEvents(self._run, self._run(events))

    def cancel(self, *, running: bool = False) -> bool:
        """Cancel the call unless it has begun, or stop it if it is `running`, like `CallHandle.cancel`."""
        return self._run(lambda: self._async.cancel(running=running))

    def signal(self, name: str, value: Any = True, *, key: str | None = None) -> bool:
        """Store a value for the call's `Context.receive`, like `CallHandle.signal`."""
        return self._run(lambda: self._async.signal(name, value, key=key))

    def resume(self, *, anyway: bool = False, afresh: bool = False) -> SyncCallHandle[R]:
        """Continue this call, which has failed, and return the handle of the new call, like `CallHandle.resume`."""
        return SyncCallHandle(self._run, self._run(partial(self._async.resume, anyway=anyway, afresh=afresh)))

    def __repr__(self) -> str:
        return repr(self._async)
