"""Who may see a room's members, what a moderator may do, and what the new calls say to bad input."""

import asyncio
import random
from collections import Counter

import pytest

from in_process_system import in_system
from members import begun, holder, keyed_gateway, member
from trilogue import TerminalError, wire
from trilogue.actors.store.reader import StoreReader
from trilogue.client import InvalidRange, InvalidSession, Prefix, UsageError
from trilogue.client.client import parts_of


@pytest.fixture
def pages(monkeypatch):
    """Counts the pages that the store is asked for, by their sessions."""
    counts, reading = Counter(), StoreReader.reading

    def counting(store, read, *rest):
        counts.update(one.session for one in read.wanted) if isinstance(read, wire.Pages) else None
        return reading(store, read, *rest)

    monkeypatch.setattr(StoreReader, "reading", counting)
    return counts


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


@pytest.mark.part("web")
@in_system
async def test_an_idle_watcher_gets_only_the_keep_alive_of_any_live_reader(system):
    await system.client.grant("ann", "room")
    async with keyed_gateway(system.new_client) as gateway:
        watch = await begun(member(gateway, "ann")("GET", "presence?session=room&live=sse"))
        for _ in range(4):
            before = len(watch.body)
            await asyncio.sleep(20)  # The JavaScript client waits no longer.
            assert len(watch.body) > before
        assert watch.body.partition(b'"connected":[]}\n\n')[2].count(b":\n\n") <= 80 // 15 + 1
        await watch.leave()


@pytest.mark.part("web")
@pytest.mark.bounds(watched_members_max=3)
@in_system
async def test_the_watched_members_are_bounded_and_each_listing_is_charged(system):
    for name in "ann", "bob":
        await asyncio.gather(*(system.client.grant(name, room) for room in "ab"))
    async with keyed_gateway(system.new_client) as gateway:
        ann, clock = member(gateway, "ann"), asyncio.get_running_loop().time
        watch = await begun(ann("GET", "presence?session=a&live=sse"))
        assert b"connected" in (await ann("GET", "presence?session=a")).body
        assert b"connected" not in (await ann("GET", "presence?session=b")).body
        await watch.leave()
        assert b"connected" in (await ann("GET", "presence?session=b")).body
        slow, began_s = holder(gateway, "eve", read=["*"], write=["*"], requests_per_s=2), clock()
        await slow("GET", "presence?" + "&".join(f"session=empty-{k}" for k in range(30)))
        assert clock() - began_s >= 30 / 2 - system.limits.http_burst_ms / 1000


@pytest.mark.part("web")
@in_system
async def test_only_the_first_list_of_members_after_a_takeover_reads_their_sessions(system, pages):
    client = system.client
    for name in "ann", "bob":
        await client.grant(name, "a")
        await client.read("a", 0, member=name)
    await system.take_over()
    assert len(await client.members("a", joined=True)) == 2
    for name in "bob", "eve":
        await client.grant(name, "b")
        await client.set_room("b", muted=True, member=name)
    pages.clear()
    assert [(one.name, one.muted) for one in await client.members("b")] == [("bob", True), ("eve", True)]
    assert not pages


@pytest.mark.part("web")
@in_system
async def test_a_new_clients_pages_of_rooms_are_in_order_and_the_first_reads_few_previews(system, pages):
    client, rng, said = system.client, random.Random(0), {}
    rooms = [f"room-{k:03}" for k in range(200)]
    await asyncio.gather(*(client.grant("ann", room) for room in rooms))
    for order in range(1, 400):
        room, is_quiet = rng.choice(rooms), rng.random() < 0.3
        await client.send(room, b"1", sender="bob", headers={"trilogue-quiet": "true"} if is_quiet else None)
        await asyncio.sleep(0.001)
        said |= {} if is_quiet else {room: order}
    ordered = sorted(rooms, key=lambda room: -said.get(room, 0))
    for room in ordered[::10]:
        await client.set_room(room, hidden=True, member="ann")
    await system.take_over()
    async with system.new_client() as new:
        pages.clear()
        await new.rooms("ann", read=[], limit=10)
        assert 10 <= len(pages.keys() & rooms) <= 32
    for hidden in False, True:
        async with system.new_client() as new:
            listed = []
            while page := await new.rooms("ann", read=[], limit=7, hidden=hidden, after=listed[-1].cursor if listed else ""):
                listed += page
        assert [one.session for one in listed] == [room for room in ordered if (room in ordered[::10]) == hidden]


@pytest.mark.part("web")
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
async def test_a_member_who_leaves_while_its_deletion_is_being_stored_leaves_no_time_behind(system):
    parts = parts_of(system.client)
    log = (await parts.links.layout()).log_of("~read/ann")

    async def report(is_connected):
        await parts.links.ask(log, tuple, wire.Present(log, 1, {"ann": is_connected}, None))

    await report(True)
    await asyncio.sleep(1)
    await asyncio.gather(parts.mutations.delete_as_forgotten("~read/ann"), report(False))
    await asyncio.sleep(1)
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


@pytest.mark.bounds(request_members_max=3)
@in_system
async def test_a_large_room_is_listed_in_several_requests(system):
    names = [f"member-{k:02}" for k in range(40)]
    await asyncio.gather(*(system.client.grant(name, "room") for name in names[::2]))
    await asyncio.gather(*(system.client.read("room", 0, member=name) for name in names[1::2]))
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
