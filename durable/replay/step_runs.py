"""Tells which run of which step the running code belongs to. A step has several *runs* if its work is repeated.

A step shares its task with the code around it, so `Task.cancelling` does not say whether the step is being cancelled: timeouts,
task groups and cancel scopes within the step raise that count too. Each step therefore keeps a record of the requests to cancel
its task that come from outside. The context variables tell these apart, because timers and callbacks inherit them.

The steps that are at work when their attempt closes end like this:

- A *queued* step is cancelled at once, so it never begins. It waits for a permit, a thread, its first named limit, an earlier
  run or its own next retry. A step that comes to such a wait later is cancelled then.
- The other steps are cancelled once the handler has ended. After a failure, the handler's call first waits for their results.
- A step is cancelled through its task. If that is already being cancelled, it is left to clean up.
- A handler or a step may ignore its cancellation. So whatever still runs `step_clean_up_ms` later is cancelled again.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Coroutine, Generator, Hashable, Iterator, Mapping
from concurrent.futures import Future, InterpreterPoolExecutor, ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

CLOSED_MESSAGE: Final = "the step's attempt has ended"


class WorkingStep:
    """A step from the beginning of its first run in an attempt to the end of its last one."""

    is_closed = False  # True once its attempt has ended.
    is_cancelled = False  # True if that end has cancelled it. Its result then does not count.
    is_interrupted = False  # True once trilogue has cancelled its task, for whatever reason.
    cancellations = 0  # The requests from outside to cancel its task. That of its own timeout counts only until the run ends.
    own_cancellations = 0  # The requests that its current run has made from timers, callbacks and other tasks.
    is_late = False  # True if its thread has returned a result after the step was cancelled.
    run: StepRun | None = None  # None between its retries.

    def __init__(self, key: Hashable, task: asyncio.Task[Any] | None, outer: StepRun | None) -> None:
        self.key = key  # It is equal in all attempts at the step's event.
        self.task = task  # None once the step has ended.
        self.outer = outer
        self.earlier_cancellations = 0
        if task is not None:
            self.earlier_cancellations = task.cancelling()
            task.trilogue_last_step = self  # type: ignore[attr-defined]

    @property
    def is_being_cancelled(self) -> bool:
        """Whether trilogue, the step's own timeout or the code around the step has cancelled it. Any thread may ask.

        A timeout, a task group or a cancel scope within the step does not count. Nor does a request of the program that was
        withdrawn with `uncancel`, as when another task has cancelled a scope within the step.
        """
        if self.is_interrupted:
            return True
        return self.cancellations > 0 and (task := self.task) is not None and task.cancelling() > self.earlier_cancellations

    def settle_own_cancellations(self, *, ends_cancelled: bool) -> None:
        """Withdraw what a function that has just ended has left in its task's count, which timeouts around it would misread.

        If nothing else explains the function's `CancelledError`, those requests count as from outside instead: anyio lets the
        step itself deliver the cancellation of a scope around it, at the end of a shielded block.
        """
        assert self.task is not None
        left = min(self.own_cancellations, self.task.cancelling() - self.earlier_cancellations - self.cancellations)
        self.own_cancellations = 0
        if ends_cancelled and not self.cancellations:
            self.cancellations = max(0, left)
        else:
            for _ in range(left):
                self.task.uncancel()

    @property
    def is_queued(self) -> bool:
        """Whether the step only waits to begin a run. Its first block of a named limit counts as that beginning."""
        run = self.run
        return run is None or not run.has_begun or (run.limit_waits > 0 and run.limit_entries <= 1)

    def cancel(self) -> bool:
        """Cancel the step and those around it. Return False if it has ended, or is already being cancelled."""
        if self.task is None:
            return False
        if self.outer is not None and self.outer.step is not None:
            self.outer.step.cancel()
        self.is_cancelled = True
        if self.is_being_cancelled:
            return False
        interrupt(self.task, CLOSED_MESSAGE)
        for wait in () if self.run is None else self.run.thread_waits:  # A limit may be about to grant them.
            wait.cancel()
        return True


def _steps_in(task: asyncio.Task[Any]) -> Iterator[WorkingStep]:
    step: WorkingStep | None = getattr(task, "trilogue_last_step", None)
    while step is not None:
        if step.task is task:
            yield step
        step = None if step.outer is None else step.outer.step


def note_cancellation(task: asyncio.Task[Any]) -> None:
    """Record that the running code cancels the task, for each step in that task to which this code does not belong."""
    for step in _steps_in(task):
        run = current_run.get()
        while run is not None and run.step is not step:
            run = run.outer
        if run is None:
            step.cancellations += 1
        elif asyncio.current_task(task.get_loop()) is not task:
            step.own_cancellations += 1


def is_task_cancelled(task: asyncio.Task[Any]) -> bool:
    """Return whether the task has been asked to end. Unlike `Task.cancelling`, this ignores what happens within its step."""
    if steps := [*_steps_in(task)]:
        return steps[-1].earlier_cancellations > 0 or steps[-1].is_being_cancelled
    return task.cancelling() > 0


def interrupt(task: asyncio.Task[Any], message: str | None = None) -> None:
    """Cancel a task on behalf of trilogue. Its steps then count as cancelled, even if their functions call `uncancel`."""
    for step in _steps_in(task):
        step.is_interrupted = True
    Context().run(task.cancel, message)


def cancel_again(task: asyncio.Task[Any], earlier_cancellations: int) -> None:
    """Let the running task get an absorbed cancellation at its next `await`, unless that is withdrawn by then."""

    def cancel() -> None:
        if task.cancelling() > earlier_cancellations and not task.done():
            task.uncancel()
            task.cancel()

    task.get_loop().call_soon(cancel, context=Context())


def follow_thread(run_in_executor: Callable[..., asyncio.Future[Any]], executor: Any, function: Any, *arguments: Any) -> Any:
    """Stand in for the loop's `run_in_executor`, and so for `asyncio.to_thread`, so that a step knows its leftovers."""
    is_thread = isinstance(executor, ThreadPoolExecutor | None) and not isinstance(executor, InterpreterPoolExecutor)
    if (run := current_run.get()) is None or not is_thread or function is socket.getaddrinfo:
        return run_in_executor(executor, function, *arguments)
    ended: Future[None] = Future()

    def work() -> Any:
        if not ended.set_running_or_notify_cancel():
            return None
        try:
            return function(*arguments)
        finally:
            ended.set_result(None)

    def given_up(future: asyncio.Future[Any]) -> None:
        if future.cancelled() and not ended.cancel() and run.step is not None and run.step.is_being_cancelled:
            run.add_leftover(ended)

    (future := run_in_executor(executor, work)).add_done_callback(given_up)
    return future


class StepRun:
    """One execution of a step's work, within the run of the `outer` step, if any."""

    has_begun = False  # True once its function has been called.
    late_result: Callable[[], Any] | None = None  # Takes the outcome of its thread, until the step has done that.
    limit_waits = 0  # How many of its tasks and threads wait for a named limit.

    def __init__(self, name: str, outer: StepRun | None, step: WorkingStep | None = None) -> None:
        self.name = name
        self.step = step
        self.outer = outer
        self.steps: tuple[str, ...] = (name,) if outer is None else (*outer.steps, name)
        self.has_ended = False
        self.limit_entries = 0  # Directly nested blocks of named limits count as one.
        self.thread_waits: tuple[asyncio.Task[object], ...] = ()  # They wait for named limits on behalf of its threads.
        self.leftovers: set[Future[None]] = set()  # The ends of its thread and its Ray work, while those outlive it.
        self.join: Callable[[], Awaitable[None]] | None = None  # Set if it has ended with leftovers. It waits for them.

    def add_leftover(self, ended: Future[None]) -> None:
        """Note work that runs on, although the step is cancelled. Any thread may call this."""
        self.leftovers.add(ended)
        ended.add_done_callback(self.leftovers.discard)

    @property
    def is_abandoned(self) -> bool:
        """Whether nothing waits for this work any more. A thread runs on after its step was cancelled."""
        return self.has_ended or (self.outer is not None and self.outer.is_abandoned)


type StepWrapper = Callable[[StepRun, Awaitable[Any]], Awaitable[Any]]
"""Lets a higher layer surround the work of each step."""


class WithOwnVariables:
    """Awaits a coroutine with a copy of the context variables. Unlike a new task, it leaves cancellations as they are."""

    __slots__ = ("_run", "coroutine", "send")

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        run: Callable[..., Any] = copy_context().run
        self._run = run
        self.coroutine = coroutine
        self.send = partial(run, coroutine.send)

    @property
    def throw(self) -> Callable[..., Any]:
        """What raises an exception in the coroutine. It adds no frame to the traceback."""
        return partial(self._run, self.coroutine.throw)

    def close(self) -> None:
        self._run(self.coroutine.close)

    def __await__(self) -> Generator[Any, Any, Any]:
        return self  # type: ignore[return-value]  # `await` needs only the methods of a generator.

    def __next__(self) -> Any:
        return self.send(None)


class RunListener(Protocol):
    def step_began(self, run: StepRun) -> None: ...

    def step_reused(self, run: StepRun) -> None:
        """Note that a step within another one returns its recorded result."""


class FailedRun(NamedTuple):
    """A run after which the step's own policy repeats it. Setting `is_due` ends the delay."""

    name: str
    attempts: int
    began_us: int
    delay_s: float
    is_due: asyncio.Event


class RetryListener(Protocol):
    def run_failed(self, run: FailedRun, error: Exception) -> AbstractAsyncContextManager[None]:
        """Note that a step waits for its next run. Return the block for that delay, in which the call frees its slot."""

    def step_ended(self, name: str) -> None:
        """Note that a step with a failed run has returned, has failed permanently, or was cancelled."""


current_run: Final = ContextVar[StepRun | None]("current_run", default=None)


class StepEnding:
    """Follows the `working` steps of a closed attempt, until `finish` says that the last of them has ended."""

    def __init__(self, working: Mapping[str, WorkingStep], loop: asyncio.AbstractEventLoop, clean_up_s: float) -> None:
        self._clean_up_s = clean_up_s
        self.finished = asyncio.Event()
        self._working = working
        self._loop = loop
        self._timeout: asyncio.TimerHandle | None = None
        self._last_resort = loop.call_later(self._clean_up_s, self._cancel_again, context=Context())
        for step in self._newest_first():
            step.is_closed = True
            if step.is_queued:
                step.cancel()

    def let_run(self, timeout_s: float | None) -> None:
        """Note that the handler's call waits for the steps, so that they are cancelled only after this timeout."""
        self._last_resort.cancel()
        if timeout_s is not None:
            self._timeout = self._loop.call_later(timeout_s, self.cancel_soon, context=Context())

    def cancel_soon(self) -> None:
        if self._working and not self._loop.is_closed():
            self._loop.call_soon(self._cancel, context=Context())
            if self._last_resort.cancelled():
                self._last_resort = self._loop.call_later(self._clean_up_s, self._cancel_again, context=Context())

    def finish(self) -> None:
        self._last_resort.cancel()
        if self._timeout is not None:
            self._timeout.cancel()
        if not self._loop.is_closed():
            self.finished.set()

    def _newest_first(self) -> list[WorkingStep]:
        """In this order, no work begins in the place of work that has just been cancelled."""
        return [*self._working.values()][::-1]

    def _cancel(self) -> None:
        for step in self._newest_first():
            step.cancel()

    def _cancel_again(self) -> None:
        for task in {step.task: None for step in self._newest_first()}:
            if task is not None:
                task.cancel()
