"""Stops this process's outdated worker threads when a new thread starts, so that rerunning a notebook cell deploys its code."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from typing import Any

from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.durable.handlers.group import Group, Handler
from trilogue.durable.workers.worker_thread import WorkerThread

logger = logging.getLogger(__name__)

_lock = threading.Lock()
_threads: dict[WorkerThread, tuple[str, Sequence[Handler]]] = {}  # thread -> (group name, handlers when it started)


def replace_older_code(group: Group, thread: WorkerThread) -> None:
    """Register a ready thread, and stop the threads that run different code for the same group and system. Threads with the
    same code keep running, because a program may start several on purpose."""
    with _lock:
        older = [
            other
            for other, (name, handlers) in _threads.items()
            if (name, other.cluster) == (group.name, thread.cluster) and not _same_code(handlers, group.handlers)
        ]
        _threads[thread] = group.name, group.handlers
    thread.ended.add_done_callback(lambda _: _forget(thread))
    for other in older:
        logger.warning("%s: this program has started it again with other code, so the former worker is stopped", group.name)
        other.retire(DEFAULT_LIMITS.worker_end_ms / 1000)


def _forget(thread: WorkerThread) -> None:
    with _lock:
        del _threads[thread]


def _same_code(first: Sequence[Handler], second: Sequence[Handler]) -> bool:
    try:
        return [*map(_identity, first)] == [*map(_identity, second)]
    # The comparison fails if a handler's closure has an unset variable, or a value such as an array whose `==` is not a bool.
    except (ValueError, TypeError, RuntimeError):
        return False


def _identity(handler: Handler) -> tuple[Any, ...]:
    """Return a key for comparing handlers. Two handlers have equal keys if the same factory made them from equal arguments."""
    function: Any = handler.function
    if not hasattr(function, "__code__") or hasattr(function, "__self__"):
        return handler
    closure = [cell.cell_contents for cell in function.__closure__ or ()]
    return handler.pattern, handler.retry, handler.state.__qualname__, id(function.__code__), function.__defaults__, closure
