"""Starts, replaces and ends the Ray actors in which a group's workers run. Rules:

1. An actor is named `worker/GROUP/PLACE/ID`, in the system's namespace. There is no coordinator: Ray restarts it, and meanwhile
   the SessionActors give its partitions to its neighbour.
2. Former actors are replaced one by one. The new one starts first, so code that cannot start replaces nothing. But if it needs
   a GPU, say, and all are in use, the former one ends first.
3. An actor that is told to stop, and does not, is killed.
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
from trilogue.client.discovery import SUPERVISORS, own_namespace
from trilogue.client.handlers.calls import Group
from trilogue.cluster.actor_classes import WORKER_OPTIONS, Worker
from trilogue.cluster.files import GATEWAYS
from trilogue.cluster.machines import free_resources

logger = logging.getLogger(__name__)

PREFIX: Final = "worker/"
FIXED_OPTIONS: Final = {"name", "namespace", "max_concurrency", "max_task_retries", "get_if_exists"}

# A dataclass of the main program travels by value. With a copy of `MISSING`, its fields would seem to have two defaults.
copyreg.pickle(type(dataclasses.MISSING), lambda _: (pkgutil.resolve_name, ("dataclasses:MISSING",)))


class WorkerActor:
    """A worker that is a Ray actor."""

    def __init__(self, handle: Any, name: str, namespace: str) -> None:
        self._handle, self._name, self._namespace = handle, name, namespace
        self._kill_at_s = math.inf

    def until_ready(self) -> None:
        """Wait until it works, however long Ray needs to find room for it. Raises `LaunchError`."""
        name, ready = self._name, self._handle.ready.remote()
        while not ray.wait([ready], timeout=DEFAULT_LIMITS.machine_answer_ms / 1000)[0]:
            logger.warning("%s has not started yet: `ray status` says whether Ray has what it asks for", name)
        try:
            ray.get(ready)
        except ray.exceptions.RayError as error:
            why = str(error).strip().splitlines()[-1]
            raise LaunchError(f"{name} cannot start: {why}; each node needs its modules, or a runtime_env with them") from error

    def stop(self) -> None:
        """Let it end after its commits."""
        self._kill_at_s = time.monotonic() + (DEFAULT_LIMITS.worker_end_ms + DEFAULT_LIMITS.ray_answer_ms) / 1000
        if ray.is_initialized():
            self._handle.stop.remote()

    def wait(self) -> None:
        """Wait until Ray does not restart it any more."""
        look_s = DEFAULT_LIMITS.feed_tick_ms / 1000
        ended = None
        while ray.is_initialized() and time.monotonic() < self._kill_at_s:
            try:
                ray.get(ended := ended or self._handle.ended.remote(), timeout=look_s)
                return  # it ends itself. Ray is not asked: `down` may be ending it just now
            except ray.exceptions.GetTimeoutError:
                continue
            except ray.exceptions.RayError:
                if not _exists(self._name, self._namespace):
                    return
                ended = None
                time.sleep(look_s)
        self.kill()

    def kill(self) -> None:
        """End it at once, for good."""
        if ray.is_initialized():
            ray.kill(self._handle, no_restart=True)


def start_actors(group: Group, count: int, options: dict[str, Any]) -> list[WorkerActor]:
    """Start so many workers in place of the group's former ones, on the Ray that this process is connected to."""
    if fixed := FIXED_OPTIONS & options.keys():
        raise UsageError(f"{', '.join(sorted(fixed))}: trilogue sets that itself, so leave it out")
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
                _end(leaving)
            started[-1].until_ready()
            _end(leaving)
    except BaseException:
        for one in started[min(place, len(former)) :]:  # those that have replaced a former one go on
            one.kill()
        raise
    _end(former[count:])
    return started


def actors_of(namespace: str, group: str = "") -> list[WorkerActor]:
    """The workers of a group, by place; or those of all groups, and the gateways."""
    listed: Any = ray.util.list_named_actors(all_namespaces=True)
    prefix, found = f"{PREFIX}{group}/" if group else (PREFIX, GATEWAYS), []
    names = [one["name"] for one in listed if one["namespace"] == namespace and one["name"].startswith(prefix)]
    for name in sorted(names, key=lambda name: (len(name), name)):
        with contextlib.suppress(ValueError):  # it has just ended
            found.append(WorkerActor(ray.get_actor(name, namespace), name, namespace))
    return found


def _end(actors: list[WorkerActor]) -> None:
    for one in actors:
        one.stop()
    for one in actors:
        one.wait()


def _exists(name: str, namespace: str) -> bool:
    try:
        ray.get_actor(name, namespace)
    except ValueError:
        return False
    return True


def _fits(options: dict[str, Any], nodes: Iterable[Mapping[str, float]]) -> bool:
    """Whether one of these nodes has what these options reserve."""
    asked = {"CPU": options.get("num_cpus"), "GPU": options.get("num_gpus"), "memory": options.get("memory")}
    asked |= options.get("resources") or {}
    return any(all(free.get(what, 0) >= (much or 0) for what, much in asked.items()) for free in nodes)
