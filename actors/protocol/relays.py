"""*Relays*: single changes of a session, under the caller's own number, each with one answer. Pure.

Gateways hand over what they are asked as relays, and so keep nothing. Rules, in the order in which they are applied:

1. A session *exists* if it was created, or has messages, since it was last deleted. Each deletion begins a new *life*. A
   producer has numbers of its own in each life, so its relay names the life that it means.
2. A number is epoch · 2³² + count + 1. A sender may jump to the first number of a later epoch; then earlier epochs are *stale*.
3. Any other number up to the sender's last one is a duplicate, whatever has become of the session.
4. A relay with a content type needs a session that exists, and has that type or none. A closed session takes no new body.
5. A number that would leave a gap is refused, and so is a relay whose `if_head` is not the session's last seq.
6. A relay that is refused takes no number. One that is done takes one, also if it brings no message: so it is done once (G5).
7. Its records are in one frame. It is answered when all records of its session are committed, also if it is refused (G1, G8).
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.ids import EPOCH_NUMBERS, HIDDEN, follows, has_epochs
from trilogue.actors.protocol.limits import CONTENT_TYPE_BYTES_MAX, TIME_END_US, Limits
from trilogue.actors.protocol.messages import EDIT, REVISED, RUN, SKIP, TRIM, Alias, Gone, Numbered, Properties, Run

LOOK, APPEND, CREATE, DELETE, REPLACE = range(5)
"""The actions of a relay. LOOK changes nothing, and has no sender. REPLACE without a body erases."""
ANY: Final = -1
EPOCH_MAX: Final = 2**31 - 2


class Relay(NamedTuple):
    """One change. An APPEND or CREATE that `closes` ends the session, after its `body` if it has one."""

    session: str
    action: int = LOOK
    sender_id: str = ""
    n: int = 0
    sent_at_us: int = 0
    body: bytes | None = None
    content_type: str = ""
    closes: bool = False
    life: int = ANY
    if_head: int = ANY
    seq: int = 0  # of the message to replace
    of_anyone: bool = False  # whether that may be another sender's

    @property
    def erases_anything(self) -> bool:
        """Whether it also erases a trimmed message: that may still be on disk, and in exports."""
        return self.of_anyone and self.body is None


class Outcome(IntEnum):
    """A relay's outcome. Only DONE has changed anything."""

    DONE = 0
    DUPLICATE = 1  # it was done before
    OTHER_BODY = 2  # its number was used for something else
    OTHER_LIFE = 3
    STALE = 4
    GAP = 5
    EXISTS = 6
    MISSING = 7
    CLOSED = 8
    OTHER_TYPE = 9
    OVERTAKEN = 10  # `if_head`
    NOT_OWN = 11  # the message to replace is another sender's
    UNAVAILABLE = 12
    TOO_LARGE = 13  # for now: the writer or one of its stores is older than version 6


class Relayed(NamedTuple):
    """The answer to a relay, with the session as it is afterwards. `seq` is that of its message; 0: there is none."""

    outcome: int
    seq: int = 0
    head: int = 0
    last_n: int = 0
    properties: Properties = Properties()

    @property
    def exists(self) -> bool:
        """Whether the session exists (rule 1)."""
        return bool(self.properties.content_type) or self.head > self.properties.after


def number_of(epoch: int, count: int) -> int:
    """The number of the relay that has `count` others before it in this epoch."""
    return epoch * EPOCH_NUMBERS + count + 1


def split_number(n: int) -> tuple[int, int]:
    """The inverse of `number_of`."""
    return divmod(n - 1, EPOCH_NUMBERS)


_SHAPES: Final = [[str, int, str, int, int, body, str, bool, int, int, int, bool] for body in (bytes, type(None))]
_N_MAX: Final = (EPOCH_MAX + 1) * EPOCH_NUMBERS


def relay_of(item: Any, limits: Limits) -> Relay:
    """The relay in an array; its names are not checked. Raises `ProtocolError`."""
    if type(item) is list and [*map(type, item)] in _SHAPES:
        relay = Relay._make(item)
        if relay.action == LOOK:
            return Relay(relay.session)
        if (
            LOOK < relay.action <= REPLACE and has_epochs(relay.sender_id) and 0 < relay.n <= _N_MAX
            and 0 <= relay.sent_at_us < TIME_END_US and len(relay.body or b"") <= limits.body_bytes_max
            and len(kind := relay.content_type) <= CONTENT_TYPE_BYTES_MAX and kind.isascii() and kind.isprintable()
        ):  # fmt: skip
            return relay
    raise ProtocolError("a relay has an unknown shape")


def decide(relay: Relay, head: int, last_n: int, properties: Properties, now_us: int) -> tuple[Relayed, list[tuple[Any, ...]]]:
    """The answer to a relay, and the records to log."""
    before = Relayed(0, 0, head, last_n, properties)
    session, action, sender_id, n, sent_at_us, body = relay[:6]
    if action == LOOK:
        return before, []
    if outcome := _refusal(relay, before):
        return before._replace(outcome=outcome), []
    records: list[tuple[Any, ...]] = [(SKIP, session, sender_id, n, now_us)]
    seq, revision = 0, properties.revision + 1
    if action == DELETE:
        properties = Properties(after=head, life=properties.life + 1, revision=revision)
        records.append((TRIM, session, head + 1, now_us))
    elif action == REPLACE:
        properties = properties._replace(revision=revision)
        records.append((EDIT, session, relay.seq, revision, now_us, body))
    else:
        if body is not None:
            seq = head = head + 1
            records = [(RUN, session, sender_id, n, seq, now_us, [sent_at_us], [body])]
        if action == CREATE or relay.closes:
            content_type = relay.content_type if action == CREATE else properties.content_type
            properties = properties._replace(content_type=content_type, closed=relay.closes, revision=revision)
    if properties.revision == revision:
        records.append((REVISED, session, properties, now_us))
    return Relayed(0, seq, head, n, properties), records


def _refusal(relay: Relay, now: Relayed) -> Outcome | None:
    action, properties = relay.action, now.properties
    if relay.life not in (ANY, properties.life):
        return Outcome.OTHER_LIFE
    if relay.n <= now.last_n:
        return Outcome.STALE if split_number(relay.n)[0] < split_number(now.last_n)[0] else Outcome.DUPLICATE
    if action == CREATE:
        if properties.content_type or properties.closed:
            return Outcome.EXISTS
    elif action == REPLACE:
        if not (0 if relay.erases_anything else properties.after) < relay.seq <= now.head or relay.session.startswith(HIDDEN):
            return Outcome.MISSING
    elif not now.exists and (action != APPEND or relay.content_type or relay.closes):
        return Outcome.MISSING
    if properties.closed and (action == APPEND or (action == REPLACE and relay.body is not None)):
        return Outcome.CLOSED
    if relay.content_type and properties.content_type and not types_match(relay.content_type, properties.content_type):
        return Outcome.OTHER_TYPE
    if not follows(relay.sender_id, now.last_n, relay.n):
        return Outcome.GAP
    return Outcome.OVERTAKEN if relay.if_head not in (ANY, now.head) else None


def types_match(one: str, other: str) -> bool:
    """Return whether two content types have the same media type, and the same charset if both name one."""
    return one == other or one == other.partition(";")[0] or other == one.partition(";")[0]


def compared(relay: Relay, duplicate: Relayed, original: Numbered) -> Relayed:
    """The answer to a duplicate, from the log's record of its number. A body that is gone counts as the same.

    If the time of sending is the same, too, it is this very relay, whose first answer was lost: then it is DONE.
    """
    has_message = relay.body is not None and relay.action in (APPEND, CREATE)
    if isinstance(original, Alias) or has_message != isinstance(original, Run | Gone):
        return duplicate._replace(outcome=Outcome.OTHER_BODY)
    if isinstance(original, Gone):
        return duplicate._replace(seq=original.first_seq + relay.n - original.first_n)
    if not isinstance(original, Run):
        return duplicate
    if original.bodies != [relay.body]:
        return duplicate._replace(outcome=Outcome.OTHER_BODY)
    outcome = Outcome.DONE if original.sent_at_us == [relay.sent_at_us] else Outcome.DUPLICATE
    return duplicate._replace(outcome=outcome, seq=original.first_seq)
