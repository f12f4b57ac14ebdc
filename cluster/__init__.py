"""Running trilogue on Ray: `launch` starts the actors (and Ray, if there is none) and returns a `Cluster`; `read_sessions`
returns the sessions' messages as a Ray dataset; an `App` handles them, with a state for each session.

Importing this package imports neither Ray nor anything else that is slow: each name below is imported when it is first used, so
that the command line answers at once.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from trilogue.actors.protocol.errors import TerminalError
    from trilogue.client.handlers.calls import Context, Event
    from trilogue.client.handlers.retries import DeadLetter, RetryPolicy
    from trilogue.cluster.app import App, Workers
    from trilogue.cluster.export.datasets import read_sessions
    from trilogue.cluster.launcher import Cluster, launch

__all__ = [
    "Cluster",
    "launch",
    "read_sessions",
    "App",
    "Workers",
    "Event",
    "Context",
    "RetryPolicy",
    "DeadLetter",
    "TerminalError",
]
_HOMES = {
    "Cluster": "cluster.launcher",
    "launch": "cluster.launcher",
    "read_sessions": "cluster.export.datasets",
    "App": "cluster.app",
    "Workers": "cluster.app",
    "Event": "client.handlers.calls",
    "Context": "client.handlers.calls",
    "RetryPolicy": "client.handlers.retries",
    "DeadLetter": "client.handlers.retries",
    "TerminalError": "actors.protocol.errors",
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"trilogue.{_HOMES[name]}"), name)
