"""Reads a call's events for the console, a page of stored records at a time. Unlike the public route, it never waits."""

from __future__ import annotations

from contextlib import aclosing
from typing import Final, NamedTuple

from trilogue.client.commits.commits import GroupSessionNames
from trilogue.client.commits.event_log import events_of, last_before, pages, record_of
from trilogue.client.commits.partition_io import PartitionAccess
from trilogue.durable.management.timeline.values import value_of
from trilogue.gateway.console.views import VALUE_BYTES_MAX
from trilogue.gateway.responses import HttpResponse, json_response

SHOWN_EVENTS_MAX: Final = 200


class RecordPage(NamedTuple):
    """Consecutive records of an actor's events. `upto` is the number of the last one, and `head` that of the newest."""

    bodies: list[bytes]
    upto: int
    head: int


async def read_records(
    session: str, seq: int, after: int | None, access: PartitionAccess, names: GroupSessionNames
) -> RecordPage:
    """Return the records that follow the number `after`, or else the first ones that may belong to the call `seq`."""
    name = events_of(names, session)
    head = (await access.heads([name]))[name]
    if after is None:
        after, _ = await last_before(access.history, name, seq, head)
    async with aclosing(pages(access.history, name, after, head)) as stored:
        async for upto, bodies in stored:
            return RecordPage(bodies, upto, head)
    return RecordPage([], after, head)


def events_response(page: RecordPage, seq: int) -> HttpResponse:
    """Return the call's last events in this page, and the positions of earlier pages' events that it discards. Pure."""
    events: dict[int, tuple[str, bytes]] = {}
    discards: list[int] = []
    has_more = page.upto < page.head
    for record in map(record_of, page.bodies):
        if record.ended >= seq:
            has_more = False
            break
        position = record.after
        for group in record.groups if record.seq == seq else ():
            step = group.steps[-1] if group.steps else ""
            events |= {at: (step, value) for at, value in enumerate(group.values, position + 1)}
            discards += [at for at in group.discards if events.pop(at, None) is None]
            position += group.events
    shown = [
        {"position": at, "step": step, "value": value_of(value.decode(errors="replace"), VALUE_BYTES_MAX)}
        for at, (step, value) in [*events.items()][-SHOWN_EVENTS_MAX:]
    ]
    omitted = len(events) - len(shown)
    return json_response({"events": shown, "omitted": omitted, "discards": discards, "after": page.upto, "has_more": has_more})
