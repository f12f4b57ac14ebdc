"""A rebuild and a timeline know the outcomes of the calls that a method has awaited last."""

import asyncio
import math
from dataclasses import dataclass, field

import pytest

from in_process_system import in_system
from trilogue import App, CallFailed, Context, TerminalError
from trilogue.client.client import parts_of
from trilogue.durable.management.timeline.building import timeline_of
from trilogue.durable.management.timeline.reading import read_past


def shop(script, mark=""):
    app = App("g")

    @app.actor
    @dataclass
    class Stock:
        async def take(self, ctx: Context, after_s: float = 0, size: int = 1) -> str:
            await ctx.once("look", asyncio.sleep, after_s)
            if not size:
                raise TerminalError("sold out")
            return ctx.id * size

    @app.actor
    @dataclass
    class Order:
        notes: list[str] = field(default_factory=list)

        async def place(self, ctx: Context) -> None:
            self.notes.append(mark + await script(ctx, lambda name: ctx.actor(Stock, name).take))

    return app, Order


async def last(ctx, take):
    return await take("a")()


async def before_a_step(ctx, take):
    return await take("a")() + await ctx.once("pack", str, "!")


async def after_a_step(ctx, take):
    return await ctx.once("pack", str, "!") + await take("a")()


async def in_turn(ctx, take):
    return await take("a")() + await take("b")()


async def in_order_of_arrival(ctx, take):
    async def arrive(name, after_s):
        arrivals.append(await take(name)(after_s))

    arrivals = []
    await asyncio.gather(arrive("a", 0.03), arrive("b", 0.01), arrive("c", 0.02))
    return "".join(arrivals)


async def refused(ctx, take):
    try:
        return await take("a")(size=0)
    except (CallFailed, TerminalError) as error:
        return str(error)


async def started(ctx, take):
    return str((await take("a").start()).seq)


async def started_and_joined(ctx, take):
    return await (await take("a").start()).result()


async def timed_out(ctx, take):
    try:
        async with asyncio.timeout(0.2):
            return await take("a")(60)
    except TimeoutError:
        return "late"


async def large(ctx, take):
    return str(len(await take("a")(size=100_000)))


async def beyond_a_commit(ctx, take):
    return str(len(await take("a")(size=2_000_000)))


async def many(ctx, take):
    return "".join(await asyncio.gather(*(take(str(k))() for k in range(150))))


SCRIPTS = {
    **dict.fromkeys([last, before_a_step, after_a_step, in_turn, in_order_of_arrival, started_and_joined], "succeeded"),
    **dict.fromkeys([large, beyond_a_commit, many], "succeeded"),
    refused: "failed",
    started: "done",
    timed_out: "failed",
}


@pytest.mark.sampled("programs", every=3)
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda one: one.__name__)
@in_system
async def test_a_call_that_has_awaited_others_is_rebuilt_and_shown(system, script):
    app, order = shop(script)
    async with system.working(app):
        for _ in range(2):
            await system.client.actor(order, 1).place()
    notes = (await app.state(system.client, "Order/1")).notes
    timeline = timeline_of(await read_past(parts_of(system.client), "g", "Order/1", None, 20), math.inf)
    assert [{step["status"] for step in entry["steps"]} for entry in timeline["entries"]] == [{SCRIPTS[script]}] * 2
    fixed, order = shop(script, "fixed ")
    assert await fixed.rebuild(system.client, order) == (1, 0, {})
    assert (await fixed.state(system.client, "Order/1")).notes == [f"fixed {note}" for note in notes]


async def catching_all(ctx, take):
    try:
        return await take("a")()
    except Exception:
        return "failed"


@pytest.mark.bounds(journal_end_bytes_max=0)
@pytest.mark.parametrize("script", [last, catching_all, in_order_of_arrival, started])
@in_system
async def test_an_outcome_that_no_commit_has_refuses_the_rebuild_and_is_no_error_of_the_method(system, script):
    app, order = shop(script)
    async with system.working(app):
        await system.client.actor(order, 1).place()
    [reason] = (await app.rebuild(system.client, order)).refused.values()
    assert reason.startswith("its message 1 awaits a call whose outcome is not among the actor's stored commits")
