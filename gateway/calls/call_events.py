"""Streams a call's events as server-sent events (docs/guides/web/calling-actors.md#long-calls). Rules:

1. An event's id is its position, followed by the system's `restore_number` if it has one. Last-Event-ID overrides `after`.
2. Only the stream of a call that has ended gets the event `end`. Any other stream just closes, also after an error, and its
   client learns the cause when it resumes.
3. The events are sent in small parts, each of which is charged to the member. Nothing is sent once the reader is over.
4. A long poll ends after its first events, or in place of its first keep-alive.
"""

import asyncio
import contextlib
import itertools
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.client.calls.events import CallEvent, EventSource
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.responses import COMMENT, BadRequest, Request, json_of, query_of
from trilogue.gateway.sessions.live import LiveReader
from trilogue.gateway.sessions.streams import suffix_of

SUFFIX: Final = "/events"
KEEP_ALIVE_S: Final = 4.0  # The JavaScript client replaces a connection that is silent for 8 s.
PART_BYTES: Final = 64 << 10
WINDOW_BYTES: Final = 256 << 10  # About this much is decoded at once, and held for a slow client.
_END: Final = b"event: end\ndata:{}\n\n"
_POSITION: Final = "[0-9]{1,16}"


def position_of(request: Request, restore: int) -> int:
    """Return the position after which a request reads. Raises `BadRequest`."""
    after = dict(query_of(request, ["after", "live"])).get("after", "0")
    if not re.fullmatch(_POSITION, after):
        raise BadRequest(400, "after must be the position of an event, or 0 for all events")
    if not (event_id := request.headers.get(b"last-event-id")):
        return int(after)
    if not (found := re.fullmatch(f"({_POSITION})(-r[0-9]+|)".encode(), event_id)):
        raise BadRequest(400, "Last-Event-ID must be the id of an event of this call")
    if found[2] != suffix_of(restore):
        raise BadRequest(400, "the system was restored from a backup since this event was read: begin again without its id")
    return int(found[1])


async def send_events(admitted: AdmittedRequest, source: EventSource, reader: LiveReader, restore: int) -> None:
    """Send the body of a response that has begun, and close `source`."""
    budget, clock = admitted.account.budget, asyncio.get_running_loop().time

    async def send(part: bytes) -> None:
        admitted.access.check_unchanged()
        await admitted.send({"type": "http.response.body", "body": part, "more_body": True})
        budget.spend(admitted.rights, clock(), size_bytes=len(part))
        await reader.pause(budget.wait_s(clock()))
        await asyncio.sleep(0)  # A long batch must not delay other requests.

    with contextlib.closing(source), contextlib.suppress(TrilogueError, BadRequest):
        parts: Iterable[bytes] = [COMMENT]
        is_poll, is_last = ("live", "long-poll") in query_of(admitted.request), False
        while True:
            for part in itertools.takewhile(lambda _: not reader.is_over, parts):
                await send(part)
            if reader.is_over or is_last:
                break
            events = await _next_batch(source, reader)
            has_ended = events == []
            is_last = has_ended or is_poll
            parts = _parts_of(events, restore) if events else [_END if has_ended else COMMENT]
    await admitted.send({"type": "http.response.body", "body": b""})


async def _next_batch(source: EventSource, reader: LiveReader) -> list[CallEvent] | None:
    """Return the next events, or None if the reader is woken or a keep-alive is due."""
    batch = asyncio.ensure_future(source.batch())
    waits: list[asyncio.Future[Any]] = [batch, reader.wait()]
    try:
        await asyncio.wait(waits, timeout=KEEP_ALIVE_S, return_when=asyncio.FIRST_COMPLETED)
        return batch.result() if batch.done() else None
    finally:
        batch.cancel()  # That consumes no event.


def _parts_of(events: list[CallEvent], restore: int) -> Iterator[bytes]:
    part, suffix = bytearray(), suffix_of(restore)
    for event in events:
        content = {"discards": event.discards} if event.discards else {"value": event.value}
        data = json_of({"position": event.position, "step": event.step, **content})
        part += b"id:%d%b\ndata:%b\n\n" % (event.position, suffix, data)
        if len(part) >= PART_BYTES or event is events[-1]:
            yield bytes(part)
            part.clear()
