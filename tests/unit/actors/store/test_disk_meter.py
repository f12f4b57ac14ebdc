"""How a store samples the speed of its disk."""

import asyncio
from types import SimpleNamespace

import pytest

from trilogue.actors.runtime.counters import Counts
from trilogue.actors.store import disk_reports
from trilogue.actors.store.disk_reports import DiskMeter


@pytest.fixture
def journal(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_reports, "_wakeup_us", lambda: 1_000)
    return SimpleNamespace(directory=tmp_path, bytes_written=0)


def test_writers_share_one_sample_a_second_and_old_samples_expire(journal):
    async def scenario():
        counts = Counts()
        meter = DiskMeter(journal, counts, can_probe=False)
        counts.waited(0.25, times=4)
        assert await meter.report(False) == [250_000, 250_000, 246_000, 0]
        counts.waited(0.5)
        meter.in_backfill = True
        assert await meter.report(False) == [250_000, 250_000, 246_000, 0]
        await asyncio.sleep(1.1)
        assert await meter.report(False) == [500_000, 500_000, 0, 0]
        await asyncio.sleep(301)
        assert await meter.report(True) is None

    asyncio.run(scenario())


def test_idle_store_probes_only_on_request_and_survives_a_failed_probe(journal):
    async def scenario():
        meter = DiskMeter(journal, Counts(), can_probe=True)
        assert await meter.report(False) is None
        journal.directory /= "missing"
        assert await meter.report(True) is None
        journal.directory.mkdir()
        await asyncio.sleep(1.1)
        assert await meter.report(True) is not None

    asyncio.run(scenario())
    assert not [*journal.directory.iterdir()]
