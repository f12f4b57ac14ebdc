"""Waiting sessions hold up neither timers, retries nor checkpoints, and they cause no requests."""

import asyncio
import time
import traceback
from collections import Counter
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from in_process_system import System, in_system
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.session.router import MessageRouter
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import all_partitions
from trilogue.cluster import App, Context, RetryPolicy, retried
from trilogue.commits.commit import SPAN_US
from trilogue.durable.management import group_status
from trilogue.durable.workers import worker as worker_module

app = App("harbour")
world = SimpleNamespace()
SMALL = tuned(checkpoint_sessions_max=4, calls_at_once_max=64)
SHIPS = 24


@pytest.fixture(autouse=True)
def new_world():
    world.tide = asyncio.Event()
    world.begun = Counter()
    world.rung = set()


@app.actor
@dataclass
class Pilot:
    @retried(RetryPolicy(attempts=None, first_delay_s=4, max_delay_s=4))
    def refuse(self) -> None:
        if not world.tide.is_set():
            raise ConnectionError("low tide")

    async def board(self) -> None:
        await world.tide.wait()

    async def ring(self, ctx: Context) -> None:
        world.rung.add(ctx.id)

    async def rest(self, ctx: Context) -> None:
        try:
            await ctx.sleep("nap", 3600)
        finally:
            world.rung.add(ctx.id)

    def greet(self) -> None:
        pass


@app.actor
@dataclass
class Ship:
    trips: int = 0

    async def sail(self, ctx: Context, wait: str) -> None:
        world.begun[ctx.id] += 1
        if wait == "step":
            await ctx.once("tide", world.tide.wait)
        else:
            await getattr(ctx.actor(Pilot, ctx.id), wait).options(timeout_s=10)()
        self.trips += 1


@app.actor(concurrency=1)
@dataclass
class Barge(Ship):
    pass


async def until(condition) -> None:
    async with asyncio.timeout(40):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def ring_bells(system: System) -> None:
    """Wait for some schedules in each partition."""
    world.rung.clear()
    for k in range(8):
        await system.client.actor(Pilot, f"bell {k}").ring.schedule(after=1)()
    await until(lambda: len(world.rung) == 8)


async def checkpoints(system: System) -> list[int]:
    partitions = await all_partitions(parts_of(system.client), "harbour")
    return [(await access.heads([names.checkpoints]))[names.checkpoints] for access, names in partitions]


async def trips(system: System, cls: type, count: int) -> list[int]:
    await until(lambda: len(world.begun) == count)
    await asyncio.sleep(10)
    return [(await app.state(system.client, f"{cls.__name__}/{k}")).trips for k in range(count)]


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("is_scheduled", [False, True], ids=["sent", "scheduled"])
@pytest.mark.parametrize(
    ("cls", "wait"), [pytest.param(Ship, "refuse", marks=pytest.mark.long), (Ship, "step"), (Barge, "step")]
)
@in_system
async def test_schedules_and_checkpoints_go_on_and_a_crash_loses_no_waiting_call(system, cls, wait, is_scheduled):
    async with system.working(app, limits=SMALL) as worker:
        for k in range(SHIPS):
            sail = system.client.actor(cls, k).sail
            await (sail.schedule(after=1)(wait) if is_scheduled else sail.send(wait))
        await asyncio.sleep(8)
        before = await checkpoints(system)
        await ring_bells(system)
        await asyncio.sleep(2)
        assert all(map(int.__gt__, await checkpoints(system), before))
        if not is_scheduled:
            assert (await group_status.status(system.client, "harbour"))["behind"]["sessions"] >= SHIPS
        worker.cancel()
    world.tide.set()
    async with system.working(app, limits=SMALL):
        assert await trips(system, cls, SHIPS) == [1] * SHIPS


@pytest.mark.part("programs")
@in_system
async def test_a_crash_loses_no_call_that_has_waited_for_an_hour(system):
    async with system.working(app, limits=SMALL) as worker:
        for k in range(SHIPS):
            await system.client.actor(Ship, k).sail.send("step")
        await asyncio.sleep(8)
        wall_us = worker_module.wall_us  # `in_system` restores it.
        worker_module.wall_us = lambda: wall_us() + 3_600_000_000
        await asyncio.sleep(12)
        worker.cancel()
    world.tide.set()
    async with system.working(app, limits=SMALL):
        assert await trips(system, Ship, SHIPS) == [1] * SHIPS


@pytest.mark.part("programs")
@in_system
async def test_schedules_run_while_long_steps_hold_all_slots(system):
    async with system.working(app, limits=SMALL):
        await asyncio.gather(*(system.client.actor(Ship, k).sail.schedule(after=1)("step") for k in range(160)))
        await until(lambda: len(world.begun) == 128)
        await ring_bells(system)
        assert len(world.begun) == 128
        world.tide.set()
        assert await trips(system, Ship, 160) == [1] * 160


little_memory = pytest.mark.bounds(waiting_sessions_max=3, party_sessions_max=3, result_waiters_max=6)


@pytest.mark.part("programs")
@pytest.mark.parametrize("is_scheduled", [False, True], ids=["sent", "scheduled"])
@little_memory
@in_system
async def test_beyond_the_bounds_only_more_work_of_the_same_kind_is_held_back(system, is_scheduled):
    async with system.working(app, limits=SMALL):
        for k in range(SHIPS):
            sail = system.client.actor(Ship, k).sail
            await (sail.schedule(after=3)("step") if is_scheduled else sail.send("refuse"))
        await asyncio.sleep(8)
        await ring_bells(system)
        assert 0 < len(world.begun) < SHIPS
        world.tide.set()
        assert await trips(system, Ship, SHIPS) == [1] * SHIPS


@little_memory
@in_system
async def test_a_wait_that_the_session_actor_had_no_room_for_still_ends(system):
    handles = [await system.client.actor(Pilot, "p").greet.start() for _ in range(10)]
    results = asyncio.gather(*(handle.result(timeout_s=60) for handle in handles))
    await asyncio.sleep(20)
    async with system.working(app):
        assert await results == [None] * 10


@pytest.fixture
def requests(monkeypatch):
    """Count the requests by type. Workers write a checkpoint at the end of each span, so the wall clock begins a new one."""
    real_ns = time.time_ns
    behind_ns = real_ns() % (1000 * SPAN_US)
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() - behind_ns)
    counts, route = Counter(), MessageRouter.route

    def counting(self, connection, message):
        counts[message.label()] += 1
        route(self, connection, message)

    monkeypatch.setattr(MessageRouter, "route", counting)
    return counts


async def assert_is_quiet(requests: Counter) -> None:
    await asyncio.sleep(35)
    requests.clear()
    await asyncio.sleep(15)
    assert "FEED" in requests
    assert not {"AWAIT", "CONTEST", "WRITE"} & {*requests}
    assert requests["HEADS"] <= 8  # Two partitions each have two reviews of suspended calls and of large values.


@pytest.mark.part("programs")
@in_system
async def test_a_wait_for_a_call_that_has_begun_causes_no_requests(system, requests):
    async with system.working(app, limits=SMALL):
        for k in range(12):
            await system.client.actor(Ship, k).sail.send("board")
        await assert_is_quiet(requests)
        world.tide.set()
        assert await trips(system, Ship, 12) == [1] * 12


callers = App("callers")


@callers.actor
@dataclass
class Agent:
    async def hire(self, ctx: Context) -> str:
        await ctx.actor(Pilot, "p").greet.options(timeout_s=None)()
        return ctx.id


@pytest.mark.part("programs")
@in_system
async def test_a_waiting_call_moves_with_its_share(system, requests):
    async with system.working(callers):
        handles = [await system.client.actor(Agent, k).hire.start() for k in range(12)]
        await asyncio.sleep(2)
        async with system.working(callers, 1, 2):
            await assert_is_quiet(requests)
            async with system.working(app):
                assert [await handle.result() for handle in handles] == [*map(str, range(12))]
    assert len(await system.bodies("Pilot/p")) == 12


@pytest.mark.part("programs")
@in_system
async def test_a_waiting_call_is_not_blamed_for_the_crashes_during_its_wait(system):
    handle = await system.client.actor(Agent, "a").hire.start()
    for _ in range(6):
        async with system.working(callers) as worker:
            await asyncio.sleep(3)
            worker.cancel()
    async with system.working(callers), system.working(app):
        assert await handle.result() == "a"


@pytest.fixture
def formatted(monkeypatch):
    errors = []
    monkeypatch.setattr(traceback, "format_exception", lambda *error: errors.append(error) or [])
    return errors


@in_system
async def test_a_suspension_formats_no_traceback(system, formatted):
    async with system.working(app):
        await system.client.actor(Pilot, "tired").rest.send()
        await until(lambda: world.rung)
        await system.client.actor(Pilot, "awake").greet()
    assert formatted == []
