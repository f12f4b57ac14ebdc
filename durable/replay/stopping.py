"""Stops a running attempt (`CallHandle.cancel` with `running`), by cancelling the handler's task once. Rules:

1. The stop has a place in the line, and new work is deferred until it has passed. Each later attempt is cancelled at the same
   place, so it repeats the compensation and not the work that was cancelled.
2. If the handler's task was busy outside of any request, a replay waits until it is at the same position in the code.
3. A worker may have died in work that the journal lacks. A new stop then waits until no branch is busy, so that each gets it at
   its first request without a record. `CATCH_UP_S_MAX` bounds that wait, because a longer pause ends with a commit.
4. An awaited call that the stop cancels is stopped too (``children.giving_up``).
5. If the handler ends without its new stop, the next attempt gets that earlier: at the latest instead of the last outcome.
   The event counts as stopped at once if it has made no request, or if it has passed the place of a recorded stop.

``compensation`` orders what follows the stop.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final

from trilogue.actors.protocol.limits import FixedLimits
from trilogue.durable.replay.asyncio_internals import Waiting, awaited_by, may_proceed, own_frames, waiting_of
from trilogue.durable.replay.attempt import Attempt
from trilogue.durable.replay.branches import current_task
from trilogue.durable.replay.code_positions import await_position
from trilogue.durable.replay.compensation import STOP_MESSAGE, Compensation
from trilogue.durable.replay.journal import JournalEntry, Kind
from trilogue.durable.replay.old_journals import await_position_by_line
from trilogue.durable.replay.replay_order import Gate
from trilogue.durable.replay.stalls import PATIENCE_S
from trilogue.durable.replay.step_runs import interrupt

CATCH_UP_S_MAX: Final = 2 * FixedLimits.unrecorded_pause_ms / 1000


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
        if not is_busy or self._entry.value in (await_position(frames), await_position_by_line(frames)):
            return True
        if (future := awaited_by(root)) is not None and future is not self._watched:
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
            attempt.commit_soon(0)
        attempt.machine.stop_delivered()
        self.compensation = Compensation(attempt)
        self._on_delivery()
        interrupt(root.task, STOP_MESSAGE)

    # ------------------------------------------------------------------ a handler that has ended without its stop (rule 5)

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
        """See `Attempt.release`."""
        self._on_delivery = lambda: None
