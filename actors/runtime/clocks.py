"""The wall clock and the boot clock, which are the inputs of ``protocol.timing.log_clock`` and of the handlers' timers."""

import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Final

from trilogue.actors.runtime.system_calls import BOOT_CLOCK

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND: Final = timedelta(microseconds=1)
_TIME_US_MAX: Final = (datetime(9999, 1, 1, tzinfo=UTC) - EPOCH) // MICROSECOND


class _ThreadClock(threading.local):
    now_us: Callable[[], int] | None = None


_thread = _ThreadClock()


def use_clock(now_us: Callable[[], int]) -> None:
    """Make both clocks return `now_us()`, a Unix time in µs that never decreases, in the calling thread only."""
    _thread.now_us = now_us


def wall_us() -> int:
    return time.time_ns() // 1000 if _thread.now_us is None else _thread.now_us()


def time_of(time_us: int) -> datetime | None:
    """Return a stored time in UTC, or None for 0."""
    return EPOCH + timedelta(microseconds=min(time_us, _TIME_US_MAX)) if time_us else None


def boot_us() -> int:
    """Return the machine's uptime in µs, including time spent suspended. It never jumps."""
    return time.clock_gettime_ns(BOOT_CLOCK) // 1000 if _thread.now_us is None else _thread.now_us()
