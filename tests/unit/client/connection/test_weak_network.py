"""The client on an unreliable network: shared connection backoff, pings, and the observable connection state."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from connection_attempts import attempts_max
from fake_session_actor import TOKEN, Cluster, FakeSessionActor, in_loop, until
from trilogue import wire
from trilogue.client import DEFAULT_LIMITS, Client, ClientState, SyncClient, Unavailable, Unsent
from trilogue.client.connection.routes import Dialer
from trilogue.client.connection.state import ClientStateTracker, States


@asynccontextmanager
async def system() -> AsyncIterator[tuple[Client, FakeSessionActor]]:
    """Yield an open client and its SessionActor."""
    actor = FakeSessionActor(Cluster())
    try:
        with contextlib.suppress(Unsent):
            async with Client("ann", address=await actor.start(), token=TOKEN, close_timeout_s=0.0) as client:
                yield client, actor
    finally:
        await actor.server.close()


# ---------------------------------------------------------------------- connections


async def connect(dialer: Dialer, address: str) -> None:
    await dialer.connect(address, TOKEN, on_message=lambda *_: None, on_closed=lambda *_: None)


@in_loop
async def test_many_unreachable_addresses_share_one_backoff() -> None:
    dialer, loop = Dialer(DEFAULT_LIMITS), asyncio.get_running_loop()

    async def try_for_ever(address: str) -> None:
        while True:
            with contextlib.suppress(Unavailable):
                await connect(dialer, address)

    began = loop.time()
    trying = [asyncio.create_task(try_for_ever(f"127.0.0.1:{port}")) for port in [*range(1, 17)] * 4]
    for _ in range(20):
        await asyncio.sleep(0.25)
        assert dialer.attempts <= attempts_max(loop.time() - began)
    assert dialer.attempts >= 15
    for one in trying:
        one.cancel()
    await asyncio.gather(*trying, return_exceptions=True)


@in_loop
async def test_concurrent_connects_to_one_address_share_one_attempt_and_its_failure() -> None:
    accepted = asyncio.Semaphore(0)
    writers: list[asyncio.StreamWriter] = []

    def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        accepted.release()

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    address = "{}:{}".format(*server.sockets[0].getsockname())
    dialer = Dialer(DEFAULT_LIMITS)
    asked = [asyncio.create_task(connect(dialer, address)) for _ in range(5)]
    await accepted.acquire()
    assert dialer.attempts == 1
    writers[0].transport.abort()
    for one in await asyncio.gather(*asked, return_exceptions=True):
        assert isinstance(one, Unavailable)
    assert dialer.attempts == 1
    server.close()


@in_loop
async def test_a_cancelled_connection_attempt_lets_the_next_caller_try() -> None:
    writers = []  # A stream closes when its writer is collected.
    server = await asyncio.start_server(lambda _, writer: writers.append(writer), "127.0.0.1", 0)
    address = "{}:{}".format(*server.sockets[0].getsockname())
    dialer = Dialer(DEFAULT_LIMITS)
    first, second = asyncio.create_task(connect(dialer, address)), asyncio.create_task(connect(dialer, address))
    await until(lambda: dialer.attempts == 1, "the first attempt")
    first.cancel()
    await until(lambda: dialer.attempts == 2, "the second one")
    second.cancel()
    await asyncio.gather(first, second, return_exceptions=True)
    server.close()


# ---------------------------------------------------------------------- unresponsive connections


@pytest.mark.parametrize(("is_used", "bound_s"), [(True, 6.0), (False, 14.0)])
def test_an_unresponsive_connection_is_detected_in_time_and_reopened(is_used: bool, bound_s: float) -> None:
    @in_loop
    async def notice() -> None:
        async with system() as (client, actor), contextlib.AsyncExitStack() as stack:
            await client.send("room", b"1")
            if is_used:
                await stack.enter_async_context(client.subscribe("room"))
            actor.silent = True
            clock = asyncio.get_running_loop().time
            began = clock()
            await until(lambda: "silent" in client.trouble, "that it noticed")
            assert clock() - began <= bound_s + 1.1
            assert len(actor.received(wire.Ping)) == 1
            actor.silent = False
            await until(lambda: client.state.standing == "online", "a new connection")
            assert (await client.send("room", b"2")).seq == 2

    notice()


@in_loop
async def test_an_idle_connection_that_responds_to_pings_stays_open() -> None:
    async with system() as (client, actor):
        await client.send("room", b"1")
        await until(lambda: len(actor.received(wire.Ping)) >= 5, "signs of life")
        assert client.state.standing == "online"
        assert len(actor.server.connections) == 1


# ---------------------------------------------------------------------- the state


@in_loop
async def test_a_client_is_online_then_connecting_then_offline_then_online_again() -> None:
    async with system() as (client, actor):
        await client.send("room", b"1")
        seen: list[ClientState] = []
        note = seen.append

        async def watch() -> None:
            async for state in client.states():
                note(state)

        watching = asyncio.create_task(watch())
        await until(lambda: seen, "the state now")
        assert seen[-1][0] == "online" == client.state.standing
        assert seen[-1][2:] == (0, "")
        address = actor.server.address
        await actor.kill()
        client.post("room", b"2")
        await until(lambda: client.state.standing == "offline", "that nobody is reached")
        assert client.state.waiting == 1
        assert client.state.trouble == client.trouble != ""
        again = FakeSessionActor(actor.cluster)
        await again.start(address)
        await client.flush()
        assert client.state.standing == "online"
        standings = [state.standing for state in seen]
        assert [one for one, before in zip(standings, ["", *standings], strict=False) if one != before][:3] == [
            "online", "connecting", "offline",
        ]  # fmt: skip
        assert sorted(state.since_s for state in seen) == [state.since_s for state in seen]
        await client.close()
        await watching
        assert seen[-1].standing == "offline"
        assert "closed" in seen[-1].trouble
        await again.server.close()


@in_loop
async def test_the_state_stays_connecting_while_the_actor_waits_for_a_store() -> None:
    async with system() as (client, actor):
        await client.send("room", b"1")
        actor.wait("store-2 is missing")
        await until(lambda: len(actor.received(wire.Ping)) >= 3, "some time")
        assert client.state.standing == "connecting"
        assert "store-2 is missing" in client.state.trouble


@in_loop
async def test_a_slow_state_watcher_gets_only_the_newest_state() -> None:
    shown = ClientStateTracker(lambda: 7, "not open", DEFAULT_LIMITS)
    shown.begin()
    states = States(shown, lambda: None)
    assert (await anext(states)).standing == "connecting"
    for k in range(1000):
        shown.update(f"trouble {k}", True)
    shown.update("", True)
    shown.update("the last trouble", True)
    assert (await anext(states))[0::3] == ("connecting", "the last trouble")
    waiting = asyncio.create_task(anext(states))
    await asyncio.sleep(0)
    assert not waiting.done()
    shown.update("the last trouble", True)
    await asyncio.sleep(0)
    assert not waiting.done(), "nothing has changed"
    shown.end("closed")
    assert (await waiting).standing == "offline"
    with pytest.raises(StopAsyncIteration):
        await anext(states)


def test_an_unopened_client_is_offline_and_reports_why() -> None:
    client = SyncClient("ann", address="127.0.0.1:1", token=TOKEN)
    assert client.state.standing == "offline"
    assert "not open" in client.state.trouble


def test_a_thread_watching_the_connection_state_sees_the_sync_client_close(tmp_path: Path) -> None:
    seen: list[ClientState] = []
    begun = threading.Event()

    def watch(client: SyncClient) -> None:
        for state in client.states():
            seen.append(state)
            begun.set()

    with SyncClient("ann", address="127.0.0.1:1", token=TOKEN, outbox=tmp_path / "ann.db", close_timeout_s=0.0) as client:
        watching = threading.Thread(target=watch, args=(client,))
        watching.start()
        begun.wait(10.0)
    watching.join(10.0)
    assert not watching.is_alive()
    assert seen[0].standing in ("connecting", "offline")
    assert "closed" in seen[-1].trouble
