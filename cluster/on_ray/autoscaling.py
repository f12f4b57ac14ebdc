"""Finds out whether an autoscaler may add nodes to the connected Ray. Ray has no public call for that.

Each node of an autoscaled cluster has a group's name, but KubeRay also names the groups of a fixed cluster. So the head's
processes decide: a *monitor* without a configuration only reports, and our own Ray has no monitor. Any other head without a
monitor may have an autoscaler beside it, as on KubeRay. In doubt the answer is yes, because that only prolongs a wait.
"""

from __future__ import annotations

import re
from typing import Any, Final

import ray

from trilogue.actors.protocol.limits import DEFAULT_LIMITS

GROUP_LABEL: Final = "ray.io/node-group"
HEAD_RESOURCE: Final = "node:__internal_head__"
_OWN_LOGS: Final = re.compile(r"/trilogue-[0-9a-f]{8}/session_[^/]+/logs$")


def may_add_nodes(nodes: list[dict[str, Any]]) -> bool:
    """Return whether the cluster of these living nodes may grow. Blocks."""
    if not any(node["Labels"].get(GROUP_LABEL) for node in nodes):
        return False

    def look() -> tuple[str, list[list[str]]]:  # Nested, so that a head of an earlier release can run it.
        import psutil

        words = (word for parent in psutil.Process().parents() for word in parent.cmdline())
        logs = next(word.removeprefix("--log_dir=") for word in words if word.startswith("--log_dir="))
        commands = (process.info["cmdline"] or [] for process in psutil.process_iter(["cmdline"]))
        of_this_ray = (one for one in commands if f"--logs-dir={logs}" in one)
        return logs, [one for one in of_this_ray if any(word.endswith("/monitor.py") for word in one)]

    task: Any = ray.remote(num_cpus=0, max_retries=0, resources={HEAD_RESOURCE: 0.001})(look)
    result = task.remote()
    try:
        logs, monitors = ray.get(result, timeout=DEFAULT_LIMITS.machine_answer_ms / 1000)
    except ray.exceptions.RayError:
        ray.cancel(result)
        return True
    if monitors:
        return any(word.startswith("--autoscaling-config") for command in monitors for word in command)
    return not _OWN_LOGS.search(logs)
