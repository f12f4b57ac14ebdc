"""The default timeout of an awaited call ends deadlocks, and not queues."""

import asyncio
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from trilogue import App, Context

app = App("job")
service = app.limit("service", rate=1, per=65)


async def request():
    async with service():
        pass


@app.actor(concurrency=1)
@dataclass
class Capped:
    async def work(self, ctx: Context) -> None:
        await asyncio.sleep(24)

    async def meet(self, ctx: Context, other: str) -> None:
        await ctx.sleep("until both have begun", 1)
        await ctx.actor(Capped, other).answer()

    async def answer(self) -> None: ...


@app.actor
@dataclass
class Free:
    async def work(self, ctx: Context) -> None:
        await asyncio.sleep(24)

    async def limited(self, ctx: Context) -> None:
        await ctx.once("request", request)

    async def delegate(self, ctx: Context) -> None:
        await ctx.actor(Free, "inner").limited()

    async def hang(self, ctx: Context) -> None:
        await ctx.once("hang", asyncio.sleep, 70)


@app.actor
@dataclass
class Job:
    async def run(self, ctx: Context, cls: str, method: str, ids: str, options: dict[str, float]) -> list[str]:
        calls = (getattr(ctx.actor(globals()[cls], one), method).options(**options)() for one in ids)
        return sorted(type(one).__name__ if one else "done" for one in await asyncio.gather(*calls, return_exceptions=True))


CASES = {
    "a permit": ("Capped", "work", "abcd", {}, 0),
    "earlier calls": ("Free", "work", "aaaa", {}, 0),
    "a limit": ("Free", "limited", "aaa", {}, 0),
    "an actor that waits for a limit": ("Free", "delegate", "aaa", {}, 0),
    "an explicit timeout": ("Capped", "work", "abcd", {"timeout_s": 60}, 1),
    "a hung call": ("Free", "hang", "aa", {}, 1),
}


@pytest.mark.parametrize("case", CASES)
@in_system
async def test_which_waits_time_out(system, case):
    cls, method, ids, options, timeouts = CASES[case]
    async with system.working(app):
        outcomes = await system.client.actor(Job, 1).run.options(timeout_s=None)(cls, method, ids, options)
    assert outcomes == ["CallTimeout"] * timeouts + ["done"] * (len(ids) - timeouts)


@in_system
async def test_a_deadlock_in_a_capped_class_ends_after_a_minute(system):
    async with system.working(app):
        calls = (system.client.actor(Capped, one).meet.options(timeout_s=65)(other) for one, other in ("ab", "ba"))
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert {one.type_name for one in outcomes if one} == {"CallTimeout"}
