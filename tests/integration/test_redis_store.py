"""One Redis store and two file stores, as real processes: acked messages survive any failure of the Redis server."""

import asyncio
from pathlib import Path

import pytest

from local_system.bare import BareSystem
from local_system.waiting import eventually
from redis_process import RedisServer
from redis_server import NewServer
from redis_store import DURABLE
from trilogue.actors.journal.media.redis import RedisMedium
from trilogue.actors.journal.medium import JournalBroken
from trilogue.actors.protocol.errors import LaunchError
from trilogue.cluster import launch

WAIT_S = 300.0


def send(system: BareSystem, *bodies: bytes) -> None:
    """Send the messages and wait for their acks, so that each is on three stores."""

    async def sending() -> None:
        async with system.client("alice") as client:
            assert {(await client.send("room", body, deadline_s=WAIT_S)).copies for body in bodies} == {3}

    asyncio.run(sending())


def read(system: BareSystem) -> list[bytes]:
    async def reading() -> list[bytes]:
        async with system.client("bob") as client:
            return [message.body for message in await client.history("room", limit=1000)]

    return asyncio.run(reading())


def state(system: BareSystem) -> str:
    return str(system.status("store-3").get("state", ""))


@pytest.fixture
def server(new_server: NewServer) -> RedisServer:
    return new_server(**DURABLE)


@pytest.mark.case("redis-server", marks=pytest.mark.fault("A Redis server is emptied, restored from a backup, or full"))
@pytest.mark.guarantee("G1", "G2", "G11")
def test_acked_messages_survive_when_the_server_is_killed_or_flushed(server: RedisServer, tmp_path: Path) -> None:
    """After the flush, the store is backfilled.

    Without Ray, the test itself must restart a store that exits because of its server.
    """
    url = f"redis://{server.address}/0"
    with BareSystem(tmp_path, stores=3, urls={"store-3": url}) as system:
        system.start(*system.stores, *system.sessions)
        system.take("session-0")
        send(system, b"one", b"two")
        assert system.status("store-3")["url"] == url

        server.kill()
        eventually(lambda: system.status("store-3") == {}, WAIT_S, "the store notices and exits")
        system.start("store-3")
        eventually(lambda: "start it, or give" in state(system), WAIT_S, "the store reports what it waits for")
        server.start()
        eventually(lambda: state(system) == "open", WAIT_S, lambda: f"it is open again: {state(system)}")
        send(system, b"three")

        client = server.admin()
        client.flushall()
        eventually(lambda: system.status("store-3") == {}, WAIT_S, "the store notices and exits")
        system.start("store-3")
        send(system, b"four")
        system.until("session-0", ranges=lambda ranges: len(ranges) == 1, members=lambda members: len(members) == 3)
        assert read(system) == [b"one", b"two", b"three", b"four"]
        assert client.dbsize() > 0


@pytest.mark.case("redis-server", marks=pytest.mark.fault("A store's data is corrupted, in a file or on Redis"))
@pytest.mark.guarantee("G2", "G11")
def test_a_store_with_damaged_data_on_the_server_opens_and_is_backfilled(server: RedisServer, tmp_path: Path) -> None:
    with BareSystem(tmp_path, stores=3, urls={"store-3": f"redis://{server.address}/0"}) as system:
        system.start(*system.stores, *system.sessions)
        system.take("session-0")
        send(system, b"one")
        was = system.status("store-3")["store"]
        client = server.admin()
        [segment] = client.keys("trilogue:*:1")
        client.setrange(segment, 70, b"x")
        client.hset(client.keys("trilogue:*}")[0], "owner", "a test")
        eventually(lambda: system.status("store-3") == {}, WAIT_S, "the store exits to reread its server")
        system.start("store-3")
        eventually(lambda: state(system) == "open", WAIT_S, lambda: f"it opens: {state(system)}")
        assert system.status("store-3")["store"] == was
        send(system, b"two")
        system.until("session-0", ranges=lambda ranges: len(ranges) == 1, members=lambda members: "store-3" in members)
        assert read(system) == [b"one", b"two"]


def test_a_store_reports_a_misconfigured_server_until_it_is_fixed(new_server: NewServer, tmp_path: Path) -> None:
    server = new_server(**{**DURABLE, "maxmemory_policy": "allkeys-lru"})
    with BareSystem(tmp_path, stores=3, urls={"store-3": f"redis://{server.address}/0"}) as system:
        system.start("store-3")
        eventually(lambda: "set `maxmemory-policy noeviction`" in state(system), WAIT_S, lambda: f"its line: {state(system)}")
        server.admin().config_set("maxmemory-policy", "noeviction")
        eventually(lambda: state(system) == "open", WAIT_S, lambda: f"it is open: {state(system)}")


@pytest.mark.case("redis-server", marks=pytest.mark.fault("A Redis server is emptied, restored from a backup, or full"))
def test_a_full_redis_server_is_freed_by_a_deletion(new_server: NewServer, tmp_path: Path) -> None:
    server = new_server(**DURABLE)
    with BareSystem(tmp_path, stores=3, urls={"store-3": server.url}) as system:
        system.start(*system.stores, "session-0")
        system.take("session-0")
        send(system, *(bytes([k]) * 1_000_000 for k in range(40)))
        server.admin().config_set("maxmemory", "35mb")
        system.until("session-0", refuses_messages=lambda text: "the Redis server of store-3 is full" in text)

        async def delete() -> bool:
            async with system.client("bob") as client:
                return await client.delete("room")

        assert asyncio.run(delete())
        send(system, b"again")
        assert read(system) == [b"again"]


def test_a_store_that_exits_during_a_launch_gives_its_reason(server: RedisServer, tmp_path: Path, monkeypatch) -> None:
    def refuse(medium, identity):
        raise JournalBroken("the server has gone")

    monkeypatch.setattr(RedisMedium, "write_identity", refuse)
    with pytest.raises(LaunchError, match=r"store-1 has exited while it was starting: .*the server has gone"):
        launch(in_process=True, data=tmp_path / "data", stores=[server.url], copies=1, allow_tmpfs=True)
