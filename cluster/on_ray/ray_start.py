"""Starts a Ray node without the processes that trilogue's own Ray never uses, and explains why Ray refuses to start one.

When run as a program, this module acts as the `ray` command. Each omitted process would import Ray again:

- The API server, for which startup would wait. Without a dashboard it only reports usage statistics, which are off.
- The autoscaler's monitor. Our Ray has one node.
- The log monitor, which forwards the output of workers to drivers. Our drivers do not use it.
- The Ray Client server, which would also occupy port 10001.

The node's two agents stay: metrics and runtime environments need them. Ray has no switches for the others, so this module
replaces the methods that start them. If a Ray version renames one, that process runs, and a warning is logged.
"""

import contextlib
import re
import socket
import sys
from collections.abc import Iterator
from importlib import import_module
from typing import Any, Final, NamedTuple

from trilogue.cluster.ray_support.ray_auth import installed_ray
from trilogue.cluster.ray_support.ray_internals import private_name, warn_of_missing

MAY_PASS: Final = 1
BAD_OPTION: Final = 2
REFUSED: Final = 78
VERSION_MISMATCH: Final = "Version mismatch"


class StartFailure(NamedTuple):
    """The exit code of ``node_process``, and its reason in one line."""

    code: int
    reason: str


def failure_of(error: Exception) -> StartFailure:
    """Classify an error of `ray start`. Classes are compared by name, so that Ray need not be imported."""
    kinds, text = {kind.__name__ for kind in type(error).__mro__}, " ".join(str(error).split())
    if "AuthenticationError" in kinds:
        return StartFailure(REFUSED, "Ray's head refuses this machine's token: copy ~/.ray/auth_token from the head's machine")
    if VERSION_MISMATCH in text:
        return StartFailure(REFUSED, mismatch_in_words(text))
    if format_message := getattr(error, "format_message", None):  # This is an error of Click.
        text = " ".join(format_message().split())
        # Ray's own checks print their message, and raise only its template.
        return StartFailure(BAD_OPTION, "see Ray's message above" if "{}" in text else text)
    if type(error) is ValueError and "already occupied" not in text:
        return StartFailure(BAD_OPTION, text)
    return StartFailure(MAY_PASS, f"{type(error).__name__}: {text}")


def mismatch_in_words(text: str) -> str:
    found = [f"Ray {ray} on Python {python}" for ray, python in re.findall(r"Ray: (\S+)\s+Python: (\S+)", text)]
    head, own, *_ = found if len(found) > 1 else ("one version of Ray or Python", "another")
    return f"the head runs {head}, and this machine {own}: install the same versions on all machines"


UNUSED_STARTS: Final = ("start_api_server", "start_monitor", "start_log_monitor", "start_ray_client_server")
SWITCHED_OFF: Final = {
    "ENABLE_RAY_CLUSTER": "it may listen beyond loopback if the program has imported it before starting trilogue",
    "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "it may upload the project under `uv run`",
}
"""Ray's switches, each with what happens if it cannot be set."""
UNUSED_COMMANDS: Final = ("ray.serve", "ray.dashboard.modules.job.cli", "ray.util.state.state_cli")
"""Modules that Ray's command line needs only for commands other than `start`. Ray tolerates a failure to import them."""
RAY_WITH_PORT_FILES: Final = (2, 61)  # Earlier versions of Ray may lack the files, and the wait for them.
SLOW_AGENTS: Final = "its start may fail on a busy machine"
NO_PORT: Final = -1
RUNTIME_ENV_AGENT_PORT: Final = "runtime_env_agent_port"
DASHBOARD_AGENT_PORTS: Final = ("metrics_agent_port", "metrics_export_port", "dashboard_agent_listen_port")


@contextlib.contextmanager
def _replaced(owner: object, found: dict[str, Any], replacement: object) -> Iterator[None]:
    """Replace the attributes in `found` within the block, except those that are None, because this Ray lacks them."""
    with contextlib.ExitStack() as restoring:
        for name, value in found.items():
            if value is not None:
                setattr(owner, name, replacement)
                restoring.callback(setattr, owner, name, value)
        yield


@contextlib.contextmanager
def without_unused_processes() -> Iterator[None]:
    """Leave the unused processes out of a node that starts within the block. Ray must have been imported."""
    # `Node` is private, but Ray has no public way to omit all of these processes: see the module's docstring.
    loss = "it starts processes that trilogue does not use, which may open ports"
    node_class = private_name("ray._private.node", "Node", loss)
    found = {name: node_class and private_name("ray._private.node", f"Node.{name}", loss) for name in UNUSED_STARTS}
    with _replaced(node_class, found, lambda *_, **__: None):
        yield


@contextlib.contextmanager
def with_chosen_agent_ports() -> Iterator[None]:
    """Choose the agents' ports for a node that starts within the block. Ray must have been imported.

    Otherwise the raylet waits for the files in which the agents report their ports, and aborts after a fixed 15 s (Ray 2.61).
    On a busy machine, the agents take longer than that to start. No option prevents that wait, so this writes the files first.
    """
    start_raylet = private_name("ray._private.node", "Node.start_raylet", SLOW_AGENTS)
    persist_port = getattr(sys.modules.get("ray._raylet"), "persist_port", None)
    if persist_port is None and installed_ray() >= RAY_WITH_PORT_FILES:
        persist_port = private_name("ray._raylet", "persist_port", SLOW_AGENTS)
    if start_raylet is None or persist_port is None:
        yield
        return
    node_class = sys.modules["ray._private.node"].Node

    def start(node: Any, *arguments: Any, **options: Any) -> None:
        try:
            for name in (RUNTIME_ENV_AGENT_PORT, *DASHBOARD_AGENT_PORTS):
                port = NO_PORT
                if name == RUNTIME_ENV_AGENT_PORT or _has_dashboard_dependencies():
                    port = getattr(node._ray_params, name) or _reserved_port()
                    setattr(node._ray_params, name, port)
                persist_port(node.get_session_dir_path(), node.node_id, name, port)
        except (AttributeError, TypeError) as error:  # Ray then starts in its own way.
            warn_of_missing(f"known way to set the ports of its agents ({error})", SLOW_AGENTS)
        start_raylet(node, *arguments, **options)

    with _replaced(node_class, {"start_raylet": start_raylet}, start):
        yield


def _has_dashboard_dependencies() -> bool:
    """Return whether `ray[default]` is installed. Otherwise the dashboard agent opens no port."""
    try:
        import_module("ray.dashboard.optional_deps")
    except ImportError:
        return False
    return True


def _reserved_port() -> int:
    """Return a free port that the kernel assigns to no other socket for about a minute.

    The server's end of a connection closes first, which leaves the port in TIME_WAIT. The agents bind with SO_REUSEADDR.
    """
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()
        return int(server.getsockname()[1])


@contextlib.contextmanager
def with_own_switches() -> Iterator[None]:
    """Keep `ray.init` on loopback, and from uploading the project under `uv run`, even if Ray was imported too early."""
    # The public switches are environment variables, which Ray reads only on import.
    constants = sys.modules.get("ray._private.ray_constants")
    found = {name: private_name("ray._private.ray_constants", name, loss) for name, loss in SWITCHED_OFF.items()}
    with _replaced(constants, found, False):
        yield


def main() -> None:
    modules: dict[str, Any] = sys.modules
    modules.update(dict.fromkeys(UNUSED_COMMANDS))  # Python refuses to import a module whose entry is None.
    command_line = import_module("ray.scripts.scripts")
    with without_unused_processes(), with_chosen_agent_ports():
        command_line.main()


if __name__ == "__main__":
    main()
