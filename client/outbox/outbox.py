"""The outbox: accepts a client's messages, bounds their total size, and keeps them until they have an outcome. Pure.

An `Outbox` has a `SessionQueue` for each session, and a `Numbering` for each sender in it (``session_queue``). A
`PartitionFlow` submits the queues of one partition (``partition_flow``). ``durable`` adds a file, and ``deadlines`` gives up
messages that take too long. Rules:

1. No number is used for two bodies. After a conflict (`ConflictingRetry`), the queue waits until all messages that a
   SessionActor may have seen are settled. The sender's remaining messages are then renumbered under a new *outbox id*. That is
   a random id which is sent with the sender name, and has its own sequence of numbers.
2. Idle numberings are evicted when there are too many. They are never continued: new ones get a new outbox id.
3. Attachments have their own bounds: `drain` waits above `attached_bytes_high`, and new ones are refused at
   `attached_bytes_max`.
4. The messages of one `post_many` are enqueued together or not at all. If they did not fit, the next `drain` waits until they
   do.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import compress, count, repeat
from operator import not_
from typing import Any, NamedTuple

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
from trilogue.actors.protocol.ids import (
    KEY_BYTES_MAX,
    RESERVED,
    SENDER_BYTES_MAX,
    SESSION_BYTES_MAX,
    are_plain,
    check_sender,
    check_writable,
    plain_text,
    sender_id_of,
)
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.rights import Rights
from trilogue.client.outbox.bulk_posts import BulkPost, Waiter
from trilogue.client.outbox.bulk_window import BulkWindow
from trilogue.client.outbox.drains import Drains, OutboxRoom
from trilogue.client.outbox.failures import AnyFuture, PostFailures, post_future_of
from trilogue.client.outbox.heads import Heads
from trilogue.client.outbox.partition_flow import PartitionFlow
from trilogue.client.outbox.session_queue import (
    GIVEN_UP_BEFORE,
    MESSAGE_OVERHEAD_BYTES,
    WAITER,
    WIDTH,
    Attachment,
    Flush,
    Numbering,
    PendingMessage,
    SessionQueue,
    messages_in,
)
from trilogue.client.outbox.submit_pacing import Pacer

_SHARED_SIZES = 2048
_SIZES = [*range(_SHARED_SIZES)]
"""Small messages share the objects of their sizes. In a full outbox, each object of a message costs several cache misses."""

type OnDurable = Callable[[TrilogueError | None], None]
"""A callback that receives None once a change is durable, or the error that prevents this."""


class ManyMessages(NamedTuple):
    """The messages of one `post_many`, as parallel lists. A list that would have only defaults is None."""

    sessions: Sequence[str]
    sender: str | None  # For each message that has none in `senders`.
    senders: Sequence[str | None] | None
    bodies: Sequence[bytes]
    headers: Sequence[bytes] | None  # Packed.
    keys: Sequence[str | None] | None
    sizes: Sequence[int]  # Of each body with its headers and its key.
    size_bytes: int  # The sum of `sizes`.


class Outbox:
    """The in-memory outbox, with all queues of a client. `sender` is the default sender name.

    It calls `wake` once when there are messages to save, and the owner must then call `save` soon.
    """

    __slots__ = (
        "_attached",
        "_bytes_max",
        "_fresh_id",
        "_has_stopped",
        "_is_woken",
        "_messages_max",
        "_named",
        "_sender",
        "_sender_ids",
        "_size_bytes_max",
        "_wake",
        "bulk_calls",
        "bytes",
        "dirty",
        "drains",
        "failures",
        "filled",
        "flows",
        "has_extras",
        "heads",
        "last_ticket",
        "layout",
        "limits",
        "messages",
        "new_pacer",
        "numberings",
        "on_trouble",
        "outbox_id",
        "prepare",
        "queues",
        "refusal",
        "rights",
        "trouble",
        "window",
    )
    durable = False

    def __init__(
        self, limits: Limits, fresh_id: Callable[[], str], wake: Callable[[], object], sender: str | None = None
    ) -> None:
        self.limits = limits
        self.outbox_id = fresh_id()
        self.queues: dict[str, SessionQueue] = {}
        self.numberings: dict[tuple[str, str], Numbering] = {}  # By session and sender.
        self.flows: dict[int, PartitionFlow] = {}  # By log.
        self.layout: Layout | None = None  # Known once the system has been reached.
        self.heads = Heads()
        self.dirty: list[SessionQueue] = []
        self.filled: dict[SessionQueue, None] = {}  # Includes all queues that have messages, or are dirty.
        self.messages = 0
        self.bytes = 0
        self.last_ticket = 0  # Also the number of messages that have ever been enqueued.
        self.bulk_calls = 0  # The number of `post_many` calls that have ever been enqueued.
        self.has_extras = self.durable  # False only while no message has had a key or headers.
        self.refusal: TrilogueError | None = None  # If set, new messages are refused with this error.
        self.trouble = ""  # The reason why saving currently fails, or "".
        self.rights: Callable[[], Rights | None] = lambda: None  # Returns the rights of the client's token.
        self.on_trouble: Callable[[], object] = lambda: None  # Called when `trouble` changes.
        self.new_pacer: Callable[[], Pacer] = Pacer  # Creates each partition's `Pacer`; the default never delays.
        # Returns whether the attachment with this ticket is in the system. If not, it schedules the queue once that is so.
        self.prepare: Callable[[SessionQueue, int], bool] = lambda _queue, _ticket: False
        self.window = BulkWindow()
        self.failures = PostFailures()
        self.drains = Drains(self)
        # The numberings that are known to accept messages, by sender and then by session.
        self._named: dict[str | None, dict[str, Numbering]] = {}
        self._has_stopped = False  # Whether any numbering has stopped.
        self._sender_ids: dict[str, str] = {}  # By sender, under the current outbox id.
        self._attached: tuple[SessionQueue, ...] = ()  # Includes all queues that have attachments.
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
    ) -> SessionQueue:
        """Enqueue a message and return its queue. This is the hot path of `post`.

        `awaited` means that the caller waits for the outcome before its next message. `key` must already be validated. Raises
        the same errors as `Client.post`, without enqueueing anything.
        """
        try:
            numbering: Numbering | None = self._named[self._sender if sender is None else sender][session]
        except KeyError, TypeError:  # `_usable_name` reports an unhashable name.
            numbering = None
        if numbering is None:
            sender = self._usable_name(session, sender)
        if type(body) is bytes:
            headers, size = b"", len(body) + MESSAGE_OVERHEAD_BYTES
        else:
            body, headers = (body.body, body.headers) if type(body) is HeadedBody else (as_bytes(body), b"")
            size = len(body) + len(headers) + MESSAGE_OVERHEAD_BYTES
            self.has_extras = True
        taken = size
        if key is not None:
            taken += len(key.encode())
            self.has_extras = True
        messages, all_bytes = self.messages + 1, self.bytes + taken
        if size > self._size_bytes_max or messages > self._messages_max or all_bytes > self._bytes_max:
            self.check_room(0, 0, size - MESSAGE_OVERHEAD_BYTES, taken - size)
        if numbering is None:  # Only now, because a refused message must not cost a numbering.
            assert sender is not None
            if len(self.numberings) >= self.limits.lanes_max:
                self.forget_idle()
            numbering = self._name(session, sender)
        self.messages, self.bytes = messages, all_bytes
        if taken < _SHARED_SIZES:
            taken = _SIZES[taken]
        self.last_ticket = ticket = self.last_ticket + 1
        numbering.last_n = n = numbering.last_n + 1
        queue = numbering.queue
        queue.fields.extend((ticket, numbering, n, now_us, body, headers, key, taken, waiter))
        if awaited:
            if (flow := queue.flow) is not None:
                # Submit the outbox's only message directly, which skips `save` and an iteration of the event loop.
                if self.messages == 1 and not self.durable and flow.submit_now(queue):
                    self.filled[queue] = None
                    return queue
                flow.pacer.awaited += 1
            queue.urgent = ticket
        if not queue.dirty:
            queue.dirty = True
            self.dirty.append(queue)
            self.filled[queue] = None
            if not self._is_woken:
                self._is_woken = True
                self._wake()
        return queue

    def enqueue_many(
        self, many: ManyMessages, future: Waiter, now_us: int, on_enqueued: Callable[[SessionQueue, int], object] | None = None
    ) -> None:
        """Enqueue the messages of `post_many`, or raise its errors without enqueueing any. This is a hot path.

        Afterwards `on_enqueued` is called for each message, with its queue and its ticket.
        """
        if self.refusal is not None:
            raise type(self.refusal)(*self.refusal.args)
        numberings, senders, unnamed = self.check_names(many)
        self.check_room_for_many(0, 0, many)
        if unnamed and len(self.numberings) + len(unnamed) > self.limits.lanes_max:
            self.forget_idle()
            numberings, senders, unnamed = self.check_names(many)
        sessions, name = many.sessions, self._name
        for position in unnamed:
            numberings[position] = name(sessions[position], senders[position])
        post = BulkPost(future, self.last_ticket + 1, len(numberings))
        if not numberings:
            post.count(0)
            return
        self.last_ticket += len(numberings)
        self.bulk_calls += 1
        self.has_extras |= bool(many.keys or many.headers)
        self.messages += len(numberings)
        self.bytes += many.size_bytes + MESSAGE_OVERHEAD_BYTES * len(numberings)
        dirty, filled = self.dirty, self.filled
        columns = numberings, many.bodies, many.headers or repeat(b""), many.keys or repeat(None), many.sizes
        for ticket, numbering, body, headers, key, size in zip(count(post.first_ticket), *columns):
            numbering.last_n = n = numbering.last_n + 1
            queue = numbering.queue
            queue.fields += (ticket, numbering, n, now_us, body, headers, key, size + MESSAGE_OVERHEAD_BYTES, post)
            if not queue.dirty:
                queue.dirty = True
                dirty.append(queue)
                filled[queue] = None
        for flow in self.flows.values():
            flow.pacer.has_bulk = True
        self.wake()
        if on_enqueued is not None:
            for ticket, numbering in enumerate(numberings, post.first_ticket):
                on_enqueued(numbering.queue, ticket)

    def enqueue_attached(
        self,
        attachment: Attachment,
        session: str,
        body: Content,
        sender: str | None,
        waiter: Waiter,
        now_us: int,
        key: str | None,
    ) -> SessionQueue:
        """Like `enqueue`, for a message with an attachment."""
        if (size := self._attached_bytes()) >= self.limits.attached_bytes_max:
            text = f"the outbox is full: its calls have {size:,} bytes of large arguments"
            raise Overloaded(f"{text}; await client.drain(), then make the call again")
        queue = self.enqueue(session, body, sender, waiter, now_us, key)
        self.attach(queue, queue.last_ticket, attachment)
        queue.mark_urgent()
        return queue

    def attach(self, queue: SessionQueue, ticket: int, attachment: Attachment) -> None:
        """Give a message an attachment. No later message of the queue may have one yet."""
        if not queue.attachments:
            self._attached = (*(one for one in self._attached if one.attachments), queue)
        queue.attachments = {**(queue.attachments or {}), ticket: attachment}

    def _attached_bytes(self) -> int:
        """Return the size of all attachments, counting shared parts once. Thread-safe."""
        distinct = {id(one.parts): one.parts for queue in self._attached for one in (queue.attachments or {}).values()}
        return sum(len(part) for parts in distinct.values() for part in parts)

    def check(self, session: str, body: bytes, sender: str | None) -> bytes:
        """Validate the names and the body's type, and return the body as bytes. Thread-safe."""
        try:
            known = session in self._named.get(self._sender if sender is None else sender, ())
        except TypeError:
            known = False
        if not known:
            self.writer(session, sender)
        return body if type(body) is bytes else as_bytes(body)

    def check_names(self, many: ManyMessages) -> tuple[list[Any], Sequence[Any], list[int]]:
        """Raise unless each message's sender may post to its session. Thread-safe.

        Return each message's numbering, or None if that is not cached, its sender, and the positions that have None.
        """
        sessions = many.sessions
        senders: Sequence[Any] | None = many.senders
        named: Iterable[dict[str, Numbering]]
        if senders is None:
            senders = [sender := self.name(many.sender)] * len(sessions)
            named = repeat(self._named.get(sender, {}))
        else:
            if None in senders:
                default = self._sender if many.sender is None else many.sender
                senders = [default if sender is None else sender for sender in senders]
            named = map(self._named.get, senders, repeat({}))
        try:
            numberings: list[Any] = [*map(dict.get, named, sessions)]
        except TypeError:  # An unhashable name; `_usable_name` reports it.
            numberings = [None] * len(sessions)
        unnamed = [*compress(count(), map(not_, numberings))]
        if unnamed and not self._are_plainly_usable([sessions[at] for at in unnamed], [senders[at] for at in unnamed]):
            for position in unnamed:
                try:
                    self._usable_name(sessions[position], senders[position])
                except TrilogueError as error:
                    raise at_position(position, error) from None
        return numberings, senders, unnamed

    def _are_plainly_usable(self, sessions: list[Any], senders: list[Any]) -> bool:
        """Return True only if `_usable_name` accepts all these pairs. This takes no call for each."""
        if self.refusal is not None or self._has_stopped or self.rights() is not None:
            return False
        if not are_plain(sessions, SESSION_BYTES_MAX) or RESERVED in "".join(sessions):
            return False
        return are_plain(senders, SENDER_BYTES_MAX) and "".join(senders).isprintable()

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
            self.drains.wanted = OutboxRoom(messages, many.size_bytes)
            raise self._overloaded(more_messages, more_bytes, "repeat the call, which has enqueued nothing")

    def _fits(self, messages: int, size_bytes: int) -> bool:
        """Return whether there is room for this many more messages, whose contents and keys have this size."""
        size_bytes += messages * MESSAGE_OVERHEAD_BYTES
        return self.messages + messages <= self._messages_max and self.bytes + size_bytes <= self._bytes_max

    def _overloaded(self, more_messages: int, more_bytes: int, advice: str) -> Overloaded:
        size = self.bytes + more_bytes + more_messages * MESSAGE_OVERHEAD_BYTES
        text = f"the outbox is full: {self.messages + more_messages} messages, {size} bytes"
        return Overloaded(f"{text}; await client.drain(), then {advice}")

    def _usable_name(self, session: str, sender: str | None) -> str:
        """Like `writer`, but also raise if the outbox or the sender's numbering accepts no more messages."""
        if self.refusal is not None:
            raise type(self.refusal)(*self.refusal.args)
        name = self.writer(session, sender)
        if (numbering := self.numberings.get((session, name))) is not None and numbering.stopped is not None:
            raise type(numbering.stopped)(*numbering.stopped.args)
        return name

    def _name(self, session: str, sender: str) -> Numbering:
        """Return the numbering for names that `_usable_name` has accepted. Create it if needed, and cache it in `_named`."""
        if type(session) is not str or type(sender) is not str:
            session, sender = plain_text(session), plain_text(sender)
        if (named := self._named.get(sender)) is None:
            named = self._named[sender] = {}
        elif session in named:
            return named[session]
        if (numbering := self.numberings.get(names := (session, sender))) is None:
            if (sender_id := self._sender_ids.get(sender)) is None:
                sender_id = self._sender_ids[sender] = sender_id_of(sender, self.outbox_id)
            numbering = self.numberings[names] = Numbering(self.queue(session), sender, self.outbox_id, sender_id)
        named[session] = numbering
        return numbering

    def queue(self, session: str) -> SessionQueue:
        """Return the session's queue, creating it if needed."""
        queue = self.queues.get(session)
        if queue is None:
            flow = None if self.layout is None else self.flow(self.layout.log_of(session))
            queue = self.queues[session] = SessionQueue(session, flow)
        return queue

    def writer(self, session: str, sender: str | None) -> str:
        """Return the sender name if it may write to the session. This rejects a forbidden message before it is enqueued."""
        session = check_writable(session)
        name = sender if type(sender) is str and sender in self._sender_ids else self.name(sender)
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
            queue.saved = len(queue.fields) // WIDTH
            if (flow := queue.flow) is not None:
                flow.pacer.has_grown = True
                if queue.urgent > queue.submitted:
                    flow.ready(queue)
                elif not queue.queued and queue.saved > queue.sent:  # This is `ready`, inlined.
                    queue.queued = True
                    flow.waiting.append(queue)

    def wake(self) -> None:
        """Request a call of `save`, because there are messages to save or submit."""
        if not self._is_woken:
            self._is_woken = True
            self._wake()

    def route(self, partitions: int, generation: int = 0) -> None:
        """Assign each queue to its `PartitionFlow`, once the layout is known, and again after each division."""
        if (layout := Layout(partitions, generation)) == self.layout:
            return
        self.unroute()
        self.layout = layout
        for queue in self.queues.values():
            queue.flow = self.flow(layout.log_of(queue.session))
            queue.flow.ready(queue)

    def unroute(self) -> None:
        """End all flows. The messages in flight are submitted again after the next `route`."""
        for flow in self.flows.values():
            flow.end()
        self.flows.clear()
        self.layout = None
        for queue in self.queues.values():
            queue.queued = queue.hurried = False
            queue.flow = None

    def flow(self, log: int) -> PartitionFlow:
        """Return the log's `PartitionFlow`, creating it on first use."""
        flow = self.flows.get(log)
        if flow is None:
            flow = self.flows[log] = PartitionFlow(log, self)
        return flow

    # ------------------------------------------------------------------ message numbering

    def forget_idle(self) -> None:
        """Evict the numberings without pending messages, and use a new outbox id for new ones."""
        self.outbox_id = self._fresh_id()
        self._sender_ids = {}
        self._named.clear()
        kept: dict[tuple[str, str], Numbering] = {}
        for names, numbering in self.numberings.items():
            if numbering.first_n <= numbering.last_n or numbering.stopped is not None:
                kept[names] = numbering
            elif self.durable:
                self.retire(numbering)
        self.numberings = kept
        self.queues = {numbering.session: numbering.queue for numbering in kept.values()}
        self._filled_queues()

    def rename(self, queue: SessionQueue, numberings: Sequence[Numbering]) -> None:
        """Renumber these senders' messages under a new outbox id. The system must not have stored any of them."""
        if queue.flow is not None:
            queue.flow.rewind(queue, 0)
        numberings = [numbering for numbering in numberings if numbering.stopped is None]
        suspect = any(numbering.outbox_id == self.outbox_id for numbering in numberings)
        outbox_id = self._fresh_id()
        for numbering in numberings:
            self.retire(numbering)
            numbering.outbox_id = outbox_id
            numbering.sender_id = sender_id_of(numbering.sender, outbox_id)
        queue.renumber(numberings)
        queue.conflicted = tuple(one for one in queue.conflicted if one.stopped is None and one not in numberings)
        queue.early.clear()
        queue.saved = 0
        if queue.fields and not queue.dirty:
            queue.dirty = True
            self.dirty.append(queue)
            self.wake()
        if suspect:
            self.forget_idle()

    def stop(self, numbering: Numbering, error: TrilogueError) -> None:
        """Fail the sender's messages in the session, and refuse new ones. None of the queue's messages may be in flight."""
        numbering.stopped = error
        self._has_stopped = True
        self._named.clear()
        self._refuse(numbering.queue, lambda message: message.numbering is numbering, error)

    # ------------------------------------------------------------------ hooks for `FileOutbox`

    def settled(self, queue: SessionQueue) -> None:
        """Handle newly settled messages of this queue. The outbox file may no longer need the batches that hold them."""

    def give_up(self, queue: SessionQueue, ticket: int, notify: OnDurable) -> None:
        """Record that a message was given up. Call `notify` once its number would also be skipped after a restart."""
        notify(None)

    def retire(self, numbering: Numbering) -> None:
        """Record that no more messages get a number of this numbering under its current outbox id."""

    def left_behind(self, messages: int) -> TrilogueError:
        """Return the error for messages that are still pending when the client closes."""
        return Unsent(messages)

    # ------------------------------------------------------------------ backpressure and closing

    def has_room(self, wanted: OutboxRoom) -> bool:
        """Return whether there is room for a message of any size, and for `wanted`."""
        if self._attached and self._attached_bytes() > self.limits.attached_bytes_high:
            return False
        if wanted.messages and not self._fits(*wanted):
            return False
        has_bytes = self.bytes + self._size_bytes_max + KEY_BYTES_MAX <= self._bytes_max
        return (self.messages < self._messages_max and has_bytes) or not self.messages

    @property
    def is_half_empty(self) -> bool:
        """Whether the outbox is at most half full."""
        return self.messages <= self._messages_max // 2 and self.bytes <= self._bytes_max // 2

    def flush(self, waiter: Waiter, queues: Iterable[SessionQueue] | None = None) -> None:
        """Resolve `waiter` when the messages now in `queues` (default: all) are settled.

        If any of them fails meanwhile, `waiter` gets the error.
        """
        flush = Flush(waiter)
        for queue in self._filled_queues() if queues is None else queues:
            if queue.fields:
                flush.queues_left += 1
                queue.mark_urgent()
                if queue.flow is not None:
                    queue.flow.ready(queue)
                queue.flushes = [*(queue.flushes or ()), (queue.urgent, flush)]
        if not flush.queues_left:
            flush.passed()

    def _filled_queues(self) -> Iterable[SessionQueue]:
        """Return the queues that may have messages. The cost depends only on those that were used since the last call."""
        self.filled = {queue: None for queue in self.filled if queue.fields or queue.dirty}
        return self.filled

    @property
    def given_up(self) -> int:
        """The number of given-up messages whose numbers the system has not skipped yet."""
        return sum(len(queue.refusals) for queue in self.queues.values())

    @property
    def has_posts(self) -> bool:
        """Whether a message of this process's `post` or `send` is pending."""
        waiters = (waiter for queue in [*self.queues.values()] for waiter in queue.fields[WAITER::WIDTH])
        return any(post_future_of(waiter) is not None for waiter in waiters)

    def refuse_unsaved(self, queues: Iterable[SessionQueue], error: TrilogueError) -> int:
        """Fail the unsaved messages of these queues, free their numbers, and return their count."""
        before = self.messages
        for queue in queues:
            if queue.saved < queue.messages:
                unsaved = {message.ticket for message in messages_in(queue.fields[queue.saved * WIDTH :])}
                queue.dirty = False
                self._refuse(queue, lambda message, unsaved=unsaved: message.ticket in unsaved, error)  # type: ignore[misc]
        self.drains.wake()
        return before - self.messages

    def _refuse(self, queue: SessionQueue, is_refused: Callable[[PendingMessage], bool], error: TrilogueError) -> None:
        """Remove and fail some messages that are not in flight. They must be the last ones of their senders."""
        refused = queue.remove(is_refused)
        for message in refused:
            message.numbering.last_n -= 1
            self.messages -= 1
            self.bytes -= message.size_bytes
            queue.fail_flushes(message.ticket, error)
        queue.tidy()
        for message in refused:
            if queue.refusals.pop(message.ticket, None) is not GIVEN_UP_BEFORE:
                self.failures.fail(message, error)

    def shut(self, refusal: TrilogueError) -> None:
        """Refuse all new messages. Messages that are already enqueued are still processed."""
        self.refusal = refusal
        self._named.clear()
        self.drains.fail(refusal)

    def drop_waiters(self) -> None:
        """Stop notifying anybody, because the waiters' event loop will not run again. The messages stay."""
        self.drains = Drains(self)
        for queue in self.queues.values():
            queue.flushes = None
            for at in range(WAITER, len(queue.fields), WIDTH):
                if (future := post_future_of(queue.fields[at])) is None:
                    queue.fields[at] = None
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
            if not queue.fields:
                continue
            messages, queue.fields = messages_in(queue.fields), []
            queue.saved = queue.sent = 0
            queue.fail_flushes(0, error)
            queue.tidy()
            for message in messages:
                waiter = message.waiter
                refusal = queue.refusals.get(message.ticket)
                if (future := post_future_of(waiter)) is not None:
                    if refusal is None:
                        left[future] = None
                    elif refusal is not GIVEN_UP_BEFORE:
                        self.failures.fail(message, refusal)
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
