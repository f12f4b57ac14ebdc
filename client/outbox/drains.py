"""The `drain` calls that wait for room in an outbox.

Calls return in the order in which they began, so a new one waits behind the others even if there is room for it. A call that
has to wait does so until the outbox is half empty. Once woken, it runs before a later one returns, because a program that posts
while there is room never yields.
"""

import asyncio
from collections import deque
from typing import NamedTuple, Protocol


class OutboxRoom(NamedTuple):
    """Room for messages whose contents and keys have this total size."""

    messages: int = 0
    size_bytes: int = 0


class Drained(Protocol):
    """The part of `Outbox` that `Drains` uses."""

    def has_room(self, wanted: OutboxRoom) -> bool: ...

    @property
    def is_half_empty(self) -> bool: ...


class Drains:
    """The waiting calls of one outbox."""

    def __init__(self, outbox: Drained) -> None:
        self.wanted = OutboxRoom()  # What the `post_many` calls that did not fit need, until the next `drain` takes that over.
        self.waiting: deque[tuple[asyncio.Future[None], OutboxRoom]] = deque()
        self._outbox = outbox
        self._woken = 0  # The calls that were woken and have not run yet.
        self._refusal: Exception | None = None

    async def drain(self) -> None:
        """Implement `Client.drain`."""
        wanted, self.wanted = self.wanted, _NO_ROOM
        if self._woken:
            await asyncio.sleep(0)
        if self.waiting or not self._outbox.has_room(wanted):
            await self._wait(wanted, is_first=False)
            while not self._outbox.has_room(wanted):  # A call that was woken earlier has used it up.
                await self._wait(wanted, is_first=True)

    async def _wait(self, wanted: OutboxRoom, *, is_first: bool) -> None:
        if self._refusal is not None:
            raise self._refusal
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        entry = woken, wanted
        self.waiting.insert(0 if is_first else len(self.waiting), entry)
        try:
            await woken
        finally:
            if woken.done() and not woken.cancelled():
                self._woken -= 1
            elif entry in self.waiting:
                self.waiting.remove(entry)
                self.wake()

    def wake(self) -> None:
        """Wake the first calls, as far as they can return."""
        while self.waiting and self._outbox.is_half_empty:
            woken, wanted = self.waiting[0]
            if not woken.done():
                if not self._outbox.has_room(wanted):
                    return
                self._woken += 1
                woken.set_result(None)
            self.waiting.popleft()

    def fail(self, refusal: Exception) -> None:
        """Fail all calls that wait, now or later."""
        self._refusal = refusal
        while self.waiting:
            woken, _ = self.waiting.popleft()
            if not woken.done():
                self._woken += 1
                woken.set_exception(refusal)


_NO_ROOM = OutboxRoom()
