"""Reading the stores' clocks over a slow connection."""

import asyncio

import pytest

from trilogue.actors.protocol.limits import Limits
from trilogue.actors.replication import store_links

WALL_US = 1_800_000_000_000_000


@pytest.mark.parametrize(("store_ahead_us", "expected_ahead_us"), [(0, 0), (60_000, 55_000), (-60_000, -59_000)])
def test_network_delay_does_not_make_a_stores_clock_seem_behind(monkeypatch, store_ahead_us, expected_ahead_us):
    class Store:
        now_us = 0

        async def request(self, _):
            self.now_us += 6_000  # The request takes 1 ms, and the response 5 ms.
            return [WALL_US + 1_000 + store_ahead_us]

    store = Store()
    monkeypatch.setattr(store_links, "boot_us", lambda: store.now_us)
    monkeypatch.setattr(store_links, "wall_us", lambda: WALL_US + store.now_us)
    reading = asyncio.run(store_links.read_clocks([store], Limits()))
    assert reading.clock_us == WALL_US + 6_000 + expected_ahead_us
