"""Deletes messages that are older than `--keep-for` or exceed `--keep-bytes`. Rules:

1. The writer queries a store for the last frame outside the limits and logs it as a low watermark (`Expiry`). Like a manual
   trim, the watermark takes effect when committed and never decreases. Stores reclaim the space later (``store.compactor``).
2. Age is measured in log time (``protocol.timing.log_clock``), so a wrong clock cannot expire a recent message.
3. Internal sessions keep their live data, and the results of calls are kept for `key_honoured_ms` at least (`expiry_rules`).
4. A store of an earlier release reads only `LowWatermark`, which applies to every session. While there is such a store, that
   record is logged if the partition has no internal session. Otherwise retention waits for the upgrade, and reports it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Final

from trilogue.actors.config import SessionConfig
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.handler_sessions import COMMITS, RESULTS
from trilogue.actors.protocol.format.records import EXPIRY, FLOOR, Expiry, ExpiryRule, LowWatermark
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.ids import HIDDEN, RESERVED
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.session.log_time import LogTime
from trilogue.actors.session.reads import Note

logger = logging.getLogger(__name__)

KEEP_ALL_BYTES: Final = 1 << 62
ALL_RESULTS: Final = f"{RESULTS}*"
OTHERS: Final = "*"


def expiry_rules(upto: int, results_upto: int) -> tuple[ExpiryRule, ...]:
    """Return the rules that remove ordinary messages up to frame `upto`, and results up to frame `results_upto`.

    The newest commit or checkpoint supersedes all earlier ones. The other internal sessions are trimmed by their writers.
    """
    return (
        ExpiryRule(f"{COMMITS}*", upto, kept=1),
        ExpiryRule(f"{RESERVED}checkpoints/*", upto, kept=1),
        ExpiryRule(ALL_RESULTS, results_upto),
        *(ExpiryRule(f"{prefix}*", 0) for prefix in HIDDEN),
        ExpiryRule(OTHERS, upto),
    )


class Retention:
    """Enforces retention for the partition that this process owns."""

    def __init__(self, config: SessionConfig, log: ReplicatedLog, note: Note, time: LogTime) -> None:
        self.change(config)
        self._interval_s = config.limits.retention_look_ms / 1000
        self._results_us = config.limits.key_honoured_ms * 1000
        self._log, self._note, self._time = log, note, time
        self.floor = self._results_floor = 0
        self.waits_for: list[str] = []  # The stores that must be upgraded before retention continues (rule 4).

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
            with contextlib.suppress(Unavailable):
                await self._enforce()

    async def _enforce(self) -> None:
        if self.keeps_all:
            self.waits_for = []
            return
        limits = self._time.ago(self._keep_us) if self._keep_us else 0, self._keep_bytes or KEEP_ALL_BYTES
        if too_old := self._log.stores_too_old_for(EXPIRY):
            await self._enforce_for_all_sessions(limits, too_old)
            return
        self.waits_for = []
        upto = max(self.floor, await self._last_expired(self._log.committed, *limits, OTHERS))
        results_upto = upto and await self._last_expired(upto, self._time.ago(self._results_us), KEEP_ALL_BYTES, ALL_RESULTS)
        if (upto > self.floor or results_upto > self._results_floor) and self._log.allow_record(EXPIRY):
            await self._note(Expiry(EXPIRY, expiry_rules(upto, results_upto), self._time.now_us()))
            self.floor, self._results_floor = upto, max(results_upto, self._results_floor)

    async def _enforce_for_all_sessions(self, limits: tuple[int, int], too_old: list[str]) -> None:
        """Apply rule 4. An internal session that is created after the check lies above the frame `committed`."""
        committed = self._log.committed
        if await self._has_internal_sessions(committed):
            if too_old != self.waits_for:
                logger.warning("retention waits until these stores are upgraded, or it would delete states: %s", too_old)
            self.waits_for = too_old
        elif (upto := await self._last_expired(committed, *limits)) > self.floor:
            await self._note(LowWatermark(FLOOR, upto, self._time.now_us()))
            self.floor = upto

    async def _last_expired(self, upto: int, before_us: int, size_bytes: int, *pattern: str) -> int:
        found: int = await self._log.ask(MessageType.OLD, self._log.partition, upto, before_us, size_bytes, *pattern)
        return found

    async def _has_internal_sessions(self, upto: int) -> bool:
        for prefix in HIDDEN:
            above = prefix
            while above.startswith(prefix):
                sessions, above = await self._log.ask(MessageType.SESSIONS, self._log.partition, upto, above)
                if any(name.startswith(prefix) for name, *_ in sessions):
                    return True
        return False
