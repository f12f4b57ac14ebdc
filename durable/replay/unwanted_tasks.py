"""Ends the tasks that a branch has left behind, before that branch continues.

- A task that was cancelled within a request stays there until its child or its thread has ended. New work of the branch that
  has created the task waits for that, even if the branch has not awaited the task.
- The *orphans* of a failed `gather` are the tasks that it has created, and that nothing can await any more. They are cancelled
  at the next request of the branch, or when the handler returns. A step is never cut short for that: its task is cancelled
  after it. New work waits until the orphans have ended.
- A branch that was created afterwards stands for its parent, as do the tasks of a fallback's own `gather`.
"""

import asyncio
from collections.abc import Iterator
from typing import Final

from trilogue.durable.replay.asyncio_internals import is_left_by_gather
from trilogue.durable.replay.branches import Branch, Branches
from trilogue.durable.replay.journal import REQUESTED, RETURNED, CallJournal, Kind
from trilogue.durable.replay.replay_order import QUIET_ITERATIONS, ReplayOrder
from trilogue.durable.replay.step_runs import interrupt, is_task_cancelled

CANCELLING_ITERATIONS: Final = 4 * QUIET_ITERATIONS  # A cancellation needs some for each level of tasks.
ORPHAN_MESSAGE: Final = "another task of its gather has failed"


class UnwantedTasks:
    def __init__(self, journal: CallJournal, branches: Branches, order: ReplayOrder) -> None:
        self._journal = journal
        self._branches = branches
        self._order = order
        self._orphans: dict[Branch, dict[Branch, None]] = {}  # By the branch that has left them.

    @property
    def has_any(self) -> bool:
        """Whether new work may have to wait."""
        return bool(self._orphans or self._branches.cancelled)

    def goes_on(self, branch: Branch) -> None:
        for one in self._cancelled_by(branch):
            one.is_passed = True
        failed = self._branches.failed
        for owner, born in _owners(branch):
            if owner in failed and failed[owner].ticks < born:
                del failed[owner]
                if orphans := [one for one in owner.running if not one.is_orphan and is_left_by_gather(one.task)]:
                    self._adopt(owner, orphans)

    def _adopt(self, owner: Branch, orphans: list[Branch]) -> None:
        """A task that the journal has further work of must get there."""
        requests = (one.subject for one in self._order.recorded if one.kind == REQUESTED)
        origins = (self._journal.origin_of(one) for one in requests if one not in self._journal.failures)
        busy = {one.branch for one in origins if not one.handles_error}
        for orphan in orphans:
            if not any(id.startswith(orphan.id) for id in busy):
                orphan.is_orphan = True
                self._orphans.setdefault(owner, {})[orphan] = None
                self._cancel_if_idle(orphan)

    def request_ended(self, branch: Branch) -> None:
        for one in branch.lineage() if self._orphans else ():
            if one.is_orphan:
                self._cancel_if_idle(one)

    def _cancel_if_idle(self, orphan: Branch) -> None:
        if orphan.task is not None and not is_task_cancelled(orphan.task) and not any(map(self._is_at_work, _tree(orphan))):
            interrupt(orphan.task, ORPHAN_MESSAGE)

    def _is_at_work(self, branch: Branch) -> bool:
        """Return whether the branch is in a step, or in a request whose outcome it has yet to get."""
        get, subject = self._journal.get, branch.subject
        has_outcome = (get(RETURNED, subject) or get(Kind.WOKEN, subject)) and subject not in self._journal.failures
        return branch.is_inside and (branch.is_in_step or bool(has_outcome))

    async def await_ends(self, branch: Branch) -> None:
        if any(one.is_orphan for one in branch.lineage()):
            await asyncio.sleep(0)  # Its cancellation may be due.
        while cancelled := self._cancelled_by(branch):
            for _ in range(CANCELLING_ITERATIONS):
                await asyncio.sleep(0)
            for one in cancelled:
                if one.is_inside and one in self._branches.cancelled:
                    await self._branches.cancelled[one].ended.wait()
                self._branches.passed_cancellation(one)
        for owner, born in _owners(branch) if self._orphans else ():
            orphans = self._orphans.get(owner, ())
            if born > max((one.born for one in orphans), default=born):
                await _join(branch, [one.task for one in orphans if one.task is not None])
                self._orphans.pop(owner, None)

    def _cancelled_by(self, branch: Branch) -> list[Branch]:
        """Return the cancelled tasks that still wait for their child or their thread."""
        owners = dict(_owners(branch))
        if branch.running or len(owners) > 1:
            cancelled = (item for item in self._branches.cancelled.items() if item[0] not in owners)
            return [one for one, at in cancelled if at.ticks < next(owners[up] for up in one.lineage() if up in owners)]
        return []


def _owners(branch: Branch) -> Iterator[tuple[Branch, float]]:
    """Yield the branch and its ancestors, each with the tick before which its events concern the branch."""
    born = float("inf")
    for one in branch.lineage():
        yield one, born
        born = one.born


def _tree(branch: Branch) -> Iterator[Branch]:
    yield branch
    for one in branch.running:
        yield from _tree(one)


async def _join(branch: Branch, tasks: list[asyncio.Task[object]]) -> None:
    was_inside, branch.is_inside, branch.is_joining = branch.is_inside, True, True
    try:
        await asyncio.wait(tasks)
    finally:
        branch.is_inside, branch.is_joining = was_inside, False
