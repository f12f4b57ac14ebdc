"""Tells which run of which step the running code belongs to. A step has several *runs* if its work is repeated."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Generator, Hashable
from concurrent.futures import Future
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

CLOSED_MESSAGE: Final = "the step's attempt has ended"


class WorkingStep:
    """A step from the beginning of its first run in an attempt to the end of its last one."""

    is_closed = False  # True once its attempt has ended.
    is_cancelled = False  # True if that end has cancelled it. Its result then does not count.
    run: StepRun | None = None  # None between its retries.

    def __init__(self, key: Hashable, task: asyncio.Task[Any] | None, outer: StepRun | None) -> None:
        self.key = key  # It is equal in all attempts at the step's event.
        self.task = task  # None once the step has ended.
        self.cancellations = 0 if task is None else task.cancelling()
        self._outer = None if outer is None else outer.step

    @property
    def is_queued(self) -> bool:
        """Whether the step only waits to begin a run. Its first block of a named limit counts as that beginning."""
        run = self.run
        return run is None or not run.has_begun or (run.limit_waits > 0 and run.limit_entries <= 1)

    def cancel(self) -> bool:
        """Cancel the step and those around it. Return False if it has ended, or is already being cancelled."""
        if self.task is None:
            return False
        if self._outer is not None:
            self._outer.cancel()
        self.is_cancelled = True
        if self.task.cancelling() > self.cancellations:
            return False
        self.task.cancel(CLOSED_MESSAGE)
        for wait in () if self.run is None else self.run.thread_waits:  # A limit may be about to grant them.
            wait.cancel()
        return True


class StepRun:
    """One execution of a step's work, within the run of the `outer` step, if any."""

    has_begun = False  # True once its function has been called.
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
        # Set if it has ended with leftovers. It waits for them for some seconds, and says if they have ended.
        self.join: Callable[[float], Awaitable[bool]] | None = None

    def add_leftover(self, ended: Future[None]) -> None:
        """Note work that runs on, although the step is cancelled. Any thread may call this."""
        self.leftovers.add(ended)
        ended.add_done_callback(self.leftovers.discard)

    @property
    def is_abandoned(self) -> bool:
        """Whether nothing waits for this work any more. A thread runs on after its step was cancelled."""
        return self.has_ended or (self.outer is not None and self.outer.is_abandoned)


StepWrapper = Callable[[StepRun, Awaitable[Any]], Awaitable[Any]]
"""Lets a higher layer surround the work of each step."""


class WithOwnVariables:
    """Awaits a coroutine with a copy of the context variables. Unlike a new task, it leaves cancellations as they are."""

    __slots__ = ("close", "coroutine", "send", "throw")

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        run: Callable[..., Any] = copy_context().run
        self.coroutine = coroutine
        self.send = partial(run, coroutine.send)
        self.throw = partial(run, coroutine.throw)
        self.close = partial(run, coroutine.close)

    def __await__(self) -> Generator[Any, Any, Any]:
        return self  # type: ignore[return-value]  # `await` needs only the methods of a generator.

    def __next__(self) -> Any:
        return self.send(None)


class RunListener(Protocol):
    """Follows the steps of an attempt."""

    def step_began(self, run: StepRun) -> None:
        """Note that a step's work begins."""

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
    """Follows the steps of an attempt that are retried under their own policies."""

    def run_failed(self, run: FailedRun, error: Exception) -> None:
        """Note that a step waits for its next run."""

    def step_ended(self, name: str) -> None:
        """Note that a step with a failed run has returned, has failed permanently, or was cancelled."""


current_run: Final = ContextVar[StepRun | None]("current_run", default=None)
