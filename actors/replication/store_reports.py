"""Collects the stores' reports of their space and of their disks' speed, for one writer.

Reports of space (``protocol.replication.disk_space``):

- Each store is asked when it connects, before it is fenced. From then on it reports every change automatically.
- While a replica is full, all stores are asked regularly. No replica is replaced before the first such round has ended, because
  a spare store on the same disk may not have noticed yet that it is full too.

Reports of speed, which tell the writer which stores to avoid (``protocol.replication.slow_disks``):

- Every store is asked once when it connects, so a new writer learns which stores its predecessor avoided.
- After that, only the replicas are asked, and only while frames are written. An idle, healthy system sends nothing.
- While a store is slow, suspect or stalled, it and the replicas are asked to probe their disks if they have no writes.
- Before a replica is reported as slow, all stores are asked, so that an equally slow store does not replace it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.replication.disk_space import WINDOW_BYTES_MAX, SpaceReport, stores_without_room
from trilogue.actors.protocol.replication.log_writer import LogWriter
from trilogue.actors.protocol.replication.slow_disks import SAMPLE_S, DiskReport, SlowDisks
from trilogue.actors.protocol.replication.writer_events import FullDisksEvent, SlowDisksEvent
from trilogue.actors.replication.store_links import StoreLinks
from trilogue.actors.runtime.process import spawn

logger = logging.getLogger(__name__)

REPORT_WAIT_MS: Final = 1_000
ASK_AGAIN_S: Final = 2.0
ADVICE: Final = "delete or trim sessions, set a retention limit, or add space; sending then continues"
DISK_REPORT_WAIT_MS: Final = 3_000


class BacklogReport(NamedTuple):
    is_behind: bool = False
    is_sweep_due: bool = False


class SpaceWatch:
    """Watches the stores' space. `on_change` is called when `refusal` changes, or `may_replace` while there is a refusal."""

    def __init__(self, links: StoreLinks, notify: Callable[[FullDisksEvent], None], on_change: Callable[[], None]) -> None:
        self.refusal = ""  # Why new messages are refused, or "" if all replicas have room.
        self.may_replace = False  # True while a full replica may be about to be replaced.
        self.window_bytes = WINDOW_BYTES_MAX  # The smallest window of the replicas.
        self._links = links
        self._notify = notify
        self._on_change = on_change
        self._log: LogWriter | None = None
        self._reports: dict[str, SpaceReport] = {}  # by store key
        self._disks: dict[str, str] = {}  # by store key
        self._without_room: frozenset[str] = frozenset()
        self._asking: asyncio.Task[None] | None = None
        self._has_asked_all = False

    def follow(self, log: LogWriter) -> None:
        self._log = log
        asyncio.get_running_loop().call_soon(self.review)

    def connected(self, store: str) -> None:
        spawn(self._ask(store, self._links.by_key[store]), "a store's report of its space")

    def lost(self, store: str) -> None:
        self._reports.pop(store, None)
        self._disks.pop(store, None)

    def reported(self, store: str, report: SpaceReport) -> None:
        self._reports[store] = report
        self.review()

    def review(self) -> None:
        """Draw the conclusions from the reports. Call this regularly."""
        if (log := self._log) is None:
            return
        replicas = [member.key for member in log.members]
        reports = [self._reports[store] for store in replicas if store in self._reports]
        self.window_bytes = min((report.window_bytes for report in reports), default=WINDOW_BYTES_MAX)
        full_disks = [report.full_disk for report in reports if report.full_disk]
        if not full_disks:
            self._has_asked_all = False
        elif self._asking is None:
            self._asking = spawn(self._ask_while_full(), "the stores' reports of their space")
        is_known = self._has_asked_all or not full_disks
        if is_known and (without_room := stores_without_room(self._reports, replicas, self._disks)) != self._without_room:
            self._without_room = without_room
            self._notify(FullDisksEvent(without_room))
        refusal = f"{full_disks[0]}: {ADVICE}" if full_disks else ""
        may_replace = bool(full_disks) and (log.changing or not is_known)
        if (refusal, may_replace) != (self.refusal, self.may_replace):
            self.refusal = refusal
            self.may_replace = may_replace
            self._on_change()

    async def backlog(self, partition: int) -> BacklogReport:
        """Ask the replicas about their background work. One that does not respond counts as keeping up."""

        async def ask(store: str) -> BacklogReport:
            if (connection := self._links.by_key.get(store)) is not None:
                with contextlib.suppress(Unavailable, Refused):
                    return BacklogReport(*await connection.request(wire.Backlog(partition), timeout_ms=REPORT_WAIT_MS))
            return BacklogReport()

        reports = await asyncio.gather(*map(ask, self._log.whole if self._log is not None else ()))
        # Only the first replica sees whole sweeps.
        return BacklogReport(any(one.is_behind for one in reports), bool(reports) and reports[0].is_sweep_due)

    async def _ask_while_full(self) -> None:
        while self.refusal:
            await asyncio.gather(*(self._ask(store, connection) for store, connection in self._links.by_key.items()))
            self._has_asked_all = True
            self.review()
            await asyncio.sleep(ASK_AGAIN_S)
        self._asking = None

    async def _ask(self, store: str, connection: Connection) -> None:
        with contextlib.suppress(Unavailable, Refused):
            disk = await connection.request(wire.Space(), timeout_ms=REPORT_WAIT_MS)
            if isinstance(disk, str) and store in self._reports:
                self._disks[store] = disk


class DiskWatch:
    def __init__(self, log: LogWriter, links: StoreLinks, notify: Callable[[SlowDisksEvent], None]) -> None:
        self._log = log
        self._links = links
        self._notify = notify
        self._disks = SlowDisks()
        self._met: set[str] = set()
        self._committed = log.committed
        self._avoided: frozenset[str] = frozenset()

    async def run(self) -> None:
        while True:
            await self.look()
            await asyncio.sleep(SAMPLE_S)

    async def look(self) -> None:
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
                    report = await connection.request(wire.Disk(probe), timeout_ms=DISK_REPORT_WAIT_MS)
                    reports[store] = None if report is None else DiskReport(*report)

        await asyncio.gather(*map(ask, stores))
        self._disks.judge(int(asyncio.get_running_loop().time() * 1000), reports, replicas)
