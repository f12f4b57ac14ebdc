"""Runs the counters of `bench calls` in one plain Ray actor, which stores nothing."""

import os
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import NamedTuple

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench import limits
from trilogue.bench.harness.cluster_machines import actor_on
from trilogue.bench.load.counters import CounterEndpoint, Counters
from trilogue.client.connection.discovery import RAY_NAMESPACE
from trilogue.cluster.on_ray.head import DRIVER_OPTIONS, OWN_RAY_ENVIRONMENT
from trilogue.cluster.terminal import one_line


class PlainCounters:
    """All counters, in the memory of one process. An actor for each counter would need a process for each."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}

    def add(self, name: str) -> int:
        """Increment a counter, and return its new value."""
        self._counts[name] = self._counts.get(name, 0) + 1
        return self._counts[name]

    def value(self, name: str) -> int:
        """Return a counter's value."""
        return self._counts.get(name, 0)

    def pid(self) -> int:
        """Return the id of the actor's process."""
        return os.getpid()


class PlainActor(NamedTuple):
    """The running actor. `version` is Ray's."""

    endpoint: CounterEndpoint
    pid: int
    version: str


@contextmanager
def deployed(*, is_own_ray: bool) -> Iterator[PlainActor]:
    """Run the actor on this node of the connected Ray during the `with` block. Raises `Unavailable`."""
    import ray

    context, name = ray.get_runtime_context(), f"bench-counters-{secrets.token_hex(4)}"
    actor = actor_on(context.get_node_id(), PlainCounters, name=name, namespace=RAY_NAMESPACE).remote()
    try:
        pid = ray.get(actor.pid.remote(), timeout=limits.UP_TIMEOUT_S)
        yield PlainActor(partial(_connect, str(context.gcs_address), name, is_own_ray), pid, ray.__version__)
    except ray.exceptions.RayError as error:
        raise Unavailable(f"the plain Ray actor did not start: {one_line(error)}") from None
    finally:
        ray.kill(actor)


def join_ray(address: str, *, is_own_ray: bool) -> None:
    """Connect this client process to the Ray at `address`. Call this before Ray is imported."""
    if is_own_ray:
        os.environ.update(OWN_RAY_ENVIRONMENT)  # This keeps the client on loopback. Ray reads it on import.
    import ray

    if not ray.is_initialized():
        ray.init(address=address, **DRIVER_OPTIONS)


@asynccontextmanager
async def _connect(address: str, name: str, is_own_ray: bool) -> AsyncIterator[Counters]:
    join_ray(address, is_own_ray=is_own_ray)
    import ray

    actor = ray.get_actor(name)
    yield Counters(actor.add.remote, actor.value.remote)
