"""The guards of the unit tests: no Ray, and no waiting in real time."""

import asyncio
import importlib
import subprocess
import threading
import time
from typing import Any

import pytest
import uvloop

from trilogue.testing import TestSystem
from virtual_time import Clock


def test_unit_tests_cannot_use_ray() -> None:
    with pytest.raises((ImportError, AssertionError), match="move the test to tests/integration"):
        importlib.import_module("ray").init()


def test_unit_tests_cannot_call_time_sleep() -> None:
    with pytest.raises(AssertionError, match="a unit test never sleeps"):
        time.sleep(0)


@pytest.mark.parametrize(("module", "name"), [(asyncio, "new_event_loop"), (asyncio, "SelectorEventLoop"), (uvloop, "Loop")])
def test_every_event_loop_has_the_virtual_clock(module: Any, name: str, clock: Clock) -> None:
    with asyncio.Runner(loop_factory=getattr(module, name)) as runner:
        assert runner.get_loop().clock is clock
        before = time.monotonic()
        runner.run(asyncio.sleep(3600))
        assert 3600 <= time.monotonic() - before < 3601


@pytest.mark.parametrize("make", [TestSystem, asyncio.SelectorEventLoop])
def test_a_real_event_loop_is_refused_because_its_timers_would_never_fire(make: Any) -> None:
    with pytest.raises(AssertionError, match="would never fire"):
        make().close()


def test_virtual_clock_does_not_advance_while_waiting_for_a_thread_or_subprocess() -> None:
    async def wait() -> None:
        async with asyncio.timeout(0.01):
            await asyncio.to_thread(subprocess.run, ["sleep", "0.1"])

    asyncio.run(wait())


def test_timers_fire_in_order_across_the_event_loops_of_all_threads() -> None:
    """A loop's timer does not fire until the earlier timers of the other loop have run."""
    turns: list[float] = []

    async def wait(*seconds: float) -> None:
        for one in seconds:
            await asyncio.sleep(one)
            turns.append(round(time.monotonic() - began, 1))

    began = time.monotonic()
    other = threading.Thread(target=lambda: asyncio.run(wait(2, 2, 2)))
    other.start()
    asyncio.run(wait(1, 2, 2))
    other.join()
    assert turns == sorted(turns)
    assert len(turns) == 6


def test_connection_to_a_port_without_a_listener_in_this_test_is_refused() -> None:
    with pytest.raises(ConnectionRefusedError):
        asyncio.run(asyncio.open_connection("127.0.0.1", 1))
