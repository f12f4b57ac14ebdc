"""Keeps apart the calls that are suspected of killing workers (``claims``)."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

from trilogue.durable.workers.rules.claims import DEATHS_MAX

SUSPECTS_AT_ONCE_MAX: Final = 32
ISOLATION_S_MAX: Final = 30.0


class Isolation:
    """Limits the concurrency of calls that are suspected of killing workers, so that a crash is not blamed on other sessions.

    After `DEATHS_MAX - 2` worker deaths, a few such calls run at a time. After `DEATHS_MAX - 1` deaths, the call runs alone.
    """

    def __init__(self) -> None:
        self._few = asyncio.Semaphore(SUSPECTS_AT_ONCE_MAX)
        self._entrance = asyncio.Lock()
        self._inside = 0
        self._is_empty = asyncio.Event()
        self._is_empty.set()

    @contextlib.asynccontextmanager
    async def slot(self, deaths: int) -> AsyncIterator[Callable[[], None]]:
        """Hold a slot during the `async with` block, or until the yielded function is called.

        The slot is released after `ISOLATION_S_MAX` at the latest, so that a hung call does not block other calls.
        """
        with contextlib.ExitStack() as held:
            if deaths == DEATHS_MAX - 2:
                await self._few.acquire()
                held.callback(self._few.release)
            if deaths == DEATHS_MAX - 1:
                await self._entrance.acquire()
                held.callback(self._entrance.release)
                await self._is_empty.wait()
            else:
                async with self._entrance:
                    self._count(1)
                    held.callback(self._count, -1)
            held.callback(asyncio.get_running_loop().call_later(ISOLATION_S_MAX, held.close).cancel)
            yield held.close

    def _count(self, change: int) -> None:
        self._inside += change
        if self._inside:
            self._is_empty.clear()
        else:
            self._is_empty.set()
