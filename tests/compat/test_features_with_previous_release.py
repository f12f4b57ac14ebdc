"""Features that actors of the previous release lack are refused clearly. Its client can read what newer actors store."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import pytest

import next_version
import releases
from local_system.bare import NEW, PATIENCE_S, TOKEN, BareSystem
from trilogue.client import CallTimeout, Client, Unavailable, VersionMismatch
from trilogue.client.client import parts_of
from trilogue.cluster import App, read_only
from trilogue.cluster.export.datasets import plan_after

HEADERS, HOUR = {"tenant": "acme"}, timedelta(hours=1)
NEED_A_NEW_STORE = {
    "headers": lambda client: client.send("room", b"refused", headers=HEADERS),
    "a write with headers": lambda client: client.write("room", b"refused", n=1, headers=HEADERS),
    "a batch with headers": lambda client: client.send_batch("room", [b"refused"], headers=HEADERS),
    "a listing": lambda client: client.sessions(),
    "a pattern": lambda client: anext(client.follow("*")),
    "history from a time": lambda client: client.history("room", since=HOUR),
    "a subscription from a time": lambda client: anext(client.subscribe("room", since=HOUR)),
}
OLD_READER = """
import json, sys
from trilogue.client import SyncClient
with SyncClient("carol", address=sys.argv[1], token=sys.argv[2], connect_timeout_s=300) as client:
    with client.subscribe("room") as messages:
        read = [next(messages) for _ in range(5)]
        client.send("go", b"")
        read += [next(messages) for _ in range(3)]
    print(json.dumps([[one.body.decode() for one in way] for way in (read, client.history("room"), client.sync({"room": 0}))]))
"""


@App("compat").actor
@dataclass
class Tally:
    count: int = 0

    def add(self) -> None:
        self.count += 1

    @read_only
    def get(self) -> int:
        return self.count


async def not_refused(client: Client) -> dict[str, object]:
    """Return the outcomes other than a `VersionMismatch` that advises an upgrade."""
    outcomes = await asyncio.gather(*(use(client) for use in NEED_A_NEW_STORE.values()), return_exceptions=True)
    named = zip(NEED_A_NEW_STORE, outcomes, strict=True)
    return {name: one for name, one in named if not (isinstance(one, VersionMismatch) and "upgrade" in str(one))}


async def with_an_old_writer(client: Client) -> None:
    for call in (client.actor(Tally, "a").get, client.actor(Tally, "a").add):  # The first call opens the connection.
        with pytest.raises(Unavailable, match=r"nothing was stored: .* too old for calls"):
            await call()
    assert await not_refused(client) == {}
    with pytest.raises(VersionMismatch, match="upgraded"):
        await client.send_batch("room", [b"refused"])
    assert await client.heads(["room", "Tally/a"]) == {"room": 0, "Tally/a": 0}


async def with_a_first_call_to_an_old_writer(client: Client, system: BareSystem) -> None:
    """A call that opens the connection is stored before the client knows the writer's version."""
    handle = asyncio.ensure_future(client.actor(Tally, "first").add.options(timeout_s=None)())
    await anext(client.subscribe("Tally/first", after=0))
    await client.flush()
    parts_of(client).caller.time_out_acked()
    with pytest.raises(CallTimeout, match=r"may still run: .* too old for calls"):
        await handle
    parts, _, cursor = await plan_after(None, None, ",".join(system.addresses), TOKEN)
    assert (len(parts), cursor) == (1, None)


async def with_an_old_store(client: Client) -> None:
    assert await not_refused(client) == {}
    assert [ack.seq for ack in await client.send_batch("room", [b"1", b"2"])] == [1, 2]


async def with_an_old_reader(client: Client, system: BareSystem, released: Path) -> None:
    async def send(first: int) -> None:
        await client.send("room", b"%d" % first, headers=HEADERS)
        await client.send_batch("room", [b"%d" % (first + 1), b"%d" % (first + 2)], headers=[HEADERS, None])

    async def send_to_the_live_subscription() -> None:
        await anext(client.subscribe("go"))
        await send(6)

    await send(3)
    sending = asyncio.create_task(send_to_the_live_subscription())
    command, environment = (
        [sys.executable, "-c", OLD_READER, ",".join(system.addresses), TOKEN],
        next_version.environment(released),
    )
    done = await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0, done.stderr
    await sending
    assert json.loads(done.stdout) == [[*"12345678"]] * 3
    assert [bool(one.headers) for one in await client.history("room")] == [False, False, *[True, True, False] * 2]


@pytest.mark.guarantee("G20")
def test_new_features_are_refused_until_the_actors_are_upgraded(tmp_path: Path) -> None:
    """After the upgrade, an old client still reads messages that were sent with headers or in batches."""

    def use(work, *arguments) -> None:
        async def with_a_new_client() -> None:
            async with asyncio.timeout(PATIENCE_S), system.client("ann") as client:
                await work(client, *arguments)

        asyncio.run(with_a_new_client())

    released = releases.install(releases.PREVIOUS, tmp_path / "released")
    with BareSystem(tmp_path, stores=1, sessions=2, record=NEW._replace(copies=1, min_copies=1)) as system:
        system.start("store-1", "session-0", code=released)
        system.start("session-1")
        system.take("session-0")
        system.until("session-0", state="open")
        use(with_an_old_writer)
        use(with_a_first_call_to_an_old_writer, system)
        system.kill("session-0")
        system.take("session-1", epoch=1)
        system.until("session-1", state="open")
        use(with_an_old_store)
        system.restart("store-1")
        use(lambda client: client.send("upgraded", b""))  # The ack shows that the writer has reached the upgraded store.
        use(with_an_old_reader, system, released)
    assert system.parse_errors() == []


@pytest.mark.guarantee("G17", "G20")
def test_changes_are_refused_until_the_upgrade_and_then_reported_from_an_older_cursor(tmp_path: Path) -> None:
    async def read(cursor: str | None, *, changes: bool) -> tuple[list[str], str]:
        async with asyncio.timeout(PATIENCE_S), system.client("ann") as client:
            await client.send("other", b"")  # The ack shows that the writer has reached its store.
            async with client.follow("room", cursor, live=False, changes=changes) as messages:
                return [message.edit async for message in messages], messages.cursor

    async def send_and_erase() -> str:
        async with asyncio.timeout(PATIENCE_S), system.client("ann") as client:
            await client.send("room", b"secret")
            _, cursor = await read(None, changes=False)
            await client.erase("room", 1)
            return cursor

    def check_refused() -> None:
        with pytest.raises(VersionMismatch, match="too old to report changes"):
            asyncio.run(read(cursor, changes=True))
        assert asyncio.run(read(cursor, changes=False))[0] == []

    released = releases.install(releases.V0_6, tmp_path / "released")
    with BareSystem(tmp_path, stores=1, sessions=2, record=NEW._replace(copies=1, min_copies=1)) as system:
        system.start("store-1", "session-0", code=released)
        system.start("session-1")
        system.take("session-0")
        system.until("session-0", state="open")
        cursor = asyncio.run(send_and_erase())
        check_refused()
        system.kill("session-0")
        system.take("session-1", epoch=1)
        system.until("session-1", state="open")
        check_refused()
        system.restart("store-1")
        assert asyncio.run(read(cursor, changes=True))[0] == ["erased"]
    assert system.parse_errors() == []
