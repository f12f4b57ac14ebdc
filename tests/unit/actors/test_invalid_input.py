"""A malformed message from a peer may close its connection, but never terminates the actor."""

import asyncio
import copy
import sys
from pathlib import Path
from typing import Any

import pytest

from raw_messages import raw
from trilogue import wire
from trilogue.actors.config import SessionConfig, StoreConfig
from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.runtime import process
from trilogue.actors.session import actor as session_actor
from trilogue.actors.session.actor import SessionActor
from trilogue.actors.store import actor as store_actor
from trilogue.actors.store.actor import StoreActor

DEADLINE_S = 600
HUGE = 2**63


def submitted(after=0, given_up=(), **columns):
    batch = wire.Batch("s", "a", "", 1, 0, 0, 5, [b""])
    return wire.Submit(1, copy.replace(batch, **columns), "secret", after, given_up)


MALFORMED: list[Any] = [
    raw(wire.Submit), raw(wire.Submit, 5), raw(wire.Submit, None), raw(wire.Submit, [5]), raw(wire.Submit, {}),
    raw(wire.Submit, [], 1), submitted(bodies=["text"]), submitted(bodies=[]), submitted(sessions=["s", "t"]), submitted(ns=0),
    submitted(ns=HUGE), submitted(ns=[2, 1], bodies=[b""] * 2), submitted(keys=[""]), submitted(headers=[b"\xc1"]),
    submitted(given_up=[1]), submitted(given_up=[-1]), submitted(sent_at_us=HUGE), submitted(after=HUGE),
    raw(wire.Credit), raw(wire.Credit, 1, 0),
    raw(wire.Credit, 1, HUGE, 1), raw(wire.Credit, "1", 1, 1), raw(wire.Credit, 1, 1, -1), raw(wire.Credit, 1, 1, HUGE),
    raw(wire.Subscribe, 1, [5], 1, 1), raw(wire.Subscribe, 1, [["s"]], 1, 1), [999], [999, 1], raw(wire.Deliver, [1], []),
    raw(wire.Stored, 0, 1, 1, 1), [-1, -1], raw(wire.Unsubscribe), raw(wire.History), raw(wire.Append),
    raw(wire.Append, 0, 1, "w", []), raw(wire.Append, 0, 1, "w", [5]), raw(wire.Append, "0", 1, "w", [b""]),
    raw(wire.Fence, 0, 0, "w", "a"), raw(wire.Fence, -1, 1, "w", "a"), raw(wire.Fence, 99, 1, "w", "a"), raw(wire.Fence),
    raw(wire.Frames, 1, 1, 1, "0"), raw(wire.Pages), raw(wire.Facts, ["s"], [9]), raw(wire.Inspect), raw(wire.States),
    raw(wire.States, [5], 1, 0, 0), raw(wire.States, [["s", [], 1]], 1, 0, 0), raw(wire.States, [["s", [1], []]], 1, 0, 0),
    raw(wire.Open, 0, 1, 3, 5), raw(wire.Waiting, 0, "x"), raw(wire.Take), raw(wire.Take, 0), raw(wire.Take, 1, 0),
    raw(wire.Take, -1, 0), raw(wire.Take, "0", 0), raw(wire.Take, 0, None), raw(wire.Take, 0, 0, 1, 0), raw(wire.Join),
    raw(wire.Join, 0, 1, "w"), raw(wire.Join, 0, 1, "w", "a", 1, 2, -1, []), raw(wire.Join, 0, 1, "w", "a", 1, 2, 0, [5]),
    raw(wire.Fill, 0, 1, "w"), raw(wire.Fill, 0, 1, "w", [5]), raw(wire.Heard), raw(wire.Heard, "0"), raw(wire.Heard, 99),
    raw(wire.Prepare), raw(wire.Accept), raw(wire.Prepare, 1, 5, 1, "p"), raw(wire.Prepare, "1", "k", 1, "p"),
    raw(wire.Accept, 1, "k", 1, "p", 5), raw(wire.Accept, 1, "k", HUGE, "p", [1, b"", False]), raw(wire.Found),
    raw(wire.Found, 1, 5), raw(wire.Found, 1, {"s": 5}), raw(wire.VoterSet, 1), raw(wire.Lacks), raw(wire.Lacks, "0"),
    raw(wire.Outline, 5, 1, 0), raw(wire.Heartbeat), raw(wire.Heartbeat, 0, 1, "w", 1), raw(wire.Heartbeat, -1, 1, "w", True),
    raw(wire.Write), raw(wire.Write, []), raw(wire.Write, [5]), raw(wire.Write, [["s", "a", 1, [1], [b""]]] * 2),
    raw(wire.Feed), raw(wire.Feed, 0, "g", "w", 0, 0), raw(wire.Feed, "0", "g", "w", 0, 1), raw(wire.Dismiss, 5),
    raw(wire.Recalls, [5], 1, 0, 0), raw(wire.Recalls, [["s", "a", 1, "1"]], 1, 0, 0),
    raw(wire.Feed, 0, "g", "w", 0, 1, ["*"]), raw(wire.Feed, 0, "g", "w", 0, 1, b"*"), raw(wire.Withdraw),
    raw(wire.Withdraw, "1"),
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
        pings = asyncio.ensure_future(bad.request(wire.Ping()))
        await asyncio.wait([ended, pings], return_when=asyncio.FIRST_COMPLETED)
        assert ends == [], f"{message} terminated the process"
        bad.close()
        await asyncio.wait([pings])
        pings.exception()
        good = await connect(address, "token", on_message=lambda *_: None, on_closed=lambda *_: None)
        assert (await good.request(wire.Ping()))[0] in ("session", "store")
        good.close()


def run(work: Any) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await work()
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    asyncio.run(bounded())


@pytest.mark.part("core")
def test_malformed_message_never_terminates_a_session_actor(ends: list[str], tmp_path: Path) -> None:
    async def work() -> None:
        book = Book()
        address = await session_of("store-1", book=book).ready()
        await bombard(address, ends)
        supervisor = await connect(address, "token", on_message=lambda *_: None, on_closed=lambda *_: None)
        await supervisor.request(wire.Take(0, 0))
        assert (await supervisor.request(wire.Ping()))[2] == 0, "the actor is no longer a spare"
        await bombard(address, ends)
        book["store-1"] = await store_in(tmp_path).ready()
        while (await supervisor.request(wire.Ping()))[4] != "open":  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await bombard(address, ends)

    run(work)


@pytest.mark.part("core")
def test_malformed_message_never_terminates_a_store(ends: list[str], tmp_path: Path) -> None:
    interval = sys.getswitchinterval()

    async def work() -> None:
        await bombard(await store_in(tmp_path).ready(), ends)

    run(work)
    assert sys.getswitchinterval() == interval
