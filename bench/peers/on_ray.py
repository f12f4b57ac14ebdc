"""Plain Ray in `bench calls`, which stores nothing: the counters in one actor, and the fan-out as one task for each child."""

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any

from trilogue.actors.protocol.errors import Unavailable
from trilogue.bench.harness.cluster_machines import actor_on
from trilogue.bench.load.calls import CallWorkflow, CounterEndpoint, Counters, Method, WorkflowEndpoint
from trilogue.client.connection.discovery import RAY_NAMESPACE
from trilogue.cluster.on_ray.head import DRIVER_OPTIONS, OWN_RAY_ENVIRONMENT
from trilogue.cluster.terminal import one_line


class PlainCounters:
    """All counters, in the memory of one process. An actor for each counter would need a process for each."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}

    def add(self, name: str) -> int:
        self._counts[name] = self._counts.get(name, 0) + 1
        return self._counts[name]

    def value(self, name: str) -> int:
        return self._counts.get(name, 0)

    def pid(self) -> int:
        return os.getpid()


@contextmanager
def plain_actor(timeout_s: float, *, is_own_ray: bool) -> Iterator[tuple[CounterEndpoint, int]]:
    """Run the actor on this node of the connected Ray during the `with` block, and yield its PID too. Raises `Unavailable`."""
    import ray

    context, name = ray.get_runtime_context(), f"bench-counters-{secrets.token_hex(4)}"
    actor = actor_on(context.get_node_id(), PlainCounters, name=name, namespace=RAY_NAMESPACE).remote()
    try:
        pid = ray.get(actor.pid.remote(), timeout=timeout_s)
        yield partial(_connect_counters, str(context.gcs_address), name, is_own_ray), pid
    except ray.exceptions.RayError as error:
        raise Unavailable(f"the plain Ray actor did not start: {one_line(error)}") from None
    finally:
        ray.kill(actor)


def _join_ray(address: str, *, is_own_ray: bool) -> None:
    """Connect this client process to the Ray at `address`. Call this before Ray is imported."""
    if is_own_ray:
        os.environ.update(OWN_RAY_ENVIRONMENT)  # This keeps the client on loopback. Ray reads it on import.
    import ray

    if not ray.is_initialized():
        ray.init(address=address, **DRIVER_OPTIONS)


@asynccontextmanager
async def _connect_counters(address: str, name: str, is_own_ray: bool) -> AsyncIterator[Counters]:
    _join_ray(address, is_own_ray=is_own_ray)
    import ray

    actor = ray.get_actor(name)
    yield Counters(actor.add.remote, actor.value.remote)


def plain_tasks(*, is_own_ray: bool) -> WorkflowEndpoint | None:
    """Return the connected Ray's endpoint, or None if it has no free CPU, because the tasks would then wait forever."""
    import ray

    resources: Any = ray.available_resources
    if resources().get("CPU", 0) < 1:
        return None
    return partial(_connect_tasks, str(ray.get_runtime_context().gcs_address), is_own_ray)


def _increment(total: int) -> int:
    return total + 1


@asynccontextmanager
async def _connect_tasks(address: str, is_own_ray: bool) -> AsyncIterator[CallWorkflow]:
    _join_ray(address, is_own_ray=is_own_ray)
    import ray

    task = ray.remote(_increment)

    def fan_out(parts: int) -> int:
        children = [task.remote(0) for _ in range(parts)]
        return sum(ray.get(children))  # One blocking `get` costs less than awaiting each result.

    async def call(actor: str, method: Method, parts: int) -> int:
        assert method == "gather_children"
        return await asyncio.to_thread(fan_out, parts)

    yield call
