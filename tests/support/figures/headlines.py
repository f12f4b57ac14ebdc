"""The README's workloads, each beside the fastest comparable peer."""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from trilogue.bench.output.report import RoundRatio

Json = Mapping[str, Any]
NAMES = {"nats": "NATS", "kafka": "Kafka", "redis": "Redis"}
WORKLOADS = {
    ("peers", "lone"): "Sends, 1 caller that waits for each ack",
    ("peers", "callers"): "Sends, 64 such callers",
    ("peers", "pipelined"): "Sends, 1 client that does not wait",
    ("traffic", "chat"): "Writing a chat with many senders",
    ("traffic", "read-orders"): "Reading order events, in short sessions",
    ("traffic", "read-bulk"): "Reading 64 long sessions",
    ("calls", "callers"): "Calls of a counter, 64 callers",
    ("calls", "five-steps"): "Calls with five steps, 64 callers",
}


class Headline(NamedTuple):
    """`ratio` is trilogue's rate divided by that of `peer`, whose ack means `ack`."""

    title: str
    per_s: float
    peer: str
    ack: str
    ratio: RoundRatio


def headlines(results: Any) -> Iterator[Headline]:
    """Yield each workload that a comparable peer has run. That is one which syncs before its ack."""
    for (run, workload), title in WORKLOADS.items():
        ours, *others = results[run]["systems"]
        peers = [one for one in others if one.get("configuration") != "default" and workload in one["trilogue_ratios"]]
        if peers:
            fastest = min(peers, key=lambda one: one["trilogue_ratios"][workload]["median"])
            per_s = next(one["operations_per_s"] for one in ours["workloads"] if one["workload"] == workload)
            name, ack = NAMES.get(fastest["system"], fastest["system"]), fastest.get("ack_means") or fastest["result_means"]
            yield Headline(title, per_s, name, ack, ratio_in(fastest["trilogue_ratios"][workload]))


def ratio_in(value: Json) -> RoundRatio:
    """Read the result of `RoundRatio.as_json`."""
    return RoundRatio(value["median"], value["min"], value["max"])
