"""Decides when a worker on Ray should restart on another node: if Ray drains its node, or to spread its group.

Ray spreads actors only when it starts them, so restarts can leave a whole group on one machine. The group's last worker then
exits, and Ray restarts it on the next node in turn, until that is on another machine. No worker moves for that reason to a
node that the autoscaler may release (``lasting_nodes``).
"""

import asyncio
import contextlib
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.process import aligned_delay_s
from trilogue.client.connection.ray_calls import call_ray
from trilogue.cluster.config.lasting_nodes import Selector, is_avoided_by, marked, matches_any
from trilogue.cluster.files import WORKERS
from trilogue.cluster.machines import draining_nodes, free_resources, living_nodes
from trilogue.cluster.scaling.autoscaling import scaling_of

SPREAD_LOOK_S: Final = 10.0


async def until_move_is_due(
    namespace: str, group_to_spread: str | None, preferred: Sequence[Selector] = (), avoided: Selector | None = None
) -> str:
    """Wait until this worker should finish its running calls and restart, and return the reason."""
    import ray

    context: Any = ray.get_runtime_context()
    node, reserved = context.get_node_id(), context.get_assigned_resources()
    looked_s = time.monotonic()
    while True:
        await asyncio.sleep(aligned_delay_s(DEFAULT_LIMITS.machines_look_ms / 1000))
        with contextlib.suppress(Exception):  # Ray raises various errors while its head or another worker restarts.
            if await asyncio.to_thread(must_leave, node, reserved):
                return "Ray is draining this node, and restarts the worker on another one"
            if group_to_spread is not None and time.monotonic() - looked_s >= SPREAD_LOOK_S:
                looked_s = time.monotonic()
                if await asyncio.to_thread(_is_crowded, node, reserved, namespace, group_to_spread, preferred, avoided):
                    return "all workers of the app are on this machine, and Ray restarts this one elsewhere"


def must_leave(node: str, reserved: Mapping[str, float]) -> bool:
    """Return whether a worker with these resources should leave its node now, because Ray is draining that node. Blocks.

    The worker keeps serving while no other node has room for it, until only the time to finish its calls is left.
    """
    draining = draining_nodes()
    if node not in draining:
        return False
    if draining[node] - 1000 * time.time() < 2 * DEFAULT_LIMITS.worker_end_ms or (free := free_resources()) is None:
        return True
    return any(other not in draining for other in _with_room(free, reserved))


def _with_room(free: Mapping[str, Mapping[str, float]], reserved: Mapping[str, float]) -> Iterator[str]:
    return (node for node, has in free.items() if all(has.get(name, 0) >= amount for name, amount in reserved.items()))


def _is_crowded(
    node: str,
    reserved: Mapping[str, float],
    namespace: str,
    group: str,
    preferred: Sequence[Selector],
    avoided: Selector | None,
) -> bool:
    """Return whether the group's workers all run on this node's machine, although another machine has room for this one."""
    import ray

    living = living_nodes()
    hosts = {one.node_id: one.host for one in living}
    if preferred:  # Ray tries the later selectors only if the first has no room, and this worker's own node will have some.
        usable = [one for one in living if matches_any(preferred[:1], one) and not is_avoided_by(avoided or {}, one)]
    else:
        usable = [one for one in marked(living, scaling_of(living)) if not one.is_releasable]
    elsewhere = {one.node_id for one in usable if one.host != hosts[node]}
    if not elsewhere or not (elsewhere - draining_nodes().keys()).intersection(_with_room(free_resources() or {}, reserved)):
        return False
    listed: Any = call_ray(partial(ray.util.list_named_actors, all_namespaces=True))
    names = [one["name"] for one in listed if one["namespace"] == namespace and one["name"].startswith(f"{WORKERS}{group}/")]
    workers: list[Any] = [call_ray(partial(ray.get_actor, name, namespace)) for name in names]
    calls = [one.__ray_call__.remote(lambda _: ray.get_runtime_context().get_node_id()) for one in workers]
    nodes = ray.get(calls, timeout=DEFAULT_LIMITS.ray_answer_ms / 1000)
    return len(nodes) > 1 and {hosts.get(one) for one in nodes} == {hosts[node]}
