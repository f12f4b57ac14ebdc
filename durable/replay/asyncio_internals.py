"""Everything that the replay reads or replaces in asyncio without a public API. No other module may do so.

Whatever a branch waits for that is not recognized here counts as busy. These inferences are released behaviour, and are frozen:
a case that they cannot decide gets an error that asks for a name, and not another inference. ``assumptions`` tries them out.

Python orders a set of tasks by their addresses in memory, but a handler's tasks need one order in every attempt:

- A task's hash derives from its *rank*: its parent, and the number of tasks that this has created before. So each set that the
  handler builds from tasks has the same order in every attempt.
- The sets that asyncio builds for the handler keep the order in which it has got their members. That also covers coroutines,
  plain futures, and the tasks of a program's own factory.
"""

import asyncio
import contextlib
import gc
import inspect
import sys
import traceback
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from enum import Enum, auto
from functools import cache, cmp_to_key, partial, wraps
from hashlib import blake2b
from types import AsyncGeneratorType, FrameType, FunctionType, MethodType
from typing import Any, Final
from weakref import WeakSet, ref
from zlib import crc32

from trilogue.durable.replay.branches import Branch, Branches, BranchTimer, current_task
from trilogue.durable.replay.recorded_errors import release_frames
from trilogue.durable.replay.step_runs import WithOwnVariables, is_task_cancelled, note_cancellation
from trilogue.values.class_changes.classes import is_own_package

type Rank = tuple[bytes, int]
_COUNT_BITS: Final = 16


class Task(asyncio.Task[Any]):
    """A task whose hash is the same in every attempt."""

    __slots__ = ("__hash__",)  # The hash of an `int` runs no Python code, unlike a method.


def ranked_task(work: Any, session: str, rank: Rank, **options: Any) -> Task:
    """Create a task with this rank. The session keeps the tasks of concurrent calls from colliding in the process's tables."""
    parent, count = rank
    task = Task.__new__(Task)
    task.__hash__ = ((crc32(session.encode() + parent) << _COUNT_BITS) + count).__hash__  # type: ignore[method-assign]
    Task.__init__(task, work, **options)
    return task


class TaskSet(set[Any]):
    """A set that keeps the order of its first members, and of those from `add`. Any others follow."""

    def __init__(self, members: Iterable[Any] = ()) -> None:
        self._order = dict.fromkeys(members)
        super().__init__(self._order)

    def __iter__(self) -> Iterator[Any]:
        yield from filter(self.__contains__, self._order)
        yield from self.difference(self._order)

    def add(self, member: Any, /) -> None:
        self._order[member] = None
        super().add(member)

    def discard(self, member: Any, /) -> None:
        self._order.pop(member, None)
        super().discard(member)

    def pop(self) -> Any:
        for member in self:
            self.discard(member)
            return member
        return super().pop()


def in_one_order(given: Iterable[Any], arguments_of: Callable[[Any], Iterable[Any]]) -> TaskSet:
    """Return the awaitables in their given order. If they come as a plain set, order tasks by rank, and coroutines by call."""
    if isinstance(given, TaskSet) or not isinstance(given, set | frozenset):
        return TaskSet(given)
    from trilogue.values.comparing.digests import ContentsReader, packed  # pydantic would slow down the command line.

    digests: dict[int, bytes] = {}

    def digest(value: object) -> bytes:
        return digests.get(id(value)) or digests.setdefault(id(value), blake2b(packed(ContentsReader().read(value))).digest())

    @cmp_to_key
    def by_contents(one: object, other: object) -> int:  # What the coroutines share, such as a large state, is never read.
        return 0 if one is other else (digest(one) > digest(other)) - (digest(one) < digest(other))

    def key(one: Any) -> tuple[Any, ...]:
        return getattr(one, "trilogue_rank", ()), getattr(one, "__qualname__", ""), [*map(by_contents, arguments_of(one))]

    return TaskSet(sorted(given, key=key))


class Waiting(Enum):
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


def awaited_by(branch: Branch) -> asyncio.Future[Any] | None:
    return getattr(branch.task, "_fut_waiter", None)


def is_blocked(branch: Branch) -> bool:
    return (future := awaited_by(branch)) is not None and not future.done()


def waiting_of(branch: Branch, branches: Branches) -> Waiting:
    return _waiting(branch, branches, branch.timers, (one.cr_frame for one in _coroutines_of(branch.task)))


def may_proceed(branch: Branch, branches: Branches) -> bool:
    """Return whether the branch may come to a new request unprompted. A timeout that leads to one is recorded first."""
    sleeps = [timer for timer in branch.timers if timer.is_sleep]
    return not branch.is_inside and _waiting(branch, branches, sleeps, _frames_with_generators(branch.task)) is Waiting.OTHER


def _waiting(branch: Branch, branches: Branches, timers: Sequence[BranchTimer], frames: Iterable[FrameType]) -> Waiting:
    if branch.is_held or any(timer.is_sleep and timer.is_held for timer in timers):
        return Waiting.JOURNAL
    future = awaited_by(branch)
    if future is None or future.done() or not all(timer.is_held for timer in timers):
        return Waiting.OTHER
    awaited = [future]
    for frame in filter(_is_in_asyncio, frames):
        if (name := frame.f_code.co_qualname) in _WAITS and not branch.is_inside:
            return _WAITS[name]
        if name == "wait":
            awaited = frame.f_locals.get("fs", awaited)
        elif name == "wait_for" and asyncio.isfuture(inner := frame.f_locals.get("fut")):
            awaited = [inner]
    return Waiting.BRANCHES if all(_ends_with_branches(one, branches) for one in awaited) else Waiting.OTHER


def _ends_with_branches(future: Any, branches: Branches) -> bool:
    if future in branches.by_task or future.done():
        return True
    inner = getattr(future, "_children", ()) or _behind_shield(future)
    return bool(inner) and all(_ends_with_branches(one, branches) for one in inner)


def depend_only_on(tasks: Iterable[asyncio.Task[Any] | None], waiting: Collection[asyncio.Task[Any] | None]) -> bool:
    """Return whether none of the tasks works, because each only waits for locks, or for tasks that are `waiting`."""
    pending: list[Any] = [*tasks]
    seen = {*waiting}
    while pending:
        if (future := pending.pop()) not in seen and not future.done():
            seen.add(future)
            if (inner := _joined_by(future)) is None:
                return False
            pending += inner
    return True


def _joined_by(future: Any) -> Iterable[Any] | None:
    if not isinstance(future, asyncio.Task):
        return getattr(future, "_children", ()) or _behind_shield(future) or None
    if (awaited := getattr(future, "_fut_waiter", None)) is None or awaited.done():
        return None
    for frame in filter(_is_in_asyncio, _frames_with_generators(future)):
        if _WAITS.get(name := frame.f_code.co_qualname) is Waiting.LOCK:
            return ()
        if _WAITS.get(name) is Waiting.BRANCHES:
            return [*frame.f_locals["self"]._tasks]
        if name == "wait":
            return [*frame.f_locals["fs"]]
        if name == "wait_for" and asyncio.isfuture(inner := frame.f_locals.get("fut")):
            return [inner]
    return [awaited]


def ended_joins(future: Any) -> list[Any]:
    """Return the futures from `gather` and `shield` that have ended within what a task or such a future still waits for."""
    inner = (one for one in _joined_by(future) or () if not isinstance(one, asyncio.Task))
    return [ended for one in inner for ended in ([one] if one.done() else ended_joins(one))]


def _behind_shield(future: Any) -> list[Any]:
    """Return what a future from `asyncio.shield` stands for. Only the closure of one of its callbacks has that."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__qualname__", "").startswith("shield.") and callback.__module__ == "asyncio.tasks":
            cells = zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True)
            return [cell.cell_contents for name, cell in cells if name == "inner"]
    return []


def shielded_by(future: Any) -> list[Any]:
    """Return the tasks that `asyncio.shield` protects from the cancellation of this future, also within `gather`."""
    return _behind_shield(future) or [task for child in getattr(future, "_children", ()) for task in shielded_by(child)]


def is_shielded(future: Any) -> bool:
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__module__", "") == "asyncio.tasks":
            cells = dict(zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True))
            if callback.__qualname__.startswith("shield.") or ("outer" in cells and is_shielded(cells["outer"].cell_contents)):
                return True
    return False


def fail_join(branch: Branch, error: BaseException) -> None:
    """Raise the error in a branch that is in `gather` or `wait`. Those could return the errors of other branches as results.

    Their use by a package that defines no handler is left alone, because a library may expect its tasks to end first.
    """
    if (future := awaited_by(branch)) is not None and is_in_join(branch):
        callers = [one for one in frames_of(branch.task) if not _is_in_asyncio(one)]
        if callers and is_own_package(callers[-1].f_globals.get("__package__")):
            future.set_exception(error)


def is_in_join(branch: Branch) -> bool:
    if (future := awaited_by(branch)) is None or future.done():
        return False
    is_in_wait = (one.f_code.co_name == "_wait" and _is_in_asyncio(one) for one in frames_of(branch.task))
    return hasattr(future, "_children") or any(is_in_wait)


def is_unwinding(branch: Branch) -> bool:
    """Return whether an exception may still end the branch, as while it waits in a `finally` block or in `__aexit__`."""
    if branch.task is None or branch.task.done() or is_task_cancelled(branch.task):
        return True
    coroutines = [*_coroutines_of(branch.task)]
    if any(one.__qualname__ == "_cancel_and_wait" for one in coroutines):  # `wait_for` has timed out.
        return True
    return any(isinstance(held, BaseException) for held in gc.get_referents(*coroutines))


def errors_held_by(branch: Branch) -> list[Exception]:
    """Return the errors that a suspended branch is handling, or has in its variables."""
    return [held for held in gc.get_referents(*_coroutines_of(branch.task)) if isinstance(held, Exception)]


def error_of(task: asyncio.Task[Any]) -> BaseException | None:
    """Return a finished task's exception. Unlike `Task.exception`, this does not count as seeing it."""
    return getattr(task, "_exception", None)


def is_left_by_gather(future: Any) -> bool:
    """Return whether `gather` has created this task, and has ended without it."""
    is_own = not isinstance(future, asyncio.Task) or not getattr(future, "_log_destroy_pending", True)
    for callback, _ in (getattr(future, "_callbacks", None) or ()) if is_own else ():
        if getattr(callback, "__qualname__", "").startswith("gather.") and callback.__module__ == "asyncio.tasks":
            outer = dict(zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True))["outer"].cell_contents
            return outer is not None and (outer.done() or is_left_by_gather(outer))
    return False


def is_async_work(work: Callable[[], Any]) -> bool:
    """Like `inspect.iscoroutinefunction`, but several times faster for a `partial` of an async function or method."""
    function = work.func if type(work) is partial else work
    function = function.__func__ if type(function) is MethodType else function
    if type(function) is FunctionType and function.__code__.co_flags & inspect.CO_COROUTINE:
        return True
    return inspect.iscoroutinefunction(work)


def module_of(task: asyncio.Task[Any]) -> str | None:
    frame = getattr(task.get_coro(), "cr_frame", None)
    return None if frame is None else str(frame.f_globals.get("__name__", ""))


def own_frames(branch: Branch) -> list[FrameType]:
    return [*filter(_is_own, frames_of(branch.task))]


def own_variables(branch: Branch) -> list[Any]:
    """Return the values of the local variables in the branch's own code, which may be running."""
    is_running = branch.task is current_task()
    frames = [one for one, _ in traceback.walk_stack(sys._getframe())] if is_running else _frames_with_generators(branch.task)
    return [value for frame in filter(_is_own, frames) for value in frame.f_locals.values()]


def _is_own(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] not in ("asyncio", "trilogue")


def has_returned(task: asyncio.Task[Any]) -> bool:
    """Return whether a finished task has a result. Unlike `Task.exception`, this does not count as seeing its exception."""
    return not task.cancelled() and error_of(task) is None


def release_error(task: asyncio.Task[Any]) -> None:
    """Release the frames of a finished task's exception or cancellation. This does not count as seeing it either."""
    release_frames(*gc.get_referents(task))


def is_unseen(task: asyncio.Task[Any]) -> bool:
    """Return whether the task has ended with an exception that nothing has retrieved."""
    return bool(getattr(task, "_log_traceback", False))


def frames_of(task: asyncio.Task[Any] | None) -> list[FrameType]:
    return [one.cr_frame for one in _coroutines_of(task)]


def _coroutines_of(task: asyncio.Task[Any] | None) -> Iterator[Any]:
    coroutine: Any = None if task is None else task.get_coro()
    while getattr(coroutine, "cr_frame", None) is not None:
        yield coroutine
        coroutine = coroutine.cr_await
        if type(coroutine) is WithOwnVariables:
            coroutine = coroutine.coroutine


def _frames_with_generators(task: asyncio.Task[Any] | None) -> Iterator[FrameType]:
    """Unlike `frames_of`, look into async generators. Only the referents of their awaitables lead to them."""
    awaited: Any = None if task is None else task.get_coro()
    while awaited is not None:
        if (frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "ag_frame", None)) is not None:
            yield frame
            awaited = awaited.ag_await if isinstance(awaited, AsyncGeneratorType) else awaited.cr_await
        elif type(awaited) is WithOwnVariables:
            awaited = awaited.coroutine
        else:
            awaited = next((one for one in gc.get_referents(awaited) if isinstance(one, AsyncGeneratorType)), None)


def _is_in_asyncio(frame: FrameType) -> bool:
    return frame.f_globals.get("__package__") == "asyncio"


# ---------------------------------------------------------------------- new tasks and timers

type _Notify = Callable[[asyncio.Task[Any]], None]
SLEEP_MODULE: Final = "asyncio.futures"
TIMER_MODULES: Final = {SLEEP_MODULE, "asyncio.tasks", "asyncio.timeouts", "anyio._backends._asyncio", "async_timeout"}
"""The modules of the callbacks that end sleeps and timeouts."""


def intercept_timers(loop: asyncio.AbstractEventLoop, set_timer: Callable[..., Any]) -> None:
    """Route the loop's new timers through `set_timer`. It first gets the loop's own method, and the zero of its times."""
    with contextlib.suppress(TypeError):  # A loop without attributes keeps its timers to itself.
        if "call_at" not in (methods := vars(loop)):
            methods["call_at"] = partial(set_timer, loop.call_at, loop.time)
            methods["call_later"] = partial(set_timer, loop.call_later, float)


def intercept_threads(loop: asyncio.AbstractEventLoop, run_in_executor: Callable[..., Any]) -> None:
    """Route the loop's new threads through `run_in_executor`. It first gets the loop's own method."""
    with contextlib.suppress(TypeError):
        if "run_in_executor" not in (methods := vars(loop)):
            methods["run_in_executor"] = partial(run_in_executor, loop.run_in_executor)


def intercept_task_factory(loop: asyncio.AbstractEventLoop, wrap: Callable[[Any], Any]) -> None:
    """Apply `wrap` to the loop's task factory, and to each later one. The program still gets its own factory from the loop."""
    methods, set_factory = getattr(loop, "__dict__", {}), loop.set_task_factory

    def replace(factory: Any) -> None:
        set_factory(factory)  # The loop checks it.
        set_factory(wrap(factory))
        methods["get_task_factory"] = lambda: factory

    if "set_task_factory" not in methods:
        replace(loop.get_task_factory())
        methods["set_task_factory"] = replace


def intercept_cancel(task: asyncio.Task[Any], notify: _Notify | None = None) -> None:
    """Tell the task's steps and `notify` of each cancellation of the task, before it happens."""
    task.cancel = partial(_cancel, ref(task), notify)  # type: ignore[method-assign]


def _cancel(weak: ref[asyncio.Task[Any]], notify: _Notify | None, /, *args: Any, **kwargs: Any) -> bool:
    if (task := weak()) is None:
        return False
    if not task.done():
        note_cancellation(task)
        if notify is not None:
            notify(task)
    return type(task).cancel(task, *args, **kwargs)


def intercept_uncancel(task: asyncio.Task[Any], notify: _Notify) -> None:
    """Tell `notify` when the task's last cancellation is withdrawn, as by a timeout that has ended within the task."""
    task.uncancel = partial(_uncancel, ref(task), notify)  # type: ignore[method-assign]


def _uncancel(weak: ref[asyncio.Task[Any]], notify: _Notify, /) -> int:
    if (task := weak()) is None:
        return 0
    if not (left := type(task).uncancel(task)):
        notify(task)
    return left


def task_creator() -> str:
    frame = sys._getframe(2)
    while frame.f_back is not None and _is_in_asyncio(frame):
        frame = frame.f_back
    return str(frame.f_globals.get("__name__", ""))


@cache
def intercept_sets(new_set: Callable[..., set[Any]]) -> None:
    """Let `wait` and `as_completed` build their sets with `new_set`, and give each `gather` the hash of its first task.

    A wrapper would miss a program that has imported these functions by name, and its frame would hide their caller.
    """
    names = vars(asyncio.tasks)
    gathering = names["_GatheringFuture"]
    names["_GatheringFuture"] = type(gathering.__name__, (gathering,), {"__hash__": lambda self: hash(self._children[0])})
    names["set"] = new_set


def arguments_of(work: object) -> list[Any]:
    """Return the arguments and the captured values of a coroutine that has not begun."""
    frame = getattr(work, "cr_frame", None)
    return [] if frame is None else [*frame.f_locals.values()]


# ---------------------------------------------------------------------- task groups

_repaired_loops: Final = WeakSet[asyncio.AbstractEventLoop]()


class _GroupParent:
    """What a `TaskGroup` sees of its task. It keeps a failed group from passing for a cancellation.

    A failed group cancels its task again if the count is raised, even by a cancellation that was delivered before the group
    began. That would cut a compensation short.
    """

    def __init__(self, group: Any) -> None:
        self._task: asyncio.Task[Any] = group._parent_task
        self._earlier_cancellations = self._task.cancelling()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._task, name)

    def cancelling(self) -> int:
        return max(0, self._task.cancelling() - self._earlier_cancellations)


def repair_task_groups(loop: asyncio.AbstractEventLoop) -> None:
    """Give the loop's new task groups a `TaskSet`, and a `_GroupParent` if they need one. Other loops are unaffected."""
    _wrap_group_entry()
    _repaired_loops.add(loop)


@cache
def _wrap_group_entry() -> None:
    enter = asyncio.TaskGroup.__aenter__

    @wraps(enter)
    async def enter_and_repair(group: Any) -> Any:
        entered = await enter(group)
        task = getattr(group, "_parent_task", None)
        if task is not None and task.get_loop() in _repaired_loops:
            group._tasks = TaskSet()
            if task.cancelling():
                group._parent_task = _GroupParent(group)
        return entered

    asyncio.TaskGroup.__aenter__ = enter_and_repair  # type: ignore[assignment,method-assign]
