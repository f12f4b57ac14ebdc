"""`GET /v1/sessions`: the sessions that the token's patterns allow, merged with the granted ones."""

import glob
import re
from collections.abc import Callable
from typing import Final, NamedTuple

from trilogue.actors.protocol.messages import SessionInfo
from trilogue.actors.protocol.name_filter import NameFilter
from trilogue.actors.protocol.rights import CALL, Rights
from trilogue.client.connection.links import Links
from trilogue.client.reading.listing import list_sessions
from trilogue.gateway.auth.access import Access
from trilogue.gateway.responses import BadRequest, HttpResponse, Request, json_response, query_of

PAGE_SESSIONS, PAGE_SESSIONS_MAX = 100, 1_000
_LIMIT: Final = re.compile(r"[1-9][0-9]{0,15}")
_PARAMETERS: Final = ("pattern", "prefix", "after", "limit")
GRANTS_PER_SEARCH: Final = 200


class ListingQuery(NamedTuple):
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


async def find_page(links: Links, query: ListingQuery, access: Access, charge: Callable[[], None]) -> list[SessionInfo]:
    """Return the page of the sessions that the member's patterns or grants allow. `charge` is called for each long search."""
    wanted, after, limit = query
    await access.refresh()
    page = await list_sessions(links, wanted, after, limit, charge)
    granted = sorted(name for name in access.granted if name > after and name.startswith(wanted.prefix))
    for at in range(0, len(granted), GRANTS_PER_SEARCH):
        if len(page) == limit and page[-1].session < granted[at]:
            break
        literals = tuple(map(glob.escape, granted[at : at + GRANTS_PER_SEARCH]))
        found = await list_sessions(links, wanted._replace(readable=literals), after, limit, charge)
        known = {one.session: one for one in (*page, *found) if access.may(CALL, one.session)}
        page = sorted(known.values())[:limit]
    return [_visible_part(one, access.hidden_upto(one.session)) for one in page]


def _visible_part(info: SessionInfo, hidden_upto: int) -> SessionInfo:
    session, first_seq, last_seq, at_us = info
    first_seq = max(first_seq, min(hidden_upto, last_seq) + 1)
    return SessionInfo(session, first_seq, last_seq, at_us if first_seq <= last_seq else None)
