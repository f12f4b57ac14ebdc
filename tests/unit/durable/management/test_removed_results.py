"""A group that was removed and started again never returns a result of the removed app."""

import asyncio
from dataclasses import dataclass

import pytest

from in_process_system import System, in_system
from trilogue.client import NoResult
from trilogue.client.client import parts_of
from trilogue.client.commit_io.partition_io import PartitionAccess, partition_for
from trilogue.cluster import App
from trilogue.durable.management import operator_commands
from trilogue.durable.workers.group_start import begin_group

CALLS = 100


def shop(version: str, *, begins_now: bool = False):
    app = App("shop", begin="now" if begins_now else "first")

    @app.actor
    @dataclass
    class Counter:
        def answer(self) -> str:
            return version

    return app, Counter


async def call_old_app(system: System) -> None:
    app, cls = shop("old")
    async with system.working(app):
        for _ in range(CALLS):
            await system.client.actor(cls, "1").answer()


async def archived(system: System) -> int:
    access, names = await partition_for(parts_of(system.client), "shop", "Counter/1")
    archive = names.results("Counter/1")
    return len(await access.whole(archive, (await access.heads([archive]))[archive]))


async def as_in_earlier_release(operation) -> None:
    """Run an operation that does not see the sessions of archived results."""
    named = PartitionAccess.named

    def without_results(self, prefix, **options):
        return named(self, prefix.replace("/results/", "/nothing/"), **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PartitionAccess, "named", without_results)
        await operation


@pytest.mark.part("programs")
@in_system
async def test_removing_a_group_deletes_its_archived_results(system: System) -> None:
    await call_old_app(system)
    assert await archived(system) == 3
    assert await operator_commands.remove(system.client, "shop") == 1
    assert await archived(system) == 0


@pytest.mark.part("programs")
@in_system
async def test_a_starting_worker_deletes_the_results_that_an_earlier_removal_left(system: System) -> None:
    await call_old_app(system)
    await as_in_earlier_release(operator_commands.remove(system.client, "shop"))
    assert await archived(system) == 3
    await begin_group(system.client, shop("new")[0].group, print)
    assert await archived(system) == 0


@pytest.mark.part("programs")
@in_system
async def test_a_worker_that_starts_slowly_keeps_the_results_of_a_faster_one(system: System) -> None:
    await call_old_app(system)
    await operator_commands.remove(system.client, "shop")
    app, cls = shop("new")
    named = PartitionAccess.named
    has_answered = asyncio.Event()

    async def slowly(self, prefix, **options):
        await has_answered.wait()
        async for bounds in named(self, prefix, **options):
            yield bounds

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PartitionAccess, "named", slowly)
        slow = asyncio.create_task(begin_group(system.client, app.group, print))
        await asyncio.sleep(1)
    async with system.working(app):
        await system.client.actor(cls, "1").answer()
        await system.client.actor(cls, "1").answer()
        has_answered.set()
        await slow
    assert await system.client.actor(cls, "1").answer.result(1) == "new"


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("begins_now", [False, True])
@in_system
async def test_results_that_an_earlier_release_left_in_the_archive_are_never_returned(system: System, begins_now: bool) -> None:
    """That release has both removed the group and started it again."""
    await call_old_app(system)
    app, cls = shop("new", begins_now=begins_now)
    await as_in_earlier_release(operator_commands.remove(system.client, "shop"))
    await as_in_earlier_release(begin_group(system.client, app.group, print))
    answer = system.client.actor(cls, "1").answer
    async with system.working(app):
        for _ in range(2):
            await answer()
            results = await asyncio.gather(*map(answer.result, range(1, CALLS + 1)), return_exceptions=True)
            assert {type(one) if begins_now else one for one in results} == {NoResult if begins_now else "new"}
            for _ in range(40):
                await answer()
        assert await answer.result(CALLS + 1) == "new"
    assert await app.rebuild(system.client, cls) == (0, 1, {})
