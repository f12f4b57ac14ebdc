"""Gives up a message at its deadline, or on `cancel` if it was never submitted. Pure. Rules:

1. If the message was never submitted, its waiter gets `GivenUp` immediately. If it was submitted, the client waits `settle_ms`
   for the outcome. If no outcome arrives, the waiter gets `GivenUp` with `may_be_stored` (G8).
2. With an outbox file, `GivenUp` is reported only after the file records the message as given up, so that the next process does
   not send it (G10).
3. The program has asked for a `cancel`, so that is no failure which `flush` would report (``failures``).
"""

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from itertools import count
from math import isfinite

from trilogue.actors.protocol.errors import GivenUp, InvalidRange, TrilogueError
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.client.outbox.bulk_posts import Waiter, future_of, messages_of
from trilogue.client.outbox.failures import mark_seen, post_future_of
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.outbox.session_queue import GIVEN_UP_BEFORE, WAITER, PendingMessage, SessionQueue, message_in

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

    __slots__ = ("is_durable", "queue", "ticket", "trouble", "was_submitted", "why")

    def __init__(self, queue: SessionQueue, ticket: int, why: str) -> None:
        self.queue = queue
        self.ticket = ticket
        self.why = why
        self.trouble = ""  # The client's problem at the deadline, if it had one.
        self.is_durable = False  # True once the outbox file records that the message was given up.
        self.was_submitted: bool | None = None  # Set when the message is given up: whether it had been submitted.

    @property
    def unanswered(self) -> PendingMessage | None:
        """The message, unless its outcome is known."""
        message = self.queue.find(self.ticket)
        return None if message is None or (message.numbering, message.n) in self.queue.early else message

    def error(self, message: PendingMessage, may_be_stored: bool) -> GivenUp:
        """Return the `GivenUp` error for the message's waiter."""
        known = "it may have been stored, once: read the session" if may_be_stored else "it is not stored, and never will be"
        text = (
            f"a message of {message.numbering.sender!r} in session {self.queue.session!r} {self.why}, and was given up: {known}"
        )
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

    def watch(self, queue: SessionQueue, ticket: int, due: float, deadline_s: float) -> None:
        """Give up one of the queue's newest messages at time `due`."""
        request = GiveUpRequest(queue, ticket, f"had no answer within {deadline_s:g} s")
        heappush(self._due, (due, next(self._order), request))
        queue.mark_urgent()
        if len(self._due) > self._prune_at:
            self._due = [(at, order, one) for at, order, one in self._due if one.ticket >= one.queue.first_ticket]
            heapify(self._due)
            self._prune_at = max(DEADLINES_PRUNED_FROM, 2 * len(self._due))

    def cancel(self, future: Waiter) -> bool:
        """Give up the messages of `future`. Return True if none was ever submitted. Otherwise it is too late for all of them.

        This scans all messages, which takes a few milliseconds for a full outbox.
        """
        unsent: list[PendingMessage] = []
        for queue in self._outbox.queues.values():
            first = queue.count_upto(queue.submitted) if queue.fields else 0
            for at, waiter in enumerate(queue.column(WAITER, first, queue.messages), first):
                if waiter is not None and future_of(waiter) is future:
                    unsent.append(message_in(queue.fields, at))
            if unsent and unsent[0].waiter is not None and len(unsent) == messages_of(unsent[0].waiter):
                for message in unsent:
                    if message.ticket not in message.numbering.queue.refusals:
                        self._give_up(GiveUpRequest(message.numbering.queue, message.ticket, CANCELLED), message)
                return True
        return False

    def expire(self, now: float) -> float | None:
        """Give up the expired messages. Return when to call again, or None if no deadline remains."""
        while self._due:
            due, _, request = self._due[0]
            if due > now:
                return due
            heappop(self._due)
            if (message := request.unanswered) is None:
                continue
            if request.was_submitted is None:
                if request.ticket not in request.queue.refusals:
                    request.trouble = self.trouble()
                    self._give_up(request, message)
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
        message = queue.find(request.ticket)
        if message is None or queue.refusals.get(request.ticket) is GIVEN_UP_BEFORE:
            return
        queue.refuse(request.ticket, GIVEN_UP_BEFORE)
        error = request.error(message, may_be_stored)
        if request.why != CANCELLED or may_be_stored:
            queue.fail_flushes(request.ticket, error)
            self._outbox.failures.fail(message, error)
        elif message.waiter is not None and not message.waiter.done():
            message.waiter.set_exception(error)
            if (future := post_future_of(message.waiter)) is not None:
                mark_seen(future)

    def _give_up(self, request: GiveUpRequest, message: PendingMessage) -> None:
        queue = request.queue
        request.was_submitted = request.ticket <= queue.submitted
        if queue.flow is not None:
            queue.flow.give_up(queue, [request.ticket], request.error(message, may_be_stored=False))
        else:
            queue.refuse(request.ticket, request.error(message, may_be_stored=False))

        def saved(failure: TrilogueError | None) -> None:
            request.is_durable = True
            if failure is not None or not request.was_submitted:
                # After a disk failure the file may not mark the message as given up, so the next process may send it.
                self._notify(request, may_be_stored=failure is not None)

        self._outbox.give_up(queue, request.ticket, saved)
