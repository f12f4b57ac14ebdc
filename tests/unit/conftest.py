"""Unit tests never wait in real time: every event loop has a virtual clock, and `time.sleep` fails.

A `TestSystem` brings its own clock, and its threads wait for each other in real time. So its tests have the marker
`real_clock`. Its fixtures import their modules late, because most runs do not need them.
"""

import time
from collections.abc import Iterator

import pytest

from virtual_time import Clock, monotonic_ns, virtual_time


@pytest.fixture(autouse=True)
def clock(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Clock | None]:
    """The clock of this test's event loops."""
    if request.node.get_closest_marker("real_clock"):
        yield None
        return
    with virtual_time(monkeypatch) as clock:
        yield clock


@pytest.fixture
def system(bounds):
    from bounded_system import system_with

    with system_with(bounds, partitions=2) as system:
        yield system


@pytest.fixture
def shop(system, monkeypatch):
    from deployed import Shop

    return Shop(system, monkeypatch)


@pytest.fixture
def one_clock(monkeypatch):
    """Give the log the virtual time too. A client's schedule counts from its stored time, which a busy machine would delay."""
    from trilogue.actors.runtime import clocks

    ahead_us = (time.time_ns() - monotonic_ns()) // 1000
    monkeypatch.setattr(clocks._thread, "now_us", None)
    clocks.use_clock(lambda: monotonic_ns() // 1000 + ahead_us)
