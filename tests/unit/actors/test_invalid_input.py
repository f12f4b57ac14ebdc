"""A malformed message from a peer may close its connection, but never terminates the actor."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Any

import pytest

from trilogue.actors.config import SessionConfig, StoreConfig
from trilogue.actors.net.connection import connect
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.wire_messages import Say
from trilogue.actors.runtime import process
from trilogue.actors.session import actor as session_actor
from trilogue.actors.session.actor import SessionActor
from trilogue.actors.store import actor as store_actor
from trilogue.actors.store.actor import StoreActor

DEADLINE_S = 600
HUGE = 2**63

MALFORMED: list[list[Any]] = [
    [Say.SUBMIT], [Say.SUBMIT, 5], [Say.SUBMIT, None], [Say.SUBMIT, [5]], [Say.SUBMIT, {}], [Say.SUBMIT, [], 1],
    [Say.SUBMIT, [["s", "a", 1, [1], ["text"]]]], [Say.GIVE_UP], [Say.GIVE_UP, 5], [Say.GIVE_UP, [5]],
    [Say.GIVE_UP, [["s", "a", 0]]], [Say.CREDIT], [Say.CREDIT, 1, 0], [Say.CREDIT, 1, HUGE, 1], [Say.CREDIT, "1", 1, 1],
    [Say.CREDIT, 1, 1, -1], [Say.CREDIT, 1, 1, HUGE], [Say.SUBSCRIBE, 1, 1, [5], 1, 1], [Say.SUBSCRIBE, 1, 1, [["s"]], 1, 1],
    [999], [999, 1], [Say.DELIVER, [1], []], [Say.STORED, 0, 1, 1, 1], [-1, -1], [Say.UNSUBSCRIBE], [Say.HISTORY],
    [Say.HISTORY, "x"], [Say.APPEND],
    [Say.APPEND, 0, 1, "w", []], [Say.APPEND, 0, 1, "w", [5]], [Say.APPEND, "0", 1, "w", [b""]],
    [Say.FENCE, 1, 0, 0, "w", "a"], [Say.FENCE, 1, -1, 1, "w", "a"], [Say.FENCE, 1, 99, 1, "w", "a"], [Say.FENCE, 1],
    [Say.FRAMES, 1, "0", 1, 1], [Say.RUNS, 1, 0], [Say.RECALL, 1, 0, 0, "s", "a", 1], [Say.INSPECT, 1],
    [Say.STATES, 1, 0, 0], [Say.STATES, 1, 0, 0, [5]], [Say.STATES, 1, 0, 0, [["s", [], 1]]],
    [Say.STATES, 1, 0, 0, [["s", [1], []]]],
    [Say.OPEN, 0, 1, 3, 5], [Say.WAITING, 0, "x"], [Say.TAKE], [Say.TAKE, 1], [Say.TAKE, 1, 0], [Say.TAKE, 1, 1, 0],
    [Say.TAKE, 1, -1, 0], [Say.TAKE, 1, "0", 0], [Say.TAKE, 1, 0, None], [Say.TAKE, 1, 0, 0, 0], [Say.JOIN],
    [Say.JOIN, 1, 0, 1, "w"],
    [Say.JOIN, 1, 0, 1, "w", "a", 1, 2, -1, []], [Say.JOIN, 1, 0, 1, "w", "a", 1, 2, 0, [5]], [Say.FILL, 1, 0, 1, "w"],
    [Say.FILL, 1, 0, 1, "w", [5]], [Say.HEARD, 1], [Say.HEARD, 1, "0"], [Say.HEARD, 1, 99], [Say.PREPARE, 1], [Say.ACCEPT, 1],
    [Say.PREPARE, 1, 1, 5, 1, "p"], [Say.PREPARE, 1, "1", "k", 1, "p"], [Say.ACCEPT, 1, 1, "k", 1, "p", 5],
    [Say.ACCEPT, 1, 1, "k", HUGE, "p", [1, b"", False]], [Say.FOUND, 1], [Say.FOUND, 1, 1, 5], [Say.FOUND, 1, 1, {"s": 5}],
    [Say.CHARTER, 1, 1], [Say.LACKS, 1], [Say.LACKS, 1, "0"], [Say.OUTLINE, 1, 0, 5],
    [Say.HEARTBEAT], [Say.HEARTBEAT, 0, 1, "w", 1], [Say.HEARTBEAT, -1, 1, "w", True],
    [Say.WRITE, 1], [Say.WRITE, 1, []], [Say.WRITE, 1, [5]], [Say.WRITE, 1, [["s", "a", 1, [1], [b""]]] * 2],
    [Say.FEED, 1], [Say.FEED, 1, 0, "g", "w", 0, 0], [Say.FEED, 1, "0", "g", "w", 0, 1], [Say.DISMISS, 1, 5],
]  # fmt: skip


class Book(dict[str, str]):
    """An in-memory `AddressBook`."""

    async def address_of(self, name: str) -> str:
        if name not in self:
            raise Unavailable(f"{name} is unknown")
        return self[name]


def store_in(directory: Path) -> StoreActor:
    config = StoreConfig("store-1", str(directory), "c", 7, 4, "token", "127.0.0.1:0", allow_tmpfs=True)
    return StoreActor(config)


def session_of(*stores: str, book: Book) -> SessionActor:
    copies = len(stores)
    return SessionActor(SessionConfig("session-0", 1, "c", 7, stores, copies, copies, "token", "127.0.0.1:0"), book)


@pytest.fixture
def ends(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the reasons passed to `end_process` instead of exiting."""
    found: list[str] = []
    monkeypatch.setattr(process, "end_process", found.append)
    monkeypatch.setattr(session_actor, "settle_process", lambda: None)
    monkeypatch.setattr(store_actor, "settle_process", lambda: None)
    return found


async def bombard(address: str, ends: list[str]) -> None:
    """Send each malformed message on its own connection, and check that the actor still responds to PING."""
    for message in MALFORMED:
        ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        bad = await connect(
            address,
            "token",
            on_message=lambda *_: None,
            on_closed=lambda _, reason, ended=ended: ended.done() or ended.set_result(reason),
        )
        bad.send(message)
        pings = asyncio.ensure_future(bad.request(Say.PING))
        await asyncio.wait([ended, pings], return_when=asyncio.FIRST_COMPLETED)
        assert ends == [], f"{message} terminated the process"
        bad.close()
        await asyncio.wait([pings])
        pings.exception()
        good = await connect(address, "token", on_message=lambda *_: None, on_closed=lambda *_: None)
        assert (await good.request(Say.PING))[0] in ("session", "store")
        good.close()


def run(work: Any) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await work()
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    asyncio.run(bounded())


def test_malformed_message_never_terminates_a_session_actor(ends: list[str], tmp_path: Path) -> None:
    async def work() -> None:
        book = Book()
        address = await session_of("store-1", book=book).ready()
        await bombard(address, ends)
        supervisor = await connect(address, "token", on_message=lambda *_: None, on_closed=lambda *_: None)
        await supervisor.request(Say.TAKE, 0, 0)
        assert (await supervisor.request(Say.PING))[2] == 0, "the actor is no longer a spare"
        await bombard(address, ends)
        book["store-1"] = await store_in(tmp_path).ready()
        while (await supervisor.request(Say.PING))[4] != "open":  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await bombard(address, ends)

    run(work)


def test_malformed_message_never_terminates_a_store(ends: list[str], tmp_path: Path) -> None:
    interval = sys.getswitchinterval()

    async def work() -> None:
        await bombard(await store_in(tmp_path).ready(), ends)

    run(work)
    assert sys.getswitchinterval() == interval
