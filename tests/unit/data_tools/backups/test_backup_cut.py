"""Holds and cuts, on real SessionActors and a virtual clock."""

import asyncio
from itertools import count, cycle
from typing import Any

import pytest

from in_process_system import PARTITIONS, TOKEN, System, in_system
from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.replication.cuts import HOLD_MS_MAX, HoldEnd, overrun_logs, unconfirmed_logs
from trilogue.actors.protocol.replication.partition_record import decode_record, encode_record, record_key
from trilogue.actors.replication.register_client import RegisterClient
from trilogue.cluster.files import ClusterRecord
from trilogue.cluster.running.locate import ask, connection_to
from trilogue.data_tools.backups import copying as backup_cut
from trilogue.data_tools.backups.copying import Cut, read_cut

LAYOUT = Layout(PARTITIONS)
ROOMS = [next(name for n in count() if LAYOUT.log_of(name := f"room-{n}") == log) for log in LAYOUT.logs]


@pytest.fixture(autouse=True)
def record_without_a_supervisor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_cut, "record_in", lambda _: ClusterRecord("c", 7, PARTITIONS, 1, 1, "now", 1, 1, 0))


def test_a_cut_may_include_frames_that_were_in_flight_and_empty_frames_but_no_later_records() -> None:
    ends = {0: HoldEnd(5, 5, True), 1: HoldEnd(8, 7, True), 2: HoldEnd(4, 4, True), 3: HoldEnd(1, 1, False)}
    assert overrun_logs({0: 5, 1: 7, 2: 3, 3: 2}, ends) == [2]
    assert unconfirmed_logs(ends) == [3]


@pytest.mark.parametrize("ending", ["request", "disconnection", "expiry"])
@in_system
async def test_a_hold_delays_acks_but_no_reads_until_it_ends(system: System, ending: str) -> None:
    await system.client.send(ROOMS[0], b"before")
    async with connection_to(await system.session_actors[0].ready(), TOKEN) as backup:
        await backup.request(wire.Hold(0, 3_600_000))
        held = asyncio.ensure_future(system.client.send(ROOMS[0], b"held"))
        await system.client.send(ROOMS[1], b"elsewhere")
        await asyncio.sleep(HOLD_MS_MAX / 4000)
        assert await system.bodies(ROOMS[0]) == [b"before"]
        assert not held.done()
        if ending == "request":
            await backup.request(wire.EndHold())
        elif ending == "disconnection":
            backup.close()
        assert (await asyncio.wait_for(held, HOLD_MS_MAX / (1000 if ending == "expiry" else 4000))).seq == 2


@in_system
async def test_one_backup_does_not_end_the_hold_of_another(system: System) -> None:
    await system.client.send(ROOMS[0], b"before")
    address = await system.session_actors[0].ready()
    async with connection_to(address, TOKEN) as first, connection_to(address, TOKEN) as second:
        for backup in (first, second):
            await backup.request(wire.Hold(0, HOLD_MS_MAX))
        held = asyncio.ensure_future(system.client.send(ROOMS[0], b"held"))
        await first.request(wire.EndHold())
        await asyncio.sleep(HOLD_MS_MAX / 4000)
        assert not held.done()
        await second.request(wire.EndHold())
        await held


@in_system
async def test_a_writer_that_has_not_yet_heard_of_its_successor_is_not_confirmed(system: System) -> None:
    await system.client.send(ROOMS[0], b"before")
    async with connection_to(system.store_address, TOKEN) as store:
        register = RegisterClient([store.peer_info["name"]], lambda _: store)
        version, data = await register.read(record_key(0))
        successor = decode_record(data)._replace(epoch=9, writer="successor")
        await register.compare_and_set(record_key(0), version, encode_record(successor))
        await store.request(wire.Fence(0, successor.epoch, successor.writer, ""))
    end, _ = await ask(await system.session_actors[0].ready(), TOKEN, wire.EndHold())
    assert not HoldEnd(*end).is_confirmed


async def relay(system: System) -> None:
    """Send to the rooms in turn, each time after the previous ack. So every message is the cause of the next one."""
    for room in cycle(ROOMS):
        await system.client.send(room, b"x")
        await asyncio.sleep(0.01)


async def messages_in(system: System, cut: Cut) -> list[int]:
    heads = (
        ask(system.store_address, TOKEN, wire.Facts([ROOMS[log]], [wire.Fact.LAST_AT_FRAME], end).at(log, end))
        for log, end in cut.ends.items()
    )
    return [head for [[head]] in await asyncio.gather(*heads)]


def delay_requests(monkeypatch: pytest.MonkeyPatch, address: str, delayed: type, seconds: float) -> None:
    request = Connection.request

    async def slowly(self: Connection, asked: Any, *rest: Any, **options: Any) -> Any:
        if (self.peer, type(asked)) == (address, delayed):
            await asyncio.sleep(seconds)
        return await request(self, asked, *rest, **options)

    monkeypatch.setattr(Connection, "request", slowly)


@pytest.mark.sampled("core", every=2)
@pytest.mark.parametrize("delay_s", [0.05, 0.7])
@pytest.mark.parametrize("delayed", [wire.Hold, wire.EndHold])
@in_system
async def test_a_cut_has_the_cause_of_each_effect_however_late_one_writer_is_reached(
    system: System, delayed: type, delay_s: float
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        delay_requests(patch, await system.session_actors[1].ready(), delayed, delay_s)
        relaying = asyncio.create_task(relay(system))
        for _ in range(5):
            await asyncio.sleep(0.033)
            acked = len(await system.bodies(ROOMS[1]))
            cut = await read_cut(system.known)
            first, second = await messages_in(system, cut)
            assert first - second in (0, 1)
            assert second >= acked > 0
            assert not cut.doubt
        relaying.cancel()


@pytest.mark.part("programs")
@in_system
async def test_a_cut_is_refused_if_the_holds_always_expire(system: System) -> None:
    with pytest.MonkeyPatch.context() as patch:
        delay_requests(patch, await system.session_actors[1].ready(), wire.EndHold, 2 * HOLD_MS_MAX / 1000)
        relaying = asyncio.create_task(relay(system))
        with pytest.raises(Unavailable, match="the hold on partition 1 expired"):
            await read_cut(system.known, wait_s=10)
        relaying.cancel()
