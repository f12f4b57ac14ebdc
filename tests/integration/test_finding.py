"""Listings and reads from a time with real processes: across kills, and from the command line."""

import asyncio
import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest

from local_system.bare import TOKEN, BareSystem, serving
from trilogue.cli import main as cli
from trilogue.cli.operations.messages import PAGE_SESSIONS
from trilogue.client import SyncClient

pytestmark = pytest.mark.part("gate")

PATIENCE_S = 600


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BareSystem]:
    with serving(tmp_path_factory.mktemp("system")) as system:
        yield system


def time_of(time_us: int) -> datetime:
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=time_us)


def test_the_cli_and_the_sync_client_can_list_sessions_and_read_messages_by_time(system, monkeypatch, capsys) -> None:
    def run(*arguments: str, code: int = 0) -> list[str]:
        assert cli.run([*arguments, "--address", ",".join(system.addresses)]) == code
        return "".join(capsys.readouterr()).splitlines()

    (token := system.root / "token").write_text(TOKEN)
    monkeypatch.setenv("TRILOGUE_TOKEN_FILE", str(token))
    with SyncClient("ann", address=",".join(system.addresses), token=TOKEN) as client:
        for session in ["room-*", "room-\x1b[2J\n", *["room-1"] * 12]:
            client.send(session, b"hello")
        many = [f"many-{k:04}" for k in range(PAGE_SESSIONS + 2)]
        client.post_many([(session, b"") for session in many])
        client.flush()
        listed, since = client.sessions("room-*"), time_of(client.history("room-1")[1].stored_at_us)
        assert [message.seq for message in client.history("room-1", since=since)] == [*range(2, 13)]
        assert next(client.subscribe("room-1", since=since)).seq == 2
    assert [json.loads(line) for line in run("sessions", "room-*", "--json")] == [one._asdict() for one in listed]
    assert [line.split()[1::3] for line in run("sessions", "room-*")] == [
        ["1", r"room-\x1b[2J\n"],
        ["1", "room-*"],
        ["12", "room-1"],
    ]
    assert len(run("sessions", "--prefix", "room-*")) == len(run("sessions", "--after", "room-", "--limit", "1")) == 1
    assert [json.loads(line)["session"] for line in run("sessions", "many-*", "--json")] == many
    assert run("sessions", "nothing*") == ["trilogue: no session matches"]
    for text, first in ((since.isoformat(), 2), (since.astimezone().replace(tzinfo=None).isoformat(" "), 2), ("1d", 1)):
        assert [int(line.split()[0]) for line in run("tail", "room-1", "--since", text)] == [*range(first, 13)]
    assert run("tail", "room-1", "--since", "2999-01-01") == []
    assert "the unit is missing" in " ".join(run("tail", "room-1", "--since", "600", code=2))


@pytest.mark.guarantee("G15")
def test_killing_actors_does_not_affect_session_listings_or_reads_by_time(system: BareSystem) -> None:
    """The writer and a store are killed between two pages of a listing."""

    def kill() -> None:
        system.kill("session-0")
        system.restart("store-1")
        system.take("session-1", epoch=1)
        system.until("session-1", state="open")

    async def work() -> None:
        async with asyncio.timeout(PATIENCE_S), system.client("alice") as client:
            names = [f"chat-{k:03}" for k in range(200)]
            await asyncio.gather(*(client.post(name, b"") for name in names))
            await client.send("chat-199", b"second")
            before = await client.sessions("chat-*", limit=200)
            await asyncio.to_thread(kill)
            await client.send("chat-new", b"")
            after = await client.sessions("chat-*", after=names[99], limit=200)
            assert [one.session for one in before[:100] + after] == [*names, "chat-new"]
            assert after[:-1] == before[100:]
            found = await client.history("chat-199", since=time_of(before[-1].last_stored_at_us))
            assert [message.body for message in found] == [b"second"]

    asyncio.run(work())
    assert system.parse_errors() == []
