"""A group's status names its hung sessions, and can be bounded, with real workers on a virtual clock."""

import asyncio

import pytest

from in_process_system import PARTITIONS, in_system
from shops import working
from trilogue.actors.protocol.limits import tuned
from trilogue.client import UsageError
from trilogue.cluster import App, RetryPolicy
from trilogue.durable.management import group_status, operator_commands


def shop():
    (app, order), attempts = working.new_app(), []

    @app.on("flaky", retry=RetryPolicy(first_delay_s=30))
    async def flaky(event, ctx):
        attempts.append(event.seq)
        if len(attempts) == 1:
            raise OSError("no route")
        await asyncio.sleep(600)

    @app.on("timed")
    async def timed(event, ctx):
        if not event.timer:
            ctx.later(3, name="nap")
        else:
            await asyncio.sleep(600)

    return app, order


async def hung(system):
    return (await group_status.status(system.client, "g"))["hung"]


@pytest.mark.part("programs")
@in_system
async def test_calls_that_run_for_ten_seconds_are_hung_until_their_worker_is_gone(system):
    app, order = shop()
    async with system.working(app) as worker:
        for _ in range(2):
            await system.client.actor(order, "17").work.start([600])
        await asyncio.sleep(5)
        assert await hung(system) == []
        await system.client.actor(order, "16").work.start([600])
        await asyncio.sleep(11)
        first, second = await hung(system)
        about = pytest.approx(16, abs=1)
        assert first.pop("status") == "hung"
        assert first == {"session": "Order/17", "seq": 1, "timer": None, "for_s": about, "waiting": 2, "worker": "w0"}
        assert second["session"] == "Order/16"
        worker.cancel()
        await asyncio.sleep(1)
        assert await hung(system) == []


@pytest.mark.part("programs")
@in_system
async def test_a_timer_a_retry_and_the_caller_of_a_hung_actor_are_hung_too(system):
    app, order = shop()
    async with system.working(app):
        await system.client.post("flaky", b"")
        await system.client.post("timed", b"")
        await system.client.actor(order, "17").delegate.start([600])
        await asyncio.sleep(60)
        found = {one["session"]: (one["seq"], one["timer"]) for one in await hung(system)}
        assert found == {"flaky": (1, None), "timed": (None, "nap"), "Order/17": (1, None), "Order/other": (1, None)}
        await operator_commands.order(system.client, "g", "Order/other", "skip")
        await operator_commands.order(system.client, "g", "timed", "pause")
        await asyncio.sleep(1)
        assert {"Order/other", "timed"}.isdisjoint(one["session"] for one in await hung(system))


def failing(broken):
    app = App("g")

    @app.on("*", retry=RetryPolicy(attempts=1))
    def handle(event, ctx):
        if event.session in broken:
            raise OSError("no route")

    return app


async def park(system, broken, sessions):
    broken.update(sessions)
    await asyncio.gather(*(system.client.post(session, b"") for session in sessions))
    await asyncio.sleep(3)


@pytest.mark.part("programs")
@in_system
async def test_a_bounded_status_has_the_oldest_and_the_newest_and_counts_the_rest(system):
    broken = set()
    async with system.working(failing(broken)):
        for sessions in (["oldest"], [f"s{k}" for k in range(200)], ["newest"]):
            await park(system, broken, sessions)
        found = await group_status.status(system.client, "g", parked_max=10)
        assert (len(found["parked"]), found["parked_more"]) == (10 * PARTITIONS, 202 - 10 * PARTITIONS)
        assert (found["parked"][0]["session"], found["parked"][-1]["session"]) == ("oldest", "newest")
        assert not found["behind"]["exact"]
        for most in (None, 202):
            whole = await group_status.status(system.client, "g", parked_max=most)
            assert (len(whole["parked"]), "parked_more" in whole, whole["behind"]["exact"]) == (202, False, True)
        with pytest.raises(UsageError, match="parked_max"):
            await group_status.status(system.client, "g", parked_max=0)


@pytest.mark.part("programs")
@in_system
async def test_sessions_that_were_parked_after_the_last_checkpoint_are_counted_once(system):
    broken, recent = set(), [f"recent{k}" for k in range(20)]
    async with system.working(failing(broken)):
        await park(system, broken, [f"s{k}" for k in range(100)])
        broken.update(recent)
        await asyncio.gather(*(system.client.post(session, b"") for session in recent))
        await asyncio.sleep(0.1)
        found = await group_status.status(system.client, "g", parked_max=2)
        assert len(found["parked"]) > 2 * PARTITIONS
        assert len(found["parked"]) + found["parked_more"] == 120


@pytest.mark.part("programs")
@in_system
async def test_resumed_sessions_do_not_crowd_out_parked_ones(system):
    async def parked(most):
        found = await group_status.status(system.client, "g", parked_max=most)
        return {one["session"] for one in found["parked"]}, "parked_more" in found

    broken, stuck = set(), [[f"stuck{k}-{at}" for k in range(4)] for at in range(2)]
    passing = [[f"s{k}-{at}" for k in range(100)] for at in range(2)]
    async with system.working(failing(broken)):
        for sessions in (stuck[0], passing[0], stuck[1], passing[1]):
            await park(system, broken, sessions)
        for session in (*passing[0], *passing[1]):
            broken.remove(session)
            await operator_commands.order(system.client, "g", session, "retry")
        await asyncio.sleep(2)  # A second later, the worker would trim the list by itself.
        assert await parked(20) == (broken, False)
        assert (await parked(6))[1]
        await operator_commands.forget_unparked(system.client, "g")
        await asyncio.sleep(3)
        assert await parked(8) == (broken, False)


@pytest.mark.part("programs")
@in_system
async def test_a_bounded_status_reads_only_a_part_of_a_large_backlog(system):
    async with system.working(failing(set())):
        await asyncio.sleep(2)
    await asyncio.gather(*(system.client.post(f"s{k}", b"") for k in range(100)))
    async with system.new_client(tuned(checkpoint_sessions_max=20)) as client:
        behind = (await group_status.status(client, "g", parked_max=1))["behind"]
        assert (behind["sessions"], behind["exact"]) == (20 * PARTITIONS, False)
        behind = (await group_status.status(client, "g", parked_max=10))["behind"]
        assert (behind["sessions"], behind["exact"]) == (100, True)
