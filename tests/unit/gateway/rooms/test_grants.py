"""Grants: how they are given and stored, and how gateways keep them current."""

import asyncio
import random
from collections import Counter
from dataclasses import dataclass, field

import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, in_system
from members import BOUND_S, begun, holder, keyed_gateway, member
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.client import Client, Forbidden, InvalidSender, InvalidSession, Rights, UsageError
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.cluster import App, Context, TerminalError
from trilogue.cluster.gateway import Gateway
from unread import numbers_of

app = App("rooms")
ANN = "$trilogue/grants/ann~"


@app.actor
@dataclass
class Room:
    members: list[str] = field(default_factory=list)

    def invite(self, ctx: Context, name: str, write: bool = True) -> None:
        self.members.append(name)
        ctx.grant(name, ctx.id, write=write)

    def remove(self, ctx: Context, name: str) -> None:
        ctx.revoke(name, ctx.id)

    def waver(self, ctx: Context, name: str) -> None:
        ctx.grant(name, ctx.id)
        ctx.revoke(name, ctx.id)

    def fail(self, ctx: Context, name: str) -> None:
        ctx.grant(name, ctx.id)
        raise TerminalError("no")


async def rooms(system, *names: str) -> None:
    await asyncio.gather(*(system.client.send(name, b"1") for name in names))


async def status_of(http, session: str) -> int:
    return (await http("GET", f"stream/{session}")).status


# ---------------------------------------------------------------------- giving grants


@in_system
async def test_the_last_change_of_a_session_counts(system):
    client = system.client
    assert await client.grants("ann") == {}
    await client.grant("ann", "b")
    await client.grant("ann", "a")
    await client.grant("ann", "b", write=False)
    await client.grant("ann", "c")
    await client.revoke("ann", "c")
    await client.revoke("ann", "never")
    assert [*(await client.grants("ann")).items()] == [("a", "write"), ("b", "read")]
    assert await client.grants("ann~") == await client.grants("an") == {}
    assert await client.sessions() == []


@in_system
async def test_invalid_grants_are_refused(system):
    client = system.client
    for error, name, session, write in [
        (InvalidSender, "", "a", True),
        (InvalidSender, "n" * 231, "a", True),
        (InvalidSession, "ann", ["a"], True),
        (InvalidSession, "ann", "~read/bob", True),
        (InvalidSession, "ann", ANN, True),
        (UsageError, "ann", "a", "read"),
    ]:
        with pytest.raises(error):
            await client.grant(name, session, write=write)
    assert await client.grants("ann") == {}


@in_system
async def test_a_restricted_token_cannot_change_grants(system):
    await system.client.grant("ann", "a")
    everything = ["*", "$trilogue/*"]
    token = token_with_patterns(TOKEN, Rights("ann", everything, everything, everything, ["*"]))
    async with Client("ann", address=",".join(system.known.addresses), token=token) as client:
        for attempt in (client.grant("ann", "b"), client.revoke("ann", "a"), client.grants("ann"), client.forget(ANN)):
            with pytest.raises(Forbidden):
                await attempt
    async with keyed_gateway(system.new_client) as gateway:
        ann = member(gateway, "ann", read=everything, write=everything, trim=everything)
        for method, route in (("POST", "stream"), ("PUT", "stream"), ("DELETE", "stream"), ("POST", "batch")):
            assert (await ann(method, f"{route}/{ANN}", [{"write": ["b"]}])).status == 403
    assert await system.client.grants("ann") == {"a": "write"}


@in_system
async def test_a_back_end_changes_and_sees_only_the_sessions_of_its_claim(system):
    await system.client.grant("a/nn", "payroll")
    async with keyed_gateway(system.new_client) as gateway:
        shop = holder(gateway, "shop", grant=["chat-*"])
        assert (await shop("POST", "grants/a/nn", {"chat-1": "write", "chat-2": "read", "chat-3": None})).status == 204
        for status, changes in [
            (403, {"chat-4": "read", "payroll": None}),
            (400, {"chat-4": "read", "chat-5": True}),
            (400, {"chat-4": ["read"]}),
            (400, ["chat-4"]),
            (400, {"": "read"}),
            (400, b"{"),
        ]:
            assert (await shop("POST", "grants/a/nn", changes)).status == status
        assert (await shop("POST", "grants/", {})).status == 400
        assert (await shop("GET", "grants/a/nn")).json == {"chat-1": "write", "chat-2": "read"}
        assert await status_of(shop, "chat-1") == 403
        for claims in ({"grants": ["chat-*"]}, {"grant": True}, {"grant": "chat-*"}):
            assert (await holder(gateway, "shop", **claims)("GET", "me")).status == 401
    assert await system.client.grants("a/nn") == {"chat-1": "write", "chat-2": "read", "payroll": "write"}


@in_system
async def test_a_gateway_without_a_key_may_grant_everything(system):
    gateway = Gateway(client=system.new_client)
    await gateway.open()
    assert (await AsgiRequest(gateway, "POST", "grants/ann", {"a": "read"})).status == 204
    assert (await AsgiRequest(gateway, "GET", "grants/ann")).json == {"a": "read"}
    await gateway.close()


@pytest.mark.part("web")
@in_system
async def test_an_actor_changes_grants_with_its_commit_and_a_rebuild_changes_none(system):
    client = system.client
    async with system.working(app):
        await client.actor(Room, "a").invite("ann")
        await client.actor(Room, "b").invite("ann", write=False)
        await client.actor(Room, "c").waver("ann")
        with pytest.raises(TerminalError):
            await client.actor(Room, "d").fail("ann")
        await asyncio.sleep(1)
    assert await client.grants("ann") == {"a": "write", "b": "read"}
    await client.revoke("ann", "a")
    assert await app.rebuild(client, Room) == (0, 3, {})
    async with system.working(app):  # The new worker repeats the sends of the last commit.
        await client.actor(Room, "a").invite("bob")
        await client.actor(Room, "b").remove("ann")
        await asyncio.sleep(1)
    assert (await client.grants("ann"), await client.grants("bob")) == ({}, {"a": "write"})


@pytest.mark.sampled("web", every=2)
@pytest.mark.parametrize("writers", ["clients", "actors", "all"])
@in_system
async def test_the_stored_grants_stay_proportional_to_the_live_ones_under_concurrent_writers(system, writers):
    expected = {f"kept-{k}": "read" for k in range(20)}
    async with system.working(app), keyed_gateway(system.new_client) as gateway, system.new_client() as other:
        admin, ann = holder(gateway, "admin", grant=["*"]), member(gateway, "ann")
        await admin("POST", "grants/ann", expected)
        ways = {
            "client": lambda room, gives: other.grant("ann", room) if gives else system.client.revoke("ann", room),
            "actor": lambda room, gives: getattr(other.actor(Room, room), "invite" if gives else "remove")("ann"),
            "http": lambda room, gives: admin("POST", "grants/ann", {room: "write" if gives else None}),
        }

        async def churn(room: str, way: str) -> None:
            for _ in range(80):
                await ways[way](room, gives := choices.random() < 0.5)
            expected.update({room: "write"} if gives else {})

        async def keep_reading() -> None:
            while True:
                assert sum(name.startswith("kept") for name in await other.grants("ann")) == 20
                assert sum(name.startswith("kept") for name in (await ann("GET", "grants/ann")).json) == 20

        choices, reader = random.Random(1), asyncio.create_task(keep_reading())
        used = {"clients": ["client"] * 6, "actors": ["actor"] * 6, "all": [*ways] * 2}[writers]
        await asyncio.gather(*(churn(f"room-{k}", way) for k, way in enumerate(used)))
        assert reader.cancel(), reader.exception()
        await asyncio.sleep(1)
        assert await system.client.grants("ann") == (await ann("GET", "grants/ann")).json == expected
        assert len(await system.bodies(ANN)) < 160


# ---------------------------------------------------------------------- forgetting a member


@pytest.mark.part("web")
@in_system
async def test_forgotten_grants_end_in_a_running_gateway_and_no_worker_repeats_them(system):
    client = system.client
    await rooms(system, "a", "b")
    assert await client.forget(ANN) == 0
    async with keyed_gateway(system.new_client) as gateway:
        async with system.working(app):
            await client.actor(Room, "former").waver("ann")
            await client.actor(Room, "a").invite("ann")
            await asyncio.sleep(1)
        ann = member(gateway, "ann")
        stream = await begun(ann("GET", "stream/a?offset=-1&live=sse"))
        assert await client.forget(ANN) == await client.forget(ANN) > 0
        await asyncio.sleep(BOUND_S)
        assert (stream.status, stream.task.done(), await status_of(ann, "a")) == (200, True, 403)
        async with system.working(app):
            await client.actor(Room, "a").invite("bob")
            await asyncio.sleep(1)
            assert await system.bodies(ANN) == []
            await client.actor(Room, "a").invite("ann")
            await asyncio.sleep(1)
        assert [await status_of(ann, name) for name in "ab"] == [200, 403]
    with pytest.raises(InvalidSession):
        await client.forget(ANN.removesuffix("~"))


@pytest.mark.part("web")
@pytest.mark.parametrize(("session", "route"), [(ANN, "grants/ann"), ("~read/ann", "unread-counts")])
@in_system
async def test_a_gateway_keeps_nothing_that_is_forgotten_even_if_it_was_added_meanwhile(system, session, route):
    await rooms(system, "a", "b", "c")
    delete, late = PartitionAccess.delete, ["b"]
    async with keyed_gateway(system.new_client) as gateway:
        ann = member(gateway, "ann")

        async def join(room: str) -> list[str]:
            await system.client.grant("ann", room)
            await system.client.read(room, 1, member="ann")
            await asyncio.sleep(1)
            found = (await ann("GET", route)).json
            return [room for room, one in found.items() if session == ANN or not one["unread"]]  # Granted, or read.

        async def overtaken(*arguments):
            if late:
                assert "b" in await join(late.pop())
            return await delete(*arguments)

        assert await join("a") == ["a"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(PartitionAccess, "delete", overtaken)
            await system.client.forget(session)
        assert await system.bodies(session) == late == []
        assert await join("c") == ["c"]
        assert await status_of(ann, "b") == (403 if session == ANN else 200)


# ---------------------------------------------------------------------- using grants


@in_system
async def test_a_granted_name_is_literal(system):
    await rooms(system, "*", "a", "[ab]", "b")
    for session in ("*", "[ab]"):
        await system.client.grant("ann", session)
    async with keyed_gateway(system.new_client) as gateway:
        ann = member(gateway, "ann")
        assert [await status_of(ann, name) for name in ("*", "[ab]", "a", "b")] == [200, 200, 403, 403]
        assert [row["session"] for row in (await ann("GET", "sessions")).json["sessions"]] == ["*", "[ab]"]
        assert {row["session"] for row in (await ann("GET", "follow?pattern=*")).json["messages"]} == {"*", "[ab]"}


@in_system
async def test_only_a_token_that_asks_for_grants_gets_them_and_its_patterns_still_apply(system):
    await rooms(system, "granted", "lobby")
    await system.client.grant("ann", "granted")
    await system.client.revoke("ann", "lobby")
    async with keyed_gateway(system.new_client) as gateway:
        tokens = member(gateway, "ann", read=["lobby"]), holder(gateway, "ann", read=["lobby"])
        assert [await status_of(http, name) for http in tokens for name in ("granted", "lobby")] == [200, 200, 403, 200]


@in_system
async def test_a_grant_works_as_soon_as_it_is_acked(system):
    async with keyed_gateway(system.new_client) as gateway:
        ann = member(gateway, "ann")
        for k in range(20):
            assert (await ann("PUT", f"stream/room-{k}")).status == 403
            await system.client.grant("ann", f"room-{k}")
            assert (await ann("PUT", f"stream/room-{k}")).status == 201


@pytest.mark.part("web")
@in_system
async def test_a_member_with_3000_rooms_lists_them_in_pages_beside_its_patterns(system):
    names = [f"room-{k:04}" for k in range(3_600)]
    await rooms(system, *names, "lobby", "room-0004-public")
    granted = [name for k, name in enumerate(names) if k % 6]
    async with keyed_gateway(system.new_client) as gateway:
        changes = dict.fromkeys([*granted, *(f"missing-{k}" for k in range(300))], "read")
        assert (await holder(gateway, "admin", grant=["*"])("POST", "grants/ann", changes)).status == 204
        ann, listed, after = member(gateway, "ann", read=["lobby", "room-0004-*", "room-0001"]), [], ""
        while after is not None:
            page = (await ann("GET", f"sessions?limit=700&after={after}")).json
            listed += [row["session"] for row in page["sessions"]]
            after = page["next"]
        assert listed == sorted([*granted, "lobby", "room-0004-public"])
        found = (await ann("GET", "sessions?pattern=*599")).json["sessions"]
        assert [row["session"] for row in found] == ["room-0599", "room-1599", "room-2599", "room-3599"]
        assert (await ann("POST", "read", dict.fromkeys(granted, 0))).status == 204
        counts = numbers_of((await ann("GET", "unread-counts")).json)
        assert {room: count for room, count in counts.items() if count} == dict.fromkeys(granted, 1)


@pytest.mark.part("web")
@in_system
async def test_a_gateway_that_cannot_confirm_grants_refuses_but_a_short_outage_ends_nothing(system):
    await rooms(system, "granted", "lobby")
    await system.client.grant("ann", "granted")

    async def is_deposed(_: ReplicatedLog) -> bool:
        return False

    async with keyed_gateway(system.new_client) as gateway:
        ann = member(gateway, "ann", read=["lobby"])
        paths = "stream/granted?offset=-1&live=sse", "follow?pattern=*&live=sse", "sync", "stream/lobby?offset=-1&live=sse"
        *streams, by_pattern = [await begun(ann("GET", path)) for path in paths]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ReplicatedLog, "has_no_successor", is_deposed)
            await asyncio.sleep(2.5)
            assert await status_of(ann, "granted") == 200
        await asyncio.sleep(2 * BOUND_S)
        assert not any(one.task.done() for one in streams)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(ReplicatedLog, "has_no_successor", is_deposed)
            await asyncio.sleep(BOUND_S)
            assert [one.task.done() for one in (*streams, by_pattern)] == [True, True, True, False]
            refused = ann("GET", "stream/granted"), ann("POST", "stream/granted", 2), ann("GET", "sessions")
            assert [(await one).status for one in refused] == [503] * 3
            assert await status_of(ann, "lobby") == 200
        assert await status_of(ann, "granted") == 200
        assert await system.bodies("granted") == [b"1"]
        await by_pattern.leave()


@pytest.mark.part("web")
@in_system
async def test_idle_members_cost_no_lookups(system):
    await rooms(system, "room")
    names, counts = [f"member-{k}" for k in range(100)], Counter()
    await asyncio.gather(*(system.client.grant(name, "room") for name in names))
    async with keyed_gateway(system.new_client) as gateway:
        streams = await asyncio.gather(
            *(begun(member(gateway, name)("GET", "stream/room?offset=-1&live=sse")) for name in names)
        )
        await asyncio.sleep(1)
        with pytest.MonkeyPatch.context() as patch:
            for owner, method in ((OpenPartition, "load"), (ReplicatedLog, "has_no_successor")):
                real = getattr(owner, method)
                patch.setattr(owner, method, lambda *all, real=real, method=method: counts.update([method]) or real(*all))
            await asyncio.sleep(10)
        assert counts["load"] == 0
        assert 0 < counts["has_no_successor"] < 40
        assert not any(one.task.done() for one in streams)
        await asyncio.gather(*(one.leave().task for one in streams))


@pytest.mark.part("web")
@in_system
async def test_grants_and_open_streams_survive_a_division(system):
    await rooms(system, "room")
    names = [f"member-{k}" for k in range(12)]
    async with system.working(app), keyed_gateway(system.new_client) as gateway:
        room = system.client.actor(Room, "room")
        for name in names:
            await room.invite(name)
        await asyncio.sleep(1)
        streams = [await begun(member(gateway, name)("GET", "stream/room?offset=-1&live=sse")) for name in names]
        await system.divide(8)
        await asyncio.sleep(2 * BOUND_S)
        for name in names[::2]:
            await room.remove(name)
        await asyncio.sleep(BOUND_S)
        assert [one.task.done() for one in streams] == [True, False] * 6
        assert [await system.client.grants(name) for name in names] == [{}, {"room": "write"}] * 6
        await asyncio.gather(*(one.leave().task for one in streams))
