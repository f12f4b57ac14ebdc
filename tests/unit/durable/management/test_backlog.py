"""Overdue work counts as backlog, and work that waits on purpose does not. Real workers on a virtual clock."""

import asyncio
from contextvars import ContextVar

import pytest

from in_process_system import in_system
from shops import working
from trilogue.actors.protocol.limits import tuned
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.cluster import App
from trilogue.cluster.health import groups
from trilogue.cluster.metrics.definitions import OF_GROUPS
from trilogue.commits.commit import pack
from trilogue.durable.management import group_status, operator_commands
from trilogue.durable.workers.rules import partition_progress

pytestmark = pytest.mark.usefixtures("one_clock")
app, Order = working.new_app()
DUE_S = working.RETRY_S
NOTHING = {"sessions": 0, "messages": 0, "oldest_s": 0, "oldest": "", "exact": True}


@pytest.fixture
def patches(monkeypatch):
    """`in_system` keeps the name `monkeypatch` to itself."""
    return monkeypatch


async def behind(system, **options):
    return (await group_status.status(system.client, "g", **options))["behind"]


def order(system, key="1"):
    return system.client.actor(Order, key)


CAUSES = {
    "schedule": lambda one: one.tick.schedule(after=DUE_S)(),
    "repeating schedule": lambda one: one.tick.schedule(every=DUE_S)(),
    "sleep": lambda one: one.nap.start(DUE_S),
    "timeout": lambda one: one.wait.start(DUE_S),
    "sleep of a scheduled call": lambda one: one.nap.schedule(after=0)(DUE_S),
    "retry of a scheduled call": lambda one: one.fail.schedule(after=0)(),
}


@pytest.mark.part("programs")
@in_system
async def test_each_kind_of_due_work_counts_from_its_due_time_until_a_worker_begins_it(system):
    async with system.working(app):
        for key, cause in CAUSES.items():
            await cause(order(system, key))
        await order(system, "later").tick.schedule(after=1_000)()
        await order(system, "paused").tick.schedule(after=DUE_S)()
        await asyncio.sleep(1)
        await operator_commands.order(system.client, "g", "Order/paused", "pause")
        await asyncio.sleep(9)
    assert await behind(system) == NOTHING
    await asyncio.sleep(DUE_S - 10 + 20)
    found = await group_status.status(system.client, "g", parked_max=200)
    metrics = {one.name: one.value(found) for one in OF_GROUPS}
    assert (metrics["handler_behind_sessions"], metrics["handler_behind_messages"]) == (len(CAUSES), len(CAUSES))
    assert metrics["handler_oldest_seconds"] == pytest.approx(20, abs=2)
    assert (found["behind"]["timers"], found["behind"]["exact"]) == (4, True)
    async with system.working(app):
        await asyncio.sleep(2)
        assert await behind(system) == NOTHING


@pytest.mark.part("programs")
@in_system
async def test_a_signal_and_a_stop_count_from_the_first_ones_arrival(system):
    async with system.working(app):
        signalled, stopped, _ = [await order(system, key).wait.start() for key in "123"]
        await asyncio.sleep(20)
    await signalled.signal("first")
    await asyncio.sleep(5)
    await stopped.cancel(running=True)
    await signalled.signal("second")
    await asyncio.sleep(1)
    found = await behind(system)
    assert (found["messages"], found["oldest"], found["oldest_s"]) == (2, "Order/1", pytest.approx(6, abs=1))


@pytest.mark.part("programs")
@in_system
async def test_a_stuck_worker_is_noticed_beside_one_that_works(system, patches):
    progress, alarmed = partition_progress.PartitionProgress, []
    take_alarms, has_room = progress.take_alarms, progress.has_room.fget
    patches.setattr(progress, "take_alarms", lambda self, run: alarmed.append(self) or take_alarms(self, run))
    async with system.working(app, 0, 4), system.working(app, 1, 4), system.working(app, 2, 4), system.working(app, 3, 4):
        await asyncio.gather(*(order(system, str(k)).tick.schedule(after=10)() for k in range(20)))
        await asyncio.sleep(3)
        with patches.context() as patch:  # Without room, a worker fires no alarm and writes no checkpoint.
            patch.setattr(progress, "has_room", property(lambda self: self is not alarmed[0] and has_room(self)))
            await asyncio.sleep(12)
            assert await behind(system) == NOTHING, "a worker may be a little late"
            await asyncio.sleep(10)
            status = await group_status.status(system.client, "g")
    assert status["delayed"]["for_s"] > 12
    later = status | {"delayed": status["delayed"] | {"for_s": 16 * 60}}
    assert [one.kind.name for one in groups.problems_of_group(later)] == ["backlog_old"]
    found = status["behind"]
    assert 0 < found["timers"] == found["messages"] < 10
    assert found["oldest_s"] == pytest.approx(15, abs=1)


@pytest.mark.part("programs")
@in_system
async def test_a_healthy_group_has_no_old_backlog_and_its_alarms_are_not_read(system, patches):
    read, original = [], PartitionAccess.read
    async with system.working(app):
        await asyncio.gather(*(order(system, f"tick {k}").tick.schedule(every=7)() for k in range(3)))
        await order(system, "cancelled").tick.schedule(after=5, name="n")()
        await order(system, "cancelled").tick.unschedule(name="n")
        for key, start in {
            "asleep": lambda one: one.nap.start(25, [4] * 3),
            "busy": lambda one: one.work.start([4] * 7),
        }.items():
            await order(system, key).tick.schedule(after=2)()
            await start(order(system, key))
        await order(system, "asleep").tick.send()
        # The worker's tasks have an earlier context. They read the alarms whenever a ten-minute span of the clock begins.
        noted = ContextVar("noted")
        noted.set(read)
        patches.setattr(PartitionAccess, "read", lambda self, spans: noted.get([]).extend(spans) or original(self, spans))
        for second in range(0, 36, 2):
            status = await group_status.status(system.client, "g")
            found = status["behind"]
            assert ("timers" in found, found["exact"]) == (False, True), second
            assert status.get("delayed", {"for_s": 0})["for_s"] < 12, second
            await asyncio.sleep(2)
    assert read
    assert not [span for span in read if "/alarms/" in span.session and "/alarms/g/0~" not in span.session]


@pytest.mark.part("programs")
@in_system
async def test_a_checkpoint_of_an_earlier_release_and_a_bounded_status_show_overdue_work(system, patches):
    patches.setattr(partition_progress, "pack", lambda checkpoint: pack(checkpoint[:8]))
    async with system.working(app):
        await asyncio.gather(*(order(system, f"early {k}").tick.schedule(after=1)() for k in range(60)))
        await asyncio.gather(*(order(system, f"late {k}").tick.schedule(after=5 + k / 10)() for k in range(60)))
        await asyncio.sleep(3)
    await asyncio.sleep(12)
    whole = await behind(system)
    assert (whole["timers"], whole["oldest"], whole["exact"]) == (60, "Order/late 0", True)
    async with system.new_client(tuned(checkpoint_sessions_max=10)) as client:
        bounded = (await group_status.status(client, "g", parked_max=1))["behind"]
    assert (bounded["timers"], bounded["oldest"], bounded["exact"]) == (20, "Order/late 0", False)


@pytest.mark.part("programs")
@in_system
async def test_an_older_backlog_behind_a_paused_or_retrying_call_hides_no_delay(system):
    async with system.working(app):
        await order(system, "paused").tick()
        await operator_commands.order(system.client, "g", "Order/paused", "pause")
        await order(system, "paused").tick.send()
        await order(system, "retrying").fail.send()
        await order(system, "scheduled").tick.schedule(after=DUE_S + 5)()
        await asyncio.sleep(3)
    assert "delayed" not in await group_status.status(system.client, "g")
    await asyncio.sleep(DUE_S + 7)
    found = await group_status.status(system.client, "g")
    assert found["behind"]["oldest_s"] == pytest.approx(DUE_S + 10, abs=1)
    assert found["delayed"] == {"session": "Order/retrying", "for_s": pytest.approx(10, abs=1)}


@pytest.mark.part("programs")
@in_system
async def test_more_obsolete_alarms_than_a_status_reads_do_not_hide_that_the_workers_are_late(system):
    async with system.working(app):
        orders = [order(system, str(k)) for k in range(30)]
        await asyncio.gather(*(one.tick.schedule(after=5, name="n")() for one in orders))
        await asyncio.sleep(1)
        await asyncio.gather(*(one.tick.unschedule(name="n") for one in orders))
        await asyncio.sleep(2)
    await asyncio.sleep(6)
    assert await behind(system) == NOTHING
    async with system.new_client(tuned(checkpoint_sessions_max=10)) as client:
        found = await group_status.status(client, "g", parked_max=1)
    assert (found["behind"]["exact"], found["delayed"]["for_s"]) == (False, pytest.approx(4, abs=1))
    assert found["behind"]["oldest_s"] == found["delayed"]["for_s"]


# ---------------------------------------------------------------------- a handler's unfinished messages


@pytest.mark.sampled("programs", every=3)
@pytest.mark.parametrize("wait", ["limit", "permit", "steps", "sleep", "sleeping actor"])
@in_system
async def test_a_handlers_messages_count_with_their_ages_whatever_they_wait_for(system, wait):
    consumer, done = App("consumer"), []
    database = consumer.limit("database", concurrency=1)

    async def write():
        async with database():
            await asyncio.sleep(4)

    @consumer.on("order-*", concurrency=1 if wait == "permit" else None)
    async def project(event, ctx):
        if wait == "limit":
            await ctx.once("write", write)
        elif wait == "sleep":
            await ctx.sleep("pause", 3_600)
        elif wait == "sleeping actor":
            await ctx.actor(Order, event.session).wait()
        else:
            for part in range(100 if wait == "steps" else 1):
                await ctx.once(f"part {part}", asyncio.sleep, 4)
        done.append(event.session)

    async with system.working(app), system.working(consumer):
        await system.client.post_many([(f"order-{k % 12}", b"") for k in range(24)])
        await asyncio.sleep(30)
        found = await group_status.status(system.client, "consumer")
        assert (found["behind"]["messages"], found["behind"]["exact"]) == (24 - len(done), True)
        assert (len(done) < 12, found["behind"]["oldest_s"]) == (True, pytest.approx(30, abs=1))
        assert ("delayed" in found) == ("sleep" not in wait)
        assert not found["hung"]


@pytest.mark.part("programs")
@in_system
async def test_a_long_call_is_behind_but_delayed_only_since_its_last_step(system):
    async with system.working(app):
        await system.client.actor(Order, 1).work.start([4] * 100)
        await asyncio.sleep(30)
        found = await group_status.status(system.client, "g")
    assert (found["behind"]["messages"], found["behind"]["oldest_s"]) == (1, pytest.approx(30, abs=1))
    assert found["delayed"]["for_s"] < 4
