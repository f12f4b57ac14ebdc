"""Deletes messages that are older than `--keep-for` or exceed `--keep-bytes`. Rules:

1. The writer queries a store for the last frame outside the limits and logs it as a low watermark (`LowWatermark`). Like a
   manual trim, the watermark takes effect when committed and never decreases. Stores reclaim the space later
   (``store.compactor``).
2. Age is measured in log time (``protocol.timing.log_clock``), so a wrong clock cannot expire a recent message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from trilogue.actors.config import SessionConfig
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.records import FLOOR, LowWatermark
from trilogue.actors.session.log_time import LogTime
from trilogue.actors.session.reads import Note

KEEP_ALL_BYTES = 1 << 62


class Retention:
    """Enforces retention for the partition that this process owns."""

    def __init__(self, config: SessionConfig, old: Callable[[int, int], Awaitable[int]], note: Note, time: LogTime) -> None:
        """`old(before_us, bytes)` queries a store for the last frame that is outside the age or size limit."""
        self.change(config)
        self._interval_s = config.limits.retention_look_ms / 1000
        self._old, self._note = old, note
        self._time = time
        self.floor = 0

    def change(self, config: SessionConfig) -> None:
        """Apply new retention limits."""
        self._keep_us, self._keep_bytes = config.keep_s * 1_000_000, config.keep_bytes

    @property
    def keeps_all(self) -> bool:
        """Whether retention is disabled."""
        return not self._keep_us and not self._keep_bytes

    async def run(self) -> None:
        """Enforce retention periodically. Never returns."""
        while True:
            await asyncio.sleep(self._interval_s)
            if not self.keeps_all:
                await self.enforce()

    async def enforce(self) -> None:
        """Delete messages outside the age or size limit. Does nothing if no store responds."""
        before_us = self._time.ago(self._keep_us) if self._keep_us else 0
        try:
            upto = await self._old(before_us, self._keep_bytes or KEEP_ALL_BYTES)
        except Unavailable:
            return
        if upto > self.floor:
            await self._note(LowWatermark(FLOOR, upto, self._time.now_us()))
            self.floor = upto
