"""Serves LIST (list sessions) and SEEK (find the seq at a given time) by asking a store.

The response covers the frames that are committed when the request arrives. Rules:

1. For a restricted token, the store lists only the sessions that the token may read, whatever the request says.
2. A store scans session names one page at a time, and a page may end at a name that the client must not see. The SessionActor
   keeps that name, and gives the client a random *ticket* with which to resume the scan. A ticket works once. If a ticket is
   unknown, for example after a takeover, the scan resumes after the last session that the client received. This is slower, but
   gives the same result.
3. If a scan ends with a ticket, its duration is charged to the principal's rate limit.
"""

import asyncio
import secrets
from collections import OrderedDict
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.errors import InvalidRange
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.protocol.name_filter import check_listing, just_after
from trilogue.actors.session.open_partition import OpenPartition

TICKETS_MAX: Final = 4_096


class _Selection(NamedTuple):
    """The sessions that a LIST request asks for (`NameFilter`)."""

    pattern: str
    prefix: str
    readable: Sequence[str] | None


class SessionSearch:
    """Lists one partition's sessions, and finds their seqs at a given time."""

    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._limits = partition.limits
        self._tickets: OrderedDict[int, str] = OrderedDict()

    def list_sessions(self, connection: Connection, request: wire.List) -> None:
        self._partition.check_number(request.partition)
        readable = request.readable if connection.rights is None else connection.rights.read
        selection = _Selection(request.pattern, request.prefix, None if readable is None else [*readable])
        respond_later(
            connection, request.id, lambda: self._list(connection, selection, request.after, request.ticket, request.count)
        )

    def seek(self, connection: Connection, request: wire.Seek) -> None:
        self._partition.check_number(request.partition)
        respond_later(
            connection, request.id, lambda: self._seek(request.sessions, request.time_us, request.is_age, request.with_gone)
        )

    async def _list(self, connection: Connection, selection: _Selection, after: str, ticket: int, count: int) -> list[Any]:
        check_listing(selection.pattern, selection.prefix, after)
        if count < 1:
            raise InvalidRange(f"a LIST request must ask for 1 session or more, not {count}")
        clock = asyncio.get_running_loop().time
        began_s = clock()
        start = max(just_after(after) if after else "", self._tickets.pop(ticket, ""))
        names, extents, following = await self._partition.log.ask(wire.Names(wire.Among.EXISTING, start, count, selection))
        found = [(name, *extent) for name, extent in zip(names, extents, strict=True)]
        if following is None:
            return [found, None]
        if found and following == just_after(names[-1]):
            return [found, 0]
        if connection.principal is not None and connection.rights is not None:
            connection.principal.budget.spend(connection.rights, clock(), work_s=clock() - began_s)
        ticket = 1 + secrets.randbits(62)
        self._tickets[ticket] = following
        if len(self._tickets) > TICKETS_MAX:
            self._tickets.popitem(last=False)
        return [found, ticket]

    async def _seek(self, sessions: list[Any], time_us: int, is_age: bool, with_gone: bool) -> list[Any]:
        if not 0 < len(sessions) <= self._limits.subscribe_sessions_max or time_us < 0:
            raise InvalidRange(f"SEEK needs 1 to {self._limits.subscribe_sessions_max} sessions, and a time of 0 or more")
        names = [*map(check_session, sessions)]
        time_us = max(0, self._partition.time.now_us() - time_us) if is_age else time_us
        facts = [wire.Fact.FIRST, wire.Fact.ANY_SINCE if with_gone else wire.Fact.FIRST_SINCE, wire.Fact.LAST]
        return [time_us, await self._partition.log.ask(wire.Facts(names, facts, time_us))]
