"""Samples a whole system: for `trilogue metrics`, and for the leading Supervisor, which adds to Ray's metrics."""

import asyncio
import threading
from collections.abc import Iterable
from time import monotonic
from typing import Final, get_args

import prometheus_client
from prometheus_client.registry import Collector, CollectorRegistry

from trilogue.actors.net.addresses import join_address
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.health.doctor import SET_UP_EVERY_S, Look, Watch
from trilogue.cluster.health.kinds import SILENT, Label
from trilogue.cluster.metrics import definitions
from trilogue.cluster.metrics.definitions import PARKED_COUNTED_MAX, MetricSample, samples_of_readers
from trilogue.cluster.running.locate import LocatedSystem

_NO_SUBJECT: Final = dict.fromkeys(filter(None, get_args(Label)), "")


def _watch(system: LocatedSystem, set_up_in_s: float) -> Watch:
    limits = DEFAULT_LIMITS
    return Watch(system, limits.handlers_metrics_ms / 1000, set_up_in_s, PARKED_COUNTED_MAX, 2 * limits.status_ms / 1000)


def _of_whole_system(labels: dict[str, str], look: Look) -> list[MetricSample]:
    of_groups = [sample for one in look.groups for sample in definitions.samples_of_group(labels, one)]
    return [*of_groups, *samples_of_readers(labels, look.readers), *definitions.samples_of_problems(labels, look.problems)]


class LeaderSampler:
    """Samples what no single actor knows, for Ray's exporter: the groups and the problems.

    Ray needs the same labels in all series of a metric, and may keep exporting the last value of a series that has ended.
    """

    def __init__(self, system: LocatedSystem, labels: dict[str, str]) -> None:
        self._watch = _watch(system, SET_UP_EVERY_S)  # A system that is just starting has no time for measurements.
        self._labels = labels
        self._last: list[MetricSample] = []

    def sample(self, *, leads: bool) -> list[MetricSample]:
        """Return the current samples, and zeros for the problems that have ended. Blocks. Raises `Unavailable`."""
        found = _of_whole_system(self._labels, asyncio.run(self._watch.look())) if leads else []
        found = [one._replace(labels=_NO_SUBJECT | one.labels) if one.metric is definitions.PROBLEMS else one for one in found]
        current = [one.labels for one in found if one.metric is definitions.PROBLEMS]
        ended = [one for one in self._last if not leads or (one.metric is definitions.PROBLEMS and one.labels not in current)]
        self._last = found
        return [*found, *(one._replace(value=0.0) for one in ended)]


class SystemCollector(Collector):
    """Queries the actors on each scrape. Scrapes are unauthenticated, so it queries at most once per `watch_ms`.

    While no actor responds, a scrape returns only the problem `silent`. Handler metrics require the system's token.
    """

    def __init__(self, system: LocatedSystem) -> None:
        """Take the first sample. Raises `Unavailable` or `NotAuthorized` if the system cannot be queried."""
        self._watch, self._lock = _watch(system, 0.0), threading.Lock()
        self._samples, self._samples_s = self._sample(), monotonic()
        self._registry = CollectorRegistry()
        self._registry.register(self)

    def text(self) -> str:
        return prometheus_client.generate_latest(self._registry).decode()

    def serve(self, host: str, port: int) -> str:
        """Serve scrapes in a background thread, and return the listen address. Raises `OSError`."""
        server, _ = prometheus_client.start_http_server(port, host, self._registry)
        return join_address(host, server.server_port)

    def collect(self) -> Iterable[prometheus_client.Metric]:
        with self._lock:
            if monotonic() - self._samples_s >= DEFAULT_LIMITS.watch_ms / 1000:
                try:
                    self._samples = self._sample()
                except TrilogueError as error:  # The system is down, or the token has expired.
                    self._samples = [*definitions.samples_of_problems(self._labels, [SILENT.problem(str(error))])]
                self._samples_s = monotonic()
            samples = self._samples
        families: dict[str, prometheus_client.Metric] = {}
        for metric, name, labels, value in samples:
            if metric.name not in families:
                family = definitions.PREFIX + metric.name.removesuffix("_total")
                families[metric.name] = prometheus_client.Metric(family, metric.help, metric.kind)
            families[metric.name].add_sample(name, labels, value)
        return families.values()

    @property
    def _labels(self) -> dict[str, str]:
        return definitions.system_labels(self._watch.poller.name, self._watch.poller.cluster)

    def _sample(self) -> list[MetricSample]:
        look = asyncio.run(self._watch.look())
        labels = self._labels
        of_actors = [sample for one in look.status["actors"].values() for sample in definitions.samples_of(labels, one)]
        return of_actors + _of_whole_system(labels, look)
