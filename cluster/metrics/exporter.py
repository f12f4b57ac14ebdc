"""`trilogue metrics`: serve all metrics of a system at one address, for Ray clusters without Ray's exporter."""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
from collections.abc import Iterable
from time import monotonic

import prometheus_client
from prometheus_client.registry import Collector, CollectorRegistry

from trilogue.actors.net.addresses import join_address
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.cluster.locate import LocatedSystem
from trilogue.cluster.metrics.definitions import PARKED_COUNTED_MAX, PREFIX, MetricSample, samples_of, samples_of_group
from trilogue.cluster.status import StatusPoller
from trilogue.durable.management import group_status, operator_commands
from trilogue.durable.management.failure_counts import status_with_failures


class SystemCollector(Collector):
    """Queries the actors on each scrape. Scrapes are unauthenticated, so it queries at most once per `watch_ms`.

    While no actor responds, a scrape returns no metrics. Handler metrics require the system's token.
    """

    def __init__(self, system: LocatedSystem) -> None:
        """Take the first sample. Raises `Unavailable` or `NotAuthorized` if the system cannot be queried."""
        self._poller, self._lock = StatusPoller(system), threading.Lock()
        self._groups: list[group_status.GroupStatus] = []
        self._groups_s = -math.inf
        self._samples, self._samples_s = asyncio.run(self._sample()), monotonic()
        self._registry = CollectorRegistry()
        self._registry.register(self)

    def text(self) -> str:
        """Return all metrics in the Prometheus text format."""
        return prometheus_client.generate_latest(self._registry).decode()

    def serve(self, host: str, port: int) -> str:
        """Serve scrapes in a background thread, and return the listen address. Raises `OSError`."""
        server, _ = prometheus_client.start_http_server(port, host, self._registry)
        return join_address(host, server.server_port)

    def collect(self) -> Iterable[prometheus_client.Metric]:
        with self._lock:
            if monotonic() - self._samples_s >= DEFAULT_LIMITS.watch_ms / 1000:
                self._samples = []
                with contextlib.suppress(Unavailable):
                    self._samples = asyncio.run(self._sample())
                self._samples_s = monotonic()
            samples = self._samples
        families: dict[str, prometheus_client.Metric] = {}
        for metric, name, labels, value in samples:
            if metric.name not in families:
                family = PREFIX + metric.name.removesuffix("_total")
                families[metric.name] = prometheus_client.Metric(family, metric.help, metric.kind)
            families[metric.name].add_sample(name, labels, value)
        return families.values()

    async def _sample(self) -> list[MetricSample]:
        status = await self._poller.status()
        system = self._poller.system
        limits = DEFAULT_LIMITS
        if system.trust.rights is None and monotonic() - self._groups_s >= limits.handlers_metrics_ms / 1000:
            self._groups, self._groups_s = [], monotonic()
            with contextlib.suppress(Unavailable, TimeoutError):
                async with asyncio.timeout(2 * limits.status_ms / 1000), system.client() as client:
                    groups = await operator_commands.groups(client)
                    self._groups = await asyncio.gather(
                        *(status_with_failures(client, name, parked_max=PARKED_COUNTED_MAX) for name in groups)
                    )
        name = self._poller.name
        of_actors = [sample for one in status["actors"].values() for sample in samples_of(name, one)]
        return of_actors + [sample for one in self._groups for sample in samples_of_group(name, one)]
