"""`GET /v1/sync` on a real gateway, in front of real processes."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import httpx
import pytest

from local_system.bare import PATIENCE_S, BareSystem, serving
from local_system.gateway import LocalGateway, token_of
from sync_events import SyncView

pytestmark = pytest.mark.part("web")


@contextlib.asynccontextmanager
async def syncing(gateway: LocalGateway, member: str) -> AsyncIterator[SyncView]:
    """Yield the view of an open stream, once it is ready."""
    view = SyncView()

    async def receive() -> None:
        headers = {"authorization": f"Bearer {token_of(member)}"}
        async with (
            httpx.AsyncClient(headers=headers, timeout=PATIENCE_S, trust_env=False) as http,
            http.stream("GET", f"{gateway.url}/v1/sync") as response,
        ):
            assert response.status_code == 200
            async for data in response.aiter_bytes():
                view.feed(data)
        raise AssertionError(f"the stream has ended after {view.events[-1]}")

    async with asyncio.TaskGroup() as tasks:
        receiving = tasks.create_task(receive())
        await until(lambda: view.is_ready)
        yield view
        receiving.cancel()


async def until(is_done: Callable[[], object]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not is_done():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


def test_three_thousand_rooms_open_in_one_request_and_stay_current_across_a_takeover(tmp_path: Path) -> None:
    rooms = [f"room/{k}" for k in range(3_000)]

    async def chat(system: BareSystem, gateway: LocalGateway) -> None:
        async with system.client("bob") as bob, system.client("ann") as ann:
            await asyncio.gather(*(bob.send(room, b"1") for room in rooms))
            await asyncio.gather(*(ann.send(room, b"2") for room in rooms))
            await bob.send("room/1234", b"3")
            with gateway.http(token_of("ann")) as http:
                assert http.post("read", json=dict.fromkeys(rooms, 0)).status_code == 204
            async with syncing(gateway, "ann") as view:
                times = [row["last"]["at"] for row in view.rows.values()]
                assert (next(iter(view.rows)), times) == ("room/1234", sorted(times, reverse=True))
                assert view.field("unread") == {**dict.fromkeys(rooms, 1), "room/1234": 2}
                system.kill("session-0")
                await asyncio.to_thread(system.take, "session-1", 0, 1)
                await asyncio.gather(*(bob.send(room, b"4") for room in rooms[:100]))
                await bob.erase("room/2999", 1)
                await ann.read("room/1234", 3)
                unread = {**dict.fromkeys(rooms, 1), **dict.fromkeys(rooms[:100], 2), "room/2999": 0, "room/1234": 0}
                await until(lambda: view.field("unread") == unread)
                assert all(view.seqs(room) == [3] for room in rooms[:100])
            gateway.kill()
            gateway.start()
            async with syncing(gateway, "ann") as again:
                assert again.field("unread") == unread
                assert again.of("hello") == view.of("hello")

    with serving(tmp_path) as system, LocalGateway(system, has_key=True) as gateway:
        asyncio.run(chat(system, gateway))
