"""What a suspended branch is doing. asyncio has no public API for this, so whatever is not recognized counts as busy."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from enum import Enum, auto
from typing import Any, Final
from zlib import crc32

from trilogue.durable.replay.branches import Branch, Branches


class Waiting(Enum):
    """What a branch waits for."""

    JOURNAL = auto()
    BRANCHES = auto()
    LOCK = auto()  # Or a semaphore. Like a queue, it may be shared with other calls.
    QUEUE = auto()
    OTHER = auto()  # The branch is *busy*: it will proceed without the journal.


_WAITS: Final = {
    "TaskGroup.__aexit__": Waiting.BRANCHES,
    "TaskGroup._aexit": Waiting.BRANCHES,
    "Lock.acquire": Waiting.LOCK,
    "Semaphore.acquire": Waiting.LOCK,
    "Queue.get": Waiting.QUEUE,
    "Queue.put": Waiting.QUEUE,
    "Queue.join": Waiting.QUEUE,
}


def waiting_of(branch: Branch, branches: Branches) -> Waiting:
    """Return what the branch waits for."""
    if branch.is_held or any(timer.is_sleep and timer.is_held for timer in branch.timers):
        return Waiting.JOURNAL
    future = getattr(branch.task, "_fut_waiter", None)
    if future is None or future.done() or not all(timer.is_held for timer in branch.timers):
        return Waiting.OTHER
    awaited = [future]
    for coroutine in _coroutines_of(branch):
        frame = coroutine.cr_frame
        if frame.f_globals.get("__package__") == "asyncio":
            if coroutine.__qualname__ in _WAITS and not branch.is_inside:
                return _WAITS[coroutine.__qualname__]
            if coroutine.__qualname__ == "wait":
                awaited = frame.f_locals.get("fs", awaited)
            elif coroutine.__qualname__ == "wait_for" and asyncio.isfuture(inner := frame.f_locals.get("fut")):
                awaited = [inner]
    return Waiting.BRANCHES if all(_ends_with_branches(one, branches) for one in awaited) else Waiting.OTHER


def _ends_with_branches(future: Any, branches: Branches) -> bool:
    if future in branches.by_task or future.done():
        return True
    inner = getattr(future, "_children", ()) or _shielded_by(future)
    return bool(inner) and all(_ends_with_branches(one, branches) for one in inner)


def _shielded_by(future: Any) -> list[Any]:
    """Return what a future from `asyncio.shield` stands for. Only the closure of one of its callbacks has that."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__qualname__", "").startswith("shield.") and callback.__module__ == "asyncio.tasks":
            cells = zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True)
            return [cell.cell_contents for name, cell in cells if name == "inner"]
    return []


def is_unwinding(branch: Branch) -> bool:
    """Return whether an exception may still end the branch, as while it waits in a `finally` block or in `__aexit__`."""
    if branch.task is None or branch.task.done() or branch.task.cancelling():
        return True
    coroutines = [*_coroutines_of(branch)]
    if any(one.__qualname__ == "_cancel_and_wait" for one in coroutines):  # `wait_for` has timed out.
        return True
    return any(isinstance(held, BaseException) for held in gc.get_referents(*coroutines))


def position_of(branch: Branch) -> int:
    """Return a digest of the places in the handler's own code at which the branch is suspended."""
    frames = (one.cr_frame for one in _coroutines_of(branch))
    own = (one for one in frames if str(one.f_globals.get("__name__")).partition(".")[0] not in ("asyncio", "trilogue"))
    return crc32(repr([(one.f_code.co_qualname, one.f_lineno - one.f_code.co_firstlineno) for one in own]).encode())


def has_returned(task: asyncio.Task[Any]) -> bool:
    """Return whether a finished task has a result. Unlike `Task.exception`, this does not count as seeing its exception."""
    return not task.cancelled() and getattr(task, "_exception", None) is None


def is_unseen(task: asyncio.Task[Any]) -> bool:
    """Return whether the task has ended with an exception that nothing has retrieved."""
    return bool(getattr(task, "_log_traceback", False))


def _coroutines_of(branch: Branch) -> Iterator[Any]:
    coroutine: Any = None if branch.task is None else branch.task.get_coro()
    while getattr(coroutine, "cr_frame", None) is not None:
        yield coroutine
        coroutine = coroutine.cr_await
