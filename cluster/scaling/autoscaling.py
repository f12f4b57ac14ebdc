"""Finds out what an autoscaler may do to the connected Ray. Ray has no public call for that.

Each node of an autoscaled cluster has a group's name, but KubeRay also names the groups of a fixed cluster. So the head's
*monitor* decides, which is the process that contains the autoscaler:

1. A monitor without a configuration only reports, as on a fixed KubeRay cluster. Otherwise its file has the groups' sizes.
2. A monitor may run beside the head, as KubeRay's autoscaler does. It then shows only in Ray's tables, without the sizes.
3. Our own Ray has no monitor. Any other Ray without one may still grow, because that answer only prolongs a wait.
4. If the head does not tell, nodes count as releasable until it does. A system spreads later, but never moves back.
"""

import json
import math
import re
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import LaunchError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client.connection.ray_calls import call_ray
from trilogue.cluster.config import lasting_nodes
from trilogue.cluster.config.lasting_nodes import GROUP_LABEL, HEAD_RESOURCE, Scaling, group_of, head_groups, marked
from trilogue.cluster.config.placement import RayNode, homes_for, lacking
from trilogue.cluster.config.settings import Settings, open_data
from trilogue.cluster.files import ClusterRecord, session_names
from trilogue.cluster.machines import free_resources
from trilogue.cluster.ray_support.ray_internals import private_name
from trilogue.cluster.settings_warnings import SettingsWarning, warn
from trilogue.cluster.terminal import one_line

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
        return lasting_nodes.scaling_in(configs[0]) if configs[0] else Scaling()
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
        return logs, [
            config_of(one) for one in of_this_ray if any(word.endswith("/monitor.py") for word in one.info["cmdline"])
        ]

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


def warn_of_autoscaler(settings: Settings, record: ClusterRecord, hosts: dict[str, str], nodes: Sequence[RayNode]) -> None:
    """Warn if the user must choose the lasting nodes: the copies share a machine, or stores keep releasable nodes alive."""
    if record.on or not (scaling := scaling_of(nodes)).releases:
        return
    if crowding := lasting_nodes.crowding_in_words(record, hosts.values()):
        warn(f"{scaling.doubt}. Until it does, {crowding}" if scaling.doubt else crowding, SettingsWarning)
    elif kept := sorted({node.host for node in marked(nodes, scaling) if node.is_releasable} & {*hosts.values()}):
        warn(f"stores keep Ray's autoscaler from releasing {', '.join(kept)}: {lasting_nodes.CHOOSE_NODES}", SettingsWarning)
