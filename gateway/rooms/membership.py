"""How a member gets into rooms: `/v1/grants/MEMBER`, the bodies of `POST /v1/read`, and the search for its first message.

A token changes and sees only the grants of sessions that its claim `grant` matches. A member with grants also sees its own. A
request with one invalid or forbidden session changes nothing.
"""

import asyncio
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from itertools import takewhile
from typing import Any, Final

from trilogue.actors.protocol.format.grants import (
    Change,
    GrantTable,
    NewLevel,
    check_grantable,
    grant_of,
    grants_session,
    shown,
)
from trilogue.actors.protocol.format.read_positions import QueuedPosition
from trilogue.actors.protocol.globs import matcher
from trilogue.actors.protocol.ids import check_session
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND, wall_us
from trilogue.client.connection.queries import History, TimePosition
from trilogue.client.direct.grants import Grants
from trilogue.client.parts import ClientParts
from trilogue.gateway import responses
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.heavy_work import HeavyWork
from trilogue.gateway.responses import BadRequest, HttpResponse, json_response, parsing_s, query_of, value_of

GRANT_CHANGES_MAX: Final = 4_096
COMMIT_MESSAGES_MAX: Final = 100
COMMIT_US_MAX: Final = 5_000_000
"""A handler's grant and the messages of the same commit are stored in any order, usually within this time."""
CHANGES_MAX: Final = 10_000
NAME_S: Final = 5e-6
"""The estimated time to match one name."""


def positions_of(body: bytes, rights: Rights, sessions_max: int) -> tuple[dict[str, Any], list[str]]:
    """Parse the body of `POST /v1/read`. Also return the sessions that no pattern of the token allows. Raises `BadRequest`."""
    positions, may_read = responses.value_of(body), rights.may("read")
    if not isinstance(positions, dict) or len(positions) > sessions_max:
        raise BadRequest(400, f'send up to {sessions_max} sessions with the last seq that was read in each: {{"kitchen": 17}}')
    for session, seq in positions.items():
        if isinstance(seq, dict) and {"seq"} <= seq.keys() <= {*QueuedPosition._fields} and {*map(type, seq.values())} == {int}:
            positions[session] = QueuedPosition(**seq)
        elif isinstance(seq, list | dict):
            raise BadRequest(400, f"the seq of {session!r:.100} must be a whole number or null")
    unmatched = [session for session, seq in positions.items() if seq is not None and not may_read(check_session(session))]
    return positions, unmatched


async def seq_at_joining(parts: ClientParts, member: str, session: str, since: datetime, *, is_granted: bool) -> int:
    """Return the session's last seq when the member got its grant or joined, or at `since` if that is later or unknown.

    Each log has its own clock, so times are compared as ages. The room's clock is read first, which errs towards earlier seqs.
    """
    history = parts.history
    room_us, now_us = (await _now_in(history, session)).time_us, wall_us()
    age_us_max, ages_us, grant = now_us - (since - EPOCH) // MICROSECOND, [], None
    if is_granted:
        grants = await _now_in(history, grants_session(member))
        grant = await _first_grant(history, grants_session(member), grants, session, age_us_max + COMMIT_US_MAX)
        ages_us.append(age_us_max if grant is None else grants.time_us - grant.stored_at_us)
    positions = await parts.positions.load(member)
    if session in positions.positions and session in positions.changes:
        ages_us.append(now_us - 1000 * positions.changes[session].at_ms)
    at_us = max(0, room_us - max(0, min(age_us_max, max(ages_us, default=age_us_max))))
    seq = (await history.seek([session], EPOCH + at_us * MICROSECOND, with_gone=True))[session].start(0)
    if grant is not None and grant.sender.startswith("@"):
        earlier = reversed(await history.left(session, max(0, seq - COMMIT_MESSAGES_MAX), seq))
        seq -= len([*takewhile(lambda one: one.sender == grant.sender and at_us - one.stored_at_us < COMMIT_US_MAX, earlier)])
    return seq


async def _now_in(history: History, session: str) -> TimePosition:
    return (await history.seek([session], timedelta(0)))[session]


async def _first_grant(history: History, grants: str, now: TimePosition, session: str, age_us_max: int) -> Message | None:
    """Return the first change within this age that has granted the session permanently, unless it may be compacted."""
    start = (await history.seek([grants], EPOCH + max(0, now.time_us - age_us_max) * MICROSECOND))[grants]
    if now.last_seq - start.seq > GRANT_CHANGES_MAX:
        return None
    table, found = GrantTable(), None
    for message in await history.left(grants, start.seq - 1, now.last_seq):
        was_granted = session in table.levels
        table.take(message.body)
        if session in table.levels and not was_granted:
            found = message
    return found


async def serve_grants(call: AdmittedRequest, grants: Grants, work: HeavyWork, limits: Limits) -> HttpResponse:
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
        case "read" | "write" | "moderate":
            return NewLevel(value)
        case {"level": "read" | "write" | "moderate" as level, "after": after, **others} if not others:
            return grant_of(level, after)
    forms = '"read", "write", "moderate", null, or an object such as {"level": "write", "after": 17}'
    raise BadRequest(400, f"the grant of {session!r} must be {forms}")
