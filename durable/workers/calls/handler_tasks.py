"""Knows the session of each task, and warns about the tasks that outlive their handler."""

from __future__ import annotations

import asyncio
import sys
from typing import Any, Final
from weakref import WeakKeyDictionary

from trilogue.durable.replay.step_runs import is_task_cancelled
from trilogue.durable.workers.calls.worker_services import Host
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.values.class_changes.classes import is_own_package

CALL_TASK: Final = "trilogue-call "
"""A task that runs a call has this name, followed by the session."""
STRAY_GRACE_S: Final = 0.1  # If a handler cancels a task without awaiting it, the task gets this long to finish.

_sessions_of_children: Final = WeakKeyDictionary[asyncio.Task[Any], str]()


def session_of(task: asyncio.Task[Any]) -> str | None:
    """Return the session whose call runs in this task, or has created it. Any thread may ask."""
    name = task.get_name()
    return name.removeprefix(CALL_TASK) if name.startswith(CALL_TASK) else _sessions_of_children.get(task)


class Children:
    """The unfinished tasks that the user's own code has created. Those of packages that define no handler are not tracked."""

    __slots__ = ("_handled", "_host", "_tasks")

    def __init__(self, host: Host, handled: HandledSession) -> None:
        self._host = host
        self._handled = handled
        self._tasks: set[asyncio.Task[Any]] = set()

    def add(self, task: asyncio.Task[Any], module: str) -> bool:
        """Track a task that was created by code in `module`, or return False if it is a library's."""
        _sessions_of_children[task] = self._handled.session
        package, handler_package = module.partition(".")[0], self._handled.handler.module.partition(".")[0]
        is_own = package == handler_package
        if not is_own and package != "trilogue" and package not in sys.stdlib_module_names:
            is_own = is_own_package(getattr(sys.modules.get(module), "__package__", package))
        if is_own:
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return is_own

    def check_soon(self) -> None:
        """Warn about the tasks that are still running, now that the handler has returned."""
        for task in self._tasks:
            if is_task_cancelled(task):
                asyncio.get_running_loop().call_later(STRAY_GRACE_S, self._warn, task)
            else:
                self._warn(task)

    def _warn(self, task: asyncio.Task[Any]) -> None:
        if not task.done():
            name = getattr(task.get_coro(), "__qualname__", task.get_name())
            text = (
                f"the task {name} outlives the handler of session {self._handled.session!r}, so nothing that it does is durable"
            )
            self._host.warn(f"task {name}", f"{text}: await it, or use ctx.send or ctx.later")
