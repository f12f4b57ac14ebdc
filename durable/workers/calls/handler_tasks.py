"""Knows the session of each task, and which tasks the user's own code has created.

No event may see what another has done to its context variables. So each handler call runs in its own copy of the worker's
variables. A task cannot change its context, and a variable cannot be unset, so a call also ends after an event that has changed
one.
"""

import asyncio
import decimal
import sys
from contextvars import Context, copy_context
from typing import Any, Final
from weakref import WeakKeyDictionary

from trilogue.actors.protocol.errors import UsageError
from trilogue.durable.replay.loop_hooks import Scope
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.values.class_changes.classes import is_own_package

CALL_TASK: Final = "trilogue-call "
"""A task that runs a call has this name, followed by the session."""

_sessions_of_children: Final = WeakKeyDictionary[asyncio.Task[Any], str]()
_probe = Context()
_probe.run(decimal.getcontext)
_ARITHMETIC = next(iter(_probe), None)  # The variable of `decimal`. A build of Python can use thread-local storage instead.


def session_of(task: asyncio.Task[Any]) -> str | None:
    """Return the session whose call runs in this task, or has created it. Any thread may ask."""
    name = task.get_name()
    return name.removeprefix(CALL_TASK) if name.startswith(CALL_TASK) else _sessions_of_children.get(task)


def note_task(handled: HandledSession, task: asyncio.Task[Any], module: str) -> bool:
    """Note a task that code in `module` has created during a call. Return False if that is a library, which has no handler."""
    _sessions_of_children[task] = handled.session
    package = module.partition(".")[0]
    if package == handled.handler.module.partition(".")[0]:
        return True
    is_foreign = package == "trilogue" or package in sys.stdlib_module_names
    return not is_foreign and is_own_package(getattr(sys.modules.get(module), "__package__", package))


class PlainScope(Scope):
    """The scope that all handlers share that are not async. `handled` is the session whose handler is running."""

    __slots__ = ("handled",)

    def __init__(self) -> None:
        super().__init__(None, self._refuse_task)
        self.handled: HandledSession | None = None

    @property
    def is_handling(self) -> bool:
        return self.handled is not None

    def _refuse_task(self, task: asyncio.Task[Any], module: str) -> bool:
        if self.handled is not None and note_task(self.handled, task, module):
            task.cancel()
            advice = "write it as `async def`, and await the task"
            raise UsageError(f"the handler of {self.handled.session!r} has created a task that it cannot await: {advice}")
        return False


def isolate(arithmetic: decimal.Context) -> Context:
    """Begin an event, and return its variables. It gets a copy of `arithmetic`, because programs change that in place."""
    decimal.setcontext(arithmetic.copy())
    return copy_context()


def isolate_arithmetic() -> None:
    """Give the current variables their own `decimal` context. If they have none, `decimal` creates one on first use."""
    if _ARITHMETIC is None or _ARITHMETIC.get(None) is not None:
        decimal.setcontext(decimal.getcontext().copy())


def have_changed(variables: Context) -> bool:
    try:
        return variables != copy_context()
    except Exception:  # Values such as arrays cannot be compared. Unchanged ones never are.
        return True
