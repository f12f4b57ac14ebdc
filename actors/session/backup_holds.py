"""Holds back a partition's new frames while a backup reads the ends of all logs (``protocol.replication.cuts``).

A hold ends on the request of the backup, when its connection closes, or when its lease expires. Meanwhile, submissions wait in
the sequencer, frames in flight are still committed, and reads are served.
"""

import asyncio
from functools import partial
from typing import Any

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.server import respond_later
from trilogue.actors.protocol.replication.cuts import HOLD_MS_MAX, HoldEnd
from trilogue.actors.runtime.process import guarded
from trilogue.actors.session.open_partition import OpenPartition


class BackupHolds:
    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._leases: dict[Connection, asyncio.TimerHandle] = {}

    def hold(self, connection: Connection, request: wire.Hold) -> None:
        partition = self._partition
        partition.check_number(request.partition)
        if connection not in self._leases:
            expire = guarded(partial(self.release, connection))
            self._leases[connection] = asyncio.get_running_loop().call_later(min(request.lease_ms, HOLD_MS_MAX) / 1000, expire)
            partition.cutter.hold(connection)
        connection.reply(request.id, partition.log.last_index)

    def end_hold(self, connection: Connection, request: wire.EndHold) -> None:
        """Serve END_HOLD. Frames flow again while the writer is being confirmed."""
        log = self._partition.log
        committed, last_with_records = log.committed, self._partition.last_frame_with_records
        self.release(connection)

        async def report() -> list[Any]:
            is_confirmed = await log.has_no_successor()
            return [list(HoldEnd(committed, last_with_records, is_confirmed)), log.holders]

        respond_later(connection, request.id, report)

    def release(self, connection: Connection) -> None:
        if (lease := self._leases.pop(connection, None)) is not None:
            lease.cancel()
            self._partition.cutter.release(connection)
