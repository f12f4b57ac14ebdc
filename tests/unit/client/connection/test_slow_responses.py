"""A client adds no requests, and little work of its own, because responses are slow."""

import asyncio
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from source_patches import fails_without
from trilogue import App, CallTimeout, wire
from trilogue.actors.net.connection import PendingRequests
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.session.router import MessageRouter
from trilogue.client.calls.caller import Caller
from trilogue.client.connection.links import PartitionLink

READ_S = 0.005


@pytest.fixture
def heard(monkeypatch):
    """The types of the messages that the SessionActors receive."""
    types, route = [], MessageRouter.route

    def counted(router, connection, message):
        types.append(type(message))
        if isinstance(message, wire.Heads | wire.Write | wire.Relay):
            asyncio.get_running_loop().call_later(25, route, router, connection, message)
        elif isinstance(message, wire.Newest):  # Each read blocks its connection for a moment.
            connection.answers_max = 1
            connection.owes(1)
            asyncio.get_running_loop().call_later(READ_S, connection.owes, -1)
            route(router, connection, message)
        else:
            route(router, connection, message)

    monkeypatch.setattr(MessageRouter, "route", counted)
    return types


@pytest.mark.part("core")
@pytest.mark.parametrize("message_type", [wire.Heads, wire.Relay])
@fails_without(PartitionLink, "ask", "self._timeout_ms(deadline)", "None")
@in_system
async def test_a_slow_request_is_sent_once(system, heard, message_type):
    client = system.client
    request = client.heads(["room"]) if message_type == wire.Heads else client.send_batch("room", [b"x"])
    [outcome] = await asyncio.gather(request, return_exceptions=True)
    assert heard.count(message_type) == 1
    assert not isinstance(outcome, Exception)


@pytest.mark.part("core")
@fails_without(PartitionLink, "ask_now", ", timeout_ms=timeout_ms", "")
@in_system
async def test_a_slow_write_is_sent_once(system, heard):
    await system.client.send("room", b"x")
    [outcome] = await asyncio.gather(system.client.write("room", b"y", n=1), return_exceptions=True)
    assert heard.count(wire.Write) == 1
    assert outcome.seq == 2


@pytest.mark.part("core")
@fails_without(PartitionLink, "ask", "self._abandoned.add(connection)", "pass")
@in_system
async def test_callers_that_time_out_and_repeat_their_reads_leave_a_bounded_backlog(system, heard):
    async def impatient():
        for _ in range(10):
            await asyncio.gather(asyncio.wait_for(system.client.history("room", last=1), 0.1), return_exceptions=True)

    await system.client.send("room", b"x")
    await asyncio.gather(*(impatient() for _ in range(300)))
    assert len(await system.client.history("room", last=1)) == 1
    assert heard.count(wire.Newest) < 2 * DEFAULT_LIMITS.answers_max


@fails_without(PendingRequests, "_fail_late", "SCAN_GAP_S_EACH", "0")
def test_many_requests_time_out_in_few_scans():
    async def scans():
        requests, moments = PendingRequests(), set()
        futures = [requests.add(k, wire.Ping, 1 + k // 5, "peer") for k in range(2_000)]
        for future in futures:
            future.add_done_callback(lambda _: moments.add(asyncio.get_running_loop().time()))
        assert {type(error) for error in await asyncio.gather(*futures, return_exceptions=True)} == {Unavailable}
        return len(moments)

    assert asyncio.run(scans()) < 100


@App("unserved").actor
@dataclass
class Unserved:
    def touch(self) -> None:
        pass


@pytest.mark.part("core")
@fails_without(Caller, "_sweep", "SCAN_GAP_S_EACH", "0")
@in_system
async def test_many_calls_time_out_in_few_scans(system):
    touch, moments = system.client.actor(Unserved, "a").touch, set()

    async def call(timeout_s):
        with pytest.raises(CallTimeout):
            await touch.options(timeout_s=timeout_s)()
        moments.add(asyncio.get_running_loop().time())

    await asyncio.gather(*(call(1 + k / 5_000) for k in range(5_000)))
    assert len(moments) < 35
