"""The outbox: tracks pending messages, decides which to submit next, and interprets the responses.

Pure: events are method calls that receive `now`, and `PartitionFlow.take` returns what to submit. Each message has a `Waiter`,
usually a future, for its outcome. A `SenderQueue` is the queue of one sender in one session; only this package modifies it. A
queue's messages are numbered 1, 2, 3, … (n), and pass through these stages:

    enqueued              saved                    in flight             settled: stored, skipped or refused
    bodies[saved:]  ──▶   bodies[sent:saved]  ──▶  bodies[:sent]   ──▶   removed from the front

An `Outbox` has all queues of a client, and a `PartitionFlow` has the queues of one partition. ``durable`` adds a file, and
``deadlines`` gives up messages that take too long. Rules:

*Numbers*
1. No number is used for two bodies. `submitted_n` is the highest number that a SessionActor may have seen. After a conflict
   (`ConflictingRetry`), the queue waits until all messages up to `submitted_n` are settled. Its remaining messages are then
   renumbered under a new *outbox id*. That is a random id which is sent with the sender name, and has its own sequence of
   numbers.
2. Idle queues are evicted when there are too many. Their numbering is never continued: new queues get a new outbox id.

*Submissions*
3. A message is submitted only after it is saved. An in-memory outbox counts it as saved immediately. With an outbox file, it is
   saved once its commit returns.
4. A *submission* is one request that carries messages to a SessionActor. Nothing is submitted before the SessionActor sends
   OPEN, or if the SessionActor's epoch is below the highest epoch seen. After each OPEN, a queue restarts from its lowest
   unsettled number.
5. An unacked queue is resubmitted after 1, 3, 5, 5 … seconds, and any outcome resets this backoff. The delay restarts with each
   ack of a submission that was sent before the queue's own. Acks of later submissions do not restart it. Such acks can arrive
   first, because the SessionActor handles cached sessions ahead of sessions that it must look up.
6. A submission has at most one run per queue, and queues are served round-robin, so each queue is submitted in order. A flow
   with a `Pacer` lets new messages accumulate while its last submission has no response (``submit_pacing``).

*Responses*
7. Each number has one outcome (G5). Outcomes are reported in the order of n, so an outcome that arrives out of order is
   buffered. Responses from an older epoch are ignored, and outcomes buffered in that epoch are dropped.
8. After a transient refusal, the queue waits for its next retry. A permanently refused message is *given up*: the client asks
   the SessionActor to skip the message's number, so that later messages can follow. If the message turns out to be stored, it
   is acked instead. A message with headers is also given up if the SessionActor is too old to support headers. If the session
   name or the sender name is refused, the queue stops.
9. If a SessionActor expects a number that is already settled, the system has lost messages, and the queue stops.
"""

from __future__ import annotations

import copy
import logging
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import repeat
from math import inf
from typing import Any, NamedTuple, Protocol

from trilogue.actors.protocol.errors import (
    ConflictingKey,
    ConflictingRetry,
    Forbidden,
    GivenUp,
    MessageTooLarge,
    Overloaded,
    ProofOfLoss,
    ProtocolError,
    TrilogueError,
    Unsent,
    UsageError,
    VersionMismatch,
)
from trilogue.actors.protocol.format.headers import (
    HEADERS_NEED_UPGRADE,
    Content,
    HeadedBody,
    Headers,
    content_of,
    joined,
    pack_headers,
    run_columns,
)
from trilogue.actors.protocol.format.wire_messages import REPEATED_KEY, Code, error_of, has_moved, is_final
from trilogue.actors.protocol.ids import KEY_BYTES_MAX, check_sender, check_session, check_writable, partition_of, sender_id_of
from trilogue.actors.protocol.limits import ANSWERS_KEPT_MAX, CONFLICTS_KEPT_MAX, HEADS_KEPT_MAX, Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.rights import Rights
from trilogue.actors.protocol.timing.backoff import retry_after_s
from trilogue.client.outbox.submit_pacing import Pacer

logger = logging.getLogger(__name__)

MESSAGE_OVERHEAD_BYTES = 16
RUN_OVERHEAD_BYTES = 48

GIVEN_UP_BEFORE = GivenUp("a previous process gave up this message and already reported it", False)
"""The entry in `refusals` for a number that the outbox file records as given up."""

OnDurable = Callable[[TrilogueError | None], None]
"""A callback that receives None once a change is durable, or the error that prevents this."""

_new = tuple.__new__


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


class Batch(Protocol):
    """Messages that were committed to the file together. `unsettled` counts the queues with a pending message in it."""

    unsettled: int


class Flush:
    """A `flush` call, which waits until all earlier messages are settled, and fails if any of them was refused."""

    def __init__(self, waiter: Waiter) -> None:
        self.error: TrilogueError | None = None
        self.queues_left = 0
        self._waiter = waiter

    def passed(self) -> None:
        """Record that one more sender queue has settled all messages that this flush waits for."""
        self.queues_left -= 1
        if self.queues_left <= 0 and not self._waiter.done():
            self._waiter.set_result(None) if self.error is None else self._waiter.set_exception(self.error)


class SenderQueue:
    """The sender queue: the pending messages of one sender in one session, and the next message number.

    `bodies`, `times` and `futures` are parallel lists, because an object per message would be too slow. Renumbering changes a
    message's n, but not `n + shift`, which is called its `place`.
    """

    __slots__ = (
        "back_to", "batches", "bodies", "conflicted", "dirty", "early", "first_n", "flow", "flushes", "futures", "has_headers",
        "held", "keys", "outbox_id", "overhead_bytes", "queued", "refusals", "retried_n", "saved", "saved_bytes", "sender",
        "sender_id", "sent", "sent_bytes", "session", "shift", "size_bytes", "stopped", "submitted_n", "times", "tried_at",
        "tries", "watched",
    )  # fmt: skip

    def __init__(self, session: str, sender: str, outbox_id: str, first_n: int = 1) -> None:
        self.session = session
        self.sender = sender
        self.flow: PartitionFlow | None = None  # The flow of the session's partition, once the partition is known.
        self.rename(outbox_id)
        self.overhead_bytes = RUN_OVERHEAD_BYTES + len(session.encode()) + len(self.sender_id.encode())
        self.first_n = first_n  # The lowest unsettled number. It belongs to bodies[0].
        self.shift = 0
        self.submitted_n = first_n - 1
        self.retried_n = 0  # Messages up to this number may have been submitted more than once.
        self.bodies: list[Content] = []
        self.has_headers = False  # True once a message of this queue has had headers.
        self.times: list[int] = []
        self.futures: list[Waiter | None] = []
        self.keys: dict[int, str] = {}  # Idempotency keys by `n + shift`; most messages have none.
        self.size_bytes = self.saved_bytes = self.sent_bytes = 0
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
        self.batches: deque[tuple[int, Batch]] | None = None  # Batches in the file, each with this queue's last n in it.

    def rename(self, outbox_id: str) -> None:
        """Use this outbox id for all further submissions."""
        self.outbox_id = outbox_id
        self.sender_id = sender_id_of(self.sender, outbox_id)

    def renumber(self) -> None:
        """Renumber the queued messages from 1. None of them may have been submitted."""
        before = self.first_n - 1
        self.shift += before
        self.refusals = {n - before: error for n, error in self.refusals.items()}
        self.first_n, self.submitted_n, self.retried_n = 1, 0, 0

    @property
    def next_n(self) -> int:
        """The number that the next enqueued message gets."""
        return self.first_n + len(self.bodies)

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
        self.sent, self.sent_bytes = messages, kept_bytes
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
            self.size_bytes = self.saved_bytes = self.sent_bytes = self.saved = self.sent = 0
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
        if self.flushes:
            self._notify_flushes()
        return futures, size + key_bytes

    def drop_unsaved(self, error: TrilogueError) -> tuple[list[Waiter | None], int]:
        """Remove the unsaved messages, and return their waiters and their size including keys."""
        saved, futures = self.saved, self.futures[self.saved :]
        size = self.size_bytes - self.saved_bytes + (self._pop_keys(saved, len(self.bodies)) if self.keys else 0)
        del self.bodies[saved:], self.times[saved:], self.futures[saved:]
        self.refusals = {n: error for n, error in self.refusals.items() if n < self.next_n}
        self.size_bytes = self.saved_bytes
        if self.flushes:
            last = self.next_n - 1 + self.shift
            for place, flush in self.flushes:
                flush.error = flush.error or (error if place > last else None)
            self.flushes = [(min(place, last), flush) for place, flush in self.flushes]
            self._notify_flushes()
        return futures, size

    def _pop_keys(self, start: int, end: int) -> int:
        place = self.first_n + self.shift
        keys = [self.keys.pop(place + k, "") for k in range(start, end)]
        return sum(len(key.encode()) for key in keys)

    def _notify_flushes(self) -> None:
        assert self.flushes is not None
        first = self.first_n + self.shift
        while self.flushes and self.flushes[0][0] < first:
            self.flushes.pop(0)[1].passed()


class Heads:
    """A cache of the highest seq that this client has seen in each session, used to reject stale responses.

    The cache has two generations, which together hold at least the `sessions_max / 2` latest sessions. Hot paths write to
    `recent` directly, and then call `bound`.
    """

    __slots__ = ("_older", "half", "recent")

    def __init__(self, sessions_max: int = HEADS_KEPT_MAX) -> None:
        self.recent: dict[str, int] = {}
        self._older: dict[str, int] = {}
        self.half = max(sessions_max // 2, 1)

    def of(self, session: str) -> int:
        """Return the highest seq seen in the session, or 0 if it is not cached."""
        return max(self.recent.get(session, 0), self._older.get(session, 0))

    def of_all(self, sessions: list[str]) -> list[int]:
        """Return the highest seq seen in each session."""
        recent = map(self.recent.get, sessions, repeat(0))
        return [*map(max, recent, map(self._older.get, sessions, repeat(0)))] if self._older else [*recent]

    def note(self, session: str, seq: int) -> None:
        """Remember that `seq` exists in `session`."""
        if seq > self.recent.get(session, 0):
            self.recent[session] = seq
            self.bound()

    def bound(self) -> None:
        """Drop the older cache generation when `recent` is full."""
        if len(self.recent) > self.half:
            self._older = self.recent
            self.recent = {}


class Outbox:
    """The in-memory outbox, with all sender queues of a client. `sender` is the default sender name.

    It calls `wake` once when there are messages to save, and the owner must then call `save` soon.
    """

    durable = False

    def __init__(
        self, limits: Limits, fresh_id: Callable[[], str], wake: Callable[[], object], sender: str | None = None
    ) -> None:
        self.limits = limits
        self.outbox_id = fresh_id()
        self.queues: dict[tuple[str, str], SenderQueue] = {}
        self.flows: dict[int, PartitionFlow] = {}  # By partition.
        self.partitions: int | None = None  # Known once the system has been reached.
        self.heads = Heads()
        self.dirty: list[SenderQueue] = []
        self.messages = 0
        self.bytes = 0
        self.refusal: TrilogueError | None = None  # If set, new messages are refused with this error.
        self.trouble = ""  # The reason why saving currently fails, or "".
        self.rights: Callable[[], Rights | None] = lambda: None  # Returns the rights of the client's token.
        self.on_trouble: Callable[[], object] = lambda: None  # Called when `trouble` changes.
        self.new_pacer: Callable[[], Pacer] = Pacer  # Creates each partition's `Pacer`; the default never delays.
        self.conflicts: deque[str] = deque(maxlen=CONFLICTS_KEPT_MAX)
        self.drainers: list[Waiter] = []  # `drain` calls that wait until the outbox is half empty.
        self._named: dict[tuple[str, str | None], SenderQueue] = {}  # Queues by a call's (session, sender) arguments.
        self._sender = sender
        self._fresh_id, self._wake = fresh_id, wake
        self._is_woken = False
        self._size_bytes_max = limits.body_bytes_max + MESSAGE_OVERHEAD_BYTES
        self._messages_max, self._bytes_max = limits.outbox_messages_max, limits.outbox_bytes_max

    # ------------------------------------------------------------------ enqueueing

    def enqueue(
        self,
        session: str,
        body: Content,
        sender: str | None,
        waiter: Waiter,
        now_us: int,
        key: str | None = None,
        awaited: bool = False,
    ) -> SenderQueue:
        """Enqueue a message and return its sender queue. This is the hot path of `post`.

        `awaited` means that the caller waits for the outcome before its next message. `key` must already be validated. Raises
        the same errors as `Client.post`, without enqueueing anything.
        """
        try:
            queue = self._named.get((session, sender))
        except TypeError:  # An unhashable session name; `_queue_named` reports it.
            queue = None
        if queue is None:
            queue = self._queue_named(session, sender)
        if type(body) is not bytes:
            if type(body) is HeadedBody:
                queue.has_headers = True
            else:
                body = as_bytes(body)
        size = len(body) + MESSAGE_OVERHEAD_BYTES
        taken = size if key is None else size + len(key.encode())
        if size > self._size_bytes_max or self.messages >= self._messages_max or self.bytes + taken > self._bytes_max:
            self.check_room(0, 0, len(body), taken - size)
        self.messages += 1
        self.bytes += taken
        queue.bodies.append(body)
        queue.times.append(now_us)
        queue.futures.append(waiter)
        queue.size_bytes += size
        if key is not None:
            queue.keys[queue.next_n - 1 + queue.shift] = key
        # Submit the outbox's only message directly. Skipping `save`, `take` and a loop iteration cuts 5.5 µs to 3.2 µs.
        if awaited and (flow := queue.flow) is not None:
            if self.messages == 1 and not self.durable and flow.submit_now(queue):
                return queue
            flow.pacer.is_awaited = True
        if not queue.dirty:
            queue.dirty = True
            self.dirty.append(queue)
            if not self._is_woken:
                self._is_woken = True
                self._wake()
        return queue

    def check(self, session: str, body: bytes, sender: str | None) -> bytes:
        """Validate the names and the body's type, and return the body as bytes. Thread-safe."""
        try:
            known = (session, sender) in self._named
        except TypeError:
            known = False
        if not known:
            self.writer(session, sender)
        return body if type(body) is bytes else as_bytes(body)

    def check_room(self, more_messages: int, more_bytes: int, body_bytes: int, key_bytes: int) -> None:
        """Raise `MessageTooLarge` or `Overloaded` if the message does not fit.

        `more_messages` and `more_bytes` count the posts that are not enqueued yet.
        """
        check_size(body_bytes, self.limits)
        messages = self.messages + more_messages
        size = self.bytes + more_bytes + more_messages * MESSAGE_OVERHEAD_BYTES
        if messages >= self._messages_max or size + body_bytes + key_bytes + MESSAGE_OVERHEAD_BYTES > self._bytes_max:
            text = f"the outbox is full: {messages} messages, {size} bytes"
            raise Overloaded(f"{text}; await client.drain(), then send the message again")

    def queue(self, session: str, sender: str) -> SenderQueue:
        """Return the queue of this sender in this session, creating it if needed. Raises for invalid names."""
        queue = self.queues.get((session, sender))
        if queue is None:
            check_session(session)
            check_sender(sender)
            if len(self.queues) >= self.limits.lanes_max:
                self.forget_idle()
            queue = self.queues[(session, sender)] = SenderQueue(session, sender, self.outbox_id)
            if self.partitions is not None:
                self.flow(partition_of(session, self.partitions)).add(queue)
        return queue

    def _queue_named(self, session: str, sender: str | None) -> SenderQueue:
        """Validate the names on their first use, and cache their queue in `_named`."""
        if self.refusal is not None:
            raise type(self.refusal)(*self.refusal.args)
        queue = self.queue(session, self.writer(session, sender))
        if queue.stopped is not None:
            raise type(queue.stopped)(*queue.stopped.args)
        self._named[(session, sender)] = queue
        return queue

    def writer(self, session: str, sender: str | None) -> str:
        """Return the sender name if it may write to the session. This rejects a forbidden message before it is enqueued."""
        session, name, rights = check_writable(session), self.name(sender), self.rights()
        if rights is not None and (refusal := rights.write_refusal(session, name)):
            raise Forbidden(refusal)
        return name

    def name(self, sender: str | None) -> str:
        """Return the validated sender name, or the default for None. Raises `InvalidSender` or `UsageError`."""
        if sender is not None:
            return check_sender(sender)
        if self._sender is None:
            raise UsageError("the message has no sender: use Client(sender=NAME), or sender=NAME in the call")
        return self._sender

    # ------------------------------------------------------------------ saving and routing

    def save(self) -> None:
        """Mark all messages as saved, so that they can be submitted. `FileOutbox` commits them first."""
        self._is_woken = False
        dirty, self.dirty = self.dirty, []
        for queue in dirty:
            queue.dirty = False
            queue.saved = len(queue.bodies)
            queue.saved_bytes = queue.size_bytes
            if (flow := queue.flow) is not None:
                flow.pacer.has_grown = True
                if not queue.queued and queue.saved > queue.sent:
                    queue.queued = True
                    flow.waiting.append(queue)

    def saved(self, queue: SenderQueue, messages: int, size_bytes: int) -> None:
        """Mark the next `messages` messages of the queue as saved, so that they can be submitted."""
        queue.saved += messages
        queue.saved_bytes += size_bytes
        if queue.flow is not None:
            queue.flow.ready(queue)

    def wake(self) -> None:
        """Request a call of `save`, because there are messages to save or submit."""
        if not self._is_woken:
            self._is_woken = True
            self._wake()

    def mark(self, queue: SenderQueue) -> None:
        """Record that the sender queue has unsaved messages."""
        if not queue.dirty:
            queue.dirty = True
            self.dirty.append(queue)
            self.wake()

    def route(self, partitions: int) -> None:
        """Assign each sender queue to its `PartitionFlow`, once the number of partitions is known."""
        if self.partitions is None:
            self.partitions = partitions
            for queue in self.queues.values():
                self.flow(partition_of(queue.session, partitions)).add(queue)

    def flow(self, partition: int) -> PartitionFlow:
        """Return the partition's `PartitionFlow`, creating it on first use."""
        flow = self.flows.get(partition)
        if flow is None:
            flow = self.flows[partition] = PartitionFlow(partition, self)
        return flow

    # ------------------------------------------------------------------ message numbering

    def forget_idle(self) -> None:
        """Evict the empty sender queues, and use a new outbox id for new queues."""
        self.outbox_id = self._fresh_id()
        idle = [queue for queue in self.queues.values() if not queue.bodies and queue.stopped is None]
        for queue in idle:
            del self.queues[(queue.session, queue.sender)]
            self.retire(queue)
            if queue.flow is not None:
                queue.flow.remove(queue)
        self._named.clear()

    def rename(self, queue: SenderQueue) -> None:
        """Renumber the queue's messages under a new outbox id. None of them may have been submitted."""
        flow = queue.flow
        if flow is not None:
            flow.remove(queue)
        self.retire(queue)
        suspect = queue.outbox_id == self.outbox_id
        queue.rename(self._fresh_id())
        queue.renumber()
        queue.conflicted = False
        queue.early.clear()
        queue.saved = queue.saved_bytes = 0
        if queue.bodies:
            self.mark(queue)
        if flow is not None:
            flow.add(queue)
        if suspect:
            self.forget_idle()

    # ------------------------------------------------------------------ hooks for `FileOutbox`

    def settled(self, queue: SenderQueue) -> None:
        """Handle newly settled messages of this queue. The outbox file may no longer need the batches that hold them."""

    def give_up(self, queue: SenderQueue, n: int, notify: OnDurable) -> None:
        """Record that message number `n` was given up. Call `notify` once the number would also be skipped after a restart."""
        notify(None)

    def retire(self, queue: SenderQueue) -> None:
        """Record that the sender queue will number no more messages under its current outbox id."""

    def abandon(self, queue: SenderQueue) -> None:
        """Record that the queue has stopped. Its messages fail, but stay in the file if there is one."""
        self._named.clear()

    def left_behind(self, messages: int) -> TrilogueError:
        """Return the error for messages that are still pending when the client closes."""
        return Unsent(messages)

    # ------------------------------------------------------------------ backpressure and closing

    @property
    def has_room(self) -> bool:
        """Whether there is room for a message of any size."""
        return self.messages < self._messages_max and self.bytes + self._size_bytes_max + KEY_BYTES_MAX <= self._bytes_max

    @property
    def is_half_empty(self) -> bool:
        """Whether the outbox is at most half full, so that `drain` calls can return."""
        return self.messages <= self._messages_max // 2 and self.bytes <= self._bytes_max // 2

    def wake_drainers(self) -> None:
        """Resolve the pending `drain` calls if the outbox is half empty."""
        if self.is_half_empty:
            drainers, self.drainers = self.drainers, []
            for drainer in drainers:
                if not drainer.done():
                    drainer.set_result(None)

    def flush(self, waiter: Waiter, queues: Iterable[SenderQueue] | None = None) -> None:
        """Resolve `waiter` when the messages now in `queues` (default: all) are settled.

        If any of them was refused, `waiter` gets the error.
        """
        flush = Flush(waiter)
        for queue in self.queues.values() if queues is None else queues:
            if queue.bodies:
                flush.queues_left += 1
                queue.flushes = [*(queue.flushes or ()), (queue.next_n - 1 + queue.shift, flush)]
        if not flush.queues_left:
            flush.passed()

    @property
    def given_up(self) -> int:
        """The number of given-up messages whose numbers the system has not skipped yet."""
        return sum(len(queue.refusals) for queue in self.queues.values())

    def log_refusal(self, queue: SenderQueue, n: int, error: TrilogueError) -> None:
        """Log the refusal of a previous process's message, which has no future to report it."""
        text = f"session {queue.session!r}, sender {queue.sender!r}, number {n}: {error}"
        self.conflicts.append(text)
        logger.warning("a message of a previous process was not stored: %s", text)

    def refuse_unsaved(self, queues: Iterable[SenderQueue], error: TrilogueError) -> int:
        """Fail the unsaved messages of these queues, free their numbers, and return their count."""
        refused = 0
        for queue in queues:
            futures, size = queue.drop_unsaved(error)
            queue.dirty = queue.dirty and not futures
            refused += len(futures)
            self.messages -= len(futures)
            self.bytes -= size
            for future in futures:
                if future is not None and not future.done():
                    future.set_exception(type(error)(*error.args))
        self.wake_drainers()
        return refused

    def shut(self, refusal: TrilogueError) -> None:
        """Refuse all new messages. Messages that are already enqueued are still processed."""
        self.refusal = refusal
        self._named.clear()
        for drainer in self.drainers:
            if not drainer.done():
                drainer.set_exception(refusal)

    def fail_rest(self) -> list[Waiter]:
        """Fail all pending waiters because the client is closing, and return them."""
        error = self.left_behind(self.messages)
        waiters: list[Waiter] = []
        for queue in self.queues.values():
            for _, flush in queue.flushes or ():
                flush.error = flush.error or error
            futures, _ = queue.pop(len(queue.bodies))
            for future in futures:
                if future is not None and not future.done():
                    future.set_exception(error)
                    waiters.append(future)
        self.messages = self.bytes = 0
        return waiters


def check_size(body_bytes: int, limits: Limits) -> None:
    """Raise `MessageTooLarge` if the body exceeds the size limit."""
    if body_bytes > limits.body_bytes_max:
        text = f"the body has {body_bytes} bytes, but may have {limits.body_bytes_max} at most"
        raise MessageTooLarge(f"{text} (any headers count too); send it in parts or keep it elsewhere")


def with_headers(body: object, headers: Headers | None) -> Content:
    """Validate a body and its headers, and return them as one item for a queue. Raises `TypeError` or `InvalidHeaders`."""
    return content_of(as_bytes(body), pack_headers(headers))


def as_bytes(body: object) -> bytes:
    """Convert a bytes-like body to bytes. Raises `TypeError` for any other type."""
    if isinstance(body, bytes | bytearray | memoryview):
        return bytes(body)
    if isinstance(body, str):
        raise TypeError("a body must be bytes, not str: call body.encode()")
    raise TypeError(f"a body must be bytes, not {type(body).__name__}: encode it first")


class PartitionFlow:
    """The sender queues of one partition: builds submissions, tracks messages in flight, and handles the responses."""

    def __init__(self, partition: int, outbox: Outbox) -> None:
        self.partition = partition
        self.queues: dict[tuple[str, str], SenderQueue] = {}  # By (session, sender_id).
        self.is_open = False
        self.takes_headers = True  # False while the SessionActor is too old for headers.
        self.epoch = 0  # The highest epoch seen.
        self.waiting: deque[SenderQueue] = deque()
        self.in_flight_messages = 0
        self.in_flight_bytes = 0
        self.jitter = 0.0  # A random factor for retry delays.
        self.submit_now: Callable[[SenderQueue], bool] = lambda _: False  # Set by the link; submits a lone message directly.
        self._outbox, self._limits = outbox, outbox.limits
        self.pacer = outbox.new_pacer()
        self._acks: deque[tuple[float, float]] = deque(maxlen=ANSWERS_KEPT_MAX)  # (submitted at, acked at), both ascending.
        self._watched: list[SenderQueue] = []

    def add(self, queue: SenderQueue) -> None:
        """Add a sender queue. Responses are matched to it by its session and current sender_id."""
        queue.flow = self
        self.queues[(queue.session, queue.sender_id)] = queue
        self.ready(queue)

    def remove(self, queue: SenderQueue) -> None:
        """Remove a sender queue, so that responses to its current sender_id are ignored."""
        self.queues.pop((queue.session, queue.sender_id), None)

    def ready(self, queue: SenderQueue, *, first: bool = False) -> None:
        """Schedule the queue if it has messages to submit. `first` puts it at the front, for a resubmission."""
        if not queue.queued and queue.saved > queue.sent:
            queue.queued = True
            self.waiting.appendleft(queue) if first else self.waiting.append(queue)

    @property
    def busy(self) -> bool:
        """Whether any message is in flight or held after a refusal, so that `retry` must be called."""
        return bool(self._watched)

    # ------------------------------------------------------------------ connection state

    def opened(self, epoch: int) -> bool:
        """Handle an OPEN for `epoch`. Return False if the epoch is stale, which means that the partition has moved."""
        self.closed()
        if epoch < self.epoch:
            return False
        if epoch > self.epoch:
            for queue in self.queues.values():
                queue.early.clear()
        self.epoch = epoch
        self.is_open = True
        return True

    def closed(self) -> None:
        """Pause after a lost connection or a WAITING message. Unsettled messages are resubmitted after the next OPEN."""
        self.is_open = False
        self.pacer.release()
        watched, self._watched = self._watched, []
        for queue in watched:
            queue.watched = queue.held = False
            queue.tries = queue.back_to = 0
            queue.recall(0)
            self.ready(queue)
        self.in_flight_messages = self.in_flight_bytes = 0

    # ------------------------------------------------------------------ submissions

    def take(self, now: float) -> tuple[list[list[Any]], list[list[Any]]] | None:
        """Return the next runs for SUBMIT and numbers for GIVE_UP, or None if nothing can be submitted now."""
        waiting = self.waiting
        limits = self._limits
        messages_left = limits.in_flight_messages_max - self.in_flight_messages
        bytes_left = min(limits.submit_bytes_max, limits.in_flight_bytes_max - self.in_flight_bytes)
        if not self.is_open or not waiting or messages_left <= 0 or bytes_left <= 0 or self.pacer.delays(now):
            return None
        run_messages_max, runs_max = limits.run_messages_max, min(limits.turn_runs_max, self.pacer.runs_max)
        runs: list[list[Any]] = []
        given_up: list[list[Any]] = []
        again: list[SenderQueue] = []
        while waiting and messages_left > 0 and bytes_left > 0 and len(runs) < runs_max:
            queue = waiting.popleft()
            queue.queued = False
            first, upto = queue.sent, queue.saved
            if queue.has_headers and not self.takes_headers:
                self._refuse_headers(queue)
            if queue.conflicted or queue.refusals or queue.stopped is not None or queue.held:
                upto = self._submittable_upto(queue, given_up, min(messages_left, run_messages_max), now)
                # If this queue has just added numbers to `given_up`, its other messages wait for the next submission.
                if queue.sent != first:
                    messages_left -= queue.sent - first
                    bytes_left -= (queue.sent - first) * queue.overhead_bytes
                    again.append(queue)
                    continue
            messages = upto - first
            if messages <= 0:
                continue
            size = queue.saved_bytes - queue.sent_bytes
            if upto != queue.saved or messages > messages_left or messages > run_messages_max or size > bytes_left:
                messages, size = queue.fit(first, upto, min(messages_left, run_messages_max), bytes_left)
            if queue.keys and messages > limits.keyed_run_messages_max:
                messages, size = queue.fit(first, upto, limits.keyed_run_messages_max, bytes_left)
            end = first + messages
            run: list[Any]
            if queue.keys or queue.has_headers:
                run = [queue.session, queue.sender_id, queue.first_n + first, *queue.columns(first, end)]
                bytes_left -= sum(len(key) for key in run[5] if key is not None) if len(run) > 5 else 0
            else:
                run = [queue.session, queue.sender_id, queue.first_n + first, queue.times[first:end], queue.bodies[first:end]]
            runs.append(run)
            self._mark_sent(queue, messages, size, now)
            messages_left -= messages
            bytes_left -= size + queue.overhead_bytes
            if end < queue.saved:
                again.append(queue)
        for queue in again:
            self.ready(queue)
        if runs:
            self.pacer.submitted(now, len(runs), has_waiting=bool(waiting))
        return (runs, given_up) if runs or given_up else None

    def take_alone(self, queue: SenderQueue, now: float) -> list[Any] | None:
        """Return the run to submit when the outbox holds just one message, or None to fall back to `take`.

        The run shares the queue's lists, so the caller must serialize it immediately.
        """
        if not self.is_open or queue.conflicted or queue.refusals or queue.held or queue.keys or queue.stopped is not None:
            return None
        if (queue.has_headers and not self.takes_headers) or not self.pacer.submits_alone(now):
            return None
        size = queue.size_bytes
        queue.saved = queue.sent = 1
        queue.saved_bytes = queue.sent_bytes = size
        queue.tried_at = now
        n = queue.first_n
        if n > queue.submitted_n:
            queue.submitted_n = n
        self.in_flight_messages += 1
        self.in_flight_bytes += size
        if not queue.watched:
            queue.watched = True
            self._watched.append(queue)
        if queue.has_headers:
            return [queue.session, queue.sender_id, n, *queue.columns(0, 1)]
        return [queue.session, queue.sender_id, n, queue.times, queue.bodies]

    def _refuse_headers(self, queue: SenderQueue) -> None:
        """Give up the queue's next messages with headers, which the SessionActor cannot read (rule 8)."""
        contents = queue.bodies[queue.sent : min(queue.saved, queue.sent + self._limits.run_messages_max)]
        for n, content in enumerate(contents, queue.first_n + queue.sent):
            if type(content) is HeadedBody:
                queue.refusals.setdefault(n, VersionMismatch(HEADERS_NEED_UPGRADE))

    def _mark_sent(self, queue: SenderQueue, messages: int, size: int, now: float) -> None:
        if queue.sent == 0:
            queue.tried_at = now
        queue.sent += messages
        queue.sent_bytes += size
        submitted_n = queue.first_n + queue.sent - 1
        if submitted_n > queue.submitted_n:
            queue.submitted_n = submitted_n
        self.in_flight_messages += messages
        self.in_flight_bytes += size
        if not queue.watched:
            queue.watched = True
            self._watched.append(queue)

    def _submittable_upto(self, queue: SenderQueue, given_up: list[list[Any]], messages_max: int, now: float) -> int:
        """Return the index up to which this queue may be submitted, and add its next given-up numbers to `given_up`."""
        if queue.stopped is not None or queue.held:
            return 0
        upto = queue.saved
        if queue.conflicted:
            upto = min(upto, queue.submitted_n - queue.first_n + 1)
        n = queue.first_n + queue.sent
        if n in queue.refusals and queue.sent < upto:
            end = min(upto, queue.sent + messages_max)
            while n in queue.refusals and queue.sent < end:
                given_up.append([queue.session, queue.sender_id, n])
                self._mark_sent(queue, 1, len(queue.bodies[queue.sent]) + MESSAGE_OVERHEAD_BYTES, now)
                n += 1
            return 0
        refused = min((number for number in queue.refusals if number > n), default=queue.next_n)
        return min(upto, refused - queue.first_n)

    def _rewind(self, queue: SenderQueue, n: int) -> None:
        messages, size = queue.recall(max(n - queue.first_n, 0))
        self.in_flight_messages -= messages
        self.in_flight_bytes -= size

    def retry(self, now: float) -> float | None:
        """Reschedule the queues whose retry delay has passed. Return when to call again, or None if nothing is in flight."""
        if not self.is_open:
            return None
        next_due: float | None = None
        still: list[SenderQueue] = []
        acks = [*self._acks]
        for queue in self._watched:
            if queue.sent == 0 and not queue.held:
                queue.watched = False
                continue
            still.append(queue)
            wait_s = retry_after_s(queue.tries, self.jitter)
            due = queue.tried_at + wait_s
            if not queue.held and (earlier := bisect_right(acks, (queue.tried_at, inf))):
                due = max(due, acks[earlier - 1][1] + wait_s)
            if due <= now:
                queue.tries += 1
                queue.tried_at = now
                queue.held = False
                queue.back_to = 0
                self._rewind(queue, queue.first_n)
                self.ready(queue, first=True)
                due = now + retry_after_s(queue.tries, self.jitter)
            if next_due is None or due < next_due:
                next_due = due
        self._watched = still
        return next_due

    # ------------------------------------------------------------------ responses

    def acked(self, now: float, epoch: int, copies: int, runs: Sequence[list[Any]], machines: int = 1) -> None:
        """Settle acked message runs. Each is stored on `copies` disks, spread over `machines` machines. This is a hot path."""
        if epoch < self.epoch:
            return
        queues = self.queues
        outbox = self._outbox
        heads = outbox.heads.recent
        oldest = inf  # The earliest submission time of these runs.
        for session, sender_id, first_n, messages, first_seq, duplicate in runs:
            queue = queues.get((session, sender_id))
            if queue is None:
                continue
            is_next = first_n == queue.first_n and 0 < messages <= queue.sent and first_seq > 0
            if not is_next or duplicate or queue.early or queue.refusals:
                before = queue.first_n
                self._take_outcome(queue, first_n, SubmitOutcome(messages, first_seq, duplicate, copies, epoch, None, machines))
                if queue.first_n != before:  # Restart the retry delay only if the queue's first message was settled.
                    oldest, queue.tried_at = min(oldest, queue.tried_at), now
                continue
            sender = queue.sender
            session = queue.session
            seq = first_seq
            n = first_n
            for future in self._pop(queue, messages):
                if future is not None and not future.done():
                    future.set_result(_new(Ack, (session, seq, sender, sender_id, n, copies, epoch, False, machines)))
                seq += 1
                n += 1
            if seq > heads.get(session, 1):
                heads[session] = seq - 1
            if queue.tried_at < oldest:
                oldest = queue.tried_at
            queue.tried_at = now
            queue.tries = queue.back_to = 0
            if queue.conflicted:
                self._end_conflict(queue)
        if oldest != inf:
            acks = self._acks
            while acks and acks[-1][0] >= oldest:
                acks.pop()
            acks.append((oldest, now))
        self.pacer.responded(len(runs), has_waiting=bool(self.waiting))
        if len(heads) > outbox.heads.half:
            outbox.heads.bound()
        if outbox.drainers:
            outbox.wake_drainers()

    def refused(self, now: float, epoch: int, runs: Iterable[list[Any]]) -> bool:
        """Handle runs that were refused. Return True if the partition has moved and must be looked up."""
        if epoch < self.epoch:
            return False
        moved = False
        self.pacer.release()
        for session, sender_id, first_n, messages, code, text, expected_n in runs:
            queue = self.queues.get((session, sender_id))
            if queue is None or queue.stopped is not None:
                continue
            if first_n + messages <= queue.first_n or first_n > queue.submitted_n:
                continue  # The run is already settled, or was never submitted.
            if code == Code.OUT_OF_ORDER:
                self._out_of_order(queue, first_n, expected_n)
            elif has_moved(code):
                moved = True
            elif not is_final(code) or code == Code.CORRUPT:  # Corruption is transient, since the store gets repaired.
                self._hold(queue, first_n, now)
            elif code == Code.CONFLICTING_RETRY:
                queue.conflicted = True
                self._take_outcome(queue, first_n, SubmitOutcome(messages, 0, False, 0, epoch, ConflictingRetry(text)))
            elif code in (Code.MESSAGE_TOO_LARGE, Code.CONFLICTING_KEY, Code.CLOSED, Code.TOO_OLD):
                numbers = range(max(first_n, queue.first_n), min(first_n + messages, queue.submitted_n + 1))
                if isinstance(error := error_of(code, text), ConflictingKey):
                    error._original_seq = expected_n
                self.give_up(queue, [n for n in numbers if n not in queue.refusals], error)
            else:
                self._stop(queue, error_of(code, text))  # The session or sender name was refused, so nothing can be stored.
        if self._outbox.drainers:
            self._outbox.wake_drainers()
        return moved

    def give_up(self, queue: SenderQueue, numbers: Sequence[int], error: TrilogueError) -> None:
        """Schedule a request that the SessionActor skip these message numbers. Their waiters will get `error`."""
        if numbers:
            queue.refusals.update(dict.fromkeys(numbers, error))
            if numbers[0] - queue.first_n < queue.sent:
                queue.back_to = numbers[0]
                self._rewind(queue, numbers[0])
            self.ready(queue, first=True)

    def _out_of_order(self, queue: SenderQueue, first_n: int, expected_n: int) -> None:
        """Handle an out-of-order refusal by resubmitting from `expected_n`.

        Other runs that were already in flight get the same refusal. Those refusals are ignored.
        """
        if expected_n < queue.first_n:
            text = (
                f"session {queue.session!r}: the system expects number {expected_n} of sender {queue.sender!r}, "
                f"but it had acked all up to {queue.first_n - 1}: stop, and run `trilogue verify`"
            )
            self._stop(queue, ProofOfLoss(text))
        elif expected_n <= first_n and not queue.held and queue.back_to != expected_n:
            queue.back_to = expected_n
            self._rewind(queue, expected_n)
            self.ready(queue, first=True)

    def _hold(self, queue: SenderQueue, n: int, now: float) -> None:
        """After a transient refusal, hold `n` and all later messages until the next retry."""
        self._rewind(queue, n)
        queue.held = True
        queue.tried_at = now
        if not queue.watched:
            queue.watched = True
            self._watched.append(queue)

    def _stop(self, queue: SenderQueue, error: TrilogueError) -> None:
        """Fail all messages of the queue and refuse new ones. Saved messages stay in the file."""
        self._rewind(queue, queue.first_n)
        queue.stopped = error
        self._outbox.abandon(queue)
        self._fail(queue, len(queue.bodies), error)

    # ------------------------------------------------------------------ outcomes

    def _take_outcome(self, queue: SenderQueue, first_n: int, outcome: SubmitOutcome) -> None:
        """Handle an outcome that the fast path does not: a duplicate, an out-of-order outcome, a skip or a failure."""
        if outcome.messages <= 0 or first_n + outcome.messages - 1 > queue.submitted_n:
            raise ProtocolError(f"received a response for message numbers from {first_n} on, which were never submitted")
        if first_n + outcome.messages <= queue.first_n:
            return
        queue.early[first_n] = outcome
        before = queue.first_n
        while queue.early:
            start = next((n for n, early in queue.early.items() if n <= queue.first_n < n + early.messages), None)
            if start is None:
                break
            self._next_outcome(queue, start, queue.early.pop(start))
        for n in [n for n, early in queue.early.items() if n + early.messages <= queue.first_n]:
            del queue.early[n]
        if queue.first_n != before:
            queue.tries = queue.back_to = 0
            self._end_conflict(queue)

    def _next_outcome(self, queue: SenderQueue, first_n: int, outcome: SubmitOutcome) -> None:
        known = queue.first_n - first_n
        messages = outcome.messages - known
        if outcome.error is not None:
            self._fail(queue, messages, outcome.error)
            return
        if outcome.first_seq == 0:
            for n in range(queue.first_n, queue.first_n + messages):
                text = f"number {n} of sender {queue.sender!r} in session {queue.session!r} had been given up: send it again"
                self._fail(queue, 1, queue.refusals.get(n) or ConflictingRetry(text))
            return
        sender_id, n, seq = queue.sender_id, queue.first_n, outcome.first_seq + known
        for future in self._pop(queue, messages):
            queue.refusals.pop(n, None)
            if future is not None and not future.done():
                # A message is a duplicate if its key was used before, or if its number was stored before this client submitted
                # it, as happens with a copied or restored outbox file. The client's own retries are not duplicates.
                duplicate = outcome.duplicate == REPEATED_KEY or (bool(outcome.duplicate) and n > queue.retried_n)
                details = outcome.copies, outcome.epoch, duplicate, outcome.machines
                future.set_result(_new(Ack, (queue.session, seq, queue.sender, sender_id, n, *details)))
            n, seq = n + 1, seq + 1
        self._outbox.heads.note(queue.session, seq - 1)

    def _fail(self, queue: SenderQueue, messages: int, error: TrilogueError) -> None:
        """Fail the next `messages` messages, which are not stored and never will be."""
        n = queue.first_n
        is_unreported = error is not GIVEN_UP_BEFORE
        for _, flush in queue.flushes or ():
            flush.error = flush.error or (error if is_unreported else None)
        for future in self._pop(queue, messages):
            queue.refusals.pop(n, None)
            if future is None and is_unreported:
                self._outbox.log_refusal(queue, n, error)
            elif future is not None and not future.done():
                future.set_exception(copy.copy(error))
            n += 1

    def _pop(self, queue: SenderQueue, messages: int) -> list[Waiter | None]:
        """Remove the next `messages` settled messages, update all counters, and return their waiters."""
        sent, sent_bytes = queue.sent, queue.sent_bytes
        futures, size = queue.pop(messages)
        self.in_flight_messages -= sent - queue.sent
        self.in_flight_bytes -= sent_bytes - queue.sent_bytes
        outbox = self._outbox
        outbox.messages -= messages
        outbox.bytes -= size
        if queue.batches:
            outbox.settled(queue)
        return futures

    def _end_conflict(self, queue: SenderQueue) -> None:
        if queue.conflicted and queue.first_n > queue.submitted_n and queue.stopped is None:
            self._outbox.rename(queue)
