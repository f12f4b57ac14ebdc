"""The outbox: accepts a client's messages, bounds their total size, and keeps them until they have an outcome. Pure.

An `Outbox` has a `SenderQueue` for each sender in each session (``sender_queue``). A `PartitionFlow` submits the queues of one
partition (``partition_flow``). ``durable`` adds a file, and ``deadlines`` gives up messages that take too long. Rules:

1. No number is used for two bodies. `submitted_n` is the highest number that a SessionActor may have seen. After a conflict
   (`ConflictingRetry`), the queue waits until all messages up to `submitted_n` are settled. Its remaining messages are then
   renumbered under a new *outbox id*. That is a random id which is sent with the sender name, and has its own sequence of
   numbers.
2. Idle queues are evicted when there are too many. Their numbering is never continued: new queues get a new outbox id.
3. Attachments have their own bounds: `drain` waits above `ATTACHED_BYTES_HIGH`, and new ones are refused at
   `ATTACHED_BYTES_MAX`.
4. The messages of one `post_many` are enqueued together or not at all. If they did not fit, the next `drain` waits until they
   do.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import repeat
from typing import Any

from trilogue.actors.protocol.errors import (
    Forbidden,
    InvalidBatch,
    MessageTooLarge,
    Overloaded,
    TrilogueError,
    Unsent,
    UsageError,
)
from trilogue.actors.protocol.format.headers import Content, HeadedBody, Headers, content_of, pack_headers
from trilogue.actors.protocol.ids import KEY_BYTES_MAX, check_sender, check_session, check_writable
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.rights import Rights
from trilogue.client.outbox.bulk_posts import BulkPost
from trilogue.client.outbox.bulk_window import BulkWindow
from trilogue.client.outbox.failures import AnyFuture, PostFailures, post_future_of
from trilogue.client.outbox.heads import Heads
from trilogue.client.outbox.partition_flow import PartitionFlow
from trilogue.client.outbox.sender_queue import GIVEN_UP_BEFORE, MESSAGE_OVERHEAD_BYTES, Attachment, Flush, SenderQueue, Waiter
from trilogue.client.outbox.submit_pacing import Pacer

__all__ = [
    "ManyMessages",
    "OnDurable",
    "Outbox",
    "SenderQueue",
    "as_bytes",
    "at_position",
    "check_capacity",
    "check_size",
    "with_headers",
]

ATTACHED_BYTES_HIGH = 128 << 20
ATTACHED_BYTES_MAX = 2 << 30

OnDurable = Callable[[TrilogueError | None], None]
"""A callback that receives None once a change is durable, or the error that prevents this."""


class ManyMessages:
    """The messages of one `post_many`, as parallel lists. `size_bytes` is the size of their contents and keys."""

    __slots__ = ("contents", "has_headers", "keys", "sessions", "size_bytes", "sizes")

    def __init__(
        self, sessions: Sequence[str], contents: Sequence[Content], keys: Sequence[str | None] | None, *, has_headers: bool
    ) -> None:
        self.sessions = sessions
        self.contents = contents
        self.keys = keys
        self.has_headers = has_headers
        self.sizes = [*map(len, contents)]
        self.size_bytes = sum(self.sizes) + (len("".join(filter(None, keys)).encode()) if keys else 0)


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
        self.flows: dict[int, PartitionFlow] = {}  # By log.
        self.layout: Layout | None = None  # Known once the system has been reached.
        self.heads = Heads()
        self.dirty: list[SenderQueue] = []
        self.messages = 0
        self.bytes = 0
        self.messages_settled = 0  # All that have ever left the outbox.
        self.refusal: TrilogueError | None = None  # If set, new messages are refused with this error.
        self.trouble = ""  # The reason why saving currently fails, or "".
        self.rights: Callable[[], Rights | None] = lambda: None  # Returns the rights of the client's token.
        self.on_trouble: Callable[[], object] = lambda: None  # Called when `trouble` changes.
        self.new_pacer: Callable[[], Pacer] = Pacer  # Creates each partition's `Pacer`; the default never delays.
        # Returns whether the attachment at this place is in the system. If not, it schedules the queue once that is so.
        self.prepare: Callable[[SenderQueue, int], bool] = lambda _queue, _place: False
        self.window = BulkWindow()
        self.failures = PostFailures()
        self.drainers: list[Waiter] = []  # `drain` calls that wait until the outbox is half empty.
        # The messages and bytes of a `post_many` that did not fit, until `drain` returns (rule 4).
        self.wanted_room: tuple[int, int] | None = None
        self._named: dict[tuple[str, str | None], SenderQueue] = {}  # Queues by a call's (session, sender) arguments.
        self._attached: tuple[SenderQueue, ...] = ()  # Includes all queues that have attachments.
        self._sender = sender
        self._fresh_id = fresh_id
        self._wake = wake
        self._is_woken = False
        self._size_bytes_max = limits.body_bytes_max + MESSAGE_OVERHEAD_BYTES
        self._messages_max = limits.outbox_messages_max
        self._bytes_max = limits.outbox_bytes_max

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
            if self.messages >= self._messages_max and self.refusal is None:  # A refused message must not cost a queue.
                self.writer(session, sender)
                self.check_room(0, 0, len(body if type(body) is HeadedBody else as_bytes(body)), 0)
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
        if awaited:
            if (flow := queue.flow) is not None:
                if self.messages == 1 and not self.durable and flow.submit_now(queue):
                    return queue
                flow.pacer.awaited += 1
            queue.urgent_n = queue.first_n + len(queue.bodies) - 1  # This is `mark_urgent`, inlined.
        if not queue.dirty:
            queue.dirty = True
            self.dirty.append(queue)
            if not self._is_woken:
                self._is_woken = True
                self._wake()
        return queue

    def enqueue_many(
        self,
        many: ManyMessages,
        sender: str | None,
        future: Waiter,
        now_us: int,
        on_enqueued: Callable[[SenderQueue, Waiter], object] | None = None,
    ) -> None:
        """Enqueue the messages of `post_many`, or raise its errors without enqueueing any (rule 4).

        `on_enqueued` is called after each message, with its queue and its waiter.
        """
        if self.refusal is not None:
            raise type(self.refusal)(*self.refusal.args)
        queues = self.check_sessions(many.sessions, sender)
        self.check_room_for_many(0, 0, many)
        post = BulkPost(future, len(many.sessions))
        if not many.sessions:
            post.report()
        elif queues is not None and many.keys is None and not many.has_headers and on_enqueued is None:
            self._append_plain(queues, many, post.waiters(), now_us)
        else:
            keys: Iterable[str | None] = many.keys or repeat(None)
            for session, content, key, waiter in zip(many.sessions, many.contents, keys, post.waiters(), strict=False):
                queue = self.enqueue(session, content, sender, waiter, now_us, key)
                if on_enqueued is not None:
                    on_enqueued(queue, waiter)

    def _append_plain(self, queues: list[SenderQueue], many: ManyMessages, waiters: Iterable[Waiter], now_us: int) -> None:
        """Append checked messages without keys or headers to their queues. This is the hot path of `post_many`."""
        self.messages += len(queues)
        self.bytes += many.size_bytes + MESSAGE_OVERHEAD_BYTES * len(queues)
        for queue, body, size, waiter in zip(queues, many.contents, many.sizes, waiters, strict=True):
            queue.bodies.append(body)
            queue.times.append(now_us)
            queue.futures.append(waiter)
            queue.size_bytes += size + MESSAGE_OVERHEAD_BYTES
            if not queue.dirty:
                queue.dirty = True
                self.dirty.append(queue)
        self.wake()

    def enqueue_attached(
        self,
        attachment: Attachment,
        session: str,
        body: Content,
        sender: str | None,
        waiter: Waiter,
        now_us: int,
        key: str | None,
    ) -> SenderQueue:
        """Like `enqueue`, for a message with an attachment."""
        if (size := self._attached_bytes()) >= ATTACHED_BYTES_MAX:
            text = f"the outbox is full: its calls have {size:,} bytes of large arguments"
            raise Overloaded(f"{text}; await client.drain(), then make the call again")
        queue = self.enqueue(session, body, sender, waiter, now_us, key)
        self.attach(queue, queue.next_n - 1, attachment)
        queue.mark_urgent()
        return queue

    def attach(self, queue: SenderQueue, n: int, attachment: Attachment) -> None:
        """Give message number `n` an attachment. No later message of the queue may have one yet."""
        if not queue.attachments:
            self._attached = (*(one for one in self._attached if one.attachments), queue)
        queue.attachments = {**(queue.attachments or {}), n + queue.shift: attachment}

    def _attached_bytes(self) -> int:
        """Return the size of all attachments, counting shared parts once. Thread-safe."""
        distinct = {id(one.parts): one.parts for queue in self._attached for one in (queue.attachments or {}).values()}
        return sum(len(part) for parts in distinct.values() for part in parts)

    def check(self, session: str, body: bytes, sender: str | None) -> bytes:
        """Validate the names and the body's type, and return the body as bytes. Thread-safe."""
        try:
            known = (session, sender) in self._named
        except TypeError:
            known = False
        if not known:
            self.writer(session, sender)
        return body if type(body) is bytes else as_bytes(body)

    def check_sessions(self, sessions: Sequence[str], sender: str | None) -> list[SenderQueue] | None:
        """Raise unless the sender may post to all these sessions. Return their queues if all are cached. Thread-safe."""
        with suppress(TypeError):  # An unhashable name; `writer` reports it.
            queues: list[Any] = [*map(self._named.get, zip(sessions, repeat(sender)))]
            if queues and all(queues):
                return queues
        name = self.name(sender)
        checked: set[str] = set()
        for position, session in enumerate(sessions):
            if isinstance(session, str) and (session in checked or (session, sender) in self._named):
                continue
            try:
                self.writer(session, sender)
            except TrilogueError as error:
                raise at_position(position, error) from None
            if (queue := self.queues.get((session, name))) is not None and queue.stopped is not None:
                raise at_position(position, queue.stopped)
            checked.add(session)
        return None

    def check_room(self, more_messages: int, more_bytes: int, body_bytes: int, key_bytes: int) -> None:
        """Raise `MessageTooLarge` or `Overloaded` if the message does not fit.

        `more_messages` and `more_bytes` count the posts that are not enqueued yet.
        """
        check_size(body_bytes, self.limits)
        if not self._fits(more_messages + 1, more_bytes + body_bytes + key_bytes):
            raise self._overloaded(more_messages, more_bytes, "send the message again")

    def check_room_for_many(self, more_messages: int, more_bytes: int, many: ManyMessages) -> None:
        """Like `check_room`, for all messages of a `post_many`. Raises `InvalidBatch` if they can never fit."""
        messages = len(many.sessions)
        if messages and not self._fits(more_messages + messages, more_bytes + many.size_bytes):
            check_capacity(messages, many.size_bytes, self.limits)
            self.wanted_room = (messages, many.size_bytes)
            raise self._overloaded(more_messages, more_bytes, "repeat the call, which has enqueued nothing")

    def _fits(self, messages: int, size_bytes: int) -> bool:
        """Return whether there is room for this many more messages, whose contents and keys have this size."""
        size_bytes += messages * MESSAGE_OVERHEAD_BYTES
        return self.messages + messages <= self._messages_max and self.bytes + size_bytes <= self._bytes_max

    def _overloaded(self, more_messages: int, more_bytes: int, advice: str) -> Overloaded:
        size = self.bytes + more_bytes + more_messages * MESSAGE_OVERHEAD_BYTES
        text = f"the outbox is full: {self.messages + more_messages} messages, {size} bytes"
        return Overloaded(f"{text}; await client.drain(), then {advice}")

    def queue(self, session: str, sender: str) -> SenderQueue:
        """Return the queue of this sender in this session, creating it if needed. Raises for invalid names."""
        queue = self.queues.get((session, sender))
        if queue is None:
            check_session(session)
            check_sender(sender)
            if len(self.queues) >= self.limits.lanes_max:
                self.forget_idle()
            queue = self.queues[(session, sender)] = SenderQueue(session, sender, self.outbox_id)
            if self.layout is not None:
                self.flow(self.layout.log_of(session)).add(queue)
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
        session = check_writable(session)
        name = self.name(sender)
        rights = self.rights()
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
                if queue.urgent_n > queue.submitted_n:
                    flow.pacer.has_urgent = True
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

    def route(self, partitions: int, generation: int = 0) -> None:
        """Assign each sender queue to its `PartitionFlow`, once the layout is known, and again after each division."""
        if (layout := Layout(partitions, generation)) == self.layout:
            return
        self.unroute()
        self.layout = layout
        for queue in self.queues.values():
            self.flow(layout.log_of(queue.session)).add(queue)

    def unroute(self) -> None:
        """End all flows. The messages in flight are submitted again after the next `route`."""
        for flow in self.flows.values():
            flow.closed()
            flow.waiting.clear()
        self.flows.clear()
        self.layout = None
        for queue in self.queues.values():
            queue.queued = False
            queue.flow = None

    def flow(self, log: int) -> PartitionFlow:
        """Return the log's `PartitionFlow`, creating it on first use."""
        flow = self.flows.get(log)
        if flow is None:
            flow = self.flows[log] = PartitionFlow(log, self)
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
        """Whether there is room for a message of any size, and for `wanted_room`."""
        if self._must_wait:
            return False
        return self.messages < self._messages_max and self.bytes + self._size_bytes_max + KEY_BYTES_MAX <= self._bytes_max

    @property
    def is_half_empty(self) -> bool:
        """Whether the outbox is at most half full, and has `wanted_room`, so that `drain` calls can return."""
        if self._must_wait:
            return False
        return self.messages <= self._messages_max // 2 and self.bytes <= self._bytes_max // 2

    @property
    def _must_wait(self) -> bool:
        """Whether `drain` waits by rule 3 or 4."""
        if self._attached and self._attached_bytes() > ATTACHED_BYTES_HIGH:
            return True
        return self.wanted_room is not None and not self._fits(*self.wanted_room)

    def wake_drainers(self) -> None:
        """Resolve the pending `drain` calls if the outbox is half empty."""
        if self.is_half_empty:
            drainers, self.drainers = self.drainers, []
            for drainer in drainers:
                if not drainer.done():
                    drainer.set_result(None)

    def flush(self, waiter: Waiter, queues: Iterable[SenderQueue] | None = None) -> None:
        """Resolve `waiter` when the messages now in `queues` (default: all) are settled.

        If any of them fails meanwhile, `waiter` gets the error.
        """
        flush = Flush(waiter)
        for queue in self.queues.values() if queues is None else queues:
            if queue.bodies:
                flush.queues_left += 1
                queue.mark_urgent()
                if queue.flow is not None:
                    queue.flow.ready(queue)
                queue.flushes = [*(queue.flushes or ()), (queue.next_n - 1 + queue.shift, flush)]
        if not flush.queues_left:
            flush.passed()

    @property
    def messages_added(self) -> int:
        """The number of messages that have ever been enqueued."""
        return self.messages_settled + self.messages

    @property
    def given_up(self) -> int:
        """The number of given-up messages whose numbers the system has not skipped yet."""
        return sum(len(queue.refusals) for queue in self.queues.values())

    @property
    def has_posts(self) -> bool:
        """Whether a message of this process's `post` or `send` is pending."""
        return any(post_future_of(waiter) is not None for queue in [*self.queues.values()] for waiter in queue.futures)

    def refuse_unsaved(self, queues: Iterable[SenderQueue], error: TrilogueError) -> int:
        """Fail the unsaved messages of these queues, free their numbers, and return their count."""
        refused = 0
        for queue in queues:
            reported = {n for n, refusal in queue.refusals.items() if refusal is GIVEN_UP_BEFORE}
            futures, size = queue.drop_unsaved(error)
            queue.dirty = queue.dirty and not futures
            refused += len(futures)
            self.messages -= len(futures)
            self.bytes -= size
            for n, future in enumerate(futures, queue.next_n):
                if n not in reported:
                    self.failures.fail(queue, future, error)
        self.wake_drainers()
        return refused

    def shut(self, refusal: TrilogueError) -> None:
        """Refuse all new messages. Messages that are already enqueued are still processed."""
        self.refusal = refusal
        self._named.clear()
        for drainer in self.drainers:
            if not drainer.done():
                drainer.set_exception(refusal)

    def drop_waiters(self) -> None:
        """Stop notifying anybody, because the waiters' event loop will not run again. The messages stay."""
        self.drainers.clear()
        for queue in self.queues.values():
            queue.flushes = None
            for at, waiter in enumerate(queue.futures):
                if (future := post_future_of(waiter)) is None:
                    queue.futures[at] = None
                else:
                    with suppress(RuntimeError):  # A closed loop refuses the future's callbacks.
                        future.cancel()

    def fail_rest(self, cause: TrilogueError | None = None) -> list[AnyFuture]:
        """Fail all pending waiters because the client is closing. `cause` is why it has closed itself.

        Return the futures of the posts that remain without an outcome.
        """
        error = self.left_behind(self.messages)
        if cause is not None:
            error = type(cause)(f"{cause}; {error}")
        left: dict[AnyFuture, None] = {}
        for queue in self.queues.values():
            first_n = queue.first_n
            queue.fail_flushes(first_n, error)
            waiters, _ = queue.pop(len(queue.bodies))
            for n, waiter in enumerate(waiters, first_n):
                refusal = queue.refusals.get(n)
                if (future := post_future_of(waiter)) is not None:
                    if refusal is None:
                        left[future] = None
                    elif refusal is not GIVEN_UP_BEFORE:
                        self.failures.fail(queue, waiter, refusal)
                if waiter is not None and not waiter.done():
                    waiter.set_exception(error)
        self.messages = self.bytes = 0
        return [*left]


def check_size(body_bytes: int, limits: Limits) -> None:
    """Raise `MessageTooLarge` if the body exceeds the size limit."""
    if body_bytes > limits.body_bytes_max:
        text = f"the body has {body_bytes} bytes, but may have {limits.body_bytes_max} at most"
        raise MessageTooLarge(f"{text} (any headers count too); send it in parts or keep it elsewhere")


def check_capacity(messages: int, size_bytes: int, limits: Limits) -> None:
    """Raise `InvalidBatch` if not even an empty outbox can hold this many messages, of this total size."""
    if messages > limits.outbox_messages_max:
        excess = f"{limits.outbox_messages_max:,} messages (outbox_messages_max)"
    elif size_bytes + messages * MESSAGE_OVERHEAD_BYTES > limits.outbox_bytes_max:
        excess = f"{limits.outbox_bytes_max:,} bytes (outbox_bytes_max)"
    else:
        return
    raise InvalidBatch(f"the call has more than {excess}, which the outbox can never hold: divide it into smaller calls")


def at_position(position: int, error: Exception) -> Exception:
    """Return an error of the same class that names the message of a `post_many` which has caused it."""
    return type(error)(f"messages[{position}]: {error}")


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
