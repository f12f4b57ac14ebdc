"""Hands relays to the system (``protocol.relays``), for gateways, edits and read positions. They do not pass the outbox. Rules:

1. A relay is repeated until its deadline, as any question. That is harmless: a number is used once.
2. A relay without a number of its caller gets one of a *channel*: a random id that has one relay under way at a time, each in
   a new epoch. So this client need not know any session's numbers.
"""

from __future__ import annotations

import secrets
from time import time_ns
from typing import Any

from trilogue.actors.protocol.errors import Forbidden, InvalidRange, SessionClosed
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, RELAYED, producer_id_of, sender_id_of
from trilogue.actors.protocol.messages import Properties
from trilogue.actors.protocol.relays import EPOCH_MAX, REPLACE, Outcome, Relay, Relayed, number_of
from trilogue.actors.protocol.vocabulary import Say
from trilogue.client.history import History, check_head


class Relays:
    """The relays of one client. After `Unavailable` a relay may be done."""

    def __init__(self, history: History) -> None:
        self._links = history.links
        self._channels: list[tuple[str, int]] = []  # those that are free, each with its next epoch

    async def look(self, session: str) -> Relayed:
        """The session's head and properties."""
        return await self._ask(Relay(session))

    async def once(self, relay: Relay, sender: str) -> Relayed:
        """Do it once, under a number of this client's own."""
        channel, epoch = self._channels.pop() if self._channels else (_new_channel(), 0)
        answer = await self._ask(_numbered(relay, sender_id_of(sender, channel), number_of(epoch, 0)))
        if epoch < EPOCH_MAX:
            self._channels.append((channel, epoch + 1))
        return answer._replace(outcome=Outcome.DONE) if answer.outcome == Outcome.DUPLICATE else answer

    async def of_producer(self, relay: Relay, sender: str, producer: str) -> Relayed:
        """Do it under its own number, which is one of this producer's."""
        life = 0
        while True:
            answer = await self._ask(_numbered(relay._replace(life=life), producer_id_of(sender, producer, life), relay.n))
            if answer.outcome != Outcome.OTHER_LIFE:
                return answer
            life = answer.properties.life

    async def replace(self, session: str, seq: int, body: bytes | None, sender: str) -> None:
        """As `Client.replace`, which has checked the arguments; without a body, as `Client.erase`."""
        rights = self._links.routes.trust.rights
        of_anyone = rights is None or bool(rights.may("trim")(session))
        answer = await self.once(Relay(session, REPLACE, body=body, seq=seq, of_anyone=of_anyone), sender)
        if answer.outcome == Outcome.NOT_OWN:
            raise Forbidden(f"message {seq} of session {session!r} is not from {sender}: that needs the right to trim")
        if answer.outcome == Outcome.CLOSED:
            raise SessionClosed(f"session {session!r} is closed: its messages can only be erased")
        if answer.outcome != Outcome.DONE:
            raise InvalidRange(f"session {session!r} has no message {seq}, or not any more: nothing was changed")

    async def _ask(self, relay: Relay) -> Relayed:
        seen = self._links.heads.of(relay.session)

        def read(item: Any) -> Relayed:
            outcome, seq, head, last_n, properties = item
            if relay.action != REPLACE:
                check_head(relay.session, head, seen)
            return Relayed(outcome, seq, head, last_n, Properties._make(properties))

        answer = await self._links.ask(relay.session, read, Say.RELAY, relay)
        self._links.heads.note(relay.session, answer.head)
        return answer


def _new_channel() -> str:
    return RELAYED + secrets.token_hex((OUTBOX_ID_HEX_DIGITS - len(RELAYED)) // 2)


def _numbered(relay: Relay, sender_id: str, n: int) -> Relay:
    return Relay(relay.session, relay.action, sender_id, n, time_ns() // 1000, *relay[5:])
