"""Every route of the gateway, tried by a member, a reader, a removed member and a stranger."""

import asyncio
import contextlib
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest

from asgi import AsgiRequest
from in_process_system import in_system
from members import BOUND_S, begun, holder, keyed_gateway, member
from trilogue.cluster import App, Context, caller_may_signal, exposed, read_only

app = App("club")
SECRET = "the plan"
ROOM, ACTOR = "war-room", "Desk/war"
PEOPLE = "member", "reader", "removed", "stranger"


@app.actor
@dataclass
class Desk:
    @exposed
    @caller_may_signal("answer")
    def note(self, ctx: Context) -> str:
        ctx.emit(SECRET)
        return SECRET

    @exposed
    @read_only
    def peek(self) -> str:
        return SECRET

    @exposed
    async def hang(self) -> None:
        await asyncio.sleep(3_000)


class Row(NamedTuple):
    """A request, and the status for each of `PEOPLE`. `shows` is in the response only for those who have a grant."""

    method: str
    path: str
    statuses: tuple[int, int, int, int]
    value: Any = b""
    shows: str = ""


READ, FILTERED, NOBODY = (200, 200, 403, 403), (200, 200, 200, 200), (403, 403, 403, 403)
CONSOLE = "/console/api/"


def write(status: int) -> tuple[int, int, int, int]:
    return status, 403, 403, 403


TABLE = [
    Row("GET", f"stream/{ROOM}", READ, shows=SECRET),
    Row("GET", f"stream/{ROOM}?view=messages", READ, shows=SECRET),
    Row("GET", f"stream/{ROOM}?view=edits", READ),
    Row("GET", f"stream/{ROOM}?since=10m", READ, shows=SECRET),
    Row("GET", f"stream/{ROOM}?offset=-1&live=sse", READ, shows=SECRET),
    Row("GET", f"stream/{ROOM}?offset=-1&live=long-poll", READ, shows=SECRET),
    Row("HEAD", f"stream/{ROOM}", READ),
    Row("PUT", f"stream/{ROOM}", write(200)),
    Row("POST", f"stream/{ROOM}", write(204), "hello"),
    Row("DELETE", f"stream/{ROOM}", NOBODY),
    Row("POST", f"stream/{ACTOR}", NOBODY, "no call"),
    Row("POST", f"batch/{ROOM}", write(200), [1, 2]),
    Row("PUT", f"message/{ROOM}/1", NOBODY, "not mine"),
    Row("PUT", f"message/{ROOM}/SEQ", write(204), "edited"),
    Row("DELETE", f"message/{ROOM}/SEQ", write(204)),
    Row("POST", f"signal/{ROOM}", write(204), {"typing": True}),
    Row("GET", "sessions", FILTERED, shows=ROOM),
    Row("GET", "follow?pattern=war-*", FILTERED, shows=SECRET),
    Row("GET", "follow?pattern=war-*&live=sse", FILTERED, shows=SECRET),
    Row("GET", "sync", FILTERED, shows=ROOM),
    Row("POST", "read", (204, 204, 403, 403), {ROOM: 1}),
    Row("GET", "unread-counts", FILTERED, shows=ROOM),
    Row("GET", "rooms", FILTERED, shows=ROOM),
    Row("POST", f"rooms/{ROOM}", (204, 204, 403, 403), {"muted": True}),
    Row("GET", f"members/{ROOM}", write(200)),
    Row("GET", f"members/{ACTOR}", NOBODY),
    Row("GET", f"presence?session={ROOM}", FILTERED),
    Row("GET", "retention", NOBODY),
    Row("GET", "me", FILTERED),
    Row("POST", "token/other", NOBODY),
    Row("GET", "grants/NAME", FILTERED, shows=ROOM),
    Row("GET", "grants/other", NOBODY),
    Row("POST", "grants/NAME", NOBODY, {ROOM: "write"}),
    Row("GET", "stream/$trilogue/grants/NAME~", NOBODY),
    Row("POST", "stream/$trilogue/grants/NAME~", NOBODY, {"write": [ROOM]}),
    Row("DELETE", "stream/$trilogue/grants/NAME~", NOBODY),
    Row("DELETE", "message/$trilogue/grants/NAME~/1", NOBODY),
    Row("GET", f"actor/{ACTOR}/peek", READ, shows=SECRET),
    Row("POST", f"actor/{ACTOR}/peek", READ, {}, SECRET),
    Row("POST", f"actor/{ACTOR}/note", write(200), {}),
    Row("POST", f"actor/{ACTOR}/note?one_way=true", write(202), {}),
    Row("GET", f"result/{ACTOR}/1", NOBODY),
    Row("GET", f"result/{ACTOR}/1/events", NOBODY),
    Row("GET", f"result/{ACTOR}/2", write(200)),
    Row("GET", f"result/{ACTOR}/2/events", write(200)),
    Row("GET", f"stream/{ACTOR}", NOBODY),
    Row("POST", f"result/{ACTOR}/1/cancel", NOBODY),
    Row("POST", f"result/{ACTOR}/1/signals/answer", NOBODY, True),
    Row("POST", f"result/{ACTOR}/2/cancel", write(200)),
    Row("POST", f"result/{ACTOR}/2/signals/answer", write(200), True),
    Row("POST", f"result/{ACTOR}/2/signals/approval", NOBODY, True),
    Row("GET", "openapi.json", FILTERED, shows="/v1/actor/Desk"),
    Row("GET", f"{CONSOLE}me", FILTERED),
    Row("GET", f"{CONSOLE}system", NOBODY),
    Row("GET", f"{CONSOLE}doctor", NOBODY),
    Row("GET", f"{CONSOLE}classes", FILTERED, shows="Desk"),
    Row("GET", f"{CONSOLE}calls?class=Desk", NOBODY),
    Row("GET", f"{CONSOLE}failures", NOBODY),
    Row("GET", f"{CONSOLE}failure?class=Desk&method=note&error_type=KeyError", NOBODY),
    Row("GET", f"{CONSOLE}selection?class=Desk&method=note&error_type=KeyError", NOBODY),
    Row("POST", f"{CONSOLE}resume", NOBODY, {"calls": [{"class": "Desk", "id": "war", "seq": 1, "failed_us": 1}]}),
    Row("GET", f"{CONSOLE}marks?class=Desk&id=war", NOBODY),
    Row("GET", f"{CONSOLE}timeline?class=Desk&id=war", NOBODY),
    Row("GET", f"{CONSOLE}events?class=Desk&id=war&seq=1", NOBODY),
    Row("GET", f"{CONSOLE}state?class=Desk&id=war", NOBODY),
    Row("GET", f"{CONSOLE}messages?session={ROOM}", READ, shows=SECRET),
    Row("POST", f"{CONSOLE}action", NOBODY, {"action": "pause", "session": ACTOR, "group": "club"}),
]


@contextlib.asynccontextmanager
async def club(system):
    """Yield a gateway. Each of `PEOPLE` but the stranger has a grant, and has used it."""
    async with system.working(app), keyed_gateway(system.new_client) as gateway:
        host = holder(gateway, "host", read=["*"], write=["*"])
        await host("PUT", f"stream/{ROOM}")
        await host("POST", f"stream/{ROOM}", SECRET)
        await system.client.actor(Desk, "war").note()
        for name in PEOPLE[:3]:
            for session in (ROOM, ACTOR):
                await system.client.grant(name, session, write=name != "reader")
            assert (await member(gateway, name)("POST", "read", {ROOM: 0})).status == 204
        await system.client.grant("stranger", "another-room")
        yield gateway


async def response_to(request: AsgiRequest) -> AsgiRequest:
    """Return a request once it has ended, or has streamed for a second."""
    await asyncio.wait([request.task], timeout=1)
    await begun(request)
    return await request.leave()


@in_system
async def test_the_table_has_a_row_for_every_route(system):
    async with keyed_gateway(system.new_client) as gateway:
        routes = {(method, route) for route, methods in gateway._routes.items() for method in methods}
        routes |= {("GET", CONSOLE + name) for name in gateway._console._reads}
    paths = [(row.method, row.path.partition("?")[0]) for row in TABLE]
    is_tried = lambda method, route: any(  # noqa: E731
        method == its_method and (path.startswith(route) if route.endswith("/") else path == route)
        for its_method, path in paths
    )
    assert len(routes) > 20
    assert [one for one in routes if not is_tried(*one)] == []


@pytest.mark.part("web")
@in_system
async def test_every_route_honours_grants(system):
    async with club(system) as gateway:
        own_seqs = {}
        for name in ("member", "removed"):
            own_seqs[name] = int((await member(gateway, name)("POST", f"stream/{ROOM}", "mine")).headers["stream-next-offset"])
        for session in (ROOM, ACTOR):
            await system.client.revoke("removed", session)
        await asyncio.sleep(BOUND_S)
        wrong = []
        for row in TABLE:
            for name, status in zip(PEOPLE, row.statuses, strict=True):
                path = row.path.replace("NAME", name).replace("SEQ", str(own_seqs.get(name, 1)))
                response = await response_to(member(gateway, name)(row.method, path, row.value))
                is_shown = bool(row.shows) and row.shows.encode() in response.body
                if (response.status, is_shown) != (status, bool(row.shows) and name in ("member", "reader")):
                    wrong.append((name, row.method, path, response.status, response.body[:200]))
        assert wrong == []
        senders = {message.sender for session in (ROOM, ACTOR) for message in await system.client.history(session, after=0)}
        assert senders == {"host", "alice", "member", "removed"}
        assert [one.seq for one in await system.client.history(ROOM) if one.sender == "removed"] == [own_seqs["removed"]]


OPEN_READS = {
    "events": ("GET", f"stream/{ROOM}?offset=now&live=sse", b"", 200),
    "long poll": ("GET", f"stream/{ROOM}?offset=now&live=long-poll", b"", 403),
    "call": ("POST", f"actor/{ACTOR}/hang", {}, 403),
    "result": ("GET", f"result/{ACTOR}/SEQ", b"", 403),
    "call events": ("GET", f"result/{ACTOR}/SEQ/events", b"", 200),
}
MANY_ROOMS = "follow?pattern=*&cursor=now&live=sse", "sync"


@pytest.mark.part("web")
@in_system
async def test_a_revocation_ends_every_kind_of_open_read_on_every_gateway(system):
    async with club(system) as first, keyed_gateway(system.new_client) as second:
        opened = {}
        for name in ("removed", "member"):
            seq = (await member(first, name)("POST", f"actor/{ACTOR}/hang", {}, prefer="respond-async")).json["seq"]
            reads = [(method, path.replace("SEQ", str(seq)), value) for method, path, value, _ in OPEN_READS.values()]
            opened[name] = [member(gateway, name)(*read) for gateway in (first, second) for read in reads]
        wide = {name: [member(second, name)("GET", path) for path in MANY_ROOMS] for name in opened}
        await asyncio.sleep(2)
        assert not any(one.task.done() for one in opened["removed"])
        for session in (ROOM, ACTOR):
            await system.client.revoke("removed", session)
        await asyncio.sleep(BOUND_S)
        assert [one.task.done() and one.status for one in opened["removed"]] == 2 * [one[3] for one in OPEN_READS.values()]
        assert not any(one.task.done() for one in (*opened["member"], *wide["member"]))
        await system.client.send(ROOM, b'"too late"')
        await asyncio.sleep(1)
        assert all(b"too late" in one.body for one in (opened["member"][0], opened["member"][1], *wide["member"]))
        assert not any(b"too late" in one.body for one in (*opened["removed"], *wide["removed"]))
        for one in (*opened["member"], *wide["member"], *wide["removed"]):
            await one.leave()


@pytest.mark.parametrize("method", ["POST", "GET"])
@in_system
async def test_a_request_that_waited_for_admission_is_checked_afterwards(system, method):
    async with club(system) as gateway:
        slow = member(gateway, "removed", requests_per_s=1)
        queued = [slow(method, f"stream/{ROOM}", "late" if method == "POST" else b"") for _ in range(20)]
        await asyncio.sleep(1)
        await system.client.revoke("removed", ROOM)
        await asyncio.sleep(BOUND_S)
        waiting = [one for one in queued if not one.task.done()]
        assert {(await one).status for one in waiting} == {403}
