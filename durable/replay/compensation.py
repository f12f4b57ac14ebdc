"""Orders the work of a handler that has got its stop, so that no compensation is cut short or overtakes what it undoes. Rules:

1. A branch's new work waits for the cancelled branches that it has created. A cancelled `gather` does not wait for them.
2. New work also waits for the threads and the Ray work of cancelled steps.
3. The attempt waits for the branches that outlive the handler, and cancels those that the stop has not reached. It leaves alone
   the background tasks of libraries.
4. A shielded task is not cancelled. Rules 1 and 3 wait for it while its last request is a step, because a wait may never end.
5. A task may ignore its cancellation, and a thread may itself wait for the compensation. So both waits have a bound.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any, Final

from trilogue.durable.replay.asyncio_internals import Waiting, awaited_by, shielded_by, waiting_of
from trilogue.durable.replay.attempt import Attempt, Superseded
from trilogue.durable.replay.branches import Branch
from trilogue.durable.replay.step_runs import interrupt, is_task_cancelled

STOP_MESSAGE: Final = "the call was stopped"
THREADS_S_MAX: Final = 60.0
IDLE_BRANCHES_S_MAX: Final = 60.0
"""Branches are given up once the attempt has had no request for this long."""
LOOK_FIRST_S: Final = 2.0
"""They are given up at the first idle look if they only wait for queues, whose other ends the stop has cancelled."""


class Compensation:
    """Follows an attempt from the delivery of its stop on."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._ticks = attempt.branches.ticks  # The rules apply to the branches that are older than the stop.
        self._given_up: set[asyncio.Task[Any]] = set()
        self._shielded = {task for one in attempt.branches.by_task.values() for task in shielded_by(awaited_by(one))}
        attempt.before_work = self._before_work

    async def _before_work(self, branch: Branch) -> None:
        await self._join(branch, cancels=False)
        await self.join_threads()

    async def await_branches(self) -> None:
        """Apply rule 3."""
        root = self._attempt.branches.root
        assert root.task is not None
        root.task.uncancel()
        await self._join(root, cancels=True)

    async def _join(self, branch: Branch, *, cancels: bool) -> None:
        attempt, was_inside = self._attempt, branch.is_inside
        look_s, idle_s = LOOK_FIRST_S, 0.0
        try:
            while not attempt.is_closed and (tasks := self._unfinished_children(branch, cancels)):
                # A suspension would end the looks that rule 4 needs.
                branch.is_inside, branch.is_joining = True, self._shielded.isdisjoint(tasks)
                entries = len(attempt.journal.entries)
                done, pending = await asyncio.wait(tasks, timeout=look_s)
                is_active = done or entries < len(attempt.journal.entries) or any(one.is_inside for one in self._others(branch))
                idle_s = 0 if is_active else idle_s + look_s
                look_s = min(2 * look_s, IDLE_BRANCHES_S_MAX / 2)
                waits = (waiting_of(one, attempt.branches) for one in self._others(branch))
                if idle_s >= IDLE_BRANCHES_S_MAX or (idle_s and all(one in (Waiting.QUEUE, Waiting.BRANCHES) for one in waits)):
                    self._given_up |= pending
                    text = f"a task of the stopped call to {attempt.host.session!r} neither ends nor makes a request"
                    attempt.host.warn("stopped task", f"{text}, so the call continues without it: let a cancelled task end")
        finally:
            branch.is_inside, branch.is_joining = was_inside, False
        if attempt.machine.is_over:
            raise Superseded

    def _others(self, branch: Branch) -> Iterator[Branch]:
        return (one for one in self._attempt.branches.by_task.values() if one is not branch and not one.is_joining)

    def _unfinished_children(self, branch: Branch, cancels: bool) -> list[asyncio.Task[Any]]:
        tasks = []
        for child in branch.running:
            task, is_library = child.task, not child.is_own and child.subject == ""
            if task is None or task in self._given_up or child.born > self._ticks or is_library:
                continue
            if cancels and task not in self._shielded and not is_task_cancelled(task):
                interrupt(task, STOP_MESSAGE)
            if is_task_cancelled(task) or (task in self._shielded and child.subject and isinstance(child.subject, str)):
                tasks.append(task)
        return tasks

    async def join_threads(self) -> None:
        """Apply rule 2."""
        attempt = self._attempt
        end_s = attempt.branches.now_s() + THREADS_S_MAX
        while attempt.threads:
            run = next(iter(attempt.threads))
            if run.join is not None and not await run.join(end_s - attempt.branches.now_s()):
                text = f"the work of step {run.name!r} of {attempt.host.session!r} has run on for {THREADS_S_MAX:g} s"
                attempt.host.warn("thread", f"{text}, so the compensation may overtake it: give the step's work a timeout")
            attempt.threads.discard(run)
