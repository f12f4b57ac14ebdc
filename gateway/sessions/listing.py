"""Listing sessions (`GET /v1/sessions`) and reading from a point in time (the parameter `since`) over HTTP. No I/O."""

import re
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from trilogue.actors.protocol.messages import SessionInfo
from trilogue.actors.protocol.name_filter import NameFilter
from trilogue.actors.protocol.rights import Rights
from trilogue.cluster.config.quantities import parse_time
from trilogue.gateway.responses import BadRequest, HttpResponse, Request, json_response, query_of

PAGE_SESSIONS, PAGE_SESSIONS_MAX = 100, 1_000
_LIMIT: Final = re.compile(r"[1-9][0-9]{0,15}")
_UNESCAPED_PLUS: Final = re.compile(r"(:\d\d(?:\.\d+)?) (\d\d(?::?\d\d)?)$")
_PARAMETERS: Final = ("pattern", "prefix", "after", "limit")


class ListingQuery(NamedTuple):
    """The parsed query of a listing, restricted to what the member may read."""

    wanted: NameFilter
    after: str
    limit: int


def listing_query_of(request: Request, rights: Rights) -> ListingQuery:
    """Parse the query of `GET /v1/sessions`. Raises `BadRequest`."""
    pairs = query_of(request)
    given = dict(pairs)
    if len(given) < len(pairs) or given.keys() - _PARAMETERS:
        raise BadRequest(400, f"a listing takes these parameters, each at most once: {', '.join(_PARAMETERS)}")
    if not _LIMIT.fullmatch(limit := given.get("limit", str(PAGE_SESSIONS))):
        raise BadRequest(400, "limit must be a whole number, 1 or more")
    wanted = NameFilter(given.get("pattern", "*"), given.get("prefix", ""), tuple(rights.read))
    return ListingQuery(wanted, given.get("after", ""), min(int(limit), PAGE_SESSIONS_MAX))


def listed(query: ListingQuery, page: list[SessionInfo]) -> HttpResponse:
    """Return the response to a listing. `at` is in Unix milliseconds, as in a read with `view=messages`."""
    rows = [
        {"session": session, "first_seq": first_seq, "last_seq": last_seq, "at": None if at_us is None else at_us // 1000}
        for session, first_seq, last_seq, at_us in page
    ]
    return json_response({"sessions": rows, "next": page[-1].session if len(page) == query.limit else None})


def since_of(text: str) -> datetime | timedelta:
    """Parse the parameter `since`. The plus sign of a time zone may have become a space in the URL. Raises `BadRequest`."""
    try:
        since = parse_time(_UNESCAPED_PLUS.sub(r"\1+\2", text))
    except ValueError as error:
        raise BadRequest(400, f"since must be an age such as 10m, or a time such as 2030-01-31T09:30Z: {error}") from None
    if isinstance(since, datetime) and since.tzinfo is None:
        raise BadRequest(400, "since needs a time of day with a time zone, as in 2030-01-31T09:30Z")
    return since
