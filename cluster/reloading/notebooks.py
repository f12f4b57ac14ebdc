"""What IPython does to an app: a cell that runs again redefines its names, and `%autoreload` runs its modules again."""

import sys
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any

from trilogue.actors.protocol.errors import UsageError
from trilogue.durable.handlers.group import Group, Handler

_groups_of_modules: dict[tuple[str, str], tuple[object, Group]] = {}  # (module, app) -> (the module's `__spec__`, the group)


def _shell() -> Any:
    return getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()


def running_cell() -> int | None:
    """Return the number of the running cell, or None outside of IPython."""
    return getattr(_shell(), "execution_count", None)


def after_each_cell(callback: Callable[[object], None]) -> None:
    """In IPython, register the callback, unless it is registered."""
    if (shell := _shell()) is not None and callback not in shell.events.callbacks["post_run_cell"]:
        shell.events.register("post_run_cell", callback)


def lasting_group(new: Group, creator: FrameType) -> Group:
    """Return the group for a new `App`. If IPython reloads its module, that is the former group without the module's code.

    Otherwise an `app` that was imported by name would keep starting the old code, and the new one would lack the classes of
    other modules.
    """
    if _shell() is None or creator.f_code.co_name != "<module>":
        return new
    module, spec = creator.f_globals.get("__name__", ""), creator.f_globals.get("__spec__")
    former_spec, group = _groups_of_modules.get((module, new.name), (spec, new))
    if former_spec is spec:  # Each reload creates a spec.
        group = new
    group.handlers = [one for one in group.handlers if getattr(_definition_of(one), "__module__", None) != module]
    group.resources = tuple(one for one in group.resources if getattr(one, "__module__", None) != module)
    group.begin, group.backfill, group.retired = new.begin, new.backfill, new.retired
    _groups_of_modules[module, new.name] = spec, group
    after_each_cell(_ask_for_whole_reloads)
    return group


def _ask_for_whole_reloads(_result: object = None) -> None:
    """Keep IPython 9 from patching a field or a method into an app's class, which would bypass the class's decorators.

    It has no setting for one module, but it runs a module again whole if it lacks that module's former source.
    """
    for _, group in _groups_of_modules.values():
        with suppress(AttributeError, KeyError, UsageError):
            sources = _shell().magics_manager.registry["AutoreloadMagics"]._reloader.deduper_reloader.source_by_modname
            for definition in (*_definitions_in(group), *group.declared_classes()):
                sources[getattr(definition, "__module__", "")] = ""


def redefined_in(group: Group) -> dict[Any, Any]:
    """Map each of the group's classes and functions whose name has a new definition to that definition."""
    found = {}
    for old in (*_definitions_in(group), *group.declared_classes()):
        with suppress(AttributeError, KeyError, TypeError):
            new = vars(sys.modules[old.__module__])[old.__qualname__]
            is_namesake = (type(new), new.__module__, new.__qualname__) == (type(old), old.__module__, old.__qualname__)
            if is_namesake and new is not old and new not in _definitions_in(group):
                found[old] = new
    return found


def advice_on(group: Group, redefined: dict[Any, Any], *, is_on_ray: bool) -> str:
    """Say which code the group's workers run, and how to make them run the new code."""
    names = ", ".join(sorted({one.__qualname__ for one in redefined}))
    text = f"the workers still use the old definition of {names}"
    if (
        not is_on_ray
        and "IPython.extensions.autoreload" in sys.modules
        and any(one.__module__ != "__main__" for one in redefined)
    ):
        text += ", in which %autoreload replaces only the bodies of functions"
    if any(one in _definitions_in(group) for one in redefined):
        return f"{text}: call app.start() to run the new code"
    return f"{text}: define the classes that refer to it again, and then call app.start()"


def _definitions_in(group: Group) -> list[Any]:
    return [*map(_definition_of, group.handlers), *group.resources]


def _definition_of(handler: Handler) -> Any:
    return handler.function if handler.runner is None else handler.state
