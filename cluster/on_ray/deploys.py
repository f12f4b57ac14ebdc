"""Replaces a group's workers on Ray with new ones, one by one.

The new worker starts first, so the old one keeps running if the new code cannot start. But suppose that the old one has the
only GPU. It then stops first, provided that all new workers will fit, and that the new code has loaded once without the GPU. If
a new worker still fails, the stopped ones are started again. Workers that the nodes cannot hold are refused at once, unless an
autoscaler may add nodes. No wait for resources is unlimited.

With an autoscaler, workers prefer the lasting nodes (``autoscaling``). If they all fit there, the room on other nodes is
disregarded. A worker that no lasting node could hold gets no selector. Nor does one that needs a new node at once, which any
autoscaler then adds, whatever labels its configuration has.

Workers do not start on *outdated* nodes, which have a lower wire version than the deploying program. The nodes are asked only
after a failure, or before old workers stop first. The deploy then begins again, with a selector that excludes them.
"""

import contextlib
import logging
import time
from collections.abc import Collection, Mapping
from typing import Any, Final

import ray
from ray import cloudpickle
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from trilogue.actors.net.handshake import VERSION
from trilogue.actors.protocol.errors import LaunchError, UsageError, counted
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client.connection.discovery import SUPERVISORS
from trilogue.cluster.autoscaling import avoidances, matches_any, preferences, scaling_of
from trilogue.cluster.files import ClusterRecord
from trilogue.cluster.machines import draining_nodes, free_resources, living_nodes
from trilogue.cluster.on_ray import shipping, workers
from trilogue.cluster.on_ray.startup import call_actor
from trilogue.cluster.on_ray.worker_homes import WorkerHome
from trilogue.cluster.on_ray.workers import Blueprint, Resources, WorkerActor, WorkerOrigin, wanted_by
from trilogue.cluster.ray_support.node_tasks import QUIET_S, NodeTasks, setup_s, wait_until_installed
from trilogue.cluster.running.locate import wait_for
from trilogue.durable.handlers.group import Group

logger = logging.getLogger(__name__)

FIXED_OPTIONS: Final = {"name", "namespace", "max_concurrency", "max_task_retries", "get_if_exists"}
PLACEMENT_S_MAX: Final = 900.0
"""How long a worker may wait for a new node. The installation of its runtime environment does not count."""
BUSY_S_MAX: Final = 60.0
"""How long a worker may wait for resources that other work uses, if no autoscaler can add any."""
RELEASE_MS: Final = 3_000
"""How long Ray may take to report the resources of a stopped worker as free."""


def deploy(group: Group, count: int, options: dict[str, Any], home: WorkerHome) -> list[WorkerActor]:
    """Start `count` workers on the connected Ray, replacing the group's previous ones. Raises `UsageError` or `LaunchError`."""
    if fixed := FIXED_OPTIONS & options.keys():
        raise UsageError(f"{', '.join(sorted(fixed))}: trilogue sets this option itself, so leave it out")
    if home.only_on:
        options = {**options, "resources": {f"node:{home.only_on}": 0.001, **(options.get("resources") or {})}}
    blueprint = Blueprint(group.name, home.namespace, shipping.pack(group), options, home.system)
    try:
        return _Deploy(blueprint, count).run()
    except LaunchError:
        if not (outdated := _outdated_nodes()):
            raise
    logger.warning("%s avoids the nodes that are not upgraded yet: deploy it again once all are", group.name)
    selector = {"ray.io/node-id": f"!in({','.join(sorted(outdated))})", **(options.get("label_selector") or {})}
    return _Deploy(blueprint._replace(options={**options, "label_selector": selector}), count, outdated).run()


def _outdated_nodes() -> set[str]:
    """Return the ids of the nodes that answer in time, and have a lower wire version than this program."""
    tasks = NodeTasks(living_nodes(), workers.wire_version())
    with contextlib.suppress(LaunchError):  # A node may have no trilogue at all.
        tasks.collect(DEFAULT_LIMITS.machine_answer_ms / 1000)
    return {node.node_id for node, version in tasks.results.items() if version < VERSION}


def _is_placed_by_user(options: Mapping[str, Any]) -> bool:
    strategy = options.get("scheduling_strategy") or ""
    return not isinstance(strategy, str) or any(map(options.get, ("label_selector", "fallback_strategy", "placement_group")))


def _record_of(namespace: str) -> ClusterRecord | None:
    """Return the record of the system on this Ray, or None if no Supervisor responds here."""
    for name in SUPERVISORS:
        with contextlib.suppress(ValueError, ray.exceptions.RayError):
            if found := call_actor(ray.get_actor(name, namespace), "desired"):
                record: ClusterRecord = found[0].record
                return record
    return None


class _Deploy:
    def __init__(self, blueprint: Blueprint, count: int, outdated: Collection[str] = ()) -> None:
        self._blueprint, self._count = blueprint, count
        self._outdated = outdated
        self._wanted = wanted_by(blueprint.options)
        self._old = workers.actors_of(blueprint.namespace, blueprint.group)
        self._displaced: list[WorkerOrigin | None] = []  # The old workers that were stopped for the worker that is starting.
        self._is_tried = False
        listed: Any = ray.nodes
        usable = (node for node in listed() if node["Alive"] and node["NodeID"] not in outdated)
        self._totals: dict[str, Resources] = {node["NodeID"]: node["Resources"] for node in usable}
        self._nodes = living_nodes()
        self._scaling = scaling_of(self._nodes)
        self._may_grow = self._scaling.adds
        self._only_on: set[str] | None = {*self._totals} if outdated else None  # The nodes whose room counts, if not all do.
        record = _record_of(blueprint.namespace) if self._scaling.releases else None
        self._preferred = preferences(record, self._nodes, self._scaling)
        self._avoided = avoidances(record, self._nodes, self._scaling)
        self._lasting = {node.node_id for node in self._nodes if matches_any(self._preferred, node)}

    def _with_selectors(self, blueprint: Blueprint) -> Blueprint:
        """Decide on the selectors. Only a worker that reserves resources may need a new node."""
        wanted, lasting = wanted_by(blueprint.options), [has for node, has in self._totals.items() if node in self._lasting]
        if _is_placed_by_user(blueprint.options) or not workers.count_fitting(wanted, lasting):
            return blueprint
        return blueprint._replace(preferred=self._preferred, avoided=self._avoided if wanted else None)

    def _count_only_lasting_nodes_if_enough(self) -> None:
        self._only_on = self._lasting
        if workers.count_fitting(self._wanted, self._free_without([one.origin() for one in self._old])) < self._count:
            self._only_on = None

    def _counted(self, nodes: Mapping[str, Resources]) -> dict[str, Resources]:
        return {node: has for node, has in nodes.items() if self._only_on is None or node in self._only_on}

    def run(self) -> list[WorkerActor]:
        blueprint = self._with_selectors(self._blueprint)
        if blueprint.preferred:
            self._count_only_lasting_nodes_if_enough()
        if (most := workers.count_fitting(self._wanted, self._totals.values())) < self._count and not self._may_grow:
            nodes, remedy = ("upgraded nodes", "upgrade more") if self._outdated else ("nodes", "add nodes")
            raise LaunchError(f"{self._demand()}, and the {nodes} of this Ray can hold {most}: ask for less, or {remedy}")
        started: list[WorkerActor] = []
        replacing = 0  # The first new workers have replaced old ones, and stay even if a later one fails.
        try:
            for place in range(self._count):
                has_room = self._make_room(self._count - place)
                started.append((blueprint if has_room else self._blueprint).create(place, self._count))
                self._wait_until_placed(started[-1], has_room)
                started[-1].until_ready()
                if self._displaced or self._old:
                    replacing = len(started)
                    workers.stop_all([] if self._displaced else [self._old.pop(0)])
                    self._displaced = []
        except BaseException as error:
            for one in started[replacing:]:
                one.kill()
            self._restore(error)
            raise
        workers.stop_all(self._old)
        return started

    def _demand(self) -> str:
        return f"{self._blueprint.group} needs {counted(self._count, 'worker')} with {workers.in_words(self._wanted)} each"

    def _free(self) -> Mapping[str, Resources]:
        if (free := free_resources()) is None:
            total: Any = ray.available_resources
            return {"": total()}
        draining = draining_nodes()
        return {node: has for node, has in self._counted(free).items() if node not in draining}

    def _has_room(self) -> bool:
        return workers.count_fitting(self._wanted, self._free().values()) > 0

    def _make_room(self, missing: int) -> bool:
        """Stop old workers until the next new one fits, if all `missing` ones then do. Return whether it fits."""
        while not self._has_room():
            origins = [one.origin() for one in self._old]
            if not origins or workers.count_fitting(self._wanted, self._free_without(origins)) < missing:
                return False
            self._try_code()
            self._displaced.append(origins[0])
            workers.stop_all([self._old.pop(0)])
            wait_for(self._has_room, RELEASE_MS)
        return True

    def _free_without(self, origins: list[WorkerOrigin | None]) -> list[Resources]:
        """Return the free resources of each node once these workers have stopped. An unknown worker may hold anything."""
        known = [one for one in origins if one is not None]
        if len(known) < len(origins) or "" in (free := self._free()):
            return [*self._counted(self._totals).values()]
        return workers.with_released(free, [(one.node, wanted_by(one.blueprint.options)) for one in known])

    def _try_code(self) -> None:
        """Load the code on a node that could run the workers. Raises `LaunchError`."""
        if self._is_tried:
            return
        self._is_tried = True

        if _outdated_nodes() & self._totals.keys():
            raise LaunchError("some nodes have an older trilogue than this program: upgrade them first")

        def load(code: bytes) -> None:
            cloudpickle.loads(code).prepare()

        blueprint = self._blueprint
        node = next(node for node, has in self._counted(self._totals).items() if workers.count_fitting(self._wanted, [has]))
        wait_until_installed([one for one in living_nodes() if one.node_id == node], blueprint.options.get("runtime_env"))
        task: Any = ray.remote(num_cpus=0, max_retries=0, max_calls=1)(load)
        task = task.options(
            runtime_env=blueprint.options.get("runtime_env"),
            scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=True),
        )
        try:
            ray.get(task.remote(blueprint.code), timeout=PLACEMENT_S_MAX)
        except ray.exceptions.RayError as error:
            raise workers.start_error(blueprint.group, error) from error

    def _wait_until_placed(self, worker: WorkerActor, has_room: bool) -> None:
        limit_s = PLACEMENT_S_MAX if has_room or self._may_grow else BUSY_S_MAX
        why = "`ray status` shows what it waits for" if has_room else f"{self._demand()}, and Ray has too few of them free"
        deadline = time.monotonic() + limit_s
        runtime_env, installed = self._blueprint.options.get("runtime_env"), set[str]()
        look_s = QUIET_S if setup_s(runtime_env) else DEFAULT_LIMITS.machine_answer_ms / 1000
        while not worker.is_placed_within(min(look_s, max(0.0, deadline - time.monotonic()))):
            node = worker.intended_node() if setup_s(runtime_env) else None
            if node is not None and node.node_id not in installed and self._may_hold(node.node_id):
                installed.add(node.node_id)
                began_s = time.monotonic()
                wait_until_installed([node], runtime_env)
                deadline = time.monotonic() + max(deadline - began_s, BUSY_S_MAX)
                continue
            if time.monotonic() >= deadline:
                raise LaunchError(f"{worker.name} has not started within {limit_s:g} s: {why}")
            logger.warning("%s has not started yet: %s", worker.name, why)

    def _may_hold(self, node: str) -> bool:
        """Return whether the node could hold a worker, or has joined since. While no node has room, Ray may name any node."""
        return node not in self._totals or workers.count_fitting(self._wanted, [self._totals[node]]) > 0

    def _restore(self, error: BaseException) -> None:
        """Start the workers again that were stopped in vain, and add the outcome to `error`."""
        try:
            for origin in self._displaced:
                if origin is None:
                    raise LaunchError("they did not respond")
                worker = self._with_selectors(origin.blueprint).create(*origin.slot)
                self._wait_until_placed(worker, has_room=False)
                worker.until_ready()
        except LaunchError as second:
            raise LaunchError(f"{error}. The former workers were stopped, and do not start again: {second}") from error
