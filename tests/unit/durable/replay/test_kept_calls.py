"""What becomes of the calls and the tasks that a method still keeps at a cancellation."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

from trilogue import App, Context, RetryPolicy, retried
from trilogue.client import CallStalled, UsageError
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("street")
rung = []


@app.actor
@dataclass
class Door:
    async def ring(self, ctx: Context, wait_s: int = 0) -> None:
        await ctx.once("ring", rung.append, ctx.id)
        if wait_s:
            await ctx.sleep("wait", wait_s)
            await ctx.once("again", rung.append, "late")


@app.actor
@dataclass
class Courier:
    async def queued(self, ctx: Context) -> None:
        async def work():
            for call in calls:
                await call

        calls = [ctx.actor(Door, k).ring(100) for k in "abc"]
        task = asyncio.create_task(work())
        await ctx.actor(Door, "depot").ring()
        task.cancel()
        await asyncio.wait([task])

    @retried(RetryPolicy(attempts=1))
    async def beside_a_heartbeat(self, ctx: Context) -> None:
        heartbeat = asyncio.create_task(asyncio.Event().wait())
        _call = ctx.actor(Door, "b").ring()
        await ctx.actor(Door, "a").ring()
        heartbeat.cancel()

    async def in_the_compensation(self, ctx: Context) -> None:
        try:
            await ctx.sleep("rest", 100)
        except asyncio.CancelledError:
            _call = ctx.actor(Door, "a").ring()

    async def paced(self, ctx: Context) -> None:
        with contextlib.suppress(TimeoutError):
            for call in [ctx.actor(Door, k).ring() for k in "abc"]:
                await call
                await asyncio.wait_for(asyncio.Event().wait(), 0.01)

    async def raced(self, ctx: Context) -> None:
        async def visit():
            call = ctx.actor(Door, "b").ring()
            async with asyncio.Semaphore(0):
                await call

        task = asyncio.create_task(visit())
        await ctx.actor(Door, "a").ring()
        task.cancel()

    async def tour(self, ctx: Context, shape: str, ending: list[str]) -> None:
        async def visit(name):
            async with hands:
                await ctx.actor(Door, name).ring(10)

        hands = asyncio.Semaphore(2)
        tasks = [asyncio.create_task(visit(name)) for name in "abc"]
        try:
            if shape in ("wait", "shield"):
                await asyncio.wait(tasks if shape == "wait" else [asyncio.shield(asyncio.gather(*tasks))])
            for one in asyncio.as_completed(tasks) if shape == "as_completed" else tasks:
                await one
        except asyncio.CancelledError:
            if "report" in ending:
                await ctx.actor(Door, "depot").ring()
                await ctx.sleep("rest", 30)
            if "join" in ending:
                await asyncio.gather(*tasks, return_exceptions=True)


def run(method, *arguments):
    rung.clear()
    with TestSystem(app) as system:
        handle = getattr(system.client.actor(Courier, "c"), method).start(*arguments)
        system.settle()
        handle.cancel(running=True)
        system.settle()
        system.advance(60)
        handle.result()
        system.settle()
    return " ".join(sorted(rung))


@pytest.mark.parametrize(("method", "doors"), [("paced", "a"), ("raced", "a"), ("queued", "a depot")])
def test_a_call_that_a_cancellation_keeps_from_being_awaited_is_dropped(method, doors):
    assert run(method) == doors


@pytest.mark.parametrize(("method", "doors"), [("beside_a_heartbeat", ["a"]), ("in_the_compensation", [])])
def test_a_cancellation_excuses_only_the_calls_that_it_may_concern(method, doors):
    rung.clear()
    with TestSystem(app) as system:
        system.allow_failures()
        handle = getattr(system.client.actor(Courier, "c"), method).start()
        system.settle()
        if not doors:
            handle.cancel(running=True)
        with pytest.raises((UsageError, CallStalled), match=r"a call of Door\.ring was never awaited"):
            handle.result()
        assert rung == doors


@pytest.mark.parametrize("ending", [["report"], ["report", "join"]], ids=str)
@pytest.mark.parametrize("shape", ["wait", "as_completed", "loop"])
def test_tasks_that_a_stop_misses_cause_no_work_during_the_compensation(shape, ending):
    assert run("tour", shape, ending) == "a b depot"


@pytest.mark.parametrize(
    ("shape", "ending", "doors"),
    [
        ("wait", ["join"], "a b c late late late"),
        ("shield", ["report"], "a b c depot late late late"),
    ],
)
def test_tasks_continue_if_they_are_shielded_or_awaited_again(shape, ending, doors):
    assert run("tour", shape, ending) == doors
