"""A timeout, a task group or a cancel scope within a step does not cancel that step, and hides no real cancellation."""

import asyncio
import contextlib
import socket
import threading
from dataclasses import dataclass

import anyio
import httpx
import pytest

from trilogue import App, Context, RetryPolicy, read_only, retried
from trilogue.client import CallFailed
from trilogue.testing import TestSystem

DEADLINE_S = 20
THRICE = RetryPolicy(attempts=3, first_delay_s=0.001)
ONCE = RetryPolicy(attempts=1)

app = App("within")
ran, tasks = [], []
EVENTS = has_begun, has_ended = threading.Event(), threading.Event()
pytestmark = [pytest.mark.filterwarnings("ignore:.*(has blocked its worker)"), pytest.mark.real_clock]


async def forever():
    await asyncio.Event().wait()


async def refuse():
    await asyncio.sleep(0)
    raise ConnectionError


async def group():
    async with asyncio.TaskGroup() as running:
        running.create_task(refuse())


async def anyio_group():
    async with anyio.create_task_group() as running:
        running.start_soon(refuse)
        await forever()


async def timeout_around_group():
    async with asyncio.timeout(None) as limit:
        await survive("group")
        limit.reschedule(0)
        await forever()


async def anyio_timeout_around_group():
    with anyio.fail_after(None) as scope:
        await survive("group")
        scope.deadline = 0
        await forever()


async def watchdog():
    """Libraries from before Python 3.11 time out like this, and never call `uncancel`."""
    asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await forever()
    raise TimeoutError


async def silent_server():
    with socket.create_server(("127.0.0.1", 0)) as server:
        async with httpx.AsyncClient(timeout=0.01, trust_env=False, verify=False) as client:
            await client.get(f"http://127.0.0.1:{server.getsockname()[1]}")


MISHAPS = {
    one.__name__: one for one in (group, anyio_group, timeout_around_group, anyio_timeout_around_group, watchdog, silent_server)
}
each_mishap = pytest.mark.parametrize("mishap", MISHAPS)


async def survive(mishap):
    with contextlib.suppress(Exception):
        await MISHAPS[mishap]()


async def fail_twice(mishap):
    ran.append("run")
    if ran.count("run") < 3:
        await MISHAPS[mishap]()


async def hang_after(mishap):
    await survive(mishap)
    ran.append("run")
    has_begun.set()
    try:
        await forever()
    finally:
        has_ended.set()


async def hang_in_expired_scope():
    """The task's count of cancellations stays raised while this waits."""
    with anyio.move_on_after(0):
        try:
            await forever()
        finally:
            with anyio.CancelScope(shield=True):
                await hang_after("anyio_group")


async def untidy(uncancels):
    ran.append("run")
    has_begun.set()
    try:
        await forever()
    except asyncio.CancelledError:
        if uncancels:
            asyncio.current_task().uncancel()
        raise ConnectionError from None


@app.resource
async def survivor():
    await survive("group")
    with contextlib.suppress(TimeoutError):
        await timeout_around_group()
    return "open"


@app.actor
@dataclass
class Job:
    @retried(ONCE)
    async def retry(self, ctx: Context, mishap: str) -> None:
        await ctx.once("work", fail_twice, mishap, retry=THRICE)

    @retried(ONCE)
    async def time_out(self, ctx: Context, mishap: str) -> None:
        await ctx.once("work", hang_after, mishap, retry=RetryPolicy(attempts=2, first_delay_s=0.001, timeout_s=0.3))

    @retried(ONCE)
    async def time_out_within(self, ctx: Context) -> None:
        async def outer():
            ran.append("outer")
            await ctx.once("inner", forever, retry=RetryPolicy(attempts=1, timeout_s=0.01))

        await ctx.once("outer", outer, retry=THRICE)

    @retried(RetryPolicy(attempts=1, timeout_s=2))
    async def fail_beside(self, ctx: Context, mishap: str) -> None:
        work = (hang_after, mishap) if mishap in MISHAPS else (hang_in_expired_scope,)
        tasks.append(asyncio.create_task(ctx.once("work", *work)))
        await asyncio.to_thread(has_begun.wait, DEADLINE_S)
        raise LookupError

    @retried(ONCE)
    async def undo(self, ctx: Context, mishap: str, place: str) -> None:
        async def branch():
            try:
                if place == "method":
                    await survive(mishap)
                await ctx.once("work", hang_after, mishap)
            except asyncio.CancelledError:
                await ctx.once("clear", ran.clear)
                if place == "method":
                    await survive(mishap)
                await ctx.once("undo", fail_twice, mishap, retry=THRICE)
                raise

        await asyncio.wait([asyncio.create_task(branch())])  # This does not pass the stop on.

    @retried(ONCE)
    async def hurry(self, ctx: Context, how: str) -> None:
        if how == "wait_for":
            await asyncio.wait_for(ctx.once("work", untidy, False, retry=THRICE), 0.3)
        elif how == "anyio":
            with anyio.fail_after(0.3):
                await ctx.once("work", untidy, False, retry=THRICE)
        else:
            await ctx.once("work", untidy, True, retry=THRICE)

    @retried(ONCE)
    async def go_on_in_part(self, ctx: Context) -> str:
        async def partly():
            with contextlib.suppress(ConnectionError):
                await untidy(True)
            return "partial"

        async with asyncio.timeout(0.3):
            text = await ctx.once("work", partly)
        await ctx.sleep("pause", 3600)
        return text

    @retried(ONCE)
    async def expire_between_steps(self, ctx: Context) -> str:
        await ctx.once("first", survive, "group")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await survive("group")
                limit.reschedule(0)
                await ctx.once("second", forever)
        return ctx.resource(survivor)

    @read_only
    async def look(self) -> None:
        await survive("group")
        raise asyncio.CancelledError


@pytest.fixture
def system():
    for one in (ran, tasks, *EVENTS):
        one.clear()
    with TestSystem(app, timeout_s=DEADLINE_S) as system:
        system.allow_failures()
        yield system


@pytest.fixture
def job(system):
    return system.client.actor(Job, "1")


def stopped(handle):
    assert has_begun.wait(DEADLINE_S)
    assert handle.cancel(running=True)
    return handle


@each_mishap
def test_the_step_is_retried(job, mishap):
    job.retry(mishap)
    assert ran == ["run"] * 3


@pytest.mark.part("programs")
@pytest.mark.parametrize("mishap", ["group", "watchdog"])
def test_the_timeout_of_the_step_still_expires_in_each_run(job, mishap):
    with pytest.raises(TimeoutError, match="took longer than"):
        job.time_out(mishap)
    assert ran == ["run"] * 2


def test_the_timeout_of_an_inner_step_does_not_cancel_the_outer_one(job):
    with pytest.raises(TimeoutError):
        job.time_out_within()
    assert ran == ["outer"] * 3


@pytest.mark.sampled("programs", every=3)
@pytest.mark.parametrize("mishap", [*MISHAPS, "in an expired scope"])
def test_the_step_does_not_outlive_its_failed_call(job, mishap):
    with pytest.raises(LookupError):
        job.fail_beside(mishap)
    assert has_ended.is_set()


@pytest.mark.parametrize(("mishap", "place"), [*((one, "step") for one in MISHAPS), ("group", "method")])
def test_a_stop_reaches_the_step_and_its_compensation_is_retried(job, mishap, place):
    with pytest.raises(CallFailed, match="was stopped"):
        stopped(job.undo.start(mishap, place)).result()
    assert (has_ended.is_set(), ran) == (True, ["run"] * 3)


@pytest.mark.parametrize("how", ["wait_for", "anyio"])
def test_a_step_that_a_timeout_around_it_has_cancelled_is_not_retried(job, how):
    with pytest.raises(ConnectionError):
        job.hurry(how)
    assert ran == ["run"]


@pytest.mark.part("programs")
def test_a_stopped_step_is_not_retried_even_if_it_withdraws_the_cancellation(job):
    with pytest.raises(CallFailed, match="was stopped"):
        stopped(job.hurry.start("stop")).result()
    assert ran == ["run"]


def test_a_replay_ignores_the_timeout_that_a_step_has_absorbed_and_withdrawn(system, job):
    handle = job.go_on_in_part.start()
    system.advance(hours=2)
    assert (handle.result(), ran) == ("partial", ["run"])


def test_a_failed_group_changes_no_later_timeout_in_a_method_or_a_resource(job):
    assert job.expire_between_steps() == "open"


def test_a_read_only_call_reports_its_own_cancelled_error_after_a_failed_group(job):
    with pytest.raises(CallFailed, match="CancelledError"):
        job.look()
