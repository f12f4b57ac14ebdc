"""A writer reconnects to a restarted store even if the address book is slow to respond."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from trilogue.actors.config import SessionConfig
from trilogue.actors.net.handshake import VERSION
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.replication import store_links

LIMITS = tuned(store_find_ms=1, store_ask_ray_ms=2)
CONFIG = SessionConfig("session-0", 1, "c", 7, ("store-1",), 1, 1, "the token", "127.0.0.1:0", LIMITS)


class World:
    """A fake store, and an address book whose lookups the test completes one at a time."""

    def __init__(self) -> None:
        self.address = "127.0.0.1:1"  # where the store listens; empty while it is down
        self.questions: asyncio.Queue[asyncio.Future[str]] = asyncio.Queue()
        self.connected: asyncio.Queue[str] = asyncio.Queue()

    async def address_of(self, name: str) -> str:
        answer = asyncio.get_running_loop().create_future()
        self.questions.put_nowait(answer)
        return await answer

    async def connect(self, address: str, _trust: Any, *, on_closed: Any, **_: Any) -> Any:
        if address != self.address:
            raise Unavailable("connection refused")
        self._on_closed = on_closed
        self.connected.put_nowait(address)
        return Link(version=VERSION, peer_info={"name": "store-1", "cluster": "c", "store": "a", "incarnation": 1})

    def kill(self) -> None:
        self.address = ""
        self._on_closed(None, "it was killed")


class Link(SimpleNamespace):
    __hash__ = object.__hash__


@pytest.mark.parametrize("moves", [False, True])
def test_restarted_store_is_found_at_its_old_address_or_through_the_address_book(
    monkeypatch: pytest.MonkeyPatch, moves: bool
) -> None:
    async def scenario() -> None:
        world = World()
        monkeypatch.setattr(store_links, "connect", world.connect)
        links = store_links.StoreLinks(CONFIG, world, lambda *_: None, lambda _: None, lambda _: None)
        links.connect_to(CONFIG.stores)
        (await world.questions.get()).set_result(world.address)
        await world.connected.get()
        world.kill()
        question = await world.questions.get()
        world.address = "127.0.0.1:2" if moves else "127.0.0.1:1"
        if moves:
            question.set_result(world.address)
        assert await world.connected.get() == world.address
        assert [member.name for member in links.members] == ["store-1"]
        assert world.questions.empty() or moves, "only one lookup is in flight at a time"

    asyncio.run(asyncio.wait_for(scenario(), 20))
