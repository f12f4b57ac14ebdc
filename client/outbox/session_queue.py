"""The pending messages of one session, in the order in which they were posted, regardless of their senders. Pure.

Each message has a *ticket*, which counts the messages of the whole outbox and never changes. It also has a number (n) in its
sender's `Numbering`, by which the system knows it. Only this package modifies a `SessionQueue`. Its messages pass these stages:

    enqueued          saved                   in flight          settled: stored, skipped or refused
    [saved:]   ──▶    [sent:saved]     ──▶    [:sent]     ──▶    removed from the front

An object for each message, or a list for each of its fields, would cost more than all other work of a short session. So a queue
has one flat list with `WIDTH` `Fields` for each message. Hot paths slice that list, and others use `PendingMessage`.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from math import inf
from typing import Any, Final, NamedTuple, NoReturn, Protocol

from trilogue.actors.protocol.errors import GivenUp, TrilogueError
from trilogue.client.outbox.bulk_posts import BulkPost, Waiter
from trilogue.client.outbox.submit_pacing import Pacer

MESSAGE_OVERHEAD_BYTES = 16
RUN_OVERHEAD_BYTES = 48

GIVEN_UP_BEFORE = GivenUp("this message was given up, and that was already reported", False)
"""The entry in `refusals` for a message whose failure this or a previous process has reported."""

WIDTH: Final = 9
TICKET, NUMBERING, N, SENT_AT, BODY, HEADERS, KEY, SIZE, WAITER = range(WIDTH)
type Fields = list[Any]
"""The fields of consecutive messages, in the order of `PendingMessage`. A message of `post_many` has a `BulkPost` as waiter."""


class PendingMessage(NamedTuple):
    """One message of a queue."""

    ticket: int
    numbering: Numbering
    n: int
    sent_at_us: int
    body: bytes
    headers: bytes  # Packed, or empty.
    key: str | None
    size_bytes: int  # What the message takes of the outbox's limit.
    waiter: Waiter | None  # None for a message of a previous process.


def message_in(fields: Fields, at: int) -> PendingMessage:
    """Return the message at this index."""
    *stored, waiter = fields[at * WIDTH : (at + 1) * WIDTH]
    return PendingMessage._make((*stored, waiter.waiter_of(stored[TICKET]) if type(waiter) is BulkPost else waiter))


def messages_in(fields: Fields) -> list[PendingMessage]:
    """Return all messages."""
    return [message_in(fields, at) for at in range(len(fields) // WIDTH)]


def fit(sizes: Iterable[int], bytes_max: int) -> tuple[int, int]:
    """Return the count and the bytes of the first messages that fit. The last one may overrun `bytes_max`."""
    totals = [*accumulate(sizes)]
    messages = min(bisect_left(totals, bytes_max) + 1, len(totals))
    return messages, totals[messages - 1]


class SubmitOutcome(NamedTuple):
    """The outcome of a message: stored at `seq` (0 if skipped), or refused with `error`."""

    seq: int
    duplicate: int = 0  # Nonzero if the ack reports that the message was already stored.
    copies: int = 0
    epoch: int = 0
    machines: int = 1
    error: TrilogueError | None = None


class Attachment:
    """A large value that must be in the system before its message is submitted. The workers of `group` will read it."""

    __slots__ = ("group", "is_being_written", "parts", "written_us")

    def __init__(self, group: str, parts: Sequence[bytes]) -> None:
        self.group = group
        self.parts = parts
        self.is_being_written = False
        self.written_us = 0


class QueueFlow(Protocol):
    """The part of `PartitionFlow` that is used through a queue. Importing that class would be circular."""

    pacer: Pacer
    waiting: deque[SessionQueue]
    submit_now: Callable[[SessionQueue], bool]

    def ready(self, queue: SessionQueue) -> None: ...

    def rewind(self, queue: SessionQueue, messages: int) -> None: ...

    def give_up(self, queue: SessionQueue, tickets: Sequence[int], error: TrilogueError) -> None: ...


class Flush:
    """A `flush` call, which waits until all earlier messages are settled, and fails if one of them fails meanwhile."""

    def __init__(self, waiter: Waiter) -> None:
        self.error: TrilogueError | None = None
        self.queues_left = 0
        self._waiter = waiter

    def passed(self) -> None:
        """Record that one more queue has settled all messages that this flush waits for."""
        self.queues_left -= 1
        if self.queues_left <= 0 and not self._waiter.done():
            if self.error is None:
                self._waiter.set_result(None)
            else:
                self._waiter.set_exception(self.error)


class Numbering:
    """The numbers of one sender in one session. Those from `first_n` to `last_n` belong to pending messages."""

    __slots__ = (
        "first_n",
        "last_n",
        "outbox_id",
        "overhead_bytes",
        "queue",
        "sender",
        "sender_id",
        "session",
        "stopped",
        "submitted_n",
    )

    def __init__(self, queue: SessionQueue, sender: str, outbox_id: str, sender_id: str, first_n: int = 1) -> None:
        self.queue = queue
        self.session = session = queue.session
        self.sender = sender
        self.outbox_id = outbox_id
        self.sender_id = sender_id
        self.first_n = first_n
        self.last_n = first_n - 1
        self.submitted_n = first_n - 1  # The highest number that a SessionActor may have seen.
        self.stopped: TrilogueError | None = None  # If set, the system can store no further message of this numbering.
        # What a run takes in a submission beyond its messages. The next run may repeat the sender id, as its predecessor.
        self.overhead_bytes = RUN_OVERHEAD_BYTES + len(session.encode()) + 2 * len(sender_id.encode())


class _NoItems(dict[Any, Any]):
    """An empty dict that cannot grow. Most queues never need their own, which would be a third of their objects."""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise TypeError("this dict is shared")

    __setitem__ = __ior__ = setdefault = update = _refuse


_NO_ITEMS: Final = _NoItems()


class SessionQueue:
    """The pending messages of one session."""

    __slots__ = (
        "attachments",
        "back_to",
        "batches",
        "conflicted",
        "dirty",
        "early",
        "fields",
        "flow",
        "flushes",
        "held",
        "hurried",
        "is_careful",
        "queued",
        "refusals",
        "retried",
        "saved",
        "sent",
        "session",
        "submitted",
        "tried_at",
        "tries",
        "urgent",
        "watched",
    )

    def __init__(self, session: str, flow: QueueFlow | None = None) -> None:
        self.session = session
        self.flow = flow  # The flow of the session's partition, once the partition is known.
        self.fields: Fields = []
        self.saved = self.sent = 0
        # These are tickets.
        self.submitted = 0  # The last message that a SessionActor may have seen.
        self.retried = 0  # Messages up to this one may have been submitted more than once.
        self.urgent = 0  # The last urgent message (``submit_pacing``).
        self.back_to = 0  # The message from which resending last restarted.
        # These flags say which lists of pending work contain this queue.
        self.dirty = False  # In `Outbox.dirty`: has messages to save.
        self.queued = False  # In `PartitionFlow.waiting`: has messages to submit.
        self.hurried = False  # In `PartitionFlow._urgent`: one of those is urgent.
        self.watched = False  # In `PartitionFlow._watched`: has messages in flight or awaiting a retry.
        # Retry and error state.
        self.held = False  # True after a transient refusal, until the next retry.
        self.is_careful = False  # True while only one sender's messages may be in flight.
        self.tried_at = 0.0
        self.tries = 0
        self.conflicted: tuple[Numbering, ...] = ()  # The numberings that must restart under a new outbox id.
        self.refusals: dict[int, TrilogueError] = _NO_ITEMS  # The errors for the waiters of given-up messages, by ticket.
        self.early: dict[tuple[Numbering, int], SubmitOutcome] = _NO_ITEMS  # Outcomes that wait for earlier ones, by number.
        self.attachments: dict[int, Attachment] | None = None  # By ticket, in ascending order.
        self.flushes: list[tuple[int, Flush]] | None = None  # Pending flushes, each with the ticket of its last message.
        self.batches: deque[tuple[int, Any]] | None = None  # Batches in the file, each with this queue's last ticket in it.

    @property
    def messages(self) -> int:
        """The number of pending messages."""
        return len(self.fields) // WIDTH

    @property
    def first_ticket(self) -> float:
        """The ticket of the first pending message. It is infinite if there is none."""
        return self.fields[TICKET] if self.fields else inf

    @property
    def last_ticket(self) -> int:
        """The ticket of the newest message, which must exist."""
        return self.fields[TICKET - WIDTH]  # type: ignore[no-any-return]

    def column(self, field: int, start: int, end: int) -> list[Any]:
        """Return one field of each message from index `start` to `end`."""
        return self.fields[start * WIDTH + field : end * WIDTH : WIDTH]

    def count_upto(self, ticket: int) -> int:
        """Return how many pending messages have this ticket or a lower one."""
        return bisect_right(range(TICKET, len(self.fields), WIDTH), ticket, key=self.fields.__getitem__)

    def find(self, ticket: int) -> PendingMessage | None:
        """Return the message with this ticket, or None if it has left the queue."""
        at = self.count_upto(ticket) - 1
        return message_in(self.fields, at) if at >= 0 and self.fields[at * WIDTH + TICKET] == ticket else None

    def tickets_of(self, numbering: Numbering, numbers: range) -> list[int]:
        """Return the tickets of the submitted messages that have these numbers."""
        fields = self.fields
        tickets: list[int] = []
        for at in range(0, self.count_upto(self.submitted) * WIDTH, WIDTH):
            if fields[at + NUMBERING] is numbering and (n := fields[at + N]) >= numbers.start:
                if n >= numbers.stop:
                    break
                tickets.append(fields[at + TICKET])
        return tickets

    def is_one_run(self, start: int, end: int) -> bool:
        """Return whether the messages from index `start` to `end` have the same sender."""
        fields = self.fields
        first, last = start * WIDTH, (end - 1) * WIDTH
        return fields[first + NUMBERING] is fields[last + NUMBERING] and fields[last + N] - fields[first + N] == end - 1 - start

    def has_mixed_run(self, at: int, messages: int, sender_ids: Sequence[str], numbers: Sequence[int]) -> bool:
        """Return whether the messages from index `at` on are still those of a mixed run with this first and last message."""
        ends = at * WIDTH, (at + messages - 1) * WIDTH
        return ends[0] <= ends[1] < len(self.fields) and all(
            (self.fields[end + NUMBERING].sender_id, self.fields[end + N]) == (sender_id, n)
            for end, sender_id, n in zip(ends, sender_ids, numbers, strict=True)
        )

    def refuse(self, ticket: int, error: TrilogueError) -> None:
        """Give up a message, and keep the error for its waiter."""
        self.refusals = self.refusals or {}
        self.refusals[ticket] = error

    def buffer(self, numbering: Numbering, n: int, outcome: SubmitOutcome) -> None:
        """Keep a number's first outcome until the messages before it are settled."""
        self.early = self.early or {}
        self.early.setdefault((numbering, n), outcome)

    def mark_urgent(self) -> None:
        """Mark the newest message as urgent. The pacer learns of it once the queue is scheduled."""
        self.urgent = self.fields[TICKET - WIDTH]

    def renumber(self, numberings: Iterable[Numbering]) -> None:
        """Restart these numberings from 1. The system must not have stored any of their pending messages."""
        shifts = {numbering: numbering.first_n - 1 for numbering in numberings}
        for numbering, shift in shifts.items():
            numbering.first_n = 1
            numbering.last_n -= shift
            numbering.submitted_n = 0
        for at in range(0, len(self.fields), WIDTH):
            self.fields[at + N] -= shifts.get(self.fields[at + NUMBERING], 0)

    def remove(self, is_removed: Callable[[PendingMessage], bool]) -> list[PendingMessage]:
        """Remove and return some messages, none of which is in flight. The caller must call `tidy` after it has failed them."""
        removed: list[PendingMessage] = []
        kept: Fields = []
        saved = self.saved
        for at, message in enumerate(messages_in(self.fields)):
            if is_removed(message):
                removed.append(message)
                self.saved -= at < saved
                self.early.pop((message.numbering, message.n), None)
                if self.attachments:
                    self.attachments = {ticket: one for ticket, one in self.attachments.items() if ticket != message.ticket}
            else:
                kept += self.fields[at * WIDTH : (at + 1) * WIDTH]
        self.fields = kept
        return removed

    def fail_flushes(self, ticket: int, error: TrilogueError) -> None:
        """Give a message's error to the flushes that wait for it."""
        for last, flush in self.flushes or ():
            if last >= ticket:
                flush.error = flush.error or error

    def tidy(self) -> None:
        """Drop the attachments of the messages that have left the queue, and notify the flushes that have waited for them."""
        first = self.first_ticket
        if self.attachments:
            self.attachments = {ticket: one for ticket, one in self.attachments.items() if ticket >= first}
        while self.flushes and self.flushes[0][0] < first:
            _, flush = self.flushes.pop(0)
            flush.passed()
