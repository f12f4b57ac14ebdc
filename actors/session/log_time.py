"""The clock of a SessionActor: log time, which follows the stores' clocks (``protocol.timing.log_clock``)."""

import asyncio
import contextlib
from collections.abc import Callable

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.records import ClockJumps
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.log_clock import ClockReading, LogClock, Times
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.runtime.clocks import boot_us


class LogTime:
    """The log-time clock. It resumes from the time of the log's last record, its clock jumps, and the stores' `reading`.

    `notify` receives a `ClockJumps` record, and must append it to the log ahead of any later submission. Once it can, call
    `synchronize` with the time of `reading`, and then `run`.
    """

    def __init__(
        self,
        log: ReplicatedLog,
        limits: Limits,
        last_us: int,
        jumps: Times,
        reading: ClockReading,
        notify: Callable[[ClockJumps], None],
    ) -> None:
        self._log = log
        self._limits = limits
        self._notify = notify
        self._clock = LogClock(last_us, jumps, reading, boot_us(), limits)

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
