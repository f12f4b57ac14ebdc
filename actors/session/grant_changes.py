"""Serves GRANTS, which keeps the grants in gateways current, and END_GRANTS (``protocol.format.grants``). Rules:

1. A response covers every change that was acked before the request ended its wait, even by another writer: the SessionActor
   first confirms that it has no successor.
2. A *position* names this writer, and counts the changes that it has committed. The response lists the sessions that have
   changed since the request's position. So its cost does not depend on the number of members.
3. For another writer's position, or one more than `CHANGES_KEPT_MAX` behind, the list is None: anything may have changed.
4. END_GRANTS revokes a session's grants. It then waits until each gateway has applied all changes so far, or has stopped
   trusting its cache. So the session's next messages reach no former member. After a takeover, any gateway may have a cache.
"""

import asyncio
import contextlib
import secrets
from collections import deque
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.errors import InvalidRange
from trilogue.actors.protocol.format.grants import GRANTS
from trilogue.actors.protocol.format.records import SESSION, Run
from trilogue.actors.session.members import RoomMembers
from trilogue.actors.session.open_partition import OpenPartition

CHANGES_KEPT_MAX: Final = 8_192
WAIT_MS_MAX: Final = 5_000
REVOCATION_S_MAX: Final = 5.0
"""No gateway honours grants that were last confirmed this long ago."""


class _Watcher(NamedTuple):
    """A gateway that has applied this many changes, and may trust its cache until this event loop time."""

    applied: int
    until_s: float


class GrantChanges:
    """The recent changes of one partition's grants sessions. They are noted only after the first request."""

    def __init__(self, partition: OpenPartition, members: RoomMembers, *, is_takeover: bool) -> None:
        self.is_watched = False
        self._partition = partition
        self._writer = secrets.randbits(62)
        self._count = 0
        self._recent: deque[str] = deque(maxlen=CHANGES_KEPT_MAX)
        self._has_changed = asyncio.Event()
        self._members = members
        self._now_s = asyncio.get_running_loop().time
        self._changed_s = 0.0
        self._watchers: dict[Connection | None, _Watcher] = {}
        self._has_applied = asyncio.Event()
        if is_takeover:
            self._watchers[None] = _Watcher(0, self._now_s() + REVOCATION_S_MAX)

    def committed(self, runs: list[Run]) -> None:
        """Note newly committed runs, which may be plain tuples."""
        if changes := [run for run in runs if run[SESSION].startswith(GRANTS)]:
            self._recent += (run[SESSION] for run in changes)
            self._count += len(changes)
            self._changed_s = self._now_s()
            self._has_changed.set()
            self._has_changed.clear()

    def serve(self, connection: Connection, request: wire.Grants) -> None:
        partition, sessions = self._partition, request.sessions
        partition.check_number(request.partition)
        if len(sessions) > (most := partition.limits.subscribe_sessions_max):
            raise InvalidRange(f"a GRANTS request names {len(sessions)} sessions: {most} at most")
        for session in sessions:
            partition.check_session(session)
        self.is_watched = True
        wait_ms = min(request.wait_ms, WAIT_MS_MAX)
        if not sessions:
            self._note_watcher(connection, request.applied, wait_ms)
        respond_later(connection, request.id, partial(self._respond, request.position, wait_ms, sessions))

    def end(self, connection: Connection, request: wire.EndGrants) -> None:
        self._partition.check_number(request.partition)
        self.is_watched = True
        respond_later(
            connection, request.id, partial(self._end, request.session, is_restricted=connection.principal is not None)
        )

    async def _end(self, session: str, *, is_restricted: bool) -> list[tuple[str, int]]:
        await self._members.confirm_writer()
        revoked = await self._members.revoke(session)
        count, latest_s = self._count, self._changed_s + REVOCATION_S_MAX
        while lagging := [one.until_s for one in self._watchers.values() if one.applied < count]:
            if (until_s := min(latest_s, max(lagging))) <= self._now_s():
                break
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(until_s):
                    await self._has_applied.wait()
        return [] if is_restricted else revoked

    def _note_watcher(self, connection: Connection, applied: wire.GrantsPosition | None, wait_ms: int) -> None:
        now_s = self._now_s()
        if (known := self._watchers.get(connection)) is None:
            self._watchers = {peer: one for peer, one in self._watchers.items() if one.until_s > now_s}
        match applied:
            case self._writer, count:
                pass
            case _:
                count = 0 if known is None else known.applied
        self._watchers[connection] = _Watcher(count, now_s + wait_ms / 1000 + REVOCATION_S_MAX)
        self._has_applied.set()
        self._has_applied.clear()

    async def _respond(self, position: wire.GrantsPosition | None, wait_ms: int, sessions: list[str]) -> list[Any]:
        began_s = self._now_s()
        if wait_ms > 0 and position == (self._writer, self._count):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1000):
                    await self._has_changed.wait()
        waited_ms = int(1000 * (self._now_s() - began_s))
        await self._members.confirm_writer()
        heads = await self._partition.heads(sessions) if sessions else []
        return [[self._writer, self._count], self._changed_since(position), waited_ms, heads]

    def _changed_since(self, position: wire.GrantsPosition | None) -> list[str] | None:
        writer, count = position or (None, 0)
        if writer != self._writer or not 0 <= self._count - count <= len(self._recent):
            return None
        return [*{*islice(reversed(self._recent), self._count - count)}]
