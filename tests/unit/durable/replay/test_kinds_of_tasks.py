"""However a method creates a task, a replay does not repeat a step that was cancelled in it."""

import asyncio
import contextvars
from dataclasses import dataclass

import pytest

from trilogue import App, Context
from trilogue.testing import HandlerFailed, TestSystem

pytestmark = pytest.mark.real_clock


def from_callback(work):
    return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, asyncio.get_running_loop()))


def under(factory):
    def start(work):
        asyncio.get_running_loop().set_task_factory(factory)
        assert asyncio.get_running_loop().get_task_factory() is factory
        return asyncio.create_task(work)

    return start


def under_chained_factory(work):
    former = asyncio.get_running_loop().get_task_factory() or (lambda loop, work, **options: asyncio.Task(work, **options))
    return under(lambda *arguments, **options: former(*arguments, **options))(work)


async def in_child(work):
    await asyncio.create_task(work)


STARTS = {
    "constructor": asyncio.Task,
    "child of a constructed task": lambda work: asyncio.Task(in_child(work)),
    "callback": from_callback,
    "new context": lambda work: asyncio.create_task(work, context=contextvars.Context()),
    "constructor with a new context": lambda work: asyncio.Task(work, context=contextvars.Context()),
    "no factory": under(None),
    "chained factory": under_chained_factory,
    "eager constructor": lambda work: asyncio.Task(work, loop=asyncio.get_running_loop(), eager_start=True),
    "eager factory": under(asyncio.eager_task_factory),
    "own eager factory": under(lambda loop, work, **options: asyncio.eager_task_factory(loop, work, **options)),
    "eager_start": lambda work: asyncio.create_task(work, eager_start=True),
}


def run(method, calls=1, crash_after=None):
    app = App("tasks")

    @app.actor
    @dataclass
    class Job:
        async def run(self, ctx: Context) -> None:
            await method(ctx)
            await ctx.sleep("replay", 600)

    with TestSystem(app, replays=crash_after is None) as system:
        if crash_after is not None:
            system.crash("after_step", name=crash_after)
        for _ in range(calls):
            handle = system.client.actor(Job, "1").run.start()
            system.advance(hours=1)
            handle.result()


async def slow(log):
    log.append("slow")
    await asyncio.sleep(30)


@pytest.mark.sampled("programs", every=3)
@pytest.mark.parametrize("start", STARTS)
def test_a_step_that_has_timed_out_runs_once(start, caplog):
    log = []

    async def work(ctx):
        try:
            await asyncio.wait_for(ctx.once("slow", slow, log), 4)
        except TimeoutError:
            await ctx.once("other", log.append, "other")
        log.append("end")

    run(lambda ctx: STARTS[start](work(ctx)), calls=2)
    assert log == ["slow", "other", "end", "end", "end"] * 2  # The test system adds a replay to the one after the sleep.
    assert [one.message for one in caplog.records if one.name == "asyncio"] == []


@pytest.mark.parametrize("place", ["same task", "parent"])
def test_a_timeout_in_a_new_context_recurs_after_a_crash_in_the_next_steps(place):
    log = []

    async def go_on(ctx):
        await ctx.once("other", log.append, "other")
        await ctx.once("last", log.append, "last")

    async def work(ctx):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(ctx.once("slow", slow, log), 4)
        if place == "same task":
            await go_on(ctx)

    async def parent(ctx):
        await STARTS["new context"](work(ctx))
        if place == "parent":
            await go_on(ctx)

    run(lambda ctx: asyncio.create_task(parent(ctx)), crash_after="last")
    assert log == ["slow", "other", "last", "last"]


@pytest.mark.part("programs")
def test_a_cancellation_that_does_not_recur_in_an_unfollowed_task_is_an_error():
    log = []

    async def work(ctx):
        try:
            async with asyncio.timeout(None if log else 10):
                await ctx.once("slow", slow, log)
        except TimeoutError:
            await ctx.once("other", log.append, "other")

    with pytest.raises(
        HandlerFailed, match="UsageError: in an earlier attempt, step 'slow' was cancelled in a task that a replay cannot"
    ):
        run(lambda ctx: STARTS["new context"](work(ctx)))
    assert log == ["slow", "other"]


def test_a_task_within_a_step_starts_eagerly_if_the_program_asks_for_that():
    async def nothing(): ...

    async def step():
        assert STARTS["eager factory"](nothing()).done()

    run(lambda ctx: ctx.once("step", step))
