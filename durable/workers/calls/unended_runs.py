"""The runs of steps that are under way in a worker. A cancelled run counts until its thread and its Ray work have ended too."""

import asyncio
from collections.abc import Hashable
from contextlib import suppress
from contextvars import Context

from trilogue.durable.replay.step_runs import StepRun


class UnendedRuns:
    """`by_step` has at most one run for each `WorkingStep.key`. It is bounded by the worker's tasks, threads and Ray work."""

    def __init__(self) -> None:
        self.by_step: dict[Hashable, StepRun] = {}
        self._changes: dict[Hashable, asyncio.Event] = {}

    async def change_of(self, key: Hashable) -> None:
        """Wait until the step's run has ended, or only its leftovers remain."""
        await self._changes.setdefault(key, asyncio.Event()).wait()

    def end(self, key: Hashable, run: StepRun) -> None:
        """Note that the run's function is no longer awaited. Forget the run once it has no leftovers."""
        if key in self._changes:
            self._changes.pop(key).set()
        if leftovers := [*run.leftovers]:
            with suppress(RuntimeError):  # The garbage collector closes the runs of a worker that has ended.
                loop = asyncio.get_running_loop()
                leftovers[0].add_done_callback(lambda _: self._end_soon(loop, key, run))
        else:
            del self.by_step[key]

    def _end_soon(self, loop: asyncio.AbstractEventLoop, key: Hashable, run: StepRun) -> None:
        with suppress(RuntimeError):  # The worker has ended.
            loop.call_soon_threadsafe(self.end, key, run, context=Context())
