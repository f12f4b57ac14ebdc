"""The event loops of a test system. Each runs in its own thread, so that a test may block, or run a loop of its own.

With `orders=`, a seed decides in which order concurrent work completes. Steps and awaited calls that have ended are held back,
like sleeps, and are released one at a time, by rank. A rank depends on the seed and on what the work is, not on when it
arrived, so a seed gives the same order in every run. A crash changes the ranks. An odd seed reverses them: if step A has won a
race against B, then B wins after the crash.

No order adds a timeout. Work may complete early, but never late, because time advances only to the earliest due time. A sleep
never overtakes a timeout that is due before it.
"""

import asyncio
import math
import selectors
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from functools import partial
from random import Random
from types import FrameType
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from trilogue.actors.net.connection import Connection
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.loop_thread import LoopThread, run_inline
from trilogue.durable.replay.attempt_timeouts import AttemptTimeout
from trilogue.durable.replay.once import await_next_run

OVERTAKING_RELEASES_MAX: Final = 50
"""Work never overtakes other work that is older by this many releases, so that a polling loop cannot starve another branch."""


@dataclass(eq=False)
class Held:
    """Work or a timeout that waits for its turn."""

    release: Callable[[], object]
    is_cancelled: Callable[[], bool]
    due_s: float
    rank: float | None  # None for a timeout.
    is_sleep: bool
    has_elapsed: bool  # Whether its delay has passed in real time.


class CompletionOrder:
    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._held: list[Held] = []
        self._counts = Counter[str]()
        self._crashes = 0
        self._releases = 0
        self._now_s = 0.0

    def hold(
        self, work: str | None, delay_s: float, release: Callable[[], object], is_cancelled: Callable[[], bool], is_sleep: bool
    ) -> Held:
        """Hold back the work with this description, or a timeout if `work` is None."""
        rank = None if work is None else self._rank(work)
        held = Held(release, is_cancelled, self._now_s + delay_s, rank, is_sleep, has_elapsed=delay_s <= 0)
        self._held.append(held)
        return held

    def _rank(self, work: str) -> float:
        self._counts[work] += 1
        era, is_reversed = divmod(self._crashes, 2) if self._seed % 2 else (self._crashes, 0)
        draw = Random(ascii((self._seed, era, work, self._counts[work]))).random()
        return (1 - draw if is_reversed else draw) + self._releases / OVERTAKING_RELEASES_MAX

    def crashed(self) -> None:
        """Change the ranks of all later work."""
        self._crashes += 1
        self._counts.clear()

    @property
    def has_elapsed_timeout(self) -> bool:
        return any(one.rank is None and one.has_elapsed and not one.is_cancelled() for one in self._held)

    def next(self, skips_sleeps: bool) -> Held | None:
        """Return what to release next. Unless `skips_sleeps` is true and a handler sleeps, delays take their real time."""
        self._held = [one for one in self._held if not one.is_cancelled()]
        skips = skips_sleeps and any(one.is_sleep for one in self._held)
        ready = [one for one in self._held if skips or one.has_elapsed]
        timeout = min((one for one in ready if one.rank is None), key=lambda one: one.due_s, default=None)
        limit_s = math.inf if timeout is None else timeout.due_s
        work = (one for one in ready if one.rank is not None and one.due_s < limit_s)
        return min(work, key=lambda one: one.rank or 0, default=timeout)

    def release(self, held: Held) -> None:
        self._now_s = max(self._now_s, min(one.due_s for one in self._held))
        self._releases += 1
        self._held.remove(held)
        held.release()


TIMERS_UNPRUNED_MAX: Final = 1_024
BRIEF_DELAY_S: Final = 1.0
"""A shorter delay before a step's retry counts as a sleep, because it would race with `settle` in real time."""
_RELAYING_MODULES: Final = "trilogue.durable.replay.loop_hooks", "trilogue.durable.replay.branches"
_HANDLER_MODULES: Final = "trilogue.durable.replay.", "trilogue.durable.handlers.method_runner"


class ActorLoop(asyncio.SelectorEventLoop):
    """A loop that runs executor jobs inline instead of in threads. With in-memory storage, no such job blocks."""

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        return run_inline(self, func, *args)


class _Selector(selectors.DefaultSelector):
    """Resolves `idle_waiters` when its loop is about to block."""

    def __init__(self) -> None:
        super().__init__()
        self.idle_waiters: list[asyncio.Future[None]] = []

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0 or not self.idle_waiters:
            return super().select(timeout)
        if not (events := super().select(0)):
            while self.idle_waiters:
                if not (waiter := self.idle_waiters.pop()).done():
                    waiter.set_result(None)
        return events


class _HandlerTimer(NamedTuple):
    due_s: float  # The due time on the loop's clock, plus the total time by which sleeps were shortened.
    is_sleep: bool
    handle: asyncio.TimerHandle
    fire: Callable[[], object]


class HandlerTimers:
    """Sleeps and timeouts that may end early, in the order of their due times."""

    def __init__(self) -> None:
        self.pending: list[_HandlerTimer] = []
        self._skipped_s = 0.0

    def add(self, when: float, is_sleep: bool, handle: asyncio.TimerHandle, fire: Callable[[], object]) -> None:
        self.pending.append(_HandlerTimer(when + self._skipped_s, is_sleep, handle, fire))

    def prune(self) -> None:
        self.pending = [timer for timer in self.pending if not timer.handle.cancelled()]

    @property
    def has_sleep(self) -> bool:
        self.prune()
        return any(timer.is_sleep for timer in self.pending)

    def skip(self, now_s: float) -> None:
        timer = min(self.pending, key=lambda timer: timer.due_s)
        self._skipped_s = max(self._skipped_s, timer.due_s - now_s)
        timer.fire()


own_timers: Final = ContextVar[HandlerTimers | None]("own_timers", default=None)


class _Deadline(NamedTuple):
    """A handler's timeout or the delay of a step's retry, which also expires once the virtual clock has moved by its delay."""

    due_us: int
    handle: asyncio.TimerHandle


class WorkerLoop(asyncio.SelectorEventLoop):
    """A loop that can end handlers' sleeps and timeouts early.

    The handlers' sleeps and timeouts still fire in the order of their due times, unless `order` is set. The worker's own timers
    are unaffected.
    """

    def __init__(self) -> None:
        self._idle_selector = _Selector()
        super().__init__(self._idle_selector)
        self.jobs = 0  # The number of running executor jobs. A handler may be waiting for one while the loop looks idle.
        self.blocked_jobs: Callable[[], int] = lambda: 0  # How many of them wait for the virtual clock.
        self._wake_up_files = set(self._idle_selector.get_map())
        self._connections: WeakSet[asyncio.BaseTransport] = WeakSet()  # The TCP connections to a real system.
        self._timers = HandlerTimers()
        self._deadlines: dict[Callable[[], object], _Deadline] = {}  # By the function that lets it expire.
        self._attempt_timeouts: WeakSet[AttemptTimeout] = WeakSet()
        self._prune_at = TIMERS_UNPRUNED_MAX
        self._last_read_s = 0.0
        self.order: CompletionOrder | None = None

    def time(self) -> float:
        self._last_read_s = now_s = super().time()
        return now_s

    async def in_turn[T](self, description: str, work: Awaitable[T]) -> T:
        """Await `work`. If `order` is set, hold back the result or the error until its turn."""
        try:
            result = await work
        except Exception:
            await self._turn(description)
            raise
        await self._turn(description)
        return result

    async def _turn(self, description: str) -> None:
        if self.order is not None:
            turn = self.create_future()
            self.order.hold(description, 0, partial(turn.set_result, None), turn.cancelled, is_sleep=False)
            await turn

    async def idle(self) -> None:
        self._idle_selector.idle_waiters.append(waiter := self.create_future())
        await waiter

    def skip_sleep(self) -> bool:
        """End the handlers' earliest sleep or timeout now, and return whether one was ended.

        This happens only if a handler is sleeping, and no handler may be waiting for a thread or a socket.
        """
        timers = own_timers.get() or self._timers
        if not timers.has_sleep or not self.is_undisturbed:
            return False
        timers.skip(self.time())
        return True

    @property
    def deadline_us(self) -> float:
        for timeout in self._attempt_timeouts:  # The workers settle after each deadline, which is slow.
            timeout.drop_idle_timer()
        self._prune()
        return min((one.due_us for one in self._deadlines.values()), default=math.inf)

    def expire_timeout(self) -> bool:
        """Let the earliest timeout expire if the virtual clock has reached it, and return whether one has."""
        if self.deadline_us > wall_us():
            return False
        expire = min(self._deadlines, key=lambda one: self._deadlines[one].due_us)
        del self._deadlines[expire]
        expire()
        return True

    @property
    def is_undisturbed(self) -> bool:
        return self.jobs <= self.blocked_jobs() and not self._has_foreign_files()

    @property
    def is_busy(self) -> bool:
        return self._timers.has_sleep or not self.is_undisturbed

    def _has_foreign_files(self) -> bool:
        own = {transport.get_extra_info("socket").fileno() for transport in self._connections if not transport.is_closing()}
        return bool(self._idle_selector.get_map().keys() - self._wake_up_files - own)

    def _prune(self) -> None:
        self._timers.prune()
        self._deadlines = {key: one for key, one in self._deadlines.items() if not one.handle.cancelled()}
        self._prune_at = 2 * (len(self._timers.pending) + len(self._deadlines)) + TIMERS_UNPRUNED_MAX

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        # asyncio does not tell a loop who sets a timer, or whether it is a sleep. A context variable cannot tell either,
        # because a handler's calls into trilogue set timers in the handler's context. Only the stack shows the caller.
        frame, is_sleep = sys._getframe(1), False
        while frame.f_back is not None and _only_relays(frame):
            frame, is_sleep = frame.f_back, is_sleep or frame.f_code is asyncio.sleep.__code__
        module = frame.f_globals.get("__name__", "")
        is_step = is_sleep and frame.f_code.co_name == "_call_step"  # The step's function is `asyncio.sleep` itself.
        if not is_step and not _belongs_to_handler(module):
            return super().call_at(when, callback, *args, context=context)
        if isinstance(owner := getattr(callback, "__self__", None), AttemptTimeout):
            self._attempt_timeouts.add(owner)
        context = context or copy_context()
        # The caller has just added its delay to the time. A new reading would give another delay in each run.
        delay_s = round(when - self._last_read_s, 6)
        is_sleep = is_sleep or (frame.f_code is await_next_run.__code__ and delay_s < BRIEF_DELAY_S)
        if len(self._timers.pending) + len(self._deadlines) >= self._prune_at:
            self._prune()
        if (own := own_timers.get()) is None and self.order is not None:
            # The sleeps of trilogue itself are deadlines or delays between retries, so they keep their place.
            is_work = is_sleep and not module.startswith(_HANDLER_MODULES)
            sleeper = frame.f_code.co_qualname if is_work else None
            return self._hold_timer(self.order, when, delay_s, partial(context.run, callback, *args), sleeper, is_sleep)

        def fire() -> None:
            handle.cancel()
            context.run(callback, *args)

        handle = super().call_at(when, fire, context=Context())
        (own or self._timers).add(when, is_sleep, handle, fire)
        if not is_sleep and own is None:
            self._add_deadline(delay_s, handle, fire)
        return handle

    def _hold_timer(
        self,
        order: CompletionOrder,
        when: float,
        delay_s: float,
        fire: Callable[[], object],
        sleeper: str | None,
        is_sleep: bool,
    ) -> asyncio.TimerHandle:
        def elapse() -> None:
            held.has_elapsed = True

        def release() -> None:
            handle.cancel()
            fire()

        handle = super().call_at(when, elapse)
        held = order.hold(sleeper and f"sleep {sleeper} {delay_s}", delay_s, release, handle.cancelled, is_sleep)
        if not is_sleep:
            self._add_deadline(delay_s, handle, elapse)
        return handle

    def _add_deadline(self, delay_s: float, handle: asyncio.TimerHandle, expire: Callable[[], object]) -> None:
        if delay_s < math.inf:  # `asyncio.timeout` reads the time twice, which makes its delay slightly shorter.
            self._deadlines[expire] = _Deadline(wall_us() + 1000 * math.ceil(1000 * max(0, delay_s - 1e-6)), handle)

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        future = super().run_in_executor(executor, func, *args)
        self.jobs += 1
        future.add_done_callback(self._job_ended)
        return future

    def _job_ended(self, _: object) -> None:
        self.jobs -= 1

    async def create_connection(self, *arguments: Any, **options: Any) -> Any:
        transport, protocol = await super().create_connection(*arguments, **options)
        if isinstance(protocol, Connection):
            self._connections.add(transport)
        return transport, protocol


def _only_relays(frame: FrameType) -> bool:
    return frame.f_globals.get("__package__") == "asyncio" or frame.f_globals.get("__name__") in _RELAYING_MODULES


def _belongs_to_handler(module: str) -> bool:
    if module.startswith(_HANDLER_MODULES):
        return True
    # `module` is that of the loop's thread if a task's coroutine is `asyncio.sleep` itself. Such a timer counts as a handler's.
    return module == LoopThread.__module__ or not module.startswith("trilogue.")
