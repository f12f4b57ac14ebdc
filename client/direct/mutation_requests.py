"""Sends mutations (``protocol.sequencing.mutations``) for atomic batches, deletions, edits and gateways, bypassing the outbox.

- Like any request, a mutation is retried until its deadline. This is safe because each number is applied only once.
- If the caller supplies no number, the mutation is sent under a random sender id, called a *channel*. A channel has one
  mutation in flight at a time. A mutation's number consists of a *producer epoch* and a count, and a channel starts a new epoch
  for each mutation. The count restarts in each epoch, so the client need not know its last number in any session.
- A CREATE is sent under the reserved producer name `_CREATOR`. The log keeps each sender's last number permanently, so the
  *creator* of a session needs no separate record. It is the sender that has a number under that name in the session's current
  generation (`life`).
- The DELETE of a `forget` is sent under the reserved producer name `_FORGETTER`, so that imports and restores recognize it. If
  the session is deleted already, an APPEND without a body leaves the same mark for the life that has ended.

`Batches` first waits for the outcomes of the messages that this client has posted to the session.

- A batch with an idempotency key is sent as the only mutation of a producer that is named after the key. So a repeat is
  recognized, whichever process sends it, and a new generation frees the key. A partial deletion keeps the generation. If it has
  removed the key's batch, the key's next batch uses the producer's next epoch.
- If a batch without a key gets no response, the next call with the same arguments reuses its channel, and so is a repeat.

To erase all of one sender's messages, the stores must find them, because only they know who sent a trimmed message.
"""

import asyncio
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Set
from functools import partial
from itertools import islice
from time import time_ns
from typing import Final, NamedTuple

import msgpack

from trilogue import wire
from trilogue.actors.protocol import errors
from trilogue.actors.protocol.errors import (
    ConflictingKey,
    InvalidBatch,
    InvalidHeaders,
    InvalidSession,
    MessageTooLarge,
    ProtocolError,
    SessionClosed,
    Unavailable,
    UnexpectedSeq,
)
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.headers import (
    BatchHeaders,
    Content,
    HeadedBody,
    compared_headers,
    pack_headers,
    unpack_headers,
)
from trilogue.actors.protocol.format.idempotency_keys import digest_of
from trilogue.actors.protocol.format.records import Properties
from trilogue.actors.protocol.ids import (
    OUTBOX_ID_HEX_DIGITS,
    POSITIONS,
    RELAYED,
    check_key,
    check_writable,
    producer_id_of,
    sender_id_of,
)
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.sequencing import mutations
from trilogue.actors.protocol.sequencing.mutations import (
    ANY,
    APPEND,
    BATCH_MESSAGES_MAX,
    DELETE,
    REPLACE,
    Mutation,
    MutationOutcome,
    MutationResult,
    check_batch,
    number_of,
    producer_of_key,
)
from trilogue.client.calls import tracer
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import SEQ_MAX, History, check_count, check_head
from trilogue.client.outbox.bulk_input import as_bytes
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.reading.bulk import BulkReader, PartitionStores

_CREATOR: Final = "\N{CROWN} creator"  # Outside Latin-1, so no Producer-Id header can name it. Never change it.
_FORGETTER: Final = "\N{WASTEBASKET} forgetter"  # Likewise.
_CHANNEL_BYTES: Final = (OUTBOX_ID_HEX_DIGITS - len(RELAYED)) // 2
IMPOSSIBLE_HEAD: Final = 2**63 - 1
_OF_CREATE: Final[dict[int, int]] = {
    MutationOutcome.DUPLICATE: MutationOutcome.DONE,
    MutationOutcome.STALE: MutationOutcome.EXISTS,
    MutationOutcome.OTHER_BODY: MutationOutcome.EXISTS,
}
UNANSWERED_BATCHES_MAX: Final = 1_024
"""The maximum number of keyless batches that a client remembers because they got no response."""
ERASURES_AT_ONCE_MAX: Final = 32


class Channel(NamedTuple):
    """A random outbox id, and the producer epoch of its next mutation."""

    outbox_id: str
    epoch: int

    def sender_id(self, sender: str) -> str:
        return sender_id_of(sender, self.outbox_id)


class MutationSender:
    """Sends the mutations of one client. A mutation that raises `Unavailable` may still have been applied."""

    def __init__(self, history: History) -> None:
        self._links = history.links
        self._channels: list[Channel] = []  # The idle channels.

    async def look(self, session: str, layout: Layout | None = None) -> mutations.MutationResult:
        return await self._ask(Mutation(session), layout)

    async def once(self, mutation: Mutation, sender: str, layout: Layout | None = None) -> mutations.MutationResult:
        """Apply the mutation exactly once, under a number that this client allocates. `layout` is as for `History`."""
        result = await self.on_channel(self.take_channel(), mutation, sender, layout)
        return result._replace(outcome=MutationOutcome.DONE) if result.outcome == MutationOutcome.DUPLICATE else result

    def take_channel(self) -> Channel:
        return self._channels.pop() if self._channels else Channel(RELAYED + secrets.token_hex(_CHANNEL_BYTES), 0)

    async def on_channel(
        self, channel: Channel, mutation: Mutation, sender: str, layout: Layout | None = None
    ) -> mutations.MutationResult:
        """Send the mutation, then free the channel for reuse. If this raises, the caller keeps the channel for a retry."""
        result = await self._ask(_numbered(mutation, channel.sender_id(sender), number_of(channel.epoch, 0)), layout)
        if channel.epoch < mutations.EPOCH_MAX:
            self._channels.append(Channel(channel.outbox_id, channel.epoch + 1))
        return result

    async def numbered(self, mutation: Mutation, sender_id: str, n: int) -> mutations.MutationResult:
        """Send a mutation under an id and a number that the caller has chosen. They count in all lives of the session."""
        return await self._ask(_numbered(mutation, sender_id, n))

    async def of_producer(self, mutation: Mutation, sender: str, producer: str) -> mutations.MutationResult:
        """Send a mutation as `producer`, with the number `mutation.n`. The `life` `ANY` stands for the current one."""
        life = max(mutation.life, 0)
        n = mutation.n
        while True:
            sender_id = producer_id_of(sender, producer, life)
            result = await self._ask(_numbered(mutation._replace(life=life), sender_id, n))
            if result.outcome == MutationOutcome.OTHER_LIFE and mutation.life == ANY:
                life = result.properties.life
                n = mutation.n
            elif mutation.batch and (epoch := _next_epoch_of_key(result)):
                n = number_of(epoch, 0)
            else:
                return result

    async def create(self, mutation: Mutation, sender: str) -> mutations.MutationResult:
        """Send a CREATE, and record `sender` as the creator. A session with messages but no content type gives OVERTAKEN."""
        # The producer epoch is random, so that only a retry of this CREATE counts as a duplicate, and no other CREATE does.
        mutation = mutation._replace(n=number_of(1 + secrets.randbelow(mutations.EPOCH_MAX), 0))
        properties = Properties()
        while True:
            result = await self.of_producer(mutation._replace(life=properties.life, if_head=properties.after), sender, _CREATOR)
            if result.outcome != MutationOutcome.OTHER_LIFE:
                return result._replace(outcome=_OF_CREATE.get(result.outcome, result.outcome))
            properties = result.properties

    async def delete_as_forgotten(self, session: str, if_head: int = ANY) -> mutations.MutationResult:
        """Send a DELETE, and record that the session was forgotten."""
        result = await self.of_producer(Mutation(session, DELETE, n=1, if_head=if_head), "operator", _FORGETTER)
        if result.outcome == MutationOutcome.MISSING and result.properties.life:
            await self.numbered(Mutation(session, mutations.APPEND), forgetter_id(result.properties.life - 1), 1)
        return result

    async def created_life(self, session: str, sender: str) -> int | None:
        """Return the session's current generation (`life`) if `sender` created the session, and otherwise None."""
        # Send a mutation that is certain to be refused. The refusal has the last number that this sender used under the
        # producer name `_CREATOR`. That number is 0 unless the sender created the session.
        result = await self.of_producer(Mutation(session, mutations.APPEND, n=1, if_head=IMPOSSIBLE_HEAD), sender, _CREATOR)
        return result.properties.life if result.last_n else None

    async def replace(self, session: str, seq: int, body: bytes | None, sender: str, form: BodyForm = BodyForm.UNKNOWN) -> None:
        """Implement `Client.replace`, or `Client.erase` if `body` is None. The caller has validated the arguments."""
        rights = self._links.routes.trust.rights
        of_anyone = rights is None or bool(rights.may("trim")(session))
        result = await self.once(Mutation(session, REPLACE, body=body, seq=seq, of_anyone=of_anyone, form=form), sender)
        if result.outcome == MutationOutcome.NOT_OWN:
            raise errors.Forbidden(f"message {seq} of session {session!r} is not from {sender}: that needs the right to trim")
        if result.outcome == MutationOutcome.CLOSED:
            raise errors.SessionClosed(f"session {session!r} is closed: its messages can only be erased")
        if result.outcome != MutationOutcome.DONE:
            raise errors.InvalidRange(f"session {session!r} has no message {seq}, or it was deleted: nothing was changed")

    async def _ask(self, mutation: Mutation, layout: Layout | None = None) -> mutations.MutationResult:
        seen = self._links.heads.of(mutation.session)

        def read(item: wire.MutationResultFields) -> mutations.MutationResult:
            outcome, seq, head, last_n, properties, stored_on = item
            if mutation.action != REPLACE:
                check_head(mutation.session, head, seen)
            return mutations.MutationResult(outcome, seq, head, last_n, Properties._make(properties), stored_on)

        result = await self._links.ask(mutation.session, read, wire.Relay(mutation), layout=layout)
        if result.outcome == MutationOutcome.TOO_LARGE:
            raise errors.MessageTooLarge(f"a body of {mutation.size_bytes} bytes exceeds the system's `body_bytes_max`")
        self._links.heads.note(mutation.session, result.head)
        return result


def creator_id(sender: str, life: int) -> str:
    return producer_id_of(sender, _CREATOR, life)


def forgetter_id(life: int) -> str:
    return producer_id_of("operator", _FORGETTER, life)


def _next_epoch_of_key(result: mutations.MutationResult) -> int:
    """Return the producer epoch in which a batch with a key must be sent again, or 0 if `result` is final."""
    epoch, later_messages = mutations.split_number(result.last_n)
    if result.outcome == MutationOutcome.STALE:
        return epoch
    is_used = result.outcome in (MutationOutcome.DUPLICATE, MutationOutcome.OTHER_BODY)
    return epoch + 1 if is_used and 0 < result.seq <= result.properties.after - later_messages else 0


def _numbered(mutation: Mutation, sender_id: str, n: int) -> Mutation:
    return mutation._replace(sender_id=sender_id, n=n, sent_at_us=time_ns() // 1000)


class _Unanswered(NamedTuple):
    call: bytes  # The digest of the call's arguments.
    channel: Channel


def bodies_of(bodies: Iterable[bytes]) -> list[bytes]:
    if isinstance(bodies, bytes | bytearray | memoryview | str | Mapping | Set) or not isinstance(bodies, Iterable):
        raise TypeError(f"a batch must be a list of bodies, not {type(bodies).__name__}: pass [body, …]")
    return [*map(as_bytes, islice(bodies, BATCH_MESSAGES_MAX + 1))]


def _packed_headers(headers: BatchHeaders, count: int) -> list[bytes]:
    if not isinstance(headers, list | tuple):
        return [pack_headers(headers)] * count  # type: ignore[arg-type]
    if len(headers) != count:
        raise InvalidHeaders(f"the list of headers has {len(headers)} items, not {count}: pass one for each body, or one dict")
    return [*map(pack_headers, headers)]


def _if_head(expected_seq: int | None) -> int:
    return ANY if expected_seq is None else check_count("expected_seq", expected_seq, 0, SEQ_MAX)


class Batches:
    def __init__(self, links: Links, outbox: Outbox, mutations: MutationSender) -> None:
        self._links = links
        self._outbox = outbox
        self._mutations = mutations
        self._unanswered = deque[_Unanswered](maxlen=UNANSWERED_BATCHES_MAX)

    async def send(
        self, session: str, bodies: list[bytes], sender: str, expected_seq: int | None, key: str | None, headers: BatchHeaders
    ) -> list[Ack]:
        batch = [*zip(bodies, _packed_headers(headers, len(bodies)), strict=True)]
        if not batch:
            raise InvalidBatch("the batch is empty: pass at least one body")
        mutation = check_batch(Mutation(session, APPEND, n=1, if_head=_if_head(expected_seq), batch=batch), self._links.limits)
        if key is not None:
            check_key(key)
        if (spans := tracer.spans) is None:
            return await self._store(mutation, sender, key)
        span, traced = spans.begin_send("send_batch", session, b"", self._links.limits.body_bytes_max)
        span.set_attribute("messaging.batch.message_count", len(batch))
        acks: list[Ack] = await spans.until(span, self._store(self._with_trace(mutation, traced), sender, key))
        return acks

    def _with_trace(self, mutation: Mutation, traced: Content) -> Mutation:
        """Add the trace's headers to each message, unless that exceeds a limit. A message's own trace takes precedence."""
        trace = unpack_headers(traced.headers) if isinstance(traced, HeadedBody) else {}
        try:
            batch = [(body, pack_headers(trace | unpack_headers(packed))) for body, packed in mutation.batch]
            return check_batch(mutation._replace(batch=batch), self._links.limits)
        except InvalidHeaders, MessageTooLarge:
            return mutation

    async def _store(self, mutation: Mutation, sender: str, key: str | None) -> list[Ack]:
        session = mutation.session
        batch = mutation.batch
        producer = producer_of_key(key) if key is not None else None
        await self._await_earlier_posts(session)
        try:
            if producer is None:
                sender_id, result = await self._send_on_channel(mutation, sender)
            else:
                result = await self._mutations.of_producer(mutation, sender, producer)
                sender_id = producer_id_of(sender, producer, result.properties.life)
        except Unavailable as error:
            raise Unavailable(f"the batch may be stored, as a whole (repeat the call to find out): {error}") from None
        _check_outcome(mutation, result, key)
        epoch, copies, machines = result.stored_on
        is_duplicate = result.outcome == MutationOutcome.DUPLICATE
        first_n = result.last_n - len(batch) + 1
        return [
            Ack(session, result.seq + k, sender, sender_id, first_n + k, copies, epoch, is_duplicate, machines)
            for k in range(len(batch))
        ]

    async def delete(
        self, session: str, expected_seq: int | None, apply: Callable[[Mutation], Awaitable[MutationResult]]
    ) -> bool:
        if check_writable(session).startswith(POSITIONS):
            raise InvalidSession(f"session {session!r} holds read positions: remove them with read(session, None)")
        mutation = Mutation(session, DELETE, if_head=_if_head(expected_seq))
        await self._await_earlier_posts(session)
        try:
            result = await apply(mutation)
        except Unavailable as error:
            raise Unavailable(f"the session may have been deleted (repeat the call): {error}") from None
        if result.outcome == MutationOutcome.OVERTAKEN:
            raise UnexpectedSeq(session, mutation.if_head, result.head)
        return result.outcome == MutationOutcome.DONE

    async def _await_earlier_posts(self, session: str) -> None:
        outbox = self._outbox
        last_ticket, deadline = outbox.last_ticket, self._links.deadline()
        try:
            while outbox.messages and (earlier := [*filter(last_ticket.__ge__, outbox.flow_of(session).tickets_of(session))]):
                if self._links.trouble and outbox.refusals.keys() >= {*earlier}:
                    return  # These are never sent again. A full system logs that only after a deletion has made room.
                settled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                outbox.watch(session, max(earlier), settled)
                async with asyncio.timeout_at(deadline):
                    await settled
        except TimeoutError:
            text = f"earlier messages to session {session!r} are not acked yet, so this call sent nothing"
            raise Unavailable(f"{text}: {self._links.trouble or 'try again later'}") from None

    async def _send_on_channel(self, mutation: Mutation, sender: str) -> tuple[str, MutationResult]:
        """Send a batch without a key, and return its sender id and the response."""
        call = _digest_of_call(mutation, sender) if self._unanswered else b""
        earlier = next((entry for entry in self._unanswered if entry.call == call), None)
        if earlier is not None:
            self._unanswered.remove(earlier)
        channel = earlier.channel if earlier is not None else self._mutations.take_channel()
        try:
            result = await self._mutations.on_channel(channel, mutation, sender)
        except BaseException:
            self._unanswered.append(_Unanswered(call or _digest_of_call(mutation, sender), channel))
            raise
        if earlier is None and result.outcome == MutationOutcome.DUPLICATE:  # This call's own retry was the duplicate.
            result = result._replace(outcome=MutationOutcome.DONE)
        return channel.sender_id(sender), result


def _digest_of_call(mutation: Mutation, sender: str) -> bytes:
    batch = [(body, compared_headers(headers)) for body, headers in mutation.batch]
    return digest_of(msgpack.packb([mutation.session, sender, mutation.if_head, batch]))


def _check_outcome(mutation: Mutation, result: MutationResult, key: str | None) -> None:
    session = mutation.session
    if result.outcome == MutationOutcome.OVERTAKEN:
        raise UnexpectedSeq(session, mutation.if_head, result.head)
    if result.outcome == MutationOutcome.CLOSED:
        raise SessionClosed(f"session {session!r} is closed, so the batch was not stored: write to another session")
    if result.outcome > MutationOutcome.DUPLICATE:
        raise ConflictingKey(f"key {key!r} was used in session {session!r} for another batch: use a new key")


async def erase_sent_by(bulk: BulkReader, session: str, author: str, erase: Callable[[int], Awaitable[None]]) -> int:
    """Call `erase` with the seq of each of the author's messages that is not erased yet, and return their number."""

    async def page(after: int, stores: PartitionStores) -> tuple[list[int], int | None]:
        def read(response: tuple[list[int], int | None]) -> tuple[list[int], int | None]:
            _, next_after = response
            if next_after is not None and next_after <= after:
                raise ProtocolError("the response to SENT_BY does not advance")
            return response

        return await stores.ask(read, wire.SentBy(session, author, after))

    erased = 0
    after: int | None = 0
    while after is not None:
        seqs, after = await bulk.with_stores_of(session, partial(page, after))
        for at in range(0, len(seqs), ERASURES_AT_ONCE_MAX):
            for error in await asyncio.gather(*map(erase, seqs[at : at + ERASURES_AT_ONCE_MAX]), return_exceptions=True):
                if error is not None:
                    raise error
        erased += len(seqs)
    return erased
