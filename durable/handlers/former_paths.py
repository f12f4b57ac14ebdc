"""The former module paths of the classes that cross Ray. This is the only place that names them.

Ray pickles a group's classes by module and name, and a rolling upgrade passes these pickles between releases in both
directions. So a class that has moved still reports its former module, and that module stays importable.
"""

from __future__ import annotations

import inspect
import sys
from importlib import import_module
from types import ModuleType
from typing import Any, Final, TypeVar

C = TypeVar("C", bound=type)

_PACKAGE: Final = "trilogue.client.handlers"
_MOVED: Final = {
    "calls": {
        "Group": "group",
        "Handler": "group",
        "Event": "event",
        "EventWithHeaders": "event",
        "Context": "context",
    },
    "classes": {},
    "classes.runner": {"ActorRunner": "method_runner"},
    "classes.definition": {"read_only": "actor_classes", "retried": "actor_classes"},
}
"""{former module: {name: present module}}, relative to this package."""


class _FormerModule(ModuleType):
    """A module that no longer has a file. It finds its names in their present modules on first use."""

    def __getattr__(self, name: str) -> Any:
        home = _MOVED[self.__name__.removeprefix(f"{_PACKAGE}.")].get(name)
        if home is None:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{_PACKAGE}.{home}"), name)


def register_former_modules() -> None:
    """Make the former modules importable."""
    for former in _MOVED:
        sys.modules[f"{_PACKAGE}.{former}"] = _FormerModule(f"{_PACKAGE}.{former}")


def pickled_by_former_path(cls: C) -> C:
    """Make a moved class pickle under the path at which earlier releases find it."""
    [former] = [former for former, names in _MOVED.items() if cls.__name__ in names]
    # Ray pickles a bound method by its function, which has a module of its own.
    for one in (cls, *filter(inspect.isfunction, vars(cls).values())):
        one.__module__ = f"{_PACKAGE}.{former}"
    return cls
