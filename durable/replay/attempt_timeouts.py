"""The timeouts of retry policies pause while their work waits for a thread or a named limit, and no limit's block runs."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from contextvars import Context, ContextVar, Token
from typing import Final

from trilogue.durable.replay.loop_hooks import Scope
from trilogue.durable.replay.step_runs import StepRun, current_run


class AttemptTimeout:
    """Calls `expire` after `timeout_s`, not counting its pauses. Most pauses are brief, so they leave its timer running."""

    def __init__(self, timeout_s: float, expire: Callable[[], object]) -> None:
        self._loop = asyncio.get_running_loop()
        self._left_s = timeout_s  # When it was last resumed or paused.
        self._expire = expire
        self._handle: asyncio.TimerHandle | None = None
        self._resumed_s: float | None = None  # None during a pause.
        self._waits = self._holds = 0
        self._is_over = self._is_asleep = False
        self.count(0, 0)

    def cancel(self) -> None:
        self._is_over = True
        self._expire = lambda: None  # It refers to the work, which refers to this timeout.
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def apply(self) -> Token[tuple[AttemptTimeout, ...]]:
        """Let the running code, and its tasks and threads, pause the timeout."""
        return _enclosing.set((*_enclosing.get(), self))

    def count(self, waits: int, holds: int) -> None:
        """Add to the numbers of waits and of held uses. A hung use must time out, even if others wait for it."""
        self._waits += waits
        self._holds += holds
        if self._is_over or self._loop.is_closed():
            return
        if self._is_asleep or (self._waits and not self._holds):
            self._pause()
        elif self._resumed_s is None:
            self._resumed_s = self._loop.time()
            if self._handle is None:
                self._handle = self._loop.call_later(self._left_s, self._fire, self._resumed_s, context=Context())

    def set_asleep(self, is_asleep: bool) -> None:
        """Pause in spite of held uses, because the whole call only waits, or end that pause."""
        self._is_asleep = is_asleep
        self.count(0, 0)

    def drop_idle_timer(self) -> None:
        """Cancel the timer during a pause, in which it has no effect."""
        if self._resumed_s is None and self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _pause(self) -> None:
        if self._resumed_s is not None:
            self._left_s -= self._loop.time() - self._resumed_s
            self._resumed_s = None

    def _fire(self, set_s: float) -> None:
        self._handle = None
        if self._resumed_s == set_s:
            expire = self._expire
            self.cancel()
            expire()
        else:
            self._pause()
            self.count(0, 0)


_enclosing: Final = ContextVar[tuple[AttemptTimeout, ...]]("attempt_timeouts", default=())


def enclosing_timeouts() -> tuple[AttemptTimeout, ...]:
    return _enclosing.get()


@contextlib.contextmanager
def counted_by_timeouts() -> Iterator[None]:
    """Tell the timeouts that apply to the running code that it waits during the block."""
    timeouts = _enclosing.get()
    for one in timeouts:
        one.count(1, 0)
    try:
        yield
    finally:
        for one in timeouts:
            one.count(-1, 0)


class TimeoutHold:
    """Keeps the timeouts around a limit's block running, whatever waits beside that block."""

    def __init__(self) -> None:
        self._timeouts = _enclosing.get()
        self._lifts = 1
        self.restore()

    def lift(self) -> None:
        """Let the timeouts pause, because the block waits or has ended."""
        self._lifts += 1
        if self._lifts == 1:
            for one in self._timeouts:
                one.count(0, -1)

    def restore(self) -> None:
        self._lifts -= 1
        if not self._lifts:
            for one in self._timeouts:
                one.count(0, 1)


@contextlib.asynccontextmanager
async def attempt_timeout(
    timeout_s: float | None, scope: Scope | None = None, within: StepRun | None = None
) -> AsyncIterator[asyncio.Timeout]:
    """Like `asyncio.timeout`, with pauses. The replay of `scope` learns of its expiry, but never delays it.

    `within` is the run of the step around the block, if there is one.
    """

    def expire() -> None:
        if scope is not None:
            scope.own_branches().root.expired = limit
        current_run.set(within)  # That step must not take this for its own cancellation.
        limit.reschedule(0)

    limit = asyncio.timeout(None)
    try:
        async with limit:
            if timeout_s is None:
                yield limit
                return
            timeout = AttemptTimeout(timeout_s, expire)
            outside = timeout.apply()
            try:
                yield limit
            finally:
                timeout.cancel()
                with contextlib.suppress(ValueError):  # The reset fails if garbage collection runs this in another context.
                    _enclosing.reset(outside)
    except TimeoutError as error:
        if limit.expired() and not error.args:
            error.args = (f"the attempt took longer than {timeout_s:g} s",)
        raise
