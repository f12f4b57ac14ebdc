"""When a call of a class with a cap keeps its permit, with real workers on a virtual clock."""

import asyncio
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from source_patches import fails_without
from trilogue import App, CallFailed, Context, RetryPolicy
from trilogue.actors.protocol.limits import tuned
from trilogue.client import UsageError
from trilogue.durable.task_machine import TaskMachine
from trilogue.durable.workers.calls.call_waits import Lending


def crawler(lend_permits, per_s):
    """Return an app whose pages are open while they wait for a quota, and how many were open at each request."""
    app, opened, counts = App("crawler"), set(), []
    quota = app.limit("quota", rate=1, per=per_s)

    async def work(name):
        opened.add(name)
        try:
            async with quota():
                counts.append(len(opened))
        finally:
            opened.remove(name)

    @app.actor(concurrency=1, lend_permits=lend_permits)
    @dataclass
    class Page:
        async def load(self, ctx: Context) -> None:
            await ctx.once("work", work, ctx.id)

    return app, Page, counts


async def load_from_three_clients(system, app, page):
    async with system.working(app), system.new_client() as second, system.new_client() as third:
        clients = enumerate([system.client, second, third])
        await asyncio.gather(*(client.actor(page, k).load.options(timeout_s=200)() for k, client in clients))


@pytest.mark.part("programs")
@pytest.mark.parametrize(("lend_permits", "most_open"), [(None, 1), (False, 1), (True, 2)])
@in_system
async def test_the_cap_counts_a_call_that_waits_for_a_limit_unless_its_class_lends(system, caplog, lend_permits, most_open):
    app, page, counts = crawler(lend_permits, per_s=6)
    await load_from_three_clients(system, app, page)
    assert max(counts) == most_open
    assert "lend_permits" not in caplog.text


@pytest.mark.part("programs")
@pytest.mark.parametrize("lend_permits", [None, False])
@in_system
async def test_a_permit_that_is_kept_from_others_for_long_gives_a_warning_unless_the_class_says_so(
    system, caplog, lend_permits
):
    app, page, _ = crawler(lend_permits, per_s=35)
    await load_from_three_clients(system, app, page)
    assert caplog.text.count("give the class lend_permits=True") == (lend_permits is None)


@pytest.mark.parametrize("options", [{"lend_permits": True}, {"concurrency": 1, "lend_permits": "yes"}])
def test_lending_without_a_cap_or_with_another_value_is_refused(options):
    @dataclass
    class Page:
        async def load(self) -> None: ...

    with pytest.raises(UsageError, match="lend_permits"):
        App("app").actor(**options)(Page)


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    ("options", "is_passed"),
    [({}, True), ({"concurrency": 1}, True), ({"concurrency": 1, "lend_permits": False}, False)],
    ids=["its slot", "its permit", "a class that never lends"],
)
@in_system
async def test_a_step_leaves_its_places_to_other_calls_between_its_retries(system, options, is_passed):
    app, runs = App("mailer"), []

    async def post(name):
        runs.append(name)
        if name == "refused" and runs.count(name) < 3:
            raise ConnectionError

    @app.actor(**options)
    @dataclass
    class Letter:
        async def send(self, ctx: Context) -> None:
            await ctx.once("post", post, ctx.id, retry=RetryPolicy(attempts=3, first_delay_s=4))

    async with system.working(app, limits=tuned(calls_at_once_max=1)):
        refused = await system.client.actor(Letter, "refused").send.start()
        await asyncio.sleep(1)
        await system.client.actor(Letter, "other").send()
        await refused.result()
    assert runs.index("other") == (1 if is_passed else 3)


def renderer():
    app = App("renderer")
    browser, hourly = app.limit("browser", concurrency=1), app.limit("hourly", rate=1, per=3_600)

    @app.actor
    @dataclass
    class Font:
        async def load(self) -> None:
            await asyncio.sleep(1)

    @app.actor(concurrency=1)
    @dataclass
    class Page:
        async def with_font(self, ctx: Context) -> None:
            async with browser():
                await ctx.actor(Font, ctx.id).load()

        async def with_frame(self, ctx: Context, is_frame: bool = False) -> None:
            if not is_frame:
                async with browser():
                    await ctx.actor(Page, "frame").with_frame(True)

        async def crawl(self, ctx: Context) -> None:
            for k in range(2):
                await ctx.actor(Page, k).fetch()

        async def fetch(self) -> None:
            async with hourly():
                pass

    return app, Page


async def has_ended(call):
    await asyncio.wait([future := asyncio.ensure_future(call)], timeout=20)
    return not future.cancel()


@pytest.mark.part("programs")
@fails_without(TaskMachine, "_activity", "self.uses and self._keeps_permit", "False")
@in_system
async def test_the_calls_that_wait_for_a_limit_leave_its_holder_a_permit(system):
    app, page = renderer()
    async with system.working(app) as worker:
        ended = await has_ended(asyncio.gather(*(system.client.actor(page, k).with_font() for k in range(3))))
        worker.cancel()
    assert ended


@fails_without(TaskMachine, "_activity", " and not self._own_class_waits", "")
@in_system
async def test_the_holder_of_a_limit_leaves_its_permit_to_an_actor_of_its_own_class(system):
    app, page = renderer()
    async with system.working(app) as worker:
        ended = await has_ended(system.client.actor(page, "main").with_frame())
        worker.cancel()
    assert ended


@pytest.mark.part("programs")
@fails_without(Lending, "lend", "one.call.is_held and", "False and")
@in_system
async def test_a_job_can_be_stopped_while_its_calls_wait_with_all_the_permits_of_its_class(system):
    app, page = renderer()
    async with system.working(app) as worker:
        job = await system.client.actor(page, "job").crawl.start()
        await asyncio.sleep(6)
        await job.cancel(running=True)
        ended = await has_ended(result := asyncio.ensure_future(job.result()))
        worker.cancel()
    assert ended
    assert isinstance(result.exception(), CallFailed)


@pytest.mark.part("programs")
@in_system
async def test_a_leftover_task_may_use_a_limit_while_the_next_call_of_its_actor_waits_for_a_permit(system):
    app, tasks = App("app"), []
    limit = app.limit("limit", concurrency=1)

    async def later():
        await asyncio.sleep(2)
        async with limit():
            return "entered"

    @app.actor(concurrency=1)
    @dataclass
    class Page:
        async def leave(self) -> None:
            tasks.append(asyncio.create_task(later()))
            await asyncio.wait(tasks, timeout=0.01)  # After a timeout, a task may outlive its call.

        async def work(self, seconds: float) -> None:
            await asyncio.sleep(seconds)

    async with system.working(app):
        await system.client.actor(Page, "first").leave()
        await system.client.actor(Page, "other").work.start(4)
        await asyncio.sleep(0.5)
        await system.client.actor(Page, "first").work(0)
        assert await tasks[0] == "entered"


@pytest.mark.part("programs")
@pytest.mark.parametrize("lend_permits", [None, False])
@in_system
async def test_a_lock_around_a_retried_step_gives_a_warning_unless_the_class_keeps_its_permits(system, caplog, lend_permits):
    app, lock, failures = App("app"), asyncio.Lock(), [OSError("down")]

    async def work():
        if failures:
            raise failures.pop()

    @app.actor(concurrency=1, lend_permits=lend_permits)
    @dataclass
    class Page:
        async def load(self, ctx: Context) -> None:
            async with lock:
                await ctx.once("work", work, retry=RetryPolicy(attempts=2))

    async with system.working(app) as worker:
        calls = asyncio.gather(*(system.client.actor(Page, k).load.options(timeout_s=None)() for k in range(2)))
        ended, _ = await asyncio.wait([calls], timeout=40)
        calls.cancel()
        worker.cancel()
    assert (bool(ended), "give the class lend_permits=False" in caplog.text) == (lend_permits is False, lend_permits is None)
