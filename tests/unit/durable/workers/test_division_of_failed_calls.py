"""Failed calls are listed once, resumed and freed through divisions of the partitions."""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest

from division_load import each_growth, under_load
from in_process_system import in_system
from trilogue import App, Context, RetryPolicy, TerminalError, retried
from trilogue.actors.protocol.limits import tuned
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import all_partitions
from trilogue.durable.bookkeeping import failure_eviction

IDS = [*"abcd", *(letter * 200 for letter in "efgh")]


def shop():
    app, charges, fixed = App("shop"), Counter(), set()

    @app.actor
    @dataclass
    class Order:
        paid: int = 0

        @retried(RetryPolicy(attempts=1))
        async def pay(self, ctx: Context, refuses: bool = False) -> int:
            await ctx.once("charge", charges.update, [ctx.key])
            if ctx.id not in fixed:
                raise TerminalError("no money") if refuses else KeyError("trackng")
            self.paid += 1
            return self.paid

    return app, Order, charges, fixed


async def fail(system, order, id, *_, refuses=False):
    handle = await system.client.actor(order, id).pay.start(refuses)
    with suppress(KeyError, TerminalError):
        await handle.result()
    return handle


@pytest.mark.part("programs")
@each_growth
@in_system
async def test_failures_from_before_during_and_after_are_listed_once_and_resume_with_their_steps(system, counts):
    app, order, charges, fixed = shop()
    async with system.working(app):
        done = await under_load(system, counts, *(partial(fail, system, order, id) for id in IDS))
        calls = await app.calls(system.client, status="failed")
        assert [(one.id, one.seq) for one in calls] == [(id, 1 + k) for id, n in zip(IDS, done, strict=True) for k in range(n)]
        fixed.update(IDS)
        await app.resume(system.client, calls)
        assert [await system.client.actor(order, id).pay() - 1 for id in IDS] == done
        assert await app.calls(system.client, status="failed") == []
    assert {*charges.values()} == {1}
    assert len(charges) == sum(done) + len(IDS)


@pytest.mark.part("programs")
@in_system
async def test_calls_that_are_resumed_during_a_division_run_once(system):
    app, order, charges, fixed = shop()

    async def fail_and_resume(id, number):
        fixed.discard(id)
        handle = await fail(system, order, id)
        fixed.add(id)
        first, second = await asyncio.gather(handle.resume(), handle.resume())
        assert (first.seq, await first.result()) == (second.seq, number + 1)

    async with system.working(app):
        done = await under_load(system, [6], *(partial(fail_and_resume, id) for id in IDS))
        assert await app.calls(system.client, status="failed") == []
    assert (len(charges), charges.total()) == (sum(done), sum(done))


@pytest.mark.part("programs")
@in_system
async def test_each_copy_of_a_list_evicts_the_failures_of_its_own_partition(system):
    app, order, _, _ = shop()
    async with system.working(app):
        for _ in range(3):
            for id in IDS:
                await fail(system, order, id, refuses=True)
    await system.divide(6)
    assert len(await app.calls(system.client, status="failed")) == 3 * len(IDS)
    async with system.new_client(tuned(listed_refusals_max=1)) as client:
        for partition in await all_partitions(parts_of(client), "shop"):
            await failure_eviction.FloodGuard(print).bound_lists(*partition)
    assert [one.seq for one in await app.calls(system.client, status="failed")] == [3, 3]
