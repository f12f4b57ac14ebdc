"""Stops a running attempt (`CallHandle.cancel` with `running`), by cancelling the handler's task once.

Say a stop arrives while a method awaits its step `ship`, after the step `charge`. The method gets `CancelledError` there, and
its `except` block runs the step `refund`. A replay is cancelled at `ship` again, and continues with `refund`.

- The stop has a place in the line, and new work is deferred until it has passed. Each later attempt is cancelled at the same
  place, so it repeats the compensation and not the work that was cancelled.
- If the handler's task was busy outside of any request, a replay waits until it is at the same position in the code.
- A worker may have died in work that the journal lacks. A new stop then waits until no branch is busy, so that each gets it at
  its first request without a record. `CATCH_UP_S_MAX` bounds that wait, because a longer pause ends with a commit.
- *Missed stops.* If the handler ends without its new stop, the next attempt gets that earlier: at the latest instead of the
  last outcome. The event counts as stopped at once if it has made no request, or if it has passed the place of a recorded stop.

The work that follows the stop is ordered, so that no compensation is cut short or overtakes what it undoes:

- The stop does not reach all tasks, as under `asyncio.wait`, and the handler may yet await them. They are cancelled once the
  branch that has created them makes a request, or ends. The background tasks of libraries are left alone.
- A branch's new work waits for the cancelled branches that it has created, and so does the end of the attempt. A branch that is
  younger than the stop stands for its parent.
- A shielded task is not cancelled. New work waits for it while its last request is a step, as a wait may never end.
- If a task neither ends nor makes a request, the compensation cannot finish, and the call is parked.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextvars import Context
from typing import Any, Final

from trilogue.actors.protocol.limits import FixedLimits
from trilogue.durable.replay import asyncio_internals, old_journals
from trilogue.durable.replay.asyncio_internals import Waiting, is_shielded, may_proceed, own_frames, waiting_of
from trilogue.durable.replay.attempt import Attempt, Superseded
from trilogue.durable.replay.branches import Branch, current_task
from trilogue.durable.replay.code_positions import await_position
from trilogue.durable.replay.journal import JournalEntry, Kind
from trilogue.durable.replay.replay_order import Gate
from trilogue.durable.replay.stalls import PATIENCE_S
from trilogue.durable.replay.step_runs import interrupt, is_task_cancelled

STOP_MESSAGE: Final = "the call was stopped"
LOOK_FIRST_S: Final = 2.0
"""It applies at the first idle look if the tasks only wait for queues, whose other ends the stop has cancelled."""
CATCH_UP_S_MAX: Final = 2 * FixedLimits.unrecorded_pause_ms / 1000


class Compensation:
    """Follows an attempt from its stop on. Create it before the cancellation, which removes the traces of shields."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._ticks = attempt.branches.ticks  # The rules apply to the branches that are older than the stop.
        self._waived: set[asyncio.Task[Any]] = set()  # The operator has chosen to continue without them.
        self._gone_on: set[Branch] = set()
        branches = attempt.branches.by_task.values()
        self._shielded = {task for one in branches for task in asyncio_internals.shielded_by(asyncio_internals.awaited_by(one))}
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


class Stop:
    """The stop of one attempt. Creating it puts it into the line."""

    def __init__(self, attempt: Attempt, on_delivery: Callable[[], None]) -> None:
        self._on_delivery = on_delivery
        self.compensation: Compensation | None = None  # Set once the handler has got the stop.
        self._attempt = attempt
        recorded = attempt.journal.get(Kind.STOPPED, "")
        self.is_recorded = recorded is not None  # True if an earlier attempt has given the stop its place.
        self._precedes_handler = current_task() is attempt.branches.root.task
        self._watched: asyncio.Future[Any] | None = None
        self._entry = recorded or JournalEntry(Kind.STOPPED, "", attempt.journal.next_place())
        replayed_s = 0 if attempt.order.recorded else attempt.branches.now_s() - attempt.order.replayed_s
        self._catch_up_s = CATCH_UP_S_MAX - replayed_s if attempt.may_lag else 0
        attempt.order.add_gate(self._entry, Gate(self._may_pass, self._deliver, PATIENCE_S if recorded else self._catch_up_s))

    def _may_pass(self) -> bool:
        branches, root = self._attempt.branches, self._attempt.branches.root
        if not self.is_recorded:
            if self._entry.value is None:
                self._entry.value = await_position(own_frames(root))  # A replay that passes this place counts as stopped.
            return self._catch_up_s <= 0 or not any(may_proceed(one, branches) for one in branches.by_task.values())
        is_busy = not root.is_inside and waiting_of(root, branches) is Waiting.OTHER
        frames = own_frames(root) if is_busy else ()
        if not is_busy or self._entry.value in (await_position(frames), old_journals.await_position_by_line(frames)):
            return True
        if (future := asyncio_internals.awaited_by(root)) is not None and future is not self._watched:
            self._watched = future  # The next position may be the right one, and may not last until the next look.
            future.add_done_callback(lambda _: self._attempt.order.stir(), context=Context())
        return False

    def _deliver(self) -> None:
        attempt, root = self._attempt, self._attempt.branches.root
        assert root.task is not None
        if attempt.machine.is_over:
            return
        if not self.is_recorded:
            for request in attempt.order.deferred:  # A replay must wait until their branches are here again.
                if isinstance(request.subject, str):
                    attempt.record_request(request, self._entry.place)
            self._entry.value = await_position(own_frames(root))
            attempt.recorder.add(self._entry)
            attempt.commits.commit_soon(0)
        attempt.machine.stop_delivered()
        self.compensation = Compensation(attempt)
        self._on_delivery()
        interrupt(root.task, STOP_MESSAGE)

    # ------------------------------------------------------------------ a handler that has ended without its stop

    @property
    def is_out_of_reach(self) -> bool:
        """Whether a retry of the handler, which has failed, would bring it no nearer to its stop."""
        is_next = next(iter(self._attempt.order.line), None) is self._entry
        return not self.is_recorded and (is_next or not self._precedes_handler)

    def move_earlier(self) -> bool:
        """Prepare the journal for the next attempt, or return False if that could not deliver the stop either."""
        entries = self._attempt.journal.in_order()
        if self.is_recorded or not entries:
            return False
        if not self._precedes_handler:
            return True
        if self._entry.value is None:
            if not (outcomes := [one for one in entries if one.kind in (Kind.RETURNED, Kind.WOKEN)]):
                return False
            self._entry.place = max(1, outcomes[-1].place - 1)
        self._attempt.recorder.add(self._entry)
        return True

    def release(self) -> None:
        self._on_delivery = lambda: None
