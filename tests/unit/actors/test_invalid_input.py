"""A malformed message from a peer may close its connection, but never terminates the actor."""

import asyncio
import sys
from pathlib import Path
from typing import Any

import pytest

from trilogue.actors.config import SessionConfig, StoreConfig
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.runtime import process
from trilogue.actors.session import actor as session_actor
from trilogue.actors.session.actor import SessionActor
from trilogue.actors.store import actor as store_actor
from trilogue.actors.store.actor import StoreActor

DEADLINE_S = 600
HUGE = 2**63

MALFORMED: list[list[Any]] = [
    [MessageType.SUBMIT], [MessageType.SUBMIT, 5], [MessageType.SUBMIT, None], [MessageType.SUBMIT, [5]],
    [MessageType.SUBMIT, {}], [MessageType.SUBMIT, [], 1], [MessageType.SUBMIT, [["s", "a", 1, [1], ["text"]]]],
    [MessageType.GIVE_UP], [MessageType.GIVE_UP, 5], [MessageType.GIVE_UP, [5]], [MessageType.GIVE_UP, [["s", "a", 0]]],
    [MessageType.CREDIT], [MessageType.CREDIT, 1, 0], [MessageType.CREDIT, 1, HUGE, 1], [MessageType.CREDIT, "1", 1, 1],
    [MessageType.CREDIT, 1, 1, -1], [MessageType.CREDIT, 1, 1, HUGE], [MessageType.SUBSCRIBE, 1, 1, [5], 1, 1],
    [MessageType.SUBSCRIBE, 1, 1, [["s"]], 1, 1], [999], [999, 1], [MessageType.DELIVER, [1], []],
    [MessageType.STORED, 0, 1, 1, 1], [-1, -1], [MessageType.UNSUBSCRIBE], [MessageType.HISTORY], [MessageType.HISTORY, "x"],
    [MessageType.APPEND], [MessageType.APPEND, 0, 1, "w", []], [MessageType.APPEND, 0, 1, "w", [5]],
    [MessageType.APPEND, "0", 1, "w", [b""]], [MessageType.FENCE, 1, 0, 0, "w", "a"], [MessageType.FENCE, 1, -1, 1, "w", "a"],
    [MessageType.FENCE, 1, 99, 1, "w", "a"], [MessageType.FENCE, 1], [MessageType.FRAMES, 1, "0", 1, 1],
    [MessageType.RUNS, 1, 0], [MessageType.RECALL, 1, 0, 0, "s", "a", 1], [MessageType.INSPECT, 1],
    [MessageType.STATES, 1, 0, 0], [MessageType.STATES, 1, 0, 0, [5]], [MessageType.STATES, 1, 0, 0, [["s", [], 1]]],
    [MessageType.STATES, 1, 0, 0, [["s", [1], []]]], [MessageType.OPEN, 0, 1, 3, 5], [MessageType.WAITING, 0, "x"],
    [MessageType.TAKE], [MessageType.TAKE, 1], [MessageType.TAKE, 1, 0], [MessageType.TAKE, 1, 1, 0],
    [MessageType.TAKE, 1, -1, 0], [MessageType.TAKE, 1, "0", 0], [MessageType.TAKE, 1, 0, None],
    [MessageType.TAKE, 1, 0, 0, 0], [MessageType.JOIN], [MessageType.JOIN, 1, 0, 1, "w"],
    [MessageType.JOIN, 1, 0, 1, "w", "a", 1, 2, -1, []], [MessageType.JOIN, 1, 0, 1, "w", "a", 1, 2, 0, [5]],
    [MessageType.FILL, 1, 0, 1, "w"], [MessageType.FILL, 1, 0, 1, "w", [5]], [MessageType.HEARD, 1],
    [MessageType.HEARD, 1, "0"], [MessageType.HEARD, 1, 99], [MessageType.PREPARE, 1], [MessageType.ACCEPT, 1],
    [MessageType.PREPARE, 1, 1, 5, 1, "p"], [MessageType.PREPARE, 1, "1", "k", 1, "p"],
    [MessageType.ACCEPT, 1, 1, "k", 1, "p", 5], [MessageType.ACCEPT, 1, 1, "k", HUGE, "p", [1, b"", False]],
    [MessageType.FOUND, 1], [MessageType.FOUND, 1, 1, 5], [MessageType.FOUND, 1, 1, {"s": 5}], [MessageType.VOTER_SET, 1, 1],
    [MessageType.LACKS, 1], [MessageType.LACKS, 1, "0"], [MessageType.OUTLINE, 1, 0, 5], [MessageType.HEARTBEAT],
    [MessageType.HEARTBEAT, 0, 1, "w", 1], [MessageType.HEARTBEAT, -1, 1, "w", True], [MessageType.WRITE, 1],
    [MessageType.WRITE, 1, []], [MessageType.WRITE, 1, [5]], [MessageType.WRITE, 1, [["s", "a", 1, [1], [b""]]] * 2],
    [MessageType.FEED, 1], [MessageType.FEED, 1, 0, "g", "w", 0, 0], [MessageType.FEED, 1, "0", "g", "w", 0, 1],
    [MessageType.DISMISS, 1, 5], [MessageType.RECALLS, 1, 0, 0, [5]], [MessageType.RECALLS, 1, 0, 0, [["s", "a", 1, "1"]]],
    [MessageType.FEED, 1, 0, "g", "w", 0, 1, ["*"]], [MessageType.FEED, 1, 0, "g", "w", 0, 1, b"*"],
    [MessageType.WITHDRAW], [MessageType.WITHDRAW, "1"],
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
        pings = asyncio.ensure_future(bad.request(MessageType.PING))
        await asyncio.wait([ended, pings], return_when=asyncio.FIRST_COMPLETED)
        assert ends == [], f"{message} terminated the process"
        bad.close()
        await asyncio.wait([pings])
        pings.exception()
        good = await connect(address, "token", on_message=lambda *_: None, on_closed=lambda *_: None)
        assert (await good.request(MessageType.PING))[0] in ("session", "store")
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
        await supervisor.request(MessageType.TAKE, 0, 0)
        assert (await supervisor.request(MessageType.PING))[2] == 0, "the actor is no longer a spare"
        await bombard(address, ends)
        book["store-1"] = await store_in(tmp_path).ready()
        while (await supervisor.request(MessageType.PING))[4] != "open":  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await bombard(address, ends)

    run(work)


def test_malformed_message_never_terminates_a_store(ends: list[str], tmp_path: Path) -> None:
    interval = sys.getswitchinterval()

    async def work() -> None:
        await bombard(await store_in(tmp_path).ready(), ends)

    run(work)
    assert sys.getswitchinterval() == interval
