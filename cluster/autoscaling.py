"""Keeps trilogue off the nodes that Ray's autoscaler would release, because any actor keeps its node alive.

A node is *releasable* if the autoscaler may remove it when it is idle. The head, a node that was started by hand, and the nodes
of a group of fixed size are not. A releasable node is *lasting* all the same if it matches `--on`, or if its machine has
stores. The system's own actors run only on lasting nodes (``placement``).

**Selectors.** Ray itself chooses the node when it restarts a Supervisor or a worker, so these get label selectors in the order
of preference: for example the fixed group, and then, for a worker, any node. The autoscaler sees only the first selector, and
compares it with the labels in its configuration, but a node gets its id and its group's label only when it starts. The first
selector of a worker that may need a new node therefore names what to *avoid*.

**Finding the autoscaler.** Ray has no public call for that, and KubeRay also names the groups of a fixed cluster. So the head's
*monitor* decides, which is the process that contains the autoscaler. One without a configuration only reports. One that runs
beside the head, as KubeRay's does, shows only in Ray's tables, without the groups' sizes. Our own Ray has none; any other Ray
without one may still grow, because that answer only prolongs a wait. If the head does not tell, nodes count as releasable until
it does: a system spreads later, but never moves back.

**Moving workers.** A worker restarts elsewhere if Ray drains its node. Ray spreads actors only when it starts them, so restarts
can also leave a whole group on one machine. The group's last worker then exits, until Ray has restarted it on another machine
that the autoscaler will not release.
"""

import asyncio
import contextlib
import json
import math
import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import LaunchError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.runtime.process import aligned_delay_s
from trilogue.client.connection.ray_calls import call_ray
from trilogue.cluster.config.placement import CHOOSE_NODES, GROUP_LABEL, RayNode, crowding_in_words, homes_for, lacking
from trilogue.cluster.config.settings import Settings, open_data
from trilogue.cluster.files import WORKERS, ClusterRecord, session_names
from trilogue.cluster.machines import draining_nodes, free_resources, living_nodes
from trilogue.cluster.ray_support.ray_internals import private_name
from trilogue.cluster.terminal import one_line, warn

ID_LABEL: Final = "ray.io/node-id"
HEAD_RESOURCE: Final = "node:__internal_head__"
_NO_NODE: Final = {"trilogue/no-node": "true"}
_LABEL_VALUE: Final = re.compile(r"[A-Za-z0-9]([\w.-]{0,61}[A-Za-z0-9])?", re.ASCII)  # What Ray accepts in a selector.

type Selector = dict[str, list[str]]
"""The values that each label may have."""


class Scaling(NamedTuple):
    """What a cluster's autoscaler may do. `doubt` says what is unknown.

    The groups matter only if it `releases` nodes. `elastic_groups` is empty if its configuration is unknown. For
    `labelled_groups`, that configuration spells out the group's label, so a selector that avoids them would get no new node.
    """

    adds: bool = False
    releases: bool = False
    fixed_groups: frozenset[str] = frozenset()
    doubt: str = ""
    elastic_groups: frozenset[str] = frozenset()
    labelled_groups: frozenset[str] = frozenset()


def scaling_in(config: Mapping[str, Any]) -> Scaling:
    """Interpret the configuration file of Ray's autoscaler. It also adds nodes to a fixed cluster, until that is complete."""
    if "worker_ips" in config.get("provider", {}):  # The user's own machines, which run in any case.
        return Scaling(adds=True)
    groups, most = config["available_node_types"], config.get("max_workers", float("inf"))
    is_full = sum(group.get("min_workers", 0) for group in groups.values()) >= most
    fixed = frozenset(
        name
        for name, group in groups.items()
        if is_full or group.get("min_workers", 0) >= group.get("max_workers", 0 if name == config["head_node_type"] else most)
    )
    elastic = frozenset(groups) - fixed
    labelled = frozenset(filter(None, (group.get(GROUP_LABEL) for group in groups.values())))
    return Scaling(adds=True, releases=bool(elastic), fixed_groups=fixed, elastic_groups=elastic, labelled_groups=labelled)


def group_of(node: RayNode) -> str:
    return next((one.partition("=")[2] for one in node.has if one.startswith(f"{GROUP_LABEL}=")), "")


def head_groups(nodes: Iterable[RayNode]) -> frozenset[str]:
    return frozenset(group_of(node) for node in nodes if HEAD_RESOURCE in node.has)


def marked(nodes: Sequence[RayNode], scaling: Scaling) -> list[RayNode]:
    if not scaling.releases:
        return [*nodes]
    # Version 1 of the autoscaler names no groups, so its nodes look like those that were started by hand.
    # A node that the autoscaler starts on the head's machine inherits the name of the head's group, whatever its own is.
    kept = scaling.fixed_groups - head_groups(nodes) | ({""} if any(map(group_of, nodes)) else set())
    return [node._replace(is_releasable=HEAD_RESOURCE not in node.has and group_of(node) not in kept) for node in nodes]


def releasable_machines(nodes: Sequence[RayNode]) -> dict[str, str]:
    """Return {address: host name} for the machines whose `marked` nodes are all releasable. An ambiguous name is left empty."""
    hosts = {node.host for node in nodes if not node.is_releasable}
    names = {node.hostname for node in nodes if not node.is_releasable}
    return {node.host: "" if node.hostname in names else node.hostname for node in nodes if node.host not in hosts}


def _lasting(record: ClusterRecord | None, nodes: Sequence[RayNode], scaling: Scaling) -> list[RayNode]:
    return [node for node in marked(nodes, scaling) if not (node.is_left_alone(record) if record else node.is_releasable)]


def preferences(record: ClusterRecord | None, nodes: Sequence[RayNode], scaling: Scaling) -> list[Selector]:
    """Return the selectors of the lasting nodes, best first. `record` is None if the system runs on another Ray.

    Groups and labels are better than ids, because they also match the nodes that join or restart later.
    """
    if not scaling.releases:
        return []
    lasting = _lasting(record, nodes, scaling)
    groups = sorted(filter(_LABEL_VALUE.fullmatch, scaling.fixed_groups))
    by_group: list[Selector] = [{GROUP_LABEL: groups}] if groups else []
    others = [node for node in lasting if not matches_any(by_group, node)]
    if not lasting or (not others and scaling.fixed_groups - head_groups(nodes)):
        return by_group
    on = {key: [value] for key, _, value in (one.partition("=") for one in (record.on if record else ()))}
    has_only_labels = bool(on) and all(_LABEL_VALUE.fullmatch(value) for [value] in on.values())
    if has_only_labels and others and all(matches_any([on], node) for node in others):
        return [on, *by_group]
    return [{ID_LABEL: sorted(node.node_id for node in lasting)}, *by_group]


def avoidances(record: ClusterRecord | None, nodes: Sequence[RayNode], scaling: Scaling) -> Selector:
    """Return the values that each label should not have. They exclude each of these nodes that is not lasting."""
    lasting = _lasting(record, nodes, scaling)
    without_lasting = {*scaling.elastic_groups, *map(group_of, nodes)} - {*scaling.fixed_groups, *map(group_of, lasting)}
    groups = sorted(filter(_LABEL_VALUE.fullmatch, without_lasting - scaling.labelled_groups))
    ids = sorted({node.node_id for node in nodes if group_of(node) not in groups} - {node.node_id for node in lasting})
    return {label: values for label, values in ((GROUP_LABEL, groups), (ID_LABEL, ids)) if values}


def is_avoided_by(avoided: Selector, node: RayNode) -> bool:
    return matches_any(({label: values} for label, values in avoided.items()), node)


def matches_any(selectors: Iterable[Selector], node: RayNode) -> bool:
    has = node.has | {f"{ID_LABEL}={node.node_id}"}
    return any(all(any(f"{key}={value}" in has for value in values) for key, values in one.items()) for one in selectors)


def ray_options(selectors: Sequence[Selector], *, or_any: bool = True) -> dict[str, Any]:
    """Return the options with which Ray tries the selectors in turn, and with `or_any` finally any node."""
    if not selectors:
        return {}
    # If the first selector asks for node ids, Ray ends the actor permanently once none can hold it, despite the others.
    before = [_NO_NODE] if ID_LABEL in selectors[0] else []
    return _in_turn(*before, *(_spelled("in", one) for one in selectors), *([{}] if or_any else []))


def avoiding_options(avoided: Selector) -> dict[str, Any]:
    """Return the options with which Ray tries the nodes that are not `avoided`, then any node, and then a new one."""
    return _in_turn(_spelled("!in", avoided), {}) if avoided else {}


def _spelled(operator: str, selector: Selector) -> dict[str, str]:
    return {key: f"{operator}({','.join(values)})" for key, values in selector.items()}


def _in_turn(first: dict[str, str], *later: dict[str, str]) -> dict[str, Any]:
    return {"label_selector": first} | ({"fallback_strategy": [{"label_selector": one} for one in later]} if later else {})


def supervisor_options(record: ClusterRecord, nodes: Sequence[RayNode], scaling: Scaling) -> dict[str, Any]:
    """Return a Supervisor's `ray_options`. If they include the head, they suffice, because nothing restarts without it."""
    can_use_head = any(map(_LABEL_VALUE.fullmatch, head_groups(nodes) & scaling.fixed_groups))
    return ray_options(preferences(record, nodes, scaling), or_any=not can_use_head)


DOUBT_S_MAX: Final = 60.0
"""How long a doubtful answer is used before the head is asked again."""
_OWN_LOGS: Final = re.compile(r"/trilogue-[0-9a-f]{8}/session_[^/]+/logs$")
_MONITOR_KEY: Final = "AutoscalerMetricsAddress"
_V1_STATUS_KEY: Final = "__autoscaling_status"


class _Answer(NamedTuple):
    scaling: Scaling
    node_ids: frozenset[str]
    at_s: float


_last = _Answer(Scaling(), frozenset(), 0.0)


def scaling_of(nodes: Sequence[RayNode]) -> Scaling:
    """Return what the autoscaler of these living nodes may do. Blocks if a node is new. Raises `Unavailable` without a head."""
    global _last
    node_ids = frozenset(node.node_id for node in nodes)
    if not node_ids <= _last.node_ids or (_last.scaling.doubt and time.monotonic() - _last.at_s > DOUBT_S_MAX):
        _last = _Answer(_find_out(nodes), node_ids, time.monotonic())
    return _last.scaling


def _find_out(nodes: Sequence[RayNode]) -> Scaling:
    if not any(map(group_of, nodes)) and not _has_version_1():
        return Scaling()
    unknown_sizes = Scaling(adds=True, releases=True, fixed_groups=head_groups(nodes))
    try:
        logs, configs = _ask_head()
    except LaunchError as error:
        return unknown_sizes._replace(doubt=f"Ray's head does not tell whether it has an autoscaler ({error})")
    if configs:
        return scaling_in(configs[0]) if configs[0] else Scaling()
    if _table_entry(_MONITOR_KEY):
        return unknown_sizes
    return Scaling(adds=not _OWN_LOGS.search(logs))


def _table_entry(key: str) -> bytes | None:
    read = private_name("ray.experimental.internal_kv", "_internal_kv_get", "some autoscalers go unnoticed")
    entry: bytes | None = call_ray(partial(read, key)) if read is not None else None
    return entry


def _has_version_1() -> bool:
    """Return whether version 1 of the autoscaler manages nodes. Without a configuration, it names a type after each node."""
    report = json.loads(_table_entry(_V1_STATUS_KEY) or "{}").get("autoscaler_report") or {}
    return any(not name.startswith("node_") for name in report.get("active_nodes", ()))


def _ask_head() -> tuple[str, list[dict[str, Any] | None]]:
    """Return the head's directory of logs, and the configuration of each of its monitors. Raises `LaunchError`."""
    import ray

    def look() -> tuple[str, list[dict[str, Any] | None]]:  # Nested, because the head need not have trilogue.
        from pathlib import Path

        import psutil
        import yaml

        def config_of(monitor: Any) -> dict[str, Any] | None:
            paths = [word.partition("=")[2] for word in monitor.info["cmdline"] if word.startswith("--autoscaling-config=")]
            if not paths:
                return None
            config = yaml.safe_load(Path(monitor.cwd(), Path(paths[0]).expanduser()).read_bytes())
            # Only the sizes and the groups' labels leave the head, because the file may hold a cloud's credentials.
            groups = {
                name: sizes_in(group) | {GROUP_LABEL: (group.get("labels") or {}).get(GROUP_LABEL)}
                for name, group in config.get("available_node_types", {}).items()
            }
            provider = dict.fromkeys(config["provider"])
            head = config.get("head_node_type")
            return sizes_in(config) | {"provider": provider, "available_node_types": groups, "head_node_type": head}

        def sizes_in(section: dict[str, Any]) -> dict[str, Any]:
            return {key: section[key] for key in ("min_workers", "max_workers") if key in section}

        words = (word for parent in psutil.Process().parents() for word in parent.cmdline())
        logs = next(word.removeprefix("--log_dir=") for word in words if word.startswith("--log_dir="))
        of_this_ray = (one for one in psutil.process_iter(["cmdline"]) if f"--logs-dir={logs}" in (one.info["cmdline"] or ()))
        monitors = [one for one in of_this_ray if any(word.endswith("/monitor.py") for word in one.info["cmdline"])]
        return logs, [*map(config_of, monitors)]

    task: Any = ray.remote(num_cpus=0, max_retries=0, resources={HEAD_RESOURCE: 0.001})(look)
    result = task.remote()
    try:
        found: tuple[str, list[dict[str, Any] | None]] = ray.get(result, timeout=DEFAULT_LIMITS.machine_answer_ms / 1000)
    except ray.exceptions.RayError as error:
        ray.cancel(result)
        raise LaunchError(one_line(error)) from None
    return found


def marked_for_start(settings: Settings, nodes: Sequence[RayNode]) -> list[RayNode]:
    """Return the nodes with `is_releasable` set, unless the settings ask for all nodes or cannot do without them. Blocks."""
    if settings.on or not (scaling := scaling_of(nodes)).releases:
        return [*nodes]
    record, _ = open_data(settings)
    homes = homes_for(record, marked(nodes, scaling))
    record, _ = open_data(settings, len(homes))
    if record.places is None and homes:
        each = sum(math.ceil(count / len(homes)) for count in (record.stores, len(session_names(record))))
        if lacking(record, {node.node_id: each for node in homes}, homes, free_resources() or {}):
            return [*nodes]
    return marked(nodes, scaling)


def warn_of_autoscaler(record: ClusterRecord, hosts: dict[str, str], nodes: Sequence[RayNode]) -> None:
    """Warn if the user must choose the lasting nodes: the copies share a machine, or stores keep releasable nodes alive."""
    if record.on or not (scaling := scaling_of(nodes)).releases:
        return
    if crowding := crowding_in_words(record, hosts.values()):
        warn(f"{scaling.doubt}. Until it does, {crowding}" if scaling.doubt else crowding)
    elif kept := sorted({node.host for node in marked(nodes, scaling) if node.is_releasable} & {*hosts.values()}):
        warn(f"stores keep Ray's autoscaler from releasing {', '.join(kept)}: {CHOOSE_NODES}")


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
