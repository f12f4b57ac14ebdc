"""Atomic batches and deletions, which are sent as mutations (``protocol.sequencing.mutations``).

- A call first waits for the outcomes of the messages that this client has posted to the session.
- A batch with an idempotency key is sent as the only mutation of a producer that is named after the key. So a repeat is
  recognized, whichever process sends it.
- A batch without a key is sent under a random sender id, called a *channel* (see ``mutation_requests``). If the call ends
  without a response, the next call with the same arguments reuses that channel, and so the SessionActor recognizes the repeat.

To erase all of one sender's messages, the stores must find them, because only they know who sent a trimmed message.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Set
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

import msgpack

from trilogue import wire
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
from trilogue.actors.protocol.format.headers import (
    BatchHeaders,
    Content,
    HeadedBody,
    compared_headers,
    pack_headers,
    unpack_headers,
)
from trilogue.actors.protocol.format.idempotency_keys import digest_of
from trilogue.actors.protocol.ids import POSITIONS, check_key, check_writable, producer_id_of
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.sequencing.mutations import (
    ANY,
    APPEND,
    BATCH_MESSAGES_MAX,
    DELETE,
    Mutation,
    MutationOutcome,
    MutationResult,
    check_batch,
    producer_of_key,
)
from trilogue.client.calls import tracer
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import SEQ_MAX, check_count
from trilogue.client.direct.mutation_requests import Channel, MutationSender
from trilogue.client.outbox.bulk_input import as_bytes
from trilogue.client.outbox.outbox import Outbox
from trilogue.client.reading.bulk import BulkReader, PartitionStores

UNANSWERED_BATCHES_MAX: Final = 1_024
"""The maximum number of keyless batches that a client remembers because they got no response."""
ERASURES_AT_ONCE_MAX: Final = 32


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
