"""Serves clients' requests about sessions: HISTORY, NEWEST, HEADS, SUBSCRIBE, TRIM and HOLDERS.

The sequencer supplies each session's last readable seq (`HeadsRequestedEvent`). Rules:

1. Only committed messages are returned, either immediately from the cache (``protocol.sequencing.message_cache``) or from a
   store. A bulk reader queries the stores directly (`HOLDERS`), so that it does not delay the writer.
2. SUBSCRIBE is answered as soon as the last seqs of its sessions are known. The subscription starts in the same event loop
   iteration, so it misses no run. Credit is accepted even before the subscription starts, because a client need not wait for
   the response.
3. At most `loads_at_once_max` requests wait for uncached sessions at once. Each waits for at most `subscribe_sessions_max`
   sessions. Further requests for uncached sessions are queued.
4. If a page's first message was trimmed, the response gives the session's first available seq. NEWEST instead returns the
   messages that remain. A trim gets its response once it is committed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import msgpack

from trilogue.actors.net.connection import Connection
from trilogue.actors.net.framing import array_head, pack_item
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.errors import InvalidRange, InvalidSession, ProtocolError, Unavailable, UsageError
from trilogue.actors.protocol.format.headers import HEADERS_SINCE
from trilogue.actors.protocol.format.records import TRIM, TrimRecord, Unnumbered, without_headers
from trilogue.actors.protocol.format.wire_messages import Code, MessageType
from trilogue.actors.protocol.ids import RESERVED, check_session
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.message_cache import SessionTail, Tails
from trilogue.actors.protocol.sequencing.sequencer_events import HeadsRequestedEvent
from trilogue.actors.runtime.counters import Counts
from trilogue.actors.runtime.process import spawn
from trilogue.actors.session.readers import Page, Readers

T = TypeVar("T")
_NEWEST, _HISTORY = int(MessageType.NEWEST), int(MessageType.HISTORY)

Note = Callable[[Unnumbered], Awaitable[None]]
"""Appends a record to the log and returns once it is committed."""


class Reads:
    """Serves one SessionActor's read and trim requests. The `want` callback asks the sequencer for sessions' last seqs."""

    def __init__(
        self,
        limits: Limits,
        counts: Counts,
        readers: Readers,
        owns: Callable[[str], bool],
        hot_heads: Callable[[list[str]], list[int] | None],
        want: Callable[[HeadsRequestedEvent], None],
        page: Page,
        note: Note,
        now_us: Callable[[], int],
        holders: Callable[[int, Connection], list[Any] | None],
        tails: Tails,
    ) -> None:
        self._limits, self._readers, self._want, self._page, self._note = limits, readers, want, page, note
        self._counts, self._now_us = counts, now_us
        self._holders, self._tails = holders, tails
        readers.now_us = now_us
        self._owns, self._hot_heads = owns, hot_heads
        self._loading = asyncio.Semaphore(limits.loads_at_once_max)
        self._beginning: set[tuple[Connection, int, int]] = set()  # subscriptions whose sessions are being looked up

    def on_request(self, connection: Connection, message_type: int, request: int, arguments: list[Any]) -> None:
        """Serve a request. Raises `ProtocolError` if it is malformed."""
        if self._answer_from_cache(connection, message_type, request, arguments):
            return
        try:
            match message_type, arguments:
                case MessageType.HISTORY, [session, after, limit]:
                    self._check_read(session, after, limit)
                    respond_later(connection, request, lambda: self._history(connection, session, after, limit))
                case MessageType.HISTORY, [session, after, limit, int(size)] if size > 0:
                    self._check_read(session, after, limit)
                    respond_later(connection, request, lambda: self._history(connection, session, after, limit, size))
                case MessageType.NEWEST, [session, last]:
                    self._check_read(session, 0, last)
                    respond_later(connection, request, lambda: self._history(connection, session, None, last))
                case MessageType.TRIM, [session, before]:
                    self._check_read(session, before, 1)
                    respond_later(connection, request, lambda: self._trim(session, before))
                case MessageType.HEADS, [list(sessions)]:
                    self._on_heads(connection, request, sessions)
                case MessageType.HOLDERS, [int(partition)]:
                    if (holders := self._holders(partition, connection)) is None:
                        raise _NotHere(f"partition {partition} is not here: look it up again")
                    connection.reply(request, holders)
                case MessageType.SUBSCRIBE, [int(number), list(sessions), int(messages), int(size)]:
                    places = self._places(sessions)
                    self._readers.open(connection, number, messages, size)
                    self._beginning.add((connection, number, request))
                    connection.owes(1)
                    spawn(self._subscribe(connection, request, number, places), "a subscription")
                case _:
                    raise ProtocolError(f"request {message_type} to a SessionActor has an unknown type or shape")
        except InvalidSession as error:
            connection.refuse(request, Code.INVALID_SESSION, str(error))
        except UsageError as error:
            connection.refuse(request, Code.INVALID_RANGE, str(error))
        except _NotHere as error:
            connection.refuse(request, Code.NOT_HERE, str(error))

    def forget(self, connection: Connection, number: int | None = None) -> None:
        """Remove one of the connection's subscriptions, or all if `number` is None, including those that have not started."""
        self._beginning = {one for one in self._beginning if one[0] is not connection or number not in (None, one[1])}
        self._readers.forget(connection, number)

    async def load(self, sessions: list[str], then: Callable[[list[int]], T]) -> T:
        """Call `then` with each session's last readable seq, and return its result. Raises `Unavailable` if no store responds.

        `then` runs in the event loop iteration in which the seqs become known.
        """
        self._counts.lookups += len(sessions)
        if self._hot_heads(sessions) is not None:
            return await self._load(sessions, then)
        async with self._loading:
            return await self._load(sessions, then)

    def _load(self, sessions: list[str], then: Callable[[list[int]], T]) -> asyncio.Future[T]:
        done: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def loaded(heads: list[int] | None) -> None:
            if done.done():
                return
            if heads is None:
                done.set_exception(Unavailable("no store could be asked for a session's last seq: ask again"))
                return
            try:
                done.set_result(then(heads))
            except UsageError as error:
                done.set_exception(error)

        self._want(HeadsRequestedEvent(loaded, sessions))
        return done

    # ------------------------------------------------------------------ responses

    def _answer_from_cache(self, connection: Connection, message_type: int, request: int, arguments: list[Any]) -> bool:
        """Serve a valid HISTORY or NEWEST from the cache, or return False. Only validated session names are ever cached."""
        limits, types = self._limits, [*map(type, arguments)]
        size = limits.history_bytes_max
        if message_type == _NEWEST and types == [str, int]:
            (session, limit), after = arguments, None
        elif message_type == _HISTORY and types in ([str, int, int], [str, int, int, int]) and arguments[1] >= 0:
            session, after, limit, *sizes = arguments
            size = min([size, *sizes])
        else:
            return False
        if size <= 0 or not 0 < limit <= limits.history_messages_max:
            return False
        if (hit := self._tails.read(session, after, limit, size, self._now_us())) is None:
            return False
        runs, messages, head = hit
        if connection.version < HEADERS_SINCE:
            runs = [*map(pack_item, without_headers(map(msgpack.unpackb, runs)))]
        self._counts.lookups += 1
        self._counts.messages_out += messages
        connection.reply_packed(request, array_head(2), array_head(len(runs)), *runs, pack_item(head))
        return True

    async def _history(self, asker: Connection, session: str, after: int | None, limit: int, size: int = 0) -> list[Any]:
        """Return the response to HISTORY (the page after seq `after`). If `after` is None, return the response to NEWEST."""

        def admit(heads: list[int]) -> tuple[int, SessionTail | None]:
            depth = limit if after is None else heads[0] - after
            return heads[0], self._tails.admit(session, heads[0], depth) if depth <= limit else None

        head, tail = await self.load([session], admit)
        start = max(0, head - limit) if after is None else after
        if start >= head:
            return [[], head]
        size = size or self._limits.history_bytes_max
        page = await self._page(session, start, min(limit, head - start), size)
        if isinstance(page, int) and after is None:
            page = await self._page(session, page - 1, limit, size) if page <= head else []
        if isinstance(page, list):
            self._counts.messages_out += sum([len(run[7]) for run in page])
            if tail is not None:
                self._tails.fill(session, tail, page)
            if asker.version < HEADERS_SINCE:
                page = without_headers(page)
        return [page, head]

    async def _trim(self, session: str, before: int) -> int:
        """Trim the messages below seq `before`, and return the first remaining seq."""
        [head] = await self.load([session], lambda heads: heads)
        if not 0 < before <= head + 1:
            raise InvalidRange(f"before={before}: session {session!r} has {head} messages, so 1 to {head + 1}")
        await self._note(TrimRecord(TRIM, session, before, self._now_us()))
        if session.startswith(RESERVED):  # Skip the store query: workers trim very often, and need no exact first seq.
            return before
        page = await self._page(session, 0, 1, 1) if head else []
        return page if isinstance(page, int) else 1

    def _on_heads(self, connection: Connection, request: int, sessions: list[Any]) -> None:
        if len(sessions) > self._limits.heads_sessions_max:
            raise InvalidRange(f"a HEADS request names {len(sessions)} sessions: {self._limits.heads_sessions_max} at most")
        if {*map(type, sessions)} == {str} and (heads := self._hot_heads(sessions)) is not None:
            self._counts.lookups += len(sessions)
            connection.reply(request, heads)
            return
        for session in sessions:
            self._check_session(session)
        respond_later(connection, request, lambda: self._heads(sessions))

    async def _heads(self, sessions: list[str]) -> list[int]:
        heads: list[int] = []
        step = self._limits.subscribe_sessions_max
        for at in range(0, len(sessions), step):
            heads += await self.load(sessions[at : at + step], lambda loaded: loaded)
        return heads

    async def _subscribe(self, connection: Connection, request: int, number: int, places: dict[str, int | None]) -> None:
        this = connection, number, request

        def begin(heads: list[int]) -> None:
            if this not in self._beginning:
                raise InvalidRange(f"subscription {number} was closed while its sessions were being loaded")
            begins = zip(places.items(), heads, strict=True)
            at = [(session, head if after is None else after, head) for (session, after), head in begins]
            self._readers.follow(connection, request, number, at)

        try:
            await self.load([*places], begin)
        except UsageError as error:
            self._readers.refuse(connection, request, number, Code.INVALID_RANGE, str(error))
        except Unavailable as error:
            self._readers.refuse(connection, request, number, Code.UNAVAILABLE, str(error))
        self._beginning.discard(this)
        connection.owes(-1)

    # ------------------------------------------------------------------ checks

    def _check_session(self, session: Any) -> None:
        if not self._owns(check_session(session)):
            raise _NotHere(f"session {session!r} is not in this partition: look it up again")

    def _check_read(self, session: Any, after: Any, limit: Any) -> None:
        self._check_session(session)
        if isinstance(after, list | dict) or isinstance(limit, list | dict):  # deep nesting would make `repr` fail below
            raise ProtocolError("a read has an unknown shape")
        if type(after) is not int or after < 0:
            raise InvalidRange(f"after={after!r:.40}: a seq must be 0 or more")
        if type(limit) is not int or not 0 < limit <= self._limits.history_messages_max:
            raise InvalidRange(f"limit={limit!r:.40}: the page size must be 1 to {self._limits.history_messages_max}")

    def _places(self, sessions: list[Any]) -> dict[str, int | None]:
        """Validate the sessions of a SUBSCRIBE. Map each to the seq after which delivery starts (None: new messages only)."""
        if not 0 < len(sessions) <= self._limits.subscribe_sessions_max:
            raise InvalidRange(f"SUBSCRIBE must name 1 to {self._limits.subscribe_sessions_max} sessions, not {len(sessions)}")
        places: dict[str, int | None] = {}
        for item in sessions:
            if type(item) is not list or len(item) != 2:
                raise ProtocolError("a session to follow has an unknown shape")
            self._check_read(item[0], 0 if item[1] is None else item[1], 1)
            if item[0] in places:
                raise InvalidRange(f"a subscription names session {item[0]!r} twice")
            places[item[0]] = item[1]
        return places


class _NotHere(Exception):
    """The session belongs to another partition."""
