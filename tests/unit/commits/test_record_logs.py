"""Schedules and steps in record logs: what they cost, their limits, and the commands that read, change or delete them."""

import asyncio
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from random import Random

import msgpack
import pytest

from in_process_system import TOKEN, in_system
from trilogue import exposed
from trilogue.actors.net.tokens import token_with_patterns
from trilogue.actors.protocol.limits import tuned
from trilogue.client import CallFailed, Client, Forbidden, Rights, UsageError
from trilogue.client.client import parts_of
from trilogue.client.commit_io.cancelling import cancel_timer
from trilogue.client.commit_io.partition_io import access_to
from trilogue.client.direct.write_requests import Writes
from trilogue.cluster import App, Context, TerminalError
from trilogue.durable.management import operator_commands
from trilogue.durable.management.timeline.building import timeline_of
from trilogue.durable.management.timeline.reading import read_past

DAY_S = 86_400
COMMITS, TIMERS, JOURNAL = "$trilogue/commits/jobs/", "$trilogue/states/jobs:timers/", "$trilogue/states/jobs:journal/"


class Jobs:
    """An app, and what its steps have done. A call of `run` stops halfway until `gate` is set."""

    def __init__(self, system):
        self.app = App("jobs")
        self.runs, self.halfway, self.gate = [], asyncio.Event(), asyncio.Event()
        self.system, self.parts, jobs = system, parts_of(system.client), self

        @self.app.actor
        @dataclass
        class Job:
            fired: list[int] = field(default_factory=list)

            def plan(self, ctx: Context, first: int, count: int, after_s: float = DAY_S, size: int = 200) -> None:
                for number in range(first, first + count):
                    ctx.actor(self).fire.schedule(after=after_s, name=str(number))(number, Random(number).randbytes(size))

            @exposed
            def fire(self, number: int, padding: bytes = b"") -> list[int]:
                if number < 0:
                    raise TerminalError("negative")
                self.fired.append(number)
                return self.fired

            async def run(self, ctx: Context, count: int, size: int = 20_000) -> None:
                for number in range(count):
                    if number == count // 2:
                        jobs.halfway.set()
                        await jobs.gate.wait()
                    assert await ctx.once(f"s{number}", jobs.work, number, size) == Random(number).randbytes(size)

            def end(self, ctx: Context) -> None:
                ctx.forget()

        self.cls, self.job = Job, system.client.actor(Job, "a")

    async def work(self, number, size):
        self.runs.append(number)
        return Random(number).randbytes(size)

    async def stored(self, prefix):
        """Return the untrimmed runs of the actor's internal session with this prefix."""
        access = access_to(self.parts, "Job/a")
        return [run async for one in access.named(prefix) for run in await access.whole(one.session, one.last_seq)]

    async def until_gone(self, prefix):
        while await self.stored(prefix):  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def until_fired(self, count):
        """A call can overtake a schedule that is due at once, because the log's clock may lag behind the worker's."""
        while len((await self.app.state(self.system.client, "Job/a")).fired) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def timeline(self, status=None):
        while True:
            timeline = timeline_of(await read_past(self.parts, "jobs", "Job/a", None, 10), 100)
            if status in (None, timeline["status"]):
                return timeline
            await asyncio.sleep(0.01)

    async def order(self, what):
        assert await operator_commands.order(self.system.client, "jobs", "Job/a", what)

    def client_with(self, **rights):
        return Client(
            "eve", address=",".join(self.system.known.addresses), token=token_with_patterns(TOKEN, Rights("eve", **rights))
        )


async def numbers_of(job):
    return sorted(one.arguments["number"] for one in await job.fire.schedules())


@pytest.fixture
def written(monkeypatch):
    """The sizes of all messages that workers write."""
    sizes, post = [], Writes.post

    def counting(writes, log, session, sender_id, first_n, bodies, *more):
        sizes.extend(map(len, bodies))
        post(writes, log, session, sender_id, first_n, bodies, *more)

    monkeypatch.setattr(Writes, "post", counting)
    return sizes


@pytest.mark.part("programs")
@in_system
async def test_setting_firing_or_cancelling_a_schedule_writes_little(system, written, caplog):
    jobs = Jobs(system)
    async with system.working(jobs.app):
        await jobs.job.plan(1000, 5000)
        assert sum(written) > 1_000_000
        written.clear()
        for number in range(30):
            await jobs.job.fire.unschedule(str(1000 + number))
            await jobs.job.plan(number, 1, 0)
        await jobs.job.plan(30, 120, 0)
        await jobs.until_fired(150)
        assert await jobs.job.fire(150) == [*range(151)]
        assert sum(written) < 210 * 3_000
    assert await numbers_of(jobs.job) == [*range(1030, 6000)]
    assert "fed itself" not in caplog.text


@pytest.mark.part("programs")
@in_system
async def test_schedules_survive_a_division_and_return_to_the_commit_when_they_are_few(system):
    jobs = Jobs(system)
    async with system.working(jobs.app):
        await jobs.job.plan(0, 200)
    await system.divide(4)
    async with system.working(jobs.app):
        await jobs.job.plan(200, 1)
        assert await numbers_of(jobs.job) == [*range(201)]
        await jobs.job.plan(2, 199, 0)
        await jobs.until_fired(199)
        assert await jobs.job.fire(201) == [*range(2, 202)]
        await jobs.until_gone(TIMERS)
    _, _, timers, *_ = msgpack.unpackb((await jobs.stored(COMMITS))[-1].bodies[-1], strict_map_key=False)
    assert [*timers] == ["fire:0", "fire:1"]


@pytest.mark.part("programs")
@in_system
async def test_a_logged_schedule_that_was_skipped_does_not_run_when_it_is_set_again(system):
    jobs, past = Jobs(system), datetime(2020, 1, 1, tzinfo=UTC)
    async with system.working(jobs.app):
        await jobs.job.plan(10, 200)
        await jobs.job.fire.schedule(at=past, name="fails")(-1)
        await jobs.timeline("parked")
        await jobs.order("skip")
        await jobs.job.fire.schedule(at=past, name="fails")(-1)
        await jobs.job.fire.schedule(at=past + timedelta(days=1), name="later")(1)
        await jobs.until_fired(1)
    assert await numbers_of(jobs.job) == [*range(10, 210)]


@pytest.mark.part("programs")
@in_system
async def test_an_operator_sees_skips_cancels_and_rebuilds_logged_schedules(system):
    jobs = Jobs(system)
    async with system.working(jobs.app):
        await jobs.job.plan(10, 200)
        await jobs.job.plan(-1, 2, 0)
        await jobs.timeline("parked")
        assert [await cancel_timer(jobs.parts, "jobs", "Job/a", "fire:50") for _ in range(2)] == [True, False]
        await jobs.order("skip")
        await jobs.until_fired(1)
        assert await jobs.job.fire(1) == [0, 1]
    timeline = await jobs.timeline()
    assert len(timeline["schedules"]) + timeline["schedules_more"] == 199
    endings = {one["detail"]: one["status"] for one in timeline["entries"] if one["kind"] == "scheduled"}
    assert endings == {"name -1": "skipped", "name 50": "cancelled", "name 0": "succeeded"}
    assert await jobs.app.rebuild(system.client, "Job/a") == (0, 1, {})
    async with jobs.client_with(read=["*", f"{COMMITS}Job/a~*"]) as reader, jobs.client_with(read=["*"]) as other:
        assert await numbers_of(reader.actor(jobs.cls, "a")) == [*range(10, 50), *range(51, 210)]
        with pytest.raises(Forbidden):
            await other.history((await jobs.stored(TIMERS))[0].session)


@pytest.mark.part("programs")
@pytest.mark.parametrize(("bounds", "value"), [(tuned(timers_max=20), 20), (tuned(timers_bytes_max=205_000), 205_000)])
@in_system
async def test_schedules_have_limits_of_which_restricted_callers_get_half(system, value):
    jobs = Jobs(system)
    async with system.working(jobs.app), jobs.client_with(read=["*"], write=["*"]) as eve:
        for number in range(15):
            await eve.actor(jobs.cls, "a").fire.schedule(after=DAY_S)(number, bytes(10_000))
        await jobs.job.plan(100, 10, size=10_000)
        with pytest.raises(CallFailed, match=f"21 schedules .* exceed .*{value:,}"):
            await jobs.job.plan(110, 1, size=10_000)
        await jobs.job.plan(109, 1, size=10_000)
        assert await numbers_of(jobs.job) == [*range(10), *range(100, 110)]


@pytest.mark.parametrize("how", ["client", "context", "group", "unschedule"])
@in_system
async def test_the_chunks_of_schedules_are_deleted_with_them(system, how):
    jobs = Jobs(system)
    ends = {"client": lambda: system.client.forget("Job/a"), "context": jobs.job.end, "unschedule": jobs.job.fire.unschedule}
    async with system.working(jobs.app):
        await jobs.job.plan(0, 200)
        assert await jobs.stored(TIMERS)
        if how in ends:
            await ends[how]()
            await jobs.until_gone(TIMERS)
            await jobs.job.plan(500, 100)
            assert await numbers_of(jobs.job) == [*range(500, 600)]
    if how == "group":
        await operator_commands.remove(system.client, "jobs")
        assert not await jobs.stored(TIMERS)


@pytest.mark.part("programs")
@in_system
async def test_schedules_whose_chunks_are_missing_park_their_actor(system):
    jobs = Jobs(system)
    async with system.working(jobs.app):
        await jobs.job.plan(0, 200)
    await jobs.parts.history.trim((await jobs.stored(TIMERS))[0].session, 2)
    async with system.working(jobs.app):
        await jobs.job.fire.start(1)
        assert "a part of their log was deleted" in (await jobs.timeline("parked"))["reason"]
        with pytest.raises(UsageError, match="a part of their log was deleted"):
            await jobs.job.fire.schedules()
        await system.client.forget("Job/a")
        assert await jobs.job.fire(2) == [2]


@pytest.mark.part("core")
@in_system
async def test_steps_are_written_about_once_and_survive_a_crash_and_a_division(system, written):
    jobs = Jobs(system)
    async with system.working(jobs.app) as first:
        call = await jobs.job.run.start(200)
        await jobs.halfway.wait()
        first.cancel()
    assert len((await jobs.timeline())["entries"][0]["steps"]) == 100
    await system.divide(4)
    jobs.gate.set()
    async with system.working(jobs.app):
        await call.result()
        await jobs.until_gone(JOURNAL)
    assert jobs.runs == [*range(200)]
    assert 200 * 20_000 <= sum(written) < 2 * 200 * 20_000


@pytest.mark.part("programs")
@in_system
async def test_cancelling_a_later_call_repeats_no_logged_step(system):
    jobs = Jobs(system)
    async with system.working(jobs.app):
        await jobs.job.plan(0, 200)
        call = await jobs.job.run.start(10, 100_000)
        await jobs.halfway.wait()
        assert await (await jobs.job.fire.start(1)).cancel()
        jobs.gate.set()
        await call.result()
        assert (jobs.runs, await jobs.job.fire(2)) == ([*range(10)], [2])


@pytest.mark.sampled("core", every=2)
@pytest.mark.parametrize("how", ["skip", "forget", "remove", "damage"])
@in_system
async def test_the_chunks_of_steps_are_deleted_with_their_call(system, how):
    jobs = Jobs(system)
    async with system.working(jobs.app) as first:
        await jobs.job.run.start(10, 100_000)
        await jobs.halfway.wait()
        first.cancel()
    chunk, *_ = await jobs.stored(JOURNAL)
    jobs.gate.set()
    if how == "remove":
        await operator_commands.remove(system.client, "jobs")
    elif how == "forget":
        for order in "pause", "skip":  # A call that has begun cannot be forgotten.
            await jobs.order(order)
        await system.client.forget("Job/a")
    else:
        await (jobs.order("pause") if how == "skip" else jobs.parts.history.trim(chunk.session, 2))
        async with system.working(jobs.app):
            await jobs.timeline("paused" if how == "skip" else "parked")
            await jobs.order("skip")
            assert await jobs.job.fire(1) == [1]
    assert (await jobs.stored(JOURNAL), jobs.runs) == ([], [*range(5)])
