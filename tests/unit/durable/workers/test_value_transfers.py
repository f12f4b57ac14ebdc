"""How a worker reads and writes large values: within a bound, and through kills, takeovers and divisions."""

import asyncio
import os
from dataclasses import dataclass
from zlib import crc32

import pytest

from handling import until
from in_process_system import PARTITIONS, in_system
from trilogue import App, Context, exposed
from trilogue.actors.protocol.limits import tuned
from trilogue.client import CallFailed
from trilogue.client.direct.value_store import ValueStore
from trilogue.durable.handlers import method_runner
from trilogue.durable.replay import stalls
from trilogue.durable.workers import value_transfers

LARGE = 1_100_000
app = App("transfers")
orders = []


@app.actor
@dataclass
class Node:
    calls: int = 0
    checksum: int = 0

    def ping(self) -> int:
        return self.calls

    async def async_ping(self) -> int:
        return self.calls

    def draw(self, size: int) -> bytes:
        data = os.urandom(size)
        self.calls += 1
        self.checksum = crc32(data)
        return data

    def has_drawn_only(self, checksum: int) -> bool:
        return (self.calls, self.checksum) == (1, checksum)

    async def check_draw(self, ctx: Context) -> bool:
        other = ctx.actor(Node, "drawer")
        return await other.has_drawn_only(crc32(await other.draw(LARGE)))

    @exposed
    async def relay(self, ctx: Context, data: bytes, hops: int) -> bytes:
        return await ctx.actor(Node, f"{ctx.id}+").relay(data, hops - 1) if hops else data

    async def spread(self, ctx: Context, count: int, hops: int) -> int:
        return sum(map(len, await asyncio.gather(*(ctx.actor(Node, k).relay(bytes(LARGE), hops) for k in range(count)))))

    async def race(self, ctx: Context) -> None:
        orders.append(order := [])

        async def fetch() -> None:
            await ctx.actor(Node, "drawer").draw(LARGE)
            order.append("result")

        async def listen() -> None:
            await ctx.receive("go")
            order.append("signal")

        await asyncio.gather(fetch(), listen())
        await ctx.receive("end")


class Gate:
    """Holds those calls of a `ValueStore` method for which `holds(number)` is true, until it is opened."""

    def __init__(self, monkeypatch, name, holds=lambda _: True):
        self.calls = 0
        self.reached = asyncio.Event()
        self.opened = asyncio.Event()
        method = getattr(ValueStore, name)

        async def held(*arguments):
            self.calls += 1
            if holds(self.calls):
                self.reached.set()
                await self.opened.wait()
            return await method(*arguments)

        monkeypatch.setattr(ValueStore, name, held)


@pytest.fixture
def patch(monkeypatch):
    return monkeypatch


@pytest.fixture
def third_piece(monkeypatch):
    return Gate(monkeypatch, "_append", lambda number: number == 4)


@pytest.mark.part("programs")
@in_system
async def test_reads_are_bounded_and_hold_up_no_small_call(system, patch):
    notes, reads = Gate(patch, "note_use", lambda _: False), Gate(patch, "_read")
    async with system.working(app, limits=tuned(calls_at_once_max=2, transfers_bytes_max=5 * LARGE // 2)):
        handle = await system.client.actor(Node, "root").spread.start(5, 0)
        await until(lambda: notes.calls == 5 and reads.calls >= 2)
        for name in "abcdef":
            assert await system.client.actor(Node, name).async_ping() == 0
        assert reads.calls == 2
        reads.opened.set()
        assert await handle.result() == 5 * LARGE


@pytest.mark.bounds(transfers_bytes_max=1)
@in_system
async def test_chains_of_calls_whose_values_each_exceed_the_bound_finish(system):
    async with system.working(app):
        assert await system.client.actor(Node, "root").spread(2, 1) == 2 * LARGE


@pytest.mark.bounds(value_pieces_at_once_max=1)
@in_system
async def test_a_worker_is_killed_between_pieces(system, third_piece):
    async with system.working(app) as killed:
        handle = await system.client.actor(Node, "root").check_draw.start()
        await third_piece.reached.wait()
        killed.cancel()
    async with system.working(app):
        assert await handle.result()


@pytest.mark.bounds(value_pieces_at_once_max=1)
@in_system
async def test_the_result_of_a_superseded_worker_does_not_count(system, third_piece):
    drawer = system.client.actor(Node, "drawer")
    async with system.working(app):
        handle = await drawer.draw.start(LARGE)
        await third_piece.reached.wait()
        async with system.working(app, 1, 2, is_rival=True):
            checksum = crc32(await handle.result())
        third_piece.opened.set()
        assert await drawer.has_drawn_only(checksum)
        assert crc32(await handle.result()) == checksum


@pytest.mark.bounds(value_pieces_at_once_max=1)
@in_system
async def test_partitions_are_added_between_pieces(system, third_piece):
    async with system.working(app):
        handle = await system.client.actor(Node, "root").spread.start(1, 0)
        await third_piece.reached.wait()
        await system.divide(2 * PARTITIONS)
        third_piece.opened.set()
        assert await handle.result() == LARGE


@in_system
async def test_a_call_can_be_cancelled_while_its_arguments_are_read(system, patch):
    reads, node = Gate(patch, "_read"), system.client.actor(Node, "a")
    async with system.working(app):
        handle = await node.relay.start(bytes(3 * LARGE), 1)
        await reads.reached.wait()
        assert await handle.cancel()
        reads.opened.set()
        assert await node.ping() == 0
    assert await system.bodies("Node/a+") == []


@in_system
async def test_the_reference_of_a_restricted_caller_is_not_followed(system, patch):
    reads = Gate(patch, "_read", lambda _: False)
    for module in (method_runner, value_transfers):
        patch.setattr(module, "is_restricted", lambda *_: True)
    async with system.working(app):
        with pytest.raises(CallFailed, match="may pass large arguments"):
            await system.client.actor(Node, "a").relay(bytes(3 * LARGE), 0)
    assert reads.calls == 0


@pytest.mark.part("programs")
@in_system
async def test_a_replay_keeps_its_order_however_long_a_result_takes_to_read(system, patch):
    orders.clear()
    async with system.working(app):
        handle = await system.client.actor(Node, "root").race.start()
        await until(lambda: orders and orders[-1])
        await handle.signal("go")
        await until(lambda: len(orders[-1]) == 2)
    reads = Gate(patch, "_read")
    async with system.working(app):
        await handle.signal("end")
        await reads.reached.wait()
        await asyncio.sleep((stalls.BUSY_OWNER_FACTOR + 1) * stalls.PATIENCE_S)
        for _ in range(20):
            await system.client.actor(Node, "other").ping()
        reads.opened.set()
        await handle.result()
    assert orders[-1] == ["result", "signal"]
