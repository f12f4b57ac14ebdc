"""Authorization and rate limits of restricted tokens, tested on the ports of real actors."""

import asyncio
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from fake_session_actor import until
from in_process_system import PARTITIONS, TOKEN, System, in_system
from streamed_log import row, submit_of
from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import KIB, MIB
from trilogue.client import Client, Forbidden, InvalidRange, NotAuthorized, Rights, Unavailable, UsageError
from trilogue.cluster.running.locate import ask


def token_of(**rights: Any) -> str:
    return token_with_patterns(TOKEN, Rights("eve", **rights))


def client_of(system: System, outbox: Path | None = None, **rights: Any) -> Client:
    return Client("eve", outbox=outbox, address=",".join(system.known.addresses), token=token_of(**rights))


def writer_of(system: System, session: str) -> str:
    return system.known.addresses[partition_of(session, PARTITIONS)]


async def dial(address: str, token: str, heard: list[Any] | None = None) -> Connection:
    kept = heard if heard is not None else []
    return await connect(address, token, on_message=lambda _, message: kept.append(message), on_closed=lambda *_: None)


@in_system
async def test_a_token_permits_every_call_on_the_sessions_that_match_its_patterns(system: System) -> None:
    async with client_of(system, read=["room-*"], write=["room-*"], trim=["room-1"]) as eve:
        await eve.send("room-1", b"a")
        await eve.write("room-1", b"b", n=1)
        assert (await eve.table("room-1"))["body"].to_pylist() == [b"a", b"b"]
        assert (await anext(eve.subscribe("room-1"))).body == b"a"
        assert await eve.trim("room-1", before=2) == 2
        assert [one.body async for one in eve.sync({"room-1": 1})] == [b"b"]


@in_system
@pytest.mark.guarantee("G8")
async def test_forbidden_call_on_a_session_changes_nothing(system: System) -> None:
    await system.client.send("vault", b"gold")
    async with client_of(system, read=["room-*"], write=["room-*"], trim=["room-*"]) as eve:
        for call in (
            eve.send("vault", b""), eve.write("vault", b"", n=1), eve.history("vault"), eve.history("vault", last=1),
            eve.table("vault"), eve.heads(["room-1", "vault"]), eve.trim("vault", before=2), anext(eve.subscribe("vault")),
            anext(eve.sync({"vault": 0})),
        ):  # fmt: skip
            with pytest.raises(Forbidden, match=r"^the token of eve may not \w+ session 'vault': ask for one"):
                await call
        with pytest.raises(Forbidden, match="may not send as 'alice'"):
            await eve.send("room-1", b"", sender="alice")
        assert eve.waiting == 0
    assert await system.bodies("vault") == [b"gold"]


@pytest.mark.parametrize(("session", "sender"), [("vault", "eve"), ("room", "alice"), ("$trilogue/commits/room", "eve")])
@in_system
@pytest.mark.guarantee("G8")
async def test_a_client_that_skips_its_own_checks_is_refused_by_the_partition(
    system: System, session: str, sender: str
) -> None:
    await system.client.heads([session])
    heard, run = list[Any](), [session, f"{sender}/{'0' * 32}", 1, [5], [b"forged"]]
    connection = await dial(writer_of(system, session), token_of(write=["*room", "$trilogue/*"]), heard)
    for number, given_up in enumerate([(), [0]], 1):
        connection.send(submit_of(1, [row(b"forged", session=session, sender=sender)], number=number, given_up=given_up))
    with pytest.raises(Forbidden):
        await connection.request(wire.Write([run]))
    await until(lambda: sum(isinstance(message, wire.Acked) for message in heard) == 2, "both submissions have a response")
    assert [note.code for message in heard if isinstance(message, wire.Acked) for note in message.notes] == [Code.FORBIDDEN] * 2
    assert await system.bodies(session) == []


@in_system
async def test_a_malformed_batch_that_waits_for_the_names_of_classes_ends_only_its_connection(system: System) -> None:
    await system.client.heads([session := "Till/a"])
    connection = await dial(writer_of(system, session), token_of(write=["*"]))
    connection.send(submit_of(1, [row(session=session + "a" * 255, sender="eve")]))
    await until(lambda: connection.closed, "the connection is closed")
    assert (await system.client.send(session, b"")).seq == 1


@in_system
async def test_read_only_token_permits_only_reads_on_every_port(system: System) -> None:
    """`tests/unit/wire` checks the right of each type of message."""
    for address in (system.store_address, *system.known.addresses):
        connection = await dial(address, token_of(read=["*"]))
        for request in (
            wire.Status(), wire.Take(0, 0), wire.Fence(0, 9, "eve", ""), wire.Frames(1, 1).at(0),
            wire.Where({"store-1": "evil:1"}), wire.Trim("room", 1), wire.History("$trilogue/commits/a", 0, 1),
            wire.Pages([wire.PageRange("$trilogue/commits/a", 0, 1)]).at(0, 1),
        ):  # fmt: skip
            with pytest.raises(Forbidden):
                await connection.request(request)
        connection.send(wire.Heartbeat(0, 1, "eve", True))
        with pytest.raises(Unavailable, match="the token of eve may not do this"):
            await connection.request(wire.Ping())


@in_system
@pytest.mark.guarantee("G7")
async def test_a_reader_cannot_make_a_store_treat_frames_as_committed(system: System) -> None:
    await system.client.send("room", b"a")
    partition = partition_of("room", PARTITIONS)
    held = (await ask(system.store_address, TOKEN, wire.Status()))["partitions"][partition]
    assert held["committed_upto"] < held["last_index"], "the store has not heard of the commit yet"
    asked = wire.Pages([wire.PageRange("room", 0, 1)]).at(partition, held["last_index"])
    with pytest.raises(Unavailable, match="has not heard yet"):
        await ask(system.store_address, token_of(read=["*"]), asked)
    await asyncio.sleep(5)
    async with client_of(system, read=["*"]) as eve:
        assert len(await eve.table("room")) == 1


@pytest.mark.parametrize(
    "message", [submit_of(True, [row(session="room", sender="eve")]), wire.Write([{datetime.fromtimestamp(1, UTC): 1}])]
)
@in_system
async def test_a_dangerously_malformed_message_closes_the_connection(system: System, message: wire.Message) -> None:
    """Such a message could corrupt the log or hang the parser."""
    await system.client.heads(["room"])
    connection = await dial(writer_of(system, "room"), token_of(write=["*"]))
    connection.send(message)
    await asyncio.sleep(5)
    assert connection.closed


@in_system
@pytest.mark.guarantee("G5")
async def test_a_retry_with_empty_bodies_conflicts_with_the_ten_large_bodies_already_stored(system: System) -> None:
    for n in range(1, 11):
        ack = await system.client.write("room", bytes(MIB), n=n, sender="eve")
    retry = ["room", ack.sender_id, 1, [5] * 10, [b""] * 10]
    *_, [[code, _, _]] = await ask(writer_of(system, "room"), token_of(write=["*"]), wire.Write([retry]))
    assert code == Code.CONFLICTING_RETRY


@in_system
async def test_a_token_cannot_be_altered_to_gain_rights(system: System) -> None:
    small, large = token_of(read=["room"]), token_of(read=["*"])
    secret = small.rpartition(".")[2]
    for forged in (
        f"{large.rpartition('.')[0]}.{secret}",
        secret,
        f"trl1..{secret}",
        token_with_patterns(secret, Rights("eve")),
    ):
        with pytest.raises(NotAuthorized, match="the token is wrong"):
            await dial(system.store_address, forged)
    with pytest.raises(Forbidden, match="may not make tokens"):
        token_with_patterns(small, Rights("eve", read=["*"]))


@pytest.mark.parametrize("rights", [{"read": "room-*"}, {"write": [""]}, {"requests_per_s": 0}, {"read": ["x" * 200] * 20}])
def test_no_token_is_issued_for_invalid_rights(rights: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        token_of(**rights)


@pytest.mark.parametrize("bound", [{"requests_per_s": 10}, {"bytes_per_s": 100 * KIB}])
@in_system
async def test_rate_limits_delay_only_their_principal_and_persist_across_connections(
    system: System, bound: dict[str, int]
) -> None:
    await system.client.send("room", bytes(10 * KIB))
    clock = asyncio.get_running_loop().time

    async def seconds_for_fifty_reads(token: str) -> float:
        began_s = clock()
        for _ in range(50):
            await ask(writer_of(system, "room"), token, wire.History("room", 0, 1))
        return clock() - began_s

    slow_s, other_s = await asyncio.gather(*map(seconds_for_fifty_reads, (token_of(read=["*"], **bound), TOKEN)))
    assert 3.5 < slow_s < 5
    assert other_s < 0.5


@in_system
async def test_connection_and_subscription_limits_are_shared_by_all_clients_of_a_principal(system: System) -> None:
    token = token_of(connections_max=1)
    first = await dial(system.store_address, token)
    with pytest.raises(Unavailable, match="eve has its 1 connections here"):
        await dial(system.store_address, token)
    first.close()
    await system.client.send("room", b"a")
    rights = {"read": ["*"], "subscriptions_max": 1}
    async with client_of(system, **rights) as one, client_of(system, **rights) as other:
        async with one.subscribe("room"):
            with pytest.raises(InvalidRange, match="eve may follow 1 sessions"):
                await anext(other.subscribe("room"))
        assert (await anext(one.subscribe("room"))).body == b"a"


@in_system
async def test_client_that_pauses_reading_receives_all_responses_when_it_resumes(system: System) -> None:
    await system.client.send("room", bytes(256 * KIB))
    address = writer_of(system, "room")
    deaf = await dial(address, token_of(read=["*"], bytes_per_s=1 << 40))
    deaf.pause_reading()
    answers = asyncio.gather(*(deaf.request(wire.History("room", 0, 1), timeout_ms=60_000) for _ in range(100)))
    await asyncio.sleep(5)
    assert (await ask(address, TOKEN, wire.Status()))["counts"]["bytes_out"] < 8 * MIB
    deaf.resume_reading()
    assert len(await answers) == 100
