"""`GET /v1/follow`: the messages of all sessions that match a pattern, as one page or as server-sent events. Rules:

1. Each request has its own `PatternSubscription`, limited to the sessions that the member may read. The subscription advances
   only when the socket has room, so a slow reader builds no queue.
2. An event's id is the cursor just after that event. A browser that reconnects sends the id as `Last-Event-ID`, and resumes at
   exactly that point.
3. If messages were removed before they were read, the page reports them in its field `trimmed`, and its cursor skips them.
4. The servers filter by the member's patterns and granted names. When its grants change, a stream drops what it has not sent,
   and subscribes again after its last event.
5. With `changes=true`, an edited message is sent again, and `trimmed` also reports the removal of messages that were read.
6. The gateway itself leaves out the messages that a partial grant hides, with their edits and trims.
"""

import asyncio
import contextlib
import glob
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from trilogue.actors.printable import text_or_base64
from trilogue.actors.protocol.delivery.excerpts import MESSAGE_OVERHEAD_BYTES
from trilogue.actors.protocol.delivery.fan_out import cost_of_messages
from trilogue.actors.protocol.delivery.pattern_pages import is_large, is_too_large
from trilogue.actors.protocol.errors import HistoryTrimmed, TrilogueError
from trilogue.actors.protocol.globs import are_cheap, literal_parts, matcher
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Message
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.client.reading.following import PatternSubscription
from trilogue.client.reading.pattern_source import check_patterns
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.responses import COMMENT, BadRequest, HttpResponse, Request, flag_of, json_of, json_response, query_of
from trilogue.gateway.sessions.live import LiveReader
from trilogue.gateway.sessions.message_json import times_of


class FollowQuery(NamedTuple):
    patterns: list[str]
    cursor: str | None
    is_live: bool
    limit: int
    has_changes: bool = False


def follow_query_of(request: Request, limits: Limits) -> FollowQuery:
    """Parse the query. Raises `BadRequest` or `InvalidSession`."""
    pairs = query_of(request, ("pattern", "cursor", "live", "limit", "changes"))
    params, patterns = dict(pairs), [value for name, value in pairs if name == "pattern"]
    if not patterns:
        raise BadRequest(400, "name the sessions to follow: /v1/follow?pattern=chat-*")
    if params.get("live", "sse") != "sse":
        raise BadRequest(400, "live must be sse; omit it to read one page")
    has_changes = flag_of(params, "changes")
    limit = params.get("limit", str(limits.page_messages_max))
    if not (limit.isascii() and limit.isdigit() and len(limit) < 19 and int(limit) > 0):
        raise BadRequest(400, "limit must be a whole number, 1 or more")
    is_live = "live" in params
    resumed = request.headers.get(b"last-event-id", b"").decode("latin-1") if is_live else ""
    cursor = resumed or params.get("cursor")
    return FollowQuery(check_patterns(patterns), cursor, is_live, min(int(limit), limits.page_messages_max), has_changes)


def _row_of(message: Message) -> dict[str, Any]:
    row = {"session": message.session, "seq": message.seq, "sender": message.sender, **times_of(message)}
    row |= text_or_base64(message.body)
    if message.headers:
        row["headers"] = dict(message.headers)
    return {**row, "edit": message.edit} if message.edit else row


def _narrowed(readable: list[str], wanted: list[str]) -> list[str]:
    """Return the filter for a member's `readable` patterns. A large one keeps only what the `wanted` patterns need."""
    if is_large(readable) and are_cheap(wanted):
        is_wanted = matcher((*wanted,))
        split = ((pattern, literal_parts(pattern)) for pattern in readable)
        readable = [pattern for pattern, (name, *rest) in split if rest or is_wanted(name)]
    if is_too_large(readable):
        raise BadRequest(400, "the pattern covers too many of this member's sessions: follow a narrower one")
    return readable


class PatternResponse:
    """Builds the response to one request. Call the methods inside an `async with` block on `reading`."""

    def __init__(self, client: Client, query: FollowQuery, call: AdmittedRequest, limits: Limits) -> None:
        self._parts = parts_of(client)
        self._query, self._limits = query, limits
        self._rights, self._access = call.rights, call.access
        self._has_new_grants = False  # since the subscription began

    @contextlib.asynccontextmanager
    async def reading(self) -> AsyncIterator[None]:
        """Subscribe during the block. Raises `BadRequest` or `UsageError` for a bad request."""
        await self._access.refresh()
        self._access.check_followable(self._query.patterns)
        with self._access.watching(self._note_grants):
            await self._subscribe(self._query.cursor)
            try:
                yield
            finally:
                await self._subscription.aclose()

    def _note_grants(self, _: object) -> None:
        self._has_new_grants = True

    async def _subscribe(self, cursor: str | None) -> None:
        query, name = self._query, self._rights.name
        readable = [pattern for pattern in self._rights.read if not pattern.startswith(HIDDEN)]
        if not readable and not self._access.has_grants:
            raise BadRequest(403, f"the token of {name} may not read: ask the application for a token with that right")
        filters = [_narrowed([*readable, *map(glob.escape, self._access.granted)], query.patterns), query.patterns]
        self._has_new_grants = False
        size_bytes = self._limits.page_bytes_max
        self._subscription = PatternSubscription(
            self._parts, filters, cursor, live=query.is_live, size_bytes=size_bytes, changes=query.has_changes
        )
        await self._subscription.__aenter__()

    async def page(self) -> HttpResponse:
        """Return the next stored messages. After `long_poll_ms`, stop searching and return the page and cursor so far."""
        rows, trimmed = list[dict[str, Any]](), dict[str, int]()
        room, is_up_to_date = self._limits.page_bytes_max, False
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._limits.long_poll_ms / 1000):
                while len(rows) < self._query.limit and room > 0 and not is_up_to_date:
                    try:
                        message = await anext(self._subscription)
                        if self._is_shown(message):
                            rows.append(_row_of(message))
                            room -= cost_of_messages([message])
                    except HistoryTrimmed as error:
                        trimmed |= error.gone
                        room -= len(error.gone) * MESSAGE_OVERHEAD_BYTES
                    except StopAsyncIteration:
                        is_up_to_date = True
        if self._has_new_grants:
            rows = [row for row in rows if self._may_see(row["session"], row["seq"])]
        trimmed, cursor = self._visible_trims(trimmed), self._subscription.cursor
        return json_response({"messages": rows, "trimmed": trimmed, "cursor": cursor, "upToDate": is_up_to_date})

    async def send_events(self, reader: LiveReader, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Send events until `reader` ends. On an error the stream just closes; the client gets the error when it reconnects."""
        cursor = self._subscription.cursor
        with self._access.watching(lambda _: reader.wake()), contextlib.suppress(TrilogueError, BadRequest):
            await send(self._event("control", {"cursor": cursor}))
            while True:
                cursor = await self._send_until_change(reader, send, cursor)
                if reader.is_over:
                    return
                await self._subscription.aclose()
                await self._subscribe(cursor)

    async def _send_until_change(self, reader: LiveReader, send: Callable[[bytes], Awaitable[None]], cursor: str) -> str:
        def is_stopped() -> bool:
            return reader.is_over or self._has_new_grants

        while not is_stopped():
            event = asyncio.ensure_future(self._next_event())
            event.add_done_callback(lambda _: reader.wake())
            try:
                while not (event.done() or is_stopped()):
                    await reader.wait()
                    # Even without an event, the cursor may have moved past messages of sessions that do not match.
                    if not (event.done() or is_stopped()):
                        known, cursor = cursor, self._subscription.cursor
                        await send(COMMENT if cursor == known else self._event("control", {"cursor": cursor}))
            finally:
                event.cancel()
            if is_stopped():
                break
            if (text := event.result()) is None:
                reader.end()
                break
            self._access.check_unchanged()
            cursor = self._subscription.cursor
            await send(text)
        return cursor

    async def _next_event(self) -> bytes | None:
        while True:
            try:
                if rows := [_row_of(one) for one in await self._subscription.batch() if self._is_shown(one)]:
                    return self._event("data", rows)
            except HistoryTrimmed as error:
                if gone := self._visible_trims(error.gone):
                    return self._event("trimmed", gone)
            except TrilogueError:
                return None

    def _is_shown(self, message: Message) -> bool:
        return not self._access.has_grants or self._access.may_see(message)

    def _may_see(self, session: str, seq: int) -> bool:
        return not self._access.has_grants or seq > self._access.hidden_upto(session)

    def _visible_trims(self, first_seqs: Mapping[str, int]) -> dict[str, int]:
        return {session: first for session, first in first_seqs.items() if self._may_see(session, first - 1)}

    def _event(self, name: str, value: Any) -> bytes:
        return b"event: %b\ndata:%b\nid:%b\n\n" % (name.encode(), json_of(value), self._subscription.cursor.encode())
