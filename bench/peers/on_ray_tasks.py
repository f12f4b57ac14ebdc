"""Runs the fan-out of `bench calls` as plain Ray tasks, which store nothing. The client submits one task for each child."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, NamedTuple

from trilogue.bench.load.workflows import CallWorkflow, Method, WorkflowEndpoint
from trilogue.bench.peers.on_ray_actor import join_ray


class PlainTasks(NamedTuple):
    """A Ray that can run the tasks. `version` is Ray's."""

    endpoint: WorkflowEndpoint
    version: str


def available(*, is_own_ray: bool) -> PlainTasks | None:
    """Return the connected Ray, or None if it has no free CPU, in which case the tasks would wait indefinitely."""
    import ray

    resources: Any = ray.available_resources
    if resources().get("CPU", 0) < 1:
        return None
    return PlainTasks(partial(_connect, str(ray.get_runtime_context().gcs_address), is_own_ray), ray.__version__)


def _increment(total: int) -> int:
    return total + 1


@asynccontextmanager
async def _connect(address: str, is_own_ray: bool) -> AsyncIterator[CallWorkflow]:
    join_ray(address, is_own_ray=is_own_ray)
    import ray

    task = ray.remote(_increment)

    def fan_out(parts: int) -> int:
        children = [task.remote(0) for _ in range(parts)]
        return sum(ray.get(children))  # One blocking `get` costs less than awaiting each result.

    async def call(actor: str, method: Method, parts: int) -> int:
        assert method == "gather_children"
        return await asyncio.to_thread(fan_out, parts)

    yield call
