"""Route look-ups depend on no single actor, and a stale response never overrides a newer one."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop, until
from trilogue import wire
from trilogue.actors.protocol.limits import WHERE_AT_ONCE
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client import DEFAULT_LIMITS, NotAuthorized, ProtocolError, Unavailable
from trilogue.client.connection.discovery import DiscoveredSystem
from trilogue.client.connection.routes import Route, Routes


async def nowhere() -> DiscoveredSystem:
    raise Unavailable("nothing is named")


Find = Callable[[], Awaitable[DiscoveredSystem]]


@asynccontextmanager
async def routes_to(*addresses: str, find: Find = nowhere, token: str = TOKEN) -> AsyncIterator[Routes]:
    """Yield a routing table that starts with these addresses."""
    tasks = Tasks(lambda name, error: None)
    routes = Routes(DiscoveredSystem(list(addresses), token, "a test"), find, DEFAULT_LIMITS, tasks)
    try:
        yield routes
    finally:
        await tasks.end(Unavailable("the test ends"))
        routes.close()


@asynccontextmanager
async def actors(*clusters: Cluster) -> AsyncIterator[list[FakeSessionActor]]:
    """Yield one actor per cluster that responds to WHERE, but is not registered as a writer."""
    made = [FakeSessionActor(cluster) for cluster in clusters]
    try:
        for actor in made:
            await actor.start(writes=False)
        yield made
    finally:
        for actor in made:
            await actor.server.close()


@in_loop
async def test_stale_actors_do_not_hide_the_writer_with_the_highest_epoch() -> None:
    cluster, old = Cluster(), Cluster()
    old.writers[0] = (1, "10.0.0.1:1")
    cluster.writers[0] = (7, "10.0.0.7:1")
    async with (
        actors(*[old] * WHERE_AT_ONCE * 2, cluster) as made,
        routes_to(*(actor.server.address for actor in made)) as routes,
    ):
        for _ in range(len(made)):
            await routes.refresh()
        assert routes.writers[0] == (7, "10.0.0.7:1"), "the highest reported epoch wins"
        for _ in range(len(made)):
            await routes.refresh()
        assert routes.writers[0] == (7, "10.0.0.7:1")


@in_loop
async def test_dead_and_unresponsive_actors_do_not_delay_a_look_up() -> None:
    cluster = Cluster()
    cluster.writers[0] = (3, "10.0.0.3:1")
    writers = []  # A stream closes when its writer is collected.
    paused = await asyncio.start_server(lambda _, writer: writers.append(writer), "127.0.0.1", 0)
    silent = "{}:{}".format(*paused.sockets[0].getsockname())
    async with actors(cluster, cluster) as [mute, good]:
        mute.silent = True
        dead = [f"127.0.0.1:{port}" for port in range(1, 6)]
        async with routes_to(silent, *dead, mute.server.address, good.server.address) as routes:
            async with asyncio.timeout(DEFAULT_LIMITS.request_timeout_ms / 1000):  # The look-ups must not wait for a timeout.
                for _ in range(5):
                    await routes.refresh()
            assert routes.writers[0] == (3, "10.0.0.3:1")
            assert len(mute.heard) == 1, "each address has one request in flight"
    paused.close()


@in_loop
async def test_accumulated_stale_addresses_do_not_delay_a_look_up() -> None:
    clock, named = asyncio.get_running_loop().time, list[str]()
    async with actors(Cluster()) as [good], routes_to(good.server.address) as routes:
        good.answer = lambda *_: {"cluster": "test", "partitions": 1, "writers": {}, "addresses": named}  # type: ignore[method-assign]
        for year in range(12):
            named[:] = [good.server.address, *(f"10.0.0.{year}:{port}" for port in range(1, 6))]
            for _ in range(4):
                began_s = clock()
                await routes.refresh()
                assert clock() - began_s < 0.3, year
                await asyncio.sleep(6)


@in_loop
async def test_a_late_route_lookup_response_updates_the_route_and_wakes_waiters() -> None:
    cluster, old = Cluster(), Cluster()
    old.writers[0] = (1, "10.0.0.1:1")
    async with actors(old, cluster) as [behind, late], routes_to(behind.server.address, late.server.address) as routes:
        behind.is_spare = late.is_spare = True  # Spares send no OPEN message.
        late.silent = True
        await routes.refresh()
        known = routes.writers[0]
        assert known == (1, "10.0.0.1:1")
        assert not await routes.other(0, known, 0.0)
        waiting = asyncio.create_task(routes.other(0, known, 60.0))
        await until(lambda: late.heard, "the question")
        [connection] = late.server.connections
        connection.reply(late.heard[0].id, {"cluster": "test", "partitions": 1, "writers": {0: [2, "10.0.0.2:1"]}})
        assert await waiting
        assert routes.writers[0] == (2, "10.0.0.2:1")


@in_loop
async def test_the_route_changes_when_a_spare_announces_that_it_has_opened_the_partition() -> None:
    cluster, others = Cluster(), Cluster()
    others.writers[0] = (4, "10.0.0.4:1")
    async with actors(cluster) as [spare], actors(others) as [other]:
        spare.is_spare = True
        async with routes_to(spare.server.address, other.server.address) as routes:
            await routes.refresh()
            await until(lambda: spare.server.connections and 0 in routes.writers, "both answers")
            waiting = asyncio.create_task(routes.other(0, routes.writers[0], 60.0))
            spare.is_spare, spare.epoch = False, 5
            spare.open()
            assert await waiting
            assert routes.writers[0] == (5, spare.server.address)
            spare.epoch = 3
            spare.open()
            await routes.refresh()
            assert routes.writers[0] == (5, spare.server.address)


@in_loop
async def test_request_connections_are_reused_and_closed_when_idle() -> None:
    async with actors(Cluster()) as [actor], routes_to(actor.server.address) as routes:
        await routes.refresh()
        [first] = actor.server.connections
        await asyncio.gather(routes.refresh(), routes.refresh())
        assert len(actor.received(wire.Where)) == 2, "concurrent look-ups share a request"
        assert actor.server.connections == {first}
        await until(lambda: not actor.server.connections, "the end of the connection")
        await routes.refresh()
        assert actor.server.connections not in (set(), {first})


@in_loop
async def test_a_route_lookup_asks_further_addresses_if_an_actor_knows_no_writers() -> None:
    cluster = Cluster()
    cluster.writers[0] = (3, "10.0.0.3:1")
    async with actors(Cluster(), cluster) as [opening, good]:
        opening.answer = lambda *_: {"cluster": "test", "partitions": 1, "addresses": [good.server.address]}  # type: ignore[method-assign]
        async with routes_to(opening.server.address) as routes:
            await routes.refresh()
            assert routes.writers[0] == (3, "10.0.0.3:1")
            await good.kill()
            with pytest.raises(Unavailable):
                await routes.refresh()


@in_loop
async def test_discovery_runs_again_when_no_known_address_responds() -> None:
    async with actors(Cluster()) as [actor]:
        address = actor.server.address
        actor.cluster.writers[0] = (1, address)

        async def elsewhere() -> DiscoveredSystem:
            return DiscoveredSystem([address], TOKEN, "the run file")

        async with routes_to("127.0.0.1:1", find=elsewhere, token="an old token") as routes:
            await routes.refresh()
            assert routes.writers[0] == (1, address)
            await actor.kill()
            with pytest.raises(Unavailable, match=r"cannot reach 127\.0\.0\.1|was lost"):
                await routes.refresh()
            assert routes.writers[0] == (1, address), "a failed look-up keeps the routes"


@in_loop
async def test_finding_a_different_system_at_a_known_address_raises_an_error() -> None:
    async with actors(Cluster()) as [actor]:
        async with routes_to(actor.server.address) as routes:
            await routes.refresh()
            actor.cluster.partitions = 2
            with pytest.raises(ProtocolError, match="another system"):
                await routes.refresh()
        async with routes_to(actor.server.address, token="wrong") as routes:
            with pytest.raises(NotAuthorized):
                await routes.refresh()


@in_loop
async def test_links_that_suspect_a_move_share_their_look_ups() -> None:
    clock = asyncio.get_running_loop().time
    async with actors(Cluster()) as [actor], routes_to(actor.server.address) as routes:
        began = clock()
        watches = [asyncio.create_task(routes.elsewhere(log, Route(1, "127.0.0.1:1"), log / 50)) for log in range(12)]
        await until(lambda: len(actor.heard) >= 4, "four look-ups")
        assert len(actor.heard) <= 2 + (clock() - began) * 1000 / DEFAULT_LIMITS.look_ms
        for watch in watches:
            watch.cancel()
