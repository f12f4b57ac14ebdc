"""Wraps trilogue's classes as Ray actors, and sets all their Ray options.

Actors are named, detached, and restarted without limit. Ray never retries a call, because a retry could repeat its effect.
Actors reserve no CPU unless the operator configures it, so they can run beside the user's work. ``placement`` picks nodes.

Ray exports a class by name and keeps its constructor arguments for restarts. An actor therefore runs the code installed on its
node, which may be one version older or newer than its creator's. The names and arguments of these classes and methods must not
change. Add new settings as fields of the dataclass arguments (``config.by_name``).

Every actor process imports this module at each start, so each class imports its implementation lazily.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from trilogue.actors.config import NOBODY, SessionConfig, StoreConfig, by_name
from trilogue.actors.net.addresses import join_address
from trilogue.actors.protocol.errors import DataError, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.event_log import begin_logs
from trilogue.actors.runtime.process import aligned_delay_s, defer_collections, settle_process, spawn
from trilogue.client.connection.discovery import name_of_system
from trilogue.cluster.config.placement import (
    RayNode,
    check_on,
    first_node_outside,
    fitting,
    lacking,
    node_of,
    own_directory,
    plan,
    spread_over,
)
from trilogue.cluster.config.ports import choose_ports, outward_address
from trilogue.cluster.config.settings import ANY_HOST, LOOPBACK
from trilogue.cluster.files import (
    GATEWAYS,
    MEMORY_DEFAULT,
    NO_NAME,
    STANDBY,
    SUPERVISOR,
    ClusterRecord,
    Desired,
    Places,
    actor_names,
    find_run_file,
    session_names,
    store_names,
)
from trilogue.cluster.machines import (
    System,
    ending_machines,
    free_resources,
    keep,
    living_nodes,
    note,
    on_each,
    renew,
    stores_on,
    system_in,
)
from trilogue.cluster.metrics.definitions import RayExport, samples_of

if TYPE_CHECKING:
    from trilogue.actors.session import actor as session_actor
    from trilogue.actors.store import actor as store_actor
    from trilogue.cluster.control import supervisor

logger = logging.getLogger(__name__)

OPTIONS: Final[dict[str, Any]] = {
    "lifetime": "detached",
    "max_restarts": -1,
    "max_task_retries": 0,
    "num_cpus": 0,
    "memory": MEMORY_DEFAULT,
    "max_concurrency": 64,
    "get_if_exists": True,
}
WORKER_OPTIONS: Final[dict[str, Any]] = {**OPTIONS, "get_if_exists": False, "scheduling_strategy": "SPREAD"}
"""Ray options for handler workers. The user's options override them."""


@dataclass(frozen=True, slots=True)
class Place:
    """The location of an actor's process. `logs` is the directory where Ray writes its output."""

    address: str
    pid: int
    host: str
    logs: str
    __reduce__ = by_name


class _Remote:
    """Base of the classes passed to Ray. It has only the remotely called methods, and delegates them to the real actor. Ray
    wraps every method of an actor class, even for calls within the object, so the real class is kept from it."""

    _actor: store_actor.StoreActor | session_actor.SessionActor | supervisor.Supervisor

    async def ready(self) -> str:
        """Return the actor's address once it is listening. Raises the `DataError` of a store that cannot serve."""
        return await self._actor.ready()

    async def place(self) -> Place:
        """Return the location of the actor's process once it is `ready`."""
        address = await self._actor.ready()
        try:
            logs = os.path.dirname(os.readlink("/proc/self/fd/2"))
        except OSError:
            logs = ""
        return Place(address, os.getpid(), _node_host(), logs)

    async def status(self) -> dict[str, Any]:
        return await self._actor.status()


def _be_watched(remote: _Remote, data: str, system: str, name: str) -> None:
    """Start this process's logging and metrics. `data` is empty if an older version created the actor."""
    if data:
        begin_logs(data, system, name)
    spawn(_export(system, lambda: remote._actor.status()), "metrics")


async def _export(system: str, status: Callable[[], Awaitable[dict[str, Any]]], ask_ms: int = 0) -> None:
    """Export metrics to Ray periodically, polling `status` at most every `ask_ms`. Errors are only logged."""
    export, clock = RayExport(), asyncio.get_running_loop().time
    said, asked_s = dict[str, Any](), -math.inf
    while True:
        await asyncio.sleep(aligned_delay_s(DEFAULT_LIMITS.metrics_ms / 1000))
        try:
            if clock() - asked_s >= ask_ms / 1000:
                said, asked_s = {}, clock()
                said = await status()
            export.put(samples_of(system, said))
        except Exception as error:
            logger.warning("metrics are left out: %r", error)


class StoreActor(_Remote):
    """A StoreActor that listens on its Ray node."""

    def __init__(self, config: StoreConfig) -> None:
        from trilogue.actors.store import actor as store_actor

        _be_watched(self, config.data, config.system, config.name)
        self._actor = store_actor.StoreActor(replace(config, listen=_listen_here(config.listen)))


class SessionActor(_Remote):
    """A SessionActor that listens on its Ray node."""

    def __init__(self, config: SessionConfig, book: RayAddressBook) -> None:
        from trilogue.actors.session import actor as session_actor

        _be_watched(self, config.data, config.system, config.name)
        self._actor = session_actor.SessionActor(replace(config, listen=_listen_here(config.listen)), book)
        spawn(defer_collections(), "garbage collections")


class Supervisor(_Remote):
    """The Supervisor as a Ray actor. It creates the other actors through Ray."""

    _actor: supervisor.Supervisor

    def __init__(self, desired: Desired, here: str, name: str) -> None:
        from trilogue.cluster.control import supervisor

        _be_watched(self, desired.data, desired.record.label, name)
        own = replace(desired, host=_host_here(desired.host))
        self._actor = supervisor.Supervisor(own, RayAddressBook(desired.record.namespace), Deployment(desired, here), name=name)

    async def where(self) -> dict[str, Any]:
        """Return the system's discovery record: {"addresses", "token", "cluster", "actors"}."""
        return await self._actor.where()

    async def desired(self) -> Desired:
        """Return the system's current desired state."""
        return await self._actor.desired()

    async def rest(self) -> None:
        """Stop creating and killing actors, and stop assigning partitions."""
        await self._actor.rest()


class Worker:
    """A handler worker as a Ray actor. After a failure Ray restarts its process; after `stop` it exits permanently."""

    def __init__(self, group: Any, namespace: str, place: int, places: int) -> None:
        import ray

        from trilogue.client import Client
        from trilogue.client.handlers.worker import WorkerThread

        os.environ["TRILOGUE_NAME"] = name_of_system(namespace)  # also for clients that handlers open
        for name in ("TRILOGUE_ADDRESS", "TRILOGUE_TOKEN_FILE", "TRILOGUE_TLS_DIR"):
            os.environ.pop(name, None)
        settle_process()
        self._thread = WorkerThread(group, Client(), place, places)
        spawn(self._live(ray.get_runtime_context().current_actor), f"worker of {group.name}")
        if place == 0:
            spawn(_export_group(group.name, name_of_system(namespace)), "metrics")

    async def _live(self, handle: Any) -> None:
        import ray

        try:
            await self.ended()
        finally:
            await asyncio.sleep(DEFAULT_LIMITS.wait_look_ms / 1000)  # Let the responses to `ready` and `ended` be sent first.
        await asyncio.to_thread(ray.kill, handle, no_restart=True)

    async def ready(self) -> None:
        """Return once the worker is running."""
        await asyncio.shield(asyncio.wrap_future(self._thread.ready))

    async def stop(self) -> None:
        """Request the worker to exit after its pending commits."""
        self._thread.stop()

    async def ended(self) -> None:
        """Return once the worker has exited."""
        await asyncio.shield(asyncio.wrap_future(self._thread.ended))


async def _export_group(group: str, system: str) -> None:
    from trilogue.client import Client
    from trilogue.client.handlers import operating

    async def status() -> dict[str, Any]:
        async with Client() as client:
            return await operating.status(client, group)

    await _export(system or NO_NAME, status, DEFAULT_LIMITS.handlers_metrics_ms)


class Gateway:
    """The gateway that `up --http` runs on a machine. `policy` holds the remaining fields of its `GatewayOptions`."""

    def __init__(self, system: str, data: str, host: str, port: int, keys: list[str], origins: list[str], *policy: Any) -> None:
        from trilogue.cluster.gateway.standalone import GatewayOptions, serve
        from trilogue.cluster.locate import locate

        begin_logs(data, system, "gateway")
        self._url: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        spawn(
            serve(locate(None, Path(data)), GatewayOptions(host, port, keys, origins, *policy), self._url.set_result), "gateway"
        )

    async def ready(self) -> str:
        """Return the gateway's URL once it is serving."""
        return await asyncio.shield(self._url)


def create_gateway(record: ClusterRecord, node: str, *arguments: Any) -> Any:
    """Create the gateway actor on `node` and return its handle."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    remote: Any = ray.remote(num_cpus=0)(Gateway)
    options = OPTIONS | {"scheduling_strategy": NodeAffinitySchedulingStrategy(node_id=node, soft=False)}
    return remote.options(name=GATEWAYS + node, namespace=record.namespace, **options).remote(record.label, *arguments)


class RayAddressBook:
    """Resolves actor names through Ray. Picklable. It caches handles, which stay valid when an actor restarts. An address may
    be stale, so the actor that responds there must prove with the token that it belongs to this system."""

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        self._handles: dict[str, Any] = {}

    def __reduce__(self) -> tuple[type[RayAddressBook], tuple[str]]:
        return RayAddressBook, (self._namespace,)

    async def address_of(self, name: str) -> str:
        """Return the actor's "host:port". Raises `Unavailable` while Ray cannot resolve it."""
        import ray

        try:
            async with asyncio.timeout(DEFAULT_LIMITS.ray_answer_ms / 1000):
                handle: Any = self._handles.get(name)
                if handle is None:  # `ray.get_actor` blocks.
                    handle = self._handles[name] = await asyncio.to_thread(ray.get_actor, name, namespace=self._namespace)
                address: str = await handle.ready.remote()
                return address
        except TimeoutError:
            raise Unavailable(f"{name} does not respond yet") from None
        except ValueError:
            raise Unavailable(f"{name} does not exist yet") from None
        except ray.exceptions.RayTaskError as error:
            raise Unavailable(f"{name} cannot serve: {error.cause}") from None
        except DataError as error:
            raise Unavailable(f"{name} cannot serve: {error}") from None
        except ray.exceptions.RayError as error:
            # A dead actor's handle stays dead, even after a new actor has taken its name.
            self._handles.pop(name, None)
            raise Unavailable(f"{name} is restarting ({type(error).__name__})") from None


# ---------------------------------------------------------------------- creating


class Deployment:
    """Implements the Supervisor's `Deployment` protocol on Ray. `here` is the id of the node where the system was started.
    Every method except `moved` and `adopt` may block."""

    def __init__(self, desired: Desired, here: str) -> None:
        self._desired, self._here = desired, here
        self._hosts = dict(desired.places.hosts)
        self._searched: set[str] = set()  # newly joined machines that have reported their stores
        self._found: dict[str, str] = {}  # store -> the newly joined machine that holds it
        self._leaving: frozenset[str] = frozenset()  # machines to evacuate although no operator has drained them

    def machines(self) -> dict[str, bool]:
        """Map each live machine to whether it must be evacuated: Ray is draining it, or it does not match `--on`."""
        nodes = living_nodes()
        machines = {node.host for node in nodes}
        self._leaving = ending_machines(nodes) | machines - {node.host for node in fitting(self._desired.record, nodes)}
        return {machine: machine in self._leaving for machine in machines}

    def create(self, name: str, others: Sequence[str] = (), *, is_needed: bool = False) -> Any:
        """Create the actor if it is missing. Return its handle, or None while its machine is down or being evacuated.

        `others` are the machines of the running actors of the same kind. A store that `is_needed` is created even on a machine
        that is being evacuated.
        """
        node = self._node_for(name, living_nodes(), others, is_needed=is_needed)
        if node is None:
            return None
        if name in (SUPERVISOR, STANDBY):
            # Soft affinity lets Ray restart a Supervisor on any node: it may be the only one when its machine is lost.
            return self._actor(Supervisor, name, node, True, self._desired, self._here, name)
        if name in self._hosts:
            return self._actor(StoreActor, name, node, False, self._store(name))
        # Hard affinity, because Ray may ignore a soft one and put several actors on one node. When the node is lost, Ray
        # reports the actor as dead, and the Supervisor recreates it on a live node.
        book = RayAddressBook(self._desired.record.namespace)
        return self._actor(SessionActor, name, node, False, self._session(name), book)

    def lacking(self) -> str:
        """Return a one-line description of a node that lacks the resources to reserve, or "" if all have enough."""
        record, nodes = self._desired.record, living_nodes()
        names = (*store_names(record), *session_names(record))
        return lacking(record, Counter(self._node_for(name, nodes) for name in names), nodes, free_resources())

    def _node_for(self, name: str, nodes: list[RayNode], others: Sequence[str] = (), *, is_needed: bool = False) -> str | None:
        """Return the id of the node that should run the actor, or None if no node is suitable."""
        record = self._desired.record
        usable = [node for node in fitting(record, nodes) if node.host not in (*record.drained, *self._leaving)]
        homes = [node for node in usable if node.host in self._hosts.values()]
        if name in (SUPERVISOR, STANDBY):
            homes = [*(node for node in usable if node.node_id == self._here), *homes]
            return first_node_outside(others or [node.host for node in homes[:1] if name == STANDBY], homes) or self._here
        if name in self._hosts:
            self._find(name, nodes)
            return node_of(name, self._hosts, nodes if is_needed else usable)
        return spread_over(session_names(record).index(name), homes or usable, others)

    def end(self, name: str) -> None:
        """Kill the actor. Ray does not restart it, but `create` may create it again."""
        import ray

        with contextlib.suppress(ValueError, ray.exceptions.RayError):
            ray.kill(ray.get_actor(name, namespace=self._desired.record.namespace), no_restart=True)

    def moved(self, record: ClusterRecord) -> ClusterRecord:
        """Return `record` updated with the machine where each store was last found."""
        places = record.places
        if places is None or all(self._hosts.get(name, host) == host for name, host in places.hosts.items()):
            return record
        hosts = {name: self._hosts.get(name, host) for name, host in places.hosts.items()}
        return record._replace(places=Places(hosts, places.ports))

    def change(self, record: ClusterRecord, token: str = "") -> Desired:
        """Assign machines and ports to new stores, write the record to every machine with stores, and adopt it."""
        nodes = living_nodes()
        here = next((node for node in nodes if node.node_id == self._here), nodes[0])
        asked = record.places.hosts if record.places is not None else {}
        hosts = plan(record, nodes, here, {**asked, **self._hosts})
        if record.on != self._desired.record.on:
            check_on(record, hosts, nodes)
        known = self._desired.places.ports
        new = [name for name in actor_names(record) if name not in known]
        places = Places(hosts, known | choose_ports(new, self._desired.host, 0, {}))
        record = record._replace(places=places, changes=record.changes + 1)
        homes = [node for node in nodes if node.host in hosts.values()]
        on_each(homes, keep, self._desired.data, System(record, token or self._desired.token))
        if token:
            self._use_tokens(System(record, token), self._others_with_data(nodes))
        if (run_file := find_run_file(Path(self._desired.data))) is not None:  # Commands on new machines need the run file.
            on_each(homes, note, run_file)
        return self.adopt(record)

    def newest(self) -> Desired:
        """Adopt the newest record found on the machines, because Ray restarts a Supervisor with its original record."""
        nodes = living_nodes()
        homes = [node for node in nodes if node.host in self._hosts.values()] or nodes  # All the original machines may be gone.
        own, answers = self._desired.record, on_each(homes, system_in, self._desired.data).values()
        known = [system for system in answers if system is not None and system.record.cluster == own.cluster]
        newest = max(known, key=lambda system: system.rank, default=None)
        if own.token_changes > (newest.record.token_changes if newest is not None else 0):
            raise Unavailable("no machine with the newest token responds")
        if newest is not None and newest.record.token_changes:
            self._use_tokens(newest, [*homes, *self._others_with_data(nodes)])
        return self.adopt(newest.record if newest is not None else own)

    def _others_with_data(self, nodes: list[RayNode]) -> list[RayNode]:
        """Return the nodes that may hold the token file without a store: this node, and the one that started the system."""
        return [node for node in nodes if node.node_id == self._here or node.host == _node_host()]

    def _use_tokens(self, system: System, nodes: list[RayNode]) -> None:
        record = self._desired.record._replace(token_changes=system.record.token_changes)
        self._desired = replace(self._desired, record=record, token=system.token)
        on_each(nodes, renew, self._desired.data, system)

    def adopt(self, record: ClusterRecord) -> Desired:
        """Adopt an already persisted record if it is newer than the current one."""
        if record.changes > self._desired.record.changes and record.places is not None:
            self._desired = replace(self._desired, record=record)
            self._hosts = dict(record.places.hosts)
        return self._desired

    def _find(self, name: str, nodes: list[RayNode]) -> None:
        """If the store's machine is down, search newly joined machines for the store: the address may have changed."""
        there = {node.host for node in nodes}
        if self._hosts[name] in there:
            return
        joined = there - self._searched - set(self._hosts.values())
        if joined:
            data = Path(self._desired.data)
            answers = stores_on(self._desired.record, data, [node for node in nodes if node.host in joined])
            self._found |= {store: host for host, stores in answers.items() for store in stores}
            self._searched |= answers.keys()  # Machines that did not respond are queried again.
        # Ray takes a minute to notice a lost machine. Until then its stores are not moved, even if they are found elsewhere.
        moved = {store: host for store, host in self._found.items() if host in there and self._hosts[store] not in there}
        self._hosts |= moved
        self._searched &= there

    def _actor(self, cls: type, name: str, node: str, is_options: bool, *arguments: Any) -> Any:
        """Create an actor of class `cls` on `node`. If `is_options`, the affinity is soft and Ray may choose another node."""
        import ray
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        record = self._desired.record
        remote: Any = ray.remote(num_cpus=0)(cls)
        more = {
            "namespace": record.namespace,
            "scheduling_strategy": NodeAffinitySchedulingStrategy(node_id=node, soft=is_options),
            **({} if cls is Supervisor else {"num_cpus": record.cpus, "memory": record.memory}),
        }
        return remote.options(name=name, **{**OPTIONS, **more}).remote(*arguments)

    def _store(self, name: str) -> StoreConfig:
        desired, record = self._desired, self._desired.record
        server = record.server_of(name)
        return StoreConfig(
            name=name,
            directory=own_directory(record, name, Path(desired.data)),
            cluster_id=record.cluster,
            log_id=record.log_id,
            partitions=record.partitions,
            token=desired.token,
            listen=join_address(desired.host, desired.places.ports.get(name, 0)),
            allow_tmpfs=desired.allow_tmpfs,
            url=server,
            credentials=desired.credentials if server else NOBODY,
            **self._for_all(),
        )

    def _session(self, name: str) -> SessionConfig:
        desired, record = self._desired, self._desired.record
        stores = store_names(record)
        return SessionConfig(
            name=name,
            partitions=record.partitions,
            cluster_id=record.cluster,
            log_id=record.log_id,
            stores=stores,
            copies=record.copies,
            min_copies=record.min_copies,
            token=desired.token,
            listen=join_address(desired.host, desired.places.ports.get(name, 0)),
            first_stores=stores[: record.first_stores],
            keep_s=record.keep_s,
            keep_bytes=record.keep_bytes,
            **self._for_all(),
        )

    def _for_all(self) -> dict[str, Any]:
        record = self._desired.record
        return {"data": self._desired.data, "system": record.label, "tls": record.tls, "mutual": record.mutual}


def _listen_here(listen: str) -> str:
    host, _, port = listen.rpartition(":")
    return join_address(_host_here(host.strip("[]")), int(port))


def _host_here(host: str) -> str:
    """Return the host to listen on, replacing a wildcard with this machine's externally reachable address."""
    if host not in ANY_HOST:
        return host
    own = _node_host()
    return outward_address() if own in LOOPBACK else own


def _node_host() -> str:
    import ray

    own_address: Any = ray.util.get_node_ip_address
    return str(own_address())
