"""`GET` and `POST /v1/grants/MEMBER`, by which a back end reads and changes a member's grants. Rules:

1. A token changes and sees only the sessions that its claim `grant` matches. A member with grants also sees its own.
2. A request with one invalid or forbidden session changes nothing.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from trilogue.actors.protocol.format.grants import Change, change_of, check_grantable, grant_of, grants_session, shown
from trilogue.actors.protocol.globs import matcher
from trilogue.actors.protocol.limits import Limits
from trilogue.client.direct.grants import Grants
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.heavy_work import HeavyWork
from trilogue.gateway.responses import BadRequest, HttpResponse, json_response, parsing_s, query_of, value_of

CHANGES_MAX: Final = 10_000
NAME_S: Final = 5e-6
"""The estimated time to match one name."""


async def serve_grants(call: AdmittedRequest, grants: Grants, work: HeavyWork, limits: Limits) -> HttpResponse:
    """Respond to a request, whose name is the member's. Raises `BadRequest` or `TrilogueError`."""
    request, rights = call.request, call.rights
    query_of(request, ())
    grants_session(request.name)
    if request.method == "GET" and rights.grants and request.name == rights.name:
        await call.access.refresh()
        return json_response({session: shown(grant) for session, grant in sorted(call.access.granted.items())})
    if not rights.grant:
        raise BadRequest(403, f'the token of {rights.name} may not read or change grants: that needs the claim "grant"')
    if request.method == "GET":
        levels = await grants.of(request.name)
        sessions = len(levels)
        response = await work.run(call, sessions * NAME_S, _listed, levels, rights.grant)
    else:
        estimate_s = parsing_s(request.body) + min(request.body.count(b":"), CHANGES_MAX) * NAME_S
        changes = await work.run(call, estimate_s, _changes_of, request.body, rights.name, rights.grant)
        sessions = len(changes)
        await grants.give(request.name, changes)
        response = HttpResponse(204)
    call.account.budget.spend(rights, asyncio.get_running_loop().time(), requests=sessions // limits.http_request_sessions_max)
    return response


def _listed(levels: Mapping[str, object], patterns: Sequence[str]) -> HttpResponse:
    is_visible = matcher((*patterns,))
    return json_response({session: level for session, level in levels.items() if is_visible(session)})


def _changes_of(body: bytes, granter: str, patterns: Sequence[str]) -> dict[str, Change]:
    changes, may_grant = value_of(body), matcher((*patterns,))
    if not isinstance(changes, dict) or len(changes) > CHANGES_MAX:
        raise BadRequest(400, f'send an object with up to {CHANGES_MAX} sessions: {{"kitchen": "write", "attic": null}}')
    for session in changes:
        if not may_grant(check_grantable(session)):
            raise BadRequest(403, f"the token of {granter} may not grant or revoke session {session!r}: nothing was changed")
    return {session: _grant_in(session, value) for session, value in changes.items()}


def _grant_in(session: str, value: object) -> Change:
    match value:
        case None:
            return None
        case "read" | "write":
            return change_of(value == "write", None)
        case {"level": "read" | "write" as level, "after": after, **others} if not others:
            return grant_of(level == "write", after)
    forms = '"read", "write", null, or an object such as {"level": "write", "after": 17}'
    raise BadRequest(400, f"the grant of {session!r} must be {forms}")
