"""The *branches* of one attempt at an event: the handler's own task, and the tasks that it creates outside of steps.

A branch's id derives from its parent's, its coroutine's name, and the number of such tasks that the parent has created before.
It is therefore equal in all attempts, however the branches interleave. The same holds for the ids of their asyncio timers.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from hashlib import blake2b
from random import Random
from typing import Any, Final, NamedTuple, Protocol

from trilogue.client.calls.unfinished import Expressions
from trilogue.durable.replay.journal import ID_PART_BYTES, Subject
from trilogue.durable.replay.recorded_errors import release_frames

ID_ANCESTORS_MAX: Final = 7  # An id begins with the ids of this many ancestors.
SLEEPS_IN_A_ROW_MAX: Final = 16  # The further sleeps of a branch that makes no request, such as a heartbeat, are not followed.


def current_task() -> asyncio.Task[Any] | None:
    """Return the running task, or None in a thread without an event loop."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


def _digest(*parts: object) -> bytes:
    return blake2b(repr(parts).encode(), digest_size=ID_PART_BYTES).digest()


@dataclass(slots=True, eq=False)
class Branch:
    id: bytes
    task: asyncio.Task[Any] | None
    parent: Branch | None = None
    born: int = 0  # The value of `Branches.ticks` at its creation.
    resumed_s: float = 0  # When it got its last outcome, or its parent did.
    outcomes: int = 0  # How many of its requests have ended, apart from those within steps.
    is_own: bool = False  # True if the handler's own code has created it, and not a library.
    is_followed: bool = False  # True if its real parent and all its timers are known.
    is_inside: bool = False  # True during a request, whose tasks and timers are not the handler's.
    is_held: bool = False  # True while its request waits for other branches.
    is_in_step: bool = False  # True if its last request is a step.
    is_joining: bool = False  # True while it waits for other branches to end.
    is_orphan: bool = False  # See ``unwanted_tasks``.
    is_passed: bool = False  # True if it was cancelled, and the handler has gone on before it had ended.
    handled_error: BaseException | None = None  # What its parent was handling when it created it.
    running: dict[Branch, None] = field(default_factory=dict)  # Its running children, and the orphans of its ended ones.
    timers: list[BranchTimer] = field(default_factory=list)  # The pending ones.
    expired: BranchTimer | asyncio.Timeout | None = None  # The timeout that has just fired: its own, or the attempt's.
    last_error: BaseException | None = None  # Of a request. Each later request releases its frames, and so does the end.
    children: Counter[str] | None = None
    tasks: int = 0  # How many it has created.
    series: dict[str, Random] = field(default_factory=dict)
    # Its last request, and what it has done since.
    subject: Subject = ""
    spawned: int = 0
    fired: int = 0
    slept_s: float = 0

    def lineage(self) -> Iterator[Branch]:
        one: Branch | None = self
        while one is not None:
            yield one
            one = one.parent

    def requests(self, subject: Subject) -> None:
        self.expired = None
        if subject != self.subject:
            self.subject = subject
            self.spawned = self.fired = 0
            self.slept_s = 0


class BranchTimer:
    """A branch's sleep or timeout. It takes the place of asyncio's handle, and fires when the `Listener` lets it."""

    def __init__(
        self, branches: Branches, is_sleep: bool, callback: Callable[[], object], start: Callable[..., asyncio.TimerHandle]
    ) -> None:
        """`start` sets the loop's own timer, with the callback that it gets."""
        self.branch = branch = branches.current()
        self.delay_s = 0.0
        self.is_sleep = is_sleep
        self.is_due = False
        self.is_done = False
        self.is_held = False
        self._position = branch.subject, branch.spawned, branch.fired, len(branch.timers), is_sleep
        self._branches = branches
        self._callback = callback
        self._handle = start(self._come_due)

    @property
    def id(self) -> bytes:
        """What identifies the timer in all attempts."""
        return _digest(self.branch.id, self._position)

    def when(self) -> float:
        return self._handle.when()

    def cancelled(self) -> bool:
        return self.is_done

    def cancel(self) -> None:
        if not self.is_done:
            self.is_done = True
            self._handle.cancel()
            self._unlist()

    def restart(self) -> None:
        self._handle.cancel()
        self.is_due = False
        self._handle = asyncio.get_running_loop().call_later(self.delay_s, self._come_due)

    def fire(self) -> None:
        if self.is_done:
            return
        self.cancel()
        self.branch.fired += 1
        self.branch.slept_s += self.delay_s
        if not self.is_sleep:
            self.branch.expired = self
            self._branches.excuse()
        self._callback()

    def _unlist(self) -> None:
        self.branch.timers.remove(self)
        self._branches.new_timers.pop(self, None)
        if self._branches.listener is not None:
            self._branches.listener.timer_ended(self)

    def _come_due(self) -> None:
        self.is_due = True
        if self._branches.listener is None:
            self.fire()
        else:
            self._branches.listener.timer_due(self)


class CancelledAt(NamedTuple):
    """When a branch was cancelled, and what is set once it has left the request in which it was then."""

    ticks: int
    ended: asyncio.Event


class TaskFailure(NamedTuple):
    """When a branch's task has last failed, and with which error, unless it was cancelled."""

    ticks: int
    error: BaseException | None


class Listener(Protocol):
    def branch_began(self) -> None: ...
    def branch_ended(self, branch: Branch) -> None: ...
    def timer_set(self, timer: BranchTimer) -> None: ...
    def timer_due(self, timer: BranchTimer) -> None: ...
    def timer_ended(self, timer: BranchTimer) -> None: ...


class Branches:
    """The running branches. `task` is the handler's, or None if the handler runs without one."""

    def __init__(self, task: asyncio.Task[Any] | None, began_s: float, outer_error: BaseException | None = None) -> None:
        """`outer_error` is what the program was handling when it started the event loop."""
        self._outer_error = outer_error
        self.root = Branch(b"", task, resumed_s=began_s, is_followed=True)
        self.by_task: dict[object, Branch] = {task: self.root}
        self.new_timers: dict[BranchTimer, None] = {}  # The pending timers that the listener has not taken from here.
        self.cancelled: dict[Branch, CancelledAt] = {}  # This and the next are for ``unwanted_tasks``.
        self.failed: dict[Branch, TaskFailure] = {}
        self.listener: Listener | None = None
        self.ticks = 0
        self.expressions = Expressions()
        self.excused_ticks = 0  # The branches that were born by then may outlive the handler.
        self.loop = None if task is None else task.get_loop()
        self.now_s: Callable[[], float] = float if self.loop is None else self.loop.time  # Without a loop, the time is 0.
        self._by_id = {b"": self.root}

    @property
    def is_sequential(self) -> bool:
        return len(self.by_task) == 1 and not self.root.timers

    def current(self) -> Branch:
        """Return the running branch. A task that no branch has created becomes a child of the handler's."""
        if self.root.task is None or (task := current_task()) is None or task is self.root.task:
            return self.root
        return self.by_task.get(task) or self.spawn(self.root, task, "")

    def excuse(self) -> None:
        """Note a failure, a timeout or a stop, which may keep the handler from awaiting its open expressions and its tasks."""
        self.expressions.excuse()
        self.excused_ticks = self.ticks

    def handled_error(self, running: Branch) -> BaseException | None:
        """Return the error that the running branch is handling, as in an `except` block, or in whose handling it began."""
        return running.handled_error if (error := sys.exception()) is None or error is self._outer_error else error

    def note_cancellation(self, task: asyncio.Task[Any]) -> None:
        if (branch := self.by_task[task]).parent is not None and branch not in self.cancelled:
            self.cancelled[branch] = CancelledAt(self.ticks, asyncio.Event())

    def passed_cancellation(self, branch: Branch) -> None:
        if (cancellation := self.cancelled.pop(branch, None)) is not None:
            cancellation.ended.set()

    def note_failure(self, ended: Branch, error: BaseException | None) -> None:
        guardian = next((one for one in ended.lineage() if one.task in self.by_task), None)
        if guardian is not None and guardian.running:
            earlier = self.failed.get(guardian)
            self.failed[guardian] = TaskFailure(self.ticks, error or (earlier.error if earlier else None))

    def nearest(self, id: bytes) -> Branch:
        while id not in self._by_id:
            id = id[:-ID_PART_BYTES]
        return self._by_id[id]

    def spawn(self, parent: Branch, task: asyncio.Task[Any], name: str) -> Branch:
        parent.children = parent.children or Counter()
        parent.children[name] += 1
        self.ticks += 1
        self.expressions.task_began(task)
        id = parent.id[: ID_ANCESTORS_MAX * ID_PART_BYTES] + _digest(parent.id, name, parent.children[name])
        branch = self.by_task[task] = self._by_id[id] = Branch(id, task, parent, self.ticks, parent.resumed_s)
        branch.handled_error = self.handled_error(parent)
        parent.spawned += 1
        parent.running[branch] = None
        task.add_done_callback(self._ended)
        if self.listener is not None:
            self.listener.branch_began()
        return branch

    def add_timer(self, timer: BranchTimer) -> None:
        timer.branch.timers.append(timer)
        timer.branch.expired = None
        self.new_timers[timer] = None
        if self.listener is not None:
            self.listener.timer_set(timer)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        branch = self.by_task.pop(task)
        del self._by_id[branch.id]
        guardian = next(one for one in branch.lineage() if one.task in self.by_task)
        del guardian.running[branch]
        if not branch.running:
            branch.expired = None  # The timer refers to its branch.
        guardian.running |= branch.running
        self.passed_cancellation(branch)
        if self.failed.pop(branch, None) is not None:
            self.note_failure(branch, None)
        if branch.parent is not None:
            branch.parent.resumed_s = max(branch.parent.resumed_s, branch.resumed_s)
        if self.listener is not None:
            self.listener.branch_ended(branch)
        branch.running.clear()
        if branch.last_error is not None:
            release_frames(branch.last_error)
            branch.last_error = None
        branch.handled_error = None
