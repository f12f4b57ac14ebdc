"""Lets the branches of a call share work that only one of them may do at a time, such as writing a commit."""

import asyncio
from collections import deque
from typing import Final

WOKEN_BRANCHES_MAX: Final = 48  # In one iteration of the event loop.


class SharedWork:
    """A branch either does the work between `begin` and `end`, or waits with `join` and then looks again what is needed.

    Unlike a lock, it costs almost nothing while there is only one branch, and it wakes many branches at once.
    """

    is_running = False
    _joined: deque[asyncio.Future[None]] | None = None

    def begin(self) -> None:
        """Note that the running branch does the work. No other branch may be doing it."""
        self.is_running = True

    def join(self) -> asyncio.Future[None]:
        """Return a future for the end of the running work, whether that succeeds or not."""
        self._joined = self._joined or deque()
        self._joined.append(woken := asyncio.get_running_loop().create_future())
        return woken

    def end(self) -> None:
        """Wake the branches that have joined, in their order."""
        self.is_running = False
        if self._joined is not None:
            _wake(self._joined)
            self._joined = None


def _wake(waiting: deque[asyncio.Future[None]]) -> None:
    if waiting and not (loop := waiting[0].get_loop()).is_closed():
        for _ in range(min(len(waiting), WOKEN_BRANCHES_MAX)):
            if not (woken := waiting.popleft()).done():
                woken.set_result(None)
        loop.call_soon(_wake, waiting)
