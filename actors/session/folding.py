"""Logs folds, so that the stores can remove what remains of deleted messages (``protocol.format.folds``). Rules:

1. In a *sweep*, a store examines all sessions that may have deleted messages, and the writer logs the folds that it returns.
2. The writer asks again only when those are committed. So each fold continues the session's previous one.
3. Sweeps take at most 1 / `REST_FACTOR` of the time, apart from the pages that have yielded folds. A log that grows fast is
   swept without that rest (`hasten`).
4. Nothing is folded while the disks are full, because folds would use the reserve.
5. An unchanged log is swept at intervals that double, up to `IDLE_ROUNDS_MAX` rounds. A store finds a deletion only after it
   has flushed its index and closed a segment, and keys expire.
"""

import asyncio
import contextlib
from typing import Final

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.records import Fold
from trilogue.actors.session.open_partition import OpenPartition

REST_FACTOR: Final = 20
IDLE_ROUNDS_MAX: Final = 360


class Folding:
    """Folds the deleted messages of the partition that this process owns."""

    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._log = partition.log
        self._clock = asyncio.get_running_loop().time
        self._start: str | None = None  # The name at which an interrupted sweep continues.
        self._rests_until_s = 0.0

    def hasten(self) -> None:
        """Sweep in the next round, because the log has grown by much since the last sweep (``store.backlog``)."""
        self._rests_until_s = 0.0

    async def run(self) -> None:
        """Sweep periodically. Never returns."""
        swept_upto = idle_rounds = 0
        due_rounds = IDLE_ROUNDS_MAX
        while True:
            await asyncio.sleep(self._partition.limits.retention_look_ms / 1000)
            if self._clock() < self._rests_until_s:
                continue
            idle_rounds += 1
            committed = self._log.committed
            if committed > swept_upto or idle_rounds >= due_rounds:
                is_whole = self._start is None
                with contextlib.suppress(Unavailable, Refused):
                    rest_s = REST_FACTOR * await self._sweep()
                    self._rests_until_s = self._clock() + rest_s
                    due_rounds = 1 if committed > swept_upto else min(2 * due_rounds, IDLE_ROUNDS_MAX)
                    swept_upto = committed if is_whole else swept_upto
                    idle_rounds = 0

    async def _sweep(self) -> float:
        """Log all folds that are due. Return the seconds that were spent on pages without any."""
        log = self._log
        time = self._partition.time
        futile_s = 0.0
        while True:
            began_s = self._clock()
            keys_from_us = time.ago(self._partition.limits.key_kept_us)
            folds, start = await log.ask(wire.Folds(self._start or "", keys_from_us))
            took_s = self._clock() - began_s
            if not folds:
                futile_s += took_s
            elif not log.space.refusal and not log.why_waiting():
                records = (Fold._make(item)._replace(stored_at_us=time.now_us()) for item in folds)
                await asyncio.gather(*map(self._partition.append, records))
            else:
                raise Unavailable("the partition cannot log folds now")
            self._start = start
            if start is None:
                return futile_s
            await asyncio.sleep(took_s)  # This leaves the store's reader thread to others.
