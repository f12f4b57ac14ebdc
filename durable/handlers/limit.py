"""`Limit`: what `App.limit` returns. It holds only settings, and finds its worker through a context variable."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Callable
from contextvars import ContextVar, Token
from decimal import Decimal
from numbers import Real
from typing import Final, NoReturn, Protocol

from trilogue.actors.protocol.delivery.named_limits import COST_UNITS, LimitSettings
from trilogue.actors.protocol.delivery.permits import CONCURRENCY_MAX
from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.client.calls.call_messages import check_name
from trilogue.client.calls.schedules import Duration, microseconds_in
from trilogue.client.connection.queries import check_count
from trilogue.durable.replay.attempt_timeouts import counted_by_timeouts
from trilogue.durable.replay.step_runs import StepRun, current_run

RATE_MAX: Final = 10**12
PER_S_MIN: Final = 0.001


class LimitHost(Protocol):
    """The worker of the running call."""

    loop: asyncio.AbstractEventLoop

    async def use_limit(self, settings: LimitSettings, cost: int) -> Callable[[], None]:
        """Wait until the use may begin, and return the function that ends it."""

    def warn(self, key: str, text: str) -> None:
        """Report a probable mistake, once for each key."""


limit_host: Final = ContextVar[LimitHost | None]("limit_host", default=None)
_entered: Final = ContextVar[tuple["_LimitUse", ...]]("entered_limits", default=())


class Limit:
    """A limit on the use of an outside service, which all workers share. `App.limit` creates it."""

    def __init__(self, settings: LimitSettings, /) -> None:
        self._settings = settings

    def __call__(self, cost: float = 1) -> _LimitUse:
        """Return one use, for ``async with limit(cost=3):``. A plain step, which runs in a thread, leaves out `async`.

        Entering waits for the use's turn. It raises `UsageError` outside of a worker's async methods, handlers and steps.
        Raises `InvalidRange` if the cost is negative, or above the rate.
        """
        units, rate = _units_in("cost", cost, 0), self._settings.rate
        if 0 < rate < units:
            text = f"cost={cost} can never fit into the rate of {self!r}, which is {rate / COST_UNITS:,.10g}"
            raise InvalidRange(f"{text}: divide the work, or raise both rate and per")
        return _LimitUse(self._settings, units if rate else 0)

    def _refuse(self, *_: object) -> NoReturn:
        raise UsageError(f"call {self!r} to use it: `async with limit():`, or `async with limit(cost=…):`")

    __enter__ = __exit__ = __aenter__ = __aexit__ = _refuse

    def __repr__(self) -> str:
        return f"<limit {self._settings.name}>"


class _LimitUse:
    _outside: Token[tuple[_LimitUse, ...]]

    def __init__(self, settings: LimitSettings, cost: int) -> None:
        self.settings = settings
        self.release: Callable[[], None] | None = None  # Set within the block.
        self._cost = cost
        self._host: LimitHost | None = None

    async def __aenter__(self) -> None:
        host = self._own_host()
        if _running_loop() is host.loop:
            await self._acquire(host)
        else:  # A step's thread runs a loop of its own.
            try:
                await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._acquire_for_thread(host), host.loop))
            except asyncio.CancelledError:
                self._end()
                raise
        self._enter()

    def __enter__(self) -> None:
        host = self._own_host()
        if _running_loop() is host.loop:
            raise UsageError(f"waiting for the limit {self.settings.name} would block the worker: use `async with`, or a step")
        try:
            asyncio.run_coroutine_threadsafe(self._acquire_for_thread(host), host.loop).result()
        except concurrent.futures.CancelledError:  # A loop that retries after any `Exception` must end too.
            raise asyncio.CancelledError from None
        self._enter()

    async def __aexit__(self, *_: object) -> None:
        self.__exit__()

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(ValueError):  # A generator may be closed in another context.
            _entered.reset(self._outside)
        self._end()

    def _own_host(self) -> LimitHost:
        if self._host is not None:
            raise UsageError(f"this use of the limit {self.settings.name} was entered before: call the limit for each use")
        if (host := limit_host.get()) is None:
            text = f"the limit {self.settings.name} works only in a worker's methods, handlers and steps"
            raise UsageError(f"{text}: enter it before you pass the work to a pool or a Ray task, and test it in a TestSystem")
        self._host = host
        return host

    async def _acquire(self, host: LimitHost) -> None:
        warn_if_held("waits for it again", self.settings.name)
        held = contextlib.ExitStack()
        with counted_by_timeouts(waits=1):
            held.callback(await host.use_limit(self.settings, self._cost))
        held.enter_context(counted_by_timeouts(holds=1))
        self.release = held.close

    async def _acquire_for_thread(self, host: LimitHost) -> None:
        """Nothing can cancel a thread, so its wait must end with its step."""
        run, task = current_run.get() or StepRun("", None), asyncio.current_task()
        if run.is_abandoned or task is None:
            raise asyncio.CancelledError
        run.thread_waits += (task,)
        try:
            await self._acquire(host)
        finally:
            run.thread_waits = tuple(other for other in run.thread_waits if other is not task)

    def _enter(self) -> None:
        self._outside = _entered.set((*_entered.get(), self))

    def _end(self) -> None:
        assert self._host is not None
        if _running_loop() is not self._host.loop:
            with contextlib.suppress(RuntimeError):  # The worker has ended.
                self._host.loop.call_soon_threadsafe(self._end)
        elif (release := self.release) is not None:
            self.release = None
            release()


def warn_if_held(action: str, name: str | None = None) -> bool:
    """Return whether the running code holds a limit with a concurrency, or the one with this name, and warn if it does."""
    is_held = False
    for use in _entered.get():
        if use.release and use.settings.concurrency and name in (None, use.settings.name) and (host := limit_host.get()):
            text = f"a call holds the limit {use.settings.name} while it {action}, which can deadlock"
            host.warn(text, f"{text}: put only the request to the service into the block")
            is_held = True
    return is_held


def limit_settings(group: str, name: str, rate: float | None, per: Duration, concurrency: int | None) -> LimitSettings:
    """Check the arguments of `App.limit`."""
    check_name("limit", name)
    if rate is None and concurrency is None:
        raise UsageError(f"the limit {name!r} limits nothing: give rate=, concurrency= or both")
    return LimitSettings(
        f"{group}/{name}",
        0 if rate is None else _units_in("rate", rate, 1 / COST_UNITS),
        -(-microseconds_in("per", per, PER_S_MIN) // 1000),
        0 if concurrency is None else check_count("concurrency", concurrency, 1, CONCURRENCY_MAX),
    )


def _units_in(what: str, value: object, least: float) -> int:
    if isinstance(value, bool) or not isinstance(value, Real | Decimal) or not least <= float(value) <= RATE_MAX:
        raise InvalidRange(f"{what}={value!r:.100}: give a number from {least:g} to {RATE_MAX:,}")
    return round(float(value) * COST_UNITS)


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
