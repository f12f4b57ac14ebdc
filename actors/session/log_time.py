"""The clock of a SessionActor: log time, which follows the stores' clocks (``protocol.timing.log_clock``)."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.records import ClockJumps
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.log_clock import ClockReading, LogClock, Times
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.runtime.clocks import boot_us


class LogTime:
    """The log-time clock. Call `begin` once the end of the log is known, then `run`."""

    def __init__(self, log: ReplicatedLog, limits: Limits, notify: Callable[[ClockJumps], None]) -> None:
        """`notify` receives a `ClockJumps` record, and must append it to the log ahead of any later submission."""
        self._log, self._limits, self._notify = log, limits, notify
        self._clock = LogClock(0, (), ClockReading(0), boot_us(), limits)

    def now_us(self) -> int:
        """Return the current log time in µs."""
        return self._clock.now_us(boot_us())

    def ago(self, age_us: int) -> int:
        """Return the log time `age_us` before now."""
        return self._clock.ago(age_us, boot_us())

    @property
    def ahead_s(self) -> float:
        """Seconds by which log time is ahead of the stores' clocks."""
        return round(self._clock.ahead_us(boot_us()) / 1_000_000, 1)

    async def begin(self, last_us: int, jumps: Times) -> int:
        """Resume from the end of the log, given the time of its last record and its recorded clock jumps.

        Returns the stores' time. The caller passes that time to `synchronize` as soon as clock jumps can be logged.
        """
        reading = await retry_until(math.inf, self._log.read_clocks)
        self._clock = LogClock(last_us, jumps, reading, boot_us(), self._limits)
        return reading.clock_us

    def synchronize(self, clock_us: int) -> None:
        """Adjust to the stores' time `clock_us`, and log a clock jump if there was one."""
        if (jumps := self._clock.look(clock_us, boot_us())) is not None:
            self._notify(jumps)

    async def run(self) -> None:
        """Poll the stores' clocks. Never returns."""
        while True:
            await asyncio.sleep(self._limits.clock_look_ms / 1000)
            with contextlib.suppress(Unavailable):
                self.synchronize((await self._log.read_clocks()).clock_us)
