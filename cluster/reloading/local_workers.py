"""Keeps one version of an app's code running among the workers that this process has started. Rules:

1. A worker keeps the definitions that its app had when it started.
2. A new worker thread stops the threads with other code. Those with the same code stay, because a program may want several.
3. In a notebook, any cell may have changed what the code uses. So a start stops all workers of earlier cells, also on Ray.
4. After a cell has redefined something that running workers use, a warning names it.
"""

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.client.client import Client, parts_of
from trilogue.cluster.reloading import notebooks
from trilogue.cluster.terminal import run
from trilogue.durable.handlers.group import Group, Handler
from trilogue.durable.workers.worker_thread import WorkerThread

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class _Started:
    """One worker thread, or the Ray workers of one deploy."""

    group: Group
    cluster: str | None
    is_on_ray: bool
    stop: Callable[[], object]
    cell: int | None = field(default_factory=notebooks.running_cell)
    warned_of: object = None


_lock = threading.Lock()
_started: list[_Started] = []


def thread_started(group: Group, thread: WorkerThread) -> None:
    """Register a ready thread, and stop the workers that it replaces."""
    forget = _register(_Started(group, thread.cluster, False, partial(thread.retire, DEFAULT_LIMITS.worker_end_ms / 1000)))
    thread.ended.add_done_callback(lambda _: forget())


def actors_started(group: Group, new_client: Callable[[], Client], stop: Callable[[], object]) -> Callable[[], None]:
    """Like `thread_started`, for Ray workers. Return the function to call once they have ended."""
    if notebooks.running_cell() is None:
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
    notebooks.after_each_cell(_warn_of_redefinitions)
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
        if (redefined := notebooks.redefined_in(one.group)) and redefined != one.warned_of:
            one.warned_of = redefined
            logger.warning("%s: %s", one.group.name, notebooks.advice_on(one.group, redefined, is_on_ray=one.is_on_ray))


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
