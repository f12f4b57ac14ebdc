"""The cost of a request does not grow with what is already there, and no caller waits behind another for ever."""

import asyncio
from collections import Counter

import pytest

import fake_session_actor
from fake_session_actor import in_loop
from in_process_system import in_system
from source_patches import fails_without
from trilogue import wire
from trilogue.actors.protocol.delivery.fan_out import PartitionSubscriptions
from trilogue.actors.store.reader import StoreReader
from trilogue.client import Limits
from trilogue.client.direct import grants
from trilogue.client.outbox.submit_pacing import Pacer


@in_loop
async def test_a_task_that_keeps_posting_leaves_room_for_another():
    async with fake_session_actor.system(limits=Limits(outbox_messages_max=8, in_flight_messages_max=8)) as (client, actor):

        async def post(session):
            for _ in range(200):
                await client.drain()
                client.post(session, b"")
            return len(actor.cluster.bodies("second" if session == "first" else "first"))

        assert min(await asyncio.gather(post("first"), post("second"))) >= 20


@fails_without(Pacer, "is_ready", "if self.has_bulk and not self.awaited:", "if False:")
@in_loop
async def test_an_awaited_bulk_post_does_not_wait_for_a_trickle_of_posts():
    async with fake_session_actor.system() as (client, _):
        await client.send("room", b"")
        iterations = 0
        for _ in range(3):
            acks = client.post_many([("bulk", b"")] * 1000)
            while not acks.done() and iterations < 1000:
                client.post("trickle", b"")
                await asyncio.sleep(0)
                iterations += 1
        assert iterations < 100


@fails_without(PartitionSubscriptions, "_request_pages", "is_short = has_many and", "is_short = False and")
@in_system
async def test_a_subscription_to_many_short_sessions_reads_their_pages_together(system):
    sessions, asked = [f"room-{k}" for k in range(600)], Counter()
    await system.client.post_many([(name, b"%d" % seq) for name in sessions for seq in (0, 1, 2)])
    reading = StoreReader.reading
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            StoreReader, "reading", lambda store, read, *rest: asked.update([type(read)]) or reading(store, read, *rest)
        )
        async with system.client.subscribe(dict.fromkeys(sessions, 1)) as reader:  # No batch serves a part of a run.
            got = [await anext(reader) for _ in range(1200)]
    assert sorted(got, key=lambda one: one.session) == sorted(got, key=lambda one: (one.session, one.seq))
    assert {(one.session, one.body) for one in got} == {(name, body) for name in sessions for body in (b"1", b"2")}
    assert asked[wire.Pages] < 30


@in_system
async def test_a_members_grants_are_read_once_and_then_only_their_changes(system):
    client, decoded = system.client, []
    for number in range(40):
        await client.grant("ann", f"room-{number}")
    await client.send("room-1", b"", sender="bob")
    assert (await client.unread_counts("ann", read=[], session="room-1"))["room-1"].unread == 1
    async with system.new_client() as other:
        await other.revoke("ann", "room-1")
    take = grants.GrantTable.take
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(grants.GrantTable, "take", lambda table, body: decoded.append(body) or take(table, body))
        assert await client.unread_counts("ann", read=[], session="room-1") == {}
    assert len(decoded) == 1
