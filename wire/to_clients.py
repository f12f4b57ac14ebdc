"""What a SessionActor sends to clients, workers and gateways, besides replies."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from trilogue.wire.batches import ReaderBatch
from trilogue.wire.messages import Count, Message

REPEATED_KEY: Final = 2
"""The `duplicate` of an ack for a reused idempotency key. The other values are True (a retry) and False (a new run)."""


class Open(Message, tag=11):
    """The partition now accepts submissions in this epoch."""

    partition: int
    epoch: int
    copies: int
    body_bytes_max: int


class Waiting(Message, tag=12):
    """The client must not submit yet."""

    partition: int
    reason: str
    is_readable: bool


class RowNote(NamedTuple):
    """The outcome of a submitted message that was not simply stored now.

    With the `code` 0, the message has a seq, and `number` is `REPEATED_KEY`, or 1 if it was stored before under its own number.
    With the code OUT_OF_ORDER, it can never be stored under its number, so it needs another stream. Any other code is a final
    refusal. For CONFLICTING_KEY, `number` is the seq of the key's message.
    """

    row: Count
    code: int
    text: str
    number: int


class Acked(Message, tag=13):
    """The outcome of each message of the SUBMIT `id`. With the id 0, it only shows that the SessionActor is alive.

    `seqs` has 0 for a message that is not stored. Unless that has a note, its number was skipped: it was given up, or refused
    for a reason that is no longer known.
    """

    id: int
    epoch: int
    copies: int
    machines: int
    seqs: list[int]
    notes: Sequence[RowNote] = ()
    pace_us: int = 0  # The interval between the partition's frames, while syncs are slow (``slow_syncs``)


class Refused(Message, tag=14):
    """The SUBMIT `id` has no outcome yet, and must be repeated. Some of its messages may be stored.

    With OUT_OF_ORDER, the log has not reached `Submit.after`, and `last_n` is the stream's last number in it.
    """

    id: int
    epoch: int
    code: int
    text: str
    last_n: int = 0


class Deliver(Message, tag=15):
    """Consecutive committed messages of one session."""

    subscriptions: list[int]
    batch: ReaderBatch


class DeliverBatch(Message, tag=197):
    """Committed messages of many sessions. Those of one session are adjacent and consecutive."""

    subscription: int
    batch: ReaderBatch


class Ended(Message, tag=16):
    subscription: int
    code: int
    text: str
    trimmed: tuple[str, int] | None = None  # With TRIMMED: the session, and its first available seq


class Changed(Message, tag=17):
    """The session has a new revision."""

    subscription: int
    session: str


class Signalled(Message, tag=251):
    """Passes a SIGNAL on, once for each connection."""

    session: str
    sender: str
    value: bytes


class LightUser(Message, tag=181):
    """A light user has appeared since the reply to BULK."""


class Divided(Message, tag=183):
    """This log has ended, and the system has this ``layout``. It also follows the WAITING that greets a new connection."""

    partitions: int
    generation: int


class Returned(Message, tag=103):
    results: list[tuple[str, int, bytes | None]]  # Each call's session, seq and outcome, or None if it will never have one


class AwaitAgain(Message, tag=190):
    """The SessionActor has dropped some of this client's waits."""


class Stalled(Message, tag=189):
    """An awaited call has got a `Stall`, or has lost it. The wait goes on."""

    session: str
    seq: int
    stall: tuple[str, str, str, bool] | None


class Asked(Message, tag=105):
    """Forwards a QUERY to a worker. The call must see the state of the session's commit `number`, or a later one."""

    ticket: int
    session: str
    number: int
    body: bytes
    sender: str
    is_restricted: bool


class Granted(Message, tag=108):
    """The worker may start this many more calls of the actor class."""

    name: str
    permits: int


class UsesGranted(Message, tag=195):
    """These uses of the named limit may begin."""

    name: str
    tickets: list[int]
    spent_by: dict[bytes, int]


class Question(NamedTuple):
    """Tells a worker that the session's commit `number` is contested."""

    ticket: int
    session: str
    number: int


class Contested(Message, tag=192):
    questions: Sequence[Question]
