"""Compute an actor's rates and latencies from the difference between two of its statuses, for `trilogue top`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Any, NamedTuple

from trilogue.actors.runtime.counters import BUCKETS_S


class ActorActivity(NamedTuple):
    """An actor's throughput and latency since the last poll. The rates are in bytes for a store, and otherwise in messages."""

    in_per_s: float = 0.0
    out_per_s: float = 0.0
    p50_s: float = 0.0
    p99_s: float = 0.0


def quantile_s(waits: Sequence[int], share: float) -> float:
    """Estimate a quantile (`share`, 0 to 1) from histogram buckets, as Prometheus does. Return 0 for an empty histogram."""
    rank = share * sum(waits)
    for low_s, high_s, inside, upto in zip((0.0, *BUCKETS_S), BUCKETS_S, waits, accumulate(waits), strict=False):
        if inside and upto >= rank:
            return high_s - (high_s - low_s) * (upto - rank) / inside
    return BUCKETS_S[-1] if rank else 0.0


def activity_between(before: dict[str, Any], now: dict[str, Any], seconds: float) -> ActorActivity:
    """Compute an actor's activity between two statuses. A restarted process shows no activity until it is polled twice."""
    if "counts" not in now or before.get("pid") != now["pid"] or now["counts"]["bytes_in"] < before["counts"]["bytes_in"]:
        return ActorActivity()
    old, new = before["counts"], now["counts"]
    waits = [later - earlier for earlier, later in zip(old["waits"], new["waits"], strict=True)]
    names = ("bytes_in", "bytes_out") if now["role"] == "store" else ("messages_in", "messages_out")
    in_per_s, out_per_s = ((new[name] - old[name]) / seconds for name in names)
    return ActorActivity(in_per_s, out_per_s, quantile_s(waits, 0.5), quantile_s(waits, 0.99))
