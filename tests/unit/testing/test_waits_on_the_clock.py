"""The virtual clock, the crash points and the varied orders of a test system, with calls that wait."""

import asyncio
from dataclasses import dataclass

import pytest

from trilogue.actors.runtime.clocks import wall_us
from trilogue.client import CallFailed, CallTimeout
from trilogue.cluster import App, Context, signal_queue
from trilogue.durable.workers.permits import Permits
from trilogue.testing import TestSystem, at_every_crash_point

pytestmark = pytest.mark.real_clock

app = App("clocked")
undone: set[str] = set()
HOUR_S = 3600
line = app.limit("line", concurrency=1)


async def now_us() -> int:
    return wall_us()


async def hang() -> None:
    await asyncio.Event().wait()


@app.actor
@dataclass
class Sleeper:
    async def nap(self, ctx: Context, hours: int) -> int:
        await ctx.sleep("nap", hours * HOUR_S)
        return hours

    async def beside(self, ctx: Context, what: str) -> list[float]:
        """Return the hours after which two sleeps have ended, while a third branch keeps the call in memory."""
        began, ended = ctx.now, []

        async def sleep(hours):
            await ctx.sleep(f"{hours} hours", hours * HOUR_S)
            ended.append((ctx.now - began).total_seconds() / HOUR_S)

        others = {
            "call": lambda: ctx.actor(Sleeper, "other").nap(100),
            "step": lambda: ctx.once("hang", hang),
            "semaphore": asyncio.Semaphore(0).acquire,
            "timeout": lambda: asyncio.wait_for(ctx.receive("never"), 100 * HOUR_S),
        }
        other = asyncio.ensure_future(others[what]())
        await asyncio.gather(sleep(5), sleep(2))
        other.cancel()
        return ended

    async def within(self, ctx: Context, hours: int) -> str:
        try:
            async with asyncio.timeout(3 * HOUR_S):
                await ctx.sleep("nap", hours * HOUR_S)
        except TimeoutError:
            return "late"
        return "in time"

    async def delegate(self, ctx: Context) -> int:
        return await ctx.actor(Sleeper, "other").nap(1)

    @signal_queue("go")
    async def trip(self, ctx: Context) -> list[object]:
        try:
            found = await asyncio.gather(ctx.receive("go", int), ctx.actor(Sleeper, "other").nap(1))
            await ctx.sleep("rest", HOUR_S)
            return [*found, await ctx.receive("go", int, timeout=HOUR_S)]
        except asyncio.CancelledError:
            await ctx.once("undo", undone.add, ctx.key)
            raise


@app.actor(concurrency=1)
@dataclass
class Capped:
    async def work_after_sleep(self, ctx: Context) -> float:
        """Return the seconds after which a step has run, while a further branch sleeps and keeps the call in memory."""
        began = await ctx.once("begin", now_us)
        other = asyncio.ensure_future(asyncio.wait_for(ctx.receive("never"), 100 * HOUR_S))
        await ctx.sleep("nap", HOUR_S)
        ran = await ctx.once("work", now_us)
        other.cancel()
        return (ran - began) / 1e6


@app.actor
@dataclass
class Limited:
    async def work_beside_call(self, ctx: Context) -> float:
        """Return the seconds after which a limit has let a step run, while a further branch awaits a call."""
        began = await ctx.once("begin", now_us)

        async def work():
            async with line():
                return wall_us()

        ran, _ = await asyncio.gather(ctx.once("work", work), ctx.actor(Sleeper, "other").nap(1))
        return (ran - began) / 1e6


@pytest.fixture
def slow_grants(monkeypatch):
    granted = Permits._on_granted

    def grant_later(*arguments):
        loop = asyncio.get_running_loop()
        asyncio.BaseEventLoop.call_at(loop, loop.time() + 0.1, granted, *arguments)  # It must not count as a handler's timer.

    monkeypatch.setattr(Permits, "_on_granted", grant_later)


@pytest.fixture
def system():
    with TestSystem(app) as system:
        yield system


@pytest.mark.parametrize("what", ["call", "step", "semaphore", "timeout"])
@pytest.mark.parametrize("crashes", [False, True])
def test_sleeps_that_stay_in_memory_end_at_their_virtual_times(system, what, crashes):
    handle = system.client.actor(Sleeper, "1").beside.start(what)
    system.advance(hours=1)
    if crashes:
        system.crash()
    system.advance(hours=4)
    assert handle.done()
    assert handle.result() == [2, 5]


@pytest.mark.parametrize(("hours", "result"), [(2, "in time"), (4, "late")])
def test_an_asyncio_timeout_around_a_sleep_follows_the_clock(system, hours, result):
    handle = system.client.actor(Sleeper, "1").within.start(hours)
    system.advance(minutes=119)
    assert not handle.done()
    system.advance(days=1)
    assert handle.result() == result


def test_the_clock_waits_for_a_permit_that_is_on_its_way(slow_grants, system):
    handle = system.client.actor(Capped, "1").work_after_sleep.start()
    system.advance(hours=2)
    assert handle.result() == HOUR_S


def test_the_clock_waits_for_a_use_of_a_limit_that_is_on_its_way(slow_grants, system):
    handle = system.client.actor(Limited, "1").work_beside_call.start()
    system.advance(hours=2)
    assert handle.result() == 0


@pytest.mark.part("programs")
def test_a_blocking_call_to_a_sleeping_method_gets_a_hint_and_continues(system):
    sleeper = system.client.actor(Sleeper, "1")
    with pytest.raises(CallTimeout, match=r"'Sleeper/other' waits for the sleep 'nap'.*system\.advance"):
        sleeper.delegate()
    system.advance(hours=1)
    assert sleeper.delegate.result(1) == 1


@pytest.mark.part("programs")
@at_every_crash_point(orders=1)
def test_sleeps_and_signals_survive_every_crash(system):
    handle = system.client.actor(Sleeper, "1").trip.start()
    assert handle.signal("go", 7)
    system.advance(minutes=179)
    assert not handle.done()
    system.advance(minutes=1)
    assert handle.result() == [7, 1, None]


@pytest.mark.part("programs")
@at_every_crash_point(orders=1)
def test_a_stop_survives_every_crash(system):
    undone.clear()
    handle = system.client.actor(Sleeper, "1").trip.start()
    system.settle()
    assert handle.cancel(running=True)
    system.settle()
    for one in handle, system.client.actor(Sleeper, "other").nap.handle(1):
        with pytest.raises(CallFailed, match="stopped"):
            one.result()
    assert len(undone) == 1


def test_a_crash_can_be_aimed_at_a_suspension(system):
    system.crash("after_commit", name="suspension")
    handle = system.client.actor(Sleeper, "1").nap.start(1)
    system.settle()
    assert [point.name for point in system.crashes] == ["suspension"]
    system.advance(hours=1)
    assert handle.result() == 1
