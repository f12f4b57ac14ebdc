"""Tells which run of which step the running code belongs to. A step has several *runs* if its work is repeated."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final, Protocol


class StepRun:
    """One execution of a step's work, within the run of the `outer` step, if any."""

    __slots__ = ("has_ended", "has_used_limit", "join", "name", "outer", "steps", "thread_waits")

    def __init__(self, name: str, outer: StepRun | None) -> None:
        self.name = name
        self.outer = outer
        self.steps: tuple[str, ...] = (name,) if outer is None else (*outer.steps, name)
        self.has_ended = False
        self.has_used_limit = False
        self.thread_waits: tuple[asyncio.Task[object], ...] = ()  # They wait for named limits on behalf of its threads.
        # Set if its thread runs on after a cancellation. It waits for that thread for some seconds, and says if it has ended.
        self.join: Callable[[float], Awaitable[bool]] | None = None

    @property
    def is_abandoned(self) -> bool:
        """Whether nothing waits for this work any more. A thread runs on after its step was cancelled."""
        return self.has_ended or (self.outer is not None and self.outer.is_abandoned)


class RunListener(Protocol):
    """Follows the steps of an attempt."""

    def step_began(self, run: StepRun) -> None:
        """Note that a step's work begins."""

    def step_reused(self, run: StepRun) -> None:
        """Note that a step within another one returns its recorded result."""


current_run: Final = ContextVar[StepRun | None]("current_run", default=None)
