"""The *bystanders* of a stop: the unshielded branches that its cancellation has not reached, as under `asyncio.wait`. Rules:

1. They are cancelled only when the handler ends (``compensation``), because it may yet await or cancel them itself.
2. While any other branch works, their calls are stopped, and they *pause* before each new call and each new outcome.
3. While all other branches only wait for tasks, locks or queues, the handler needs them, so they continue.
4. A handler may also wait for them in a way that looks like work. So no pause lasts beyond `PAUSE_S_MAX` after the stop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Final

from trilogue.durable.replay.asyncio_internals import is_blocked, is_shielded, may_proceed
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.step_runs import is_task_cancelled

PAUSE_S_MAX: Final = 60.0
LOOK_AGAIN_S_MIN: Final = 0.02
LOOK_AGAIN_S_MAX: Final = 0.5


class Bystanders:
    """Follows one attempt. Create it just before the handler's task is cancelled, which removes the traces of shields."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._ticks = attempt.branches.ticks
        self._stopped_s = attempt.branches.now_s()
        self._shielded = {one for one in attempt.branches.by_task.values() if is_shielded(one.task)}
        self._may_continue = asyncio.Event()
        self._is_watching = False
        self._next_look: asyncio.TimerHandle | None = None

    def __contains__(self, branch: Branch) -> bool:
        for one in branch.lineage():
            if one.parent is None or one.task is None or is_task_cancelled(one.task):
                break
            if one.born <= self._ticks:
                return self._shielded.isdisjoint(one.lineage())
        return False

    @property
    def are_unwanted(self) -> bool:
        """Whether rule 2 applies. A branch that is about to resume may only be passing from one task to the next."""
        branches = self._attempt.branches
        others = (one for one in branches.by_task.values() if not one.is_joining and one not in self)
        return any(one.is_inside or (is_blocked(one) and may_proceed(one, branches)) for one in others)

    async def pause(self, branch: Branch) -> None:
        """Wait until the branch may continue."""
        if self._is_watching and branch in self:
            await self._may_continue.wait()
            self._attempt.check()

    def watch(self, stop_calls: Callable[[], None], delay_s: float = LOOK_AGAIN_S_MIN) -> None:
        """Apply the rules for as long as there are bystanders."""
        attempt = self._attempt
        is_over = attempt.is_closed or attempt.machine.is_over
        self._is_watching = not is_over and any(one in self for one in attempt.branches.by_task.values())
        if self._is_watching:
            self._next_look = Context().run(asyncio.get_running_loop().call_later, delay_s, self._look, stop_calls, delay_s)
        else:
            self.close()

    def close(self) -> None:
        """End the pauses, and the timer, which would keep the attempt in memory."""
        self._is_watching = False
        self._may_continue.set()
        if self._next_look is not None:
            self._next_look.cancel()
            self._next_look = None

    def _look(self, stop_calls: Callable[[], None], delay_s: float) -> None:
        self.watch(stop_calls, min(2 * delay_s, LOOK_AGAIN_S_MAX))
        if are_unwanted := self._is_watching and self.are_unwanted:
            stop_calls()
        if are_unwanted and self._attempt.branches.now_s() < self._stopped_s + PAUSE_S_MAX:
            self._may_continue.clear()
        else:
            self._may_continue.set()
