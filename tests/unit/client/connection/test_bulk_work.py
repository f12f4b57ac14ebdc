"""A client with bulk work keeps it in its own process while light users share the system, and only then."""

import asyncio

import pytest

from fake_session_actor import in_loop, systems, until
from in_process_system import TOKEN, in_system
from trilogue import wire
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.tokens import new_token
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.rights import Rights
from trilogue.cluster import App

ROOMS = [next(name for k in range(99) if partition_of(name := f"room-{k}", 2) == partition) for partition in range(2)]


def submitted(actor):
    """Return the number of messages in each submission."""
    return [len(message.batch) for message in actor.received(wire.Submit)]


async def begin_bulk_work(client, actors):
    """Leave a backlog unacked until the client has declared it to every partition. Then start afresh."""
    actors[0].holding = True
    for _ in range(300):
        client.post(ROOMS[0], b"")
    await until(lambda: all(len(actor.received(wire.Bulk)) > 1 for actor in actors), "bulk work is declared")
    actors[0].release()
    await client.flush()
    for actor in actors:
        actor.heard.clear()


@pytest.mark.part("core")
@in_loop
async def test_a_client_that_is_alone_submits_its_whole_backlog():
    async with systems({}) as (client, actors):
        await begin_bulk_work(client, actors)
        await asyncio.gather(*[client.post(ROOMS[0], b"") for _ in range(4000)])
        assert submitted(actors[0]) == [4000]


@pytest.mark.guarantee("G4")
@pytest.mark.parametrize("light_partition", [0, 1])
@pytest.mark.parametrize(("messages", "body", "in_flight_max"), [(2000, b"", 400), (8, bytes(2**20), 1)], ids=["many", "large"])
@in_loop
async def test_a_backlog_waits_in_the_client_while_any_partition_has_a_light_user(
    light_partition, messages, body, in_flight_max
):
    async with systems({}) as (client, actors):
        actors[light_partition].has_light_user = True
        await begin_bulk_work(client, actors)
        actors[0].holding = True
        acks = [client.post(ROOMS[0], body) for _ in range(messages)]
        await asyncio.sleep(0.5)
        assert 0 < sum(submitted(actors[0])) <= in_flight_max
        actors[0].release()
        assert [ack.seq for ack in await asyncio.gather(*acks)] == [*range(301, 301 + messages)]


@in_loop
async def test_partitions_take_turns_and_one_that_stalls_does_not_hold_up_the_other():
    async with systems({}) as (client, actors):
        actors[0].has_light_user = True
        await begin_bulk_work(client, actors)
        actors[0].holding = True
        stalled = [client.post(ROOMS[0], bytes(2**20)) for _ in range(4)]
        await until(lambda: submitted(actors[0]), "the stalled partition has filled the window")
        await asyncio.gather(*[client.post(ROOMS[1], b"") for _ in range(1000)])
        assert not any(ack.done() for ack in stalled)
        actors[0].release()


@pytest.mark.part("core")
@in_loop
async def test_the_window_is_lifted_when_the_light_user_has_left():
    async with systems({}) as (client, actors):
        actors[0].has_light_user = True
        await begin_bulk_work(client, actors)
        actors[0].holding = True
        for _ in range(2000):
            client.post(ROOMS[0], b"")
        actors[0].has_light_user = False
        await until(lambda: max(submitted(actors[0]), default=0) > 1000, "the rest is submitted at once")
        actors[0].release()


@pytest.mark.part("core")
@pytest.mark.parametrize("remaining", [[], [1]])
@in_loop
async def test_the_window_is_lifted_by_the_next_report_if_no_partition_has_a_light_user_any_more(remaining):
    async with systems({}) as (client, actors):
        for actor in actors:
            actor.has_light_user = True
        await begin_bulk_work(client, actors)
        actors[0].holding = True
        for _ in range(2000):
            client.post(ROOMS[0], b"")
        for partition, actor in enumerate(actors):
            actor.has_light_user = partition in remaining
        await asyncio.sleep(0.4)
        assert (sum(submitted(actors[0])) == 2000) == (not remaining)
        actors[0].release()


@pytest.mark.parametrize(("has_light_user", "declarations"), [(False, 5), (True, 20)])
@in_loop
async def test_a_linked_partition_is_asked_often_only_while_it_has_a_light_user(has_light_user, declarations):
    async with systems({}) as (client, actors):
        actors[0].has_light_user = has_light_user
        actors[0].holding = True
        for _ in range(300):
            client.post(ROOMS[0], b"")
        await asyncio.sleep(5)
        assert [len(actor.received(wire.Bulk)) for actor in actors] == [declarations, 20]
        actors[0].release()


@pytest.mark.part("core")
@in_loop
async def test_a_heavy_client_yields_as_soon_as_it_is_notified_of_a_light_user():
    async with systems({}) as (client, actors):
        await begin_bulk_work(client, actors)
        actors[0].holding = True
        for connection in actors[0].server.connections:
            connection.send(wire.LightUser())
        await client.heads([ROOMS[0]])  # Its response follows the notification.
        for _ in range(4000):
            client.post(ROOMS[0], b"")
        await until(lambda: submitted(actors[0]), "the first messages are submitted")
        assert submitted(actors[0])[0] <= 400
        actors[0].release()


@pytest.mark.parametrize("has_light_user", [False, True])
@pytest.mark.parametrize("options", [{"limit": 3000}, {"last": 3000}], ids=["first", "last"])
@in_loop
async def test_long_histories_are_read_in_small_pages_only_beside_a_light_user(has_light_user, options):
    async with systems({ROOMS[0]: 3000}) as (client, actors):
        actors[0].page_messages = 3000
        actors[1].has_light_user = has_light_user
        for _ in range(3):
            await client.history(ROOMS[0], **options)
            await asyncio.sleep(0.07)
        actors[0].heard.clear()
        assert [message.seq for message in await client.history(ROOMS[0], **options)] == [*range(1, 3001)]
        pages = len(actors[0].received(wire.History) + actors[0].received(wire.Newest))
        assert pages > 5 if has_light_user else pages == 1


# ---------------------------------------------------------------------- whom a real SessionActor reports


async def has_light_user(system, token=TOKEN):
    """Declare bulk work on a new connection to each SessionActor, and return whether any reports a light user."""
    responses = []
    for actor in system.session_actors:
        connection = await connect(await actor.ready(), token, on_message=lambda *_: None, on_closed=lambda *_: None)
        responses.append(await connection.request(wire.Bulk()))
        connection.close()
    return any(responses)


USES = {
    "send": lambda client: client.send("room", b""),
    "conditional send": lambda client: client.send_batch("room", [b""]),
    "read": lambda client: client.history("room", last=20),
}


@pytest.mark.parametrize("use", USES)
@in_system
async def test_a_client_is_a_light_user_for_some_seconds_after_a_request_unless_it_closes(system, use):
    assert not await has_light_user(system)
    await USES[use](system.client)
    assert await has_light_user(system)
    assert await has_light_user(system, new_token(TOKEN, Rights("bob")))
    await asyncio.sleep(11)
    assert not await has_light_user(system)
    async with system.new_client() as other:
        await USES[use](other)
    await asyncio.sleep(0.1)
    assert not await has_light_user(system)


@in_system
async def test_a_heavy_client_is_notified_once_when_a_light_user_appears(system):
    heard = []
    address = await system.session_actors[0].ready()
    heavy = await connect(address, TOKEN, on_message=lambda _, message: heard.append(type(message)), on_closed=lambda *_: None)
    assert not await heavy.request(wire.Bulk())
    for room in 2 * ROOMS:
        await system.client.send(room, b"")
    assert await heavy.request(wire.Bulk())
    assert heard.count(wire.LightUser) == 1
    heavy.close()


@pytest.mark.part("core")
@in_system
async def test_neither_a_heavy_client_nor_the_worker_of_its_messages_is_a_light_user(system):
    app = App("counting")

    @app.on("room-*")
    def count(event, ctx):
        ctx.state["count"] = ctx.state.get("count", 0) + 1

    async with system.working(app):
        await asyncio.gather(*(system.client.send(room, bytes(200_000)) for room in ROOMS))
        for _ in range(10):
            await system.client.history(ROOMS[0])
            await system.client.send(ROOMS[1], b"")
            await asyncio.sleep(0.1)
        assert not await has_light_user(system)
