"""What a store tells the writers about its disk: how much space is left, and how fast it is.

The store keeps a reserve (``protocol.replication.disk_space``), and takes samples (``protocol.replication.slow_disks``).

A sample is taken only when a writer asks, and comes from counters that the store keeps anyway. A store without writes can be
asked to *probe* its disk, which means syncing a temporary file.
"""

import asyncio
import contextlib
import logging
import math
import socket
from statistics import fmean
from time import monotonic, sleep
from typing import Final, NamedTuple

from trilogue import wire
from trilogue.actors.config import StoreConfig
from trilogue.actors.host_checks import time_syncs_s
from trilogue.actors.journal.journal import Journal
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.replication.disk_space import SpaceReport, is_full, lacks_inodes, window_bytes
from trilogue.actors.protocol.replication.slow_disks import MARGIN_US, SAMPLE_S, DiskHistory
from trilogue.actors.runtime.counters import Counts
from trilogue.actors.runtime.process import spawn
from trilogue.actors.store.compactor import Compactor
from trilogue.actors.store.contents import StoreContents

logger = logging.getLogger(__name__)

PROBE_SYNCS: Final = 2
NAPS: Final = 10
NAP_S: Final = 0.005
SAMPLE_WAIT_S_MAX: Final = 2.0
HISTORY_S_MAX: Final = 300.0
"""The history is dropped after this long without a sample. That gives a store that cannot probe another chance."""


class SpaceKeeper:
    """Serves the request SPACE, and hurries the compactor while the store is full."""

    def __init__(self, config: StoreConfig, journal: Journal, held: StoreContents, compactor: Compactor) -> None:
        self.is_full = False
        self.lacks_inodes = False
        self.total_bytes: int | None = None  # None if space is unlimited.
        self.checked_segment = 0  # The journal's last segment at the last check. A write to a later one needs a check.
        self._config = config
        self._journal = journal
        self._held = held
        self._compactor = compactor
        self._report = SpaceReport()
        self._disk: str | None = None  # The first store on this disk gives it its name.
        self._writers: set[Connection] = set()

    def serve(self, connection: Connection, request: int) -> None:
        """Send a fresh report, and from now on each change."""
        self.check()
        self._writers.add(connection)
        connection.send(wire.SpaceLeft(self._report))
        connection.reply(request, self._disk)

    def check(self) -> None:
        """Maintain the reserve, and report any change. Call this regularly."""
        self.checked_segment = self._journal.closed_segments().stop
        self._writers = {writer for writer in self._writers if not writer.closed}
        before = self._report
        report = self._report = self._measure()
        if bool(report.full_disk) != self.is_full:
            self.is_full = not self.is_full
            self._compactor.is_urgent = self.is_full
            if self.is_full:
                logger.error("takes no new messages: %s", report.full_disk)
            else:
                logger.info("has room for new messages again")
        if (report.full_disk, report.window_bytes) != (before.full_disk, before.window_bytes):
            for writer in self._writers:
                writer.send(wire.SpaceLeft(report))

    def make_room(self) -> None:
        if self._journal.reserve is not None:
            self._journal.reserve.make_room()

    def _measure(self) -> SpaceReport:
        journal = self._journal
        if journal.reserve is None:
            return SpaceReport()
        used_bytes = journal.used_bytes
        logs = len(self._held.partitions())
        usage = journal.reserve.maintain(journal.segment_bytes, used_bytes, logs)
        self.total_bytes = None if usage is None else usage.total_bytes
        if usage is None:
            return SpaceReport(used_bytes=used_bytes)
        self._disk = min(usage.stores, default=None)
        self.lacks_inodes = lacks_inodes(usage.free_inodes, was_full=self.lacks_inodes)
        full_disk = self._describe() if self.lacks_inodes or is_full(usage, was_full=self.is_full) else ""
        return SpaceReport(full_disk, window_bytes(usage, logs), used_bytes, max(0, usage.free_bytes))

    def _describe(self) -> str:
        config = self._config
        if config.url:
            return f"the Redis server of {config.name} is full ({self._journal.status().get('url')})"
        cause = "no inodes are left for " if self.lacks_inodes else ""
        return f"the disk of {config.name} is full ({cause}{config.directory} on {socket.gethostname()})"


class _Totals(NamedTuple):
    writes: int
    seconds: float
    size: int


class DiskMeter:
    """Serves the request DISK. The store sets `in_backfill` whenever it sends or receives frames for a backfill."""

    def __init__(self, journal: Journal, counts: Counts, *, can_probe: bool) -> None:
        self.in_backfill = False
        self._journal = journal
        self._counts = counts
        self._can_probe = can_probe
        self._history = DiskHistory()
        self._before = self._totals()
        self._sampled_s = -math.inf
        self._sampling: asyncio.Task[None] | None = None

    async def report(self, probe: bool) -> list[int] | None:
        """Take a sample if one is due. Return the `DiskReport` as an array, or None if there are no recent samples."""
        now_s = asyncio.get_running_loop().time()
        if self._sampling is None and now_s - self._sampled_s >= SAMPLE_S:
            if now_s - self._sampled_s > HISTORY_S_MAX:
                self._history = DiskHistory()
            if (probe and self._can_probe) or self._totals().writes > self._before.writes:
                self._sampled_s = now_s
                self._sampling = spawn(self._sample(), "a sample of the disk's speed")
        if self._sampling is not None:
            await asyncio.wait([self._sampling], timeout=SAMPLE_WAIT_S_MAX)
        report = self._history.report
        return None if report is None else [*report]

    def _totals(self) -> _Totals:
        return _Totals(sum(self._counts.waits), self._counts.waited_s, self._journal.bytes_written)

    async def _sample(self) -> None:
        before = self._before
        now = self._before = self._totals()
        in_backfill = self.in_backfill
        self.in_backfill = False
        with contextlib.suppress(OSError):  # A probe fails on a full or broken disk, which the journal reports.
            if writes := now.writes - before.writes:
                write_s = (now.seconds - before.seconds) / writes
            else:
                write_s = fmean(await asyncio.to_thread(time_syncs_s, str(self._journal.directory), PROBE_SYNCS))
            write_us = int(write_s * 1e6)
            wakeup_us = await asyncio.to_thread(_wakeup_us) if write_us > MARGIN_US else 0
            size = (now.size - before.size) // max(1, writes)
            self._history.add(write_us, write_bytes=size, wakeup_us=wakeup_us, in_backfill=in_backfill)
        self._sampling = None


def _wakeup_us() -> int:
    """Return the longest delay in waking from a few short sleeps.

    A sleep suffers like a write from busy processors, a used-up processor quota and other threads, but not from the disk.
    """
    longest_s = NAP_S
    for _ in range(NAPS):
        began_s = monotonic()
        sleep(NAP_S)
        longest_s = max(longest_s, monotonic() - began_s)
    return int((longest_s - NAP_S) * 1e6)
