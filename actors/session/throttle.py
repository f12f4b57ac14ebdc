"""Slows a partition's heavy senders while a replica's background work is behind (``store.pacing``).

- The replicas are asked only when the log has grown (`FrameCutter.has_grown`), so a lightly used system sends nothing.
- A connection that exceeds the limit (``protocol.replication.sender_limit``) is not read for a moment. Frames are not delayed,
  so no store looks slow, and the records that free space still pass.
- A worker is not slowed, because it also serves light users, and its load follows that of other clients.
- While the log grows and the cache of sessions overflows, no replica defers its indexing. Each of that many sessions needs its
  own rows on disk, so deferring would accept a load that the stores cannot sustain, and halve the rate later.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Final
from weakref import WeakSet

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.framing import pack_item
from trilogue.actors.protocol.replication.sender_limit import WAIT_S_MAX, SenderLimit
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.session.router import MessageRouter

logger = logging.getLogger(__name__)

ALL_WARM_S: Final = 3.0
_WRITES: Final = frozenset({wire.Submit, wire.Write, wire.Relay, wire.Place, wire.Copy})


class Throttle:
    """Watches the backlog of one partition's replicas. It calls `on_sweep_due` when they need new folds."""

    def __init__(self, partition: OpenPartition, router: MessageRouter, on_sweep_due: Callable[[], None]) -> None:
        self._log = partition.log
        self._cutter = partition.cutter
        self._sequencer = partition.sequencer
        self._eviction_passes = 0
        self._router = router
        self._on_sweep_due = on_sweep_due
        self._loop = asyncio.get_running_loop()
        self._workers: WeakSet[Connection] = WeakSet()
        self._paused: dict[Connection, asyncio.TimerHandle] = {}

    async def run(self) -> None:
        while True:
            await self._cutter.has_grown.wait()
            self._cutter.has_grown.clear()
            if await self._review():
                await self._slow_senders()
            await asyncio.sleep(WAIT_S_MAX)

    async def _review(self) -> bool:
        if self._eviction_passes != self._sequencer.eviction_passes:
            self._eviction_passes = self._sequencer.eviction_passes
            self._log.warm_all_stores(ALL_WARM_S)
        report = await self._log.space.backlog(self._log.partition)
        if report.is_sweep_due:
            self._on_sweep_due()
        return report.is_behind

    async def _slow_senders(self) -> None:
        logger.info("slows its heaviest senders until the stores have caught up with indexing and freeing space")
        limit = SenderLimit(self._loop.time())
        self._router.observer = partial(self._received, limit)
        is_needed = True
        while is_needed:
            await asyncio.sleep(WAIT_S_MAX)
            is_behind = await self._review()
            is_needed = limit.review(self._loop.time(), is_behind=is_behind)
        self._router.observer = None

    def _received(self, limit: SenderLimit, connection: Connection, message: wire.Message) -> None:
        if isinstance(message, wire.Feed):
            self._workers.add(connection)
        if type(message) not in _WRITES or connection in self._workers:
            return
        if wait_s := limit.sent(connection, len(pack_item(message)), self._loop.time()):
            if (earlier := self._paused.get(connection)) is not None:
                earlier.cancel()
            connection.pause_reading()
            self._paused[connection] = self._loop.call_later(wait_s, self._resume, connection)

    def _resume(self, connection: Connection) -> None:
        del self._paused[connection]
        if not self._cutter.is_paused or self._log.is_ending:  # Otherwise the cutter resumes all connections.
            connection.resume_reading()
