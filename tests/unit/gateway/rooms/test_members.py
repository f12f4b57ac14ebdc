"""Who may see a room's members, what a moderator may do, and what the new calls say to bad input."""

import asyncio

import pytest

from in_process_system import in_system
from members import begun, holder, keyed_gateway, member
from trilogue import TerminalError
from trilogue.client import InvalidRange, InvalidSession, Prefix, UsageError
from trilogue.client import rooms as client_rooms


@in_system
async def test_members_see_neither_removed_members_nor_who_has_muted(system):
    client = system.client
    for name in "ann", "bob", "gone":
        await client.grant(name, "room")
        await client.read("room", 0, member=name)
        await client.set_room("room", muted=True, member=name)
    await client.revoke("gone", "room")
    async with keyed_gateway(system.new_client) as gateway:
        listed = (await member(gateway, "ann")("GET", "members/room?joined=true")).json
        assert [(one["name"], one.get("muted")) for one in listed] == [("ann", True), ("bob", None)]
        listed = (await holder(gateway, "eve", read=["room"], write=["room"])("GET", "members/room?joined=true")).json
        assert [(one["name"], one["right"]) for one in listed] == [("ann", "write"), ("bob", "write"), ("gone", None)]
        assert (await holder(gateway, "eve", write=["room"])("GET", "members/room")).status == 403


@in_system
async def test_only_a_member_who_may_write_watches_presence(system):
    await system.client.grant("ann", "room")
    await system.client.grant("fan", "room", write=False)
    async with keyed_gateway(system.new_client) as gateway:
        stream = await begun(member(gateway, "fan")("GET", "sync"))
        await asyncio.sleep(1)
        assert (await member(gateway, "ann")("GET", "presence?session=room")).body.endswith(b'"connected":["fan"]}\n\n')
        assert (await member(gateway, "fan")("GET", "presence?session=room")).body.endswith(b'"connected":[]}\n\n')
        watch = await begun(member(gateway, "ann")("GET", "presence?session=room&live=sse"))
        await system.client.grant("ann", "room", write=False)
        async with asyncio.timeout(5):
            await watch
        await stream.leave()


@in_system
async def test_a_member_who_is_forgotten_while_connected_leaves_no_time_behind(system):
    await system.client.grant("ann", "room")
    async with keyed_gateway(system.new_client) as gateway:
        stream = await begun(member(gateway, "ann")("GET", "sync"))
        await asyncio.sleep(1)
        await system.client.forget("~read/ann")
        await stream.leave()
        await asyncio.sleep(10)
    assert [one.last_seen_us for one in await system.client.members("room")] == [None]
    assert await system.client.history("~read/ann") == []


@in_system
async def test_a_moderator_erases_what_it_sees_and_the_check_gets_the_original(system):
    drafts = []

    def check(draft):
        drafts.append((draft.kind, draft.body, draft.original[1:3], draft.original.stored_at_us))
        if draft.original.seq == 3:
            raise TerminalError("too late")
        return b'"checked"'

    client = system.client
    assert (await client.create("room"), await client.create("room")) == (True, False)
    for number in range(4):
        await client.send("room", b"%d" % number, sender="bob")
    await client.grant("ann", "room", moderate=True, after=1)
    await client.grant("bob", "room")
    await client.grant("eve", "room")
    times = [one.stored_at_us for one in await client.history("room")]
    async with keyed_gateway(system.new_client, before_write=check) as gateway:
        ann, bob, eve = (member(gateway, name) for name in ("ann", "bob", "eve"))
        assert [(await ann("DELETE", f"message/room/{seq}")).status for seq in (1, 2, 2, 3, 9)] == [403, 204, 204, 422, 404]
        refused = ann("PUT", "message/room/4", "mine"), ann("DELETE", "stream/room"), eve("DELETE", "message/room/4")
        assert [(await one).status for one in refused] == [403] * 3
        assert (await bob("PUT", "message/room/4", "new")).status == 204
    assert drafts == [
        ("erasure", b"1", (2, "bob"), times[1]),
        ("erasure", b"2", (3, "bob"), times[2]),
        ("edit", b'"new"', (4, "bob"), times[3]),
    ]
    assert await system.bodies("room") == [b"0", b"", b"2", b'"checked"']


@in_system
async def test_a_large_room_is_listed_in_several_requests(system):
    names = [f"member-{k:02}" for k in range(40)]
    await asyncio.gather(*(system.client.grant(name, "room") for name in names[::2]))
    await asyncio.gather(*(system.client.read("room", 0, member=name) for name in names[1::2]))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client_rooms, "REQUEST_MEMBERS_MAX", 3)
        assert [one.name for one in await system.client.members("room", joined=True)] == names
        assert [one.name for one in await system.client.members("room", after=names[4], limit=7)] == names[6:20:2]


@in_system
async def test_a_list_follows_trims_and_looks_behind_many_quiet_messages(system):
    client = system.client
    for room in "abc":
        await client.send(room, room.encode(), sender="bob")
        await client.read(room, 0)
    await client.send_batch("a", [b"+1"] * 100, headers={"trilogue-quiet": "true"}, sender="bob")

    async def listed():
        return [(one.session, one.last and one.last.body, one.unread) for one in await client.rooms(read=[Prefix("")])]

    assert await listed() == [("c", b"c", 1), ("b", b"b", 1), ("a", b"a", 1)]
    await client.trim("c", before=2)
    await client.trim("a", before=50)
    assert await listed() == [("b", b"b", 1), ("a", None, 0), ("c", None, 0)]


@in_system
async def test_bad_input_is_refused(system):
    client = system.client
    await client.send("untyped", b"1")
    for error, call in [
        (UsageError, lambda: client.create("untyped")),
        (UsageError, lambda: client.set_room("room")),
        (UsageError, lambda: client.set_room("room", muted="yes")),
        (InvalidSession, lambda: client.set_room("~read/bob", muted=True)),
        (UsageError, lambda: client.grant("ann", "room", write=False, moderate=True)),
        (InvalidRange, lambda: client.rooms(read=[], after="room")),
        (InvalidRange, lambda: client.rooms(read=[], limit=0)),
        (UsageError, lambda: client.rooms(read=[], hidden="no")),
        (InvalidRange, lambda: client.members("room", limit=0)),
    ]:
        with pytest.raises(error):
            await call()
    async with keyed_gateway(system.new_client) as gateway:
        ann = holder(gateway, "ann", read=["*"], write=["*"])
        paths = "rooms?limit=1001", "rooms?after=x", "rooms?hidden=1", "members/room?limit=-1", "presence", "presence?session="
        requests = [ann("GET", path) for path in paths] + [ann("POST", "rooms/room", one) for one in ({}, [], {"mute": True})]
        assert [(await one).status for one in requests] == [400] * 9
