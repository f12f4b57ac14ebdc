"""Run trilogue on Ray. `launch` starts the actors (and Ray, if needed) and returns a `Cluster`. `read_sessions` returns
messages as a Ray dataset, and `write_sessions` stores one. An `App` runs handlers on messages, with a durable state for each
session.

These names are imported on first use, so importing the package does not load Ray and the command line starts quickly.

Ray pickles classes and functions by module and name, and a rolling upgrade passes these pickles between versions. `CROSSES_RAY`
in tests/unit/cluster/test_ray_pickles.py lists these classes and functions. Never rename or move them. They do not
include what an app or a gateway needs, because those run only on machines with the version that has deployed them.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilogue.actors.protocol.errors import TerminalError
    from trilogue.cluster.app import App, Workers
    from trilogue.cluster.on_ray.launcher import Cluster, launch
    from trilogue.data_tools.export.datasets import read_sessions
    from trilogue.data_tools.importing.datasets import write_sessions
    from trilogue.data_tools.importing.job import ImportReport, import_messages
    from trilogue.durable.handlers.actor_classes import caller_may_signal, exposed, read_only, retried, signal_queue
    from trilogue.durable.handlers.context import Context
    from trilogue.durable.handlers.event import Event
    from trilogue.durable.management.deploy_check import CheckReport, ParkingReason
    from trilogue.durable.management.rebuilding import RebuildReport
    from trilogue.durable.management.unfinished_calls import UnfinishedCall
    from trilogue.durable.retries import DeadLetter, RetryPolicy

__all__ = [
    "Cluster",
    "launch",
    "read_sessions",
    "write_sessions",
    "App",
    "Workers",
    "Event",
    "Context",
    "RetryPolicy",
    "DeadLetter",
    "TerminalError",
    "exposed",
    "read_only",
    "retried",
    "RebuildReport",
    "CheckReport",
    "ParkingReason",
    "import_messages",
    "ImportReport",
    "caller_may_signal",
    "signal_queue",
    "UnfinishedCall",
]
_HOMES = {
    "Cluster": "cluster.on_ray.launcher",
    "launch": "cluster.on_ray.launcher",
    "read_sessions": "data_tools.export.datasets",
    "write_sessions": "data_tools.importing.datasets",
    "App": "cluster.app",
    "Workers": "cluster.app",
    "Event": "durable.handlers.event",
    "Context": "durable.handlers.context",
    "RetryPolicy": "durable.retries",
    "DeadLetter": "durable.retries",
    "caller_may_signal": "durable.handlers.actor_classes",
    "exposed": "durable.handlers.actor_classes",
    "read_only": "durable.handlers.actor_classes",
    "retried": "durable.handlers.actor_classes",
    "signal_queue": "durable.handlers.actor_classes",
    "CheckReport": "durable.management.deploy_check",
    "ParkingReason": "durable.management.deploy_check",
    "RebuildReport": "durable.management.rebuilding",
    "UnfinishedCall": "durable.management.unfinished_calls",
    "TerminalError": "actors.protocol.errors",
    "import_messages": "data_tools.importing.job",
    "ImportReport": "data_tools.importing.job",
}

if not TYPE_CHECKING:  # A type checker that saw `__getattr__` would accept every misspelt name.

    def __getattr__(name: str) -> object:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"trilogue.{_HOMES[name]}"), name)

    def __dir__() -> list[str]:
        return [*globals(), *__all__]
