"""A failure in one task does not park a correct method because of a call that another task has made meanwhile."""

import asyncio
from collections import Counter
from dataclasses import dataclass

import pytest

from trilogue import App, CallFailed, Context, RetryPolicy, TerminalError, retried
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("offers")
runs = Counter()


async def ask(again_s):
    runs["ask"] += 1
    if runs["ask"] == 1:
        raise ConnectionError
    await asyncio.sleep(again_s)


@app.actor
@dataclass
class Supplier:
    async def offer(self, ctx: Context, after_s: float) -> None:
        await ctx.once("reserve", lambda: runs.update([ctx.id]))
        await ctx.sleep("think", after_s)


@app.actor
@dataclass
class Buyer:
    async def race(self, ctx: Context, again_s: float) -> str:
        lock = asyncio.Lock()

        async def first():
            async with lock:
                await ctx.once("ask", ask, again_s)
                await ctx.once("confirm", asyncio.sleep, 0)

        async def second():
            async with lock:
                await ctx.actor(Supplier, "second").offer(0)

        async def in_turn():
            for error in filter(None, await asyncio.gather(first(), second(), return_exceptions=True)):
                raise error

        tasks = [asyncio.create_task(in_turn()), asyncio.create_task(ctx.actor(Supplier, "rival").offer(0.5))]
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        done.pop().result()
        return "bought"

    @retried(RetryPolicy(attempts=1))
    async def start_in_group(self, ctx: Context, refuses: bool) -> str:
        async def buy():
            await (await ctx.actor(Supplier, "started").offer.start(60)).result()

        async with asyncio.TaskGroup() as group:
            group.create_task(buy())
            for _ in range(2):
                await asyncio.sleep(0)
            if not runs["fixes"]:
                raise TerminalError("no") if refuses else KeyError("bug")
        return "bought"


@pytest.fixture
def system():
    runs.clear()
    with TestSystem(app) as system:
        system.allow_failures()
        yield system


@pytest.mark.parametrize("again_s", [1, 30])
def test_a_retried_step_frees_its_lock_before_a_rival_may_cancel_the_next_holder(system, again_s):
    handle = system.client.actor(Buyer, "1").race.start(again_s)
    system.advance(minutes=2)
    assert (system.failures, runs["ask"], runs["second"]) == ([], 2, 1)
    assert handle.result() == "bought"


def fail_during_start(system, refuses):
    handle = system.client.actor(Buyer, "1").start_in_group.start(refuses)
    system.advance(minutes=2)
    with pytest.raises(CallFailed):
        handle.result()
    return handle, system.client.actor(Supplier, "started").offer.handle(1)


def test_a_call_runs_on_if_a_bug_interrupts_its_start_so_that_its_parent_can_be_resumed(system):
    handle, child = fail_during_start(system, False)
    assert child.result() is None
    runs["fixes"] += 1
    resumed = handle.resume()
    system.advance(minutes=2)
    assert (system.failures, resumed.result(), runs["started"]) == ([], "bought", 1)


def test_a_call_is_stopped_if_a_refusal_interrupts_its_start(system):
    _, child = fail_during_start(system, True)
    with pytest.raises(CallFailed) as raised:
        child.result()
    assert raised.value.type_name == "CallCancelled"
