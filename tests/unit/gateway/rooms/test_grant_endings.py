"""A grant ends with its session."""

import asyncio
from dataclasses import dataclass

import pytest

from in_process_system import TOKEN, in_system
from members import begun, holder, keyed_gateway, member
from trilogue.actors.protocol.limits import tuned
from trilogue.client import Client, Forbidden, Rights, UnexpectedSeq, new_token
from trilogue.client.direct.grants import Grants
from trilogue.cluster import App, Context

app = App("clubs")
STREAMS = "stream/room?offset=-1&live=sse", "follow?pattern=*&live=sse", "sync"


@app.actor
@dataclass
class Club:
    def invite(self, ctx: Context, name: str) -> None:
        ctx.grant(name, ctx.session)

    def dissolve(self, ctx: Context) -> None:
        ctx.forget()


async def remove_room(system, gateway, way: str) -> None:
    if way == "python":
        assert await system.client.delete("room")
    elif way == "conditional":
        assert await system.client.delete("room", expected_seq=1)
    elif way == "forget":
        assert await system.client.forget("room") == 1
    elif way == "http":
        assert (await holder(gateway, "admin", trim=["room"])("DELETE", "stream/room")).status == 204
    else:
        token = new_token(TOKEN, Rights("admin", trim=["room"]))
        async with Client("admin", address=",".join(system.known.addresses), token=token) as restricted:
            assert await restricted.delete("room")
            with pytest.raises(Forbidden):
                await restricted.delete("other")


@pytest.mark.part("web")
@pytest.mark.parametrize("way", ["python", "conditional", "forget", "http", "restricted"])
@in_system
async def test_no_former_member_reaches_the_next_session_of_that_name(system, way):
    client, names = system.client, [f"member-{k}" for k in range(8)]
    for name in names:
        await client.grant(name, "room")
        await client.grant(name, "other")
    await client.send("room", b'"picnic"')
    read = Grants.read

    async def read_slowly(*arguments):
        await asyncio.sleep(0.5)
        return await read(*arguments)

    async with keyed_gateway(system.new_client) as gateway:
        former = [member(gateway, name) for name in names]
        streams = [await begun(one("GET", path)) for one in former for path in STREAMS]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Grants, "read", read_slowly)  # The gateway's cache lags behind the revocations.
            await remove_room(system, gateway, way)
            await client.send("room", b'"dismissals"')
            requests = [request for one in former for request in (one("GET", "stream/room"), one("POST", "stream/room", 1))]
            assert {(await one).status for one in requests} == {403}
        assert [await client.grants(name) for name in names] == [{"other": "write"}] * len(names)
        assert b"room" not in (await former[0]("GET", "sessions")).body
        await client.grant(names[0], "room")
        assert b"dismissals" in (await former[0]("GET", "stream/room")).body
        await asyncio.sleep(1)
        assert not [one for one in streams[len(STREAMS) :] if b"dismissals" in one.body]
        await asyncio.gather(*(one.leave().task for one in streams))


@in_system
async def test_a_refused_deletion_and_a_trim_end_no_grant(system):
    client = system.client
    await client.grant("ann", "room")
    for _ in range(2):
        await client.send("room", b"1")
    with pytest.raises(UnexpectedSeq):
        await client.delete("room", expected_seq=1)
    await client.trim("room", before=3)
    assert await client.grants("ann") == {"room": "write"}


@in_system
async def test_a_session_without_messages_loses_its_grants_too(system):
    await system.client.grant("ann", "room")
    assert not await system.client.delete("room")
    assert await system.client.grants("ann") == {}


@pytest.mark.part("web")
@in_system
async def test_compacted_later_and_divided_grants_all_end(system):
    client, names = system.client, [f"member-{k}" for k in range(600)]
    await asyncio.gather(*(client.grant(name, room) for name in names for room in ("a", "b", "c")))
    for _ in range(100):
        await client.grant(names[0], "busy")
        await client.delete("busy")
    assert len(await system.bodies(f"$trilogue/grants/{names[0]}~")) < 150
    await system.take_over()
    client = await system.new_client().open()
    await client.delete("a")
    await system.divide(8)
    await client.grant("late", "b")
    await client.delete("b")
    assert [await client.grants(name) for name in (*names, "late")] == [{"c": "write"}] * len(names) + [{}]
    await client.close()


@pytest.mark.part("web")
@pytest.mark.parametrize("bounds", [tuned(grants_kept_max=kept) for kept in (0, 3, 12)], ids=["0", "3", "12"])
@in_system
async def test_grants_end_although_there_are_too_many_to_keep_in_memory(system):
    client, names = system.client, [f"member-{k}" for k in range(8)]
    for rooms, deleted in ("ab", "a"), ("acdefghijk", "aab"), ("b", "bcdefghij"):
        await asyncio.gather(*(client.grant(name, room) for name in names for room in rooms))
        for room in deleted:
            await client.delete(room)
            assert not [name for name in names if room in await client.grants(name)]
    assert [await client.grants(name) for name in names] == [{"k": "write"}] * len(names)


@in_system
async def test_an_actor_that_forgets_itself_ends_its_grants(system):
    club = system.client.actor(Club, "chess")
    async with system.working(app):
        await club.invite("ann")
        await club.dissolve()
        await club.invite("bob")
        await asyncio.sleep(1)
    assert [await system.client.grants(name) for name in ("ann", "bob")] == [{}, {"Club/chess": "write"}]


@in_system
async def test_a_deletion_waits_for_a_gateway_only_while_that_may_honour_a_grant(system):
    now = asyncio.get_running_loop().time  # It is virtual.
    async with keyed_gateway(system.new_client) as gateway:
        for room in "ab":
            await system.client.grant("ann", room)
            await system.client.send(room, b"1")
            assert (await member(gateway, "ann")("GET", f"stream/{room}")).status == 200
        async with asyncio.timeout(1):
            await system.client.delete("a")
    closed_at = now()
    await system.client.delete("b")
    assert 4.5 < now() - closed_at < 6
