"""An actor's counters, updated once per frame or request and never per message.

They are part of the actor's status, which ``cluster.metrics.definitions`` converts to metrics.
"""

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field, fields
from typing import Final, cast

from trilogue.actors.status import CountsStatus

BUCKETS_S: Final = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)


@dataclass(slots=True)
class Counts:
    """Totals since the process started. `waits` counts latencies in a bucket for each of `BUCKETS_S`, and one for the rest."""

    bytes_in: int = 0
    bytes_out: int = 0
    turned_away: int = 0
    held_back: int = 0
    messages_in: int = 0
    messages_out: int = 0
    frames: int = 0
    retries: int = 0
    lookups: int = 0
    cold_lookups: int = 0
    refusals: Counter[str] = field(default_factory=Counter)
    waits: list[int] = field(default_factory=lambda: [0] * (len(BUCKETS_S) + 1))
    waited_s: float = 0.0

    def waited(self, seconds: float, times: int = 1) -> None:
        self.waits[bisect_left(BUCKETS_S, seconds)] += times
        self.waited_s += seconds * times

    def status(self) -> CountsStatus:
        totals = {one.name: getattr(self, one.name) for one in fields(self)}
        return cast(CountsStatus, totals | {"refusals": {**self.refusals}, "waits": [*self.waits]})
