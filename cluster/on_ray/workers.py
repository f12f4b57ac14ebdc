"""The Ray actors that run a group's workers, and how many of them fit into a cluster's resources.

An actor is named `worker/GROUP/SLOT/ID`. SLOT is the worker's index in its group. There is no coordinator: Ray restarts a
failed worker, and meanwhile the SessionActors give its shares to the others. One that does not stop when asked is killed.
"""

import contextlib
import io
import logging
import math
import os
import pickle  # noqa: TID251  # Ray pickles the workers' code in any case.
import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import ray

from trilogue.actors.net.handshake import VERSION
from trilogue.actors.protocol.errors import LaunchError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, WORKERS_MAX
from trilogue.client.connection import discovery
from trilogue.cluster import actor_classes, machines
from trilogue.cluster.autoscaling import Selector, avoiding_options, ray_options
from trilogue.cluster.config.placement import RayNode
from trilogue.cluster.control.ray_deployment import ACTOR_OPTIONS
from trilogue.cluster.files import GATEWAYS, WORKERS
from trilogue.cluster.on_ray.holds import Hold
from trilogue.cluster.ray_support.runtime_envs import setup_failure

type Resources = Mapping[str, float]
_PRECISION: Final = 1e-4  # Ray rounds amounts to this.


def wanted_by(options: Mapping[str, Any]) -> dict[str, float]:
    wanted = {"CPU": options.get("num_cpus"), "GPU": options.get("num_gpus"), "memory": options.get("memory")}
    wanted |= options.get("resources") or {}
    if accelerator := options.get("accelerator_type"):
        wanted[f"accelerator_type:{accelerator}"] = 0.001  # Ray turns the option into this resource.
    return {name: amount for name, amount in wanted.items() if amount}


def count_fitting(wanted: Resources, nodes: Iterable[Resources]) -> int:
    return sum(
        min((math.floor((has.get(name, 0) + _PRECISION) / amount) for name, amount in wanted.items()), default=WORKERS_MAX)
        for has in nodes
    )


def with_released(free: Mapping[str, Resources], released: Iterable[tuple[str, Resources]]) -> list[Resources]:
    """Return each node's free resources after some actors have stopped. `released` holds their node ids and resources."""
    nodes = {node: Counter(has) for node, has in free.items()}
    for node, resources in released:
        nodes.get(node, Counter()).update(resources)
    return [*nodes.values()]


def in_words(wanted: Resources) -> str:
    return " and ".join(f"{amount:,.12g} {name}" for name, amount in wanted.items()) or "a node"


logger = logging.getLogger(__name__)

WORKER_OPTIONS: Final = ACTOR_OPTIONS | {"get_if_exists": False, "scheduling_strategy": "SPREAD"}  # Defaults for `ray_options`.
PLACING_OPTIONS: Final = frozenset({"scheduling_strategy", "label_selector", "placement_group", "accelerator_type"})
LEAVE_S: Final = 0.5
"""How long a worker waits before it leaves a node that cannot run it. This bounds the rate of restarts."""


class Blueprint(NamedTuple):
    """What a group's workers are made from: the packed `code`, Ray's `options`, and the `system` if it is not on this Ray.

    On a cluster with an autoscaler, `preferred` selects the lasting nodes. If `avoided` is set, Ray is told that instead.
    """

    group: str
    namespace: str
    code: bytes
    options: dict[str, Any]
    system: discovery.OwnSystem | None
    preferred: Sequence[Selector] = ()
    avoided: Selector | None = None

    def create(self, place: int, places: int) -> WorkerActor:
        """Create a worker, without waiting for it."""
        name = f"{WORKERS}{self.group}/{place}/{secrets.token_hex(4)}"
        selectors = ray_options(self.preferred) if self.avoided is None else avoiding_options(self.avoided)
        options = WORKER_OPTIONS | selectors | self.options | {"name": name, "namespace": self.namespace}
        if "memory" not in self.options and wanted_by(self.options):
            # Any reservation keeps the node. The autoscaler adds none for memory if the node's group declares no amount.
            del options["memory"]
        return WorkerActor(_remote_class(self).options(**options).remote(self.namespace, place, places), name, self.namespace)


def wire_version() -> Callable[[], int]:
    """Return a function that returns the wire version of the node on which it runs. Being nested, it is pickled by value."""

    def version_here() -> int:
        from trilogue.actors.net import handshake

        return handshake.VERSION

    return version_here


def _remote_class(blueprint: Blueprint) -> Any:
    """Return an actor class that contains the code.

    Ray keeps a class for as long as its actors exist. It would put a large argument into the object store, where it is lost
    with the deploying program, so that the actor could not restart.

    The code names modules of trilogue that a node may lack until it is upgraded. There a new worker fails, and a restarted
    one exits, so that Ray restarts it on the next node in turn. That check uses only what each node has.
    """
    code, options, system = blueprint.code, blueprint.options, blueprint.system
    version, version_here = VERSION, wire_version()
    may_run_anywhere, preferred, avoided = PLACING_OPTIONS.isdisjoint(options), blueprint.preferred, blueprint.avoided

    class Worker(actor_classes.Worker):
        def __init__(self, namespace: str, place: int, places: int) -> None:
            if version_here() < version:
                if ray.get_runtime_context().was_current_actor_reconstructed:
                    time.sleep(LEAVE_S)
                    os._exit(1)
                raise RuntimeError("its node has an older trilogue than the deploying program: upgrade that node first")
            self._slot, self._may_run_anywhere = (place, places), may_run_anywhere and not preferred
            self._preferred = preferred if may_run_anywhere else ()
            self._avoided = avoided
            if system is not None:
                discovery.add_own(system)
            unpickler = pickle.Unpickler(io.BytesIO(code))  # noqa: S301
            group, self._classes = unpickler.load(), []
            with contextlib.suppress(Exception):  # The end, or a class that needs a module which this node lacks.
                while True:
                    self._classes.append(unpickler.load())
            super().__init__(group, namespace, place, places)

        async def origin(self) -> dict[str, Any]:
            context = ray.get_runtime_context()
            own = {**options, "runtime_env": dict(context.runtime_env)}
            made_from = {"code": code, "options": own, "system": system}
            return made_from | {"slot": self._slot, "node": context.get_node_id()}

    return ray.remote(num_cpus=0)(Worker)


class WorkerOrigin(NamedTuple):
    """How a running worker was made, except for trilogue's selectors, and on which node it runs."""

    blueprint: Blueprint
    slot: tuple[int, int]
    node: str


def start_error(name: str, error: Exception, host: str = "") -> LaunchError:
    """Return the error for a worker whose code has raised `error`, or whose machine `host` cannot install its packages."""
    if isinstance(error, ray.exceptions.RuntimeEnvSetupError):
        return LaunchError(f"{name} cannot start: {host or 'its node'} {setup_failure(error)}")
    why = str(error).strip().splitlines()[-1]
    advice = "; each node needs its modules, or a runtime_env with them" if "ModuleNotFoundError" in why else ""
    return LaunchError(f"{name} cannot start: {why}{advice}")


class WorkerActor:
    def __init__(self, handle: Any, name: str, namespace: str) -> None:
        self._handle = handle
        self.name = name
        self._namespace = namespace
        self._kill_at_s = math.inf

    def is_placed_within(self, timeout_s: float) -> bool:
        """Return whether Ray has run the actor's constructor by then, successfully or not."""
        return bool(ray.wait([self._handle.__ray_ready__.remote()], timeout=timeout_s)[0])

    def intended_node(self) -> RayNode | None:
        return machines.node_of_unstarted(self._handle)

    def until_ready(self) -> None:
        """Wait until the worker is running, however long its resources take to set up. Raises `LaunchError`."""
        ready = self._handle.ready.remote()
        while not ray.wait([ready], timeout=DEFAULT_LIMITS.machine_answer_ms / 1000)[0]:
            logger.warning("%s is still setting up its resources, or waits for the system", self.name)
        try:
            ray.get(ready)
        except ray.exceptions.RayError as error:
            raise start_error(self.name, error, machines.host_of_unstarted(self._handle)) from error

    def origin(self) -> WorkerOrigin | None:
        """Return how the worker was made, or None if it does not say."""
        try:
            found = ray.get(self._handle.origin.remote(), timeout=DEFAULT_LIMITS.ray_answer_ms / 1000)
        except AttributeError, ray.exceptions.RayError:  # Ray restarts an actor with the class that it was created with.
            return None
        group = self.name.removeprefix(WORKERS).rsplit("/", 2)[0]
        blueprint = Blueprint(group, self._namespace, found["code"], found["options"], found["system"])
        return WorkerOrigin(blueprint, found["slot"], found["node"])

    def stop(self) -> None:
        self._kill_at_s = time.monotonic() + (DEFAULT_LIMITS.worker_end_ms + DEFAULT_LIMITS.ray_answer_ms) / 1000
        if ray.is_initialized():
            self._handle.stop.remote()

    def wait(self) -> None:
        """Wait until the worker has exited permanently, and kill it if it misses the deadline set by `stop`."""
        poll_s = DEFAULT_LIMITS.feed_tick_ms / 1000
        ended = None
        while ray.is_initialized() and time.monotonic() < self._kill_at_s:
            try:
                ray.get(ended := ended or self._handle.ended.remote(), timeout=poll_s)
                return  # The worker kills its own actor. Avoid calling Ray, which `down` may be stopping right now.
            except ray.exceptions.GetTimeoutError:
                continue
            except ray.exceptions.RayError:
                if not exists(self.name, self._namespace):
                    return
                ended = None
                time.sleep(poll_s)
        self.kill()

    def kill(self) -> None:
        if ray.is_initialized():
            ray.kill(self._handle, no_restart=True)


def actors_of(namespace: str, group: str = "") -> list[WorkerActor]:
    """Return the workers of `group`, ordered by index. If no group is given, return all workers and gateways."""
    listed: Any = ray.util.list_named_actors(all_namespaces=True)
    prefix, found = f"{WORKERS}{group}/" if group else (WORKERS, GATEWAYS), []
    names = [one["name"] for one in listed if one["namespace"] == namespace and one["name"].startswith(prefix)]
    for name in sorted(names, key=lambda name: (len(name), name)):
        with contextlib.suppress(ValueError):  # The actor has just exited.
            found.append(WorkerActor(ray.get_actor(name, namespace), name, namespace))
    return found


@contextlib.contextmanager
def holding(namespace: str, group: str, started: list[WorkerActor]) -> Iterator[None]:
    """Keep other jobs from stopping the group's workers during the block. Then stop `started`, as ``holds`` directs."""
    hold = Hold(namespace, WORKERS + group)
    try:
        yield
    finally:
        names = hold.release(one.name for one in started)
        stop_all([one for one in actors_of(namespace, group) if one.name in names] if ray.is_initialized() else [])


def stop_all(actors: list[WorkerActor]) -> None:
    for one in actors:
        one.stop()
    for one in actors:
        one.wait()


def exists(name: str, namespace: str) -> bool:
    with contextlib.suppress(ValueError):
        return ray.get_actor(name, namespace) is not None
    return False
