"""Plain steps share their threads, but no step shares its context variables."""

import asyncio
import decimal
import threading
from contextvars import ContextVar
from dataclasses import dataclass

import pytest

from trilogue import App, Context
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("threads")
tenant = ContextVar("tenant", default="nobody")
threads = set()
has_begun, may_end = threading.Event(), threading.Event()


def note_thread(barrier=None):
    threads.add(threading.current_thread())
    return barrier and barrier.wait(60)


def sign_in():
    seen = tenant.get(), decimal.getcontext().prec
    tenant.set("step")
    decimal.getcontext().prec = 3
    return seen


async def sign_in_later():
    seen = sign_in()
    await asyncio.sleep(0)
    assert tenant.get() == "step"
    return seen


STEPS = {"plain": sign_in, "async": sign_in_later, "returns a coroutine": lambda: sign_in_later()}


@app.actor
@dataclass
class Job:
    async def run(self, ctx: Context, width: int) -> None:
        for turn in range(3):
            barrier = threading.Barrier(width)
            await asyncio.gather(*(ctx.once(f"{turn} {k}", note_thread, barrier) for k in range(width)))

    async def hang(self, ctx: Context) -> None:
        await ctx.once("hang", lambda: has_begun.set() or may_end.wait(600))

    async def look(self, ctx: Context, step: str, name: str) -> list[str]:
        if name:
            tenant.set(name)
        seen = [await ctx.once(turn, STEPS[step]) for turn in "ab"]
        return [f"{who} {digits}" for who, digits in (*seen, sign_in())]


@pytest.mark.parametrize("width", [1, 4])
def test_a_worker_has_only_as_many_threads_as_steps_have_run_at_once(width):
    threads.clear()
    with TestSystem(app) as system:
        for id in "abc":
            system.client.actor(Job, id).run(width)
    for thread in threads:
        thread.join(60)
    assert [thread.is_alive() for thread in threads] == [False] * width


def test_a_stuck_thread_is_replaced():
    threads.clear()
    may_end.clear()
    with TestSystem(app) as system:
        job = system.client.actor(Job, "a")
        job.run(1)
        job.hang.start()
        assert has_begun.wait(60)
        system.client.actor(Job, "b").run(1)
        may_end.set()
    assert len(threads) == 2


@pytest.mark.parametrize("step", STEPS)
def test_a_step_sees_the_variables_of_its_method_and_changes_only_its_own(step):
    with TestSystem(app) as system:
        assert system.client.actor(Job, "a").look(step, "ann") == ["ann 28"] * 3
        assert system.client.actor(Job, "a").look(step, "") == ["nobody 28"] * 3
