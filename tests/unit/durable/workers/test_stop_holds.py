"""No work of a stopped job begins, however long it takes to store the stops of its calls."""

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from in_process_system import in_system
from trilogue import App, Context
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.durable.workers.awaiting.call_outcomes import CallOutcomes

office, press = App("office"), App("press")
ink = press.limit("ink", concurrency=2)
world = SimpleNamespace()
PAGES = 8


@pytest.fixture(autouse=True)
def slow_stops(monkeypatch):
    world.printed = []
    world.power = asyncio.Event()
    stop = CallOutcomes.stop

    async def delayed(*arguments):
        await asyncio.sleep(1)
        return await stop(*arguments)

    monkeypatch.setattr(CallOutcomes, "stop", delayed)


async def print_with_ink():
    async with ink():
        if world.power.is_set():
            world.printed.append("page")
        await world.power.wait()


@press.actor
@dataclass
class Page:
    async def limited(self, ctx: Context) -> None:
        await ctx.once("print", print_with_ink)

    async def stepwise(self, ctx: Context) -> None:
        await ctx.once("warm up", world.power.wait)
        await ctx.once("print", world.printed.append, ctx.id)

    async def block(self) -> None:
        await world.power.wait()

    def plain(self, text: str = "page") -> None:
        world.printed.append(text)


@press.actor(concurrency=1)
@dataclass
class Poster(Page):
    async def capped(self) -> None:
        self.plain()


@office.actor
@dataclass
class Book:
    async def print(self, ctx: Context, kind: str, depth: int) -> None:
        page = {
            "limit": lambda k: ctx.actor(Page, k).limited(),
            "step": lambda k: ctx.actor(Page, k).stepwise(),
            "cap": lambda k: ctx.actor(Poster, k).capped(),
            "one actor": lambda _: ctx.actor(Poster, "busy").plain(),
        }[kind]
        await (ctx.actor(Book, depth).print(kind, depth - 1) if depth else asyncio.gather(*map(page, range(PAGES))))

    async def publish(self, ctx: Context, kind: str, depth: int) -> None:
        cover = asyncio.create_task(ctx.actor(Page, "cover").stepwise())
        try:
            await asyncio.gather(asyncio.shield(cover), self.print(ctx, kind, depth))
        except asyncio.CancelledError:
            await cover
            await ctx.actor(Page, "apology").plain("apology")


async def stopped_book(system, kind, depth=0):
    await system.client.actor(Poster, "busy").block.start()
    await asyncio.sleep(3)
    handle = await system.client.actor(Book, "b").publish.start(kind, depth)
    await asyncio.sleep(2)
    assert await handle.cancel(running=True)
    world.power.set()
    return handle


async def assert_only_compensates(handle):
    await handle.result(timeout_s=DEFAULT_LIMITS.stop_hold_ms / 2000)
    await asyncio.sleep(4)
    assert world.printed == ["cover", "apology"]


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize(("kind", "depth"), [("limit", 0), ("limit", 2), ("step", 0), ("cap", 0), ("one actor", 0)])
@pytest.mark.bounds(cancelled_calls_max=3)
@in_system
async def test_only_shielded_and_compensating_calls_work_after_a_stop(system, kind, depth):
    async with system.working(office), system.working(press):
        await assert_only_compensates(await stopped_book(system, kind, depth))


@pytest.mark.part("programs")
@in_system
async def test_a_hold_outlasts_the_worker_of_its_job(system):
    async with system.working(press):
        async with system.working(office) as worker:
            handle = await stopped_book(system, "limit")
            worker.cancel()
        await asyncio.sleep(3)
        async with system.working(office):
            await assert_only_compensates(handle)


@pytest.mark.bounds(stop_hold_ms=3_000)
@in_system
async def test_a_hold_expires_if_its_job_has_no_worker(system):
    async with system.working(press):
        async with system.working(office) as worker:
            await stopped_book(system, "one actor")
            worker.cancel()
        await system.client.actor(Poster, "busy").plain("another customer")
