"""Gives up a message at its deadline, or on `cancel` if it was never submitted. Pure. Rules:

1. If the message was never submitted, its waiter gets `GivenUp` immediately. If it was submitted, the client waits `settle_ms`
   for the outcome. If no outcome arrives, the waiter gets `GivenUp` with `may_be_stored` (G8).
2. With an outbox file, `GivenUp` is reported only after the file records the message as given up, so that the next process does
   not send it (G10).
3. The program has asked for a `cancel`, so that is no failure which `flush` would report (``failures``).
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from itertools import count
from math import isfinite

from trilogue.actors.protocol.errors import GivenUp, InvalidRange, TrilogueError
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.client.outbox.bulk_posts import future_of, messages_of
from trilogue.client.outbox.failures import mark_seen, post_future_of
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.sender_queue import GIVEN_UP_BEFORE, SenderQueue, Waiter

DEADLINES_PRUNED_FROM = 1024
CANCELLED = "was cancelled"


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
    def is_queued(self) -> bool:
        """Whether the message is still in its queue. If it was refused before it was saved, its number may be reused."""
        queue = self.queue
        return queue.first_n <= self.n < queue.next_n and queue.futures[self.n - queue.first_n] is self.waiter

    @property
    def has_outcome(self) -> bool:
        """Whether the message's outcome is known."""
        return not self.is_queued or any(first <= self.n < first + early.messages for first, early in self.queue.early.items())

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
                    unsent.append(GiveUpRequest(queue, n + queue.shift, waiter, CANCELLED))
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
                self._notify(request, may_be_stored=True)
            else:
                heappush(self._due, (now + self._settle_s, next(self._order), request))
        return None

    def close(self) -> None:
        """Report the given-up messages that still wait for their outcome, because none will arrive."""
        for _, _, request in self._due:
            if request.was_submitted is not None:
                self._notify(request, may_be_stored=request.was_submitted)

    def _notify(self, request: GiveUpRequest, may_be_stored: bool) -> None:
        """Fail the message with `GivenUp`, unless it has an outcome."""
        queue = request.queue
        if not request.is_queued or queue.refusals.get(request.n) is GIVEN_UP_BEFORE:
            return
        queue.refusals[request.n] = GIVEN_UP_BEFORE
        if request.why != CANCELLED or may_be_stored:
            queue.fail_flushes(request.n, request.error(may_be_stored))
            self._outbox.failures.fail(queue, request.waiter, request.error(may_be_stored))
        elif not request.waiter.done():
            request.waiter.set_exception(request.error(may_be_stored))
            if (future := post_future_of(request.waiter)) is not None:
                mark_seen(future)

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
                self._notify(request, may_be_stored=failure is not None)

        self._outbox.give_up(queue, n, saved)
