"""The pending messages of one sender in one session. Pure.

Each message has a `Waiter`, usually a future, for its outcome. Only this package modifies a `SenderQueue`. A queue's messages
are numbered 1, 2, 3, … (n), and pass through these stages:

    enqueued              saved                    in flight             settled: stored, skipped or refused
    bodies[saved:]  ──▶   bodies[sent:saved]  ──▶  bodies[:sent]   ──▶   removed from the front
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from trilogue.actors.protocol.errors import GivenUp, TrilogueError
from trilogue.actors.protocol.format.headers import Content, joined, run_columns
from trilogue.actors.protocol.ids import sender_id_of
from trilogue.client.outbox.submit_pacing import Pacer

MESSAGE_OVERHEAD_BYTES = 16
RUN_OVERHEAD_BYTES = 48

GIVEN_UP_BEFORE = GivenUp("this message was given up, and that was already reported", False)
"""The entry in `refusals` for a number whose failure this or a previous process has reported."""


class Waiter(Protocol):
    """Receives the outcome of a message. It is an asyncio future or a `concurrent.futures.Future`."""

    def done(self) -> bool:
        """Return whether the future has an outcome or was cancelled."""

    def set_result(self, result: Any, /) -> None:
        """Resolve the future with the `Ack`."""

    def set_exception(self, exception: Any, /) -> None:
        """Fail the future with the error."""


class SubmitOutcome(NamedTuple):
    """The outcome of `messages` consecutive messages: stored from seq `first_seq` (0 if skipped), or refused with `error`."""

    messages: int
    first_seq: int
    duplicate: int  # Nonzero if the ack reports that the messages were already stored.
    copies: int
    epoch: int
    error: TrilogueError | None
    machines: int = 1


class Attachment:
    """A large value that must be in the system before its message is submitted. The workers of `group` will read it."""

    __slots__ = ("group", "is_being_written", "parts", "written_us")

    def __init__(self, group: str, parts: Sequence[bytes]) -> None:
        self.group = group
        self.parts = parts
        self.is_being_written = False
        self.written_us = 0


class SavedBatch(Protocol):
    """Messages that were committed to the file together. `unsettled` counts the queues with a pending message in it."""

    unsettled: int


class QueueFlow(Protocol):
    """The part of `PartitionFlow` that is used through a queue. Importing that class would be circular."""

    pacer: Pacer
    waiting: deque[SenderQueue]
    submit_now: Callable[[SenderQueue], bool]

    def add(self, queue: SenderQueue) -> None: ...

    def remove(self, queue: SenderQueue) -> None: ...

    def ready(self, queue: SenderQueue) -> None: ...

    def give_up(self, queue: SenderQueue, numbers: Sequence[int], error: TrilogueError) -> None: ...


class Flush:
    """A `flush` call, which waits until all earlier messages are settled, and fails if one of them fails meanwhile."""

    def __init__(self, waiter: Waiter) -> None:
        self.error: TrilogueError | None = None
        self.queues_left = 0
        self._waiter = waiter

    def passed(self) -> None:
        """Record that one more sender queue has settled all messages that this flush waits for."""
        self.queues_left -= 1
        if self.queues_left <= 0 and not self._waiter.done():
            if self.error is None:
                self._waiter.set_result(None)
            else:
                self._waiter.set_exception(self.error)


class SenderQueue:
    """The sender queue: the pending messages of one sender in one session, and the next message number.

    `bodies`, `times` and `futures` are parallel lists, because an object per message would be too slow. Renumbering changes a
    message's n, but not `n + shift`, which is called its `place`.
    """

    __slots__ = (
        "attachments",
        "back_to",
        "batches",
        "bodies",
        "conflicted",
        "dirty",
        "early",
        "first_n",
        "flow",
        "flushes",
        "futures",
        "has_headers",
        "held",
        "keys",
        "outbox_id",
        "overhead_bytes",
        "queued",
        "refusals",
        "retried_n",
        "saved",
        "saved_bytes",
        "sender",
        "sender_id",
        "sent",
        "sent_bytes",
        "session",
        "shift",
        "size_bytes",
        "stopped",
        "submitted_n",
        "times",
        "tried_at",
        "tries",
        "urgent_n",
        "watched",
    )

    def __init__(self, session: str, sender: str, outbox_id: str, first_n: int = 1) -> None:
        self.session = session
        self.sender = sender
        self.flow: QueueFlow | None = None  # The flow of the session's partition, once the partition is known.
        self.rename(outbox_id)
        self.overhead_bytes = RUN_OVERHEAD_BYTES + len(session.encode()) + len(self.sender_id.encode())
        self.first_n = first_n  # The lowest unsettled number. It belongs to bodies[0].
        self.shift = 0
        self.submitted_n = first_n - 1
        self.urgent_n = 0  # The last urgent message (rule 10 of ``submit_pacing``).
        self.retried_n = 0  # Messages up to this number may have been submitted more than once.
        self.bodies: list[Content] = []
        self.has_headers = False  # True once a message of this queue has had headers.
        self.times: list[int] = []
        self.futures: list[Waiter | None] = []
        self.keys: dict[int, str] = {}  # Idempotency keys by `n + shift`; most messages have none.
        self.attachments: dict[int, Attachment] | None = None  # By `n + shift`, in ascending order.
        self.size_bytes = 0
        self.saved_bytes = 0
        self.sent_bytes = 0
        self.saved = self.sent = 0
        # These flags say which lists of pending work contain this queue.
        self.dirty = False  # In `Outbox.dirty`: has messages to save.
        self.queued = False  # In `PartitionFlow.waiting`: has messages to submit.
        self.watched = False  # In `PartitionFlow._watched`: has messages in flight or awaiting a retry.
        # Retry and error state.
        self.held = False  # True after a transient refusal, until the next retry.
        self.back_to = 0  # The message number that resending last restarted from, or 0 after progress.
        self.tried_at = 0.0
        self.tries = 0
        self.conflicted = False
        self.stopped: TrilogueError | None = None
        self.refusals: dict[int, TrilogueError] = {}  # Given-up numbers, with the errors for their waiters.
        self.early: dict[int, SubmitOutcome] = {}  # Out-of-order outcomes, by their first n.
        self.flushes: list[tuple[int, Flush]] | None = None  # Pending flushes, each with its last message's `n + shift`.
        self.batches: deque[tuple[int, SavedBatch]] | None = None  # Batches in the file, each with this queue's last n in it.

    def rename(self, outbox_id: str) -> None:
        """Use this outbox id for all further submissions."""
        self.outbox_id = outbox_id
        self.sender_id = sender_id_of(self.sender, outbox_id)

    def renumber(self) -> None:
        """Renumber the queued messages from 1. None of them may have been submitted."""
        before = self.first_n - 1
        self.shift += before
        self.refusals = {n - before: error for n, error in self.refusals.items()}
        self.first_n = 1
        self.submitted_n = 0
        self.urgent_n -= before
        self.retried_n = 0

    @property
    def next_n(self) -> int:
        """The number that the next enqueued message gets."""
        return self.first_n + len(self.bodies)

    def mark_urgent(self) -> None:
        """Mark the newest message as urgent. The pacer learns of it once the queue is scheduled."""
        self.urgent_n = self.first_n + len(self.bodies) - 1

    def submittable_upto(self) -> int:
        """Return the index below which messages may be submitted now. A run ends before a given-up number."""
        if self.stopped is not None or self.held:
            return 0
        upto = self.saved
        if self.conflicted:
            upto = min(upto, self.submitted_n - self.first_n + 1)
        n = self.first_n + self.sent
        if n in self.refusals:
            return upto
        refused = min((number for number in self.refusals if number > n), default=self.next_n)
        return min(upto, refused - self.first_n)

    def fit(self, at: int, upto: int, messages_max: int, bytes_max: int) -> tuple[int, int]:
        """Return (count, bytes) of the messages from index `at` that fit the limits. The last one may overrun `bytes_max`."""
        messages = size = 0
        for body in self.bodies[at : min(upto, at + messages_max)]:
            messages += 1
            size += len(body) + MESSAGE_OVERHEAD_BYTES
            if size >= bytes_max:
                break
        return messages, size

    def bytes_of(self, messages: int) -> int:
        """Return the size in bytes of the first `messages` messages."""
        if messages == len(self.bodies):
            return self.size_bytes
        return sum(map(len, self.bodies[:messages])) + MESSAGE_OVERHEAD_BYTES * messages

    def keys_of(self, start: int, end: int) -> list[str | None]:
        """Return the keys of the messages from index `start` to `end`, or [] if none of them has a key."""
        if not self.keys:
            return []
        place = self.first_n + self.shift
        keys = [self.keys.get(place + k) for k in range(start, end)]
        return keys if any(key is not None for key in keys) else []

    def attachments_of(self, start: int, end: int) -> dict[int, Attachment]:
        """Return the attachments of the messages from index `start` to `end`, by their places."""
        first = self.first_n + self.shift
        return {place: one for place, one in (self.attachments or {}).items() if start <= place - first < end}

    def columns(self, start: int, end: int) -> list[list[Any]]:
        """Return a run's per-message columns (times, bodies, any keys and headers) for the messages from `start` to `end`."""
        return [self.times[start:end], *run_columns(self.bodies[start:end], self.keys_of(start, end))]

    @property
    def key_bytes(self) -> int:
        """The total size of the queue's keys, which `size_bytes` does not include."""
        return sum(len(key.encode()) for key in self.keys.values())

    def restore(
        self, times: Sequence[int], bodies: list[bytes], keys: Sequence[str | None] = (), headers: Sequence[bytes] = ()
    ) -> int:
        """Append messages that a previous process left in the file, and return their size without keys."""
        for place, key in enumerate(keys, self.next_n + self.shift):
            if key is not None:
                self.keys[place] = key
        bodies = joined(bodies, headers)
        self.has_headers |= bool(headers)
        self.bodies += bodies
        self.times += times
        self.futures += [None] * len(bodies)
        size = sum(map(len, bodies)) + MESSAGE_OVERHEAD_BYTES * len(bodies)
        self.size_bytes += size
        return size

    def recall(self, messages: int) -> tuple[int, int]:
        """Mark the in-flight messages after the first `messages` as unsent. Return their count and their size in bytes."""
        if messages >= self.sent:
            return 0, 0
        self.retried_n = self.submitted_n
        kept_bytes = self.bytes_of(messages) if messages else 0
        recalled = self.sent - messages, self.sent_bytes - kept_bytes
        self.sent = messages
        self.sent_bytes = kept_bytes
        return recalled

    def pop(self, messages: int) -> tuple[list[Waiter | None], int]:
        """Remove the first `messages` messages, and return their waiters and their size including keys."""
        futures = self.futures
        key_bytes = self._pop_keys(0, messages) if self.keys else 0
        if messages == len(futures):
            size = self.size_bytes
            self.futures = []
            self.bodies.clear()
            self.times.clear()
            self.size_bytes = 0
            self.saved_bytes = 0
            self.sent_bytes = 0
            self.saved = 0
            self.sent = 0
        else:
            size = sum(map(len, self.bodies[:messages])) + MESSAGE_OVERHEAD_BYTES * messages
            futures = futures[:messages]
            del self.bodies[:messages], self.times[:messages], self.futures[:messages]
            self.size_bytes -= size
            if messages >= self.saved:
                self.saved = self.saved_bytes = 0
            else:
                self.saved -= messages
                self.saved_bytes -= size
            if messages >= self.sent:
                self.sent = self.sent_bytes = 0
            else:
                self.sent -= messages
                self.sent_bytes -= size
        self.first_n += messages
        if self.attachments:
            self.attachments = self.attachments_of(0, len(self.bodies))
        if self.flushes:
            self._notify_flushes()
        return futures, size + key_bytes

    def drop_unsaved(self, error: TrilogueError) -> tuple[list[Waiter | None], int]:
        """Remove the unsaved messages, and return their waiters and their size including keys."""
        saved = self.saved
        futures = self.futures[self.saved :]
        size = self.size_bytes - self.saved_bytes + (self._pop_keys(saved, len(self.bodies)) if self.keys else 0)
        del self.bodies[saved:], self.times[saved:], self.futures[saved:]
        self.refusals = {n: error for n, error in self.refusals.items() if n < self.next_n}
        self.size_bytes = self.saved_bytes
        self.attachments = self.attachments_of(0, saved)
        if self.flushes:
            self.fail_flushes(self.next_n, error)
            last = self.next_n - 1 + self.shift
            self.flushes = [(min(place, last), flush) for place, flush in self.flushes]
            self._notify_flushes()
        return futures, size

    def fail_flushes(self, n: int, error: TrilogueError) -> None:
        """Give the error of message number `n` to the flushes that wait for it."""
        for place, flush in self.flushes or ():
            if place >= n + self.shift:
                flush.error = flush.error or error

    def _pop_keys(self, start: int, end: int) -> int:
        place = self.first_n + self.shift
        keys = [self.keys.pop(place + k, "") for k in range(start, end)]
        return sum(len(key.encode()) for key in keys)

    def _notify_flushes(self) -> None:
        assert self.flushes is not None
        first = self.first_n + self.shift
        while self.flushes:
            place, flush = self.flushes[0]
            if place >= first:
                break
            del self.flushes[0]
            flush.passed()
