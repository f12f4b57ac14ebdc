"""Lists sessions by merging the sorted listings of all partitions.

Names are spread evenly, so each partition is first asked for a little more than its share of the page. It is asked again until
it has no more sessions, or until its next one would sort after the end of the page. A store spends a bounded time on each
response, so a pattern that matches only a few of many names needs many requests.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from trilogue import wire
from trilogue.actors.protocol.errors import InvalidRange
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import SessionInfo
from trilogue.actors.protocol.name_filter import NameFilter, check_listing
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import check_count


@dataclass(slots=True)
class _PartitionScan:
    """The position of a listing in one partition. `ticket` comes from the last response, and is None if no sessions remain."""

    log: int
    after: str
    ticket: int | None = 0


async def list_sessions(
    links: Links, wanted: NameFilter, after: str, limit: int | None, on_long_scan: Callable[[], None] = lambda: None
) -> list[SessionInfo]:
    """Implement `Client.sessions`. `on_long_scan` is called whenever a store cuts a response short at its work limit."""
    check_listing(wanted.pattern, wanted.prefix, after)
    limit_max = links.limits.returned_items_max
    most = limit_max + 1 if limit is None else check_count("limit", limit, 1, limit_max)
    found = await links.across(partial(_listed, links, wanted, after, most, on_long_scan))
    if len(found) > limit_max:
        raise InvalidRange(f"more than {limit_max:,} sessions match: list them in pages, with after= and limit=")
    return found


async def _listed(
    links: Links, wanted: NameFilter, after: str, limit: int, on_long_scan: Callable[[], None], layout: Layout
) -> list[SessionInfo]:
    scans = [_PartitionScan(log, after) for log in layout.logs]
    share = limit / len(scans)
    count = min(limit, links.limits.returned_items_max, math.ceil(share + 2 * math.sqrt(share)))
    found: list[SessionInfo] = []
    while scans := [one for one in scans if one.ticket is not None and (len(found) < limit or one.after < found[-1].session)]:
        for page in await asyncio.gather(*(_next_page(links, wanted, scan, count) for scan in scans)):
            found += page
        found.sort()
        del found[limit:]
        for scan in scans:
            if scan.ticket:
                on_long_scan()
    return found


async def sessions_in(
    links: Links, log: int, wanted: NameFilter, first_count: int | None = None
) -> AsyncGenerator[list[SessionInfo]]:
    """Yield the selected sessions of one log in pages, sorted by name. The first page has at most `first_count`."""
    scan = _PartitionScan(log, "")
    most = links.limits.records_sessions_max
    yield await _next_page(links, wanted, scan, min(most, first_count or most))
    while scan.ticket is not None:
        yield await _next_page(links, wanted, scan, most)


async def _next_page(links: Links, wanted: NameFilter, scan: _PartitionScan, count: int) -> list[SessionInfo]:
    def read(response: Any) -> tuple[list[SessionInfo], int | None]:
        items, ticket = response
        page = [*map(SessionInfo._make, items)]
        previous = scan.after
        for one in page:
            if one.session <= previous:
                raise ValueError("the sessions are out of order")
            previous = one.session
        if ticket == 0 and not page:
            raise ValueError("the listing does not advance")
        return page, ticket

    request = wire.List(scan.log, *wanted, scan.after, scan.ticket or 0, count)
    page, scan.ticket = await links.ask(scan.log, read, request)
    if page:
        scan.after = page[-1].session
    return page
