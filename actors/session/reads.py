"""Serves clients' requests about sessions: HISTORY, NEWEST, HEADS, EXTENTS, HOLDERS, TRIM, LIST and SEEK.

Only committed messages are returned, either immediately from the cache (``protocol.sequencing.message_cache``) or from a store.
If a page's first message was trimmed, the response gives the session's first available seq. NEWEST instead returns the messages
that remain. A bulk reader queries the stores directly (`HOLDERS`), so that it does not delay the writer.

Bulk work can leave the stores' indexes seconds behind. Meanwhile, a light user's messages are cached from when they are sent,
so that reading them back does not wait for an index.

LIST and SEEK ask a store, whose response covers the frames that are committed when the request arrives:

- For a restricted token, the store lists only the sessions that the token may read, whatever the request says.
- A store scans session names one page at a time, and a page may end at a name that the client must not see. The SessionActor
  keeps that name, and gives the client a random *ticket* with which to resume the scan. A ticket works once. If a ticket is
  unknown, for example after a takeover, the scan resumes after the last session that the client received. This is slower, but
  gives the same result.
- If a scan ends with a ticket, its duration is charged to the principal's rate limit.
"""

import asyncio
import secrets
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.errors import InvalidRange, Unavailable, UsageError
from trilogue.actors.protocol.format.records import TRIM, TrimRecord
from trilogue.actors.protocol.ids import RESERVED, check_session
from trilogue.actors.protocol.name_filter import NameFilter, check_listing, just_after
from trilogue.actors.protocol.sequencing.message_cache import SessionTail
from trilogue.actors.protocol.sequencing.sequencer_events import HeadsRequestedEvent
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.session.router import NotHere

ANTICIPATED_ROWS_MAX: Final = 32

type Describe = Callable[[list[str], list[int]], list[Any]]
"""Takes cached sessions and their last seqs, and returns each session's item of a response."""
TICKETS_MAX: Final = 4_096


class Reads:
    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._limits = partition.limits

    def history(self, connection: Connection, request: wire.History) -> None:
        session, after, limit = request.session, request.after, request.limit
        size_bytes = request.size_bytes or self._limits.history_bytes_max
        with_bodies = request.with_bodies
        if after >= 0 and with_bodies and self._answer_from_cache(connection, request.id, session, after, limit, size_bytes):
            return
        check_read(self._partition, session, after, limit)
        respond_later(connection, request.id, partial(self._history, session, after, limit, size_bytes, with_bodies))

    def newest(self, connection: Connection, request: wire.Newest) -> None:
        session, last = request.session, request.last
        size_bytes = self._limits.history_bytes_max
        if self._answer_from_cache(connection, request.id, session, None, last, size_bytes):
            return
        check_read(self._partition, session, 0, last)
        respond_later(connection, request.id, partial(self._history, session, None, last, size_bytes, True))

    def anticipate(self, batch: wire.Batch) -> None:
        partition = self._partition
        for session in {*batch.listed(batch.sessions)[:ANTICIPATED_ROWS_MAX]}:
            with suppress(UsageError, NotHere):  # Such a row is refused.
                partition.check_session(session)
                partition.handle(HeadsRequestedEvent(partial(self._admit, session), [session]))

    def _admit(self, session: str, heads: list[int] | None) -> None:
        if heads is not None:
            self._partition.tails.admit(session, heads[0], 0)

    def _answer_from_cache(
        self, connection: Connection, request: int, session: str, after: int | None, limit: int, size_bytes: int
    ) -> bool:
        """Serve a valid HISTORY or NEWEST from the cache, or return False. Only validated session names are ever cached."""
        partition = self._partition
        if not 0 < limit <= self._limits.history_messages_max:
            return False
        size_bytes = min(size_bytes, self._limits.history_bytes_max)
        if (hit := partition.tails.read(session, after, limit, size_bytes, partition.time.now_us())) is None:
            return False
        partition.counts.lookups += 1
        partition.counts.messages_out += len(hit.batch or ())
        connection.reply(request, hit)
        return True

    async def _history(self, session: str, after: int | None, limit: int, size_bytes: int, with_bodies: bool) -> list[Any]:
        """Return the response to HISTORY (the page after seq `after`). If `after` is None, return the response to NEWEST."""
        partition = self._partition

        def admit(heads: list[int]) -> tuple[int, SessionTail | None]:
            [head] = heads
            depth = limit if after is None else head - after
            return head, partition.tails.admit(session, head, depth) if depth <= limit and with_bodies else None

        head, tail = await partition.load([session], admit)
        start = max(0, head - limit) if after is None else after
        if start >= head:
            return [None, head]
        page = await partition.page(session, start, min(limit, head - start), size_bytes, with_bodies)
        if isinstance(page, int) and after is None:
            page = await partition.page(session, page - 1, limit, size_bytes) if page <= head else None
        if isinstance(page, wire.ReaderBatch):
            partition.counts.messages_out += len(page)
            if tail is not None:
                partition.tails.fill(session, tail, page)
        return [page, head]

    def heads(self, connection: Connection, request: wire.Heads) -> None:
        self._describe(connection, request.id, request.sessions, lambda _, heads: heads)

    def extents(self, connection: Connection, request: wire.Extents) -> None:
        self._describe(connection, request.id, request.sessions, self._extents_of)

    def _extents_of(self, sessions: list[str], heads: list[int]) -> list[tuple[int, int]]:
        return [*zip(heads, map(self._partition.sequencer.deleted_upto, sessions), strict=True)]

    def _describe(self, connection: Connection, request: int, sessions: list[str], describe: Describe) -> None:
        partition = self._partition
        if len(sessions) > self._limits.heads_sessions_max:
            raise InvalidRange(f"a HEADS request names {len(sessions)} sessions: {self._limits.heads_sessions_max} at most")
        if sessions and (heads := partition.sequencer.hot_heads(sessions)) is not None:
            partition.counts.lookups += len(sessions)
            connection.reply(request, describe(sessions, heads))
            return
        for session in sessions:
            partition.check_session(session)
        respond_later(connection, request, partial(self._load, sessions, describe))

    async def _load(self, sessions: list[str], describe: Describe) -> list[Any]:
        items: list[Any] = []
        step = self._limits.subscribe_sessions_max
        for at in range(0, len(sessions), step):
            some = sessions[at : at + step]
            items += await self._partition.load(some, partial(describe, some))
        return items

    def holders(self, connection: Connection, request: wire.Holders) -> None:
        partition = self._partition
        partition.check_number(request.partition)
        # For a restricted token, stop at the last frame that has records. A store serves such a token only the frames that it
        # knows are committed, and it is never told that an empty frame at the end of the log is committed.
        upto = partition.log.committed if connection.principal is None else partition.last_frame_with_records
        connection.reply(request.id, [upto, partition.log.holders])

    def trim(self, connection: Connection, request: wire.Trim) -> None:
        session, before = request.session, request.before
        check_read(self._partition, session, before, 1)
        respond_later(connection, request.id, partial(self._trim, connection, session, before))

    async def _trim(self, connection: Connection, session: str, before: int) -> int:
        partition = self._partition
        [head] = await partition.heads([session])
        if not 0 < before <= head + 1:
            raise InvalidRange(f"before={before}: session {session!r} has {head} messages, so 1 to {head + 1}")
        await partition.outlast_lease()
        if refusal := partition.closed_to(connection):
            raise Unavailable(refusal)
        await partition.append(TrimRecord(TRIM, session, before, partition.time.now_us()))
        if session.startswith(RESERVED):  # Skip the store query: workers trim very often, and need no exact first seq.
            return before
        page = await partition.page(session, 0, 1, 1) if head else None
        return page if isinstance(page, int) else 1


def check_read(partition: OpenPartition, session: str, after: int, limit: int) -> None:
    """Validate a request for `limit` messages after seq `after`. Raises `UsageError` or `NotHere`."""
    partition.check_session(session)
    if after < 0:
        raise InvalidRange(f"after={after}: a seq must be 0 or more")
    if not 0 < limit <= partition.limits.history_messages_max:
        raise InvalidRange(f"limit={limit}: the page size must be 1 to {partition.limits.history_messages_max}")


class SessionSearch:
    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._limits = partition.limits
        self._tickets: OrderedDict[int, str] = OrderedDict()

    def list_sessions(self, connection: Connection, request: wire.List) -> None:
        self._partition.check_number(request.partition)
        readable = request.readable if connection.rights is None else connection.rights.read
        selection = NameFilter(request.pattern, request.prefix, None if readable is None else tuple(readable))
        respond_later(
            connection, request.id, lambda: self._list(connection, selection, request.after, request.ticket, request.count)
        )

    def seek(self, connection: Connection, request: wire.Seek) -> None:
        self._partition.check_number(request.partition)
        respond_later(
            connection, request.id, lambda: self._seek(request.sessions, request.time_us, request.is_age, request.with_gone)
        )

    async def _list(self, connection: Connection, selection: NameFilter, after: str, ticket: int, count: int) -> list[Any]:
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
