"""Orders the work of a handler that has got its stop, so that no compensation is cut short or overtakes what it undoes. Rules:

1. The stop does not reach all tasks, as under `asyncio.wait`, and the handler may yet await them. They are cancelled once the
   branch that has created them makes a request, or ends. The background tasks of libraries are left alone.
2. A branch's new work waits for the cancelled branches that it has created, and so does the end of the attempt. A branch that
   is younger than the stop stands for its parent.
3. A shielded task is not cancelled. New work waits for it while its last request is a step, as a wait may never end.
4. If a task neither ends nor makes a request, the compensation cannot finish, and the call is parked.
"""

import asyncio
from collections.abc import Iterable, Iterator
from typing import Any, Final

from trilogue.durable.replay.asyncio_internals import Waiting, awaited_by, is_shielded, shielded_by, waiting_of
from trilogue.durable.replay.attempt import Attempt, Superseded
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.step_runs import interrupt, is_task_cancelled

STOP_MESSAGE: Final = "the call was stopped"
LOOK_FIRST_S: Final = 2.0
"""It applies at the first idle look if the tasks only wait for queues, whose other ends the stop has cancelled."""


class Compensation:
    """Follows an attempt from its stop on. Create it before the cancellation, which removes the traces of shields."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._ticks = attempt.branches.ticks  # The rules apply to the branches that are older than the stop.
        self._waived: set[asyncio.Task[Any]] = set()  # The operator has chosen to go on without them.
        self._gone_on: set[Branch] = set()
        branches = attempt.branches.by_task.values()
        self._shielded = {task for one in branches for task in shielded_by(awaited_by(one))}
        self._shielded |= {one.task for one in branches if is_shielded(one.task)}
        attempt.compensation = self

    def goes_on(self, branch: Branch) -> None:
        """Cancel the tasks that the stop has missed, because the branch that has created them makes a request."""
        if (owner := self._owner_of(branch)) not in self._gone_on and self._has_stop(owner):
            self._gone_on.add(owner)
            self._cancel(owner.running)

    def branch_ended(self, branch: Branch, running: Iterable[Branch]) -> None:
        """Cancel the tasks that the stop has missed, and that outlive this branch."""
        if self._has_stop(branch):
            self._cancel(running)

    async def before_work(self, branch: Branch) -> None:
        """Wait for the cancelled branches that this branch has created."""
        await self._join(branch, self._owner_of(branch))

    async def await_branches(self) -> None:
        """Once the handler has ended, cancel its remaining branches, and wait for them."""
        root = self._attempt.branches.root
        assert root.task is not None
        root.task.uncancel()
        self._cancel(root.running)
        await self._join(root, root)

    def _owner_of(self, branch: Branch) -> Branch:
        return next(one for one in branch.lineage() if one.born <= self._ticks)

    def _has_stop(self, branch: Branch) -> bool:
        return branch.parent is None or (branch.task is not None and is_task_cancelled(branch.task))

    def _older_tasks(self, branches: Iterable[Branch]) -> Iterator[tuple[Branch, asyncio.Task[Any]]]:
        for one in branches:
            if one.task is not None and one.born <= self._ticks and (one.is_own or one.subject != ""):
                yield one, one.task

    def _cancel(self, branches: Iterable[Branch]) -> None:
        for _, task in self._older_tasks(branches):
            if task not in self._shielded and not is_task_cancelled(task):
                interrupt(task, STOP_MESSAGE)

    def _unfinished(self, owner: Branch) -> list[asyncio.Task[Any]]:
        return [
            task
            for one, task in self._older_tasks(owner.running)
            if task not in self._waived
            and (is_task_cancelled(task) or (task in self._shielded and one.subject and isinstance(one.subject, str)))
        ]

    async def _join(self, branch: Branch, owner: Branch) -> None:
        attempt, was_inside = self._attempt, branch.is_inside
        look_s, idle_s = LOOK_FIRST_S, 0.0
        try:
            while not attempt.is_closed and (tasks := self._unfinished(owner)):
                # A suspension would end the checks of the shielded tasks.
                branch.is_inside, branch.is_joining = True, self._shielded.isdisjoint(tasks)
                entries = len(attempt.journal.entries)
                done, pending = await asyncio.wait(tasks, timeout=look_s)
                is_active = done or entries < len(attempt.journal.entries) or any(one.is_inside for one in self._others(branch))
                idle_s = 0 if is_active else idle_s + look_s
                idle_s_max = attempt.journal.limits.idle_branches_ms / 1000
                look_s = min(2 * look_s, idle_s_max / 2)
                waits = (waiting_of(one, attempt.branches) for one in self._others(branch))
                if idle_s >= idle_s_max or (idle_s and all(one in (Waiting.QUEUE, Waiting.BRANCHES) for one in waits)):
                    names = ", ".join(sorted({getattr(task.get_coro(), "__qualname__", "?") for task in pending}))
                    attempt.cannot_compensate(f"its task {names} neither ends nor makes a request: let a cancelled task end")
                    attempt.check()
                    self._waived |= pending
        finally:
            branch.is_inside, branch.is_joining = was_inside, False
        if attempt.machine.is_over:
            raise Superseded

    def _others(self, branch: Branch) -> Iterator[Branch]:
        return (one for one in self._attempt.branches.by_task.values() if one is not branch and not one.is_joining)
