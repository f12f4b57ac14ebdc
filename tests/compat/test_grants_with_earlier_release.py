"""The workers and SessionActors of release 0.3.0 know no grants, but lose none."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from functools import partial

import pytest

import next_version
import releases
from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem
from members import keyed_gateway, member
from trilogue.actors.protocol.limits import Limits
from trilogue.client import Client, Forbidden, Rights, VersionMismatch, new_token
from trilogue.client.client import parts_of
from trilogue.client.commits.partition_io import partition_for

ONE_COPY = NEW._replace(copies=1, min_copies=1)
WORKER = """
import os, sys, time
from trilogue.cluster import App
app = App("rooms")

@app.on("orders")
def handle(event, ctx):
    (ctx.grant if event.body == b"grant" else ctx.revoke)("ann", "room")

if "dies" in sys.argv:  # between the commit and its sends
    from trilogue.durable.workers.partition.sends import Sends
    post = Sends.post
    Sends.post = lambda self, send: os._exit(0) if b"revoke" in send.bodies[-1] else post(self, send)
app.start()
time.sleep(3600)
"""


async def until(condition) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.long
def test_an_old_worker_keeps_an_unsent_revocation_for_a_current_one(tmp_path, monkeypatch):
    released, workers = releases.install(releases.V0_3, tmp_path / "released"), []

    def start(code, *arguments):
        workers.append(subprocess.Popen([sys.executable, "-c", WORKER, *arguments], env=next_version.environment(code)))
        return workers[-1]

    async def run(system: BareSystem) -> None:
        async with system.client("admin") as client:

            async def has(grants) -> bool:
                return await client.grants("ann") == grants

            async def is_parked() -> bool:
                access, names = await partition_for(parts_of(client), "rooms", "orders")
                return (await access.newest_commit(names, "orders"))[1].parked is not None

            await client.grant("ann", "room")
            await client.send("orders", b"revoke")
            assert await asyncio.to_thread(start(None, "dies").wait, PATIENCE_S) == 0
            old = start(released)
            await until(is_parked)
            assert await has({"room": "write"})
            old.kill()
            start(None)
            await until(partial(has, {}))
            await client.send("orders", b"grant")
            await until(partial(has, {"room": "write"}))
            assert [one.session for one in await client.sessions()] == ["orders"]

    with BareSystem(tmp_path, stores=1, record=ONE_COPY) as system:
        system.start("store-1", "session-0")
        system.take("session-0")
        monkeypatch.setenv("TRILOGUE_ADDRESS", ",".join(system.addresses))
        monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "token"))
        (tmp_path / "token").write_text(TOKEN)
        try:
            asyncio.run(run(system))
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()


@pytest.mark.long
def test_an_old_session_actor_hides_guards_and_spares_grants_which_gateways_do_not_trust_yet(tmp_path):
    async def on_old(system: BareSystem) -> None:
        async with system.client("admin") as client, keyed_gateway(partial(system.client, "gateway")) as gateway:
            await client.grant("ann", "room")
            await client.grant("ann", "hall")
            await client.send("room", b"1")

            async def has_expired() -> bool:
                return not await client.history("room", last=1)

            await until(has_expired)
            assert [one.session for one in await client.sessions()] == ["room"]
            assert (await member(gateway, "ann")("GET", "stream/room")).status == 501
            with pytest.raises(VersionMismatch):
                await client.grants("ann")
        token = new_token(TOKEN, Rights("ann", ["*"], ["*", "$trilogue/*"], senders=["*"]))
        async with Client("ann", address=",".join(system.addresses), token=token) as restricted:
            with pytest.raises(Forbidden):
                await parts_of(restricted).writes.write("$trilogue/grants/ann~", "ann", 1, b'{"write":["vault"]}')

    async def on_new(system: BareSystem) -> None:
        async with system.client("admin") as client:
            assert await client.grants("ann") == {"hall": "write", "room": "write"}

    released, limits = releases.install(releases.V0_3, tmp_path / "released"), Limits(retention_look_ms=100)
    with BareSystem(tmp_path, stores=1, record=ONE_COPY._replace(keep_s=1), limits=limits) as system:
        system.start("store-1", "session-0", code=released)
        system.take("session-0")
        asyncio.run(on_old(system))
        system.restart("session-0")
        system.take("session-0", 0, 1)
        asyncio.run(on_new(system))
