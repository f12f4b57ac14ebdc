"""Trimming, retention and compaction run while processes are killed and a disk is lost (G2, G3, G5, G8).

Only trimmed messages disappear, a retry of a trimmed message always gets its original seq, and disk space is reclaimed.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Collection

import pytest

from history_checker import Kind, StoreContents, summary
from local_system.campaign import seed_of_this_run
from local_system.system import directory_on_disk
from local_system.trimming import KEEP_BYTES, TrimmedSystem

MIB = 1024 * 1024
RETRIES = 200
ON_DISK_BYTES_MAX = 4 * KEEP_BYTES
"""Allows for retained data, the active file, the numbers of trimmed messages, and files not yet worth compacting."""

Scenario = Callable[[TrimmedSystem], Awaitable[None]]


def run_scenario(scenario: Scenario) -> None:
    """Run the scenario on a dedicated on-disk system, and check the result."""
    seed = seed_of_this_run()

    async def whole() -> None:
        root = directory_on_disk("trilogue-trim-")
        try:
            async with TrimmedSystem(root, seed) as one:
                await scenario(one)
                await finish(one)
        finally:
            shutil.rmtree(root, ignore_errors=True)

    try:
        asyncio.run(whole())
    except BaseException as error:
        error.add_note(f"TRILOGUE_FAULT_SEED={seed}")
        raise


async def finish(one: TrimmedSystem) -> None:
    """Quiesce the system and check its history and disk usage."""
    await one.rest()
    assert one.trims > 20
    assert one.written_bytes > 2 * ON_DISK_BYTES_MAX
    disk = await one.until_on_disk(ON_DISK_BYTES_MAX)
    assert await one.retried(RETRIES) == RETRIES
    await one.end()
    contents = one.contents()
    anomalies = one.anomalies(contents)
    assert not anomalies, summary(anomalies)
    thin = {store.name: sum(frame.thin for held in store.partitions.values() for frame in held.frames) for store in contents}
    assert min(thin[name] for name in disk) > 0, f"a store compacted nothing: {thin}"
    report = one.verify()
    assert report["ok"], report
    the_net_is_no_hole(one, contents, disk)
    figures = ", ".join(f"{name} {size / MIB:.1f} ({thin[name]} thin frames)" for name, size in disk.items())
    print(f"\nMiB written to each store: {one.written_bytes / MIB:.1f}; on disk in the end: {figures}; {one.trims} trims")


def the_net_is_no_hole(one: TrimmedSystem, contents: list[StoreContents], members: Collection[str]) -> None:
    """Validate the checker: it must detect one extra compacted message on one store of this run."""
    holding = next(store.partitions[0] for store in contents if store.name in members)
    at = max(k for k, frame in enumerate(holding.chain) if frame.records and frame.records[0][0] == 1)
    frame = holding.chain[at]
    run = frame.records[0]
    given_up = [7, *run[1:6], len(run[7]), []]
    holding.chain[at] = frame._replace(records=[given_up, *frame.records[1:]], thin=True)
    assert {anomaly.kind for anomaly in one.anomalies(contents)} == {Kind.NOT_TRIMMED}


@pytest.mark.guarantee("G2", "G3", "G5", "G8")
def test_trimming_during_kills_deletes_only_the_trimmed_messages() -> None:
    """Their disk space must also be reclaimed."""

    async def scenario(one: TrimmedSystem) -> None:
        await one.until_written(2 * MIB)
        await one.kill_owner()
        await one.until_written(MIB)
        await one.kill_store()
        await one.lose_directory()
        await one.until_written(max(MIB // 2, 3 * ON_DISK_BYTES_MAX - one.written_bytes))

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.guarantee("G2", "G3", "G5", "G8")
def test_a_minute_of_trimming_during_kills_deletes_only_the_trimmed_messages() -> None:
    async def scenario(one: TrimmedSystem) -> None:
        faults: list[Callable[[], Awaitable[object]]] = [one.kill_owner, one.kill_store] * 8 + [one.lose_directory] * 3
        one.random.shuffle(faults)
        for fault in faults:
            await one.until_written(MIB // 2)
            await fault()

    run_scenario(scenario)
