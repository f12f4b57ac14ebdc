"""Gives up a message at its deadline, or on `cancel` if it was never submitted. Pure. Rules:

1. If the message was never submitted, its waiter gets `GivenUp` immediately. If it was submitted, the client waits `settle_ms`
   for the outcome. If no outcome arrives, the waiter gets `GivenUp` with `may_be_stored` (G8).
2. With an outbox file, `GivenUp` is reported only after the file records the message as given up, so that the next process does
   not send it (G10).
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from itertools import count
from math import isfinite

from trilogue.actors.protocol.errors import GivenUp, InvalidRange, TrilogueError
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.client.outbox.bulk_posts import future_of, messages_of
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.sender_queue import SenderQueue, Waiter

DEADLINES_PRUNED_FROM = 1024


def check_deadline(deadline_s: float) -> float:
    """Return the deadline, or raise `InvalidRange` unless it is a positive, finite number of seconds."""
    deadline_s = plain_number(deadline_s)
    if not isinstance(deadline_s, int | float) or not isfinite(deadline_s) or deadline_s <= 0:
        raise InvalidRange(f"deadline_s={deadline_s!r}: pass a positive number of seconds, or None to wait forever")
    return deadline_s


class GiveUpRequest:
    """Tracks one message that is given up at its deadline or by `cancel`."""

    __slots__ = ("is_durable", "place", "queue", "trouble", "waiter", "was_submitted", "why")

    def __init__(self, queue: SenderQueue, place: int, waiter: Waiter, why: str) -> None:
        self.queue = queue
        self.place = place
        self.waiter = waiter
        self.why = why
        self.trouble = ""  # The client's problem at the deadline, if it had one.
        self.is_durable = False  # True once the outbox file records that the message was given up.
        self.was_submitted: bool | None = None  # Set when the message is given up: whether it had been submitted.

    @property
    def n(self) -> int:
        """The message's current number, which renumbering can change."""
        return self.place - self.queue.shift

    @property
    def has_outcome(self) -> bool:
        """Whether the message's outcome is known."""
        n = self.n
        queue = self.queue
        if not queue.first_n <= n < queue.next_n:
            return True
        if queue.futures[n - queue.first_n] is not self.waiter:
            return True  # The message was refused before it was saved, and its number was reused.
        return any(first <= n < first + early.messages for first, early in queue.early.items())

    def notify(self, may_be_stored: bool) -> None:
        """Fail the message's waiter with `GivenUp`, unless it is already done."""
        if not self.waiter.done():
            self.waiter.set_exception(self.error(may_be_stored))

    def error(self, may_be_stored: bool) -> GivenUp:
        """Return the `GivenUp` error for the message's waiter."""
        known = "it may have been stored, once: read the session" if may_be_stored else "it is not stored, and never will be"
        text = f"a message of {self.queue.sender!r} in session {self.queue.session!r} {self.why}, and was given up: {known}"
        return GivenUp(f"{text}; {self.trouble}" if self.trouble else text, may_be_stored)


class Deadlines:
    """Tracks the message deadlines of one client. They are not persisted, so after a crash all pending messages are sent."""

    def __init__(self, outbox: Outbox) -> None:
        self.trouble: Callable[[], str] = str  # Returns why messages cannot be sent now, or "".
        self._outbox = outbox
        self._settle_s = outbox.limits.settle_ms / 1000
        self._due: list[tuple[float, int, GiveUpRequest]] = []
        self._order = count()
        self._prune_at = DEADLINES_PRUNED_FROM

    def watch(self, queue: SenderQueue, waiter: Waiter, due: float, deadline_s: float) -> None:
        """Give up the queue's newest message at time `due`."""
        request = GiveUpRequest(queue, queue.next_n - 1 + queue.shift, waiter, f"had no answer within {deadline_s:g} s")
        heappush(self._due, (due, next(self._order), request))
        queue.mark_urgent()
        if len(self._due) > self._prune_at:
            self._due = [(at, order, one) for at, order, one in self._due if not one.has_outcome]
            heapify(self._due)
            self._prune_at = max(DEADLINES_PRUNED_FROM, 2 * len(self._due))

    def cancel(self, future: Waiter) -> bool:
        """Give up the messages of `future`. Return True if none was ever submitted. Otherwise it is too late for all of them.

        This scans all messages, which takes a few milliseconds for a full outbox.
        """
        unsent: list[GiveUpRequest] = []
        for queue in self._outbox.queues.values():
            first = max(queue.submitted_n + 1, queue.first_n)
            for n, waiter in enumerate(queue.futures[first - queue.first_n :], first):
                if waiter is not None and future_of(waiter) is future:
                    unsent.append(GiveUpRequest(queue, n + queue.shift, waiter, "was cancelled"))
            if unsent and len(unsent) == messages_of(unsent[0].waiter):
                for request in unsent:
                    if request.n not in request.queue.refusals:
                        self._give_up(request)
                return True
        return False

    def expire(self, now: float) -> float | None:
        """Give up the expired messages. Return when to call again, or None if no deadline remains."""
        while self._due:
            due, _, request = self._due[0]
            if due > now:
                return due
            heappop(self._due)
            if request.has_outcome or request.queue.stopped is not None:
                continue
            if request.was_submitted is None:
                if request.n not in request.queue.refusals:
                    request.trouble = self.trouble()
                    self._give_up(request)
                    heappush(self._due, (due + self._settle_s, next(self._order), request))
            elif request.is_durable:
                request.notify(may_be_stored=True)
            else:
                heappush(self._due, (now + self._settle_s, next(self._order), request))
        return None

    def _give_up(self, request: GiveUpRequest) -> None:
        queue = request.queue
        n = request.n
        request.was_submitted = n <= queue.submitted_n
        if queue.flow is not None:
            queue.flow.give_up(queue, [n], request.error(may_be_stored=False))
        else:
            queue.refusals[n] = request.error(may_be_stored=False)

        def saved(failure: TrilogueError | None) -> None:
            request.is_durable = True
            if failure is not None or not request.was_submitted:
                # After a disk failure the file may not mark the message as given up, so the next process may send it.
                request.notify(may_be_stored=failure is not None)

        self._outbox.give_up(queue, n, saved)
