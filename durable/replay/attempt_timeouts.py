"""The timeouts of retry policies. They stand still while their work waits for a named limit, as it does for a permit."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from contextvars import Context, ContextVar, Token
from typing import Final


class AttemptTimeout:
    """Calls `expire` after `timeout_s`, not counting its pauses."""

    def __init__(self, timeout_s: float, expire: Callable[[], object]) -> None:
        self._loop = asyncio.get_running_loop()
        self._left_s = timeout_s
        self._expire = expire
        self._pauses = 1
        self._resume()

    def cancel(self) -> None:
        """Pause for good."""
        self._pause()

    def apply(self) -> Token[tuple[AttemptTimeout, ...]]:
        """Let the running code, and its tasks and threads, pause the timeout."""
        return _enclosing.set((*_enclosing.get(), self))

    def _pause(self) -> None:
        self._pauses += 1
        if self._pauses == 1:
            self._handle.cancel()
            self._left_s -= self._loop.time() - self._resumed_s

    def _resume(self) -> None:
        self._pauses -= 1
        if not self._pauses:
            self._resumed_s = self._loop.time()
            self._handle = self._loop.call_later(self._left_s, self._fire, context=Context())

    def _fire(self) -> None:
        self.cancel()
        self._expire()


_enclosing: Final = ContextVar[tuple[AttemptTimeout, ...]]("attempt_timeouts", default=())


@contextlib.contextmanager
def timeouts_paused() -> Iterator[None]:
    """Pause the timeouts that apply to the running code."""
    timeouts = _enclosing.get()
    for one in timeouts:
        one._pause()
    try:
        yield
    finally:
        for one in timeouts:
            one._resume()


@contextlib.asynccontextmanager
async def attempt_timeout(timeout_s: float | None) -> AsyncIterator[asyncio.Timeout]:
    """Like `asyncio.timeout`, with pauses. The replay does not follow this timeout."""
    async with asyncio.timeout(None) as limit:
        if timeout_s is None:
            yield limit
            return
        timeout = AttemptTimeout(timeout_s, lambda: limit.reschedule(0))
        outside = timeout.apply()
        try:
            yield limit
        finally:
            timeout.cancel()
            with contextlib.suppress(ValueError):  # The reset fails if garbage collection runs this in another context.
                _enclosing.reset(outside)
