"""All metrics, and the two ways by which they get to Prometheus. Rules:

1. A metric is a function of one status: that of an actor, or of a group of handlers. So `top`, the plain endpoint and Ray's
   exporter show the same, and nothing on the path of a message knows them.
2. Names are the same on both ways. Ray puts `ray_` in front of each, so the plain endpoint does, too.
3. Labels are `system`, `actor`, `partition`, `group`, `gateway` and `reason`: never anything that a message names.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate
from typing import Any, Final, NamedTuple

from trilogue.actors.counts import BUCKETS_S
from trilogue.actors.protocol.vocabulary import Code

PREFIX: Final = "ray_trilogue_"
Status = Mapping[str, Any]
USUAL_REFUSALS: Final = dict.fromkeys((Code.FORBIDDEN.name, Code.UNAVAILABLE.name, Code.OUT_OF_ORDER.name), 0)


class Metric(NamedTuple):
    """`value` returns a number; None, if there is none now; or, with a `label`, a number for each of its values. That of a
    histogram, whose label is "le", returns `Counts`."""

    name: str
    help: str
    value: Callable[[Status], Any]
    label: str = ""

    @property
    def kind(self) -> str:
        """Its type in Prometheus."""
        return "histogram" if self.label == "le" else "counter" if self.name.endswith("_total") else "gauge"


def _count(name: str) -> Callable[[Status], Any]:
    return lambda s: s["counts"][name]


def _journal(name: str) -> Callable[[Status], Any]:
    return lambda s: (s["journal"] or {}).get(name)


def _each_partition(value: Callable[[Status], Any]) -> Callable[[Status], Any]:
    return lambda s: {number: value(one) for number, one in s["partitions"].items()}


OF_ACTORS: Final = (
    Metric("received_bytes_total", "Bytes that came to its port", _count("bytes_in")),
    Metric("sent_bytes_total", "Bytes that it has answered", _count("bytes_out")),
    Metric("connections", "Open connections that have proved a token", lambda s: s["connections"]),
    Metric("turned_away_connections_total", "Connections that ended without a valid token", _count("turned_away")),
    Metric("held_back_requests_total", "Requests that waited for a rate, or for their sender to read", _count("held_back")),
    Metric("refusals_total", "Refused requests and runs", lambda s: USUAL_REFUSALS | s["counts"]["refusals"], "reason"),
)
OF_WRITERS: Final = (
    Metric("stored_messages_total", "Messages that were committed", _count("messages_in")),
    Metric("delivered_messages_total", "Messages for subscriptions and histories", _count("messages_out")),
    Metric("retried_messages_total", "Messages that came again, and were not stored again", _count("retries")),
    Metric("frames_total", "Frames with records that were written", _count("frames")),
    Metric("ack_seconds", "From the first seq of a frame until its acks, for each message", lambda s: s["counts"], "le"),
    Metric("lookups_total", "How often a session's numbers were needed", _count("lookups")),
    Metric("cold_lookups_total", "How often a store was asked for them", _count("cold_lookups")),
    Metric("hot_sessions", "Sessions in memory", lambda s: s["hot_sessions"]),
    Metric("waiting_bytes", "Bytes that wait for a frame", lambda s: s["waiting_bytes"]),
    Metric("uncommitted_frames", "Frames on their way to the stores", lambda s: s["frames_under_way"]),
    Metric("back_pressure", "1 while so much waits that clients are not read", lambda s: s["is_paused"]),
    Metric("followed_sessions", "Sessions in subscriptions", lambda s: s["subscriptions"]),
    Metric("reader_lag_messages", "Committed messages that subscriptions have not got, at least", lambda s: s["readers_lag"]),
    Metric(
        "missing_copies", "Whole copies of the log below --copies", lambda s: max(0, s["copies_wanted"] - s["whole_copies"])
    ),
    Metric("refilling_stores", "Members to which older frames are being copied", lambda s: len(refilling(s))),
    Metric("takeover_seconds", "How long its takeover took, from the order on", lambda s: s["took_ms"]["open"] / 1000),
    Metric("log_time_ahead_seconds", "The log's time less the stores' clocks", lambda s: s["clock_ahead_s"]),
)
OF_STORES: Final = (
    Metric("store_open", "1 while it takes frames", lambda s: s["state"] == "open"),
    Metric("fsync_seconds", "One write with its fdatasync, or the same on Redis", lambda s: s["counts"], "le"),
    Metric("written_bytes_total", "Bytes that it has appended", _journal("bytes_written")),
    Metric("log_bytes", "The size of its log", _journal("bytes")),
    Metric("disk_free_bytes", "Room on its disk, or in its Redis server", lambda s: s["disk_bytes_free"]),
    Metric("damaged_frames", "Frames that went bad and are not filled in yet, at least", lambda s: len(s["frames_bad"])),
    Metric("filled_frames_total", "Frames that it has got from other stores", lambda s: s["frames_filled"]),
    Metric("clock_jump_seconds", "How far its machine's clock has jumped", lambda s: s["clock_jump_s"]),
)
OF_THE_LEADER: Final = (
    Metric("partition_open", "1 while it takes messages", _each_partition(lambda one: one["state"] == "open"), "partition"),
    Metric(
        "failovers_total", "How often it has got another writer", _each_partition(lambda one: one["failovers"]), "partition"
    ),
    Metric("spare_session_actors", "SessionActors that wait for a partition", lambda s: len(s["spare_sessions"])),
    Metric("register_spare_votes", "Votes beyond a majority; below 0 there is none", lambda s: s["register"]["may_lose"]),
)
OF_GROUPS: Final = (
    Metric("handler_workers", "Workers of the group", lambda s: len(s["workers"])),
    Metric("handler_behind_sessions", "Sessions with messages that are not handled", lambda s: s["behind"]["sessions"]),
    Metric("handler_behind_messages", "Messages that are not handled", lambda s: s["behind"]["messages"]),
    Metric("handler_oldest_seconds", "The age of the oldest of them", lambda s: s["behind"]["oldest_s"]),
    Metric("handler_parked_sessions", "Sessions whose handler has failed", lambda s: sum(not p["paused"] for p in s["parked"])),
)
OF_GATEWAYS: Final = (
    Metric("gateway_up", "1 while it reports to the Supervisor", lambda s: s["state"] == "open"),
    Metric("gateway_readers", "Open event streams and long polls", lambda s: s["readers"]),
    Metric("gateway_sessions", "Sessions that it follows for them", lambda s: s["sessions"]),
    Metric("gateway_requests_total", "HTTP requests", lambda s: s["requests"]),
    Metric("gateway_delayed_requests_total", "Requests that waited for a limit", lambda s: s["delayed"]),
    Metric("gateway_refused_requests_total", "Responses with a status from 400 to 499", lambda s: s["refused"]),
    Metric("gateway_failed_requests_total", "Responses with a status of 500 or above", lambda s: s["failed"]),
)
METRICS: Final = (*OF_ACTORS, *OF_WRITERS, *OF_STORES, *OF_THE_LEADER, *OF_GROUPS, *OF_GATEWAYS)


def refilling(writer: Status) -> list[str]:
    """The members of a partition that lack older frames."""
    return [name for name in writer["members"] if any(name not in stores for _, stores in writer["ranges"])]


class Sample(NamedTuple):
    """The present value of one series."""

    metric: Metric
    name: str
    labels: dict[str, str]
    value: float


def samples_of(system: str, status: Status) -> Iterator[Sample]:
    """All series of one status. An actor of an older version has none."""
    if "group" in status:
        yield from _samples(OF_GROUPS, status, {"system": system, "group": status["group"]})
    elif "counts" in status:
        labels = {"system": system, "actor": status["name"]}
        yield from _samples(OF_ACTORS, status, labels)
        if status["role"] == "store":
            yield from _samples(OF_STORES, status, labels)
        elif status.get("leads"):
            yield from _samples(OF_THE_LEADER, status, labels)
            for gateway in status.get("gateways", ()):
                yield from _samples(OF_GATEWAYS, gateway, {**labels, "gateway": gateway["name"]})
        elif "open" in status.get("took_ms", ()):
            yield from _samples(OF_WRITERS, status, {**labels, "partition": str(status["partition"])})


def _samples(metrics: Iterable[Metric], status: Status, labels: dict[str, str]) -> Iterator[Sample]:
    for metric in metrics:
        name, value = PREFIX + metric.name, metric.value(status)
        if metric.kind == "histogram":
            for bound, count in zip((*BUCKETS_S, "+Inf"), accumulate(value["waits"]), strict=True):
                yield Sample(metric, f"{name}_bucket", {**labels, "le": str(bound)}, float(count))
            yield Sample(metric, f"{name}_count", labels, float(sum(value["waits"])))
            yield Sample(metric, f"{name}_sum", labels, value["waited_s"])
        elif metric.label:
            for key, number in value.items():
                yield Sample(metric, name, {**labels, metric.label: str(key).lower()}, float(number))
        elif value is not None:
            yield Sample(metric, name, labels, float(value))


class RayExport:
    """Hands samples to `ray.util.metrics`. A histogram goes as gauges of its buckets: Ray's own takes a call for each value."""

    def __init__(self) -> None:
        self._metrics: dict[str, Any] = {}
        self._counted: dict[tuple[str, ...], float] = {}

    def put(self, samples: Iterable[Sample]) -> None:
        """These are the values now."""
        from ray.util.metrics import Counter, Gauge

        for metric, name, labels, value in samples:
            is_counter, series = metric.kind == "counter", (name, *labels.values())
            if name not in self._metrics:
                kind = Counter if is_counter else Gauge
                self._metrics[name] = kind(name.removeprefix("ray_"), metric.help, (*labels,))
            if value < self._counted.get(series, value):  # a gateway has restarted under the same name
                self._counted[series] = 0.0
            if not is_counter:
                self._metrics[name].set(value, labels)
            elif value > self._counted.get(series, -1.0):
                # Ray refuses 0, and Prometheus misses the first step of a counter that it has not seen before.
                self._metrics[name].inc(value - self._counted.get(series, 0.0) or sys.float_info.min, labels)
                self._counted[series] = value
