"""Gives up a message at its deadline, or on `cancel` if it was never submitted. Pure.

A message that was never submitted fails with `GivenUp` at once. For any other, the client waits `settle_ms` for the outcome,
and only then reports `GivenUp` with `may_be_stored`. Either happens only after an outbox file has recorded it, so that the next
process does not send the message. The program has asked for a `cancel`, so that is no failure which `flush` would report.
"""

from collections.abc import Callable, Mapping
from heapq import heapify, heappop, heappush
from itertools import count
from math import isfinite
from weakref import WeakSet

from trilogue.actors.protocol.errors import GivenUp, InvalidRange, TrilogueError
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.client.outbox.bulk_posts import BulkPost, Waiter, future_of
from trilogue.client.outbox.failures import mark_seen, post_future_of
from trilogue.client.outbox.outbox import GIVEN_UP_BEFORE, Outbox
from trilogue.client.outbox.parcels import OWNER, TICKET, WIDTH, PendingMessage

DEADLINES_PRUNED_FROM = 1024
CANCELLED = "was cancelled"


def check_deadline(deadline_s: float) -> float:
    """Return the deadline, or raise `InvalidRange` unless it is a positive, finite number of seconds."""
    deadline_s = plain_number(deadline_s)
    if not isinstance(deadline_s, int | float) or not isfinite(deadline_s) or deadline_s <= 0:
        raise InvalidRange(f"deadline_s={deadline_s!r}: pass a positive number of seconds, or None to wait forever")
    return deadline_s


class _GivenUp:
    """Messages that were given up together, and whose waiters may not know it yet."""

    def __init__(self, reasons: Mapping[int, str], trouble: str) -> None:
        self.reasons = reasons  # By ticket.
        self.trouble = trouble  # The client's problem at that time, if it had one.
        self.messages: list[tuple[PendingMessage, bool]] = []  # Those that have numbers, and whether each was submitted.
        self.is_durable = False

    def error(self, message: PendingMessage, *, may_be_stored: bool) -> GivenUp:
        known = "it may have been stored, once: read the session" if may_be_stored else "it is not stored, and never will be"
        text = f"a message of {message.sender!r} in session {message.session!r} {self.reasons[message.ticket]}"
        return GivenUp(f"{text}, and was given up: {known}{f'; {self.trouble}' if self.trouble else ''}", may_be_stored)


class Deadlines:
    """Tracks the message deadlines of one client. They are not persisted, so after a crash all pending messages are sent."""

    def __init__(self, outbox: Outbox) -> None:
        self.trouble: Callable[[], str] = str  # Returns why messages cannot be sent now, or "".
        self._outbox = outbox
        self._settle_s = outbox.limits.settle_ms / 1000
        self._due: list[tuple[float, int, range, float]] = []  # A heap of (time, order, tickets, deadline_s).
        self._settling: list[tuple[float, int, _GivenUp]] = []  # A heap, too.
        self._order = count()
        self._prune_at = DEADLINES_PRUNED_FROM
        self._cancelled: WeakSet[Waiter] = WeakSet()

    def watch(self, tickets: range, due: float, deadline_s: float) -> None:
        """Give up the messages with these tickets at time `due`."""
        heappush(self._due, (due, next(self._order), tickets, deadline_s))
        if len(self._due) > self._prune_at:
            pending = {ticket for ticket, _ in self._pending()}
            self._due = [one for one in self._due if not pending.isdisjoint(one[2])]
            heapify(self._due)
            self._prune_at = max(DEADLINES_PRUNED_FROM, 2 * len(self._due), len(pending))

    def _pending(self, *, only_unsent: bool = False) -> list[tuple[int, Waiter | BulkPost | None]]:
        pending: list[tuple[int, Waiter | BulkPost | None]] = []
        for flow in self._outbox.all_flows:
            pending += zip(flow.fields[TICKET::WIDTH], flow.fields[OWNER::WIDTH], strict=True)
            for _, parcel in flow.parcels:
                if not (only_unsent and parcel.submissions):
                    pending += zip(parcel.columns.tickets, parcel.columns.owners, strict=True)
        return pending

    def cancel(self, future: Waiter) -> bool:
        """Give up the messages of `future`. Return True if none was ever submitted. Otherwise it is too late for all of them.

        This scans all messages, which takes a few milliseconds for a full outbox.
        """
        unsent = {ticket: owner for ticket, owner in self._pending(only_unsent=True) if owner and future_of(owner) is future}
        owner = next(iter(unsent.values()), None)
        if len(unsent) == (len(owner.acks) if isinstance(owner, BulkPost) else 1):
            self._cancelled.add(future)
            self._give_up(dict.fromkeys(unsent, CANCELLED), "", None)
        return future in self._cancelled

    def expire(self, now: float) -> float | None:
        """Give up the expired messages. Return when to call again, or None if no deadline remains."""
        reasons: dict[int, str] = {}
        while self._due and self._due[0][0] <= now:
            _, _, tickets, deadline_s = heappop(self._due)
            reasons |= dict.fromkeys(tickets, f"had no answer within {deadline_s:g} s")
        if reasons and self._outbox.messages:
            self._give_up(reasons, self.trouble(), now)
        while self._settling and self._settling[0][0] <= now:
            _, _, given_up = heappop(self._settling)
            if given_up.is_durable:
                self._report_all(given_up)
            else:
                heappush(self._settling, (now + self._settle_s, next(self._order), given_up))
        return min((heap[0][0] for heap in (self._due, self._settling) if heap), default=None)

    def close(self) -> None:
        """Report the given-up messages that still wait for their outcome, because none will arrive."""
        for _, _, given_up in self._settling:
            self._report_all(given_up)

    def _give_up(self, reasons: Mapping[int, str], trouble: str, now: float | None) -> None:
        outbox, given_up = self._outbox, _GivenUp(reasons, trouble)
        tickets, span = {*reasons}.difference(outbox.refusals), range(min(reasons), max(reasons) + 1)
        dropped = [message for flow in outbox.all_flows for message in flow.drop_open(tickets, span)]
        given_up.messages = [one for flow in outbox.all_flows for one in flow.sealed_among(tickets, span)]
        for message, _ in given_up.messages:
            outbox.refusals[message.ticket] = given_up.error(message, may_be_stored=False)
        for message in sorted(dropped):
            self._report(given_up, message, may_be_stored=False)
        outbox.forget(dropped)
        if not given_up.messages:
            return

        def saved(failure: TrilogueError | None) -> None:
            given_up.is_durable = True
            for message, was_submitted in given_up.messages:
                # After a disk failure the file may not mark the message as given up, so the next process may send it.
                if (failure is not None or not was_submitted) and self._is_unreported(message):
                    self._report(given_up, message, may_be_stored=failure is not None)

        if now is not None:
            heappush(self._settling, (now + self._settle_s, next(self._order), given_up))
        outbox.give_up([message.n for message, _ in given_up.messages], saved)

    def _is_unreported(self, message: PendingMessage) -> bool:
        return self._outbox.refusals.get(message.ticket, GIVEN_UP_BEFORE) is not GIVEN_UP_BEFORE

    def _report_all(self, given_up: _GivenUp) -> None:
        for message, was_submitted in given_up.messages:
            if self._is_unreported(message):
                self._report(given_up, message, may_be_stored=was_submitted)

    def _report(self, given_up: _GivenUp, message: PendingMessage, *, may_be_stored: bool) -> None:
        self._outbox.refusals[message.ticket] = GIVEN_UP_BEFORE
        error = given_up.error(message, may_be_stored=may_be_stored)
        if given_up.reasons[message.ticket] != CANCELLED or may_be_stored:
            self._outbox.fail(message, error)
        elif (waiter := message.waiter) is not None and not waiter.done():
            waiter.set_exception(error)
            if (future := post_future_of(waiter)) is not None:
                mark_seen(future)
