"""The one place where trilogue's classes become Ray actors, with every option spelled out.

Actors are named, detached, and restarted without end. Ray never repeats a call, which could do something twice. They reserve no
CPU in Ray unless the operator asks for it, so that they run beside a user's own work. ``placement`` decides where they run.

Ray exports a class by its name, and keeps the arguments of its constructor for restarts. So an actor runs the program of its
own node, and that may be one version older or newer than its creator. Therefore the names and arguments of these classes and
methods do not change. New settings are fields of the dataclasses among the arguments (``config.by_name``).

Every actor's process imports this module at each start and restart, so each class imports its own implementation.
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
from trilogue.actors.logs import begin_logs
from trilogue.actors.process import put_off_collections, settle_process, spawn, until_beat_s
from trilogue.actors.protocol.errors import DataError, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.wire import join_address
from trilogue.client.discovery import name_of_system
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
from trilogue.cluster.placement import (
    Node,
    apart_from,
    check_on,
    choose_ports,
    fitting,
    lacking,
    node_of,
    outward_address,
    own_directory,
    plan,
    spread_over,
)
from trilogue.cluster.settings import ANY_HOST, LOOPBACK
from trilogue.cluster.watch.metrics import RayExport, samples_of

if TYPE_CHECKING:
    from trilogue.actors.session import actor as session_actor
    from trilogue.actors.store import actor as store_actor
    from trilogue.cluster import supervisor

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
"""For the workers of handlers; the user's options come on top."""


@dataclass(frozen=True, slots=True)
class Place:
    """Where an actor's process is. `logs` is the directory where Ray keeps its output."""

    address: str
    pid: int
    host: str
    logs: str
    __reduce__ = by_name


class _Remote:
    """The class that Ray gets: it has only the methods that are called through Ray, and passes them on to the real actor.

    Ray wraps every method of its class, also for calls within the object. So it never gets the real class.
    """

    _actor: store_actor.StoreActor | session_actor.SessionActor | supervisor.Supervisor

    async def ready(self) -> str:
        """The actor's address, as soon as it listens. Raises the `DataError` of a store that cannot serve."""
        return await self._actor.ready()

    async def place(self) -> Place:
        """Where the actor's process is, as soon as it is `ready`."""
        address = await self._actor.ready()
        try:
            logs = os.path.dirname(os.readlink("/proc/self/fd/2"))
        except OSError:
            logs = ""
        return Place(address, os.getpid(), _node_host(), logs)

    async def status(self) -> dict[str, Any]:
        """The actor's status, for people."""
        return await self._actor.status()


def _be_watched(remote: _Remote, data: str, system: str, name: str) -> None:
    """Begin this process's logs and metrics. An older version has named no `data`."""
    if data:
        begin_logs(data, system, name)
    spawn(_export(system, lambda: remote._actor.status()), "metrics")


async def _export(system: str, status: Callable[[], Awaitable[dict[str, Any]]], ask_ms: int = 0) -> None:
    """Hand Ray the metrics of a status, which is asked for every `ask_ms` at most. No error of this ends the actor."""
    export, clock = RayExport(), asyncio.get_running_loop().time
    said, asked_s = dict[str, Any](), -math.inf
    while True:
        await asyncio.sleep(until_beat_s(DEFAULT_LIMITS.metrics_ms / 1000))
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
        spawn(put_off_collections(), "garbage collections")


class Supervisor(_Remote):
    """The Supervisor, which creates actors through Ray."""

    _actor: supervisor.Supervisor

    def __init__(self, desired: Desired, here: str, name: str) -> None:
        from trilogue.cluster import supervisor

        _be_watched(self, desired.data, desired.record.label, name)
        own = replace(desired, host=_host_here(desired.host))
        self._actor = supervisor.Supervisor(own, RayAddressBook(desired.record.namespace), Deployment(desired, here), name=name)

    async def where(self) -> dict[str, Any]:
        """Where the system is: {"addresses", "token", "cluster", "actors"}."""
        return await self._actor.where()

    async def desired(self) -> Desired:
        """The system as it is to be now."""
        return await self._actor.desired()

    async def rest(self) -> None:
        """Stop creating, ordering and ending actors."""
        await self._actor.rest()


class Worker:
    """A worker of handlers. If it fails, its process ends, and Ray restarts it; if it is stopped, it ends for good."""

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
            await asyncio.sleep(DEFAULT_LIMITS.wait_look_ms / 1000)  # the answers to `ready` and `ended` leave first
        await asyncio.to_thread(ray.kill, handle, no_restart=True)

    async def ready(self) -> None:
        """Returns as soon as it works."""
        await asyncio.shield(asyncio.wrap_future(self._thread.ready))

    async def stop(self) -> None:
        """Let it end after its commits."""
        self._thread.stop()

    async def ended(self) -> None:
        """Returns when it has ended."""
        await asyncio.shield(asyncio.wrap_future(self._thread.ended))


async def _export_group(group: str, system: str) -> None:
    from trilogue.client import Client
    from trilogue.client.handlers import operating

    async def status() -> dict[str, Any]:
        async with Client() as client:
            return await operating.status(client, group)

    await _export(system or NO_NAME, status, DEFAULT_LIMITS.handlers_metrics_ms)


class Gateway:
    """The gateway that `up --http` leaves on a machine. `policy` has the remaining fields of its `Wish`."""

    def __init__(self, system: str, data: str, host: str, port: int, keys: list[str], origins: list[str], *policy: Any) -> None:
        from trilogue.cluster.asking import locate
        from trilogue.cluster.commands.gateway import Wish, serve

        begin_logs(data, system, "gateway")
        self._url: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        spawn(serve(locate(None, Path(data)), Wish(host, port, keys, origins, *policy), self._url.set_result), "gateway")

    async def ready(self) -> str:
        """Its URL, as soon as it serves."""
        return await asyncio.shield(self._url)


def create_gateway(record: ClusterRecord, node: str, *arguments: Any) -> Any:
    """Create the gateway of this node; return its handle."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    remote: Any = ray.remote(num_cpus=0)(Gateway)
    options = OPTIONS | {"scheduling_strategy": NodeAffinitySchedulingStrategy(node_id=node, soft=False)}
    return remote.options(name=GATEWAYS + node, namespace=record.namespace, **options).remote(record.label, *arguments)


class RayAddressBook:
    """Finds actors by name through Ray. Can be pickled; keeps handles, which stay valid when an actor restarts.

    An address may be old. So an actor that answers there must prove by the token that it belongs to this system.
    """

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        self._handles: dict[str, Any] = {}

    def __reduce__(self) -> tuple[type[RayAddressBook], tuple[str]]:
        return RayAddressBook, (self._namespace,)

    async def address_of(self, name: str) -> str:
        """The actor's "host:port". Raises `Unavailable` while Ray cannot say it."""
        import ray

        try:
            async with asyncio.timeout(DEFAULT_LIMITS.ray_answer_ms / 1000):
                handle: Any = self._handles.get(name)
                if handle is None:  # Ray's look-up blocks
                    handle = self._handles[name] = await asyncio.to_thread(ray.get_actor, name, namespace=self._namespace)
                address: str = await handle.ready.remote()
                return address
        except TimeoutError:
            raise Unavailable(f"{name} does not answer yet") from None
        except ValueError:
            raise Unavailable(f"{name} is not there yet") from None
        except ray.exceptions.RayTaskError as error:
            raise Unavailable(f"{name} cannot serve: {error.cause}") from None
        except DataError as error:
            raise Unavailable(f"{name} cannot serve: {error}") from None
        except ray.exceptions.RayError as error:
            # A dead actor's handle stays dead, even when another one has taken its name.
            self._handles.pop(name, None)
            raise Unavailable(f"{name} is restarting ({type(error).__name__})") from None


# ---------------------------------------------------------------------- creating


class Deployment:
    """The Supervisor's `Deployment`, done by Ray. `here` is the id of the node where the system was started.

    Every method may block but `moved` and `adopt`.
    """

    def __init__(self, desired: Desired, here: str) -> None:
        self._desired, self._here = desired, here
        self._hosts = dict(desired.places.hosts)
        self._searched: set[str] = set()  # machines that joined, and have said which stores they have
        self._found: dict[str, str] = {}  # store -> the one of them that has it
        self._leaving: frozenset[str] = frozenset()  # machines that are to be emptied, and that nobody has drained

    def machines(self) -> dict[str, bool]:
        """Each living machine, and whether it is to be emptied: Ray will end it soon, or it lacks what was asked for."""
        nodes = living_nodes()
        machines = {node.host for node in nodes}
        self._leaving = ending_machines(nodes) | machines - {node.host for node in fitting(self._desired.record, nodes)}
        return {machine: machine in self._leaving for machine in machines}

    def create(self, name: str, others: Sequence[str] = (), *, is_needed: bool = False) -> Any:
        """Create the actor unless it exists; return its handle, or None while its machine is away or to be emptied.

        `others` are the machines of the running actors of its kind. A store that `is_needed` is created wherever it is.
        """
        node = self._node_for(name, living_nodes(), others, is_needed=is_needed)
        if node is None:
            return None
        if name in (SUPERVISOR, STANDBY):
            # Only a wish, so that Ray restarts it anywhere: it may be the only one when its machine is lost.
            return self._actor(Supervisor, name, node, True, self._desired, self._here, name)
        if name in self._hosts:
            return self._actor(StoreActor, name, node, False, self._store(name))
        # Not a soft wish: Ray may ignore that, and has put three actors on one node so. When a node is lost, Ray says that the
        # actor is dead, and the Supervisor creates it again, on a living node.
        book = RayAddressBook(self._desired.record.namespace)
        return self._actor(SessionActor, name, node, False, self._session(name), book)

    def lacking(self) -> str:
        """Which node has too little free for what Ray is to reserve there, in one line; empty if all have enough."""
        record, nodes = self._desired.record, living_nodes()
        names = (*store_names(record), *session_names(record))
        return lacking(record, Counter(self._node_for(name, nodes) for name in names), nodes, free_resources())

    def _node_for(self, name: str, nodes: list[Node], others: Sequence[str] = (), *, is_needed: bool = False) -> str | None:
        """The id of the node where the actor is to run now; None while there is none."""
        record = self._desired.record
        usable = [node for node in fitting(record, nodes) if node.host not in (*record.drained, *self._leaving)]
        homes = [node for node in usable if node.host in self._hosts.values()]
        if name in (SUPERVISOR, STANDBY):
            homes = [*(node for node in usable if node.node_id == self._here), *homes]
            return apart_from(others or [node.host for node in homes[:1] if name == STANDBY], homes) or self._here
        if name in self._hosts:
            self._find(name, nodes)
            return node_of(name, self._hosts, nodes if is_needed else usable)
        return spread_over(session_names(record).index(name), homes or usable, others)

    def end(self, name: str) -> None:
        """End the actor. Ray does not restart it; `create` may create it again."""
        import ray

        with contextlib.suppress(ValueError, ray.exceptions.RayError):
            ray.kill(ray.get_actor(name, namespace=self._desired.record.namespace), no_restart=True)

    def moved(self, record: ClusterRecord) -> ClusterRecord:
        """The record with the machine where each store was found last."""
        places = record.places
        if places is None or all(self._hosts.get(name, host) == host for name, host in places.hosts.items()):
            return record
        hosts = {name: self._hosts.get(name, host) for name, host in places.hosts.items()}
        return record._replace(places=Places(hosts, places.ports))

    def change(self, record: ClusterRecord, token: str = "") -> Desired:
        """Give new stores their places, write the record down on each machine that has stores, and use it from now on."""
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
        if (run_file := find_run_file(Path(self._desired.data))) is not None:  # for commands on machines that are new
            on_each(homes, note, run_file)
        return self.adopt(record)

    def newest(self) -> Desired:
        """Use the newest record that the machines have. (Ray restarts a Supervisor with the first one.)"""
        nodes = living_nodes()
        homes = [node for node in nodes if node.host in self._hosts.values()] or nodes  # all may have been replaced since
        own, answers = self._desired.record, on_each(homes, system_in, self._desired.data).values()
        known = [system for system in answers if system is not None and system.record.cluster == own.cluster]
        newest = max(known, key=lambda system: system.rank, default=None)
        if own.token_changes > (newest.record.token_changes if newest is not None else 0):
            raise Unavailable("no machine answers that has the newest token")
        if newest is not None and newest.record.token_changes:
            self._use_tokens(newest, [*homes, *self._others_with_data(nodes)])
        return self.adopt(newest.record if newest is not None else own)

    def _others_with_data(self, nodes: list[Node]) -> list[Node]:
        """The nodes that may have the token file without having a store: this one, and the one where the system was started."""
        return [node for node in nodes if node.node_id == self._here or node.host == _node_host()]

    def _use_tokens(self, system: System, nodes: list[Node]) -> None:
        record = self._desired.record._replace(token_changes=system.record.token_changes)
        self._desired = replace(self._desired, record=record, token=system.token)
        on_each(nodes, renew, self._desired.data, system)

    def adopt(self, record: ClusterRecord) -> Desired:
        """Use this record, which is written down already, if it is newer."""
        if record.changes > self._desired.record.changes and record.places is not None:
            self._desired = replace(self._desired, record=record)
            self._hosts = dict(record.places.hosts)
        return self._desired

    def _find(self, name: str, nodes: list[Node]) -> None:
        """If the store's machine is away, look for the store on those that have joined: it may be back with another address."""
        there = {node.host for node in nodes}
        if self._hosts[name] in there:
            return
        joined = there - self._searched - set(self._hosts.values())
        if joined:
            data = Path(self._desired.data)
            answers = stores_on(self._desired.record, data, [node for node in nodes if node.host in joined])
            self._found |= {store: host for host, stores in answers.items() for store in stores}
            self._searched |= answers.keys()  # the others are asked again
        # Ray takes a minute to notice that a machine is gone. Until then its stores may be seen elsewhere, and are not moved.
        moved = {store: host for store, host in self._found.items() if host in there and self._hosts[store] not in there}
        self._hosts |= moved
        self._searched &= there

    def _actor(self, cls: type, name: str, node: str, is_wish: bool, *arguments: Any) -> Any:
        """Create an actor of this class on this node; if `is_wish`, Ray may take another node."""
        import ray
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        record = self._desired.record
        remote: Any = ray.remote(num_cpus=0)(cls)
        more = {
            "namespace": record.namespace,
            "scheduling_strategy": NodeAffinitySchedulingStrategy(node_id=node, soft=is_wish),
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
    """Where to listen: instead of "every interface" this machine's own address, which other machines can use."""
    if host not in ANY_HOST:
        return host
    own = _node_host()
    return outward_address() if own in LOOPBACK else own


def _node_host() -> str:
    import ray

    own_address: Any = ray.util.get_node_ip_address
    return str(own_address())
