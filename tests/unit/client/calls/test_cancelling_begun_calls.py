"""Nothing reports that a call never ran while a live worker is running it."""

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from in_process_system import in_system
from trilogue.client import CallTimeout, UsageError
from trilogue.client.client import parts_of
from trilogue.client.commit_io.cancelling import cancel_timer
from trilogue.cluster import App, Context, RetryPolicy, retried

app = App("press")
world = SimpleNamespace()


@pytest.fixture(autouse=True)
def new_world():
    world.printed = []
    world.began = asyncio.Event()
    world.may_end = asyncio.Event()


@app.actor
@dataclass
class Press:
    def stamp(self, text: str) -> None:
        world.printed.append(text)

    async def roll(self, text: str) -> None:
        world.printed.append(text)
        world.began.set()
        await world.may_end.wait()

    @retried(RetryPolicy(attempts=3, first_delay_s=2))
    def jam(self, text: str) -> None:
        world.began.set()
        if not world.may_end.is_set():
            raise OSError("jammed")
        world.printed.append(text)

    async def order(self, ctx: Context, method: str) -> str:
        try:
            await getattr(ctx.actor(Press, "p"), method).options(timeout_s=0.1)("page")
        except CallTimeout:
            return "never ran"
        return "ran"


@app.actor(concurrency=1)
@dataclass
class SmallPress(Press):
    pass


@pytest.mark.part("programs")
@pytest.mark.parametrize("method", ["roll", "jam"])
@in_system
async def test_only_the_calls_behind_the_running_one_can_be_cancelled(system, method):
    press = system.client.actor(Press, "p")
    handles = [await getattr(press, name).start(text) for name, text in zip(["stamp", method, "stamp"], "abc", strict=True)]
    async with system.working(app):
        await world.began.wait()
        assert [await handle.cancel() for handle in handles] == [False, False, True]
        world.may_end.set()
        await press.stamp("d")
    assert world.printed == [*"abd"]


@pytest.mark.parametrize("method", ["roll", "jam"])
@in_system
async def test_an_awaited_call_that_is_running_does_not_time_out(system, method):
    async with system.working(app):
        handle = await system.client.actor(Press, "caller").order.start(method)
        await world.began.wait()
        await asyncio.sleep(0.3)
        world.may_end.set()
        assert await handle.result() == "ran"


@pytest.mark.parametrize("method", ["roll", "jam"])
@pytest.mark.parametrize("every", [None, 1000])
@in_system
async def test_a_scheduled_call_that_is_running_cannot_be_cancelled(system, method, every):
    async with system.working(app):
        await getattr(system.client.actor(Press, "p"), method).schedule(after=1, every=every, name="n")("page")
        await world.began.wait()
        with pytest.raises(UsageError, match=r"has begun|is running"):
            await cancel_timer(parts_of(system.client), "press", "Press/p", f"{method}:n")
        world.may_end.set()


@in_system
async def test_a_call_that_is_cancelled_while_it_waits_for_a_permit_never_begins(system):
    async with system.working(app):
        await system.client.actor(SmallPress, "a").roll.send("first")
        await world.began.wait()
        handle = await system.client.actor(SmallPress, "b").roll.start("cancelled")
        await asyncio.sleep(1)
        assert await handle.cancel()
        world.may_end.set()
        await system.client.actor(SmallPress, "b").stamp("last")
    assert world.printed == ["first", "last"]


@pytest.mark.part("programs")
@in_system
async def test_the_former_owner_of_an_actor_is_asked_too(system):
    async with system.working(app):
        handles = [await system.client.actor(Press, k).jam.start("page") for k in range(8)]
        async with system.working(app, 1, 2):
            assert [await handle.cancel() for handle in handles] == [False] * 8


@pytest.mark.part("programs")
@in_system
async def test_in_a_race_a_call_is_either_cancelled_or_runs(system):
    async def race(k: int) -> bool:
        return await (await system.client.actor(Press, k % 3).roll.start(str(k))).cancel()

    async with system.working(app):
        asyncio.get_running_loop().call_later(0.01, world.may_end.set)
        cancelled = await asyncio.gather(*map(race, range(30)))
        await asyncio.gather(*(system.client.actor(Press, k).stamp("end") for k in range(3)))
    assert {*world.printed} == {"end", *(str(k) for k in range(30) if not cancelled[k])}
