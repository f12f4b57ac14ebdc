"""Grants through takeovers, retention, a restore and crashes of workers, on real systems."""

import asyncio
import shutil
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from unittest.mock import Mock

import pytest

from local_system.bare import NEW, PATIENCE_S, BareSystem, serving
from local_system.ports import unused_port
from members import begun, keyed_gateway, member
from trilogue.actors.protocol.limits import tuned
from trilogue.client import Client
from trilogue.cluster import App, Context, launch
from trilogue.data_tools.backups.places import Directory
from trilogue.data_tools.backups.restore import restore_backup
from trilogue.testing import at_every_crash_point

pytestmark = pytest.mark.part("web")

app = App("rooms")


@app.actor
@dataclass
class Room:
    def invite(self, ctx: Context, name: str) -> None:
        ctx.grant(name, ctx.id)

    def hand_over(self, ctx: Context, old: str, new: str) -> None:
        ctx.revoke(old, ctx.id)
        ctx.grant(new, ctx.id, write=False)


async def until(condition: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def has_status(http, status: int) -> bool:
    return (await http("GET", "stream/room")).status == status


@at_every_crash_point
def test_an_actors_grants_take_effect_wherever_its_worker_crashes(trilogue_system):
    trilogue_system.start(app)
    room = trilogue_system.client.actor(Room, "a")
    room.invite("ann")
    room.hand_over("ann", "bob")
    trilogue_system.settle()
    assert (trilogue_system.client.grants("ann"), trilogue_system.client.grants("bob")) == ({}, {"a": "read"})


def test_a_revocation_reaches_a_gateway_whose_writer_hangs_and_a_cut_off_gateway_refuses(tmp_path):
    async def run(system: BareSystem) -> None:
        async with system.client("admin") as client, keyed_gateway(partial(system.client, "gateway")) as gateway:
            await client.send("room", b"1")
            for name in ("ann", "bob"):
                await client.grant(name, "room")
            ann, bob = member(gateway, "ann"), member(gateway, "bob")
            stream = await begun(ann("GET", "stream/room?offset=-1&live=sse"))
            system.pause("session-0")
            await asyncio.to_thread(system.take, "session-1", 0, 1)
            await client.revoke("ann", "room")
            await asyncio.wait_for(stream.task, PATIENCE_S)
            await until(partial(has_status, ann, 403))
            await until(partial(has_status, bob, 200))

            stream = await begun(bob("GET", "stream/room?offset=-1&live=sse"))
            for store in system.stores:  # The writer still responds, but cannot know whether it has a successor.
                system.pause(store)
            await asyncio.wait_for(stream.task, PATIENCE_S)
            assert (refused := await bob("GET", "stream/room")).status == 503
            assert "cannot be confirmed" in refused.json["detail"]

    with serving(tmp_path) as system:
        asyncio.run(run(system))


def test_retention_spares_grants(tmp_path):
    async def run(system: BareSystem) -> None:
        async with system.client("admin") as client:
            await client.grant("ann", "room")
            await client.grant("ann", "hall", write=False)
            await client.send("room", b"1")

            async def has_expired() -> bool:
                return not await client.history("room", last=1)

            await until(has_expired)
            assert await client.grants("ann") == {"hall": "read", "room": "write"}

    record = NEW._replace(copies=1, min_copies=1, keep_s=1)
    with BareSystem(tmp_path, stores=1, record=record, limits=tuned(retention_look_ms=100)) as system:
        system.start("store-1", "session-0")
        system.take("session-0")
        asyncio.run(run(system))


def test_a_running_gateway_gets_the_grants_of_a_restored_backup(tmp_path):
    data, backup = tmp_path / "data", tmp_path / "backup"
    port = unused_port()
    start = partial(launch, data=data, in_process=True, allow_tmpfs=True, listen=f"127.0.0.1:{port}")
    clusters = [start(partitions=2)]
    connect = partial(Client, "admin", address=clusters[0].address, token=clusters[0].token)

    def restore() -> None:
        clusters.pop().shutdown()
        shutil.rmtree(data)
        restore_backup(Directory(backup), data, Mock())
        clusters.append(start())

    async def run() -> None:
        async with keyed_gateway(connect) as gateway:
            ann, bob = member(gateway, "ann"), member(gateway, "bob")
            async with connect() as client:
                await client.send("room", b"1")
                await client.grant("ann", "room")
                command = [sys.executable, "-m", "trilogue.cluster", "backup", "--data", str(data), "--to", str(backup)]
                await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True)
                await client.revoke("ann", "room")
                await client.grant("bob", "room")
                assert [await has_status(ann, 403), await has_status(bob, 200)] == [True, True]
            await asyncio.to_thread(restore)
            await until(partial(has_status, ann, 200))
            assert await has_status(bob, 403)

    try:
        asyncio.run(run())
    finally:
        for cluster in clusters:
            cluster.shutdown()
