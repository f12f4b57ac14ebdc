"""The timer of `bench throughput --rate`, on the kernel's real clock."""

import time

import pytest
import uvloop

from trilogue.bench.load.sending import KernelTimer

pytestmark = pytest.mark.part("programs")


def test_kernel_timer_never_wakes_early_and_accepts_a_past_deadline():
    async def lateness():
        timer, late = KernelTimer(), []
        for ahead_ns in (200_000, -1_000_000, 2_000_000):
            deadline = time.monotonic_ns() + ahead_ns
            await timer.sleep_until(deadline)
            late.append(time.monotonic_ns() - deadline)
        timer.close()
        return late

    assert min(uvloop.run(lateness())) >= 0
