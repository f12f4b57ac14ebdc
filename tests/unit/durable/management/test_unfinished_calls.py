"""The list of unfinished calls, and what operators see of a job's progress. Real workers on a virtual clock."""

import asyncio
import math
from dataclasses import dataclass

import pytest

from in_process_system import in_system
from shops import working
from trilogue.client import UsageError
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import PartitionAccess, all_partitions
from trilogue.cluster import Context
from trilogue.commits.commit import Claim, HandlerCommit, pack, unpack
from trilogue.commits.long_calls import stop_of
from trilogue.durable.management import group_status, operator_commands
from trilogue.durable.management.timeline.building import timeline_of
from trilogue.durable.management.timeline.reading import read_past

app, Order = working.new_app()
APPROVAL = "signal:approval"
REVIEWED_S = 30
KEYS = [f"{k:02}" for k in range(12)]


@app.actor
@dataclass
class Job:
    async def spread(self, ctx: Context, plans: list[list[float]]) -> None:
        await asyncio.gather(*(ctx.actor(Order, f"part {k}").work(plan) for k, plan in enumerate(plans)))

    async def collect(self, ctx: Context, count: int) -> None:
        await asyncio.gather(*(ctx.actor(Order, f"part {k}").approve() for k in range(count)))


def order(system, key):
    return system.client.actor(Order, key)


async def ids(system, of=None, **filters):
    return [one.id for one in await app.calls(system.client, of, **filters)]


async def suspended(system, keys):
    handles = [await order(system, key).approve.start() for key in keys]
    await asyncio.sleep(5)
    return handles


async def commits_read_by(work):
    """Return the result of `work`, and how many commits it has read."""
    read, newest = [], PartitionAccess.newest
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PartitionAccess, "newest", lambda self, sessions: read.extend(sessions) or newest(self, sessions))
        return await work, sum("/commits/" in session for session in read)


async def entry(system, session):
    return timeline_of(await read_past(parts_of(system.client), "g", session, None, 20), math.inf)["entries"][-1]


# ---------------------------------------------------------------------- the list


@pytest.mark.part("programs")
@in_system
async def test_calls_are_listed_by_class_status_and_wait(system):
    async with system.working(app):
        await order(system, "done").work([])
        await order(system, "later").work.schedule(after=1_000)([])
        await order(system, "beside").approve_while_working.start()
        await order(system, "failing").fail.send(False)
        await order(system, "parked").fail.send(True)
        await order(system, "nap").nap.start(500)
        await order(system, "nap").work.send([])
        await order(system, "many").approve.start(40)
        await order(system, "paused").work.start([1_000])
        await system.client.actor(Job, "job").collect.start(1)
        await asyncio.sleep(2)
        for key in ("paused", "done"):
            await operator_commands.order(system.client, "g", f"Order/{key}", "pause")
        await asyncio.sleep(REVIEWED_S)
        found = {one.id: one for one in await app.calls(system.client)}
        assert [(one.id, one.method, one.status, one.waits_for[:1], one.queued) for one in found.values()] == [
            ("job", "collect", "running", ("actor:Order/part 0",), 0),
            ("beside", "approve_while_working", "hung", (APPROVAL,), 0),
            ("failing", "fail", "retrying", (), 0),
            ("many", "approve", "suspended", ("signal:a0",), 0),
            ("nap", "nap", "suspended", ("sleep:nap",), 1),
            ("parked", "fail", "parked", (), 0),
            ("part 0", "approve", "suspended", (APPROVAL,), 0),
            ("paused", "work", "paused", (), 0),
        ]
        assert [key for key, one in found.items() if one.due] == ["failing", "nap"]
        assert 1000 * found["nap"].due.timestamp() == pytest.approx(
            (await entry(system, "Order/nap"))["wait"]["until_ms"], abs=2
        )
        assert await ids(system, waits_for=APPROVAL) == ["beside", "many", "part 0"]
        assert await ids(system, waits_for="signal", status="hung") == ["beside"]
        assert await ids(system, waits_for="signal:nap") == await ids(system, Job, status="parked") == []
        assert await ids(system, Job) == await ids(system, waits_for="actor") == ["job"]


@pytest.mark.parametrize(
    "wrong", [{"of": int}, {"status": "done"}, *({"waits_for": one} for one in ("approval", "signal:", 7))]
)
def test_a_wrong_filter_is_refused_before_anything_is_read(wrong):
    with pytest.raises(UsageError, match=r"classes \[Order, Job\]|one of waiting|as in signal:approval"):
        app.calls(None, **wrong)


@pytest.mark.part("programs")
@in_system
async def test_a_scheduled_call_is_listed_once_it_has_begun(system):
    async with system.working(app):
        await order(system, "1").work.schedule(after=20)([100])
        await asyncio.sleep(23)
        assert [(one.seq, one.method, one.status) for one in await app.calls(system.client)] == [(None, "work", "running")]


@pytest.mark.part("programs")
@in_system
async def test_without_a_worker_the_list_follows_new_calls_signals_cancellations_and_trims(system):
    async with system.working(app):
        first, second = await suspended(system, "ab")
    await first.signal("approval")
    await second.signal("other")
    await system.client.trim("Order/b", before=2)
    cancelled, *_ = await suspended(system, "ccc")
    assert await cancelled.cancel()
    assert [(one.id, one.seq, one.method, one.waits_for, one.queued) for one in await app.calls(system.client)] == [
        ("a", 1, "approve", (), 0),
        ("b", 1, "approve", (APPROVAL,), 0),
        ("c", 2, "approve", (), 1),
    ]


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("lifetime_s", [0.3, 5])
@in_system
async def test_the_list_survives_a_killed_worker_and_a_division(system, lifetime_s):
    async with system.working(app) as worker:
        for key in KEYS:
            await order(system, key).approve.start()
        await asyncio.sleep(lifetime_s)
        worker.cancel()
    assert await ids(system, waits_for=APPROVAL) == KEYS
    await system.divide(4)
    assert await ids(system, waits_for=APPROVAL) == KEYS
    async with system.working(app, 0, 3), system.working(app, 1, 3), system.working(app, 2, 3):
        await suspended(system, ["new"])
        await asyncio.sleep(REVIEWED_S)
    assert await commits_read_by(ids(system, waits_for=APPROVAL)) == ([*KEYS, "new"], len(KEYS) + 1)


@pytest.mark.part("programs")
@in_system
async def test_actors_that_have_a_schedule_or_once_waited_cost_nothing(system):
    async with system.working(app):
        handles = await suspended(system, [*KEYS, *(f"brief {k}" for k in range(60))])
        await asyncio.sleep(REVIEWED_S)
        for k, handle in enumerate(handles[len(KEYS) :]):
            await handle.signal("approval")
            await order(system, f"scheduled {k}").work.schedule(after=300)([])
        await asyncio.sleep(REVIEWED_S)
    assert await commits_read_by(ids(system)) == (KEYS, len(KEYS))


@pytest.mark.part("programs")
@in_system
async def test_calls_that_an_earlier_release_has_suspended_are_listed_and_soon_without_a_scan(system):
    async with system.working(app):
        await order(system, "done").work([])
        await suspended(system, KEYS)
    for _ in ("upgrade", "upgrade after a downgrade"):
        for access, names in await all_partitions(parts_of(system.client), "g"):
            (number, body), (entries, _) = await access.newest([names.checkpoints, names.suspended])
            await access.write_next(names.checkpoints, number + 1, pack(unpack(body)[:7]))
            await access.history.trim(names.suspended, entries + 1)
        assert await ids(system) == KEYS
        async with system.working(app):
            await asyncio.sleep(3)
            assert await ids(system) == KEYS
            await asyncio.sleep(REVIEWED_S)
        assert await commits_read_by(ids(system)) == (KEYS, len(KEYS))


# ---------------------------------------------------------------------- progress


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("plans", [[[3] * 10 + [100]], [[100], *([k] for k in range(3, 31, 3))]], ids=["steps", "calls"])
@in_system
async def test_a_job_is_hung_only_once_its_progress_has_ended(system, plans):
    async with system.working(app):
        await system.client.actor(Job, "job").spread.start(plans)
        await asyncio.sleep(35)
        found, shown = await group_status.status(system.client, "g"), await entry(system, "Job/job")
        stuck = ["Order/part 0"] * (len(plans) > 1)
        assert ([one["session"] for one in found["hung"]], found["behind"]["messages"]) == (stuck, 2)
        assert (shown["status"], shown["running_s"]) == ("running", pytest.approx(35, abs=1))
        await asyncio.sleep(10)
        found = await group_status.status(system.client, "g")
        assert {one["session"]: one["for_s"] for one in found["hung"]}["Job/job"] == pytest.approx(15, abs=2)
        assert ((await entry(system, "Job/job"))["status"], found["behind"]["messages"]) == ("hung", 2)


@pytest.mark.part("programs")
@in_system
async def test_a_timeline_counts_ended_and_omitted_calls_and_shows_the_first_open_ones(system):
    async with system.working(app):
        await system.client.actor(Job, "job").spread.start([[]] * 20 + [[50]] * 300)
        await asyncio.sleep(8)
        shown, commits = await commits_read_by(entry(system, "Job/job"))
        assert (shown["awaited_calls_ended"], shown["awaited_calls"], shown["steps_more"]) == (20, 320, 120)
        assert [one["name"] for one in shown["steps"][::199]] == ["await Order/part 20 work", "await Order/part 319 work"]
        assert commits < 100


@pytest.mark.part("programs")
@in_system
async def test_a_job_sleeps_only_if_the_last_of_its_many_actors_does(system):
    async with system.working(app):
        await system.client.actor(Job, "job").collect.start(80)
        await asyncio.sleep(12)
        assert await ids(system, status="hung") == []
        await operator_commands.order(system.client, "g", "Order/part 79", "pause")
        assert await ids(system, status="hung") == ["job"]


def test_a_signal_from_an_earlier_release_which_drops_the_progress_does_not_restart_the_call():
    claim = Claim("worker", b"token", 1, 0)
    running = HandlerCommit(0, claim=claim._replace(progress_us=2))
    assert HandlerCommit(0, claim=claim, signals=[stop_of(1)]).only_amends(running)
