"""Tells the one-way calls of an event from those that a cancellation has kept from being awaited.

Both kinds were made, and have not *started*. Such a call is *withdrawn*, and leaves only if it is awaited after all, once:

1. its coroutine is closed or gets an exception,
2. a task that got it as an argument has ended or is cancelled, or a timeout interrupts a function that got it, or
3. the handler still keeps it at its stop, or when an awaited call of the same method is cancelled. A handler has no reason to
   keep a one-way call, except under the name `_`.
"""

from __future__ import annotations

import asyncio
import gc
from collections import defaultdict
from collections.abc import Iterable, Iterator
from types import CellType, CoroutineType
from typing import Any, Final
from weakref import ref

from trilogue.client.calls.one_way import ActorCall, OutgoingCall
from trilogue.durable.replay.asyncio_internals import frames_of
from trilogue.durable.replay.branches import Branch

WRAPPERS_MAX: Final = 4  # A call is found within this many coroutines and lists.


class UnstartedCalls:
    """The calls of one event, by the `id` of their sends. It keeps no call alive, because rule 3 asks who else does."""

    def __init__(self) -> None:
        self._sends: dict[int, object] = {}
        self._by_method = defaultdict[tuple[str, str], list[ref[ActorCall[Any]]]](list)
        self._tasks: dict[int, asyncio.Task[Any]] = {}
        self._withdrawn: set[int] = set()
        self._searched: dict[int, object] = {}  # Thousands of tasks may get the same list.

    def made(self, call: ActorCall[Any]) -> None:
        """Note a new call."""
        outgoing = call._call
        self._sends[id(outgoing.send)] = outgoing.send
        self._by_method[_method_of(outgoing)].append(ref(call))

    def started(self, call: OutgoingCall) -> None:
        """Note that the call is awaited."""
        self._sends.pop(key := id(call.send), None)
        self._tasks.pop(key, None)
        self._withdrawn.discard(key)
        if not self._sends:
            self._by_method.clear()
            self._searched.clear()

    @property
    def may_have_withdrawn(self) -> bool:
        """False if no call is withdrawn."""
        return bool(self._withdrawn or self._tasks)

    def is_withdrawn(self, send: object) -> bool:
        """Return whether this send must not leave one-way."""
        task = self._tasks.get(id(send))
        return id(send) in self._withdrawn or (task is not None and (task.done() or task.cancelling() > 0))

    def withdraw(self, call: ActorCall[Any]) -> None:
        """Withdraw the call, unless it has started."""
        if (key := id(call._call.send)) in self._sends:
            self._withdrawn.add(key)

    def task_created(self, task: asyncio.Task[Any], coroutine: object) -> None:
        """Note the calls that a new branch gets (rule 2)."""
        if self._sends:
            for call in self._calls_in([coroutine]):
                if (key := id(call._call.send)) in self._sends:
                    self._tasks[key] = task

    def timed_out(self, branch: Branch) -> None:
        """Note that a timeout is about to cancel the branch (rule 2)."""
        for frame in frames_of(branch.task) if self._sends else ():
            code = frame.f_code
            for call in self._calls_in(map(frame.f_locals.get, code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])):
                self.withdraw(call)

    def withdraw_kept(self, branches: Iterable[Branch], like: OutgoingCall | None = None) -> None:
        """Apply rule 3 to all calls, or to those of one method."""
        methods = [*self._by_method] if like is None else [_method_of(like)]
        calls = (weak() for method in methods for weak in self._by_method.pop(method, ()))
        if kept := [call for call in calls if call is not None and id(call._call.send) in self._sends]:
            frames = (frame for one in branches for frame in frames_of(one.task) if "_" in frame.f_code.co_varnames)
            for call in {*kept}.difference(self._calls_in(frame.f_locals.get("_") for frame in frames)):
                self.withdraw(call)

    def _calls_in(self, values: Iterable[Any], depth: int = 0) -> Iterator[ActorCall[Any]]:
        for value in values:
            if (kind := type(value)) is ActorCall:
                yield value
            elif kind is CellType:
                yield from self._calls_in(gc.get_referents(value), WRAPPERS_MAX)
            elif depth < WRAPPERS_MAX and kind is CoroutineType:
                yield from self._calls_in(gc.get_referents(value), depth + 1)
            elif depth < WRAPPERS_MAX and kind in (list, tuple) and self._is_new_batch(value):
                self._searched[id(value)] = value
                yield from self._calls_in(value, depth + 1)

    def _is_new_batch(self, values: list[Any] | tuple[Any, ...]) -> bool:
        return bool(values) and type(values[-1]) in (ActorCall, CoroutineType) and id(values) not in self._searched


def _method_of(call: OutgoingCall) -> tuple[str, str]:
    return call.session.partition("/")[0], call.method
