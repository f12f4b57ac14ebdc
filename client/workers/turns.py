"""Shares a worker's event loop between its partitions' queued calls and everything else."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

TASKS_PER_TURN_MAX: Final = 64
SHARED_S: Final = 5.0


class Turns:
    """Gives the partitions one turn of `turn_s` per loop iteration, in rotation, so that the loop reads its sockets often."""

    def __init__(self, turn_s: float) -> None:
        self._turn_s = turn_s
        self._loop = asyncio.get_running_loop()
        self._waiting: OrderedDict[Callable[[], None], None] = OrderedDict()
        self._is_scheduled = False
        self._end_s = 0.0
        self._tasks = 0  # Started in this turn.
        self._tasks_max = TASKS_PER_TURN_MAX
        self._last_called = ""
        self._shared_until_s = 0.0

    def request(self, work: Callable[[], None]) -> None:
        """Call `work` once, in its turn. It must return soon after `is_over` becomes true."""
        self._waiting[work] = None
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run)

    @property
    def is_over(self) -> bool:
        """Whether the current turn is used up."""
        return self._loop.time() > self._end_s or self._tasks >= self._tasks_max

    def task_started(self) -> None:
        """Count a call that was started in a task, and will therefore use its time after this turn."""
        self._tasks += 1

    def is_shared(self, session: str) -> bool:
        """Note a call for `session`, and return whether another session has had a call in the last `SHARED_S`."""
        now_s = self._loop.time()
        if session != self._last_called:
            self._shared_until_s = now_s + SHARED_S if self._last_called else 0.0
            self._last_called = session
        return now_s < self._shared_until_s

    def _run(self) -> None:
        self._tasks, self._end_s = 0, self._loop.time() + self._turn_s
        while self._waiting:
            work, _ = self._waiting.popitem(last=False)
            work()
            if self.is_over:
                break
        if self._tasks:
            self._loop.call_soon(self._tasks_ran, self._tasks, self._loop.time())
        self._is_scheduled = bool(self._waiting)
        if self._is_scheduled:
            self._loop.call_soon(self._run)

    def _tasks_ran(self, count: int, started_s: float) -> None:
        """Start only as many tasks in a turn as can take their first steps in the time of a turn."""
        fitting = count * self._turn_s / max(self._loop.time() - started_s, 1e-6)
        self._tasks_max = max(1, min(int(fitting), 2 * self._tasks_max, TASKS_PER_TURN_MAX))
