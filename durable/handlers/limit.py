"""Named limits: what `App.limit` returns, and its blocks, in tasks and in threads. A `Limit` holds only settings.

Blocks may be nested. In `async with tokens(900), requests:`, the wait for `requests` may outlast the period of `tokens`. The
request would then count against a later period than its cost, so that cost is taken again.

**Costs** keep counting while inner blocks wait.

- When a block begins, the costs of the blocks around it count from that moment too. A cost that has expired is *renewed*: it is
  taken again. Of several blocks of one limit, this applies to the innermost.
- While a block waits for its own turn, the costs around it expire as usual. They are not refunded, and their blocks keep their
  places in a concurrency, because those blocks may already have made a request.
- Renewals follow one global order, and only the costs earlier in that order are pinned meanwhile, so they cannot deadlock.
  Longer periods come first, so that no wait for a long period ties up a short one. If renewals are slow, the innermost block
  gives back its place in a concurrency, and asks again, ahead of its party. It is more patient each time, so it begins in the
  end.

**Refunds:** a block whose entry is cancelled costs nothing, and the blocks around it may get their costs back.

- A block is *unused* from its `async with` until its task yields to the event loop, other than to enter an inner block.
- A block that a plain `with` has entered is never unused, because a thread makes its requests without yielding.
- If the cancellation of an inner block's entry ends an unused block, its cost is refunded. A block that catches the
  cancellation may still make a request, so its cost stays spent.

**Timeouts** pause while a block waits for an inner one, unless their concurrencies are known to risk a deadlock, or both have
one and the inner limit has stalled. The worker then warns.

- Two concurrencies are known to risk a deadlock if they are the same, or if this process has nested them in both orders.
- A limit has *stalled* if it has granted this process nothing for `STALLED_S` and one period.
"""

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar, Token
from dataclasses import dataclass, field
from decimal import Decimal
from numbers import Real
from typing import Final, NoReturn, Protocol

from trilogue.actors.protocol.delivery.named_limits import COST_UNITS
from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.client.connection.queries import check_count
from trilogue.commits.calls.call_messages import check_name
from trilogue.commits.calls.schedules import Duration, microseconds_in
from trilogue.durable.replay.attempt_timeouts import AttemptTimeout, TimeoutHold, counted_by_timeouts
from trilogue.durable.replay.step_runs import StepRun, current_run
from trilogue.wire import CONCURRENCY_MAX, LimitSettings

SLEEPS: Final = "sleeps or waits for a signal"
HELD_WAIT_WARNING_S: Final = 30
STALLED_S: Final = 30
RENEWAL_PATIENCE_S: Final = 0.25
PATIENCE_GROWTH: Final = 4

_entered: Final = ContextVar[tuple["LimitBlock", ...]]("entered_limits", default=())
RATE_MAX: Final = 10**12
PER_S_MIN: Final = 0.001


class RenewedCost(int):
    """The cost of an open block, which already has its place in the concurrency."""


class ReturningCost(int):
    """The cost of a block that has given back its turn, because the renewals around it were slow."""


class GrantedUse(Protocol):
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


class BlockCost:
    """The grant of one block, and its latest renewal. Only the worker's event loop may change it."""

    def __init__(self, settings: LimitSettings, units: int) -> None:
        self.settings = settings
        self.units = units
        self.granted: GrantedUse | None = None  # Set within the block.
        self._renewal: GrantedUse | None = None
        self._renewing: asyncio.Lock | None = None

    async def pin(self, host: LimitHost) -> GrantedUse | None:
        """Pin the cost, after a renewal if it has expired. Return the use that carries it, or None if the block has ended."""
        self._renewing = self._renewing or asyncio.Lock()  # Concurrent inner blocks share one renewal.
        async with self._renewing:
            while self.granted is not None:
                if (use := self._renewal or self.granted).pin():
                    return use
                self._replace_renewal(await host.use_limit(self.settings, RenewedCost(self.units)))
            self._replace_renewal(None, is_unused=True)
            return None

    def end(self, *, is_unused: bool) -> None:
        """End the grant and its renewal. Those of an unused block are refunded."""
        granted, self.granted = self.granted, None
        _end_use(granted, is_unused)
        self._replace_renewal(None, is_unused=is_unused)

    def _replace_renewal(self, renewal: GrantedUse | None, *, is_unused: bool = False) -> None:
        _end_use(self._renewal, is_unused)
        self._renewal = renewal


def _end_use(use: GrantedUse | None, is_unused: bool) -> None:
    if use is None:
        return
    if is_unused:
        use.refund()
    else:
        use()


async def count_from_now(costs: Iterable[BlockCost], host: LimitHost) -> None:
    """Renew the costs of nested blocks, of which the outermost is first."""
    innermost = {one.settings.name: one for one in costs if one.units}
    with contextlib.ExitStack() as pins:
        for one in sorted(innermost.values(), key=lambda one: (-one.settings.per_ms, one.settings.name)):
            if (pinned := await one.pin(host)) is not None:
                pins.callback(pinned.unpin)


class BlockRefund:
    """Whether one block is unused."""

    def __init__(self) -> None:
        self._entering_task: asyncio.Task[object] | None = None  # Set until that task yields.
        self._unused_outer: BlockRefund | None = None
        self._cancellation: BaseException | None = None

    @property
    def has_unused_outer(self) -> bool:
        """Whether the block around this one is unused, so that both serve the same request."""
        return self._unused_outer is not None

    def enters_within(self, outer: BlockRefund, task: asyncio.Task[object] | None) -> None:
        """Note that the entry begins inside `outer`. A plain `with` has no `task`."""
        if task is not None and task is outer._entering_task:
            self._unused_outer = outer
        outer._note_used()

    def entered_by(self, task: asyncio.Task[object] | None) -> None:
        self._entering_task = task
        asyncio.get_running_loop().call_soon(self._note_used)

    def entry_cancelled(self, cancellation: BaseException) -> None:
        outer = self._unused_outer
        while outer is not None:
            outer._cancellation = cancellation
            outer = outer._unused_outer

    def ended_by(self, error: object) -> bool:
        """Note the end of the block, and return whether its cost is refunded."""
        is_refunded = error is not None and error is self._cancellation
        self._cancellation = self._entering_task = None
        return is_refunded

    def _note_used(self) -> None:
        self._entering_task = None


def may_deadlock(inner: LimitBlock, outer: LimitBlock, host: LimitHost) -> bool:
    """Note that the blocks are nested. Return whether they risk a deadlock, and warn if they do."""
    if not (inner.settings.concurrency and outer.settings.concurrency):
        return False
    name, outer_name = inner.settings.name, outer.settings.name
    outer.history.inner_names.add(name)
    if name == outer_name:
        text = f"a call holds the limit {name} while it waits for it again, which can deadlock: enter it only once"
    elif outer_name in inner.history.inner_names:
        names = " and ".join(sorted((name, outer_name)))
        text = f"calls nest the limits {names} in both orders, which can deadlock: use one order everywhere"
    else:
        return False
    host.warn(text, text)
    return True


@contextlib.contextmanager
def watched_wait(inner: LimitBlock, outer: Iterable[LimitBlock], host: LimitHost) -> Iterator[None]:
    """Watch the wait for `inner`, if a block around it holds a place in a concurrency."""
    held = next((one.settings.name for one in outer if one.settings.concurrency), None)
    if held is None:
        yield
        return
    key = f"a call holds the limit {held} during a long wait"
    text = f"{key} for {inner.settings.name}: if other work needs its concurrency, make it the innermost block"
    warning = host.loop.call_later(HELD_WAIT_WARNING_S, host.warn, key, text)
    watch = _StallWatch(inner.settings, inner.history) if inner.settings.concurrency else None
    try:
        yield
    finally:
        warning.cancel()
        if watch is not None:
            watch.cancel()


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


def held_warning(name: str, action: str) -> tuple[str, str]:
    key = f"a call holds the limit {name} while it {action}, which can deadlock"
    return key, f"{key}, and a restart or a deploy frees the limit: put only the request into the block"


class LimitBlock:
    """One use of a limit, for `async with`, or for `with` in a thread."""

    _outside: Token[tuple[LimitBlock, ...]]
    hold: TimeoutHold

    def __init__(self, settings: LimitSettings, cost: int, history: _LimitHistory) -> None:
        self.settings = settings
        self.history = history
        self._cost = BlockCost(settings, cost)
        self._refund = BlockRefund()
        self._host: LimitHost | None = None

    @property
    def granted(self) -> GrantedUse | None:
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
                with _waiting_within(blocks := [*outer, self]):
                    await count_from_now((one._cost for one in blocks), host)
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
        with counted_by_timeouts():
            yield
    finally:
        for one in blocks:
            one.hold.restore()


def open_blocks() -> list[LimitBlock]:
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


@dataclass(slots=True)
class _LimitHistory:
    """What this process has seen of a limit. Ray pickles it with each `Limit`, so other releases look for it here."""

    inner_names: set[str] = field(default_factory=set)  # The limits with a concurrency that were entered within it.
    grants: int = 0


class Limit:
    """A limit on the use of an outside service, which all workers share. `App.limit` creates it."""

    def __init__(self, settings: LimitSettings, /) -> None:
        self._settings = settings
        self._history = _LimitHistory()

    def __call__(self, cost: float = 1) -> LimitBlock:
        """Return one use, for ``async with limit(cost=3):``. A plain step, which runs in a thread, leaves out `async`.

        Entering waits for the use's turn. It raises `UsageError` outside of a worker's async methods, handlers and steps.
        Blocks may be nested: all their rates hold at the moment when the innermost begins.
        Raises `InvalidRange` if the cost is negative, or above the rate.
        """
        units, rate = _units_in("cost", cost, 0), self._settings.rate
        if 0 < rate < units:
            text = f"cost={cost} can never fit into the rate of {self!r}, which is {rate / COST_UNITS:,.10g}"
            raise InvalidRange(f"{text}: divide the work, or raise both rate and per")
        return LimitBlock(self._settings, units if rate else 0, self._history)

    def _refuse(self, *_: object) -> NoReturn:
        raise UsageError(f"call {self!r} to use it: `async with limit():`, or `async with limit(cost=…):`")

    __enter__ = __exit__ = __aenter__ = __aexit__ = _refuse

    def __repr__(self) -> str:
        return f"<limit {self._settings.name}>"


def limit_settings(group: str, name: str, rate: float | None, per: Duration, concurrency: int | None) -> LimitSettings:
    name = check_name("limit", name)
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
