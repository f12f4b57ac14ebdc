"""Tells the one-way calls of an event from those that a cancellation has kept from being awaited.

Both kinds were made, and have not *started*. Such a call is *withdrawn*, and leaves only if it is awaited after all, once:

1. its coroutine is closed or gets an exception,
2. a task that got it as an argument has ended or is cancelled, or a timeout interrupts a function that got it, or
3. the handler keeps it, other than as `_`, at a stop, a timeout or the cancellation of an awaited call, and it *looks awaited*:
   its *site*, the expression that made it, has also made a call that has started, or assigns to a variable that is awaited.
   For such a variable, it is enough that the task that made the call is cancelled.

Rule 3 is a guess, so the worker warns of the calls that it withdraws, and of the doubtful ones that it lets leave.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from types import CellType, CodeType, CoroutineType
from typing import Any, Final
from weakref import ref

from trilogue.client.calls.call_messages import OutgoingCall
from trilogue.client.calls.one_way import ActorCall
from trilogue.durable.replay.asyncio_internals import frames_of, values_in, variables_of
from trilogue.durable.replay.branches import Branch, current_task
from trilogue.durable.replay.call_sites import Use, use_at

WRAPPERS_MAX: Final = 4  # A call is found within this many coroutines and lists.
SITE_DEPTH: Final = 4  # The frames from `UnstartedCalls.made` up to the caller of a `OneWayMethod`.


@dataclass(slots=True)
class _Made:
    """A call that has not started, with its site and the task that made it."""

    call: OutgoingCall
    code: CodeType
    offset: int
    task: asyncio.Task[Any] | None
    is_kept: bool = False


class UnstartedCalls:
    """The calls of one event, by the `id` of their sends. It keeps no call alive, because rule 3 asks who else does."""

    def __init__(self) -> None:
        self._sends: dict[int, _Made] = {}
        self._unexamined: dict[int, ref[ActorCall[Any]]] = {}  # Those that were made since the last cancellation.
        self._started_sites: dict[tuple[int, int, str], CodeType] = {}  # By `id`, because hashing code is slow.
        self._tasks: dict[int, asyncio.Task[Any]] = {}
        self._withdrawn: set[int] = set()
        self._searched: dict[int, object] = {}  # Thousands of tasks may get the same list.

    def made(self, call: ActorCall[Any]) -> None:
        """Note a new call."""
        key, frame = id(call._call.send), sys._getframe(SITE_DEPTH)
        self._sends[key] = _Made(call._call, frame.f_code, frame.f_lasti, current_task())
        self._unexamined[key] = ref(call)

    def started(self, call: OutgoingCall) -> None:
        """Note that the call is awaited."""
        if (made := self._sends.pop(key := id(call.send), None)) is not None:
            self._started_sites[id(made.code), made.offset, call.method] = made.code
        self._tasks.pop(key, None)
        self._withdrawn.discard(key)
        if not self._sends:
            self._unexamined, self._searched = {}, {}

    @property
    def may_have_withdrawn(self) -> bool:
        """False if no call is withdrawn or doubtful."""
        if self._withdrawn or self._tasks or True in {made.is_kept for made in self._sends.values()}:
            return True
        return any(map(_is_cancelled, {made.task for made in self._sends.values()}))

    def is_withdrawn(self, send: object) -> bool:
        """Return whether this send must not leave one-way."""
        made = self._sends.get(key := id(send))
        return made is not None and (self._is_given_up(key) or self._looks_given_up(made))

    def _is_given_up(self, key: int) -> bool:
        task = self._tasks.get(key)
        return key in self._withdrawn or (task is not None and (task.done() or task.cancelling() > 0))

    def _looks_given_up(self, made: _Made) -> bool:
        if made.is_kept and (id(made.code), made.offset, made.call.method) in self._started_sites:
            return True
        return (made.is_kept or _is_cancelled(made.task)) and use_at(made.code, made.offset) is Use.AWAITED

    def warn_of_guesses(self, warn: Callable[[str, str], None]) -> None:
        """Report what rule 3 has decided, because the handler has returned."""
        for key, made in self._sends.items():
            if self._is_given_up(key):
                continue
            if self._looks_given_up(made):
                fate = "is dropped"
            elif made.is_kept and use_at(made.code, made.offset) is not Use.UNREAD:
                fate = "leaves one-way"
            else:
                continue
            what = f"a call of {made.call.method} in {made.code.co_qualname}"
            advice = "make a call only where you await it, and write a one-way call as a statement"
            warn(f"{what} {fate}", f"{what} was kept but not yet awaited at a cancellation, and {fate}: {advice}")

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
        """Note that a timeout is about to cancel the branch (rules 2 and 3)."""
        self.withdraw_kept(branch.lineage())
        for frame in frames_of(branch.task) if self._sends else ():
            code = frame.f_code
            for call in self._calls_in(
                map(variables_of(frame).get, code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
            ):
                self.withdraw(call)

    def withdraw_kept(self, branches: Iterable[Branch]) -> None:
        """Note the calls that the handler keeps at a cancellation (rule 3)."""
        calls = [weak() for weak in self._unexamined.values()]
        self._unexamined.clear()
        if kept := [call for call in calls if call is not None and id(call._call.send) in self._sends]:
            frames = (frame for one in branches for frame in frames_of(one.task) if "_" in frame.f_code.co_varnames)
            for call in {*kept}.difference(self._calls_in(variables_of(frame).get("_") for frame in frames)):
                self._sends[id(call._call.send)].is_kept = True

    def _calls_in(self, values: Iterable[Any], depth: int = 0) -> Iterator[ActorCall[Any]]:
        for value in values:
            if (kind := type(value)) is ActorCall:
                yield value
            elif kind is CellType:
                yield from self._calls_in(values_in(value), WRAPPERS_MAX)
            elif depth < WRAPPERS_MAX and kind is CoroutineType:
                yield from self._calls_in(values_in(value), depth + 1)
            elif depth < WRAPPERS_MAX and kind in (list, tuple) and self._is_new_batch(value):
                self._searched[id(value)] = value
                yield from self._calls_in(value, depth + 1)

    def _is_new_batch(self, values: list[Any] | tuple[Any, ...]) -> bool:
        return bool(values) and type(values[-1]) in (ActorCall, CoroutineType) and id(values) not in self._searched


def _is_cancelled(task: asyncio.Task[Any] | None) -> bool:
    return task is not None and task.cancelling() > 0
