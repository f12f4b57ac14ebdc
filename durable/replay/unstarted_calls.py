"""Decides the fate of the calls that an event has made, but has not awaited. Each leaves one-way, unless it is *withdrawn*:

1. Its coroutine is closed, or gets an exception.
2. A task that got it as an argument has ended, or has been cancelled.
3. The handler *holds* it at a stop, at a timeout, or when an awaited call or the task that made it is cancelled.

A withdrawn call leaves only if it is awaited after all. The handler holds a call until it gives up its last reference, but not
through a variable named `_`. A call in a cycle of garbage stays held, so that the time of a collection changes nothing.

No rule reads code. The worker warns of each call that it withdraws, and of each that leaves although it is neither a statement
nor assigned to `_` (``call_sites``).
"""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from types import CodeType, FrameType
from typing import Any, Final
from weakref import ref

from trilogue.client.calls.call_messages import OutgoingCall
from trilogue.client.calls.one_way import ActorCall
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.call_holders import calls_in, has_underscore, ignored_sends
from trilogue.durable.replay.call_sites import site_at

SITE_DEPTH: Final = 4  # The frames from `UnstartedCalls.made` up to the caller of a `OneWayMethod`.
RELEASE_DEPTH: Final = 3  # The frames from `UnstartedCalls.released` up to the code that has given up the call.


@dataclass(slots=True)
class _Made:
    """A call that has not started."""

    call: OutgoingCall
    weak: ref[ActorCall[Any]]
    code: CodeType
    offset: int
    branch: Branch | None  # The one that made it, unless that is the handler's own task.
    frame: FrameType | None  # The one that made it, if its `_` may hold it.
    receiver: asyncio.Task[Any] | None = None
    is_held: bool = True
    is_withdrawn: bool = False
    released_at: int = -1  # The offset at which the code that made the call has given it up, if that code did.

    @property
    def stands_alone(self) -> bool:
        """Whether the call is a statement, or is assigned to `_`. One that `list.extend` has taken from `map` is neither."""
        site = site_at(self.code, self.offset)
        return site.is_ignored or self.offset <= self.released_at <= site.discarded_at


class UnstartedCalls:
    """The calls of one event, by the `id` of their sends. It keeps no call alive, because rule 3 asks who else does."""

    def __init__(self, task: asyncio.Task[Any] | None, warn: Callable[[str, str], None]) -> None:
        """`task` runs the handler."""
        self._task = task
        self._warn = warn
        self._sends: dict[int, _Made] = {}
        self._unexamined = defaultdict[Branch | None, dict[int, _Made]](dict)  # Rule 3 has yet to be applied to these.
        self._cancelled: set[asyncio.Task[Any]] = set()
        self._searched: dict[int, object] = {}  # Thousands of tasks may get the same list.

    # ------------------------------------------------------------------ the life of a call

    def made(self, call: ActorCall[Any], branch: Branch | None) -> None:
        """Note a new call. `branch` is None for the handler's own task."""
        key, frame = id(call._call.send), sys._getframe(SITE_DEPTH)
        # A collection clears a reference that has a callback before it runs any finalizer. `released` relies on that.
        made = self._sends[key] = _Made(call._call, ref(call, id), frame.f_code, frame.f_lasti, branch, None)
        if self._task is not None:
            made.frame = frame if has_underscore(frame) else None
            self._unexamined[branch][key] = made

    def started(self, call: OutgoingCall) -> None:
        """Note that the call is awaited."""
        self._forget(id(call.send))

    def released(self, call: ActorCall[Any]) -> None:
        """Note that the call is being finalized, which can happen in any thread."""
        if (made := self._sends.get(id(call._call.send))) is not None and made.weak() is call:
            made.is_held, made.frame = False, None
            if (frame := sys._getframe(RELEASE_DEPTH)).f_code is made.code:
                made.released_at = frame.f_lasti

    def _forget(self, key: int) -> None:
        if (made := self._sends.pop(key, None)) is not None:
            self._unexamined[made.branch].pop(key, None)
        if not self._sends:
            self._unexamined.clear()
            self._cancelled, self._searched = set(), {}

    # ------------------------------------------------------------------ what withdraws a call

    def withdraw(self, call: ActorCall[Any]) -> None:
        """Withdraw the call, unless it has started (rule 1)."""
        if (made := self._sends.get(id(call._call.send))) is not None:
            made.is_withdrawn = True

    def task_created(self, task: asyncio.Task[Any], coroutine: object) -> None:
        """Note the calls that a new branch gets (rule 2)."""
        if self._sends:
            for call in calls_in([coroutine], self._searched):
                if (made := self._sends.get(id(call._call.send))) is not None:
                    made.receiver = task

    def task_cancelled(self, branch: Branch | None) -> None:
        """Note that a task is about to be cancelled (rules 2 and 3). `branch` is None for the handler's own task."""
        if self._sends:
            if branch is not None and branch.task is not None:
                self._cancelled.add(branch.task)
            self._examine(self._unexamined.pop(branch, {}))

    def withdraw_held(self) -> None:
        """Withdraw the calls that the handler holds, whichever task has made them (rule 3)."""
        calls = {key: made for some in self._unexamined.values() for key, made in some.items()}
        self._unexamined.clear()
        self._examine(calls)

    def _examine(self, calls: dict[int, _Made]) -> None:
        if not (held := {key: made for key, made in calls.items() if made.is_held}):
            return
        tasks = {one.task for made in held.values() if made.branch is not None for one in made.branch.lineage()}
        ignored = ignored_sends({made.frame for made in held.values() if made.frame is not None}, {*tasks, self._task})
        for made in held.values():
            made.frame = None  # It may be all that still refers to some of the calls.
        for key, made in held.items():
            made.is_withdrawn |= made.is_held and key not in ignored

    # ------------------------------------------------------------------ the fate

    def is_withdrawn(self, send: object) -> bool:
        """Return whether this send must not leave one-way."""
        made = self._sends.get(id(send))
        return made is not None and (made.is_withdrawn or self._has_lost_receiver(made))

    def _has_lost_receiver(self, made: _Made) -> bool:
        return made.receiver is not None and (made.receiver.done() or made.receiver in self._cancelled)

    def leave_early(self, sends: Iterable[object]) -> None:
        """Note that these sends leave before the event ends."""
        for key in [*filter(self._sends.__contains__, map(id, sends))]:
            self._report(self._sends[key], is_dropped=False)
            self._forget(key)

    def finish(self, *, is_committed: bool) -> set[int]:
        """Report the fates, because the event has ended. Return the `id` of each withdrawn send."""
        withdrawn = set[int]()
        for key, made in self._sends.items():
            if self.is_withdrawn(made.call.send):
                withdrawn.add(key)
            if key in withdrawn or not made.stands_alone:
                self._report(made, is_dropped=key in withdrawn or not is_committed)
        return withdrawn

    def _report(self, made: _Made, *, is_dropped: bool) -> None:
        if is_dropped or not made.stands_alone:
            method = made.call.method
            what = f"{made.code.co_filename}:{site_at(made.code, made.offset).line}: a call of {method}"
            fate = "is dropped" if is_dropped else "leaves one-way"
            advice = f"write `.{method}.send(…)` for a one-way call, or make the call where you await it"
            self._warn(what, f"{what} was kept but never awaited, and {fate}: {advice}")
