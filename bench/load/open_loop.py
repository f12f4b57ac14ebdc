"""An open-loop generator: requests start on a schedule, whether or not earlier ones have finished.

Latency counts from the scheduled time. If the system or the generator stalls, every request that was due during the stall shows
the delay. This avoids coordinated omission.
"""

import asyncio
import ctypes
import os
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol

import numpy as np

from trilogue.bench import limits
from trilogue.bench.load.workload import Ints

TFD_TIMER_ABSTIME: Final = 1


def schedule(per_s: float, seconds: float, seed: int) -> list[int]:
    """Return Poisson arrival times at the mean rate `per_s`, in nanoseconds from the start. There is always at least one."""
    offsets: list[int] = arrivals(min(max(1, round(per_s * seconds)), limits.MESSAGES_MAX), seconds, seed).tolist()
    return offsets


def arrivals(count: int, seconds: float, seed: int) -> Ints:
    """Return `count` independent moments within `seconds`, in ascending order, in nanoseconds from the start."""
    return np.sort(np.random.default_rng(abs(seed)).integers(0, int(seconds * 1e9), count))


class Clock(Protocol):
    """The time source of the generator."""

    def now_ns(self) -> int:
        """Return the current time."""

    async def sleep_until(self, moment_ns: int) -> None:
        """Return at `moment_ns` or later."""


async def generate(
    due_ns: Sequence[int],
    request: Callable[[int], Awaitable[object]],
    clock: Clock,
    in_flight_max: int = limits.OPEN_LOOP_REQUESTS_MAX,
) -> tuple[list[int], list[int]]:
    """Start ``request(k)`` at ``due_ns[k]``. Return each request's latency and start delay, measured from its due time."""
    latencies_ns, delays_ns = [0] * len(due_ns), [0] * len(due_ns)
    in_flight: deque[asyncio.Task[None]] = deque()

    async def timed(k: int) -> None:
        delays_ns[k] = clock.now_ns() - due_ns[k]
        await request(k)
        latencies_ns[k] = clock.now_ns() - due_ns[k]

    for k, moment_ns in enumerate(due_ns):
        if moment_ns > clock.now_ns():
            await clock.sleep_until(moment_ns)
        while in_flight and (in_flight[0].done() or len(in_flight) >= in_flight_max):
            await in_flight.popleft()
        in_flight.append(asyncio.create_task(timed(k)))
    await asyncio.gather(*in_flight)
    return latencies_ns, delays_ns


class _TimerSetting(ctypes.Structure):
    """C's `struct itimerspec`."""

    _fields_ = tuple((name, ctypes.c_long) for name in ("interval_s", "interval_ns", "expiry_s", "expiry_ns"))


class KernelTimer:
    """A `Clock` on Linux's timerfd. Call `close` after use.

    The event loop's own timers are too coarse, because they round to milliseconds. With them, a shorter sleep would either spin
    or end late by about the duration of a send.
    """

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._setting = _TimerSetting()
        self._setting_pointer = ctypes.pointer(self._setting)
        self._expired = asyncio.Event()
        self._descriptor = self._libc.timerfd_create(time.CLOCK_MONOTONIC, os.O_NONBLOCK | os.O_CLOEXEC)
        if self._descriptor < 0:
            raise OSError(ctypes.get_errno(), "timerfd_create failed")
        asyncio.get_running_loop().add_reader(self._descriptor, self._on_expiry)

    def now_ns(self) -> int:
        return time.monotonic_ns()

    async def sleep_until(self, moment_ns: int) -> None:
        self._setting.expiry_s, self._setting.expiry_ns = divmod(moment_ns, 1_000_000_000)
        self._expired.clear()
        if self._libc.timerfd_settime(self._descriptor, TFD_TIMER_ABSTIME, self._setting_pointer, None) < 0:
            raise OSError(ctypes.get_errno(), "timerfd_settime failed")
        await self._expired.wait()

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._descriptor)
        os.close(self._descriptor)

    def _on_expiry(self) -> None:
        os.read(self._descriptor, 8)
        self._expired.set()
