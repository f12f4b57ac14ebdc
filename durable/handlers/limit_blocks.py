"""Enters and leaves the blocks of named limits, in tasks and in threads. The rules of nested blocks:

1. When a block begins, all rates around it hold at that moment (``limit_costs``).
2. If renewals are slow, the innermost block gives back its place in a concurrency. Then it asks again, ahead of its party.
   It is more patient each time, so it begins in the end.
3. A block that waits for an inner one lets its timeouts pause, unless their concurrencies are known to risk a deadlock,
   or both have one and the inner limit has stalled (``limit_deadlocks``).
4. A block whose entry is cancelled costs nothing. ``limit_refunds`` decides about the blocks around it.
"""

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Iterator, Sequence
from contextvars import ContextVar, Token
from typing import Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.durable.handlers.limit_costs import BlockCost, count_from_now
from trilogue.durable.handlers.limit_deadlocks import LimitHistory, held_warning, may_deadlock, watched_wait
from trilogue.durable.handlers.limit_host import (
    GrantedUse,
    LimitHost,
    ReturningCost,
    continues_entry,
    limit_host,
    waiting_thread,
)
from trilogue.durable.handlers.limit_refunds import BlockRefund
from trilogue.durable.replay.attempt_timeouts import AttemptTimeout, TimeoutHold, counted_by_timeouts
from trilogue.durable.replay.step_runs import StepRun, current_run
from trilogue.wire import LimitSettings

RENEWAL_PATIENCE_S: Final = 0.25
PATIENCE_GROWTH: Final = 4

_entered: Final = ContextVar[tuple["LimitBlock", ...]]("entered_limits", default=())


class LimitBlock:
    """One use of a limit, for `async with`, or for `with` in a thread."""

    _outside: Token[tuple[LimitBlock, ...]]
    hold: TimeoutHold

    def __init__(self, settings: LimitSettings, cost: int, history: LimitHistory) -> None:
        self.settings = settings
        self.history = history
        self._cost = BlockCost(settings, cost)
        self._refund = BlockRefund()
        self._host: LimitHost | None = None

    @property
    def granted(self) -> GrantedUse | None:
        """The worker's grant, while the block is open."""
        return self._cost.granted

    async def __aenter__(self) -> None:
        host, loop, task = self._own_host(), asyncio.get_running_loop(), asyncio.current_task()
        self._begin_entry(task)
        try:
            # A step's thread may run a loop of its own.
            await (self._acquire(host) if loop is host.loop else asyncio.wrap_future(self._submit(host)))
        except asyncio.CancelledError as error:
            self._give_back()
            self._refund.entry_cancelled(error)
            raise
        self._enter()
        self._refund.entered_by(task)

    def __enter__(self) -> None:
        host = self._own_host()
        if _running_loop() is host.loop:
            raise UsageError(f"waiting for the limit {self.settings.name} would block the worker: use `async with`, or a step")
        self._begin_entry(None)
        try:
            self._submit(host).result()
        except concurrent.futures.CancelledError:  # A loop that retries after any `Exception` must end too.
            self._give_back()
            raise asyncio.CancelledError from None
        self._enter()

    async def __aexit__(self, *details: object) -> None:
        self.__exit__(*details)

    def __exit__(self, _type: object = None, error: object = None, *_: object) -> None:
        with contextlib.suppress(ValueError):  # A generator may be closed in another context.
            _entered.reset(self._outside)
        self._end(is_unused=self._refund.ended_by(error))

    def _own_host(self) -> LimitHost:
        if self._host is not None:
            raise UsageError(f"this use of the limit {self.settings.name} was entered before: call the limit for each use")
        if (host := limit_host.get()) is None:
            text = f"the limit {self.settings.name} works only in a worker's methods, handlers and steps"
            raise UsageError(f"{text}: enter it before you pass the work to a pool or a Ray task, and test it in a TestSystem")
        self._host = host
        return host

    def _begin_entry(self, task: asyncio.Task[object] | None) -> None:
        if blocks := _entered.get():
            self._refund.enters_within(blocks[-1]._refund, task)

    async def _acquire(self, host: LimitHost) -> None:
        outer = open_blocks()
        units, patience_s = self._cost.units, RENEWAL_PATIENCE_S
        continues_entry.set(self._refund.has_unused_outer)
        while self._cost.granted is None:
            granted = self._cost.granted = await self._await_turn(outer, units, host)
            self.history.grants += 1
            self.hold = TimeoutHold()
            if not outer and granted.is_recent:  # After the grant, the call may have waited for a permit or a commit.
                return
            continues_entry.set(True)
            patience = AttemptTimeout(patience_s, self._give_back) if outer and self.settings.concurrency else None
            try:
                await self._count_from_now([*outer, self], host)
            except BaseException:
                self._give_back()
                raise
            finally:
                if patience is not None:
                    patience.cancel()
            units, patience_s = ReturningCost(units), PATIENCE_GROWTH * patience_s

    async def _await_turn(self, outer: Sequence[LimitBlock], units: int, host: LimitHost) -> GrantedUse:
        waiting = [one for one in outer if not may_deadlock(self, one, host)]
        with watched_wait(self, outer, host), _waiting_within(waiting):
            return await host.use_limit(self.settings, units)

    @staticmethod
    async def _count_from_now(blocks: Sequence[LimitBlock], host: LimitHost) -> None:
        with _waiting_within(blocks):
            await count_from_now((one._cost for one in blocks), host)

    def _submit(self, host: LimitHost) -> concurrent.futures.Future[None]:
        return asyncio.run_coroutine_threadsafe(self._acquire_for_thread(host, threading.get_ident()), host.loop)

    async def _acquire_for_thread(self, host: LimitHost, thread: int) -> None:
        """Nothing can cancel a thread, so its wait must end with its step."""
        run, task = current_run.get() or StepRun("", None), asyncio.current_task()
        if run.is_abandoned or task is None:
            raise asyncio.CancelledError
        waiting_thread.set(thread)
        run.thread_waits += (task,)
        try:
            await self._acquire(host)
        finally:
            run.thread_waits = tuple(other for other in run.thread_waits if other is not task)

    def _enter(self) -> None:
        self._outside = _entered.set((*_entered.get(), self))

    def _give_back(self) -> None:
        self._end(is_unused=True)

    def _end(self, is_unused: bool) -> None:
        assert self._host is not None
        if _running_loop() is not self._host.loop:
            with contextlib.suppress(RuntimeError):  # The worker has ended.
                self._host.loop.call_soon_threadsafe(self._end, is_unused)
        elif self._cost.granted is not None:
            self.hold.lift()
            self._cost.end(is_unused=is_unused)


@contextlib.contextmanager
def _waiting_within(blocks: Sequence[LimitBlock]) -> Iterator[None]:
    """Pause the timeouts, unless a block other than these is running."""
    for one in blocks:
        one.hold.lift()
    try:
        with counted_by_timeouts(waits=1):
            yield
    finally:
        for one in blocks:
            one.hold.restore()


def open_blocks() -> list[LimitBlock]:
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


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
