"""`POST /v1/signal/SESSION`, up to the clients that subscribe to the session."""

import asyncio
import contextlib
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any
from unittest import mock

import pytest

from asgi import AsgiRequest
from in_process_system import TOKEN, System, in_system
from local_system.gateway import KEY_FILE, token_of
from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.session import readers
from trilogue.client import Client, Forbidden, Prefix, Rights, new_token
from trilogue.client.client import parts_of
from trilogue.client.connection.queries import send_signal
from trilogue.cluster.gateway import Gateway
from trilogue.gateway.rooms.signals import SIGNALS_AT_ONCE, SIGNALS_PER_S


@contextlib.asynccontextmanager
async def posting(system: System) -> AsyncIterator[Callable[..., AsgiRequest]]:
    """Yield a function that posts to a gateway, as ann unless it is told otherwise."""
    gateway = Gateway(client=system.new_client, keys=[KEY_FILE])
    await gateway.open()
    yield partial(AsgiRequest, gateway, "POST", authorization=bearer("ann"))
    await gateway.close()


def bearer(name: str, write: str = "room*") -> str:
    return f"Bearer {token_of(name, 7200, read=['*'], write=[write])}"


@contextlib.asynccontextmanager
async def listening(client: Client, session: str = "room") -> AsyncIterator[list[wire.Signalled]]:
    """Yield the signals that the client gets. It subscribes twice."""
    async with client, client.subscribe(session), client.subscribe(session):
        parts_of(client).links.on_signal = (got := list[wire.Signalled]()).append
        yield got


def journal_bytes(system: System) -> dict[Any, bytes]:
    return {path: path.read_bytes() for path in system.root.rglob("*") if path.is_file()}


@pytest.mark.part("web")
@in_system
async def test_a_signal_reaches_each_subscribed_client_once_and_is_not_stored(system: System) -> None:
    async with (
        posting(system) as post,
        listening(system.new_client()) as first,
        listening(system.new_client()) as second,
        listening(system.new_client(), "room-2") as bystander,
    ):
        await asyncio.sleep(2)
        before = journal_bytes(system)
        assert (await post("signal/room", b'{\r\n"sender": "bob\\n"\n}\n')).status == 204
        await asyncio.sleep(1)
        assert journal_bytes(system) == before != {}
    assert (first, bystander) == (second, [])
    [(session, sender, value)] = [(one.session, one.sender, one.value) for one in first]
    assert (session, sender, json.loads(value), len(value.splitlines())) == ("room", "ann", {"sender": "bob\n"}, 1)


@in_system
async def test_bad_signals_are_refused_and_reach_nobody(system: System) -> None:
    async with posting(system) as post, listening(system.new_client()) as got:
        for status, path, value, headers in (
            (403, "room", 1, {"authorization": bearer("eve", write="other")}),
            (401, "room", 1, {"authorization": ""}),
            (403, "~read/ann", 1, {}),
            (400, "", 1, {}),
            (400, "room", b"", {}),
            (400, "room", b'1,"sender":"bob"', {}),
            (413, "room", "x" * 1023, {}),
        ):
            assert (await post(f"signal/{path}", value, **headers)).status == status, (path, value, headers)
        assert (await post("signal/room", "x" * 1022)).status == 204
        await asyncio.sleep(1)
    assert [len(one.value) for one in got] == [1024]


@in_system
async def test_each_member_has_its_own_rate_for_all_rooms(system: System) -> None:
    async with posting(system) as post:
        for allowed in (SIGNALS_AT_ONCE, SIGNALS_PER_S):
            responses = await asyncio.gather(*(post(f"signal/room-{k}", 1) for k in range(50)))
            assert Counter(one.status for one in responses) == {204: allowed, 429: 50 - allowed}
            assert (await post("signal/room", 1, authorization=bearer("bob"))).status == 204
            await asyncio.sleep(1)


@in_system
async def test_a_restricted_token_neither_sends_nor_gets_signals(system: System) -> None:
    eve = Client(address=",".join(system.known.addresses), token=new_token(TOKEN, Rights("eve", [Prefix("")], [Prefix("")])))
    async with posting(system) as post, listening(eve) as got:
        with pytest.raises(Forbidden):
            await send_signal(parts_of(eve).links, wire.Signal("room", "ann", b"1"))
        assert (await post("signal/room", 1)).status == 204
        await asyncio.sleep(1)
    assert got == []


@pytest.mark.part("web")
@in_system
async def test_a_signal_is_dropped_for_a_slow_reader(system: System) -> None:
    with mock.patch.object(readers, "SubscribedEvent", side_effect=readers.SubscribedEvent) as subscribed:
        async with posting(system) as post, listening(system.new_client()) as got:
            connection: Connection = subscribed.call_args.args[0]
            with mock.patch.object(connection, "writable", False):
                assert (await post("signal/room", 1)).status == 204
            await post("signal/room", 2)
            await asyncio.sleep(1)
    assert [one.value for one in got] == [b"2"]
