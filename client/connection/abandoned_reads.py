"""Keeps a link from queueing reads behind those that nobody awaits any more.

A SessionActor serves a read even if its caller has timed out or disconnected. Callers that then try again would lengthen its
queue without bound. So after `answers_max` abandoned reads, a link sends a PING, whose response shows that the SessionActor has
taken in all earlier requests. New reads wait for that response in the client, where abandoning them costs nothing.
"""

import asyncio
import contextlib
from typing import Final

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.runtime.tasks import Tasks

READS: Final = frozenset({wire.History, wire.Newest, wire.Heads, wire.Extents, wire.List, wire.Seek})


class AbandonedReads:
    """Counts the abandoned reads of one link."""

    def __init__(self, limits: Limits, tasks: Tasks) -> None:
        self.is_holding = False  # True while new reads must call `wait`.
        self._limits = limits
        self._tasks = tasks
        self._count = 0
        self._waiting: dict[asyncio.Future[None], None] = {}

    def add(self, connection: Connection) -> None:
        """Count a read that has ended without its response."""
        self._count += 1
        if self._count >= self._limits.answers_max and not self.is_holding and not connection.closed:
            self.is_holding = True
            self._tasks.spawn(self._hold(connection), "trilogue-abandoned-reads")

    async def wait(self) -> None:
        """Wait until reads may be sent again."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[turn] = None
        try:
            await turn
        finally:
            del self._waiting[turn]

    async def _hold(self, connection: Connection) -> None:
        try:
            with contextlib.suppress(Unavailable, Refused):
                await connection.request(wire.Ping())
        finally:
            self._count = 0
            self.is_holding = False
            for turn in reversed(self._waiting):  # The newest callers are the most likely to await their responses.
                if not turn.done():
                    turn.set_result(None)
