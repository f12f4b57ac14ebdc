"""Stops a running attempt (`CallHandle.cancel` with `running`), by cancelling the handler's task once. Rules:

1. The stop has a place in the line, and new work is deferred until it has passed. Each later attempt is cancelled at the same
   place, so it repeats the compensation and not the work that was cancelled.
2. If the handler's task was busy outside of any request, a replay waits until it is at the same position in the code.
3. An awaited call that the stop cancels is stopped too. The attempt ends only once those stops are stored.
4. A handler cannot get its stop if it ends without another wait. It still counts as stopped if it returns although an earlier
   attempt got the stop, or if it fails right after its journal, as it would in each retry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any

from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.branches import current_task
from trilogue.durable.replay.journal import JournalEntry, Kind
from trilogue.durable.replay.replay_order import Gate
from trilogue.durable.replay.task_states import Waiting, position_of, waiting_of


class Stop:
    """The stop of one attempt. Creating it puts it into the line."""

    def __init__(self, attempt: Attempt) -> None:
        self.is_delivered = False
        self.is_reported = False  # True once a commit is due to show that.
        self._attempt = attempt
        self._children: set[asyncio.Task[None]] = set()
        recorded = attempt.journal.get(Kind.STOPPED, "")
        self._is_recorded = recorded is not None
        self._precedes_handler = current_task() is attempt.branches.root.task
        self._watched: asyncio.Future[Any] | None = None
        self._entry = recorded or JournalEntry(Kind.STOPPED, "", attempt.journal.next_place())
        attempt.order.add_gate(self._entry, Gate(self._may_pass, self._deliver))

    @property
    def is_settled(self) -> bool:
        """Whether the handler has got the stop, and the stops of its awaited calls are stored."""
        return self.is_delivered and not self._children

    @property
    def was_overtaken(self) -> bool:
        """Whether the handler, which has returned, lacks the stop that an earlier attempt has got (rule 4)."""
        return self._is_recorded and not self.is_delivered

    @property
    def is_out_of_reach(self) -> bool:
        """Whether the handler, which has failed, has replayed all that precedes its new stop (rule 4)."""
        is_next = next(iter(self._attempt.order.line), None) is self._entry
        return is_next and self._precedes_handler and not self._is_recorded

    def _may_pass(self) -> bool:
        branches, root = self._attempt.branches, self._attempt.branches.root
        is_busy = not root.is_inside and waiting_of(root, branches) is Waiting.OTHER
        if not (self._is_recorded and is_busy) or position_of(root) == self._entry.value:
            return True
        if (future := getattr(root.task, "_fut_waiter", None)) is not None and future is not self._watched:
            self._watched = future  # The next position may be the right one, and may not last until the next look.
            future.add_done_callback(lambda _: self._attempt.order.stir(), context=Context())
        return False

    def _deliver(self) -> None:
        attempt, root = self._attempt, self._attempt.branches.root
        assert root.task is not None
        if not self._is_recorded:
            self._entry.value = position_of(root)
            attempt.recorder.add(self._entry)
            attempt.commit_soon(0)
        self.is_delivered = True
        root.task.cancel("the call was stopped")

    def pass_on(self, stop_child: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Stop an awaited call (rule 3). The task is no branch, so its time does not change the order of the compensation."""
        task = Context().run(asyncio.create_task, stop_child())
        self._children.add(task)
        task.add_done_callback(self._child_ended)

    def _child_ended(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() or task.exception() is None:
            self._children.discard(task)

    async def finish(self) -> None:
        """Wait until the stops of the awaited calls are stored, because the handler has ended. Raises their errors."""
        if self.is_delivered and (task := self._attempt.branches.root.task) is not None:
            task.uncancel()
        while self._children:
            await self._children.pop()

    def close(self) -> None:
        """Give up the remaining stops. The next attempt repeats them."""
        for task in self._children:
            task.cancel()
