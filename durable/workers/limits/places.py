"""Lets tasks wait for the places of a pool (``scheduling.pools``)."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from trilogue.durable.workers.rules.scheduling.parties import TurnPath
from trilogue.durable.workers.rules.scheduling.pools import PlacePool, PlaceTicket


class AwaitedPool:
    """The shell of a `pool`."""

    def __init__(self, pool: PlacePool) -> None:
        self.pool = pool
        self._waiters: dict[PlaceTicket, asyncio.Future[None]] = {}

    @contextlib.asynccontextmanager
    async def holding(self, path: TurnPath) -> AsyncIterator[None]:
        """Hold a place during the block."""
        await self.take(ticket := PlaceTicket(path))
        try:
            yield
        finally:
            self.release(ticket)

    async def take(self, ticket: PlaceTicket) -> None:
        """Wait until the ticket holds a place."""
        if not self.pool.request(ticket):
            await self.wait(ticket)

    async def wait(self, ticket: PlaceTicket) -> None:
        """Wait for the place that the ticket has just requested. The wait is cancelled if the ticket is released."""
        self._waiters[ticket] = granted = asyncio.get_running_loop().create_future()
        try:
            await granted
        except asyncio.CancelledError:
            self.release(ticket)
            raise

    def lend(self, ticket: PlaceTicket) -> None:
        """See `PlacePool.lend`."""
        self.pool.lend(ticket)
        if self.pool.queued:
            self.wake()

    def release(self, ticket: PlaceTicket) -> None:
        """See `PlacePool.release`."""
        self.pool.release(ticket)
        if ticket in self._waiters:
            self._waiters.pop(ticket).cancel()
        if self.pool.queued:
            self.wake()

    def wake(self) -> None:
        """Give out the free places."""
        for ticket in self.pool.grant():
            if (granted := self._waiters.pop(ticket, None)) is not None and not granted.done():
                granted.set_result(None)
