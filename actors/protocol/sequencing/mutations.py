"""Decides mutations (`Mutation`): requests that change a session. The caller numbers each one, and gets one response. Pure.

Gateways forward HTTP requests as mutations, so a gateway needs no state. These rules apply in order:

- A session *exists* if it has been created or received messages since its last deletion. Each deletion starts a new *life*. A
  producer has separate numbers in each life, so each of its mutations names a life.
- A mutation's number is epoch · 2³² + count + 1. The epoch is chosen by the producer, and is unrelated to the writer's epoch.
  The count is the number of earlier mutations in that epoch. A sender may jump to the first number of a later epoch; earlier
  epochs become *stale*.
- In the sender's current epoch, any number up to its last number is a duplicate, regardless of the session's current state.
- A mutation with a content type needs an existing session, whose content type must be the same or unset. A closed session
  accepts no new body.
- A number that would leave a gap is refused, and so is a mutation whose `if_head` is not the session's last seq. For an APPEND,
  an `if_head` of 0 also matches a session whose messages are all deleted.
- A refused mutation consumes no number. An applied mutation consumes its number even if it appends no message, so it is applied
  only once.
- A mutation's records share one frame. The response, even a refusal, waits until all the session's records are committed.
- An APPEND with a `batch` is logged as one ordinary run, which is never split across frames. The batch takes the first numbers
  of a new producer epoch, one for each message.
- A DELETE with a `seq` below the last seq is *partial*: it deletes the messages up to `seq`, and ignores `if_head`. The life
  continues, so that the retries of later messages are still recognized.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.errors import InvalidBatch, MessageTooLarge, ProtocolError
from trilogue.actors.protocol.format import records as record_format
from trilogue.actors.protocol.format.body_forms import FORM_REVISION_MAX, FORM_SENDER_ID, BodyForm, form_numbers
from trilogue.actors.protocol.format.grants import is_revocation
from trilogue.actors.protocol.format.headers import CLIENT_HEADER, check_packed, drops_headers, unpack_headers
from trilogue.actors.protocol.format.records import Numbered, Properties, Run, Skip, TrimmedRun
from trilogue.actors.protocol.format.stored_kinds import stored_kind_of
from trilogue.actors.protocol.ids import EPOCH_NUMBERS, HIDDEN, follows, has_epochs
from trilogue.actors.protocol.limits import CONTENT_TYPE_BYTES_MAX, TIME_END_US, Limits

LOOK, APPEND, CREATE, DELETE, REPLACE = range(5)
"""The actions of a mutation. LOOK changes nothing and has no sender. REPLACE without a body erases the message."""
ANY: Final = -1
EPOCH_MAX: Final = 2**31 - 2
BATCH_MESSAGES_MAX: Final = 1_000
BATCH_MESSAGE_BYTES: Final = 16
"""The overhead that is counted for each message of a batch. It is an upper bound for the timestamp and the length fields."""


class Mutation(NamedTuple):
    """One mutation of a session. With `closes`, an APPEND or CREATE closes the session after appending any `body`."""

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
    seq: int = 0  # the message to replace, or the last message to delete
    of_anyone: bool = False  # True if the replaced message may belong to another sender.
    headers: bytes = b""  # The packed headers of an appended message.
    batch: Sequence[tuple[bytes, bytes]] = ()  # Each message's body and packed headers, instead of `body` and `headers`
    form: int = 0  # The `BodyForm` of a replacing body.

    @property
    def bodies(self) -> list[bytes]:
        if self.batch:
            return [body for body, _ in self.batch]
        return [self.body] if self.body is not None and self.action in (APPEND, CREATE) else []

    @property
    def last_n(self) -> int:
        return self.n + max(len(self.batch) - 1, 0)

    @property
    def has_headers(self) -> bool:
        return bool(self.headers) or any(headers for _, headers in self.batch)

    @property
    def size_bytes(self) -> int:
        if self.batch:
            return sum([len(body) + len(headers) + BATCH_MESSAGE_BYTES for body, headers in self.batch])
        return len(self.body or b"") + len(self.headers)

    @property
    def adds_content(self) -> bool:
        """False if the mutation only reads, removes or revokes, so that a full system still serves it."""
        has_body = self.body is not None and not is_revocation(self.session, self.body)
        return self.action == CREATE or self.closes or has_body or bool(self.batch)

    @property
    def erases_anything(self) -> bool:
        """True if the mutation may erase any message, even a trimmed one, whose body can still be on disk and in exports."""
        return self.of_anyone and self.body is None


class MutationOutcome(IntEnum):
    """The outcome of a mutation. Only DONE means that something changed."""

    DONE = 0
    DUPLICATE = 1  # The mutation was applied earlier.
    OTHER_BODY = 2  # The number was used for a different mutation.
    OTHER_LIFE = 3
    STALE = 4
    GAP = 5
    EXISTS = 6
    MISSING = 7
    CLOSED = 8
    OTHER_TYPE = 9
    OVERTAKEN = 10  # `if_head` is not the session's last seq.
    NOT_OWN = 11  # The message to replace belongs to another sender.
    UNAVAILABLE = 12
    TOO_LARGE = 13  # The body exceeds the SessionActor's limit.


class MutationResult(NamedTuple):
    """The response to a mutation, with the session's resulting state.

    `seq` is the seq of the first message that the mutation appended, or 0 if it appended none. If the number was
    used before, it is the seq of the earlier message or batch.
    """

    outcome: int
    seq: int = 0
    head: int = 0
    last_n: int = 0
    properties: Properties = Properties()
    # (writer's epoch, number of copies, number of machines), for a batch's ack
    stored_on: Sequence[int] = ()

    @property
    def exists(self) -> bool:
        return self.properties.exists_at(self.head)


def number_of(epoch: int, count: int) -> int:
    """Return the sender number (n) of a producer's mutation. `count` is the number of earlier mutations in the `epoch`."""
    return epoch * EPOCH_NUMBERS + count + 1


def split_number(n: int) -> tuple[int, int]:
    """Split a mutation's number into (epoch, count); the inverse of `number_of`."""
    return divmod(n - 1, EPOCH_NUMBERS)


def producer_of_key(key: str) -> str:
    """Return the producer name under which the batch with this idempotency key is sent. This mapping must never change."""
    return f"\N{KEY} {key}"  # HTTP headers are Latin-1 and this prefix is not, so no Producer-Id can collide with the name.


def check_batch(mutation: Mutation, limits: Limits) -> Mutation:
    """Return the mutation if its batch is within the bounds. Raises `InvalidBatch` or `MessageTooLarge`."""
    if len(mutation.batch) > BATCH_MESSAGES_MAX:
        raise InvalidBatch(f"the batch has more than {BATCH_MESSAGES_MAX:,} messages: send several batches")
    if (size := mutation.size_bytes) > limits.body_bytes_max:
        text = f"the batch has {size} bytes, counting headers and {BATCH_MESSAGE_BYTES} bytes for each message"
        raise MessageTooLarge(f"{text}, but may have {limits.body_bytes_max} at most: send several batches")
    return mutation


_N_MAX: Final = (EPOCH_MAX + 1) * EPOCH_NUMBERS


def mutation_of(fields: wire.MutationFields, limits: Limits) -> Mutation:
    """Return a request's mutation, without validating its names. Raises `ProtocolError`."""
    mutation = Mutation(*fields)
    if mutation.headers:
        check_packed([mutation.headers])
    if mutation.batch:
        _check_batch_shape(mutation)
    if mutation.action == LOOK:
        return Mutation(mutation.session)
    if (
        LOOK < mutation.action <= REPLACE
        and has_epochs(mutation.sender_id)
        and mutation.sender_id != FORM_SENDER_ID
        and 0 <= mutation.form < len(BodyForm)
        and 0 < mutation.n <= _N_MAX
        and 0 <= mutation.sent_at_us < TIME_END_US
        and mutation.size_bytes <= limits.body_bytes_max
        and len(kind := mutation.content_type) <= CONTENT_TYPE_BYTES_MAX
        and kind.isascii()
        and kind.isprintable()
    ):
        return mutation
    raise ProtocolError("a mutation has an unknown shape")


def _check_batch_shape(mutation: Mutation) -> None:
    _, in_epoch = split_number(mutation.n)
    if (
        (mutation.action, mutation.body, mutation.headers, mutation.closes) != (APPEND, None, b"", False)
        or in_epoch
        or len(mutation.batch) > BATCH_MESSAGES_MAX
    ):
        raise ProtocolError("a batch has an unknown shape")
    check_packed([headers for _, headers in mutation.batch])


def decide(
    mutation: Mutation, head: int, last_n: int, properties: Properties, now_us: int
) -> tuple[MutationResult, list[tuple[Any, ...]]]:
    """Apply a mutation to a session's state. Return the response and the records to log."""
    before = MutationResult(0, 0, head, last_n, properties)
    session, action, sender_id, n, sent_at_us, body, *_ = mutation
    if action == LOOK:
        return before, []
    if outcome := _refusal(mutation, before):
        return before._replace(outcome=outcome), []
    records: list[tuple[Any, ...]] = [(record_format.SKIP, session, sender_id, n, now_us)]
    seq = 0
    revision = properties.revision + 1
    kind = record_format.REVISED
    if _is_partial_deletion(mutation, head):
        kind = record_format.CLEARED
        properties = properties._replace(after=mutation.seq, revision=revision)
        records.append((record_format.TRIM, session, mutation.seq + 1, now_us))
    elif action == DELETE:
        properties = Properties(after=head, life=properties.life + 1, revision=revision)
        records.append((record_format.TRIM, session, head + 1, now_us))
    elif action == REPLACE:
        properties = properties._replace(revision=revision)
        if mutation.form and body is not None and revision <= FORM_REVISION_MAX:
            records.append((record_format.SKIP, session, FORM_SENDER_ID, form_numbers(revision)[mutation.form], now_us))
        records.append((record_format.EDIT, session, mutation.seq, revision, now_us, body))
    else:
        if bodies := mutation.bodies:
            seq = head + 1
            head += len(bodies)
            records = [(record_format.RUN, session, sender_id, n, seq, now_us, [sent_at_us] * len(bodies), bodies)]
            if mutation.has_headers:
                records[0] += ([headers for _, headers in mutation.batch] or [mutation.headers],)
        if action == CREATE or mutation.closes:
            content_type = mutation.content_type if action == CREATE else properties.content_type
            properties = properties._replace(content_type=content_type, closed=mutation.closes, revision=revision)
    if properties.revision == revision:
        records.append((kind, session, properties, now_us))
    return MutationResult(0, seq, head, mutation.last_n, properties), records


def _refusal(mutation: Mutation, now: MutationResult) -> MutationOutcome | None:
    action = mutation.action
    properties = now.properties
    if mutation.life not in (ANY, properties.life):
        return MutationOutcome.OTHER_LIFE
    if mutation.n <= now.last_n:
        epoch, _ = split_number(mutation.n)
        last_epoch, _ = split_number(now.last_n)
        return MutationOutcome.STALE if epoch < last_epoch else MutationOutcome.DUPLICATE
    if action == CREATE:
        if properties.content_type or properties.closed:
            return MutationOutcome.EXISTS
    elif action == REPLACE:
        is_stored = (0 if mutation.erases_anything else properties.after) < mutation.seq <= now.head
        is_kept_copy = mutation.erases_anything and (kind := stored_kind_of(mutation.session)) is not None and kind.is_copy
        if not is_stored or (mutation.session.startswith(HIDDEN) and not is_kept_copy):
            return MutationOutcome.MISSING
    elif not now.exists and (action != APPEND or mutation.content_type or mutation.closes):
        return MutationOutcome.MISSING
    if properties.closed and (action == APPEND or (action == REPLACE and mutation.body is not None)):
        return MutationOutcome.CLOSED
    if mutation.content_type and properties.content_type and not types_match(mutation.content_type, properties.content_type):
        return MutationOutcome.OTHER_TYPE
    if not follows(mutation.sender_id, now.last_n, mutation.n):
        return MutationOutcome.GAP
    if _is_partial_deletion(mutation, now.head):
        return MutationOutcome.MISSING if mutation.seq <= properties.after else None
    is_anew = action == APPEND and mutation.if_head == 0 and now.head == properties.after
    return None if is_anew or mutation.if_head in (ANY, now.head) else MutationOutcome.OVERTAKEN


def _is_partial_deletion(mutation: Mutation, head: int) -> bool:
    return mutation.action == DELETE and 0 < mutation.seq < head


def types_match(one: str, other: str) -> bool:
    """Return whether two content types have the same media type, and the same charset if both name one."""
    return one == other or one == other.partition(";")[0] or other == one.partition(";")[0]


def resolve_duplicate(mutation: Mutation, duplicate: MutationResult, originals: Sequence[Numbered]) -> MutationResult:
    """Return the response to a mutation whose number is already used, by comparing it with the logged `originals`.

    An original that was trimmed or erased cannot be compared, so it counts as equal. Equal bodies with the same send time mean
    that the caller has lost the first response. The caller then gets a success, as if its mutation had just been stored.
    """
    bodies = mutation.bodies
    runs = [one for one in originals if isinstance(one, Run | TrimmedRun)]
    seq = runs[0].first_seq + mutation.n - runs[0].first_n if runs else 0
    other = duplicate._replace(outcome=MutationOutcome.OTHER_BODY, seq=seq)
    if not bodies:
        return duplicate if isinstance(originals[0], Skip) else other
    if len(runs) < len(originals) or (mutation.batch and duplicate.last_n != mutation.last_n):
        return other
    intact = [run for run in runs if isinstance(run, Run)]
    if any(run.bodies != bodies[run.first_n - mutation.n :][: len(run.bodies)] for run in intact):
        return other
    is_retry = bool(intact) and intact[0].sent_at_us[0] == mutation.sent_at_us
    outcome = MutationOutcome.DONE if is_retry else MutationOutcome.DUPLICATE
    return duplicate._replace(outcome=outcome, seq=seq)


def compare_headers(mutation: Mutation, duplicate: MutationResult, stored: Sequence[bytes | None]) -> MutationResult:
    """Refuse a duplicate whose headers are not the `stored` ones, which are `compared_headers`, or None if they are gone."""
    # The JavaScript client adds its id to the stored messages of the page of 0.3 too, whose first attempt had no headers.
    if [*stored] == [b""] and unpack_headers(mutation.headers).keys() == {CLIENT_HEADER}:
        return duplicate
    packed = [headers for _, headers in mutation.batch] or [mutation.headers]
    if not any(drops_headers(one, original) for one, original in zip(packed, stored, strict=True)):
        return duplicate
    return duplicate._replace(outcome=MutationOutcome.OTHER_BODY)
