"""Serves GRANTS, by which a gateway keeps the grants of its members current (``protocol.format.grants``). Rules:

1. A response covers every change that was acked before the request ended its wait, even by another writer: the SessionActor
   first confirms that it has no successor.
2. A *position* names this writer, and counts the changes that it has committed. The response lists the sessions that have
   changed since the request's position. So its cost does not depend on the number of members.
3. For another writer's position, or one more than `CHANGES_KEPT_MAX` behind, the list is None: anything may have changed.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import deque
from functools import partial
from itertools import islice
from typing import Any, Final

from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.errors import InvalidRange, Unavailable
from trilogue.actors.protocol.format.grants import GRANTS
from trilogue.actors.protocol.format.records import SESSION, Run
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.session.router import UnknownShape

CHANGES_KEPT_MAX: Final = 8_192
WAIT_MS_MAX: Final = 5_000


class GrantChanges:
    """The recent changes of one partition's grants sessions. They are noted only after the first request."""

    def __init__(self, partition: OpenPartition) -> None:
        self.is_watched = False
        self._partition = partition
        self._writer = secrets.randbits(62)
        self._count = 0
        self._recent: deque[str] = deque(maxlen=CHANGES_KEPT_MAX)
        self._has_changed = asyncio.Event()

    def committed(self, runs: list[Run]) -> None:
        """Note newly committed runs, which may be plain tuples."""
        if sessions := [run[SESSION] for run in runs if run[SESSION].startswith(GRANTS)]:
            self._recent += sessions
            self._count += len(sessions)
            self._has_changed.set()
            self._has_changed.clear()

    def serve(self, connection: Connection, request: int, arguments: list[Any]) -> None:
        """Serve GRANTS."""
        partition = self._partition
        match arguments:
            case [int(number), None | [int(), int()] as position, int(wait_ms), [*sessions]]:
                partition.check_number(number)
            case _:
                raise UnknownShape
        if len(sessions) > (most := partition.limits.subscribe_sessions_max):
            raise InvalidRange(f"a GRANTS request names {len(sessions)} sessions: {most} at most")
        for session in sessions:
            partition.check_session(session)
        self.is_watched = True
        respond_later(connection, request, partial(self._respond, position, min(wait_ms, WAIT_MS_MAX), sessions))

    async def _respond(self, position: list[int] | None, wait_ms: int, sessions: list[str]) -> list[Any]:
        clock = asyncio.get_running_loop().time
        began_s = clock()
        if wait_ms > 0 and position == [self._writer, self._count]:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1000):
                    await self._has_changed.wait()
        waited_ms = int(1000 * (clock() - began_s))
        if not await self._partition.log.has_no_successor():
            raise Unavailable(f"the stores do not confirm the writer of partition {self._partition.number}")
        heads = await self._partition.heads(sessions) if sessions else []
        return [[self._writer, self._count], self._changed_since(position), waited_ms, heads]

    def _changed_since(self, position: list[int] | None) -> list[str] | None:
        writer, count = position or (None, 0)
        if writer != self._writer or not 0 <= self._count - count <= len(self._recent):
            return None
        return [*{*islice(reversed(self._recent), self._count - count)}]
