"""The outbox: accepts a client's messages, bounds their total size, and keeps them until they have an outcome. Pure.

A message is routed to the `PartitionFlow` of its log as it is enqueued, and that flow submits it. The outbox keeps no object
for a session or a sender, and apart from a future for each `post`, it does no Python call for a message. ``durable`` adds a
file, and ``deadlines`` gives up messages that take too long.

A *given-up* message already has its error, in `refusals`. If it has a number, it stays pending until the log has skipped that
number, because it may turn out to be stored.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import cache
from itertools import chain, compress, count, repeat
from math import inf
from operator import not_
from typing import Any, Final

from trilogue import wire
from trilogue.actors.protocol import ids
from trilogue.actors.protocol.errors import (
    ConflictingKey,
    ConflictingRetry,
    Forbidden,
    GivenUp,
    Overloaded,
    ProofOfLoss,
    TrilogueError,
    Unsent,
    UsageError,
)
from trilogue.actors.protocol.format.headers import Content, HeadedBody
from trilogue.actors.protocol.format.refusals import Code, error_of
from trilogue.actors.protocol.ids import SLOTS, slot_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.rights import Rights
from trilogue.client.outbox.bulk_input import ManyMessages, as_bytes
from trilogue.client.outbox.bulk_posts import BulkPost, StoredMessages, Waiter
from trilogue.client.outbox.bulk_window import BulkWindow
from trilogue.client.outbox.drains import Drains, OutboxRoom
from trilogue.client.outbox.failures import AnyFuture, PostFailures, post_future_of
from trilogue.client.outbox.heads import Heads
from trilogue.client.outbox.input_sizes import at_position, check_capacity, check_size
from trilogue.client.outbox.parcels import (
    MESSAGE_OVERHEAD_BYTES,
    OWNER,
    WIDTH,
    Attachment,
    Parcel,
    PendingMessage,
    Prepare,
    SealedRows,
    Stream,
    messages_in,
)
from trilogue.client.outbox.partition_flow import PartitionFlow, StreamQueue
from trilogue.client.outbox.submit_pacing import Pacer

GIVEN_UP_BEFORE: Final = GivenUp("this message was given up, and that was already reported", False)
"""The entry in `refusals` for a message whose failure this or a previous process has reported."""
_SHORT_CHARACTERS_MAX: Final = min(ids.SESSION_BYTES_MAX, ids.SENDER_BYTES_MAX) // 4
_NAME_REFUSALS: Final = Code.FORBIDDEN, Code.INVALID_SESSION, Code.INVALID_SENDER
_WITHOUT_RECORD: Final = *_NAME_REFUSALS, Code.OUT_OF_ORDER, Code.CONFLICTING_RETRY

type OnDurable = Callable[[TrilogueError | None], None]
"""A callback that receives None once a change is durable, or the error that prevents this."""


class _Flush:
    """A `flush` call, which waits for all messages up to `ticket`, and fails if one of them fails meanwhile."""

    def __init__(self, ticket: int, waiter: Waiter) -> None:
        self.ticket = ticket
        self.waiter = waiter
        self.error: TrilogueError | None = None


class Outbox:
    """The outbox in memory. `sender` is the default sender name, and `fresh_id` returns random text.

    It calls `wake` once when there are messages to save or to submit, and the owner must then call `save` soon.
    """

    durable = False

    def __init__(
        self, limits: Limits, fresh_id: Callable[[], str], wake: Callable[[], object], sender: str | None = None
    ) -> None:
        self.limits = limits
        self.messages = 0
        self.bytes = 0
        self.last_ticket = 0
        self.last_n = 0
        self.sendable_n: float = inf  # No higher number may be submitted yet.
        self.bulk_calls = 0  # The number of `post_many` calls that have ever been enqueued.
        self.streams: dict[int, Stream] = {}  # Those that get new messages, by role.
        self.refusals: dict[int, TrilogueError] = {}  # By ticket, like the next.
        self.attachments: dict[int, Attachment] = {}
        self.former: dict[int, tuple[str, int]] = {}  # By number: the origin and the number in a file of an earlier format.
        self.refusal: TrilogueError | None = None  # If set, new messages are refused with this error.
        self.trouble = ""  # The reason why saving currently fails, or "".
        self.rights: Callable[[], Rights | None] = lambda: None  # Returns the rights of the client's token.
        self.on_trouble: Callable[[], object] = lambda: None  # Called when `trouble` changes.
        self.new_pacer: Callable[[], Pacer] = Pacer  # The default never delays.
        self.prepare: Prepare = lambda _message, _attachment: False
        self.heads = Heads()
        self.window = BulkWindow()
        self.failures = PostFailures()
        self.drains = Drains(self)
        self.layout: Layout | None = None  # Known once the system has been reached.
        self.flows: dict[int, PartitionFlow] = {}  # By log.
        self._unrouted = PartitionFlow(-1, self)  # Has all messages while the layout is unknown.
        self._flow_of_slot = cache(self._find_flow)
        self._is_divided = False  # Whether the layout has several partitions.
        self._only_flow: PartitionFlow | None = None  # Set while one flow takes all messages, and refuses none.
        # Caches of the names that are known to be usable, each bounded by `lanes_max`.
        self._flows_by_session: dict[str, PartitionFlow] = {}
        self._senders: dict[str | None, str] = {}
        self._has_stopped = False  # Whether any flow has stopped.
        self._flushes: deque[_Flush] = deque()
        self._watchers: dict[int, list[Waiter]] = {}  # By ticket.
        self._sender = sender
        self._fresh_id = fresh_id
        self._wake = wake
        self._is_woken = False
        self._body_bytes_max = limits.body_bytes_max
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
        headers: bytes = b"",
    ) -> PartitionFlow:
        """Enqueue a message under the next ticket, and return its flow. This is the hot path of `post`.

        `awaited` means that the caller waits for the outcome before its next message. `key` must already be validated, and
        `headers` packed, unless `body` has them. Raises the same errors as `Client.post`, without enqueueing anything.
        """
        name = self._sender if sender is None else sender
        # With many names, this sufficient test costs less than a look-up in the caches.
        if (
            (flow := self._only_flow) is None
            or type(session) is not str
            or type(name) is not str
            or not (0 < len(session) <= _SHORT_CHARACTERS_MAX and session[0] != ids.RESERVED[0] and session.isprintable())
            or not (sender is None or (0 < len(name) <= _SHORT_CHARACTERS_MAX and name.isprintable()))
        ):
            try:
                name = self._senders.get(sender)
                flow = self._flows_by_session.get(session) if type(session) is str else None
            except TypeError:  # `_admit` reports an unhashable name.
                name = flow = None
            if name is None or flow is None:
                session, name, flow = self._admit(session, sender, name, flow)
        if type(body) is not bytes:
            body, headers = (body.body, body.headers) if type(body) is HeadedBody else (as_bytes(body), headers)
        size = len(body) + len(headers)
        key_bytes = 0 if key is None else len(key.encode())
        messages, all_bytes = self.messages + 1, self.bytes + size + key_bytes + MESSAGE_OVERHEAD_BYTES
        if size > self._body_bytes_max or messages > self._messages_max or all_bytes > self._bytes_max:
            self.check_room(0, 0, size, key_bytes)
        self.messages, self.bytes = messages, all_bytes
        self.last_ticket = ticket = self.last_ticket + 1
        flow.fields += (ticket, session, name, now_us, body, key, headers, size + key_bytes, waiter)
        if awaited:
            # Submit the outbox's only message directly, which skips an iteration of the event loop.
            if messages == 1 and not self.durable and flow.submit_now():
                return flow
            flow.pacer.awaited += 1
            flow.urgent.add(session)
        flow.pacer.has_grown = True
        if not self._is_woken:
            self._is_woken = True
            self._wake()
        return flow

    def enqueue_many(self, many: ManyMessages, future: Waiter, now_us: int, *, is_urgent: bool = False) -> range:
        """Enqueue all messages of a `post_many` or none, and return their tickets. `many` must come from `check_names`."""
        if self.refusal is not None or self._has_stopped:
            self.check_names(many)
        self.check_room_for_many(0, 0, many)
        sessions = many.sessions
        tickets = range(self.last_ticket + 1, self.last_ticket + 1 + len(sessions))
        post = BulkPost(future, tickets.start, len(tickets))
        if not tickets:
            post.count(0)
            return tickets
        self.last_ticket = tickets[-1]
        self.bulk_calls += 1
        self.messages += len(tickets)
        self.bytes += many.size_bytes + MESSAGE_OVERHEAD_BYTES * len(tickets)
        senders, keys, headers = many.senders or repeat(many.sender), many.keys or repeat(None), many.headers or repeat(b"")
        rows: Any = zip(tickets, sessions, senders, repeat(now_us), many.bodies, keys, headers, many.sizes, repeat(post))
        if not self._is_divided:
            flow = self.flow_of(sessions[0])
            flow.fields += chain.from_iterable(rows)
            flow.urgent.update(sessions if is_urgent else ())
        else:
            flows = self._flows_of(sessions)
            for flow, row in zip(flows, rows, strict=True):
                flow.fields += row
            for flow, session in zip(flows, sessions, strict=True) if is_urgent else ():
                flow.urgent.add(session)
        for flow in self.flows.values():
            flow.pacer.has_bulk = True
        self.wake()
        return tickets

    def enqueue_attached(
        self,
        attachment: Attachment,
        session: str,
        body: Content,
        sender: str | None,
        waiter: Waiter,
        now_us: int,
        key: str | None,
    ) -> PartitionFlow:
        """Like `enqueue`, for a message with an attachment. Attachments have their own bounds."""
        if (size := self._attached_bytes()) >= self.limits.attached_bytes_max:
            text = f"the outbox is full: its calls have {size:,} bytes of large arguments"
            raise Overloaded(f"{text}; await client.drain(), then make the call again")
        flow = self.enqueue(session, body, sender, waiter, now_us, key)
        self.attachments[self.last_ticket] = attachment
        flow.hurry()
        return flow

    def _attached_bytes(self) -> int:
        """Return the size of all attachments, counting shared parts once."""
        distinct = {id(one.parts): one.parts for one in self.attachments.values()}
        return sum(len(part) for parts in distinct.values() for part in parts)

    def wake(self) -> None:
        """Request a call of `save`, because there are messages to save or submit."""
        if not self._is_woken:
            self._is_woken = True
            self._wake()

    def save(self) -> None:
        """Do what `wake` has asked for before the flows submit. In memory, there is nothing to save."""
        self._is_woken = False

    # ------------------------------------------------------------------ checking names and room

    def check(self, session: str, body: bytes, sender: str | None) -> bytes:
        """Validate the names and the body's type, and return the body as bytes. Thread-safe."""
        try:
            is_known = session in self._flows_by_session and sender in self._senders
        except TypeError:
            is_known = False
        if not is_known:
            self.writer(session, sender)
        return body if type(body) is bytes else as_bytes(body)

    def check_names(self, many: ManyMessages) -> ManyMessages:
        """Raise unless each message's sender may post to its session. Return the messages with plain names. Thread-safe."""
        if self.refusal is not None:
            raise type(self.refusal)(*self.refusal.args)
        sessions, senders = many.sessions, many.senders
        sender = self.name(many.sender) if senders is None else self._sender if many.sender is None else many.sender
        if senders is not None and None in senders:
            senders = [sender if one is None else one for one in senders]
        if sessions and not self._are_usable(sessions, senders or [sender]):
            for position, session, name in zip(count(), sessions, senders or repeat(sender)):
                try:
                    self._check_usable(session, name)
                except TrilogueError as error:
                    raise at_position(position, error) from None
            sessions, senders = [*map(ids.plain_text, sessions)], senders and [*map(ids.plain_text, senders)]
        return many._replace(sessions=sessions, sender=sender, senders=senders)

    def _are_usable(self, sessions: Sequence[Any], senders: Sequence[Any]) -> bool:
        """Return True only if `_check_usable` accepts each pair of these names. Without rights, that takes no call for each."""
        if self._has_stopped or not ids.are_plain(sessions, ids.SESSION_BYTES_MAX) or ids.RESERVED in "".join(sessions):
            return False
        if not ids.are_plain(senders, ids.SENDER_BYTES_MAX) or not "".join(senders).isprintable():
            return False
        if (rights := self.rights()) is None:
            return True
        new_sessions = {*sessions}.difference(self._flows_by_session)
        return not any(map(rights.write_refusal, new_sessions, repeat(senders[0]))) and not any(
            map(rights.write_refusal, repeat(sessions[0]), {*senders})
        )

    def _check_usable(self, session: str, sender: str | None) -> None:
        """Like `writer`, but also raise if the outbox or the session's flow accepts no more messages. Thread-safe."""
        if (refusal := self.refusal) is None:
            self.writer(session, sender)
            flow = self.flows.get(self.layout.log_of(session)) if self._has_stopped and self.layout is not None else None
            refusal = flow.stopped if flow is not None else None
        if refusal is not None:
            raise type(refusal)(*refusal.args)

    def _admit(
        self, session: str, sender: str | None, name: str | None, flow: PartitionFlow | None
    ) -> tuple[str, str, PartitionFlow]:
        """Check the names of which `enqueue` has found no cached `name` or `flow`, and cache them."""
        is_restricted = self.rights() is not None
        if self.refusal is not None or self._has_stopped or is_restricted:
            self._check_usable(session, sender)
        if flow is None:
            session = ids.check_writable(session)
            if len(self._flows_by_session) >= self.limits.lanes_max:
                self._flows_by_session.clear()
            flow = self._flows_by_session[session] = self.flow_of(session)
            self._only_flow = None if self._is_divided or is_restricted else flow
        if name is None:
            name = self.name(sender)
            if len(self._senders) >= self.limits.lanes_max:
                self._senders.clear()
            self._senders[None if sender is None else name] = name
        return session, name, flow

    def forget_names(self) -> None:
        """Have the names of the next messages checked, because they may be refused or routed differently now."""
        self._flows_by_session.clear()
        self._senders.clear()
        self._only_flow = None

    def writer(self, session: str, sender: str | None) -> str:
        """Return the sender name if it may write to the session. This rejects a forbidden message before it is enqueued."""
        session, name = ids.check_writable(session), self.name(sender)
        rights = self.rights()
        if rights is not None and (refusal := rights.write_refusal(session, name)):
            raise Forbidden(refusal)
        return name

    def name(self, sender: str | None) -> str:
        """Return the validated sender name, or the default for None. Raises `InvalidSender` or `UsageError`."""
        if sender is not None:
            return ids.check_sender(sender)
        if self._sender is None:
            raise UsageError("the message has no sender: use Client(sender=NAME), or sender=NAME in the call")
        return self._sender

    def check_room(self, more_messages: int, more_bytes: int, body_bytes: int, key_bytes: int) -> None:
        """Raise `MessageTooLarge` or `Overloaded` if the message does not fit.

        `more_messages` and `more_bytes` count the posts that are not enqueued yet.
        """
        check_size(body_bytes, self.limits)
        if not self._fits(more_messages + 1, more_bytes + body_bytes + key_bytes):
            raise self._overloaded(more_messages, more_bytes, "send the message again")

    def check_room_for_many(self, more_messages: int, more_bytes: int, many: ManyMessages) -> None:
        """Like `check_room`. The next `drain` waits until the messages fit. Raises `InvalidBatch` if they never can."""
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

    def has_room(self, wanted: OutboxRoom) -> bool:
        """Return whether there is room for a message of any size, and for `wanted`."""
        if self.attachments and self._attached_bytes() > self.limits.attached_bytes_high:
            return False
        if wanted.messages and not self._fits(*wanted):
            return False
        return self._fits(1, self._body_bytes_max + ids.KEY_BYTES_MAX) or not self.messages

    @property
    def is_half_empty(self) -> bool:
        """Whether the outbox is at most half full."""
        return self.messages <= self._messages_max // 2 and self.bytes <= self._bytes_max // 2

    # ------------------------------------------------------------------ routing

    def route(self, partitions: int, generation: int = 0) -> None:
        """Give each message to the flow of its log, once the layout is known, and again after each division."""
        if (layout := Layout(partitions, generation)) != self.layout:
            self._reroute(layout)

    def renew_flows(self) -> None:
        """Replace all flows, for new links. The layout stays, because one flow cannot keep several logs' parcels in order."""
        self._reroute(self.layout)

    def _reroute(self, layout: Layout | None) -> None:
        ended = self.all_flows
        self.layout, self.flows, self._unrouted = layout, {}, PartitionFlow(-1, self)
        self._is_divided = layout is not None and layout.partitions > 1
        self._flow_of_slot.cache_clear()
        self.forget_names()
        parcels = sorted((one for flow in ended for one in flow.parcels), key=lambda one: one[1].columns.ns[0])
        for stream in {*self.streams.values(), *(stream for stream, _ in parcels)}:
            # A child of a division has only the records of its own sessions.
            acked = sorted(stream.acked.values())
            stream.acked = {layout.log_of(last[1]) if layout else at: last for at, last in enumerate(acked)}
        for stream, parcel in parcels:
            rows: dict[PartitionFlow, list[int]] = {}
            for row, flow in enumerate(self._flows_of(parcel.columns.sessions)):
                rows.setdefault(flow, []).append(row)
            for flow, own in rows.items():
                flow.add(stream, Parcel(parcel.columns.take(own), parcel.submissions))
        for message in sorted(message for flow in ended for message in messages_in(flow.fields)):
            self.flow_of(message.session).fields += message[:WIDTH]
        self._flows_by_session.clear()  # The messages of a previous process were not checked against this token's rights.
        for flow in ended:
            flow.closed()
            flow.drop_after(0)

    @property
    def all_flows(self) -> list[PartitionFlow]:
        """The flows that may have messages. Thread-safe."""
        return [self._unrouted] if self.layout is None else [*self.flows.values()]

    def flow(self, log: int) -> PartitionFlow:
        """Return the log's flow, creating it on first use."""
        flow = self.flows.get(log)
        if flow is None:
            flow = self.flows[log] = PartitionFlow(log, self)
        return flow

    def flow_of(self, session: str) -> PartitionFlow:
        """Return the flow of a valid session."""
        return self._flow_of_slot(slot_of(session) if self._is_divided else 0)

    def _find_flow(self, slot: int) -> PartitionFlow:
        return self._unrouted if self.layout is None else self.flow(self.layout.logs[slot * self.layout.partitions // SLOTS])

    def _flows_of(self, sessions: Sequence[str]) -> list[PartitionFlow]:
        """Like `flow_of`, for usable sessions. Each distinct name is hashed once, unless it is cached."""
        known = self._flows_by_session
        if len(known) + len(sessions) > self.limits.lanes_max:
            known.clear()
        flows: list[Any] = [*map(known.get, sessions)]
        if all(flows):
            return flows
        new = {*compress(sessions, map(not_, flows))}
        known.update(zip(new, map(self._flow_of_slot, map(slot_of, new)), strict=True))
        return [*map(known.__getitem__, sessions)]

    def stream(self, role: int) -> Stream:
        """Return the stream that gets the new messages of this role, creating it on first use."""
        if (stream := self.streams.get(role)) is None:
            stream = self.streams[role] = Stream(self._fresh_id())
        return stream

    # ------------------------------------------------------------------ outcomes

    def settle(self, flow: PartitionFlow, stream: Stream, parcel: Parcel, acked: wire.Acked) -> None:
        """Give the messages of a parcel, which has left its lane, their outcomes."""
        columns, seqs, refusals = parcel.columns, acked.seqs, self.refusals
        if acked.notes or 0 in seqs or not stream.secret or (refusals and not refusals.keys().isdisjoint(columns.tickets)):
            self._settle_each(flow, stream, parcel, acked)
        else:
            stream.acked[flow.log] = columns.ns[-1], columns.sessions[-1]
            stream.leads_in.add(flow.log)
            self.heads.note_all(columns.sessions, seqs)
            self._remove(columns.tickets, parcel.size_bytes)
            self.settled(columns.ns)
            details = stream.origin, acked.copies, acked.epoch, acked.machines
            StoredMessages(columns.tickets, columns.sessions, seqs, columns.senders, columns.ns, details).report(columns.owners)
            if self._flushes or self.drains.waiting:
                self._progressed()

    def _settle_each(self, flow: PartitionFlow, stream: Stream, parcel: Parcel, acked: wire.Acked) -> None:
        notes = {note.row: note for note in acked.notes}
        moved: list[int] = []
        kept: list[int] = []
        settled: list[PendingMessage] = []
        for row, (message, seq) in enumerate(zip(parcel.columns.messages(), acked.seqs, strict=True)):
            _, code, text, number = notes.get(row, (row, 0, "", 0))
            if code in (Code.OUT_OF_ORDER, Code.CONFLICTING_RETRY):
                self.end_stream(stream)
            elif code not in _WITHOUT_RECORD and stream.secret:
                stream.acked[flow.log] = message.n, message.session
                if seq and row not in notes:
                    stream.leads_in.add(flow.log)
            if code == Code.OUT_OF_ORDER:
                moved.append(row)
                continue
            settled.append(message)
            if seq and not code:
                # The client's own retries are no duplicates, unlike a message that a copy of its outbox file has stored.
                is_duplicate = number == wire.REPEATED_KEY or (number > 0 and parcel.submissions == 1)
                origin, n = (stream.origin, message.n) if stream.secret else self.former[message.n]
                names = message.session, seq, message.sender, message.sender + origin, n
                self.heads.note(message.session, seq)
                if (waiter := message.waiter) is not None and not waiter.done():
                    waiter.set_result(Ack(*names, acked.copies, acked.epoch, is_duplicate, acked.machines))
            elif (refusal := self.refusals.get(message.ticket)) is not None:
                self.fail(message, refusal)
            else:
                skipped = f"message {message.n} of this outbox had been given up or refused: send it again"
                error = error_of(code, text) if code else ConflictingRetry(skipped)
                if isinstance(error, ConflictingKey):
                    error._original_seq = number
                elif code in _NAME_REFUSALS:
                    kept.append(row)
                self.fail(message, error)
        if kept:
            self.keep(stream, parcel.columns.take(kept))
        if moved:
            stream.successor = stream.successor or Stream(self._fresh_id())
            flow.add(stream.successor, Parcel(columns := parcel.columns.take(moved)))
            self.changed(columns.ns)
        self.forget(settled)

    def end_stream(self, stream: Stream) -> None:
        """Give no new message to this stream, whose numbers somebody else may have used."""
        self.streams = {role: one for role, one in self.streams.items() if one is not stream}

    def report_restore(self, flow: PartitionFlow, lane: StreamQueue, text: str) -> None:
        """Give up the messages of the lane and the open rows that have waiters. The log has refused those in flight."""
        messages = [message for parcel in lane.parcels for message in parcel.columns.messages()]
        messages += messages_in(flow.fields)
        refusal = ProofOfLoss(f"{text}: this message was not stored; send it again to continue without them")
        awaited = [one.ticket for one in messages if (waiter := one.waiter) is not None and not waiter.done()]
        self.refusals = dict.fromkeys(awaited, refusal) | self.refusals
        if not awaited:
            self.failures.add("earlier messages", ProofOfLoss(f"{text}: later messages follow without them"))

    def stop(self, flow: PartitionFlow, error: TrilogueError) -> None:
        """Fail all messages of a flow, none of which may be in flight, and refuse new ones. A file keeps those that it has."""
        flow.stopped = error
        self._has_stopped = True
        self.forget_names()
        messages, parts = flow.drop_after(0)
        for stream, columns in parts:
            self.keep(stream, columns)
        self.refuse([*(message for _, columns in parts for message in columns.messages()), *messages], error)

    def refuse(self, messages: list[PendingMessage], error: TrilogueError) -> None:
        """Fail and forget messages that have left their flows."""
        for message in messages:
            self.fail(message, GIVEN_UP_BEFORE if self.refusals.get(message.ticket) is GIVEN_UP_BEFORE else error)
        self.forget(messages)

    def fail(self, message: PendingMessage, error: TrilogueError) -> None:
        """Report a message's failure to its waiter, and to the flushes that wait for it."""
        if error is not GIVEN_UP_BEFORE:
            for flush in self._flushes:
                if flush.ticket >= message.ticket:
                    flush.error = flush.error or error
            self.failures.fail(message, error)

    def forget(self, messages: list[PendingMessage]) -> None:
        """Stop counting messages that have left their flows, and have their outcomes."""
        for message in messages:
            self.refusals.pop(message.ticket, None)
        self._remove([message.ticket for message in messages], sum(message.size_bytes for message in messages))
        self.settled(sorted(message.n for message in messages if message.n))
        self._progressed()

    def _remove(self, tickets: list[int], size_bytes: int) -> None:
        self.messages -= len(tickets)
        self.bytes -= size_bytes + MESSAGE_OVERHEAD_BYTES * len(tickets)
        for ticket in self.attachments.keys() & tickets if self.attachments else ():
            del self.attachments[ticket]
        for ticket in self._watchers.keys() & tickets if self._watchers else ():
            for waiter in self._watchers.pop(ticket):
                if not waiter.done():
                    waiter.set_result(None)

    def _progressed(self) -> None:
        flushes = self._flushes
        while flushes and not any(flow.has_upto(flushes[0].ticket) for flow in self.all_flows):
            if not (flush := flushes.popleft()).waiter.done():
                if flush.error is None:
                    flush.waiter.set_result(None)
                else:
                    flush.waiter.set_exception(flush.error)
        if self.drains.waiting:
            self.drains.wake()

    # ------------------------------------------------------------------ waiting for outcomes

    def flush(self, waiter: Waiter) -> None:
        """Resolve `waiter` when all present messages are settled. If any of them fails meanwhile, `waiter` gets the error."""
        self._flushes.append(_Flush(self.last_ticket, waiter))
        for flow in self.all_flows:
            flow.hurry(is_overtaking=False)
        self._progressed()
        if self._flushes:
            self.wake()

    def watch(self, session: str, ticket: int, waiter: Waiter) -> None:
        """Hurry a session's messages, and resolve `waiter` when this pending one has left, for whatever reason."""
        self._watchers[ticket] = [*(one for one in self._watchers.get(ticket, ()) if not one.done()), waiter]
        flow = self.flow_of(session)
        flow.urgent.update([session] if flow.fields else ())
        flow.urgent_n = self.last_n
        self.wake()

    # ------------------------------------------------------------------ hooks for `FileOutbox`

    def settled(self, ns: Sequence[int]) -> None:
        """Note that the messages with these ascending numbers are no longer pending."""

    def changed(self, ns: Sequence[int]) -> None:
        """Note that these messages have changed their stream. They must not be submitted before the file records that."""

    def keep(self, stream: Stream, columns: SealedRows) -> None:
        """Leave these messages, which are about to fail, to a next process. It may have another token or another system."""

    def give_up(self, ns: Collection[int], notify: OnDurable) -> None:
        """Call `notify` once these given-up messages would also be skipped after a restart."""
        notify(None)

    def left_behind(self, messages: int) -> TrilogueError:
        """Return the error for messages that are still pending when the client closes."""
        return Unsent(messages)

    # ------------------------------------------------------------------ closing

    def _owners(self) -> Iterable[Any]:
        for flow in self.all_flows:
            yield from flow.fields[OWNER::WIDTH]
            for _, parcel in flow.parcels:
                yield from parcel.columns.owners

    @property
    def has_posts(self) -> bool:
        """Whether a message of this process's `post` or `send` is pending. Thread-safe."""
        return any(post_future_of(owner) is not None for owner in self._owners())

    def shut(self, refusal: TrilogueError) -> None:
        """Refuse all new messages. Messages that are already enqueued are still processed."""
        self.refusal = refusal
        self.forget_names()
        self.drains.fail(refusal)

    def drop_waiters(self) -> None:
        """Stop notifying anybody, because the waiters' event loop will not run again. The messages stay."""

        def dropped(owner: Any) -> Any:
            if (future := post_future_of(owner)) is None:
                return None
            with suppress(RuntimeError):  # A closed loop refuses the future's callbacks.
                future.cancel()
            return owner

        self.drains = Drains(self)
        self._flushes.clear()
        self._watchers.clear()
        for flow in self.all_flows:
            flow.fields[OWNER::WIDTH] = map(dropped, flow.fields[OWNER::WIDTH])
            for _, parcel in flow.parcels:
                parcel.columns.owners[:] = map(dropped, parcel.columns.owners)

    def fail_rest(self, cause: TrilogueError | None = None) -> list[AnyFuture]:
        """Fail all pending waiters because the client is closing. `cause` is why it has closed itself.

        Return the futures of the posts that remain without an outcome.
        """
        error = self.left_behind(self.messages)
        if cause is not None:
            error = type(cause)(f"{cause}; {error}")
        messages: list[PendingMessage] = []
        for flow in self.all_flows:
            flow.closed()
            open_rows, parts = flow.drop_after(0)
            messages += [*open_rows, *(message for _, columns in parts for message in columns.messages())]
        left: dict[AnyFuture, None] = {}
        for message in sorted(messages):
            waiter = message.waiter
            refusal = self.refusals.get(message.ticket)
            if (future := post_future_of(waiter)) is not None:
                if refusal is None:
                    left[future] = None
                elif refusal is not GIVEN_UP_BEFORE:
                    self.failures.fail(message, refusal)
            if waiter is not None and not waiter.done():
                waiter.set_exception(error)
        for flush in self._flushes:
            flush.error = flush.error or error
        self.refusals.clear()
        self._remove([message.ticket for message in messages], sum(message.size_bytes for message in messages))
        self._progressed()
        return [*left]
