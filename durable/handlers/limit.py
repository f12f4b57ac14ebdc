"""`Limit`: what `App.limit` returns. It holds only settings, and finds its worker through a context variable.

The rules of nested blocks:

1. When a block begins, the costs of the blocks around it count from that moment too. A cost that has expired is *renewed*: it
   is taken again. Of several blocks of one limit, this applies to the innermost.
2. While a block waits for its own turn, the costs around it expire as usual. They are not refunded, and their blocks keep their
   places in a concurrency, because those blocks may already have made a request.
3. Renewals follow one global order, and only the costs earlier in that order are pinned meanwhile, so they cannot deadlock.
   Longer periods come first, so that no wait for a long period ties up a short one.
4. A block that waits for an inner one lets its timeouts pause, unless their concurrencies are known to risk a deadlock,
   or both have one and the inner limit has stalled.
5. If renewals are slow, the innermost block gives back its place in a concurrency. Then it asks again, ahead of its party.
   It is more patient each time, so it begins in the end.
6. A block is *unused* while nothing but the entry of inner blocks has followed it: its task has not yielded, or its thread
   has run no other line. If a cancellation of that entry ends the block, its cost is refunded.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import sys
import threading
from collections.abc import Iterator, Sequence
from contextvars import ContextVar, Token
from dataclasses import dataclass, field
from decimal import Decimal
from numbers import Real
from types import CodeType
from typing import Final, NamedTuple, NoReturn, Protocol

from trilogue.actors.protocol.delivery.named_limits import COST_UNITS, LimitSettings
from trilogue.actors.protocol.delivery.permits import CONCURRENCY_MAX
from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.client.calls.call_messages import check_name
from trilogue.client.calls.schedules import Duration, microseconds_in
from trilogue.client.connection.queries import check_count
from trilogue.durable.replay.attempt_timeouts import AttemptTimeout, TimeoutHold, counted_by_timeouts
from trilogue.durable.replay.step_runs import StepRun, current_run

RATE_MAX: Final = 10**12
PER_S_MIN: Final = 0.001
SLEEPS: Final = "sleeps or waits for a signal"
HELD_WAIT_WARNING_S: Final = 30
STALLED_S: Final = 30
RENEWAL_PATIENCE_S: Final = 0.25
PATIENCE_GROWTH: Final = 4


class RenewedCost(int):
    """The cost of an open block, which already has its place in the concurrency."""


class ReturningCost(int):
    """The cost of a block that has given back its turn (rule 5)."""


class GrantedUse(Protocol):
    """A use that has begun."""

    @property
    def is_recent(self) -> bool:
        """Whether the use began only a few turns of the event loop ago."""

    def __call__(self) -> None:
        """End the use."""

    def refund(self) -> None:
        """End a use that has made no request, and take back its cost."""

    def pin(self) -> bool:
        """Keep the cost counting until `unpin`, or return False if it has expired."""

    def unpin(self) -> None:
        """Let the cost count as if the use began now."""


class LimitHost(Protocol):
    """The worker of the running call."""

    loop: asyncio.AbstractEventLoop

    async def use_limit(self, settings: LimitSettings, cost: int) -> GrantedUse:
        """Wait until the use may begin."""

    def warn(self, key: str, text: str) -> None:
        """Report a probable mistake, once for each key."""


limit_host: Final = ContextVar[LimitHost | None]("limit_host", default=None)
waiting_thread: Final = ContextVar[int | None]("waiting_thread", default=None)
"""The thread on whose behalf the running task waits for a limit."""
continues_entry: Final = ContextVar("continues_entry", default=False)
"""Whether the running task's last grant has not been used, because the same request needs a further one."""
_entered: Final = ContextVar[tuple["_LimitUse", ...]]("entered_limits", default=())


@dataclass(slots=True)
class _LimitHistory:
    """What this process has seen of a limit."""

    inner_names: set[str] = field(default_factory=set)  # The limits with a concurrency that were entered within it.
    grants: int = 0


class _WithItem(NamedTuple):
    """Where a thread enters a block."""

    code: CodeType
    line: int
    instruction: int

    def follows(self, outer: _WithItem) -> bool:
        return self.code is outer.code and self.instruction > outer.instruction and 0 <= self.line - outer.line <= 1


class Limit:
    """A limit on the use of an outside service, which all workers share. `App.limit` creates it."""

    def __init__(self, settings: LimitSettings, /) -> None:
        self._settings = settings
        self._history = _LimitHistory()

    def __call__(self, cost: float = 1) -> _LimitUse:
        """Return one use, for ``async with limit(cost=3):``. A plain step, which runs in a thread, leaves out `async`.

        Entering waits for the use's turn. It raises `UsageError` outside of a worker's async methods, handlers and steps.
        Blocks may be nested: all their rates hold at the moment when the innermost begins.
        Raises `InvalidRange` if the cost is negative, or above the rate.
        """
        units, rate = _units_in("cost", cost, 0), self._settings.rate
        if 0 < rate < units:
            text = f"cost={cost} can never fit into the rate of {self!r}, which is {rate / COST_UNITS:,.10g}"
            raise InvalidRange(f"{text}: divide the work, or raise both rate and per")
        return _LimitUse(self._settings, units if rate else 0, self._history)

    def _refuse(self, *_: object) -> NoReturn:
        raise UsageError(f"call {self!r} to use it: `async with limit():`, or `async with limit(cost=…):`")

    __enter__ = __exit__ = __aenter__ = __aexit__ = _refuse

    def __repr__(self) -> str:
        return f"<limit {self._settings.name}>"


class _LimitUse:
    _outside: Token[tuple[_LimitUse, ...]]
    hold: TimeoutHold

    def __init__(self, settings: LimitSettings, cost: int, history: _LimitHistory) -> None:
        self.settings = settings
        self.granted: GrantedUse | None = None  # Set within the block.
        self._renewal: GrantedUse | None = None
        self._renewing: asyncio.Lock | None = None
        self._history = history
        self._cost = cost
        self._host: LimitHost | None = None
        self._just_entered: asyncio.Task[object] | _WithItem | None = None
        self._unused_outer: _LimitUse | None = None
        self._refunding_error: BaseException | None = None

    async def __aenter__(self) -> None:
        host, loop, task = self._own_host(), asyncio.get_running_loop(), asyncio.current_task()
        self._find_unused_outer(task)
        try:
            # A step's thread may run a loop of its own.
            await (self._acquire(host) if loop is host.loop else asyncio.wrap_future(self._submit(host)))
        except asyncio.CancelledError as error:
            self._give_up(error)
            raise
        self._enter(task)
        loop.call_soon(self._note_used)

    def __enter__(self) -> None:
        host, caller = self._own_host(), sys._getframe(1)
        if _running_loop() is host.loop:
            raise UsageError(f"waiting for the limit {self.settings.name} would block the worker: use `async with`, or a step")
        item = _WithItem(caller.f_code, caller.f_lineno, caller.f_lasti)
        self._find_unused_outer(item)
        try:
            self._submit(host).result()
        except concurrent.futures.CancelledError:  # A loop that retries after any `Exception` must end too.
            raise self._give_up(asyncio.CancelledError()) from None
        self._enter(item)

    async def __aexit__(self, *details: object) -> None:
        self.__exit__(*details)

    def __exit__(self, _type: object = None, error: object = None, *_: object) -> None:
        with contextlib.suppress(ValueError):  # A generator may be closed in another context.
            _entered.reset(self._outside)
        self._end(is_unused=error is not None and error is self._refunding_error)
        self._refunding_error = self._just_entered = None

    def _find_unused_outer(self, here: asyncio.Task[object] | _WithItem | None) -> None:
        if (blocks := _entered.get()) and (entry := blocks[-1]._just_entered) is not None:
            if here is entry or (isinstance(here, _WithItem) and isinstance(entry, _WithItem) and here.follows(entry)):
                self._unused_outer = blocks[-1]
            blocks[-1]._note_used()

    def _note_used(self) -> None:
        self._just_entered = None

    def _give_up(self, error: BaseException) -> BaseException:
        """Apply rule 6, and return the error. A block that catches it may still make a request."""
        self._refund()
        outer = self._unused_outer
        while outer is not None:
            outer._refunding_error = error
            outer = outer._unused_outer
        return error

    def _own_host(self) -> LimitHost:
        if self._host is not None:
            raise UsageError(f"this use of the limit {self.settings.name} was entered before: call the limit for each use")
        if (host := limit_host.get()) is None:
            text = f"the limit {self.settings.name} works only in a worker's methods, handlers and steps"
            raise UsageError(f"{text}: enter it before you pass the work to a pool or a Ray task, and test it in a TestSystem")
        self._host = host
        return host

    async def _acquire(self, host: LimitHost) -> None:
        outer = [one for one in _entered.get() if one.granted]
        cost, patience_s = self._cost, RENEWAL_PATIENCE_S
        continues_entry.set(self._unused_outer is not None)
        while self.granted is None:
            self.granted = await self._await_turn(outer, cost, host)
            self._history.grants += 1
            self.hold = TimeoutHold()
            if not outer and self.granted.is_recent:  # After the grant, the call may have waited for a permit or a commit.
                return
            continues_entry.set(True)
            patience = AttemptTimeout(patience_s, self._refund) if outer and self.settings.concurrency else None
            try:
                await self._count_from_now([*outer, self], host)
            except BaseException:
                self._refund()
                raise
            finally:
                if patience is not None:
                    patience.cancel()
            cost, patience_s = ReturningCost(cost), PATIENCE_GROWTH * patience_s

    async def _await_turn(self, outer: Sequence[_LimitUse], cost: int, host: LimitHost) -> GrantedUse:
        waiting = [one for one in outer if not self._may_deadlock_within(one, host)]
        warning = self._warn_later(outer, host)
        watch = _StallWatch(self.settings, self._history) if warning is not None and self.settings.concurrency else None
        try:
            with _waiting_within(waiting):
                return await host.use_limit(self.settings, cost)
        finally:
            if warning is not None:
                warning.cancel()
            if watch is not None:
                watch.cancel()

    def _may_deadlock_within(self, outer: _LimitUse, host: LimitHost) -> bool:
        if not (self.settings.concurrency and outer.settings.concurrency):
            return False
        name, outer_name = self.settings.name, outer.settings.name
        outer._history.inner_names.add(name)
        if name == outer_name:
            text = f"a call holds the limit {name} while it waits for it again, which can deadlock: enter it only once"
        elif outer_name in self._history.inner_names:
            names = " and ".join(sorted((name, outer_name)))
            text = f"calls nest the limits {names} in both orders, which can deadlock: use one order everywhere"
        else:
            return False
        host.warn(text, text)
        return True

    def _warn_later(self, outer: Sequence[_LimitUse], host: LimitHost) -> asyncio.TimerHandle | None:
        for one in outer:
            if one.settings.concurrency:
                key = f"a call holds the limit {one.settings.name} during a long wait"
                text = f"{key} for {self.settings.name}: if other work needs its concurrency, make it the innermost block"
                return host.loop.call_later(HELD_WAIT_WARNING_S, host.warn, key, text)
        return None

    @staticmethod
    async def _count_from_now(blocks: Sequence[_LimitUse], host: LimitHost) -> None:
        """Apply rules 1 and 3."""
        innermost = {one.settings.name: one for one in blocks if one._cost}
        with _waiting_within(blocks), contextlib.ExitStack() as pins:
            for one in sorted(innermost.values(), key=lambda one: (-one.settings.per_ms, one.settings.name)):
                if (pinned := await one._pin(host)) is not None:
                    pins.callback(pinned.unpin)

    async def _pin(self, host: LimitHost) -> GrantedUse | None:
        """Pin the cost, after a renewal if it has expired. Return the use that carries it, or None if the block has ended."""
        self._renewing = self._renewing or asyncio.Lock()  # Concurrent inner blocks share one renewal.
        async with self._renewing:
            while self.granted is not None:
                if (use := self._renewal or self.granted).pin():
                    return use
                self._replace_renewal(await host.use_limit(self.settings, RenewedCost(self._cost)))
            self._replace_renewal(None, is_unused=True)
            return None

    def _replace_renewal(self, renewal: GrantedUse | None, *, is_unused: bool = False) -> None:
        if self._renewal is not None:
            _end_use(self._renewal, is_unused)
        self._renewal = renewal

    def _submit(self, host: LimitHost) -> concurrent.futures.Future[None]:
        return asyncio.run_coroutine_threadsafe(self._acquire_for_thread(host, threading.get_ident()), host.loop)

    async def _acquire_for_thread(self, host: LimitHost, thread: int) -> None:
        """Nothing can cancel a thread, so its wait must end with its step."""
        run, task = current_run.get() or StepRun("", None), asyncio.current_task()
        if run.is_abandoned or task is None:
            raise asyncio.CancelledError
        waiting_thread.set(thread)
        run.thread_waits += (task,)
        run.thread = thread
        try:
            await self._acquire(host)
        finally:
            run.thread_waits = tuple(other for other in run.thread_waits if other is not task)

    def _enter(self, here: asyncio.Task[object] | _WithItem | None) -> None:
        self._just_entered = here
        self._outside = _entered.set((*_entered.get(), self))

    def _refund(self) -> None:
        self._end(is_unused=True)

    def _end(self, is_unused: bool) -> None:
        assert self._host is not None
        if _running_loop() is not self._host.loop:
            with contextlib.suppress(RuntimeError):  # The worker has ended.
                self._host.loop.call_soon_threadsafe(self._end, is_unused)
        elif (granted := self.granted) is not None:
            self.granted = None
            self.hold.lift()
            _end_use(granted, is_unused)
            self._replace_renewal(None, is_unused=is_unused)


def _end_use(use: GrantedUse, is_unused: bool) -> None:
    if is_unused:
        use.refund()
    else:
        use()


class _StallWatch:
    """Lets the timeouts of a wait run while its limit grants nothing here. The rest of a deadlock may be on another worker."""

    def __init__(self, settings: LimitSettings, history: _LimitHistory) -> None:
        self._history = history
        self._interval_s = STALLED_S + (settings.per_ms / 1000 if settings.rate else 0)
        self._hold: TimeoutHold | None = None
        self._look_later()

    def _look_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._interval_s, self._look, self._history.grants)

    def _look(self, grants: int) -> None:
        self.cancel()
        self._hold = TimeoutHold() if grants == self._history.grants else None
        self._look_later()

    def cancel(self) -> None:
        self._timer.cancel()
        if self._hold is not None:
            self._hold.lift()


@contextlib.contextmanager
def _waiting_within(blocks: Sequence[_LimitUse]) -> Iterator[None]:
    """Pause the timeouts, unless a block other than these is running."""
    for one in blocks:
        one.hold.lift()
    try:
        with counted_by_timeouts(waits=1):
            yield
    finally:
        for one in blocks:
            one.hold.restore()


def open_blocks() -> list[_LimitUse]:
    """Return the blocks of limits within which the running code is."""
    return [one for one in _entered.get() if one.granted]


def warn_if_held(action: str) -> bool:
    """Return whether the running code holds a limit with a concurrency, and warn if it does."""
    is_held = False
    for use in _entered.get():
        if use.granted and use.settings.concurrency and (host := limit_host.get()):
            host.warn(*held_warning(use.settings.name, action))
            is_held = True
    return is_held


def held_warning(name: str, action: str) -> tuple[str, str]:
    """Return the key and the text of the warning about a limit that is held during a wait."""
    key = f"a call holds the limit {name} while it {action}, which can deadlock"
    return key, f"{key}, and a restart or a deploy frees the limit: put only the request into the block"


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
