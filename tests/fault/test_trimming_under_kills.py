"""Trimming, retention and compaction run while processes are killed and a disk is lost.

Only trimmed messages disappear, a retry of a trimmed message always gets its original seq, and disk space is reclaimed.
"""

import shutil
from collections.abc import Collection
from functools import partial
from random import Random

import pytest

from campaigns.background import AsyncWorkload
from campaigns.runner import Fault, Strike, run_campaign, shuffled
from campaigns.supervised import SupervisedSystem
from history_checker import Kind, StoreContents, summary
from local_system.system import directory_on_disk
from local_system.trimming import KEEP_BYTES, TrimmedSystem, system_with_small_files, until_whole
from seeds import seed

MIB = 1024 * 1024
RETRIES = 200
ON_DISK_BYTES_MAX = 4 * KEEP_BYTES
"""Allows for retained data, the active file, the numbers of trimmed messages, and files not yet worth compacting."""

FAULTS = ("writer", "store", "directory")
NO_VOTER = "store-4"


class Trimming(AsyncWorkload):
    progress_per_fault = MIB

    def __init__(self, system: SupervisedSystem, seed: int) -> None:
        super().__init__(seed)
        self._system = system
        self._trimmed = TrimmedSystem(system, seed)

    def faults(self) -> dict[str, Fault]:
        return {"directory": lambda dice: Strike(NO_VOTER, partial(self._lose_directory, dice))}

    def _lose_directory(self, dice: Random) -> None:
        """Delete the directory of a replica that is not a voter. The store then rejoins and is backfilled."""
        system = self._system
        self._make_replica(dice)
        system.kill(NO_VOTER)
        shutil.rmtree(system.root / NO_VOTER)
        # The spare may still be starting, and the empty store would then take its own former place.
        system.until_writer(members=lambda members: len(members) == 3 and NO_VOTER not in members)
        system.start(NO_VOTER)
        self._make_replica(dice)

    def _make_replica(self, dice: Random) -> None:
        if NO_VOTER not in (members := until_whole(self._system)["members"]):
            self._replace_by_spare(dice.choice(sorted(members)))

    def _replace_by_spare(self, store: str) -> None:
        self._system.kill(store)
        self._system.until_writer(members=lambda members: NO_VOTER in members)
        until_whole(self._system)
        self._system.start(store)

    def start(self) -> None:
        super().start()
        self.await_progress()  # The first fault must find trimmed messages.

    def progress(self) -> int:
        return self._trimmed.written_bytes

    async def load(self) -> None:
        async with self._trimmed:
            await self.until_over()
            await finish(self._trimmed)

    def stop(self) -> None:
        self.until_progress(3 * ON_DISK_BYTES_MAX)
        super().stop()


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
    root = directory_on_disk("trilogue-trim-")
    try:
        with system_with_small_files(root) as system, Trimming(system, seed()) as trimming:
            run_campaign(trimming, shuffled(FAULTS, len(FAULTS), trimming.dice), system.faults())
    finally:
        shutil.rmtree(root, ignore_errors=True)
