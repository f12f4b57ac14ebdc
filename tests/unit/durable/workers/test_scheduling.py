"""The scheduler's promises, and graceful deploys, with real workers on a virtual clock."""

import asyncio
from collections import Counter
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from trilogue import App, Context
from trilogue.actors.protocol.limits import tuned
from trilogue.durable.management import group_status

pytestmark = pytest.mark.bounds(party_sessions_max=4)

FEW_SLOTS = tuned(calls_at_once_max=4)


class Office:
    """Jobs of letters. Each letter takes `seconds` within the limit that it names."""

    def __init__(self, cap=None):
        self.app = app = App("office")
        self.begun, self.sent = begun, sent = [], []
        limits = {
            "hourly": app.limit("hourly", rate=1, per=3_600),
            "narrow": app.limit("narrow", concurrency=2),
            "wide": app.limit("wide", concurrency=1_000),
        }

        async def post(name, limit, seconds):
            async with limits[limit]():
                sent.append(name)
                await asyncio.sleep(seconds)

        @app.actor(concurrency=cap, lend_permits=cap and True)
        @dataclass
        class Letter:
            async def send(self, ctx: Context, limit: str, seconds: float = 0.2, pause_s: float = 0) -> None:
                if pause_s:
                    await ctx.sleep("pause", pause_s)
                begun.append(ctx.id)
                await ctx.once("post", post, ctx.id, limit, seconds)

            async def enclose(self, ctx: Context, is_enclosure: bool = False) -> None:
                if not is_enclosure:
                    async with limits["narrow"]():
                        await asyncio.sleep(0.5)
                        await ctx.actor(Letter, f"{ctx.id}+").enclose(True)

            async def in_tasks(self, ctx: Context, seconds: float) -> None:
                async def both():
                    await asyncio.gather(asyncio.wait_for(post(ctx.id, "hourly", 0), 1_000), asyncio.sleep(seconds))

                await ctx.once("both", both)

            async def in_a_row(self, ctx: Context, durations_s: list[float]) -> None:
                for k, seconds in enumerate(durations_s):
                    await ctx.once(f"post {k}", post, k, "wide", seconds)

            async def side_by_side(self, ctx: Context, count: int) -> None:
                await asyncio.gather(*(ctx.once(f"post {k}", post, k, "narrow", 3) for k in range(count)))

            async def beside_a_long_step(self, ctx: Context) -> None:
                async def hurried():
                    for k in range(3):
                        await asyncio.wait_for(ctx.once(f"post {k}", post, k, "wide", 1), 3)

                await asyncio.gather(hurried(), ctx.once("long", post, "long", "wide", 8))

        @app.actor
        @dataclass
        class Job:
            async def run(self, ctx: Context, count: int, limit: str, seconds: float = 0.2, pause_s: float = 0) -> None:
                await asyncio.gather(*(ctx.actor(Letter, f"{ctx.id}-{k}").send(limit, seconds, pause_s) for k in range(count)))

            async def post(self, ctx: Context, limit: str, seconds: float) -> None:
                await ctx.once("post", post, ctx.id, limit, seconds)

            async def delegate(self, ctx: Context, count: int, limit: str) -> None:
                await asyncio.gather(*(ctx.actor(Job, f"{ctx.id}-{k}").run(1, limit) for k in range(count)))

            async def enclose(self, ctx: Context, count: int) -> None:
                await asyncio.gather(*(ctx.actor(Letter, k).enclose() for k in range(count)))

        self.Letter, self.Job = Letter, Job

    async def has_sent(self, count):
        while len(self.sent) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.part("programs")
@pytest.mark.parametrize(("cap", "pause_s"), [(None, 0), (None, 2), (2, 0)], ids=["at once", "after a sleep", "capped"])
@in_system
async def test_a_spent_limit_holds_up_no_other_job(system, cap, pause_s):
    office = Office(cap)
    async with system.working(office.app, limits=FEW_SLOTS):
        await system.client.actor(office.Job, "ann").run.start(40, "hourly", pause_s=pause_s)
        await asyncio.sleep(8)
        await system.client.actor(office.Job, "bob").run.options(timeout_s=3)(1, "wide")
    assert office.sent[1:] == ["bob-0"]
    if cap:
        assert len(office.begun) == len(office.sent) + cap


@in_system
async def test_a_step_lends_its_permit_only_once_all_its_tasks_wait(system):
    office, clock = Office(cap=1), asyncio.get_running_loop().time
    async with system.working(office.app):
        await system.client.actor(office.Job, "first").post("hourly", 0)
        await system.client.actor(office.Letter, "waiting").in_tasks.start(6)
        await asyncio.sleep(1)
        began_s = clock()
        await system.client.actor(office.Letter, "other").send("wide")
    assert 5 < clock() - began_s < 8


@pytest.mark.part("programs")
@in_system
async def test_a_call_that_waits_for_its_permit_again_holds_no_limit(system):
    office = Office(cap=2)
    async with system.working(office.app):
        for k in range(2):
            await system.client.actor(office.Job, k).post.start("narrow", 5)
        await office.has_sent(2)
        lenders = await system.client.actor(office.Job, "lenders").run.start(2, "narrow")
        await asyncio.sleep(3)
        await system.client.actor(office.Job, "slow").run.start(2, "wide", 10)
        await system.client.actor(office.Job, "uncapped").post.options(timeout_s=6)("narrow", 0)
        await lenders.result()
    assert sorted(office.sent[-2:]) == ["lenders-0", "lenders-1"]


@pytest.mark.part("programs")
@in_system
async def test_the_status_names_the_party_that_is_held_back_while_it_is(system):
    office = Office()
    async with system.working(office.app, limits=FEW_SLOTS):
        job = await system.client.actor(office.Job, "ann").run.start(60, "narrow")
        await asyncio.sleep(2.5)
        [line] = (await group_status.status(system.client, "office"))["held_back"]
        assert "Job/ann" in line
        assert len(office.begun) < 60
        await job.result()
        await asyncio.sleep(2.5)
        assert "held_back" not in await group_status.status(system.client, "office")


@pytest.mark.part("programs")
@pytest.mark.parametrize("shape", ["run", "delegate"])
@pytest.mark.parametrize(("cap", "limit"), [(None, "narrow"), (2, "wide")], ids=["a limit", "a cap"])
@in_system
async def test_a_small_job_passes_a_large_one(system, cap, limit, shape):
    office = Office(cap)
    async with system.working(office.app):
        await getattr(system.client.actor(office.Job, "large"), shape).start(30, limit)
        await office.has_sent(3)
        await system.client.actor(office.Job, "small").run(1, limit)
    assert office.sent.index("small-0") < 10


@pytest.mark.part("programs")
@in_system
async def test_a_small_job_gets_a_slot_beside_the_long_steps_of_a_large_one(system):
    office = Office()
    async with system.working(office.app, limits=tuned(calls_at_once_max=64)) as worker:
        await system.client.actor(office.Job, "large").run.start(160, "wide", 1_000)
        await office.has_sent(120)
        await system.client.actor(office.Job, "small").run.options(timeout_s=3)(1, "wide")
        assert len(office.sent) < 140
        worker.cancel()


@pytest.mark.part("programs")
@pytest.mark.parametrize("cap", [None, 3])
@in_system
async def test_the_holder_of_a_limit_gets_the_call_that_it_awaits_however_many_wait_for_that_limit(system, cap):
    office = Office(cap)
    async with system.working(office.app, limits=FEW_SLOTS):
        assert await system.client.actor(office.Job, "ann").enclose.options(timeout_s=50)(20) is None


@pytest.mark.part("programs")
@pytest.mark.parametrize(
    ("method", "arguments", "steps"), [("in_a_row", [[1, 12, 1]], 3), ("side_by_side", [12], 12), ("beside_a_long_step", [], 4)]
)
@in_system
async def test_a_graceful_deploy_repeats_no_step(system, method, arguments, steps):
    office, clock = Office(), asyncio.get_running_loop().time
    async with system.working(office.app):
        call = await getattr(system.client.actor(office.Letter, 1), method).start(*arguments)
        await office.has_sent(1)
        before, left_s = len(office.sent), clock()
    assert len(office.sent) == before
    assert clock() - left_s < 9
    async with system.working(office.app):
        await call.result()
    assert [*Counter(office.sent).values()] == [1] * steps


@pytest.mark.part("programs")
@pytest.mark.parametrize("waits_for", ["a limit", "a step"])
@in_system
async def test_a_long_call_survives_the_trim_of_its_message_and_a_deploy(system, waits_for):
    office = Office()
    async with system.working(office.app):
        letter = system.client.actor(office.Letter, "long")
        await system.client.actor(office.Job, "ann").run.start(2, "narrow", 10)
        await office.has_sent(2)
        call = await (letter.send.start("narrow") if waits_for == "a limit" else letter.in_a_row.start([10, 0]))
        await asyncio.sleep(8)
        await system.client.trim("Letter/long", before=2)
    async with system.working(office.app):
        assert await call.result() is None
