"""The former paths of modules and classes that have moved. This is the only place that maps them.

Programs import some of these paths. Ray pickles classes and functions by module and name, and stored values and errors name
classes in the same way. A rolling upgrade passes all of them between releases in both directions. Rules:

1. A former module is the same object as the present one. A former package, or a module that was split, only forwards names.
   With the present package's `__path__`, Python would load each module in it a second time.
2. A class or function that may be pickled or stored still reports its former module (`keeps_former_path`).
3. trilogue's own code imports only present paths, so these aliases are no exception to the layers.

Never remove an entry.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from types import FunctionType, ModuleType
from typing import Any, Final, TypeVar

T = TypeVar("T", bound=Callable[..., Any])

_MOVED_INTO: Final = {
    "trilogue.cli.commands.failures": "failed_calls",
    "trilogue.client.values.class_changes": "classes held_names members migrations names stand_ins unknown_fields upgrades",
    "trilogue.client.values.comparing": "equality fingerprints",
    "trilogue.client.values.json": "json_fields json_hints json_marks json_values",
    "trilogue.client.values.large": "changed_fields large_fields placeholders",
    "trilogue.client.values.libraries": "arrays cells http_objects library_values pandas_scalars shortening",
    "trilogue.client.values.methods": "arguments parameters typed_value",
    "trilogue.client.values.type_hints": "annotations carried_hints hints models",
    "trilogue.cluster.external_files": "file_trees object_stores urls",
    "trilogue.cluster.health": "failing_steps",
    "trilogue.cluster.ray_support": "former_ray node_tasks ray_auth ray_internals runtime_envs",
    "trilogue.cluster.reloading": "local_workers notebooks",
    "trilogue.cluster.running": "changes local_nodes locate status",
    "trilogue.cluster.scaling": "autoscaling worker_moves",
    "trilogue.cluster.steps": "actor_subtasks lasting_thread late_imports ray_steps ray_subtasks serve_requests",
    "trilogue.durable.bookkeeping.failures": "failure_eviction failure_review withdrawn_failures",
    "trilogue.durable.management.failures": "failed_calls failure_counts skipped_calls",
    "trilogue.gateway.auth": "access authentication grant_cache signing_keys",
    "trilogue.gateway.calls": "actor_calls call_events call_rights call_routes client_generators openapi",
    "trilogue.gateway.rooms": "grant_routes membership signals",
    "trilogue.gateway.serving": "https ray_actor server standalone",
    "trilogue.gateway.sessions": "batches following listing live message_json session_search streams",
}
"""{subpackage: the modules that have moved into it from its parent}."""

_MOVED_MODULES: Final = {
    "trilogue.client.agents": "trilogue.durable.agents",
    "trilogue.client.catalogue": "trilogue.durable.catalogue",
    "trilogue.client.handlers": "trilogue.durable.handlers",
    "trilogue.client.handlers.retries": "trilogue.durable.retries",
    "trilogue.client.management": "trilogue.durable.management",
    "trilogue.cluster.__main__": "trilogue.cli.__main__",
    "trilogue.cluster.commands": "trilogue.cli.commands",
    "trilogue.cluster.commands.cli": "trilogue.cli.main",
    "trilogue.cluster.gateway": "trilogue.gateway",
    "trilogue.durable.management.timeline.failures": "trilogue.durable.management.failures.timeline_failures",
    "trilogue.durable.replay.failures": "trilogue.durable.replay.step_errors",
    "trilogue.durable.workers.calls.step_failures": "trilogue.durable.workers.failures.step_failures",
    "trilogue.durable.workers.group.failure_log": "trilogue.durable.workers.failures.failure_log",
    "trilogue.durable.workers.partition.failure_keeper": "trilogue.durable.workers.failures.failure_keeper",
    "trilogue.durable.workers.rules.failures": "trilogue.durable.workers.rules.failed_events",
    "trilogue.gateway.console.failures": "trilogue.gateway.console.failed_calls",
    **{f"{home.rpartition('.')[0]}.{name}": f"{home}.{name}" for home, names in _MOVED_INTO.items() for name in names.split()},
}
"""{former module: its next path}. A package's entry includes its modules, which may have moved again."""

_MOVED_NAMES: Final[dict[str, dict[str, str]]] = {
    "trilogue.client.handlers.calls": {
        "Group": "trilogue.durable.handlers.group",
        "Handler": "trilogue.durable.handlers.group",
        "Event": "trilogue.durable.handlers.event",
        "EventWithHeaders": "trilogue.durable.handlers.event",
        "Context": "trilogue.durable.handlers.context",
    },
    "trilogue.client.handlers.classes": {},
    "trilogue.client.handlers.classes.runner": {"ActorRunner": "trilogue.durable.handlers.method_runner"},
    "trilogue.client.handlers.classes.definition": {
        "read_only": "trilogue.durable.handlers.actor_classes",
        "retried": "trilogue.durable.handlers.actor_classes",
    },
    "trilogue.cluster.actor_classes": {"Gateway": "trilogue.gateway.serving.ray_actor"},
}
"""{former module: {name: present module}}, for the modules that were split."""


def keeps_former_path(moved: T) -> T:
    """Make a moved class or function report the module in which earlier releases find it."""
    present = moved.__module__
    # Pickling and type hints look the former module up in `sys.modules`.
    if former := next((old for old, homes in _MOVED_NAMES.items() if homes.get(moved.__name__) == present), None):
        import_module(former)
    else:
        former = _translate(present, {new: old for old, new in _MOVED_MODULES.items()})
        package, _, name = former.rpartition(".")
        # An import could deadlock: another thread may hold the former path's lock, and wait for the present module.
        setattr(import_module(package), name, sys.modules.setdefault(former, sys.modules[present]))
    # Ray pickles a bound method by its function, which has a module of its own.
    members = (getattr(one, "__func__", one) for one in vars(moved).values())
    for one in (moved, *(member for member in members if isinstance(member, FunctionType))):
        if one.__module__ == present:
            one.__module__ = former
    return moved


def forward(former: str) -> None:
    """Make the module that is being imported under a former path provide what has moved away from it."""
    module = sys.modules[former]
    vars(module)["__getattr__"] = partial(_moved_name, former)
    if former not in _MOVED_NAMES and "__path__" not in vars(module):
        sys.modules[former] = import_module(_present_path(former))


def _moved_name(former: str, name: str) -> Any:
    present = _MOVED_NAMES[former].get(name) if former in _MOVED_NAMES else _present_path(former)
    # Tools ask every loaded module for names such as `__file__`, which must not import anything.
    if not present or (name.startswith("__") and name != "__all__"):
        raise AttributeError(f"module {former!r} has no attribute {name!r}")
    return getattr(import_module(present), name)


def _present_path(former: str) -> str:
    """Follow all moves of a module. Return "" if it has never moved."""
    moved = _translate(former, _MOVED_MODULES)
    return moved and (_present_path(moved) or moved)


def _translate(module: str, table: dict[str, str]) -> str:
    """Replace the longest prefix of the module's path that the table has. Return "" if it has none."""
    prefix = module
    while prefix and prefix not in table:
        prefix = prefix.rpartition(".")[0]
    return prefix and table[prefix] + module.removeprefix(prefix)


class FormerPathFinder:
    """An import hook for the former paths that have no file."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        loader: Any = self
        if name in _MOVED_NAMES:
            return ModuleSpec(name, loader, is_package=True)
        present = _present_path(name)
        if not present or (spec := find_spec(present)) is None:
            return None
        if name.endswith(".__main__"):  # `python -m` runs the file, and does not import it.
            return spec_from_file_location(name, spec.origin)
        own = ModuleSpec(name, loader, is_package=spec.submodule_search_locations is not None)
        is_loading = getattr(getattr(sys.modules.get(present), "__spec__", None), "_initializing", False)
        if spec.submodule_search_locations is None and (is_loading or name in sys.modules):
            # Python prefers the spec of a module that has appeared during the search. If another thread's `keeps_former_path`
            # has put the present module there, that would be loaded a second time.
            placeholder = module_from_spec(own)
            vars(placeholder)["__getattr__"] = partial(_moved_name, name)
            sys.modules[name] = placeholder
        return own

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        forward(module.__name__)
