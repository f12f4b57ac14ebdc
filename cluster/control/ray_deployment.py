"""Creates and stops a system's actors on Ray, and distributes its ClusterRecord to the machines. ``placement`` picks the nodes.

Actors are named, detached, and restarted without limit. Ray never retries a call, because a retry could repeat its effect.
Actors reserve no CPU unless the operator configures it, so they can run beside the user's work.
"""

import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from trilogue.actors.config import AddressBook
from trilogue.actors.protocol.errors import DataError, Unavailable
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.process import end_process
from trilogue.client.connection.ray_calls import call_ray
from trilogue.cluster import autoscaling, directory_owners, files, machines
from trilogue.cluster.config import addresses, placement
from trilogue.cluster.config.placement import RayNode, fitting
from trilogue.cluster.control.state import session_config, store_config
from trilogue.cluster.files import STANDBY, SUPERVISOR, ClusterRecord, Desired, Places, session_names, store_names
from trilogue.cluster.machines import System, living_nodes, on_each
from trilogue.cluster.ray_support.former_ray import HAS_MOVED
from trilogue.cluster.ray_support.node_tasks import NodeTasks, setup_s
from trilogue.cluster.ray_support.runtime_envs import RUNTIME_ENV

logger = logging.getLogger(__name__)

ACTOR_OPTIONS: Final[dict[str, Any]] = {
    "lifetime": "detached",
    "max_restarts": -1,
    "max_task_retries": 0,
    "num_cpus": 0,
    "memory": files.MEMORY_DEFAULT,
    "max_concurrency": 64,
    "get_if_exists": True,
}


def create_actor(cls: type, arguments: Sequence[Any], node: str, *, soft: bool = False, **options: Any) -> Any:
    """Create an actor on `node` and return its handle. If the affinity is `soft`, Ray may choose another node."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    remote: Any = ray.remote(num_cpus=0)(cls)
    affinity = NodeAffinitySchedulingStrategy(node_id=node, soft=soft)
    return remote.options(**ACTOR_OPTIONS | options, scheduling_strategy=affinity).remote(*arguments)


def _marked(nodes: list[RayNode]) -> list[RayNode]:
    return autoscaling.marked(nodes, autoscaling.scaling_of(nodes))


class RayDeployment:
    """Implements the Supervisor's `Deployment` protocol on Ray. `here` is the id of the node where the system was started.
    `classes` are the actor classes of a store, a SessionActor and a Supervisor."""

    def __init__(self, desired: Desired, here: str, classes: tuple[type, type, type], book: AddressBook) -> None:
        self._desired = desired
        self._here = here
        self._classes = classes
        self._book = book
        self._hosts = dict(desired.places.hosts)
        self._refused: set[str] = set()  # new machines that could not get stores since the last call of `machines`
        self._searched: set[str] = set()  # newly joined machines that have reported their stores
        self._found: dict[str, str] = {}  # store -> the newly joined machine that holds it
        self._leaving: frozenset[str] = frozenset()  # machines to evacuate although no operator has drained them
        self._zones: dict[str, str] = {}
        self._releasable: dict[str, str] | None = None

    def machines(self) -> dict[str, bool]:
        """Map each live machine to whether it must be evacuated: Ray is draining it, or it does not match `--on`.

        Spot machines without stores are left out, so that the system does not grow onto them. So are the machines that the
        autoscaler may release, unless they match `--on`.
        """
        record, living = self._desired.record, living_nodes()
        scaling = autoscaling.scaling_of(living)
        living = autoscaling.marked(living, scaling)
        self._releasable = autoscaling.releasable_machines(living) if scaling.releases else None
        homes = {*self._hosts.values()}
        nodes = [node for node in living if node.host in homes or not (node.is_avoided(record) or node.is_left_alone(record))]
        hosts, fit = {node.host for node in nodes}, {node.host for node in fitting(record, nodes)}
        self._leaving = machines.draining_machines(nodes) | hosts - fit
        absent = {host: zone for host, zone in self._zones.items() if host in self._hosts.values() and host not in hosts}
        self._zones = absent | placement.zones_of(nodes)
        # A refused machine counts as newly joined afterwards, so that it is not tried again at once.
        refused, self._refused = self._refused, set()
        return {host: host in self._leaving for host in hosts - refused}

    def zones(self) -> dict[str, str]:
        """Return the zone of each machine that has one, as of the last call of `machines`."""
        return self._zones

    def releasable(self) -> dict[str, str] | None:
        """Return the `releasable_machines` as of the last call of `machines`, or None if no autoscaler releases nodes."""
        return self._releasable

    def create(self, name: str, others: Sequence[str] = (), *, is_needed: bool = False) -> Any:
        """Create the actor if it is missing. Return its handle, or None while its machine is down or being evacuated.

        `others` are the machines of the running actors of the same kind. A store that `is_needed` is created even on a machine
        that is being evacuated.
        """
        nodes = living_nodes()
        node = self._node_for(name, nodes, others, is_needed=is_needed)
        if node is None:
            return None
        record, (store, session, supervisor) = self._desired.record, self._classes
        options: dict[str, Any] = {"name": name, "namespace": record.namespace}
        if name in (SUPERVISOR, STANDBY):
            # There may be no other Supervisor to recreate this one. So use soft affinity, which lets Ray restart it on any
            # node, if possible on a lasting one.
            options |= autoscaling.supervisor_options(self.moved(record), nodes, autoscaling.scaling_of(nodes))
            return create_actor(supervisor, (self._desired, self._here, name), node, soft=True, **options)
        # Use hard affinity, because Ray may ignore soft affinity and put several actors on one node. If the actor's node is
        # lost, Ray reports the actor as dead, and the Supervisor recreates it on a live node.
        options |= {"num_cpus": record.cpus, "memory": record.memory}
        if name in self._hosts:
            return create_actor(store, [store_config(self._desired, name)], node, **options)
        return create_actor(session, (session_config(self._desired, name), self._book), node, **options)

    def lacking(self) -> str:
        record, nodes = self._desired.record, living_nodes()
        actors = Counter(self._node_for(name, nodes) for name in (*store_names(record), *session_names(record)))
        return placement.lacking(record, actors, nodes, machines.free_resources() or {})

    def _node_for(self, name: str, nodes: list[RayNode], others: Sequence[str] = (), *, is_needed: bool = False) -> str | None:
        """Return the id of the node that should run the actor, or None if no node is suitable."""
        record = self._desired.record
        usable = [node for node in fitting(record, nodes) if node.host not in (*record.drained, *self._leaving)]
        homes = [node for node in usable if node.host in self._hosts.values()]
        if name in (SUPERVISOR, STANDBY):
            homes = [*(node for node in self._lasting(usable, nodes) if node.node_id == self._here), *homes]
            taken = others or [node.host for node in homes[:1] if name == STANDBY]
            return placement.first_node_outside(taken, homes) or self._here
        if name in self._hosts:
            self._find_moved_store(name, nodes)
            return placement.node_of(name, self._hosts, nodes if is_needed else usable)
        return placement.spread_over(session_names(record).index(name), homes or self._lasting(usable, nodes) or usable, others)

    def _lasting(self, some: list[RayNode], nodes: list[RayNode]) -> list[RayNode]:
        unused = {node.node_id for node in _marked(nodes) if node.is_left_alone(self.moved(self._desired.record))}
        return [node for node in some if node.node_id not in unused]

    def end(self, name: str) -> None:
        """Kill the actor, unless Ray's head is silent. Ray does not restart it, but `create` may create it again."""
        import ray

        with contextlib.suppress(ValueError, Unavailable, ray.exceptions.RayError):
            # Two calls, so that a look-up which returns with the head kills nothing.
            actor = call_ray(partial(ray.get_actor, name, namespace=self._desired.record.namespace))
            call_ray(partial(ray.kill, actor, no_restart=True))

    def moved(self, record: ClusterRecord) -> ClusterRecord:
        """Return `record` updated with the machine where each store was last found."""
        if (places := record.places) is None:
            return record
        hosts = {name: self._hosts.get(name, host) for name, host in places.hosts.items()}
        return record._replace(places=Places(hosts, places.ports))

    def change(self, record: ClusterRecord, token: str = "") -> Desired:
        """Write the record and `token` to all machines with stores, then adopt the record.

        New stores are first assigned their machines and ports.
        """
        nodes = living_nodes()
        here = next((node for node in nodes if node.node_id == self._here), nodes[0])
        requested = record.places.hosts if record.places is not None else {}
        hosts = placement.plan(record, _marked(nodes), here, {**requested, **self._hosts})
        if record.on != self._desired.record.on:
            placement.check_on(record, hosts, nodes)
        known = self._desired.places.ports
        new = [name for name in files.actor_names(record) if name not in known]
        places = Places(hosts, known | addresses.choose_ports(new, self._desired.host, 0, {}))
        record = record._replace(places=places, changes=record.changes + 1)
        homes = [node for node in nodes if node.host in hosts.values()]
        joining = [node for node in homes if node.host not in self._hosts.values()]
        self._check_certificates(joining, record)
        self._check_new(joining)
        self._write(homes, machines.keep, self._desired.data, System(record, token or self._desired.token))
        if token:
            self._use_tokens(System(record, token), self._others_with_data(nodes))
        if (run_file := files.find_run_file(Path(self._desired.data))) is not None:  # Commands on new machines need this file.
            self._write(homes, machines.note, run_file)
        return self.adopt(record)

    def _check_certificates(self, nodes: list[RayNode], record: ClusterRecord) -> None:
        """Raise `Unavailable` if a node lacks the certificates. Nobody could reach its stores, not even to read their logs."""
        for node in nodes if record.tls else ():
            try:
                on_each([node], machines.check_tls, record)
            except DataError:
                self._refused = {node.host}
                raise Unavailable(
                    f"{node.host} gets no stores until it has usable certificates: copy {record.tls} to it from another machine"
                ) from None

    def _check_new(self, nodes: list[RayNode]) -> None:
        """Raise `Unavailable` or `WrongCluster`, unless each of these nodes says that no other system has its directory."""
        if not nodes:
            return
        tasks = NodeTasks(nodes, directory_owners.other_system_in, (self._desired.data, self._desired.record.cluster))
        tasks.collect(DEFAULT_LIMITS.machine_answer_ms / 1000)
        if refused := [node for node in nodes if tasks.results.get(node) != ""]:
            self._refused = {node.host for node in refused}
            if other := tasks.results.get(first := refused[0]):
                raise files.taken_error(f"{self._desired.data} on {first.host}", other)
            raise Unavailable(f"{first.host} gets no stores yet, because it {tasks.why_silent(first)}")

    def _write(self, nodes: list[RayNode], task: Callable[..., None], *arguments: object) -> None:
        """Run a task that writes into the data directory, except on machines where that belongs to another system."""
        data, cluster = self._desired.data, self._desired.record.cluster
        for host, other in on_each(nodes, directory_owners.unless_taken, data, cluster, task, *arguments).items():
            if other:
                logger.warning("%s", files.taken_error(f"{data} on {host}", other))

    def newest(self) -> Desired:
        """Adopt the newest record found on the machines, with its tokens, and update machines that have older tokens."""
        nodes = living_nodes()
        # If none of the stores' known machines is alive, ask all nodes.
        homes = [node for node in nodes if node.host in self._hosts.values()] or nodes
        own, results = self._desired.record, on_each(homes, machines.system_in, self._desired.data)
        known = [system for system in results.values() if system is not None and system.record.cluster == own.cluster]
        newest = max(known, key=lambda system: system.rank, default=None)
        if newest is None and (silent := {node.host for node in homes} - results.keys()):
            # This Supervisor's own record may be as old as the system's start.
            why = f"may still be installing {RUNTIME_ENV}" if setup_s() else "has not answered"
            logger.warning("waits for the record on %s, which %s", min(silent), why)
            raise Unavailable(f"{min(silent)} {why}, and no other machine has the record")
        if own.token_changes > (newest.record.token_changes if newest is not None else 0):
            raise Unavailable("no machine with the newest token responds")
        if newest is not None and newest.record.token_changes:
            self._use_tokens(newest, [*homes, *self._others_with_data(nodes)])
        return self.adopt(newest.record if newest is not None else own)

    def _others_with_data(self, nodes: list[RayNode]) -> list[RayNode]:
        """Return this node and the node that started the system. Both may have the token file even if they have no store."""
        return [node for node in nodes if node.node_id == self._here or node.host == machines.this_host()]

    def _use_tokens(self, system: System, nodes: list[RayNode]) -> None:
        record = self._desired.record._replace(token_changes=system.record.token_changes)
        self._desired = replace(self._desired, record=record, token=system.token)
        on_each(nodes, machines.renew, self._desired.data, system)

    def adopt(self, record: ClusterRecord) -> Desired:
        """Adopt an already persisted record if it is newer than the current one. Ends a Supervisor of a former Ray."""
        if record.ray_moves > self._desired.record.ray_moves:
            end_process(HAS_MOVED)
        if record.changes > self._desired.record.changes and record.places is not None:
            self._desired = replace(self._desired, record=record)
            self._hosts = dict(record.places.hosts)
        return self._desired

    def _find_moved_store(self, name: str, nodes: list[RayNode]) -> None:
        """If the store's machine is down, look for the store on newly joined machines, in case its address has changed."""
        live = {node.host for node in nodes}
        if self._hosts[name] in live:
            return
        if joined := live - self._searched - set(self._hosts.values()):
            data = Path(self._desired.data)
            results = machines.stores_on(self._desired.record, data, [node for node in nodes if node.host in joined])
            self._found |= {store: host for host, stores in results.items() for store in stores}
            self._searched |= results.keys()  # Machines that did not respond are queried again.
        # Ray takes a minute to notice a lost machine. Until then, that machine's stores stay assigned to it, even if their
        # directories are found elsewhere.
        self._hosts |= {store: host for store, host in self._found.items() if host in live and self._hosts[store] not in live}
        self._searched &= live
