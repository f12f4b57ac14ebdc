"""With real processes, sessions behave the same when they are evicted from a SessionActor's memory and loaded again."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from local_system.bare import NO_TIMEOUTS, BareSystem, serving
from trilogue.actors.protocol.limits import tuned
from trilogue.client import Ack, Client, Message

FEW = tuned(
    resting_bytes_max=0,
    sessions_hot_max=64, senders_hot_max=96, session_senders_hot_max=2, states_names_max=50, subscribe_sessions_max=64,
    loads_at_once_max=1,
)  # fmt: skip
SESSIONS = [f"room-{k}" for k in range(300)]
ROUNDS = 3
SENDERS = ("alice", "bob", "carol")
PATIENCE_S = 600


@pytest.fixture
def system(tmp_path: Path) -> Iterator[BareSystem]:
    """Yield a system that caches only a few sessions."""
    with serving(tmp_path, limits=FEW) as system:
        yield system


async def write(system: BareSystem) -> dict[str, list[Ack]]:
    """Send several rounds of messages from every sender to every session. Return each session's acks."""
    acks: dict[str, list[Ack]] = {session: [] for session in SESSIONS}
    async with asyncio.timeout(PATIENCE_S):
        clients = [system.client(name) for name in SENDERS]
        for client in clients:
            await client.__aenter__()
        for number in range(ROUNDS):
            for client in clients:
                futures = [client.post(session, b"%d of %s" % (number, session.encode())) for session in SESSIONS]
                for future in futures:
                    ack = await future
                    acks[ack.session].append(ack)
        for client in clients:
            await client.close()
    return acks


async def read(client: Client, sessions: list[str]) -> dict[str, list[Message]]:
    """Read all messages of these sessions through one subscription."""
    found: dict[str, list[Message]] = {session: [] for session in sessions}
    async with client.subscribe(dict.fromkeys(sessions, 0)) as messages:
        async for message in messages:
            found[message.session].append(message)
            if all(len(one) == ROUNDS * len(SENDERS) for one in found.values()):
                return found
    raise AssertionError("the subscription ended unexpectedly")


@pytest.mark.guarantee("G3", "G4", "G5", "G7")
def test_evicted_sessions_keep_their_order_and_deduplicate_retries(system: BareSystem) -> None:
    acks = asyncio.run(write(system))
    each = ROUNDS * len(SENDERS)
    for session in SESSIONS:
        assert [ack.seq for ack in acks[session]] == list(range(1, each + 1))
    assert system.until("session-0", hot_sessions=lambda n: n <= 64)["hot_sessions"] > 0
    old = [acks[session][4] for session in SESSIONS[::3]]
    handed_over = [(ack, b"%d of %s" % (1, ack.session.encode())) for ack in old]
    expected = {(ack.session, ack.sender_id, ack.n): (ack.seq, True) for ack in old}
    assert asyncio.run(system.retried("session-0", handed_over)) == expected
    system.kill("session-0")
    system.take("session-1", epoch=1)
    assert system.until("session-1", state="open")["hot_sessions"] == 0, "a writer opens without reading the sessions"
    assert asyncio.run(system.retried("session-1", handed_over)) == expected

    async def look() -> None:
        async with asyncio.timeout(PATIENCE_S), system.client("dora") as client:
            assert await client.heads([*SESSIONS, "nobody"]) == {**dict.fromkeys(SESSIONS, each), "nobody": 0}
            for session in SESSIONS[::50]:
                page = await client.history(session, after=2, limit=3)
                assert [message.seq for message in page] == [3, 4, 5]
                newest = await client.history(session, last=2)
                assert [message.seq for message in newest] == [each - 1, each]
            ours = SESSIONS[100:160]
            for session, messages in (await read(client, ours)).items():
                assert [(one.seq, one.n, one.sender_id) for one in messages] == [
                    (ack.seq, ack.n, ack.sender_id) for ack in acks[session]
                ]
            assert (await client.send(SESSIONS[7], b"back again")).seq == each + 1

    asyncio.run(look())


@pytest.mark.guarantee("G3")
def test_a_new_writer_soon_stops_asking_the_stores_whether_a_new_session_exists(tmp_path: Path) -> None:
    """Existing sessions continue with their next seq."""
    old = [f"old-{k}" for k in range(2_500)]

    async def send(sessions: list[str]) -> set[int]:
        async with asyncio.timeout(PATIENCE_S), system.client("alice") as client:
            return {ack.seq for ack in await asyncio.gather(*(client.post(session, b"") for session in sessions))}

    def lookups_for(sessions: list[str]) -> int:
        before = system.status("session-1")["counts"]["cold_lookups"]
        assert asyncio.run(send(sessions)) == {1}
        return system.status("session-1")["counts"]["cold_lookups"] - before

    with serving(tmp_path) as system:
        assert asyncio.run(send(old)) == {1}
        system.kill("session-0")
        system.take("session-1", epoch=1)
        system.until("session-1", state="open")
        lookups = (lookups_for([f"new-{batch}-{k}" for k in range(100)]) for batch in range(100))
        assert next(lookups) == 100
        assert 0 in lookups
        assert asyncio.run(send(old)) == {2}


@pytest.mark.guarantee("G11")
def test_unresponsive_store_does_not_delay_access_to_an_evicted_session(tmp_path: Path) -> None:
    """If the lookup waited for the paused store, sends and reads would block until `request_timeout_ms`."""
    with serving(tmp_path, stores=4, limits=NO_TIMEOUTS) as system:

        async def write() -> None:
            async with system.client("alice") as client:
                for session in SESSIONS[:3]:
                    await client.send(session, b"of an earlier writer")

        asyncio.run(write())
        system.kill("session-0")
        system.take("session-1", epoch=1)
        asked_first = system.until("session-1", state="open")["members"][0]

        async def come() -> list[Any]:
            async with system.client("bob", limits=NO_TIMEOUTS) as client:
                await client.heads(["another room"])
                system.pause(asked_first)
                async with asyncio.timeout(PATIENCE_S):
                    return await asyncio.gather(
                        client.send(SESSIONS[0], b"now"),
                        client.history(SESSIONS[1], after=0),
                        client.heads([SESSIONS[2]]),
                    )

        ack, page, heads = asyncio.run(come())
        assert (ack.seq, [message.seq for message in page], heads) == (2, [1], {SESSIONS[2]: 1})
        assert asked_first not in system.until("session-1", state="open")["members"]
