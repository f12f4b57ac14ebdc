"""Log time: the clock of a partition's log. It determines each message's `stored_at_us` and age.

Log time does not follow any single wall clock, because a clock that is briefly a year ahead would age everything by a year. All
times are in µs. `boot_us` is CLOCK_BOOTTIME, which never jumps and keeps running during suspend.

- A store accepts a jump of its wall clock only after the jump has persisted for `clock_stands_ms` (`SteadyClock`).
- A partition's writer follows the median of its stores' steady clocks. Between two readings of those clocks, the writer
  measures time with its own `boot_us`.
- Log time never goes backwards. While it is ahead of the stores' clocks, it runs slower by one part in `AHEAD_SLOWER`, until
  they catch up. Log time does not simply stop, because then nothing would expire.
- When log time jumps forward (a *clock jump*), the skipped interval does not count toward any message's age. A period without a
  writer does count, except for any jump of the stores' clocks in that period.
- If a log's last record is dated later than the stores' clocks, it was written while a clock was wrong. It is unknown when the
  error began, so the whole difference is treated as a clock jump.
- Clock jumps are recorded in the log (`ClockJumps`), so writers, stores and `verify` compute the same ages without a clock.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from trilogue.actors.protocol.format.records import JUMPS, ClockJumps
from trilogue.actors.protocol.limits import Limits

AHEAD_SLOWER: Final = 20
"""While log time is ahead of the stores' clocks, it runs 1/20 slower.

A lead of one hour is therefore gone in 20 hours. Meanwhile, an idempotency key is valid for up to 25 h 16 min, and never for
less than the usual 24 h.
"""

type Times = Sequence[Sequence[int]]
"""Clock jumps as [from_us, to_us] pairs, earliest first."""


def ago(jumps: Times, now_us: int, age_us: int) -> int:
    """Return the log time `age_us` before `now_us`, not counting the clock jumps in between."""
    at = now_us - age_us
    for from_us, to_us in reversed(jumps):
        if at >= to_us:
            break
        at -= to_us - from_us
    return at


def expiry_cutoff_us(jumps: Times, last_us: int, wall_us: int, age_us: int) -> int:
    """Return the cutoff in log time: data stored before it is older than `age_us`. `last_us` is the time of the last record.

    Ages are measured back from `last_us`. If the log has no clock jumps and `wall_us` is earlier, they are measured back from
    `wall_us` instead.
    """
    return ago(jumps, last_us if jumps else min(last_us, wall_us), age_us)


class ClockReading(NamedTuple):
    """A reading of a store's `SteadyClock`, with the start and end of the last accepted jump (both 0 if there was none)."""

    clock_us: int
    jumped_from_us: int = 0
    jumped_to_us: int = 0


def median_reading(readings: Sequence[ClockReading]) -> ClockReading:
    """Return the median reading. Of two middle readings, return the earlier one, so that nothing expires prematurely."""
    return sorted(readings)[(len(readings) - 1) // 2]


class _PendingJump(NamedTuple):
    """A jump of the wall clock that is not accepted yet."""

    offset_us: int  # the new difference between the wall clock and `boot_us`
    seen_at_us: int  # `boot_us` when the jump was first seen


class SteadyClock:
    def __init__(self, wall_us: int, boot_us: int, limits: Limits) -> None:
        self._stands_us = limits.clock_stands_ms * 1000
        self._tolerance_us = limits.clock_tolerance_ms * 1000
        self._unset_before_us = limits.clock_unset_before_ms * 1000
        self._offset_us = wall_us - boot_us
        self._accepted_jump = 0, 0
        self._pending_jump: _PendingJump | None = None

    @property
    def jump_us(self) -> int:
        return self._pending_jump.offset_us - self._offset_us if self._pending_jump is not None else 0

    def read(self, wall_us: int, boot_us: int) -> ClockReading:
        """Return the current reading. Call this often: a clock jump is accepted only if all readings since the jump show it."""
        offset_us = wall_us - boot_us
        if abs(offset_us - self._offset_us) <= self._tolerance_us:
            self._pending_jump = None
        elif boot_us + self._offset_us < self._unset_before_us:  # The clock is being set for the first time.
            self._offset_us = offset_us
            self._pending_jump = None
        elif self._pending_jump is None or abs(offset_us - self._pending_jump.offset_us) > self._tolerance_us:
            self._pending_jump = _PendingJump(offset_us, boot_us)
        elif boot_us - self._pending_jump.seen_at_us >= self._stands_us:
            if self.jump_us > 0:
                self._accepted_jump = boot_us + self._offset_us, boot_us + offset_us
            self._offset_us = offset_us
            self._pending_jump = None
        return ClockReading(boot_us + self._offset_us, *self._accepted_jump)


class LogClock:
    def __init__(self, last_us: int, jumps: Times, reading: ClockReading, boot_us: int, limits: Limits) -> None:
        """Start from the time of the log's last record, the logged clock jumps, and the median of the stores' clocks."""
        clock_us, from_us, to_us = reading
        self._tolerance_us = limits.clock_tolerance_ms * 1000
        self._unset_before_us = limits.clock_unset_before_ms * 1000
        self._jumps_max = limits.clock_leaps_max
        self._jumps = [(from_us, to_us) for from_us, to_us in jumps]
        self._has_new_jumps = False  # True if there are clock jumps that `look` has not returned yet.
        if last_us < to_us <= clock_us:  # The stores' clocks jumped after the log's last record.
            self._add_jump(max(last_us, from_us), to_us)
        if clock_us < self._unset_before_us:
            clock_us = max(clock_us, last_us)
        self._follow(max(last_us, clock_us), clock_us, boot_us)

    def now_us(self, boot_us: int) -> int:
        passed_us = boot_us - self._boot_us
        if self._ahead_us:
            passed_us -= min(self._ahead_us, passed_us // AHEAD_SLOWER)
        return self._log_us + passed_us

    def ago(self, age_us: int, boot_us: int) -> int:
        return ago(self._jumps, self.now_us(boot_us), age_us)

    def ahead_us(self, boot_us: int) -> int:
        return self.now_us(boot_us) - boot_us - self._offset_us

    def look(self, clock_us: int, boot_us: int) -> ClockJumps | None:
        """Follow the stores' time. Return the record of any new clock jump, which the caller must log before all others."""
        if clock_us >= self._unset_before_us and abs(clock_us - boot_us - self._offset_us) > self._tolerance_us:
            now_us = self.now_us(boot_us)
            if clock_us > now_us:
                self._add_jump(now_us, clock_us)
            self._follow(max(now_us, clock_us), clock_us, boot_us)
        if not self._has_new_jumps:
            return None
        self._has_new_jumps = False
        return ClockJumps(JUMPS, tuple(self._jumps), self.now_us(boot_us))

    def _follow(self, log_us: int, clock_us: int, boot_us: int) -> None:
        self._log_us = log_us
        self._boot_us = boot_us
        self._offset_us = clock_us - boot_us
        self._ahead_us = log_us - clock_us
        unexplained_us = self._ahead_us - sum(to_us - from_us for from_us, to_us in self._jumps)
        if unexplained_us > self._tolerance_us:
            self._add_jump(ago(self._jumps, log_us, unexplained_us), log_us)

    def _add_jump(self, from_us: int, to_us: int) -> None:
        self._jumps = [(start_us, end_us) for start_us, end_us in self._jumps if end_us <= from_us] + [(from_us, to_us)]
        while len(self._jumps) > self._jumps_max:  # Merge the two oldest jumps, as if no time had passed between them.
            (start_us, _), (_, end_us), *later = self._jumps
            self._jumps = [(start_us, end_us), *later]
        self._has_new_jumps = True
