"""The classes that Ray runs as actors, each around one of trilogue's own, and the address book that it passes to them.

Ray exports a class by name and keeps its constructor arguments for restarts. An actor therefore runs the code installed on its
node, which may be one version older or newer than the code that created it. So the names and arguments of these classes and
methods must not change (see ``trilogue.cluster``). Add new settings as fields of the dataclass arguments (``config.by_name``).

Every actor process imports this module at each start, so each class imports its implementation lazily.
"""

import asyncio
import logging
import math
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from trilogue.actors.config import SessionConfig, StoreConfig, by_name
from trilogue.actors.net.addresses import join_address
from trilogue.actors.protocol.errors import DataError, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.event_log import begin_logs
from trilogue.actors.runtime.process import aligned_delay_s, defer_collections, end_process, settle_process, spawn
from trilogue.actors.runtime.tasks import shielded
from trilogue.client.connection.discovery import name_of_system
from trilogue.client.connection.ray_calls import await_ray
from trilogue.cluster.config.addresses import outward_address
from trilogue.cluster.config.settings import ANY_HOST, LOOPBACK
from trilogue.cluster.control.ray_deployment import RayDeployment
from trilogue.cluster.control.state import NoResponseYet
from trilogue.cluster.files import Desired
from trilogue.cluster.machines import host_of_unstarted, this_host
from trilogue.cluster.metrics.definitions import MetricSample, RayExport, samples_of, system_labels
from trilogue.cluster.ray_support.former_ray import BookWithFormerRay, refuse_if_moved
from trilogue.cluster.ray_support.node_tasks import setup_s
from trilogue.cluster.ray_support.runtime_envs import RUNTIME_ENV, setup_failure
from trilogue.cluster.status_types import AnyActorStatus

if TYPE_CHECKING:
    from trilogue.actors.session import actor as session_actor
    from trilogue.actors.store import actor as store_actor
    from trilogue.cluster.control import supervisor
    from trilogue.cluster.metrics.exporter import LeaderSampler

logger = logging.getLogger(__name__)

PROBLEMS_EVERY_MS: Final = 15_000


@dataclass(frozen=True, slots=True)
class Place:
    """The location of an actor's process. `logs` is the directory where Ray writes its output."""

    address: str
    pid: int
    host: str
    logs: str
    __reduce__ = by_name


class _Remote:
    """Base of the thin wrappers that Ray runs. A wrapper has only the remotely called methods, and delegates to the real actor.

    The real class is hidden from Ray, because Ray would intercept all its methods, even in local calls. Ray would also
    intercept the function that evaluates a class's hints, so the wrappers have no hints at class level.
    """

    def __init__(self, actor: store_actor.StoreActor | session_actor.SessionActor | supervisor.Supervisor) -> None:
        self._actor = actor

    async def ready(self) -> str:
        """Return the actor's address once it is listening. Raises `DataError` if the actor is a store that cannot serve."""
        return await self._actor.ready()

    async def place(self) -> Place:
        address = await self._actor.ready()
        try:
            logs = os.path.dirname(os.readlink("/proc/self/fd/2"))
        except OSError:
            logs = ""
        return Place(address, os.getpid(), this_host(), logs)

    async def status(self) -> AnyActorStatus:
        return await self._actor.status()


def _start_logs_and_metrics(remote: _Remote, data: str, system: str, cluster: str, name: str) -> None:
    """Start this process's logging and metrics. Without `data`, it writes no file of events."""
    if data:
        begin_logs(data, system, name)

    async def sample() -> list[MetricSample]:
        return list(samples_of(system_labels(system, cluster), await remote._actor.status()))

    spawn(_export(sample), "metrics")


async def _export(sample: Callable[[], Awaitable[list[MetricSample]]], poll_ms: int = 0) -> None:
    """Export metrics to Ray periodically.

    `sample` is called at most once every `poll_ms`. Errors are logged, not raised.
    """
    export, clock = RayExport(), asyncio.get_running_loop().time
    latest: list[MetricSample] = []
    polled_s = -math.inf
    while True:
        await asyncio.sleep(aligned_delay_s(DEFAULT_LIMITS.metrics_ms / 1000))
        try:
            if clock() - polled_s >= poll_ms / 1000:
                latest, polled_s = [], clock()
                latest = await sample()
            export.put(latest)
        except Exception as error:
            logger.warning("metrics are left out: %r", error)


class StoreActor(_Remote):
    def __init__(self, config: StoreConfig) -> None:
        from trilogue.actors.host_checks import further_checks
        from trilogue.actors.store import actor as store_actor
        from trilogue.cluster.health.guard_reports import guard_facts

        further_checks.append(guard_facts)
        refuse_if_moved(config.data, config.cluster_id, config.ray_moves)
        _start_logs_and_metrics(self, config.data, config.system, config.cluster_id, config.name)
        super().__init__(store_actor.StoreActor(replace(config, listen=_listen_here(config.listen))))


class SessionActor(_Remote):
    def __init__(self, config: SessionConfig, book: RayAddressBook) -> None:
        from trilogue.actors.session import actor as session_actor

        refuse_if_moved(config.data, config.cluster_id, config.ray_moves)
        _start_logs_and_metrics(self, config.data, config.system, config.cluster_id, config.name)
        own_book = BookWithFormerRay(book, config.data) if config.ray_moves else book
        super().__init__(session_actor.SessionActor(replace(config, listen=_listen_here(config.listen)), own_book))
        spawn(defer_collections(), "garbage collections")


class Supervisor(_Remote):
    """The Supervisor as a Ray actor. It creates the other actors through Ray."""

    def __init__(self, desired: Desired, here: str, name: str) -> None:
        from trilogue.cluster.control import supervisor

        refuse_if_moved(desired.data, desired.record.cluster, desired.record.ray_moves)
        _start_logs_and_metrics(self, desired.data, desired.record.label, desired.record.cluster, name)
        own, book = replace(desired, host=_host_here(desired.host)), RayAddressBook(desired.record.namespace)
        book.names_slow_nodes = True
        self._supervisor = supervisor.Supervisor(own, book, deployment_of(desired, here), name=name)
        super().__init__(self._supervisor)
        labels = system_labels(desired.record.label, desired.record.cluster)
        spawn(_export_whole_system(self._supervisor, labels), "metrics of the whole system")

    async def where(self) -> dict[str, Any]:
        return await self._supervisor.where()

    async def desired(self) -> Desired:
        return await self._supervisor.desired()

    async def rest(self) -> None:
        await self._supervisor.rest()


class Worker:
    """A handler worker as a Ray actor. After a failure Ray restarts its process; after `stop` it exits permanently."""

    _may_run_anywhere = False  # A restart would not move a worker that the user has tied to a node.
    _preferred = cast(Sequence[dict[str, list[str]]], ())  # The selectors of the lasting nodes, if Ray has an autoscaler.
    _avoided = cast(dict[str, list[str]] | None, None)  # What the worker's first selector excludes, if it is of that form.

    def __init__(self, group: Any, namespace: str, place: int, places: int) -> None:
        import ray

        from trilogue.client import Client
        from trilogue.client.connection.projects import detach
        from trilogue.cluster.steps.ray_steps import own_ray_work
        from trilogue.durable.workers.worker_thread import WorkerThread

        # Make any client that a handler opens connect to the worker's own system.
        os.environ["TRILOGUE_NAME"] = name_of_system(namespace)
        for name in ("TRILOGUE_ADDRESS", "TRILOGUE_TOKEN_FILE", "TRILOGUE_TLS_DIR"):
            os.environ.pop(name, None)
        detach()
        settle_process()
        self._thread = WorkerThread(group, Client(connect_timeout_s=math.inf), place, places, own_ray_work)
        self._moves_because, self._is_stopped = "", False
        spreads = bool(self._may_run_anywhere or self._preferred) and 0 < place == places - 1
        spawn(_move_when_due(self, namespace, group.name if spreads else None), "watch of the node")
        spawn(self._live(ray.get_runtime_context().current_actor), f"worker of {group.name}")

    async def _live(self, handle: Any) -> None:
        import ray

        try:
            await self.ended()
        finally:
            await asyncio.sleep(DEFAULT_LIMITS.wait_look_ms / 1000)  # Let the responses to `ready` and `ended` be sent first.
        await asyncio.to_thread(ray.kill, handle, no_restart=True)

    async def ready(self) -> None:
        await shielded(asyncio.wrap_future(self._thread.ready))

    async def stop(self) -> None:
        self._moves_because, self._is_stopped = "", True
        self._thread.stop()

    async def ended(self) -> None:
        await shielded(asyncio.wrap_future(self._thread.ended))
        if self._moves_because:
            end_process(self._moves_because)


async def _move_when_due(worker: Worker, namespace: str, group_to_spread: str | None) -> None:
    """When the worker must leave its node, let it finish its running calls and then restart."""
    from trilogue.cluster.autoscaling import until_move_is_due

    reason = await until_move_is_due(namespace, group_to_spread, worker._preferred, worker._avoided)
    worker._moves_because = "" if worker._is_stopped else reason
    worker._thread.stop()


async def _export_whole_system(actor: supervisor.Supervisor, labels: dict[str, str]) -> None:
    """While this Supervisor leads, export the groups' metrics and the problems. No worker could report that none is left."""
    sampler: LeaderSampler | None = None

    def sample_in_thread(leads: bool, address: str) -> list[MetricSample]:
        nonlocal sampler
        from trilogue.cluster.metrics.exporter import LeaderSampler
        from trilogue.cluster.running.locate import LocatedSystem

        trust = actor.trust
        sampler = sampler or LeaderSampler(LocatedSystem([address], trust.token, None, trust.token_file, trust.tls), labels)
        return sampler.sample(leads=leads)

    async def sample() -> list[MetricSample]:
        status = await actor.status()
        has_started = {one["state"] for one in status["partitions"].values()} == {"open"}
        if sampler is None and not (status["leads"] and has_started):  # Its imports would slow the system's start.
            return []
        return await asyncio.to_thread(sample_in_thread, status["leads"], status["address"])

    await asyncio.sleep(PROBLEMS_EVERY_MS / 1000)
    await _export(sample, PROBLEMS_EVERY_MS)


class RayAddressBook:
    """Resolves actor names to addresses through Ray. It can be pickled, and caches Ray's handles, which survive actor restarts.

    An address may be stale, so the process that listens there must prove with the token that it belongs to this system.
    """

    def __init__(self, namespace: str) -> None:
        self.names_slow_nodes = False  # That costs further calls to Ray's head, so only a Supervisor does it.
        self._namespace = namespace
        self._handles: dict[str, Any] = {}

    def __reduce__(self) -> tuple[type[RayAddressBook], tuple[str]]:
        return RayAddressBook, (self._namespace,)

    async def address_of(self, name: str) -> str:
        """Return the actor's "host:port". Raises `Unavailable` while Ray cannot resolve it."""
        import ray

        handle: Any = self._handles.get(name)
        try:
            async with asyncio.timeout(DEFAULT_LIMITS.ray_answer_ms / 1000):
                if handle is None:
                    handle = self._handles[name] = await await_ray(partial(ray.get_actor, name, namespace=self._namespace))
                address: str = await handle.ready.remote()
                return address
        except TimeoutError:
            host = await self._slow_host(handle)
            why = f"waits for {host}, which may still be installing {RUNTIME_ENV}" if host else "does not respond yet"
            raise NoResponseYet(f"{name} {why}") from None
        except ValueError:
            raise Unavailable(f"{name} does not exist yet") from None
        except ray.exceptions.RayTaskError as error:
            raise Unavailable(f"{name} cannot serve: {error.cause}") from None
        except DataError as error:
            raise Unavailable(f"{name} cannot serve: {error}") from None
        except ray.exceptions.RayError as error:
            # A dead actor's handle stays dead, even after a new actor has taken its name.
            self._handles.pop(name, None)
            if isinstance(error, ray.exceptions.RuntimeEnvSetupError):
                host = await self._slow_host(handle)
                raise Unavailable(f"{name} cannot start: {host or 'its node'} {setup_failure(error)}") from None
            raise Unavailable(f"{name} is restarting ({type(error).__name__})") from None

    async def _slow_host(self, handle: Any) -> str:
        may_install = self.names_slow_nodes and handle is not None and setup_s()
        return await asyncio.to_thread(host_of_unstarted, handle) if may_install else ""


def deployment_of(desired: Desired, here: str) -> RayDeployment:
    return RayDeployment(desired, here, (StoreActor, SessionActor, Supervisor), RayAddressBook(desired.record.namespace))


def _listen_here(listen: str) -> str:
    host, _, port = listen.rpartition(":")
    return join_address(_host_here(host.strip("[]")), int(port))


def _host_here(host: str) -> str:
    """Return the host to listen on. A wildcard host is replaced by this machine's address on the network."""
    if host not in ANY_HOST:
        return host
    own = this_host()
    return outward_address() if own in LOOPBACK else own
