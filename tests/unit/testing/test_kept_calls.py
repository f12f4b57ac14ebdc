"""What becomes of the calls and the tasks that a method still keeps at a cancellation."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

from trilogue import App, Context
from trilogue.testing import TestSystem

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
    async def listed(self, ctx: Context) -> int:
        calls = [ctx.actor(Door, k).ring() for k in "bc"]
        with contextlib.suppress(asyncio.CancelledError):
            await ctx.actor(Door, "a").ring(100)
        return len(calls)

    async def named(self, ctx: Context) -> None:
        _unread = ctx.actor(Door, "b").ring()
        second = ctx.actor(Door, "c").ring()
        with contextlib.suppress(asyncio.CancelledError):
            await ctx.actor(Door, "a").ring(100)
            await second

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


@pytest.mark.parametrize(
    ("method", "doors", "fate"),
    [("listed", "a b c", "leaves one-way"), ("named", "a b", "dropped"), ("paced", "a", "dropped"), ("raced", "a", "dropped")],
)
def test_a_kept_call_is_dropped_only_if_it_looks_awaited(method, doors, fate):
    with pytest.warns(Warning, match=fate):
        assert run(method) == doors


@pytest.mark.parametrize("shape", ["wait", "as_completed", "loop"])
def test_tasks_that_a_stop_misses_cause_no_work_during_the_compensation(shape):
    assert run("tour", shape, ["report"]) == "a b depot"


@pytest.mark.parametrize(
    ("shape", "ending", "doors"),
    [
        ("wait", ["join"], "a b c late late late"),
        ("wait", ["report", "join"], "a b c depot late"),
        ("shield", ["report"], "a b c depot late late late"),
    ],
)
def test_tasks_continue_if_they_are_shielded_or_awaited_again(shape, ending, doors):
    assert run("tour", shape, ending) == doors
