"""Limits how many calls or threads run at a time, without letting long work hold up timers and retries."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Hashable, Iterator
from typing import Final

from trilogue.durable.workers.effects import CallHandlerEffect

SLOTS_PER_RESERVED_SLOT: Final = 64
LENT_SLOTS_MAX: Final = 2_048


def reserve_of(effect: CallHandlerEffect) -> Hashable:
    """Return the reserve that a call may use, or None. A handler has one for its retries, and one for each scheduled method."""
    handler = effect.handled.handler
    if effect.commit.parked is not None or effect.handled.tries:
        return handler.pattern
    if effect.timer:
        return handler.pattern, "" if handler.runner is None else effect.timer.partition(":")[0]
    return None


class Slots:
    """A fair semaphore. The users of each *reserve* can always hold a few slots, even beyond `slots_max`."""

    def __init__(self, slots_max: int) -> None:
        self._free = slots_max
        self._reserved = slots_max // SLOTS_PER_RESERVED_SLOT
        self._lent = 0
        self._held = Counter[Hashable]()
        self._queue: OrderedDict[asyncio.Future[None], Hashable] = OrderedDict()
        self._queues: defaultdict[Hashable, OrderedDict[asyncio.Future[None], None]] = defaultdict(OrderedDict)

    @property
    def is_full(self) -> bool:
        """Whether `acquire` may have to wait."""
        return self._free <= 0

    async def acquire(self, reserve: Hashable) -> None:
        """Wait for a slot."""
        if self._free > 0 or self._has_room(reserve):
            self._count(reserve, 1)
            return
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue[granted] = reserve
        self._queues[reserve][granted] = None
        try:
            await granted
        except asyncio.CancelledError:
            if granted in self._queue:
                self._dequeue(granted)
            elif not granted.cancelled():
                self.release(reserve)
            raise

    def release(self, reserve: Hashable) -> None:
        """Give back a slot that was acquired with this reserve."""
        self._count(reserve, -1)
        while self._queue and self._has_room(reserve) and self._queues[reserve]:
            self._grant(next(iter(self._queues[reserve])))
        while self._queue and self._free > 0:
            self._grant(next(iter(self._queue)))

    @contextlib.contextmanager
    def lent(self) -> Iterator[None]:
        """Allow one more slot during the block, in which a holder only waits."""
        lends = self._lent < LENT_SLOTS_MAX
        if lends:
            self._lent += 1
            self.release(None)
        try:
            yield
        finally:
            self._lent -= lends
            self._free -= lends

    def _has_room(self, reserve: Hashable) -> bool:
        return reserve is not None and self._held[reserve] < self._reserved

    def _count(self, reserve: Hashable, change: int) -> None:
        self._free -= change
        if reserve is not None:
            self._held[reserve] += change

    def _dequeue(self, granted: asyncio.Future[None]) -> Hashable:
        reserve = self._queue.pop(granted)
        del self._queues[reserve][granted]
        return reserve

    def _grant(self, granted: asyncio.Future[None]) -> None:
        reserve = self._dequeue(granted)
        if not granted.cancelled():
            self._count(reserve, 1)
            granted.set_result(None)
