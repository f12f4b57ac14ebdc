"""Copies (`Copy`): the messages that a move stores in its target, with their seqs, stored times and keys. Pure.

Nobody else writes to a target (``move_states``), so a seq that the session has is already copied, and is passed over. The seqs
between the session's end and a copy were trimmed in the source, and one record accounts for them. A trimmed message whose key
is still valid is copied as such a record too, with the key and the digest of its body.

The messages of a stream or an HTTP producer keep their sender ids and numbers, so that their retries are recognized. If a
producer's earlier numbers are missing, its messages are stored like any other imported ones (``placements``).

An export has only the present body of an edited message, but a retry has the original one. So its copy is followed by a record
of `ORIGINALS_SENDER_ID`, whose number is the message's seq: an ALIAS with the original's digest if the message has a valid key,
and otherwise a SKIP. A repeated key is compared with that digest. A retry is not compared, like that of a trimmed message.
"""

from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol import ids
from trilogue.actors.protocol.errors import ProtocolError, UsageError
from trilogue.actors.protocol.format.idempotency_keys import DIGEST_BYTES, KnownKey, digest_of
from trilogue.actors.protocol.format.records import (
    ALIAS,
    BODIES,
    FIRST_SEQ,
    GONE,
    KEYED,
    KIND,
    RUN,
    SESSION,
    SKIP,
    TRIM,
    Properties,
)
from trilogue.actors.protocol.ids import check_key, check_sender_id, check_writable, has_epochs, is_streamed
from trilogue.actors.protocol.limits import TIME_END_US, Limits
from trilogue.actors.protocol.sequencing import placements
from trilogue.actors.protocol.sequencing.placements import PLACED_SEQ_MAX, PlacedMessage, size_of

GAP_SENDER_ID: Final = ids.sender_id_of(placements.IMPORT_SENDER, ids.RELAYED.ljust(ids.OUTBOX_ID_HEX_DIGITS, "a"))
"""It looks like a mutation's id for the same reason as the marker of a placement."""


class Copy(NamedTuple):
    """Consecutive messages that the source has stored at one time. Without messages, it is a trimmed one with a valid key."""

    session: str
    first_seq: int
    stored_at_us: int
    messages: list[PlacedMessage]
    keys: list[str | None]  # One for each message, or nothing if none has a key.
    digest: bytes | None = None  # Of the original body of such a trimmed message, or of one edited message. Empty if unknown.
    producer_id: str = ""  # The sender id of a stream or an HTTP producer, if the messages keep that.
    first_n: int = 0

    @property
    def last_seq(self) -> int:
        return self.first_seq + max(len(self.messages), 1) - 1

    @property
    def sender_ids(self) -> set[str]:
        """The senders whose last numbers are needed to decide the copy."""
        if is_streamed(self.producer_id):
            return {GAP_SENDER_ID}
        return {GAP_SENDER_ID, self.producer_id or GAP_SENDER_ID, *map(itemgetter(0), self.messages)}

    @property
    def size_bytes(self) -> int:
        """An upper bound on the size of the copy's records in a frame."""
        keys_bytes = sum([len(key.encode()) + 3 for key in self.keys if key]) if self.keys else 0
        return (2 + (self.digest is not None)) * placements.PLACED_RECORD_BYTES + keys_bytes + size_of(self.messages)


def copies_of(items: Sequence[wire.CopyFields], limits: Limits) -> list[Copy]:
    """Return a request's copies. Raises `ProtocolError` if one is invalid."""
    placed = placements.placed_messages_of([one for item in items for one in item[3]])
    copies, end = [], 0
    for session, first_seq, stored_at_us, own, keys, digest, producer_id, first_n in items:
        messages = placed[end : (end := end + len(own))]
        copy = Copy(session, first_seq, stored_at_us, messages, keys, digest, producer_id, first_n)
        has_its_keys = len(keys) in (0, len(messages)) if messages else len(keys) == 1 and all(keys) and digest is not None
        if digest is not None and (len(messages) > 1 or len(digest) not in (0, DIGEST_BYTES)):
            raise ProtocolError("a copy has an invalid digest")
        if not (has_its_keys and 0 < first_seq <= copy.last_seq <= PLACED_SEQ_MAX and 0 <= stored_at_us < TIME_END_US):
            raise ProtocolError("a copy has invalid keys, seqs or times")
        if producer_id and (producer_id == GAP_SENDER_ID or not (has_epochs(producer_id) or is_streamed(producer_id))):
            raise ProtocolError("a copy has an invalid producer")
        if len(messages) > 1 and size_of(messages[:-1]) > limits.submit_bytes_max:
            raise ProtocolError("a copy is too large")
        copies.append(copy)
    sender_ids = {*map(itemgetter(0), placed)}
    if any(map(has_epochs, sender_ids)) or any(map(is_streamed, sender_ids)):
        raise ProtocolError("a copy has an invalid message")
    try:
        for session in {one.session for one in copies}:
            check_writable(session)
        for sender_id in sender_ids | {one.producer_id for one in copies if one.producer_id}:
            check_sender_id(sender_id)
        for key in (key for one in copies for key in one.keys if key is not None):
            check_key(key)
    except UsageError as error:
        raise ProtocolError(str(error)) from None
    return copies


class CopyDecision(NamedTuple):
    records: list[tuple[Any, ...]]
    last_n: dict[str, int]
    properties: Properties
    keys: dict[str, KnownKey]


def decide_copy(copy: Copy, head: int, last_n: Mapping[str, int], properties: Properties, now_us: int) -> CopyDecision:
    """Apply a copy that ends after the session's last seq, `head`. Its records get the time `now_us`."""
    session, first_seq, _, messages, keys, digest, producer_id, first_n = copy
    if (stored := head + 1 - first_seq) > 0:
        first_seq, first_n, messages, keys = head + 1, first_n + stored, messages[stored:], keys[stored:]
    records: list[tuple[Any, ...]] = []
    numbers: dict[str, int] = {}
    if gone := first_seq - 1 - head + (not messages):
        gap_n = last_n.get(GAP_SENDER_ID, 0)
        numbers[GAP_SENDER_ID] = gap_n + gone
        keyed = [] if messages else [[gone - 1, keys[0], digest]]
        records.append((GONE, session, GAP_SENDER_ID, gap_n + 1, head + 1, now_us, gone, keyed))
        records.append((TRIM, session, head + gone + 1, now_us))
    if producer_id and ids.follows(producer_id, last_n.get(producer_id, 0), first_n):
        messages = [one._replace(sender_id=producer_id) for one in messages]
        numbers[producer_id] = first_n - 1
    placed, properties = placements.records_of_messages(session, first_seq, messages, last_n, numbers, properties, now_us)
    if is_streamed(producer_id):
        numbers.pop(producer_id, None)  # A session's state has no numbers of streams.
    if messages and digest is not None:
        names = session, ids.ORIGINALS_SENDER_ID, first_seq
        placed.append((ALIAS, *names, first_seq, now_us, digest) if digest else (SKIP, *names, now_us))
    if not keys:
        return CopyDecision(records + placed, numbers, properties, {})
    records += (_with_keys(one, keys[one[FIRST_SEQ] - first_seq :]) if one[KIND] == RUN else one for one in placed)
    known = {
        key: KnownKey(first_seq + at, now_us, digest_of(messages[at].body or b"") if digest is None else digest)
        for at, key in enumerate(keys)
        if key is not None
    }
    return CopyDecision(records, numbers, properties, known)


def _with_keys(run: tuple[Any, ...], keys: list[str | None]) -> tuple[Any, ...]:
    keys = keys[: len(run[BODIES])]
    return (KEYED, *run[SESSION : BODIES + 1], keys, *run[BODIES + 1 :]) if any(keys) else run
