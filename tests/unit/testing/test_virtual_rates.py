"""Named limits that wait for a test system's clock."""

import asyncio
from collections import Counter
from dataclasses import dataclass

import pytest

from bounded_system import system_with
from trilogue import App, CallTimeout, Context, RetryPolicy, retried
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.runtime.clocks import wall_us
from trilogue.testing import TestSystem, at_every_crash_point, workers

pytestmark = pytest.mark.real_clock

app = App("job")
hourly = app.limit("hourly", rate=4, per=3600)
minutely = app.limit("minutely", rate=2, per=60, concurrency=20)
farm = app.limit("farm", concurrency=2)
HURRIED = RetryPolicy(attempts=1, timeout_s=30)
served = []


def in_thread():
    with minutely(), hourly():
        served.append(None)


async def in_task():
    async with minutely(), hourly():
        served.append(wall_us())
        await asyncio.sleep(5)


@app.actor
@dataclass
class Page:
    async def fetch(self, ctx: Context, is_plain: bool = False) -> None:
        await ctx.once("fetch", in_thread if is_plain else in_task, retry=HURRIED)

    async def crawl(self, ctx: Context, count: int) -> None:
        await asyncio.gather(*(ctx.actor(CappedPage, k).fetch() for k in range(count)))

    async def join(self, ctx: Context) -> None:
        sleep = asyncio.ensure_future(ctx.sleep("render", 600))
        async with farm():
            await ctx.once("submit", served.append, None)
            await sleep

    @retried(HURRIED)
    async def render(self, ctx: Context) -> None:
        async with farm():
            await ctx.once("submit", served.append, None)
            await ctx.sleep("render", 600)


@app.actor(concurrency=2)
@dataclass
class CappedPage:
    @retried(HURRIED)
    async def fetch(self, ctx: Context) -> None:
        await ctx.once("fetch", in_task)


@pytest.fixture
def system():
    served.clear()
    with TestSystem(app, rates=True, partitions=2) as system:
        yield system


@pytest.mark.parametrize("is_plain", [False, True])
def test_nested_rates_follow_the_clock(system, is_plain):
    handles = [system.client.actor(Page, k).fetch.start(is_plain) for k in range(8)]
    for seconds, count in (0, 2), (59, 2), (1, 4), (3539, 4), (1, 6), (60, 8):
        system.advance(seconds)
        assert len(served) == count
    assert [handle.result() for handle in handles] == [None] * 8


@pytest.mark.part("programs")
def test_a_job_of_capped_calls_outlasts_the_default_timeout(system):
    handle = system.client.actor(Page, "all").crawl.start(7)
    system.advance(hours=2)
    handle.result()
    assert Counter((at_us - served[0]) / 60e6 for at_us in served) == {0: 2, 1: 2, 60: 2, 61: 1}


@pytest.mark.parametrize("restart", [TestSystem.crash, lambda system: system.start(app)], ids=["crash", "deploy"])
def test_a_new_worker_neither_ends_nor_extends_the_period(system, restart):
    for k in range(3):
        system.client.actor(Page, k).fetch.start()
    system.advance(30)
    restart(system)
    system.advance(29)
    assert len(served) == 2
    system.advance(1)
    assert len(served) == 3


@pytest.mark.part("programs")
@at_every_crash_point
def test_the_rates_apply_at_every_crash_point(system):
    served.clear()
    handles = [system.client.actor(Page, k).fetch.start() for k in range(3)]
    system.advance(hours=2)
    assert all(handle.done() for handle in handles)
    assert max(Counter(served).values()) <= 2


def test_a_blocking_call_names_the_limit_that_it_waits_for():
    with system_with(tuned(test_hint_ms=200), app, rates=True) as system:
        page = system.client.actor(Page, 1)
        page.fetch(is_plain=True)
        page.fetch(is_plain=True)
        with pytest.raises(CallTimeout, match="waits for the limit job/minutely"):
            page.fetch(is_plain=True)


@pytest.mark.parametrize(("method", "count"), [("render", 4), ("join", 5)])
def test_a_sleep_keeps_its_block_and_gets_a_warning(method, count):
    served.clear()
    with TestSystem(app) as system:
        for k in range(5):
            getattr(system.client.actor(Page, k), method).start()
        with pytest.warns(RuntimeWarning, match="holds the limit job/farm while it sleeps"):
            system.advance(599)
        assert len(served) == 2
        system.advance(1)
        assert len(served) == count


def test_the_clock_does_not_stop_for_paused_timeouts(system, monkeypatch):
    for k in range(10):
        system.client.actor(Page, k).fetch.start()
    system.settle()
    stops_us, settle = [], workers.WorkerRunner._settle
    monkeypatch.setattr(workers.WorkerRunner, "_settle", lambda runner: stops_us.append(wall_us()) or settle(runner))
    system.advance(59)
    assert len(stops_us) < 5
