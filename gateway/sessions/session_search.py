"""Finds the sessions of `GET /v1/sessions`: those that the token's patterns allow, merged with the granted ones."""

import glob
from collections.abc import Callable
from typing import Final

from trilogue.actors.protocol.messages import SessionInfo
from trilogue.actors.protocol.rights import CALL
from trilogue.client.connection.links import Links
from trilogue.client.reading.listing import list_sessions
from trilogue.gateway.auth.access import Access
from trilogue.gateway.sessions.listing import ListingQuery

GRANTS_PER_SEARCH: Final = 200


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
