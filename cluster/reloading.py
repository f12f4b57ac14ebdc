"""Keeps one version of an app's code running among the workers that this process has started, also in IPython.

A worker keeps the definitions that its app had when it started. A new worker thread stops the threads with other code. Those
with the same code stay, because a program may want several.

In a notebook, a cell that runs again redefines its names, and `%autoreload` runs modules again. Any cell may have changed what
the code uses, so a start stops all workers of earlier cells, also on Ray. If a cell redefines `Account` while workers use it, a
warning names it.
"""

import logging
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from types import FrameType
from typing import Any

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client.client import Client, parts_of
from trilogue.cluster.terminal import run
from trilogue.durable.handlers.group import Group, Handler
from trilogue.durable.workers.worker_thread import WorkerThread

_groups_of_modules: dict[tuple[str, str], tuple[object, Group]] = {}  # (module, app) -> (the module's `__spec__`, the group)


def _shell() -> Any:
    return getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()


def running_cell() -> int | None:
    return getattr(_shell(), "execution_count", None)


def after_each_cell(callback: Callable[[object], None]) -> None:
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
    names = ", ".join(sorted({one.__qualname__ for one in redefined}))
    text = f"the workers still use the old definition of {names}"
    has_autoreload = not is_on_ray and "IPython.extensions.autoreload" in sys.modules
    if has_autoreload and any(one.__module__ != "__main__" for one in redefined):
        text += ", in which %autoreload replaces only the bodies of functions"
    if any(one in _definitions_in(group) for one in redefined):
        return f"{text}: call app.start() to run the new code"
    return f"{text}: define the classes that refer to it again, and then call app.start()"


def _definitions_in(group: Group) -> list[Any]:
    return [*map(_definition_of, group.handlers), *group.resources]


def _definition_of(handler: Handler) -> Any:
    return handler.function if handler.runner is None else handler.state


logger = logging.getLogger(__name__)


@dataclass(eq=False)
class _Started:
    """One worker thread, or the Ray workers of one deploy."""

    group: Group
    cluster: str | None
    is_on_ray: bool
    stop: Callable[[], object]
    cell: int | None = field(default_factory=running_cell)
    warned_of: object = None


_lock = threading.Lock()
_started: list[_Started] = []


def thread_started(group: Group, thread: WorkerThread) -> None:
    """Register a ready thread, and stop the workers that it replaces."""
    forget = _register(_Started(group, thread.cluster, False, partial(thread.retire, DEFAULT_LIMITS.worker_end_ms / 1000)))
    thread.ended.add_done_callback(lambda _: forget())


def actors_started(group: Group, new_client: Callable[[], Client], stop: Callable[[], object]) -> Callable[[], None]:
    """Like `thread_started`, for Ray workers. Return the function to call once they have ended."""
    if running_cell() is None:
        return lambda: None
    return _register(_Started(group, run(_cluster_of(new_client())), True, stop))


async def _cluster_of(client: Client) -> str | None:
    async with client:
        await parts_of(client).links.layout()
        return parts_of(client).links.routes.cluster


def _register(new: _Started) -> Callable[[], None]:
    with _lock:
        older = [one for one in _started if one.group.name == new.group.name and _replaces(new, one)]
        _started[:] = [*(one for one in _started if one not in older), new]
    after_each_cell(_warn_of_redefinitions)
    for one in older:
        if not (one.is_on_ray and new.is_on_ray):  # A deploy has replaced the former Ray workers.
            logger.warning("%s: this program has started it again, so the former worker is stopped", new.group.name)
            with suppress(Exception):  # Its Ray may have been shut down.
                one.stop()
    return partial(_forget, new)


def _forget(started: _Started) -> None:
    with _lock:
        if started in _started:
            _started.remove(started)


def _replaces(new: _Started, old: _Started) -> bool:
    if new.cluster != old.cluster:
        return False
    return (new.is_on_ray and old.is_on_ray) or new.cell != old.cell or not _same_code(old.group, new.group)


def _warn_of_redefinitions(_result: object = None) -> None:
    for one in [*_started]:
        if (redefined := redefined_in(one.group)) and redefined != one.warned_of:
            one.warned_of = redefined
            logger.warning("%s: %s", one.group.name, advice_on(one.group, redefined, is_on_ray=one.is_on_ray))


def _same_code(first: Group, second: Group) -> bool:
    try:
        return _identity_of_group(first) == _identity_of_group(second)
    # The comparison fails if a handler's closure has an unset variable, or a value such as an array whose `==` is not a bool.
    except ValueError, TypeError, RuntimeError:
        return False


def _identity_of_group(group: Group) -> list[Any]:
    return [*map(_identity_of_handler, group.handlers), *map(_identity, group.resources)]


def _identity_of_handler(handler: Handler) -> tuple[Any, ...]:
    return handler.pattern, handler.retry, handler.state.__qualname__, _identity(handler.function)


def _identity(function: Any) -> Any:
    """Return a key for comparing functions. Two have equal keys if the same factory made them from equal arguments."""
    if not hasattr(function, "__code__") or hasattr(function, "__self__"):
        return function
    return id(function.__code__), function.__defaults__, [cell.cell_contents for cell in function.__closure__ or ()]
