"""Starts, replaces and stops the Ray actors that run a group's workers. Rules:

1. An actor is named `worker/GROUP/SLOT/ID`, in the system's namespace. SLOT is the worker's index in its group. There is no
   coordinator: Ray restarts a failed worker, and meanwhile the SessionActors give its shares to the other workers.
2. Old actors are replaced one by one. The new actor starts first, so the old actor keeps running if the new code cannot start.
   But if the new actor needs a resource that is fully in use, such as a GPU, the old actor stops first.
3. An actor that does not stop when requested is killed.
"""

from __future__ import annotations

import contextlib
import copyreg
import dataclasses
import logging
import math
import pkgutil
import secrets
import time
from collections.abc import Iterable, Mapping
from typing import Any, Final

import ray

from trilogue.actors.protocol.errors import LaunchError, UsageError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client.connection.discovery import SUPERVISORS, own_namespace
from trilogue.client.handlers.group import Group
from trilogue.cluster.actor_classes import Worker
from trilogue.cluster.control.ray_deployment import ACTOR_OPTIONS
from trilogue.cluster.files import GATEWAYS
from trilogue.cluster.machines import free_resources

logger = logging.getLogger(__name__)

PREFIX: Final = "worker/"
WORKER_OPTIONS: Final = ACTOR_OPTIONS | {"get_if_exists": False, "scheduling_strategy": "SPREAD"}  # Defaults for `ray_options`.
FIXED_OPTIONS: Final = {"name", "namespace", "max_concurrency", "max_task_retries", "get_if_exists"}

# Pickle `dataclasses.MISSING`, which marks a field without a default, by name. Otherwise a dataclass from `__main__`, which is
# pickled by value, would get a copy of the marker, and treat that copy as a default value.
copyreg.pickle(type(dataclasses.MISSING), lambda _: (pkgutil.resolve_name, ("dataclasses:MISSING",)))


class WorkerActor:
    """A handle to a worker that runs as a Ray actor."""

    def __init__(self, handle: Any, name: str, namespace: str) -> None:
        self._handle = handle
        self._name = name
        self._namespace = namespace
        self._kill_at_s = math.inf

    def until_ready(self) -> None:
        """Wait until the worker is running, however long Ray takes to schedule it. Raises `LaunchError`."""
        name, ready = self._name, self._handle.ready.remote()
        while not ray.wait([ready], timeout=DEFAULT_LIMITS.machine_answer_ms / 1000)[0]:
            logger.warning("%s has not started yet: `ray status` shows whether Ray has the resources it needs", name)
        try:
            ray.get(ready)
        except ray.exceptions.RayError as error:
            why = str(error).strip().splitlines()[-1]
            raise LaunchError(f"{name} cannot start: {why}; each node needs its modules, or a runtime_env with them") from error

    def stop(self) -> None:
        """Ask the worker to finish its pending commits and then exit."""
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
                if not _exists(self._name, self._namespace):
                    return
                ended = None
                time.sleep(poll_s)
        self.kill()

    def kill(self) -> None:
        """Kill the actor at once, without a restart."""
        if ray.is_initialized():
            ray.kill(self._handle, no_restart=True)


def start_actors(group: Group, count: int, options: dict[str, Any]) -> list[WorkerActor]:
    """Start `count` workers on the connected Ray, replacing the group's previous workers."""
    if fixed := FIXED_OPTIONS & options.keys():
        raise UsageError(f"{', '.join(sorted(fixed))}: trilogue sets this option itself, so leave it out")
    namespace = own_namespace()
    if not any(_exists(name, namespace) for name in SUPERVISORS):
        raise LaunchError("no trilogue system runs on this program's Ray: call launch() first, or give workers=0")
    former, started = actors_of(namespace, group.name), list[WorkerActor]()
    remote: Any = ray.remote(num_cpus=0)(Worker)
    listed: Any = ray.nodes
    fits_at_all = _fits(options, [node["Resources"] for node in listed() if node["Alive"]])
    try:
        for place in range(count):
            name, leaving = f"{PREFIX}{group.name}/{place}/{secrets.token_hex(4)}", former[place : place + 1]
            create = remote.options(**WORKER_OPTIONS | options, name=name, namespace=namespace).remote
            fits_now = _fits(options, free_resources().values())
            started.append(WorkerActor(create(group, namespace, place, count), name, namespace))
            if not fits_now and fits_at_all:
                _stop_all(leaving)
            started[-1].until_ready()
            _stop_all(leaving)
    except BaseException:
        for one in started[min(place, len(former)) :]:  # Keep the new workers that have already replaced old workers.
            one.kill()
        raise
    _stop_all(former[count:])
    return started


def actors_of(namespace: str, group: str = "") -> list[WorkerActor]:
    """Return the workers of `group`, ordered by index. If no group is given, return all workers and gateways."""
    listed: Any = ray.util.list_named_actors(all_namespaces=True)
    prefix, found = f"{PREFIX}{group}/" if group else (PREFIX, GATEWAYS), []
    names = [one["name"] for one in listed if one["namespace"] == namespace and one["name"].startswith(prefix)]
    for name in sorted(names, key=lambda name: (len(name), name)):
        with contextlib.suppress(ValueError):  # The actor has just exited.
            found.append(WorkerActor(ray.get_actor(name, namespace), name, namespace))
    return found


def _stop_all(actors: list[WorkerActor]) -> None:
    for one in actors:
        one.stop()
    for one in actors:
        one.wait()


def _exists(name: str, namespace: str) -> bool:
    with contextlib.suppress(ValueError):
        return ray.get_actor(name, namespace) is not None
    return False


def _fits(options: dict[str, Any], nodes: Iterable[Mapping[str, float]]) -> bool:
    """Return whether any of the nodes has the resources that `options` reserve."""
    wanted = {"CPU": options.get("num_cpus"), "GPU": options.get("num_gpus"), "memory": options.get("memory")}
    wanted |= options.get("resources") or {}
    return any(all(free.get(resource, 0) >= (amount or 0) for resource, amount in wanted.items()) for free in nodes)
