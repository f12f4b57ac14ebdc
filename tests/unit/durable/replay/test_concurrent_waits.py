"""Which outcome a wait gets if it races other waits, or a signal."""

import asyncio
import contextvars
import threading
from dataclasses import dataclass

import pytest

from trilogue.client import CallFailed
from trilogue.cluster import App, Context, signal_queue
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("concurrent-waits")
delays_s: dict[str, float] = {}
has_begun, may_continue = threading.Event(), threading.Event()


async def request(name: str) -> None:
    """Stand for unrecorded I/O, whose timer the worker cannot see."""
    await contextvars.Context().run(asyncio.create_task, asyncio.sleep(delays_s[name]))


@app.actor
@dataclass
class Agent:
    @signal_queue("approval")
    async def tools(self, ctx: Context) -> list[str]:
        async def tool(name):
            await request(name)
            return await ctx.receive("approval", str)

        found = await asyncio.gather(tool("a"), tool("b"))
        await ctx.sleep("end", 60)
        return found

    async def pool(self, ctx: Context) -> dict[str, str]:
        names, found = ["x", "y"], {}

        async def work(worker):
            await request(worker)
            name = names.pop(0)
            found[name] = await ctx.receive(name, str)

        await asyncio.gather(work("a"), work("b"))
        await ctx.sleep("end", 60)
        return found

    async def impatient(self, ctx: Context) -> str | None:
        has_begun.set()
        may_continue.wait(60)  # This blocks the worker, so that it cannot learn of the signal.
        return await ctx.receive("approval", str, timeout=0)

    async def moved(self, ctx: Context) -> str:
        wait = ctx.receive("approval", str)
        found = await (wait if delays_s["a"] < delays_s["b"] else asyncio.ensure_future(wait))
        await ctx.sleep("end", 60)
        return found


@pytest.fixture
def system():
    delays_s.update(a=1, b=2)
    with TestSystem(app) as system:
        yield system


def result_after_swap(system, handle, *signals):
    for name, value in signals:
        system.settle()
        assert handle.signal(name, value)
    system.settle()
    delays_s.update(a=2, b=1)
    system.advance(minutes=1)
    assert handle.done()
    return handle.result()


@pytest.mark.part("programs")
def test_branches_that_wait_for_one_name_keep_their_signals_if_they_arrive_in_another_order(system):
    handle = system.client.actor(Agent, "1").tools.start()
    assert result_after_swap(system, handle, ("approval", "for a"), ("approval", "for b")) == ["for a", "for b"]


@pytest.mark.part("programs")
def test_a_wait_keeps_its_signal_if_a_pool_gives_it_to_another_branch(system):
    handle = system.client.actor(Agent, "1").pool.start()
    assert result_after_swap(system, handle, ("y", "for y"), ("x", "for x")) == {"x": "for x", "y": "for y"}


def test_a_wait_keeps_its_signal_if_changed_code_moves_it_to_another_branch(system):
    handle = system.client.actor(Agent, "1").moved.start()
    assert result_after_swap(system, handle, ("approval", "yes")) == "yes"


@pytest.mark.filterwarnings("ignore:.*has blocked its worker")
def test_a_stored_signal_beats_a_timeout_that_is_not_yet_committed(system):
    handle = system.client.actor(Agent, "1").impatient.start()
    assert has_begun.wait(60)
    assert handle.signal("approval", "just in time")
    may_continue.set()
    assert handle.result() == "just in time"


def test_closing_the_system_does_not_fail_the_calls_that_still_have_a_task(caplog):
    claims = App("claims")

    @claims.actor
    @dataclass
    class Claim:
        async def review(self, ctx: Context) -> list[bool]:
            waits = [asyncio.create_task(ctx.receive(name, bool)) for name in ("ann", "bob")]
            return [await one for one in asyncio.as_completed(waits)]

    with TestSystem(claims) as system:
        for k in range(20):
            system.client.actor(Claim, k).review.start()
        system.settle()
    assert caplog.text == ""


def test_a_step_that_is_given_a_result_instead_of_a_function_names_the_mistake():
    prices = App("prices")

    @prices.actor
    @dataclass
    class Quote:
        async def price(self, ctx: Context) -> int:
            return await ctx.once("look up", len("tea"))

    with (
        TestSystem(prices) as system,
        pytest.raises(CallFailed, match="'look up' needs a function, but"),
    ):
        system.client.actor(Quote, 1).price()
