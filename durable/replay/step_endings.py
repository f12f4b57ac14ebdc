"""Ends the steps that are at work when their attempt closes. Rules:

1. A *queued* step is cancelled at once, so it never begins. It waits for a permit, a thread, its first named limit, an earlier
   run or its own next retry. A step that comes to such a wait later is cancelled then.
2. The other steps are cancelled once the handler has ended. After a failure, the handler's call first waits for their results.
3. A step is cancelled through its task. If that is already being cancelled, it is left to clean up.
4. A handler or a step may ignore its cancellation. So whatever still runs `step_clean_up_ms` later is cancelled again.
"""

import asyncio
from collections.abc import Mapping
from contextvars import Context

from trilogue.durable.replay.step_runs import WorkingStep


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
        """Cancel the steps soon."""
        if self._working and not self._loop.is_closed():
            self._loop.call_soon(self._cancel, context=Context())
            if self._last_resort.cancelled():
                self._last_resort = self._loop.call_later(self._clean_up_s, self._cancel_again, context=Context())

    def finish(self) -> None:
        """Note that no step is at work any more."""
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
