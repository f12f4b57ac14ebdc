"""The wall clock and the boot clock, which are the inputs of ``protocol.timing.log_clock``."""

from __future__ import annotations

import time


def wall_us() -> int:
    """Return the wall-clock time in µs. It may jump or be wrong."""
    return time.time_ns() // 1000


def boot_us() -> int:
    """Return the machine's uptime in µs, including time spent suspended. It never jumps."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1000
