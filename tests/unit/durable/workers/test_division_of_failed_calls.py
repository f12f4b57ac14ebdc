"""Failed calls are listed once, resumed and freed through divisions of the partitions."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from division_load import each_growth, under_load
from in_process_system import in_system
from shops import paying
from shops.paying import Order, app, world
from trilogue import TerminalError
from trilogue.actors.protocol.limits import tuned
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import all_partitions
from trilogue.durable.bookkeeping import failure_eviction

IDS = [*"abcd", *(letter * 200 for letter in "efgh")]
new_world = paying.new_world


async def fail(system, id, *_):
    handle = await system.client.actor(Order, id).pay.start()
    with suppress(KeyError, TerminalError):
        await handle.result()
    return handle


@pytest.mark.part("programs")
@each_growth
@in_system
async def test_failures_from_before_during_and_after_are_listed_once_and_resume_with_their_steps(system, counts):
    async with system.working(app):
        done = await under_load(system, counts, *(partial(fail, system, id) for id in IDS))
        calls = await app.calls(system.client, status="failed")
        assert [(one.id, one.seq) for one in calls] == [(id, 1 + k) for id, n in zip(IDS, done, strict=True) for k in range(n)]
        world.fixed.update(IDS)
        await app.resume(system.client, calls)
        assert [(await system.client.actor(Order, id).pay()).count - 1 for id in IDS] == done
        assert await app.calls(system.client, status="failed") == []
    assert len({*world.charges}) == len(world.charges) == sum(done) + len(IDS)


@pytest.mark.part("programs")
@in_system
async def test_calls_that_are_resumed_during_a_division_run_once(system):
    async def fail_and_resume(id, number):
        world.fixed.discard(id)
        handle = await fail(system, id)
        world.fixed.add(id)
        first, second = await asyncio.gather(handle.resume(), handle.resume())
        assert (first.seq, (await first.result()).count) == (second.seq, number + 1)

    async with system.working(app):
        done = await under_load(system, [6], *(partial(fail_and_resume, id) for id in IDS))
        assert await app.calls(system.client, status="failed") == []
    assert (len({*world.charges}), len(world.charges)) == (sum(done), sum(done))


@pytest.mark.part("programs")
@in_system
async def test_each_copy_of_a_list_evicts_the_failures_of_its_own_partition(system):
    world.error = TerminalError
    async with system.working(app):
        for _ in range(3):
            for id in IDS:
                await fail(system, id)
    await system.divide(6)
    assert len(await app.calls(system.client, status="failed")) == 3 * len(IDS)
    async with system.new_client(tuned(listed_refusals_max=1)) as client:
        for partition in await all_partitions(parts_of(client), "shop"):
            await failure_eviction.FloodGuard(print).bound_lists(*partition)
    assert [one.seq for one in await app.calls(system.client, status="failed")] == [3, 3]
