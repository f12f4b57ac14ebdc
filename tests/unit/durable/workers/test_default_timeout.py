"""The default timeout of an awaited call ends deadlocks, and not queues."""

import asyncio
import contextlib
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from trilogue import App, CallStalled, Context, RetryPolicy, TerminalError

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
}


@pytest.mark.part("programs")
@pytest.mark.parametrize("case", CASES)
@in_system
async def test_which_waits_time_out(system, case):
    cls, method, ids, options, timeouts = CASES[case]
    async with system.working(app):
        outcomes = await system.client.actor(Job, 1).run.options(timeout_s=None)(cls, method, ids, options)
    assert outcomes == ["CallTimeout"] * timeouts + ["done"] * (len(ids) - timeouts)


@pytest.mark.part("programs")
@in_system
async def test_a_deadlock_in_a_capped_class_ends_after_a_minute(system):
    async with system.working(app):
        calls = (system.client.actor(Capped, one).meet.options(timeout_s=65)(other) for one, other in ("ab", "ba"))
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert {one.type_name for one in outcomes if one} == {"CallTimeout"}


SLOW_S = 100


async def refuse():
    raise ConnectionError


@App("absent").actor
@dataclass
class Unserved:
    def answer(self) -> None: ...


@app.actor
@dataclass
class Busy:
    def answer(self) -> None: ...

    async def ask(self, ctx: Context, other: str) -> None:
        await ctx.actor(Busy, other).answer()

    async def step(self, ctx: Context) -> None:
        await ctx.once("slow", asyncio.sleep, SLOW_S)

    async def second_step(self, ctx: Context) -> None:
        await ctx.once("quick", asyncio.sleep, 0)
        await self.step(ctx)

    async def retries(self, ctx: Context) -> None:
        with contextlib.suppress(ConnectionError):
            await ctx.once("refused", refuse, retry=RetryPolicy(attempts=2, first_delay_s=SLOW_S, jitter=0))

    async def no_step(self) -> None:
        await asyncio.sleep(SLOW_S)

    def scheduled(self, ctx: Context) -> None:
        ctx.actor(self).no_step.schedule(after=1)()

    async def step_beside_a_sleep(self, ctx: Context) -> None:
        await asyncio.gather(self.sleep(ctx), self.second_step(ctx))

    async def descendant(self, ctx: Context, depth: int = 6) -> None:
        await (ctx.actor(Busy, f"{ctx.id}+").descendant(depth - 1) if depth else self.step(ctx))

    async def last_child(self, ctx: Context) -> None:
        asleep = [ctx.actor(Busy, f"{ctx.id}{k}").sleep() for k in range(3)]
        blocked = ctx.actor(Busy, "park").answer.options(timeout_s=SLOW_S)()  # Its error would stall this call.
        await asyncio.gather(blocked, *asleep, ctx.actor(Busy, "last").step(), return_exceptions=True)

    async def large_journal(self, ctx: Context) -> None:
        await ctx.once("large", asyncio.sleep, 0, bytes(100_000))
        await self.descendant(ctx, 1)

    async def sleep(self, ctx: Context) -> None:
        await ctx.sleep("slow", SLOW_S)

    async def signal_in_memory(self, ctx: Context) -> None:
        await asyncio.wait_for(ctx.receive("approval"), 86_400)

    def park(self) -> None:
        raise TerminalError("broken")

    async def parked_child(self, ctx: Context) -> None:
        await ctx.actor(Busy, "park").answer.options(timeout_s=None)()

    async def unserved_child(self, ctx: Context) -> None:
        await ctx.actor(Unserved, 1).answer.options(timeout_s=None)()

    async def meet(self, ctx: Context, other: str, step_s: float, journal_bytes: int) -> None:
        await ctx.once("until both have begun", asyncio.sleep, 1, bytes(journal_bytes))
        beside = asyncio.ensure_future(ctx.once("beside", asyncio.sleep, step_s))
        try:
            await self.ask(ctx, other)
        finally:
            beside.cancel()  # A failed attempt would wait for it.


small_bounds = pytest.mark.bounds(sleep_depth_calls_max=3, sleep_first_calls_max=2, sleep_journal_bytes_max=50_000)


@pytest.mark.part("programs")
@small_bounds
@in_system
async def test_a_queue_times_out_only_behind_a_stuck_actor(system):
    working = ["step", "second_step", "retries", "no_step", "scheduled", "step_beside_a_sleep", "descendant", "last_child"]
    stuck = ["park", "sleep", "signal_in_memory", "parked_child", "unserved_child"]
    expected = dict.fromkeys(stuck, "CallTimeout") | dict.fromkeys([*working, "large_journal"])
    async with system.working(app):
        for name in expected:
            method = getattr(system.client.actor(Busy, name), name)
            await (method.send() if name == "park" else method.start())
        await asyncio.sleep(15)
        assert {"step", "no_step", "descendant"} <= {call.id for call in await app.calls(system.client, status="hung")}
        calls = (system.client.actor(Busy, f"behind {name}").ask.options(timeout_s=2 * SLOW_S)(name) for name in expected)
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert {name: one and one.type_name for name, one in zip(expected, outcomes, strict=True)} == expected


@pytest.mark.sampled("programs", every=2)
@small_bounds
@pytest.mark.parametrize(("step_s", "journal_bytes"), [(40, 0), (10_000, 0), (0, 100_000)])
@in_system
async def test_neither_a_step_nor_a_large_journal_hides_a_deadlock(system, step_s, journal_bytes):
    async with system.working(app):
        meets = {other: system.client.actor(Busy, one).meet.options(timeout_s=SLOW_S) for one, other in ("ab", "ba")}
        calls = (meet(other, step_s, journal_bytes) for other, meet in meets.items())
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert "CallTimeout" in {one.type_name for one in outcomes if isinstance(one, CallStalled)}
