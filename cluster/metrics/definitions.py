"""All metrics, and their two routes to Prometheus: Ray's exporter and `trilogue metrics`.

A metric is a function of the status of one actor or group, or of the list of problems. So `top` and both routes show the same
values, and no code on the message path depends on metrics. Ray prefixes each name with `ray_`, so `trilogue metrics` does too.
No label value comes from a message.
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.runtime.counters import BUCKETS_S
from trilogue.actors.status import ReaderStatus, ServerStatus, SessionActorStatus, StoreStatus
from trilogue.cluster.health.kinds import SILENT, HealthProblem, ProblemKind, persistently_failing
from trilogue.cluster.running.status import backfilling_replicas
from trilogue.cluster.status_types import AnyActorStatus, AssignmentStatus, GatewayStatus, SupervisorStatus
from trilogue.durable.management.statuses import CallStatus

if TYPE_CHECKING:  # Every actor imports this module, and only workers need the client.
    from trilogue.durable.management.group_status import GroupStatus

PREFIX: Final = "ray_trilogue_"
ID_CHARACTERS: Final = 12
PARKED_COUNTED_MAX: Final = 2_000
"""Beyond this many parked sessions in a partition, the metrics estimate their number."""
USUAL_REFUSALS: Final = dict.fromkeys((Code.FORBIDDEN.name, Code.UNAVAILABLE.name, Code.OUT_OF_ORDER.name), 0)
type _CountName = Literal[
    "bytes_in",
    "bytes_out",
    "turned_away",
    "held_back",
    "messages_in",
    "messages_out",
    "frames",
    "retries",
    "lookups",
    "cold_lookups",
]


class Metric[Status](NamedTuple):
    """A metric definition. The function `value` maps a status to a number, or to None if the metric has no value now.

    If the metric has a `label`, the function returns one number per label value. A histogram has the label "le", and its
    function returns `Counts`.
    """

    name: str
    help: str
    value: Callable[[Status], Any]
    label: str = ""

    @property
    def kind(self) -> str:
        return "histogram" if self.label == "le" else "counter" if self.name.endswith("_total") else "gauge"


def _count(name: _CountName) -> Callable[[ServerStatus], int]:
    return lambda s: s["counts"][name]


def _journal(name: Literal["bytes", "bytes_written"]) -> Callable[[StoreStatus], int | None]:
    return lambda s: s["journal"].get(name) if s["journal"] else None


def _each_partition(value: Callable[[AssignmentStatus], int]) -> Callable[[SupervisorStatus], dict[int, int]]:
    return lambda s: {number: value(one) for number, one in s["partitions"].items()}


def _backup_age_s(status: SupervisorStatus) -> float | None:
    return backup["age_s"] if (backup := status["last_backup"]) else None


def _count_parked(*statuses: CallStatus) -> Callable[[GroupStatus], int]:
    """Count the failed sessions with these statuses. Those that the status has left out are assumed to be like the others.

    A session whose step keeps failing counts as one that is retrying.
    """

    def count(status: GroupStatus) -> int:
        wanted = sum(one["status"] in statuses for one in status["parked"])
        left_out = wanted and status.get("parked_more", 0) * wanted // len(status["parked"])
        return wanted + left_out + len(persistently_failing(status))

    return count


def _failed_calls(status: GroupStatus) -> dict[str, int]:
    """The labels are fixed, because Ray may keep exporting the last value of a series that has ended."""
    failed = status.get("failed")
    return {"error": failed["errors"], "refusal": failed["refusals"]} if failed else {}


def _longest_hung_s(status: GroupStatus) -> float:
    return max((one["for_s"] for one in status["hung"]), default=0.0)


def _blocked_workers(status: GroupStatus) -> int:
    return len({one["worker"] for one in status["hung"] if one.get("blocks_worker")})


OF_ACTORS: Final[tuple[Metric[AnyActorStatus], ...]] = (
    Metric("received_bytes_total", "Bytes received on the actor's port", _count("bytes_in")),
    Metric("sent_bytes_total", "Bytes sent from the actor's port", _count("bytes_out")),
    Metric("connections", "Open authenticated connections", lambda s: s["connections"]),
    Metric("turned_away_connections_total", "Connections closed without a valid token", _count("turned_away")),
    Metric("held_back_requests_total", "Requests delayed by a rate limit or by a slow-reading client", _count("held_back")),
    Metric("refusals_total", "Refused requests and runs", lambda s: USUAL_REFUSALS | s["counts"]["refusals"], "reason"),
)
OF_WRITERS: Final[tuple[Metric[SessionActorStatus], ...]] = (
    Metric("stored_messages_total", "Messages that were committed", _count("messages_in")),
    Metric("delivered_messages_total", "Messages delivered to subscriptions and history reads", _count("messages_out")),
    Metric("retried_messages_total", "Retried messages that were deduplicated", _count("retries")),
    Metric("frames_total", "Non-empty frames written", _count("frames")),
    Metric("ack_seconds", "Per message: time from starting its frame to sending the ack", lambda s: s["counts"], "le"),
    Metric("lookups_total", "Lookups of a session's state", _count("lookups")),
    Metric("cold_lookups_total", "Session lookups that missed the cache and queried a store", _count("cold_lookups")),
    Metric("hot_sessions", "Sessions in memory", lambda s: s["hot_sessions"]),
    Metric("waiting_bytes", "Bytes queued for the next frames", lambda s: s["waiting_bytes"]),
    Metric("uncommitted_frames", "Frames in flight to the stores", lambda s: s["frames_under_way"]),
    Metric("back_pressure", "1 while reading from clients is paused by a full queue", lambda s: s["is_paused"]),
    Metric("followed_sessions", "Sessions with a subscription", lambda s: s["subscriptions"]),
    Metric("reader_lag_messages", "Committed messages not yet delivered (a lower bound)", lambda s: s["readers_lag"]),
    Metric("missing_copies", "Complete copies short of --copies", lambda s: max(0, s["copies_wanted"] - s["whole_copies"])),
    Metric("refilling_stores", "Replicas that are being backfilled", lambda s: len(backfilling_replicas(s))),
    Metric("retention_behind_seconds", "How long retention is overdue", lambda s: s["retention_behind_s"]),
    Metric("takeover_seconds", "Duration of the writer's takeover", lambda s: s["took_ms"]["open"] / 1000),
    Metric("log_time_ahead_seconds", "How far the log's time is ahead of the stores' clocks", lambda s: s["clock_ahead_s"]),
)
OF_STORES: Final[tuple[Metric[StoreStatus], ...]] = (
    Metric("store_open", "1 while the store accepts frames", lambda s: s["state"] == "open"),
    Metric("fsync_seconds", "Duration of one write and fdatasync, or of the Redis equivalent", lambda s: s["counts"], "le"),
    Metric("written_bytes_total", "Bytes appended to the store's log", _journal("bytes_written")),
    Metric("log_bytes", "Size of the store's log", _journal("bytes")),
    Metric("disk_free_bytes", "Free space on the store's disk or Redis server", lambda s: s["disk_bytes_free"]),
    Metric("disk_size_bytes", "Size of the store's disk, or its Redis server's maxmemory", lambda s: s["disk_bytes"]),
    Metric("damaged_frames", "Damaged frames not yet restored (a lower bound)", lambda s: len(s["frames_bad"])),
    Metric("filled_frames_total", "Frames backfilled from other stores", lambda s: s["frames_filled"]),
    Metric("clock_jump_seconds", "Size of the clock jump on the store's machine", lambda s: s["clock_jump_s"]),
)
OF_THE_LEADER: Final[tuple[Metric[SupervisorStatus], ...]] = (
    Metric("partition_open", "1 if accepting messages", _each_partition(lambda one: one["state"] == "open"), "partition"),
    Metric("failovers_total", "Changes of the partition's writer", _each_partition(lambda one: one["failovers"]), "partition"),
    Metric("spare_session_actors", "SessionActors without a partition", lambda s: len(s["spare_sessions"])),
    Metric("register_spare_votes", "Voters beyond a majority; negative without a quorum", lambda s: s["register"]["may_lose"]),
    Metric("backup_age_seconds", "Age of the last complete backup; absent until there is one", _backup_age_s),
)
_RETRIED: Final = CallStatus.RETRYING, CallStatus.HUNG
OF_GROUPS: Final[tuple[Metric[GroupStatus], ...]] = (
    Metric("handler_workers", "Workers of the app", lambda s: len(s["workers"])),
    Metric("handler_behind_sessions", "Sessions with unhandled messages or overdue work", lambda s: s["behind"]["sessions"]),
    Metric("handler_behind_messages", "Unhandled messages and overdue timers", lambda s: s["behind"]["messages"]),
    Metric("handler_oldest_seconds", "How long the oldest of those has been waiting", lambda s: s["behind"]["oldest_s"]),
    Metric("handler_parked_sessions", "Sessions whose handler has failed", _count_parked(CallStatus.PARKED, *_RETRIED)),
    Metric("handler_retrying_sessions", "Failed sessions with a further attempt", _count_parked(*_RETRIED)),
    Metric("handler_hung_sessions", "Sessions whose call has made no progress for at least 10 s", lambda s: len(s["hung"])),
    Metric("handler_hung_seconds", "How long the oldest of those calls has made no progress", _longest_hung_s),
    Metric("handler_blocked_workers", "Workers whose event loop is blocked by one of those calls", _blocked_workers),
    Metric("handler_failed_calls", "Failed calls that can be resumed; a lower bound if there are many", _failed_calls, "kind"),
)
OF_GATEWAYS: Final[tuple[Metric[GatewayStatus], ...]] = (
    Metric("gateway_up", "1 while the gateway reports to the Supervisor", lambda s: s["state"] == "open"),
    Metric("gateway_readers", "Open event streams and long polls", lambda s: s["readers"]),
    Metric("gateway_sessions", "Sessions that the gateway follows for its readers", lambda s: s["sessions"]),
    Metric("gateway_requests_total", "HTTP requests", lambda s: s["requests"]),
    Metric("gateway_delayed_requests_total", "Requests delayed by a limit", lambda s: s["delayed"]),
    Metric("gateway_refused_requests_total", "Responses with a status from 400 to 499", lambda s: s["refused"]),
    Metric("gateway_failed_requests_total", "Responses with a status of 500 or above", lambda s: s["failed"]),
)
READER_LAG: Final[Metric[ReaderStatus]] = Metric(
    "reader_lag_seconds", "Age of the oldest message that a share of a named reader has yet to get", lambda s: s["lag_s"]
)
PROBLEMS: Final[Metric[Sequence[HealthProblem]]] = Metric("problems", "Current problems of one kind and subject", len, "kind")
METRICS: Final[tuple[Metric[Any], ...]] = (
    *OF_ACTORS,
    *OF_WRITERS,
    *OF_STORES,
    *OF_THE_LEADER,
    *OF_GROUPS,
    *OF_GATEWAYS,
    READER_LAG,
    PROBLEMS,
)


class MetricSample(NamedTuple):
    metric: Metric[Any]
    name: str
    labels: dict[str, str]
    value: float


def system_labels(name: str, cluster: str) -> dict[str, str]:
    """Return the labels of all series of a system. The name alone is not unique, because most systems are called `default`."""
    return {"system": name, "system_id": cluster[:ID_CHARACTERS]}


def samples_of(system: dict[str, str], status: AnyActorStatus) -> Iterator[MetricSample]:
    labels = {**system, "actor": status["name"]}
    yield from _samples(OF_ACTORS, status, labels)
    if status["role"] == "store":
        yield from _samples(OF_STORES, status, labels)
    elif status["role"] == "session":
        if "open" in status["took_ms"]:
            yield from _samples(OF_WRITERS, status, {**labels, "partition": str(status["partition"])})
    elif status["leads"]:
        yield from _samples(OF_THE_LEADER, status, labels)
        for gateway in status["gateways"]:
            yield from _samples(OF_GATEWAYS, gateway, {**labels, "gateway": gateway["name"]})


def samples_of_group(system: dict[str, str], status: GroupStatus) -> Iterator[MetricSample]:
    return _samples(OF_GROUPS, status, {**system, "group": status["group"]})


def samples_of_readers(system: dict[str, str], readers: Iterable[ReaderStatus]) -> Iterator[MetricSample]:
    for one in readers:
        yield from _samples([READER_LAG], one, {**system, "reader": one["name"], "share": str(one["share"])})


def samples_of_problems(system: dict[str, str], problems: Iterable[HealthProblem]) -> Iterator[MetricSample]:
    """Yield a sample for each kind and subject. The kind `silent` always has one, so that no problems differ from no metric."""
    by_series: dict[tuple[ProblemKind, str], list[HealthProblem]] = {(SILENT, ""): []}
    for one in problems:
        by_series.setdefault((one.kind, one.subject), []).append(one)
    for (kind, subject), some in by_series.items():
        labels: dict[str, str] = {**system, "kind": kind.name, "severity": kind.severity}
        if kind.about:
            labels[kind.about] = subject
        yield MetricSample(PROBLEMS, PREFIX + PROBLEMS.name, labels, float(PROBLEMS.value(some)))


def _samples[Status](metrics: Iterable[Metric[Status]], status: Status, labels: dict[str, str]) -> Iterator[MetricSample]:
    for metric in metrics:
        name, value = PREFIX + metric.name, metric.value(status)
        if metric.kind == "histogram":
            for bound, count in zip((*BUCKETS_S, "+Inf"), accumulate(value["waits"]), strict=True):
                yield MetricSample(metric, f"{name}_bucket", {**labels, "le": str(bound)}, float(count))
            yield MetricSample(metric, f"{name}_count", labels, float(sum(value["waits"])))
            yield MetricSample(metric, f"{name}_sum", labels, value["waited_s"])
        elif metric.label:
            for key, number in value.items():
                yield MetricSample(metric, name, {**labels, metric.label: str(key).lower()}, float(number))
        elif value is not None:
            yield MetricSample(metric, name, labels, float(value))


class RayExport:
    """Exports samples through `ray.util.metrics`.

    Histogram buckets are exported as gauges, because Ray's own histogram would need one call per observed value.
    """

    def __init__(self) -> None:
        self._metrics: dict[str, Any] = {}
        self._counted: dict[tuple[str, ...], float] = {}

    def put(self, samples: Iterable[MetricSample]) -> None:
        from ray.util.metrics import Counter, Gauge

        for metric, name, labels, value in samples:
            is_counter, series = metric.kind == "counter", (name, *labels.values())
            if name not in self._metrics:
                kind = Counter if is_counter else Gauge
                self._metrics[name] = kind(name.removeprefix("ray_"), metric.help, (*labels,))
            if value < self._counted.get(series, value):  # A counter drops when its gateway restarts under the same name.
                self._counted[series] = 0.0
            if not is_counter:
                self._metrics[name].set(value, labels)
            elif value > self._counted.get(series, -1.0):
                # Publish a new counter even at 0, or Prometheus would miss its first increase. Ray rejects an increment of 0,
                # so use the smallest positive float instead.
                self._metrics[name].inc(value - self._counted.get(series, 0.0) or sys.float_info.min, labels)
                self._counted[series] = value
