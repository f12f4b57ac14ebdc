"""Patterns, listings, times, batches, headers, retention rules and datasets on the real processes, under simulated faults."""

import asyncio
from collections import Counter

import pytest
from planting import plant
from real_shells.feature_bugs import FEATURE_BUGS, seeds_to_detect
from real_shells.features import ADDRESS, FeaturesRun
from real_shells.gateways import WithoutPrograms
from real_shells.seeded_run import PATIENCE_S, Plan, SystemRun, play
from real_shells.system import TOKEN
from real_shells.world import Process

from features.load import dataset_after
from trilogue.actors.protocol.ids import partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client import Client
from trilogue.data_tools.export import datasets

SEEDS = 2
EXPECTED_COVERAGE = ("followed", "gaps", "dataset rows", "send_batch", "erase", "delete", "searches", "changes of the rules")


@pytest.mark.guarantee("G15", "G17", "G18", "G19", "G20")
def test_all_features_used_at_once_keep_their_guarantees_under_faults() -> None:
    outcomes = [play(seed, kind=FeaturesRun) for seed in range(SEEDS)]
    assert {one.seed: one.anomalies[:5] for one in outcomes if one.anomalies} == {}
    covered = sum((Counter(one.covered) for one in outcomes), Counter())
    assert [what for what in EXPECTED_COVERAGE if not covered[what]] == []


@pytest.mark.long
@pytest.mark.parametrize("bug", FEATURE_BUGS)
def test_each_planted_bug_is_detected_as_the_expected_kind_of_anomaly(bug: str) -> None:
    assert seeds_to_detect(bug)


class FailoverWhilePlanningRun(SystemRun):
    """A dataset gets its cursor from a writer that is then replaced, but still responds to the dataset's client."""

    SYSTEM = WithoutPrograms

    def play(self) -> list[str]:
        plan, is_due = datasets.plan, asyncio.Event()

        async def plan_after_a_failover(*arguments):
            is_due.set()
            while not sender.done():  # noqa: ASYNC110  # The sender is another process.
                await asyncio.sleep(0.01)
            return await plan(*arguments)

        async def read() -> list[int]:
            await asyncio.sleep(2)
            first, cursor = await dataset_after(None, ADDRESS, TOKEN)
            await asyncio.sleep(PATIENCE_S / 2)
            return [one.seq for one in (*first, *(await dataset_after(cursor, ADDRESS, TOKEN))[0])]

        async def send() -> None:
            client = await Client("ann", address=ADDRESS, token=TOKEN).open()
            await client.send("room", b"before the failover")
            while not is_due.is_set():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            partition = partition_of("room", system.record.partitions)
            writer = next(name for name in system.sessions if system._actors[name]._log.partition == partition)
            for other in (*system.processes, "sender"):
                system.network.cut(writer, other, 5)
            await client.send("room", b"after the failover")

        world, system = self.world, self.system
        plant([(datasets, "plan", plan_after_a_failover)])
        sender = Process(world, "sender", lambda _: None, system.network).create_task(send())
        reader = Process(world, "reader", lambda _: None, system.network).create_task(read())
        world.run(2 * PATIENCE_S, until=reader.done)
        return [*world.problems, *([] if reader.result() == [1, 2] else [f"the datasets have {reader.result()}"])]


@pytest.mark.guarantee("G17")
def test_a_failover_during_dataset_planning_loses_and_duplicates_nothing() -> None:
    """The failover hits the first of two consecutive datasets. Together they must have each message once."""
    assert play(0, Plan(3, 3, DEFAULT_LIMITS, []), kind=FailoverWhilePlanningRun).anomalies == []
