"""The routes that list a member's rooms, its unread counts and a room's members, and that mute or hide a room."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final

from trilogue.actors.protocol.ids import check_session
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.direct.read_positions import BATCH_ROOMS_MAX, COUNTED_MESSAGES_MAX
from trilogue.client.parts import ClientParts
from trilogue.client.rooms import (
    PAGE_ROOMS_MAX,
    Member,
    RoomScope,
    RoomSummary,
    described,
    names_of,
    rooms_in,
    unread_counts_in,
)
from trilogue.gateway import responses
from trilogue.gateway.auth.access import READ_PART, is_call
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.responses import BadRequest, HttpResponse, json_of, json_response
from trilogue.gateway.sync import events

PAGE_MEMBERS_MAX: Final = 1_000
SETTINGS_BYTES_MAX: Final = 256


class ListRoutes:
    """Each route raises `BadRequest` or `TrilogueError`. `class_names` returns those of the actors."""

    def __init__(self, parts: ClientParts, class_names: Callable[[], Awaitable[Collection[str]]]) -> None:
        self._parts = parts
        self._class_names = class_names

    async def unread_counts(self, call: AdmittedRequest) -> HttpResponse:
        sessions = [value for _, value in responses.query_of(call.request, ["session"])]
        if len(sessions) > 1:
            raise BadRequest(400, "give one session, or none to get all rooms")
        counts, messages = await unread_counts_in(self._parts, await self._scope(call), sessions[0] if sessions else None)
        self._charge(call, len(counts), messages // COUNTED_MESSAGES_MAX)
        return json_response({room: count._asdict() for room, count in counts.items() if call.access.may(READ_PART, room)})

    async def rooms(self, call: AdmittedRequest) -> HttpResponse:
        query = dict(responses.query_of(call.request, ["after", "limit", "hidden"]))
        limit = responses.whole_number("limit", query.get("limit", "50").encode(), PAGE_ROOMS_MAX, 1)
        scope, lasts = await self._scope(call), dict[str, bytes]()
        page, sessions = await rooms_in(self._parts, scope, query.get("after", ""), limit, responses.flag_of(query, "hidden"))

        async def encode_last(room: RoomSummary) -> None:
            if room.last is not None and not is_call(room.last):
                lasts[room.session] = events.preview((await self._parts.mutations.look(room.session)).properties, room.last)

        await for_each(page, encode_last, BATCH_ROOMS_MAX)
        self._charge(call, sessions, len(page) // 10)
        rows = []
        for room in page:
            if call.access.may(READ_PART, room.session):
                fields = {name: value for name, value in room._asdict().items() if name != "last"}
                is_visible = room.last is not None and call.access.may_see(room.last)
                last = lasts.get(room.session, b"null") if is_visible else b"null"
                rows.append(b'%b,"last":%b}' % (json_of(fields)[:-1], last))
        return responses.json_text_response(b"[%b]" % b",".join(rows))

    async def set_room(self, call: AdmittedRequest) -> HttpResponse:
        request = call.request
        await call.access.require(READ_PART, [request.name])
        responses.query_of(request, ())
        settings = responses.value_of(request.body) if len(request.body) <= SETTINGS_BYTES_MAX else None
        if not isinstance(settings, dict) or not settings.keys() <= {"muted", "hidden"}:
            raise BadRequest(400, 'send an object such as {"muted": true, "hidden": false}')
        await self._parts.positions.set_room(call.rights.name, request.name, settings.get("muted"), settings.get("hidden"))
        return HttpResponse(204)

    async def members(self, call: AdmittedRequest) -> HttpResponse:
        session, query = check_session(call.request.name), dict(responses.query_of(call.request, ["after", "limit", "joined"]))
        limit = responses.whole_number("limit", query.get("limit", "100").encode(), PAGE_MEMBERS_MAX, 1)
        await call.access.refresh()
        if not call.access.may_list(session):
            raise BadRequest(403, f"{call.rights.name} must be able to read and write {session!r} to list its members")
        joined = responses.flag_of(query, "joined") and call.access.may_see_joined(session)
        grants = await names_of(self._parts.links, session, query.get("after", ""), limit, joined)
        self._charge(call, len(grants), 0)
        sees_muted = call.access.may_grant(session)
        listed = await described(self._parts, session, grants)
        return json_response([_shown(one, sees_muted or one.name == call.rights.name) for one in listed])

    async def _scope(self, call: AdmittedRequest) -> RoomScope:
        class_names = await self._class_names()
        await call.access.refresh()
        return RoomScope(call.rights.name, call.access.granted, partial(call.access.may, "read"), class_names)

    def _charge(self, call: AdmittedRequest, names: int, requests: int) -> None:
        requests += names // self._parts.links.limits.http_request_sessions_max
        call.account.budget.spend(call.rights, asyncio.get_running_loop().time(), requests=requests)


def _shown(member: Member, with_muted: bool) -> dict[str, object]:
    fields = member._asdict()
    fields["last_seen"] = (seen_us := fields.pop("last_seen_us")) and seen_us // 1000
    if not with_muted:
        del fields["muted"]
    return fields
