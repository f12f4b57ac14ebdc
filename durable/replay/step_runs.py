"""Tells which run of which step the running code belongs to. A step has several *runs* if its work is repeated."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Generator
from concurrent.futures import Future
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Final, Protocol


class StepRun:
    """One execution of a step's work, within the run of the `outer` step, if any."""

    __slots__ = ("has_ended", "join", "leftovers", "limit_entries", "name", "outer", "steps", "thread", "thread_waits")

    def __init__(self, name: str, outer: StepRun | None) -> None:
        self.name = name
        self.outer = outer
        self.steps: tuple[str, ...] = (name,) if outer is None else (*outer.steps, name)
        self.has_ended = False
        self.limit_entries = 0  # Directly nested blocks of named limits count as one.
        self.thread_waits: tuple[asyncio.Task[object], ...] = ()  # They wait for named limits on behalf of its threads.
        self.thread = 0  # The identifier of the last of those threads.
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


current_run: Final = ContextVar[StepRun | None]("current_run", default=None)
