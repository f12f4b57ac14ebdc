"""Compute rates and latencies from the difference between two statuses, for `trilogue top` and the console."""

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

from trilogue.actors.runtime.counters import BUCKETS_S
from trilogue.cluster.status_types import AnyActorStatus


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


def activity_between(before: AnyActorStatus | None, now: AnyActorStatus | None, seconds: float) -> ActorActivity:
    """Compute an actor's activity between two statuses. A restarted process shows no activity until it is polled twice."""
    if before is None or now is None or before["pid"] != now["pid"]:
        return ActorActivity()
    old, new = before["counts"], now["counts"]
    if new["bytes_in"] < old["bytes_in"]:
        return ActorActivity()
    waits = [later - earlier for earlier, later in zip(old["waits"], new["waits"], strict=True)]
    if now["role"] == "store":
        received = new["bytes_in"] - old["bytes_in"]
        sent = new["bytes_out"] - old["bytes_out"]
    else:
        received = new["messages_in"] - old["messages_in"]
        sent = new["messages_out"] - old["messages_out"]
    return ActorActivity(received / seconds, sent / seconds, quantile_s(waits, 0.5), quantile_s(waits, 0.99))


def total_activity(before: Mapping[str, AnyActorStatus], now: Mapping[str, AnyActorStatus], seconds: float) -> ActorActivity:
    received_per_s = sent_per_s = 0.0
    waits = [0] * (len(BUCKETS_S) + 1)
    for name, actor in now.items():
        earlier = before.get(name)
        if actor["role"] == "session" and earlier is not None and any(own := activity_between(earlier, actor, seconds)):
            received_per_s += own.in_per_s
            sent_per_s += own.out_per_s
            buckets = zip(waits, earlier["counts"]["waits"], actor["counts"]["waits"], strict=True)
            waits = [total + new - old for total, old, new in buckets]
    return ActorActivity(received_per_s, sent_per_s, quantile_s(waits, 0.5), quantile_s(waits, 0.99))
