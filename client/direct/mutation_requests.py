"""Sends mutations (``protocol.sequencing.mutations``) for gateways, edits and read positions, bypassing the outbox.

- Like any request, a mutation is retried until its deadline. This is safe because each number is applied only once.
- If the caller supplies no number, the mutation is sent under a random sender id, called a *channel*. A channel has one
  mutation in flight at a time. A mutation's number consists of a *producer epoch* and a count, and a channel starts a new epoch
  for each mutation. The count restarts in each epoch, so the client need not know its last number in any session.
- A CREATE is sent under the reserved producer name `_CREATOR`. The log keeps each sender's last number permanently, so the
  *creator* of a session needs no separate record. It is the sender that has a number under that name in the session's current
  generation (`life`).
- A batch's idempotency key is a producer name, so a new generation frees it. A partial deletion keeps the generation. If it has
  removed the key's batch, the key's next batch uses the producer's next epoch.
- The DELETE of a `forget` is sent under the reserved producer name `_FORGETTER`, so that imports and restores recognize it. If
  the session is deleted already, an APPEND without a body leaves the same mark for the life that has ended.
"""

import secrets
from time import time_ns
from typing import Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol import errors
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.records import Properties
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, RELAYED, producer_id_of, sender_id_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.sequencing import mutations
from trilogue.actors.protocol.sequencing.mutations import ANY, DELETE, REPLACE, Mutation, MutationOutcome, number_of
from trilogue.client.connection.queries import History, check_head

_CREATOR: Final = "\N{CROWN} creator"  # Outside Latin-1, so no Producer-Id header can name it. Never change it.
_FORGETTER: Final = "\N{WASTEBASKET} forgetter"  # Likewise.
_CHANNEL_BYTES: Final = (OUTBOX_ID_HEX_DIGITS - len(RELAYED)) // 2
IMPOSSIBLE_HEAD: Final = 2**63 - 1
_OF_CREATE: Final[dict[int, int]] = {
    MutationOutcome.DUPLICATE: MutationOutcome.DONE,
    MutationOutcome.STALE: MutationOutcome.EXISTS,
    MutationOutcome.OTHER_BODY: MutationOutcome.EXISTS,
}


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
