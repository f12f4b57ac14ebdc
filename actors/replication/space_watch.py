"""Collects the stores' reports of their space for one writer (``protocol.replication.disk_space``).

1. Each store is asked when it connects, before it is fenced. From then on it reports every change automatically.
2. While a replica is full, all stores are asked regularly. No replica is replaced before the first such round has ended,
   because a spare store on the same disk may not have noticed yet that it is full too.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.replication.disk_space import WINDOW_BYTES_MAX, SpaceReport, stores_without_room
from trilogue.actors.protocol.replication.log_writer import LogWriter
from trilogue.actors.protocol.replication.writer_events import FullDisksEvent
from trilogue.actors.replication.store_links import StoreLinks
from trilogue.actors.runtime.process import spawn

REPORT_WAIT_MS: Final = 1_000
ASK_AGAIN_S: Final = 2.0
ADVICE: Final = "delete or trim sessions, set a retention limit, or add space; sending then continues"


class BacklogReport(NamedTuple):
    """A response to BACKLOG (``store.backlog``)."""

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
        """Take note of the log's current replicas, in the next event loop iteration."""
        self._log = log
        asyncio.get_running_loop().call_soon(self.review)

    def connected(self, store: str) -> None:
        """Subscribe to the reports of a store that has just connected."""
        spawn(self._ask(store, self._links.by_key[store]), "a store's report of its space")

    def lost(self, store: str) -> None:
        """Forget a disconnected store's report."""
        self._reports.pop(store, None)
        self._disks.pop(store, None)

    def reported(self, store: str, report: SpaceReport) -> None:
        """Handle SPACE_LEFT."""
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
