"""`TestSystem`: a system for one test, with its workers, its clients and a virtual clock."""

import asyncio
import concurrent.futures
import contextlib
import math
import os
import secrets
import sys
import threading
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from datetime import UTC, datetime
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND, use_clock
from trilogue.actors.runtime.green_threads import require_real_threads
from trilogue.actors.runtime.loop_thread import LoopThread
from trilogue.client import Client, SyncClient
from trilogue.client.calls.caller import Caller
from trilogue.client.connection import discovery, queries
from trilogue.cluster.app import App
from trilogue.commits.calls.call_messages import cause_of
from trilogue.commits.calls.continuations import Choice, choice_of
from trilogue.durable.handlers.context import LATER_S_MAX
from trilogue.durable.handlers.group import Group
from trilogue.durable.handlers.resources import name_of, test_replacements
from trilogue.durable.management import operator_commands
from trilogue.testing.crashes import CrashPlan, CrashPoint, Failure, HandlerFailed, Moment, NotSettled, Order
from trilogue.testing.in_process import MemoryBackend
from trilogue.testing.loops import WorkerLoop
from trilogue.testing.workers import VirtualClock, WorkerRunner

if TYPE_CHECKING:
    from trilogue.testing.on_ray import RayBackend

_systems = Counter[str]()  # Those of the running test.


def new_salt() -> int:
    """Return the salt that sets a new system's draws apart from those of others, whose virtual clocks may show the same time.

    Under pytest, each run of a test gets the same series, so that a failure repeats.
    """
    test = os.environ.get("PYTEST_CURRENT_TEST") if "pytest" in sys.modules else None
    if test is None:
        return cause_of(secrets.token_bytes())
    if test not in _systems:
        _systems.clear()
    _systems[test] += 1
    return cause_of(test, _systems[test])


LAST_START: Final = datetime(2200, 1, 1, tzinfo=UTC)
SENDER: Final = "test"
PARTITIONS_MAX: Final = 16
LAST_SETTLE_S: Final = 1.0


class TestSystem:
    """A new, empty system that runs the workers of `apps`: ``with TestSystem(app) as system: …``.

    It runs the product's own store, SessionActors, workers and clients in this process, without Ray, data files or ports. Its
    clock is frozen until `advance` moves it. While it is open, every client without an `address` connects to it.

    Args:
        *apps: The apps to `start`.
        real: Start a real system on Ray, with its data in a temporary directory. The workers still run in this process, on the
            virtual clock. The stores keep the real time, so `advance` does not make idempotency keys expire.
        partitions: The number of partitions, at most 16.
        timeout_s: The real time that each call of `settle` or `advance` may take. None means no limit. It also limits
            the start of a worker, which gets at least 5 s, plus the time that its resources need.
        now: The time at which the clock starts, with a time zone. The default is the real time.
        resources: As in `start`.
        rates: Apply the rates of named limits on the virtual clock, so that a block waits until `advance` has made room for its
            cost. By default, only their concurrencies apply.
        replays: Replay each call that has steps or children before it ends, without running any step again. If that replay
            differs from the journal, the test fails with `HandlerFailed`.
    """

    __test__ = False  # Stops pytest from collecting this class.

    _salt = 0  # A twin has that of its original.
    _limits = DEFAULT_LIMITS  # Likewise. Our own tests have subclasses with smaller bounds.

    def __init__(
        self,
        *apps: App,
        real: bool = False,
        partitions: int = 1,
        timeout_s: float | None = 20,
        now: datetime | None = None,
        resources: Mapping[Callable[[], Any], Any] | None = None,
        rates: bool = False,
        replays: bool = True,
    ) -> None:
        require_real_threads("TestSystem")
        partitions, timeout_s = queries.check_count("partitions", partitions, 1, PARTITIONS_MAX), plain_number(timeout_s)
        if timeout_s is not None and not (isinstance(timeout_s, int | float) and timeout_s > 0):
            raise InvalidRange(f"timeout_s={timeout_s!r}: pass a positive number of seconds, or None")
        if now is not None and (not isinstance(now, datetime) or now.utcoffset() is None or not EPOCH < now < LAST_START):
            raise InvalidRange(f"now={now!r}: pass a datetime with a time zone, between the years 1970 and {LAST_START.year}")
        if not isinstance(rates, bool):
            raise InvalidRange(f"rates={rates!r:.100}: pass True or False; the rates themselves come from app.limit")
        self._real = real
        self._rates = rates
        self._partitions = partitions
        self._timeout_s = timeout_s
        self._clock = VirtualClock(None if now is None else (now - EPOCH) // MICROSECOND)
        self._start = self.now
        self._salt = self._salt or new_salt()
        self._resources: dict[Callable[[], Any], Any] = {}
        self._warned: set[str] = set()
        self._apps: dict[str, App] = {}
        self._groups: dict[str, Group] = {}  # Also those of stopped apps.
        self._client: SyncClient | None = None
        self._async_clients: list[Client] = []
        self._parked_at_start: set[str] = set()  # A worker's start may already have tried these again.
        self._allows_failures = False
        self._is_closed = False
        self._has_raised = False
        self._cleanup = contextlib.ExitStack()
        try:
            self._open()
            self.replays = replays
            self.start(*apps, resources=resources)
        except BaseException:
            self._cleanup.close()
            raise

    def _open(self) -> None:
        loop, cleanup = WorkerLoop(), self._cleanup
        cleanup.callback(lambda: None if loop.is_running() else loop.close())  # Close the loop if its thread never starts.
        self._workers = WorkerRunner(loop, self._clock, self._new_client, self._timeout_s or math.inf, self._limits)
        self._workers.seen.applies_rates = self._rates
        self._workers.seen.replays.on_difference = self._fail_calls
        self._backend: MemoryBackend | RayBackend
        if self._real:
            from trilogue.testing import on_ray  # This imports Ray.

            self._backend, self._workers.seen.virtual_us = on_ray.RayBackend(self._partitions), {}
        else:
            self._backend = MemoryBackend(
                self._partitions, self._clock, self._workers.errors, self._workers.start_s_max, self._salt, self._limits
            )
        cleanup.callback(self._backend.close)
        cleanup.enter_context(discovery.testing_with(self._backend.addresses, self.token))
        test_replacements.append(self._resources)
        cleanup.callback(test_replacements.pop)
        self._thread = LoopThread("trilogue-test-workers", loop, partial(use_clock, self._clock))
        cleanup.callback(self._thread.close)
        cleanup.callback(loop.call_soon_threadsafe, self._workers.end_calls)
        if self._timeout_s is not None:
            self._wait(self._workers.hint_at_blocked_calls(self._time_out_calls))

    def _time_out_calls(self, reasons: dict[str, str], waited_s: float) -> None:
        """Make this system's own clients give up their calls to these sessions. It runs in the workers' thread."""
        if reasons:
            self._tell_callers(lambda caller: caller.time_out_hopeless(reasons, waited_s))

    def _fail_calls(self, difference: Failure) -> None:
        """Raise a replay's difference in the calls for which the test waits. It runs in the workers' thread."""

        def fail(caller: Caller) -> None:
            for wait in caller._waits:
                if wait.wants_outcome and wait.seq and not wait.done():
                    self._has_raised = True
                    wait.set_exception(HandlerFailed(str(difference)))

        if not self._allows_failures:
            self._tell_callers(fail)

    def _tell_callers(self, tell: Callable[[Caller], None]) -> None:
        for client in (*self._async_clients, *([] if self._client is None else [self._client._client])):
            if client._owner.is_open and client._parts is not None:
                with contextlib.suppress(RuntimeError):  # The client's loop has closed.
                    client._parts.caller.loop.call_soon_threadsafe(tell, client._parts.caller)

    # ------------------------------------------------------------------ apps and clients

    def start(self, *apps: App, resources: Mapping[Callable[[], Any], Any] | None = None) -> None:
        """Start a worker for each app, and return once all are running.

        A running worker of an app with the same name is replaced. `resources` maps functions that have `@app.resource` to the
        values that the workers use instead of calling them. These values also apply to later starts. Raises `NotSettled` if
        a start is stuck; see `timeout_s`.
        """
        known = [set_up for app in apps for set_up in _checked(app).group.resources]
        for set_up in resources or ():
            if set_up not in known:
                raise UsageError(
                    f"{name_of(set_up)} is not a resource of these apps: use the function with @app.resource as the key"
                )
        self._resources |= resources or {}
        self._parked_at_start = {one.session for one in self.failures}
        for app in apps:
            if not _checked(app).group.handlers:
                raise UsageError(f"{app.group.name} has no handler: add one with @app.actor or @app.on")
            self._wait(self._workers.start(app.group.snapshot(), dict(self._resources)))
            self._apps[app.group.name] = app
            self._groups[app.group.name] = app.group

    def stop(self, app: App) -> None:
        """Stop the app's worker after its running calls. Its messages and timers wait until `start`."""
        self._wait(self._workers.stop(_checked(app).group.name))
        self._apps.pop(app.group.name, None)

    @property
    def client(self) -> SyncClient:
        """An open `SyncClient` with the sender "test"."""
        self._check_open()
        if self._client is None:
            self._client = self._cleanup.enter_context(
                SyncClient(SENDER, address=self.address, token=self.token, limits=self._limits)
            )
        return self._client

    def async_client(self, sender: str = SENDER) -> Client:
        """Return a new `Client` for ``async with``. `settle_async` and `advance_async` wait for its posted messages."""
        self._check_open()
        self._async_clients = [*(one for one in self._async_clients if not one._owner.is_shut), self._new_client(sender)]
        return self._async_clients[-1]

    def _new_client(self, sender: str | None = None, **options: Any) -> Client:
        return Client(sender, address=self.address, token=self.token, **{"limits": self._limits, **options})

    @property
    def address(self) -> str:
        """The `address` for a client of this system. Unless the system is real, it works only in this process."""
        return ",".join(self._backend.addresses)

    @property
    def token(self) -> str:
        """The system's token."""
        return self._backend.token

    @property
    def is_real(self) -> bool:
        """Whether the system runs on Ray."""
        return self._real

    # ------------------------------------------------------------------ time

    @property
    def now(self) -> datetime:
        """The virtual time, in UTC. It starts at the real time, or at the constructor's `now`."""
        return EPOCH + self._clock.us * MICROSECOND

    def settle(self) -> None:
        """Wait until all stored messages and due timers are handled, including the messages that they cause.

        The clock does not move.

        Raises:
            HandlerFailed: A worker has failed, or a session is parked or waits for a retry. After `allow_failures`, only a
                failed worker raises this.
            NotSettled: Handlers are still working after `timeout_s`.
        """
        __tracebackhide__ = True
        self.advance()

    def advance(
        self, seconds: float = 0, *, minutes: float = 0, hours: float = 0, days: float = 0, to: datetime | None = None
    ) -> None:
        """Move the clock forward, and `settle`. Pass either a duration, or a time with a time zone as `to`.

        Timers, schedules, retries, sleeps and timeouts fire in order, each at its own time, including those due at the end.
        Raises the errors of `settle`. A failed event raises nothing if its retry succeeds before the end.
        """
        __tracebackhide__ = True
        step = self._step(seconds, minutes, hours, days, to)
        if self._client is not None:
            self._client.flush()
        self._wait(self._advance(*step))

    async def settle_async(self) -> None:
        """Like `settle`, without blocking the test's event loop."""
        await self.advance_async()

    async def advance_async(
        self, seconds: float = 0, *, minutes: float = 0, hours: float = 0, days: float = 0, to: datetime | None = None
    ) -> None:
        """Like `advance`, without blocking the test's event loop."""
        self._step(seconds, minutes, hours, days, to)
        for client in self._async_clients:
            if client._owner.is_open and client._owner.thread == threading.get_ident():
                await client.flush()
        await asyncio.to_thread(self.advance, seconds, minutes=minutes, hours=hours, days=days, to=to)

    def _step(self, seconds: float, minutes: float, hours: float, days: float, to: datetime | None) -> tuple[int, int]:
        """Validate the arguments of `advance`, and return (duration, time) in µs."""
        self._check_open()
        seconds, minutes, hours, days = map(plain_number, (seconds, minutes, hours, days))
        if not all(isinstance(part, int | float) for part in (seconds, minutes, hours, days)):
            raise InvalidRange("pass the duration as numbers, such as advance(days=30), or a time as advance(to=…)")
        total_s = seconds + 60 * (minutes + 60 * (hours + 24 * days))
        if to is not None:
            if total_s or not isinstance(to, datetime) or to.utcoffset() is None:
                raise InvalidRange(f"to={to!r}: pass a datetime with a time zone, and no duration")
            total_s = (to - self.now).total_seconds()
        if not 0 <= total_s <= LATER_S_MAX:
            raise InvalidRange(f"the clock cannot move by {total_s} s: it moves forward, by at most 100 years")
        return (math.ceil(1e6 * total_s), 0) if to is None else (0, (to - EPOCH) // MICROSECOND)

    async def _advance(self, by_us: int, to_us: int, timeout_s: float | None = None) -> None:
        await self._workers.advance(by_us, to_us, timeout_s)
        if not self._allows_failures and (failures := await self._workers.failures()):
            advice = "If the test expects this, call allow_failures() first."
            raise HandlerFailed("\n\n".join([*map(str, failures[:10]), advice]))

    # ------------------------------------------------------------------ failures and crashes

    @property
    def replays(self) -> bool:
        """The constructor's `replays`. A test that gets its system from the fixture can set it to False."""
        return self._workers.seen.replays.is_on

    @replays.setter
    def replays(self, replays: bool) -> None:
        if not isinstance(replays, bool):
            raise InvalidRange(f"replays={replays!r:.100}: pass True or False")
        self._workers.seen.replays.is_on = replays

    def allow_failures(self) -> None:
        """Keep `settle`, `advance`, `close` and waiting calls from raising `HandlerFailed` for any of the `failures`."""
        self._allows_failures = True

    @property
    def failures(self) -> list[Failure]:
        """The sessions that are parked, wait for a retry or have had a differing replay, in order. Call `settle` first."""
        return self._wait(self._workers.failures())

    def retry(self, session: str, *, anyway: bool = False, afresh: bool = False) -> None:
        """Try again now what holds up a session, as `trilogue handlers retry` does. Call `settle` before and after it.

        That is a parked call or event, one that waits for its retry or a step's, or a suspended call, which is replayed. For a
        call that has ended with an error, use `App.resume`. Raises `UsageError` if no app of this system handles the session,
        or if it has nothing to retry.

        Args:
            session: The session's name, such as "Order/17".
            anyway: Let a call go on that was parked because its recorded past no longer holds.
            afresh: Drop the parked call's journal, and run it from its first line under a new `Context.key`.
        """
        __tracebackhide__ = True
        may_be_done, self._parked_at_start = session in self._parked_at_start, self._parked_at_start - {session}
        if not self._operate(session, "retry", choice_of(anyway=anyway, afresh=afresh)) and not may_be_done:
            advice = "`failures` lists the parked sessions after `settle`, and `app.resume` resumes a call that has failed"
            raise UsageError(f"session {session!r} has nothing to retry: {advice}")

    def skip(self, session: str) -> None:
        """Skip the call or event that holds up a session, as `trilogue handlers skip` does. Call `settle` before and after it.

        It must be parked, wait for its retry, be suspended, or have run for a second on the virtual clock. Raises `UsageError`
        if no app of this system handles the session, or if it has nothing to skip.
        """
        __tracebackhide__ = True
        if not self._operate(session, "skip"):
            advice = "call `settle` first, or `advance` by a second if its call is still running"
            raise UsageError(f"session {session!r} has nothing to skip: {advice}")

    def _operate(self, session: str, what: operator_commands.Order, choice: Choice | None = None) -> bool:
        """Give the order to each app that handles the session, and return whether it has changed anything."""
        session = check_session(session)
        names = [name for name, group in self._groups.items() if group.handler_of(session) is not None]
        if not names:
            raise UsageError(f'no app of this system handles session {session!r}: pass a name such as "Order/17"')

        async def operate() -> bool:  # In the workers' loop, which has the virtual clock.
            differences = [self._workers.seen.replays.differences.pop((name, session), None) for name in names]
            async with self._new_client() as client:
                changes = [await operator_commands.order(client, name, session, what, choice=choice) for name in names]
            return any([*differences, *changes])

        return self._wait(operate())

    def crash(self, at: Moment | None = None, *, session: str = "*", name: str = "*", nth: int = 1) -> None:
        """Crash a worker once, when it next reaches the point `at`. Without `at`, crash all workers now. New workers take over.

        Args:
            at: "before_commit", "after_commit", "before_step", "after_step", "before_send" or "after_send". At "after_step",
                the step's work is done, but its result is not yet stored.
            session: A shell-style pattern for the session that is being handled.
            name: A shell-style pattern for the `name` of the `CrashPoint`.
            nth: Crash at the nth matching point, counted from now.
        """
        if at is not None:
            self._wait(self._order(Order(at, session, name, nth)))
        elif (session, name, nth) != ("*", "*", 1):
            raise UsageError('session=, name= and nth= select a point: also pass its moment, such as crash("before_commit")')
        else:
            self._wait(self._workers.crash())

    async def _order(self, order: Order) -> None:
        self._plan.orders.append(order)

    @property
    def crashes(self) -> list[CrashPoint]:
        """The points at which workers have crashed, in order."""
        return [*self._plan.crashes]

    @property
    def _plan(self) -> CrashPlan:
        return self._workers.seen.plan

    def _twin(self, apps: list[App], order: int) -> TestSystem:
        """Return a new, empty system with the same settings. Unless `order` is 0, it seeds the order of concurrent work."""
        twin = TestSystem.__new__(TestSystem)
        twin._salt, twin._limits = self._salt, self._limits
        TestSystem.__init__(
            twin, real=self._real, partitions=self._partitions, timeout_s=self._timeout_s, now=self._start, rates=self._rates
        )
        twin.replays = False  # The first run has had its replays, and this one has its crash.
        twin._allows_failures = self._allows_failures
        twin._resources |= self._resources
        twin._warned = self._warned
        with contextlib.ExitStack() as on_error:
            on_error.enter_context(twin)
            twin.start(*apps)
            if order:
                twin._wait(twin._workers.vary_order(order))
            on_error.pop_all()
        return twin

    # ------------------------------------------------------------------ closing

    def close(self) -> None:
        """Stop the system and discard its data. Idempotent.

        First, the handlers get one second to settle. This raises `HandlerFailed` as `settle` does, and `AssertionError` if a
        requested crash has not happened. These checks are skipped if a method of this system has already raised.
        """
        try:
            if not self._is_closed and not self._has_raised:
                with contextlib.suppress(NotSettled):
                    self._wait(self._advance(0, 0, LAST_SETTLE_S))
                if orders := self._plan.orders:
                    raise AssertionError(f"no worker has reached the requested crash point: {orders[0]}")
        finally:
            self._is_closed = True
            self._cleanup.close()

    def __enter__(self) -> TestSystem:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._has_raised |= error is not None
        self.close()

    def _check_open(self) -> None:
        if self._is_closed:
            raise UsageError("this TestSystem was closed: make a new one")

    def _wait[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` in the workers' loop. Raises `NotSettled` if a handler blocks that loop."""
        __tracebackhide__ = True  # Pytest then shows the test's line and the handler's traceback, instead of this code.
        try:
            self._check_open()
            if threading.get_ident() == self._thread.ident:
                raise UsageError("this call would deadlock: call the TestSystem from the test, not from a handler")
        except UsageError:
            work.close()
            raise
        future = self._thread.submit(work)
        blocked_s = self._limits.test_blocked_ms / 1000
        try:
            while not concurrent.futures.wait([future], blocked_s).done:
                self._check_responds()
                self._thread.loop.call_soon_threadsafe(self._workers.note_wait, blocked_s)
            result = future.result()
        except (HandlerFailed, NotSettled) as error:
            self._has_raised = True
            raise error.with_traceback(None) from None
        finally:
            future.cancel()
        self._warn()
        return result

    def _warn(self) -> None:
        """Repeat the workers' new warnings as Python warnings, in the test's own thread."""
        for key, text in [*self._workers.seen.warnings.items()]:
            if key not in self._warned:
                self._warned.add(key)
                warnings.warn(text, RuntimeWarning, stacklevel=4)

    def _check_responds(self) -> None:
        if not self._thread.responds_within(self._timeout_s):
            # Python has no other call that returns another thread's stack.
            stack = "".join(traceback.format_stack(sys._current_frames()[self._thread.ident], limit=8))
            raise NotSettled(f"a handler has blocked its worker for {self._timeout_s:g} s, at\n{stack}")


def _checked(app: object) -> App:
    if not isinstance(app, App):
        raise UsageError(f"{app!r} is not an App: pass the object whose @app.actor or @app.on registers the handlers")
    return app
