"""Maintains a store's reserve, and tells the writers how much space is left (``protocol.replication.disk_space``)."""

import logging
import socket

from trilogue import wire
from trilogue.actors.config import StoreConfig
from trilogue.actors.journal.journal import Journal
from trilogue.actors.net.connection import Connection
from trilogue.actors.protocol.replication.disk_space import SpaceReport, is_full, lacks_inodes, window_bytes
from trilogue.actors.store.compactor import Compactor
from trilogue.actors.store.contents import StoreContents

logger = logging.getLogger(__name__)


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
        """Ensure that the register can be written."""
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
