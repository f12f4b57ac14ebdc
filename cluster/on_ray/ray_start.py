"""Starts a Ray node without the processes that trilogue's own Ray never uses.

When run as a program, this module acts as the `ray` command.

Each omitted process would import Ray again, and startup would wait for the API server. The omitted processes are:

- The API server. Without a dashboard it only reports usage statistics, which are off.
- The autoscaler's monitor. Our Ray has one node.
- The log monitor, which forwards the output of workers to drivers. Our drivers do not use it.
- The Ray Client server, which would also occupy port 10001.

The node's two agents stay: metrics and runtime environments need them. Ray has no switch for the API server or the Ray Client
server, and `ray.init` has no switch for the monitors. So this module replaces the Ray methods that start these processes. If a
Ray version renames one of the methods, that process is no longer omitted, but Ray still works.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from importlib import import_module
from typing import Any, Final

UNUSED_STARTS: Final = ("start_api_server", "start_monitor", "start_log_monitor", "start_ray_client_server")
SWITCHED_OFF: Final = ("ENABLE_RAY_CLUSTER", "RAY_ENABLE_UV_RUN_RUNTIME_ENV")
UNUSED_COMMANDS: Final = ("ray.serve", "ray.dashboard.modules.job.cli", "ray.util.state.state_cli")
"""Modules that Ray's command line needs only for commands other than `start`. Ray tolerates a failure to import them."""


@contextlib.contextmanager
def without_unused_processes() -> Iterator[None]:
    """Leave the unused processes out of a node that starts within the block. Ray must have been imported."""
    # `Node` is private, but Ray has no public way to omit all of these processes: see the module's docstring.
    node_class: Any = getattr(sys.modules.get("ray._private.node"), "Node", None)
    methods = {name: getattr(node_class, name) for name in UNUSED_STARTS if hasattr(node_class, name)}
    for name in methods:
        setattr(node_class, name, lambda *_, **__: None)
    try:
        yield
    finally:
        for name, method in methods.items():
            setattr(node_class, name, method)


@contextlib.contextmanager
def with_own_switches() -> Iterator[None]:
    """Keep `ray.init` on loopback, and from uploading the project under `uv run`, even if Ray was imported too early."""
    # The public switches are environment variables, which Ray reads only on import.
    constants = sys.modules.get("ray._private.ray_constants")
    before = {name: getattr(constants, name) for name in SWITCHED_OFF if hasattr(constants, name)}
    for name in before:
        setattr(constants, name, False)
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(constants, name, value)


def main() -> None:
    modules: dict[str, Any] = sys.modules
    modules.update(dict.fromkeys(UNUSED_COMMANDS))  # Python refuses to import a module whose entry is None.
    command_line = import_module("ray.scripts.scripts")
    with without_unused_processes():
        command_line.main()


if __name__ == "__main__":
    main()
