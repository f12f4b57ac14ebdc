"""`GET /v1/follow`: the messages of all sessions that match a pattern, as one page or as server-sent events. Rules:

1. Each request has its own `PatternSubscription`, limited to the sessions that the member may read. The subscription advances
   only when the socket has room, so a slow reader builds no queue.
2. An event's id is the cursor just after that event. A browser that reconnects sends the id as `Last-Event-ID`, and resumes at
   exactly that point.
3. If messages were removed before they were read, the page reports them in its field `trimmed`, and its cursor skips them.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.delivery.fan_out import cost_of_messages
from trilogue.actors.protocol.delivery.pattern_pages import MESSAGE_OVERHEAD_BYTES, is_large, is_too_large
from trilogue.actors.protocol.errors import HistoryTrimmed, TrilogueError
from trilogue.actors.protocol.globs import are_cheap, literal_parts, matcher
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.rights import Rights
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.client.reading.following import PatternSubscription
from trilogue.client.reading.pattern_source import check_patterns
from trilogue.cluster.gateway.live import LiveReader
from trilogue.cluster.gateway.responses import BadRequest, HttpResponse, Request, json_of, json_response, query_of

KEEP_ALIVE: Final = b":\n\n"


class FollowQuery(NamedTuple):
    """The parsed query of a request."""

    patterns: list[str]
    cursor: str | None
    is_live: bool
    limit: int


def follow_query_of(request: Request, limits: Limits) -> FollowQuery:
    """Parse the query. Raises `BadRequest` or `InvalidSession`."""
    pairs = query_of(request, ("pattern", "cursor", "live", "limit"))
    params, patterns = dict(pairs), [value for name, value in pairs if name == "pattern"]
    if not patterns:
        raise BadRequest(400, "name the sessions to follow: /v1/follow?pattern=chat-*")
    if params.get("live", "sse") != "sse":
        raise BadRequest(400, "live must be sse; omit it to read one page")
    limit = params.get("limit", str(limits.page_messages_max))
    if not (limit.isascii() and limit.isdigit() and len(limit) < 19 and int(limit) > 0):
        raise BadRequest(400, "limit must be a whole number, 1 or more")
    is_live = "live" in params
    resumed = request.headers.get(b"last-event-id", b"").decode("latin-1") if is_live else ""
    cursor = resumed or params.get("cursor")
    return FollowQuery(check_patterns(patterns), cursor, is_live, min(int(limit), limits.page_messages_max))


def _row_of(message: Message) -> dict[str, Any]:
    row = {"session": message.session, "seq": message.seq, "sender": message.sender, "at": message.stored_at_us // 1000}
    try:
        row["text"] = message.body.decode()
    except UnicodeDecodeError:
        row["base64"] = base64.b64encode(message.body).decode()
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
    """Builds the response to one request. The constructor raises `BadRequest` or `UsageError` for a bad request.

    Call the methods inside an `async with` block on the attribute `subscription`.
    """

    def __init__(self, client: Client, query: FollowQuery, rights: Rights, limits: Limits) -> None:
        if not (readable := [pattern for pattern in rights.read if not pattern.startswith(HIDDEN)]):
            raise BadRequest(403, f"the token of {rights.name} may not read: ask the application for a token with that right")
        readable = _narrowed(readable, query.patterns)
        self._query, self._limits = query, limits
        self.subscription = PatternSubscription(
            parts_of(client), [readable, query.patterns], query.cursor, live=query.is_live, size_bytes=limits.page_bytes_max
        )

    async def page(self) -> HttpResponse:
        """Return the next stored messages. After `long_poll_ms`, stop searching and return the page and cursor so far."""
        rows, trimmed = list[dict[str, Any]](), dict[str, int]()
        room, is_up_to_date = self._limits.page_bytes_max, False
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._limits.long_poll_ms / 1000):
                while len(rows) < self._query.limit and room > 0 and not is_up_to_date:
                    try:
                        message = await anext(self.subscription)
                        rows.append(_row_of(message))
                        room -= cost_of_messages([message])
                    except HistoryTrimmed as error:
                        trimmed |= error.gone
                        room -= len(error.gone) * MESSAGE_OVERHEAD_BYTES
                    except StopAsyncIteration:
                        is_up_to_date = True
        cursor = self.subscription.cursor
        return json_response({"messages": rows, "trimmed": trimmed, "cursor": cursor, "upToDate": is_up_to_date})

    async def send_events(self, reader: LiveReader, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Send events until `reader` ends. On an error the stream just closes; the client gets the error when it reconnects."""
        cursor = self.subscription.cursor
        await send(self._event("control", {"cursor": cursor}))
        while not reader.is_over:
            event = asyncio.ensure_future(self._next_event())
            event.add_done_callback(lambda _: reader.wake())
            try:
                while not (event.done() or reader.is_over):
                    await reader.wait()
                    # Even without an event, the cursor may have moved past messages of sessions that do not match.
                    if not (event.done() or reader.is_over):
                        known, cursor = cursor, self.subscription.cursor
                        await send(KEEP_ALIVE if cursor == known else self._event("control", {"cursor": cursor}))
            finally:
                event.cancel()
            if not event.done() or (text := event.result()) is None:
                return
            cursor = self.subscription.cursor
            await send(text)

    async def _next_event(self) -> bytes | None:
        try:
            return self._event("data", [*map(_row_of, await self.subscription.batch())])
        except HistoryTrimmed as error:
            return self._event("trimmed", error.gone)
        except TrilogueError:
            return None

    def _event(self, name: str, value: Any) -> bytes:
        return b"event: %b\ndata:%b\nid:%b\n\n" % (name.encode(), json_of(value), self.subscription.cursor.encode())
