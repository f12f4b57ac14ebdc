"""Asks several stores for the writers' addresses or for the current time, and merges their responses."""

from collections.abc import Iterable
from functools import partial
from typing import Any

from trilogue import wire
from trilogue.actors.net.addresses import newest
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.request_strategies import responses_within
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.log_clock import ClockReading, median_reading
from trilogue.actors.runtime.clocks import boot_us, wall_us


async def where(stores: Iterable[Connection], limits: Limits, known: dict[str, Any]) -> dict[str, Any]:
    """Build the response to WHERE: the fields in `known`, plus each partition's writer if any store responds."""
    asks = [partial(_route, store) for store in stores]
    routes = await responses_within(asks, limits.where_gather_ms / 1000, first_s=limits.hedge_ms / 1000)
    return newest([known, *routes])


async def _route(store: Connection) -> dict[str, Any]:
    """Send WHERE to a store. Raises `Unavailable` if the store is not open yet and so does not know the writers."""
    route = await store.request(wire.Where())
    if "writers" not in route:
        raise Unavailable(f"{store.peer} does not know the writers")
    return route


async def read_clocks(stores: Iterable[Connection], limits: Limits) -> ClockReading:
    """Return the median of the stores' clocks (``protocol.timing.log_clock``).

    It waits until a majority of the stores have responded, but for at most `hedge_ms`.

    Raises `Unavailable` if no store responds in time.
    """
    asks = [partial(_offset, store) for store in stores]
    offsets = await responses_within(asks, limits.hedge_ms / 1000, enough=len(asks) // 2 + 1)
    if not offsets:
        raise Unavailable("no store reported its clock: try again")
    found = median_reading(offsets)
    return found._replace(clock_us=boot_us() + found.clock_us)


async def _offset(store: Connection) -> ClockReading:
    """Return the store's clock minus the local `boot_us`. This offset stays valid while other responses are awaited.

    The store read its clock at an unknown moment of the round trip, so a range of offsets is possible. The offset that is
    nearest to this machine's wall clock is chosen. That choice keeps a message's `stored_at_us` from being earlier than the
    time at which it was sent.
    """
    asked_us = boot_us()
    reading = ClockReading(*await store.request(wire.Clock()))
    answered_us = boot_us()
    own_us = wall_us() - answered_us
    return reading._replace(clock_us=min(max(own_us, reading.clock_us - answered_us), reading.clock_us - asked_us))
