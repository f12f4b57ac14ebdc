"""Reads a call's events for the console, a page of stored records at a time. Unlike the public route, it never waits."""

from collections.abc import Mapping
from contextlib import aclosing
from typing import Any, Final, NamedTuple

from trilogue.client.commit_io.event_reader import last_before, pages
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.event_log import events_of, record_of
from trilogue.durable.management.timeline.steps import value_of
from trilogue.gateway.console.views import VALUE_BYTES_MAX
from trilogue.gateway.console.whole_values import link_values

SHOWN_EVENTS_MAX: Final = 200


class RecordPage(NamedTuple):
    """Consecutive records of an actor's events. They follow the number `after`, up to `upto`. `head` is the newest one's."""

    bodies: list[bytes]
    after: int
    upto: int
    head: int


async def read_records(
    session: str, seq: int, after: int | None, last: int | None, access: PartitionAccess, names: GroupSessionNames
) -> RecordPage:
    """Return the records that follow the number `after`, or else the first ones that may belong to the call `seq`.

    With `last`, the page ends there, however many records have followed.
    """
    name = events_of(names, session)
    head = (await access.heads([name]))[name]
    if after is None:
        after, _ = await last_before(access.history, name, seq, head)
    async with aclosing(pages(access.history, name, after, min(head, last or head))) as stored:
        async for upto, bodies in stored:
            return RecordPage(bodies, after, upto, head)
    return RecordPage([], after, after, head)


def events_report(page: RecordPage, seq: int, actor: Mapping[str, str]) -> dict[str, Any]:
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
    link_values(shown, "events", {**actor, "seq": seq, "after": page.after, "upto": page.upto})
    omitted = len(events) - len(shown)
    return {"events": shown, "omitted": omitted, "discards": discards, "after": page.upto, "has_more": has_more}
