"""Orders the work of a handler that has got its stop, so that no compensation is cut short or overtakes what it undoes. Rules:

1. A branch's new work waits for the cancelled branches that it has created. A cancelled `gather` does not wait for them.
2. New work also waits for the threads of cancelled steps.
3. The attempt waits for the branches that outlive the handler, and cancels those that the stop has not reached. It leaves alone
   shielded tasks, and the background tasks of libraries.
4. A task may ignore its cancellation, and a thread may itself wait for the compensation. So both waits have a bound.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from trilogue.durable.replay.asyncio_internals import awaited_by, shielded_by
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.branches import Branch

STOP_MESSAGE: Final = "the call was stopped"
THREADS_S_MAX: Final = 60.0
IDLE_BRANCHES_S_MAX: Final = 60.0
"""Branches are given up once the attempt has had no request for this long."""


class Compensation:
    """Follows an attempt from the delivery of its stop on."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._ticks = attempt.branches.ticks  # The rules apply to the branches that are older than the stop.
        self._ignored = {task for one in attempt.branches.by_task.values() for task in shielded_by(awaited_by(one))}
        attempt.before_work = self._before_work

    async def _before_work(self, branch: Branch) -> None:
        while tasks := [task for task in self._children_of(branch) if task.cancelling()]:
            await self._join(branch, tasks)
        await self.join_threads()

    async def await_branches(self) -> None:
        """Apply rule 3."""
        root = self._attempt.branches.root
        assert root.task is not None
        root.task.uncancel()
        while tasks := self._children_of(root):
            for task in tasks:
                if not task.cancelling():
                    task.cancel(STOP_MESSAGE)
            await self._join(root, tasks)

    def _children_of(self, branch: Branch) -> list[asyncio.Task[Any]]:
        older = () if self._attempt.is_closed else (one for one in branch.running if one.born <= self._ticks)
        tasks = (one.task for one in older if one.is_own or one.subject != "")
        return [task for task in tasks if task is not None and task not in self._ignored]

    async def _join(self, branch: Branch, tasks: list[asyncio.Task[Any]]) -> None:
        attempt, was_inside = self._attempt, branch.is_inside
        branch.is_inside = branch.is_joining = True
        try:
            while True:
                entries = len(attempt.journal.entries)
                _, pending = await asyncio.wait(tasks, timeout=IDLE_BRANCHES_S_MAX)
                has_requests = (one.is_inside and not one.is_joining for one in attempt.branches.by_task.values())
                if not pending or not (entries < len(attempt.journal.entries) or any(has_requests)):
                    break
        finally:
            branch.is_inside, branch.is_joining = was_inside, False
        if pending:
            self._ignored |= pending
            text = f"a task of the stopped call to {attempt.host.session!r} has made no request for {IDLE_BRANCHES_S_MAX:g} s"
            attempt.host.warn("stopped task", f"{text}, so the call goes on without it: let each task end when it is cancelled")

    async def join_threads(self) -> None:
        """Apply rule 2."""
        attempt = self._attempt
        end_s = attempt.branches.now_s() + THREADS_S_MAX
        while attempt.threads:
            run = next(iter(attempt.threads))
            if run.join is not None and not await run.join(end_s - attempt.branches.now_s()):
                text = f"the thread of step {run.name!r} of {attempt.host.session!r} has run on for {THREADS_S_MAX:g} s"
                attempt.host.warn("thread", f"{text}, so the compensation may overtake it: give the step's work a timeout")
            attempt.threads.discard(run)
