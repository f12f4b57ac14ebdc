"""Shows a handler's tasks and timers to its `Branches`. Other tasks and timers of the event loop pass unchanged.

Neither a branch nor a task of trilogue starts eagerly, because it would run before its creator has registered it.
"""

import asyncio
import sys
from collections.abc import Callable, Iterable
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any, Final, cast
from weakref import WeakSet

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.ownership import running_handler
from trilogue.durable.replay import asyncio_internals
from trilogue.durable.replay.asyncio_internals import TIMER_MODULES, arguments_of, intercept_task_factory, ranked_task
from trilogue.durable.replay.branches import SLEEPS_IN_A_ROW_MAX, Branch, Branches, BranchTimer, current_task
from trilogue.durable.replay.step_runs import current_run, follow_thread

_scope: Final = cast("ContextVar[Scope | None]", running_handler)


class Scope:
    """The branches of a handler call's current event. They are created on first use, because most events need none."""

    __slots__ = (
        "_began_s",
        "_seen",
        "_task",
        "branches",
        "context",
        "on_task",
        "outer_error",
    )

    def __init__(
        self, task: asyncio.Task[Any] | None = None, on_task: Callable[[asyncio.Task[Any], str], bool] | None = None
    ) -> None:
        """`task` runs the handler. `on_task` gets each new task and its creator's module, and returns `Branch.is_own`."""
        self.branches: Branches | None = None
        self.context: Any = None  # The handler's `Context`.
        self.on_task = on_task
        self._task = task
        self.outer_error = sys.exception()  # What the program was handling when it started the event loop.
        self._began_s = 0.0 if task is None else task.get_loop().time()
        self._seen: WeakSet[asyncio.Task[Any]] | None = None

    @property
    def has_task(self) -> bool:
        return self._task is not None

    def enter(self) -> Scope:
        _scope.set(self)
        return self

    def leave(self) -> None:
        self._task = self.context = self.branches = None

    def own_branches(self) -> Branches:
        if self.branches is None:
            self.branches = Branches(self._task, self._began_s, self.outer_error)
            if self._task is not None:
                asyncio_internals.intercept_cancel(self._task, self.cancelling)
        return self.branches

    def cancelling(self, task: asyncio.Task[Any]) -> None:
        if self.branches is not None and task in self.branches.by_task:
            if task is self._task:
                self.branches.excuse()
            else:
                self.branches.expressions.task_cancelled(task)
                asyncio_internals.intercept_uncancel(task, self._uncancelled)
            self.branches.note_cancellation(task)

    def _uncancelled(self, task: asyncio.Task[Any]) -> None:
        """The task goes on, as after a timeout within its step or within the worker's wait, so nothing waits for its end."""
        if self.branches is not None and (branch := self.branches.by_task.get(task)) is not None:
            self.branches.passed_cancellation(branch)

    def branch_ended(self, branch: Branch, task: asyncio.Task[Any]) -> None:
        if self.branches is not None and not asyncio_internals.has_returned(task):
            self.branches.note_failure(branch, asyncio_internals.error_of(task))
            if not task.cancelled():
                self.branches.excuse()
        asyncio_internals.release_error(task)

    @property
    def is_handling(self) -> bool:
        """Whether the handler is running. The tasks that it has created may live longer."""
        return self.context is not None

    def check_write(self, what: str) -> None:
        if self.is_handling and current_run.get() is None:
            advice = "use ctx.actor or ctx.send, or use the client within `ctx.once`"
            raise UsageError(f"a client's {what} outside of a step would be repeated by each attempt: {advice}")

    def running_branch(self) -> Branch | None:
        if self._task is None or (task := current_task()) is None:
            return None
        branches = self.own_branches() if task is self._task else self.branches
        branch = (branches and branches.by_task.get(task)) or self._adopt(task)
        return None if branch is None or branch.is_inside else branch

    def note_task(self, task: asyncio.Task[Any]) -> None:
        if self._seen is None:
            self._seen = WeakSet()
        self._seen.add(task)

    def _adopt(self, task: asyncio.Task[Any]) -> Branch | None:
        """Make a branch of a task that `asyncio.Task(…)` or a callback has created. Its real parent is unknown."""
        if current_run.get() is not None or task in (self._seen or ()):
            return None
        self.note_task(task)
        if (module := asyncio_internals.module_of(task)) is None or module.startswith("trilogue."):
            return None
        asyncio_internals.intercept_cancel(task, self.cancelling)
        return self.own_branches().current()


def running_context() -> Any:
    """Return the `Context` of the async handler whose own code is running. Return None within a step, and elsewhere."""
    scope = _scope.get()
    return None if scope is None or scope.running_branch() is None else scope.context


def install(loop: asyncio.AbstractEventLoop) -> None:
    """Observe the loop's new tasks, timers and threads, and repair its sets and task groups, unless that is already done."""
    intercept_task_factory(loop, lambda factory: factory if isinstance(factory, _TaskFactory) else _TaskFactory(factory))
    asyncio_internals.intercept_timers(loop, _set_timer)
    asyncio_internals.intercept_threads(loop, follow_thread)
    asyncio_internals.intercept_sets(_new_set)
    asyncio_internals.repair_task_groups(loop)


def _new_set(members: Iterable[Any] = ()) -> set[Any]:
    scope = _scope.get()
    if scope is None or scope.running_branch() is None:
        return set(members)
    return asyncio_internals.in_one_order(members, arguments_of)


def _set_timer(
    set_timer: Callable[..., Any],
    zero_s: Callable[[], float],
    /,
    *arguments: Any,
    context: Context | None = None,
    **options: Any,
) -> Any:
    scope = _scope.get()
    if scope is not None and not options:
        due_s, callback, *values = arguments
        if (module := getattr(callback, "__module__", "")) in TIMER_MODULES and (branch := scope.running_branch()):
            is_sleep = module == asyncio_internals.SLEEP_MODULE
            if not is_sleep or branch.fired < SLEEPS_IN_A_ROW_MAX:
                branches = scope.own_branches()
                fire = partial((context or copy_context()).run, callback, *values)
                timer = BranchTimer(branches, is_sleep, fire, partial(set_timer, due_s))
                timer.delay_s = due_s - zero_s()
                branches.add_timer(timer)
                return timer
    return set_timer(*arguments, context=context, **options)


class _TaskFactory:
    def __init__(self, factory: Any) -> None:
        self._factory = factory
        self._is_eager: bool | None = None if factory else False

    def __call__(self, loop: asyncio.AbstractEventLoop, work: Any, /, **options: Any) -> Any:
        if (scope := _scope.get()) is None and self._is_eager is False:
            return self._create(loop, work, options)
        module = asyncio_internals.task_creator()
        create = self._create_lazily if module.startswith("trilogue.") else self._create
        if scope is None:
            return create(loop, work, options)
        parent = None if module.startswith("trilogue.actors.") else scope.running_branch()  # A client's tasks outlive calls.
        task = create(loop, work, options) if parent is None else self._create_branch(loop, work, options, scope, parent)
        is_own = scope.on_task is None or scope.on_task(task, module)
        if scope.has_task and current_task() is not None:
            scope.note_task(task)
        if parent is not None:
            branch = scope.own_branches().spawn(parent, task, getattr(work, "__name__", ""))
            task.add_done_callback(partial(scope.branch_ended, branch))
            asyncio_internals.intercept_cancel(task, scope.cancelling)
            branch.is_own = is_own
            branch.is_followed = (context := options.get("context")) is None or context.get(_scope) is scope
        return task

    def _create(self, loop: asyncio.AbstractEventLoop, work: Any, options: dict[str, Any]) -> Any:
        return self._factory(loop, work, **options) if self._factory else asyncio.Task(work, loop=loop, **options)

    def _create_lazily(self, loop: asyncio.AbstractEventLoop, work: Any, options: dict[str, Any]) -> Any:
        options.pop("eager_start", None)
        if self._is_used(loop, options):
            return self._factory(loop, work, **options)
        return asyncio.Task(work, loop=loop, **options)

    def _create_branch(
        self, loop: asyncio.AbstractEventLoop, work: Any, options: dict[str, Any], scope: Scope, parent: Branch
    ) -> Any:
        options.pop("eager_start", None)
        parent.tasks += 1
        rank = parent.id, parent.tasks
        if self._is_used(loop, options):
            task = self._factory(loop, work, **options)
        else:
            task = ranked_task(work, "" if scope.context is None else scope.context.session, rank, loop=loop, **options)
        task.trilogue_rank = rank
        return task

    def _is_used(self, loop: asyncio.AbstractEventLoop, options: dict[str, Any]) -> bool:
        """Return whether the program has a factory that may create a task which must not start eagerly."""
        if self._is_eager is None and loop.is_running():  # Only a trial shows what that factory does.
            self._is_eager = Context().run(self._create, loop, _nothing(), dict.fromkeys(options)).done()
        return self._factory is not None and not self._is_eager


async def _nothing() -> None:
    pass
