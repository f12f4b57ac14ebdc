"""Parties that keep running while their system is restored from a backup get a clear error, or recover.

Each party is a generator. It runs up to its first `yield` before the backup, and up to its second one after the backup, so that
it is ahead. The rest runs against the restored system, which has the same addresses.
"""

import asyncio
import contextlib
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from asgi import AsgiRequest, producer
from local_system.ports import unused_port
from sync_events import SyncView
from trilogue.client import Client, InvalidRange, ProofOfLoss, SyncClient, Unsent
from trilogue.cluster import App, launch
from trilogue.cluster.gateway import Gateway
from trilogue.cluster.on_ray import launcher
from trilogue.data_tools.backups.places import Directory
from trilogue.data_tools.backups.restore import restore_backup

pytestmark = pytest.mark.guarantee("G17")

PATIENCE_S = 40
app = App("tallies")


@app.actor
@dataclass
class Tally:
    words: str = ""

    def add(self, word: str) -> str:
        self.words += word
        return self.words


idle = App("idle")


@idle.actor
@dataclass
class Unserved:
    def echo(self, word: str) -> str:
        return word


class Site:
    """A system in this process, whose data directory can be replaced by a backup."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.stack = contextlib.AsyncExitStack()
        self.is_reused = False  # Whether others write past the parties before these reach the restored system.
        self._port = unused_port()
        self._cluster = self._launch(partitions=2)
        self._address = self._cluster.address
        self._token = self._cluster.token

    def _launch(self, **options: Any) -> Any:
        return launch(data=self.root / "data", in_process=True, allow_tmpfs=True, listen=f"127.0.0.1:{self._port}", **options)

    @property
    def options(self) -> dict[str, Any]:
        return {"address": self._address, "token": self._token}

    async def client(self, **options: Any) -> Client:
        client = await Client("ann", close_timeout_s=0, **self.options, **options).open()
        self.stack.push_async_callback(close_quietly, client)
        return client

    async def gateway(self) -> Gateway:
        gateway = Gateway(client=lambda **options: Client(**self.options, **options))
        await gateway.open()
        self.stack.push_async_callback(gateway.close)
        return gateway

    async def say(self, session: str, *bodies: bytes) -> None:
        async with Client("other", **self.options) as other:
            for body in bodies:
                await other.send(session, body)

    async def bodies(self, session: str) -> list[bytes]:
        async with Client(**self.options) as other:
            return [one.body for one in await other.history(session)]

    def back_up(self) -> None:
        command = ["backup", "--data", str(self.root / "data"), "--to", str(self.root / "backup")]
        subprocess.run([sys.executable, "-m", "trilogue.cluster", *command], check=True, capture_output=True)

    def stop(self) -> None:
        self._cluster.shutdown()

    def restart(self) -> None:
        self.stop()
        self._cluster = self._launch()

    def divide(self, partitions: int) -> None:
        self._launch(partitions=partitions)

    def restore(self) -> None:
        """Replace the system by the backup. This blocks the event loop, so the parties reconnect only afterwards."""
        self.stop()
        shutil.rmtree(self.root / "data")
        restore_backup(Directory(self.root / "backup"), self.root / "data", Mock())
        self._cluster = self._launch()
        if self.is_reused:
            with SyncClient("other", **self.options) as other:
                for party in PARTIES:
                    for _ in range(5):
                        other.send(party.__name__, b'"new"')


async def close_quietly(client: Client) -> None:
    with contextlib.suppress(Unsent):
        await client.close()


async def is_told(work: Callable[[], Awaitable[object]]) -> None:
    with pytest.raises(ProofOfLoss, match=r"restored from a backup.*open a new client"):
        await work()


async def answered(gateway: Gateway, method: str, path: str, value: Any = b"", **headers: object) -> AsgiRequest:
    """Repeat a request after a 503, as HTTP clients must."""
    while (response := await AsgiRequest(gateway, method, path, value, **headers)).status == 503:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    return response


Party = AsyncIterator[None]


async def sender(site: Site, name: str) -> Party:
    client = await site.client()
    await client.send(name, b"kept")
    yield
    await client.send(name, b"lost", key="k")
    yield
    await is_told(lambda: client.send(name, b"pending"))
    await is_told(lambda: client.send(name, b"lost", key="k"))
    await is_told(lambda: client.send_batch(name, [b"a", b"b"]))
    await is_told(client.flush)
    assert "restored" in client.trouble
    assert not {b"lost", b"pending"} & {*await site.bodies(name)}


async def batch_sender(site: Site, name: str) -> Party:
    client = await site.client()
    yield
    await client.send_batch(name, [b"lost", b"lost"])
    yield
    await is_told(lambda: client.send_batch(name, [b"next"], expected_seq=5))


async def sync_sender(site: Site, name: str) -> Party:
    client = SyncClient("ann", **site.options).open()
    site.stack.callback(close_sync, client)
    yield
    client.send(name, b"lost")
    messages = client.subscribe(name)
    assert next(messages).body == b"lost"
    yield
    await is_told(lambda: asyncio.to_thread(next, messages))
    await is_told(lambda: asyncio.to_thread(client.send, name, b"next"))
    await is_told(lambda: asyncio.to_thread(client.history, name))


def close_sync(client: SyncClient) -> None:
    with contextlib.suppress(Unsent):
        client.close()


async def running_outbox_file(site: Site, name: str) -> Party:
    client = await site.client(outbox=site.root / name)
    await client.send(name, b"kept")
    yield
    await client.send(name, b"lost")
    yield
    await is_told(lambda: client.send(name, b"pending"))
    await client.close()
    successor = await site.client(outbox=site.root / name)
    with pytest.raises(ProofOfLoss, match="lacks messages that it had acked"):
        await successor.flush()
    await successor.send(name, b"next")
    assert [body for body in await site.bodies(name) if body != b'"new"'] == [b"kept", b"pending", b"next"]


async def closed_outbox_file(site: Site, name: str) -> Party:
    async def send(body: bytes) -> None:
        async with Client("ann", outbox=site.root / name, **site.options) as client:
            await client.send(name, body)

    await send(b"kept")
    yield
    await send(b"lost")
    await send(b"lost")
    yield
    with pytest.raises(ProofOfLoss, match=r"lacks messages that it had acked .* restore .* send it again"):
        await send(b"refused")
    await send(b"next")
    assert [body for body in await site.bodies(name) if body != b'"new"'] == [b"kept", b"next"]


async def subscription(site: Site, name: str) -> Party:
    messages = (await site.client()).subscribe(name)
    yield
    await site.say(name, b"lost")
    await anext(messages)
    yield
    await is_told(lambda: anext(messages))


async def named_cursor(site: Site, name: str) -> Party:
    client = await site.client(outbox=site.root / name)
    messages = client.subscribe(name, cursor="c")
    yield
    await site.say(name, b"lost")
    await messages.confirm(await anext(messages))
    yield
    await is_told(lambda: anext(messages))
    await client.close()
    with pytest.raises(InvalidRange, match="restore"):
        await anext((await site.client(outbox=site.root / name)).subscribe(name, cursor="c"))


async def pattern_follower(site: Site, name: str) -> Party:
    messages = (await site.client()).follow(name)
    yield
    await site.say(name, b"lost")
    await anext(messages)
    yield
    await is_told(lambda: anext(messages))
    with pytest.raises(InvalidRange, match="restore"):
        await anext((await site.client()).follow(name, messages.cursor))


async def follower_of_changes(site: Site, name: str) -> Party:
    """Its position lies before the lost edit, but it has got the edited text."""
    client = await site.client()
    await client.send(name, b"kept")
    messages = client.follow(name, live=False, changes=True)
    await anext(messages)
    start = messages.cursor
    await client.send(name, b"kept")
    await client.send(name, b"kept")
    yield
    await client.replace(name, 2, b"lost")
    async with client.follow(name, start, changes=True) as messages:
        assert (await anext(messages)).body == b"lost"
    yield
    with pytest.raises(InvalidRange, match="restore"):
        await anext((await site.client()).follow(name, messages.cursor, changes=True))


def reader(read: Callable[[Client, str], Awaitable[object]], title: str) -> Callable[[Site, str], Party]:
    async def party(site: Site, name: str) -> Party:
        client = await site.client()
        yield
        await client.send(name, b"lost")
        await read(client, name)
        yield
        await is_told(lambda: read(client, name))

    party.__name__ = title
    return party


async def call_handle(site: Site, name: str) -> Party:
    client = await site.client()
    yield
    handle = await client.actor(Tally, name).add.start("lost")
    assert await handle.result() == "lost"
    yield
    assert await (await site.client()).actor(Tally, name).add("other") == "other"
    await is_told(handle.result)
    await is_told(handle.done)


async def awaited_call(site: Site, name: str) -> Party:
    client = await site.client()
    yield
    result = asyncio.ensure_future(client.actor(Unserved, name).echo.options(timeout_s=None)("lost"))
    while not await site.bodies(f"Unserved/{name}"):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    yield
    await is_told(lambda: result)


async def worker(site: Site, name: str) -> Party:
    async def add(word: str) -> str:
        async with Client(**site.options) as client:
            return await client.actor(Tally, name).add(word)

    site.stack.enter_context(app.start())
    await add("kept ")
    yield
    for _ in range(3):
        await add("lost ")
    yield
    assert [await add("new ") for _ in range(5)] == ["kept " + "new " * count for count in range(1, 6)]


async def event_stream(site: Site, name: str) -> Party:
    async def stream_until(value: str, **headers: object) -> AsgiRequest:
        events = AsgiRequest(gateway, "GET", path, **headers)
        while value not in events.values:
            assert not events.task.done(), events.body
            await asyncio.sleep(0.01)
        return events

    def last_id(events: AsgiRequest) -> str:
        return [line[3:] for line in events.body.decode().splitlines() if line.startswith("id:")][-1]

    gateway, path = await site.gateway(), f"stream/{name}?offset=-1&live=sse"
    await answered(gateway, "PUT", f"stream/{name}", "kept")
    yield
    await answered(gateway, "POST", f"stream/{name}", "lost")
    events = await stream_until("lost")
    yield
    await events
    refused = await answered(gateway, "GET", path, last_event_id=last_id(events))
    assert (refused.status, "restored" in refused.json["detail"]) == (400, True)
    await answered(gateway, "POST", f"stream/{name}", "next")
    events = await (await stream_until("next")).leave()
    assert [value for value in events.values if value != "new"] == ["kept", "next"]
    await answered(gateway, "POST", f"stream/{name}", "last")
    assert (await (await stream_until("last", last_event_id=last_id(events))).leave()).values == ["last"]


async def saved_offset(site: Site, name: str) -> Party:
    def ask(method: str, query: str = "", value: Any = b"", **headers: str) -> Awaitable[AsgiRequest]:
        return answered(gateway, method, f"stream/{name}{query}", value, **headers)

    gateway = await site.gateway()
    await ask("PUT", value="kept")
    yield
    saved = (await ask("POST", value="lost")).headers["stream-next-offset"]
    yield
    new = (await ask("POST", value="new")).headers["stream-next-offset"]
    refused = [await ask("GET", f"?offset={saved}"), await ask("POST", value="blind", if_match=saved)]
    assert [(one.status, "restored" in one.json["detail"]) for one in refused] == [(400, True), (412, True)]
    assert (await ask("POST", value="last", if_match=new)).status == 204
    assert (await ask("GET", f"?offset={new}")).json == ["last"]
    by_seq = await ask("GET", f"?view=messages&offset={1:016}")
    assert (by_seq.json[0]["seq"], int(by_seq.headers["stream-next-offset"])) == (2, by_seq.json[-1]["seq"])
    assert (await ask("POST", value=[1], message_headers='{"trilogue-id":"a"}')).headers["stream-next-offset"].isdigit()


async def long_poll(site: Site, name: str) -> Party:
    def poll_after(response: AsgiRequest) -> Awaitable[AsgiRequest]:
        offset, cursor = response.headers["stream-next-offset"], response.headers["stream-cursor"]
        return answered(gateway, "GET", f"stream/{name}?offset={offset}&cursor={cursor}&live=long-poll")

    gateway, first = await site.gateway(), f"stream/{name}?offset=-1&live=long-poll&limit=2"
    await answered(gateway, "PUT", f"stream/{name}", "kept")
    yield
    await answered(gateway, "POST", f"stream/{name}", "lost")
    before = await answered(gateway, "GET", first)
    yield
    refused = await poll_after(before)
    assert (refused.status, "restored" in refused.json["detail"]) == (400, True)
    await answered(gateway, "POST", f"stream/{name}", "new")
    after = await answered(gateway, "GET", first, if_none_match=before.headers["etag"])
    assert (after.status, after.json) == (200, ["kept", "new"])
    await answered(gateway, "POST", f"stream/{name}", "last")
    assert (await poll_after(after)).json[-1] == "last"


async def sync_stream(site: Site, name: str) -> Party:
    async def opened() -> tuple[AsgiRequest, SyncView]:
        request, view = AsgiRequest(gateway, "GET", "sync", member=name), SyncView()
        while not view.is_ready and not request.task.done():
            await asyncio.sleep(0.02)
            view = SyncView()
            view.feed(request.body if request.status == 200 else b"")
        return (request, view) if view.is_ready else await opened()

    gateway = await site.gateway()
    await site.say(name, b'"kept"')
    await answered(gateway, "POST", "read", {name: 0}, member=name)
    yield
    await site.say(name, b'"lost"')
    request, before = await opened()
    yield
    await request
    _, after = await opened()
    assert after.of("hello") != before.of("hello")
    assert after.rows[name]["last"]["values"] == ["new" if site.is_reused else "kept"]


async def http_producer(site: Site, name: str) -> Party:
    gateway = await site.gateway()
    await answered(gateway, "PUT", f"stream/{name}")
    await answered(gateway, "POST", f"stream/{name}", "kept", **producer(0))
    yield
    assert (await answered(gateway, "POST", f"stream/{name}", "lost", **producer(1))).status == 200
    yield
    refused = await answered(gateway, "POST", f"stream/{name}", "next", **producer(2))
    assert (refused.status, refused.headers["producer-expected-seq"]) == (409, "1")


async def agent_session(site: Site, name: str) -> Party:
    from trilogue.client.agents.openai import TrilogueSession

    session = TrilogueSession(name, await site.client())
    yield
    await session.add_items([{"role": "user", "content": "lost"}])
    await session.get_items()
    yield
    await is_told(session.get_items)
    await is_told(lambda: session.add_items([{"role": "user", "content": "next"}]))


PARTIES = [
    worker,
    sender,
    batch_sender,
    sync_sender,
    running_outbox_file,
    closed_outbox_file,
    subscription,
    named_cursor,
    pattern_follower,
    follower_of_changes,
    reader(lambda client, name: client.history(name, after=1), "history_reader"),
    reader(lambda client, name: client.table(name), "table_reader"),
    reader(lambda client, name: client.read(name, 1), "read_position"),
    call_handle,
    awaited_call,
    event_stream,
    sync_stream,
    long_poll,
    saved_offset,
    http_producer,
    agent_session,
]


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    monkeypatch.setattr(launcher, "end_workers", lambda _: None)  # Workers outlive a system that fails.
    site = Site(tmp_path)
    monkeypatch.setenv("TRILOGUE_ADDRESS", site.options["address"])
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(tmp_path / "data" / "token"))
    yield site
    site.stop()


async def advance(parties: dict[str, Party]) -> None:
    """Run each party up to its next `yield`, and report all that fail."""
    steps = (asyncio.wait_for(anext(party, None), PATIENCE_S) for party in parties.values())
    outcomes = await asyncio.gather(*steps, return_exceptions=True)
    for name, error in zip(parties, outcomes, strict=True):
        if error is not None:
            error.add_note(f"the party {name}")
    if errors := [error for error in outcomes if error is not None]:
        raise BaseExceptionGroup("parties have failed", errors)


@pytest.mark.parametrize("is_reused", [False, True], ids=["still behind", "seqs reused"])
def test_parties_that_are_ahead_of_a_restored_system_are_told_or_recover(site: Site, is_reused: bool) -> None:
    async def run() -> None:
        async with site.stack:
            parties = {party.__name__: party(site, party.__name__) for party in PARTIES}
            await advance(parties)
            site.back_up()
            await advance(parties)
            site.restore()
            await advance(parties)

    site.is_reused = is_reused
    asyncio.run(run())


@pytest.mark.parametrize("meanwhile", ["nothing", "restart", "division"])
def test_a_second_restore_is_noticed_but_nothing_else_is_taken_for_one(site: Site, meanwhile: str) -> None:
    """The second restore has the same epochs as the first, lower ones, or fewer partitions."""
    site.back_up()
    site.restore()
    with SyncClient("ann", close_timeout_s=0, **site.options) as client, client.subscribe("subscription") as messages:
        client.send("subscription", b"first")
        if meanwhile == "restart":
            site.restart()
        elif meanwhile == "division":
            site.divide(4)
        client.send("subscription", b"second")
        assert [next(messages).body for _ in range(2)] == [b"first", b"second"]
        site.is_reused = True
        site.restore()
        with pytest.raises(ProofOfLoss, match="restored"):
            next(messages)
