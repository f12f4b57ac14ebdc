"""Collects the stores' disk reports for one writer, and tells it which stores to avoid (``protocol.replication.slow_disks``).

1. Every store is asked once when it connects, so a new writer learns which stores its predecessor avoided.
2. After that, only the replicas are asked, and only while frames are written. An idle, healthy system sends nothing.
3. While a store is slow, suspect or stalled, it and the replicas are asked to probe their disks if they have no writes.
4. Before a replica is reported as slow, all stores are asked, so that an equally slow store does not replace it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection
from typing import Final

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.replication.log_writer import LogWriter
from trilogue.actors.protocol.replication.slow_disks import SAMPLE_S, DiskReport, SlowDisks
from trilogue.actors.protocol.replication.writer_events import SlowDisksEvent
from trilogue.actors.replication.store_links import StoreLinks

logger = logging.getLogger(__name__)

REPORT_WAIT_MS: Final = 3_000


class DiskWatch:
    """Watches the disks for `log`. It calls `notify` whenever the set of stores to avoid changes."""

    def __init__(self, log: LogWriter, links: StoreLinks, notify: Callable[[SlowDisksEvent], None]) -> None:
        self._log = log
        self._links = links
        self._notify = notify
        self._disks = SlowDisks()
        self._met: set[str] = set()
        self._committed = log.committed
        self._avoided: frozenset[str] = frozenset()

    async def run(self) -> None:
        """Watch for as long as the process lives."""
        while True:
            await self.look()
            await asyncio.sleep(SAMPLE_S)

    async def look(self) -> None:
        """Collect one round of reports."""
        log = self._log
        disks = self._disks
        keys = {store.name: store.key for store in self._links.members}
        replicas = {replica.name for replica in log.members}
        problems = log.problems
        doubted = {name for name, key in keys.items() if name in disks.suspects or name in disks.slow or key in problems}
        new = keys.keys() - self._met
        if len(replicas) < 2 or not (doubted or new or log.committed != self._committed):
            return
        self._met = set(keys)
        self._committed = log.committed
        slow_before = set(disks.slow)
        await self._judge(replicas | doubted | new, replicas, probe=bool(doubted))
        if not replicas.isdisjoint(disks.slow):
            await self._judge(keys, replicas, probe=True)
        for name in disks.slow.keys() - slow_before:
            logger.warning("the disk of %s is persistently slower than those of the other replicas", name)
        for name in slow_before - disks.slow.keys():
            logger.info("the disk of %s no longer counts as slow", name)
        # The replicas may have changed while the reports were awaited.
        avoided = frozenset(keys[name] for name in disks.avoided([one.name for one in log.members]) if name in keys)
        if avoided != self._avoided:
            self._avoided = avoided
            self._notify(SlowDisksEvent(avoided))

    async def _judge(self, stores: Collection[str], replicas: Collection[str], *, probe: bool) -> None:
        reports: dict[str, DiskReport | None] = {}

        async def ask(store: str) -> None:
            connection = self._links.by_name(store)
            if connection is not None:
                with contextlib.suppress(Unavailable, Refused):
                    report = await connection.request(wire.Disk(probe), timeout_ms=REPORT_WAIT_MS)
                    reports[store] = None if report is None else DiskReport(*report)

        await asyncio.gather(*map(ask, stores))
        self._disks.judge(int(asyncio.get_running_loop().time() * 1000), reports, replicas)
