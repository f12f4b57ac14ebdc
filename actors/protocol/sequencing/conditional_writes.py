"""Conditional writes: runs whose numbers (n) the caller chooses. Several clients may write under the same sender id.

Each number is stored once, permanently. If two clients use the same number, one is refused.

A WRITE has at most one run for each sender and session, and is answered when all its messages have an outcome. A run counts as
refused if any of its messages is refused, and as a duplicate if any was stored before. A refusal carries the next expected
number, so that the sender can continue.

A run of one message may have a random *write id*, which is stored as its idempotency key, so readers never see it. If its
number is taken, it is a duplicate only if the session has that key. Otherwise it is refused, whatever its body.

Any retry, also one of a stream, is compared with the log's record for its number. With the same body it gets the original's
seq, and so it does if the original was trimmed, which leaves no body to compare. With another body it is refused permanently.
If no store could be read, it is refused temporarily.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import ProtocolError, UsageError
from trilogue.actors.protocol.format.idempotency_keys import digest_of
from trilogue.actors.protocol.format.records import Alias, Numbered, Run, TrimmedRun
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, check_sender_id, check_session, partition_of
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.sequencing import sequencer_events
from trilogue.actors.protocol.sequencing.sequencer_events import WRITTEN_BODIES, WRITTEN_KEYS, RunRefusal

SHARED_ID: Final = "0" * OUTBOX_ID_HEX_DIGITS
"""Takes the place of the outbox id in conditional writes, so that all clients with one sender name share a sender_id."""
WRITE_ID_PREFIX: Final = "\N{PENCIL} "
UNREAD_TEXT: Final = "no store could be read to check a retry: the request will be retried"
CONFLICT_TEXT: Final = (
    "number {} of this outbox was used for another message, because the outbox was copied or restored: "
    "this message was not stored; send it again, and it is sent under a new id"
)
UNKNOWN_STATE_TEXT = "no store reported the session's state: the request will be retried"
SENDERS_CHECKED_MAX = 16_384
checked_sender_id = lru_cache(SENDERS_CHECKED_MAX)(check_sender_id)
"""Like `check_sender_id`. One sender often opens many sessions, whose states then share one copy of its name."""


class RunOutcome(NamedTuple):
    """The outcome of a run in a conditional write.

    If `code` is 0, the run is stored and `number` is its first seq. For OUT_OF_ORDER, `number` is the expected n. `duplicate`
    is true if a message was already stored under its number. If that message was trimmed, its body may have been different.
    """

    code: int
    number: int
    duplicate: bool


def check_write_ids(runs: list[list[Any]]) -> None:
    for run in runs:
        keys = run[WRITTEN_KEYS] if len(run) > WRITTEN_KEYS else None
        if keys and any(keys) and (len(keys) != 1 or not keys[0].startswith(WRITE_ID_PREFIX)):
            raise ProtocolError("a WRITE must not have idempotency keys")


class PendingWrite:
    """Collects the sequencer's responses to one WRITE. Raises `ProtocolError` if a sender has two runs in a session."""

    __slots__ = ("_left", "_places", "asker", "outcomes", "request", "runs")

    def __init__(self, asker: Any, request: int, runs: list[list[Any]]) -> None:
        self.asker = asker
        self.request = request
        self.runs = runs
        self.outcomes: list[Any] = [None] * len(runs)  # each has the shape of `RunOutcome`
        self._places = {(session, sender_id): k for k, (session, sender_id, *_) in enumerate(runs)}
        self._left = sum([len(run[WRITTEN_BODIES]) for run in runs])
        if not 0 < len(self._places) == len(runs):
            raise ProtocolError("a WRITE must have at least one run, and at most one per sender and session")

    def take(self, answer: sequencer_events.AckedEffect | sequencer_events.RefusedEffect) -> bool:
        """Record a response, and return whether all runs now have an outcome."""
        if isinstance(answer, sequencer_events.AckedEffect):
            self._acked(answer.acks)
        else:
            self._refused(answer.refusals)
        return not self._left

    def messages_in(self, ack: Sequence[Any]) -> list[bytes]:
        """Return the bodies of the messages that an ack of this write covers."""
        session, sender_id, first_n, count, *_ = ack
        _, _, run_n, _, bodies, *_ = self.runs[self._places[session, sender_id]]
        return [*bodies[first_n - run_n : first_n - run_n + count]]

    def _acked(self, acks: Iterable[tuple[str, str, int, int, int, int]]) -> None:
        outcomes = self.outcomes
        for session, sender_id, _, messages, first_seq, duplicate in acks:
            self._left -= messages
            before = outcomes[at := self._places[session, sender_id]]
            if before is None:
                outcomes[at] = 0, first_seq, duplicate
            elif not (known := RunOutcome(*before)).code:
                outcomes[at] = 0, min(first_seq, known.number), duplicate or known.duplicate

    def _refused(self, refusals: Iterable[RunRefusal]) -> None:
        for one in refusals:
            self._left -= one.messages
            before = self.outcomes[at := self._places[one.session, one.sender_id]]
            if before is None or not RunOutcome(*before).code:
                self.outcomes[at] = one.code, one.expected_n, False


class Original(NamedTuple):
    """What the log has under one number. The seq is 0 if the number was skipped."""

    seq: int
    body: bytes | None = None  # An alias has only the digest.
    is_alias: bool = False

    def differs_from(self, body: bytes | None) -> bool:
        return self.body is not None and body is not None and self.body != (digest_of(body) if self.is_alias else body)


def originals_in(records: Iterable[Numbered]) -> dict[int, Original]:
    """Return the original of each number in one sender's records."""
    originals: dict[int, Original] = {}
    for record in records:
        if isinstance(record, Run):
            originals.update((record.first_n + k, Original(record.first_seq + k, one)) for k, one in enumerate(record.bodies))
        elif isinstance(record, TrimmedRun):
            originals.update((record.first_n + k, Original(record.first_seq + k)) for k in range(record.messages))
        else:
            originals[record.n] = Original(record.seq, record.digest, True) if isinstance(record, Alias) else Original(0)
    return originals


def resolve_write(retry: sequencer_events.Retry, records: list[Numbered] | None) -> list[sequencer_events.Effect]:
    """Return the responses to the retry of a conditional write. `records` is None if no store could be read."""
    session, sender_id = retry.session, retry.sender_id
    if records is None:
        refusal = RunRefusal(session, sender_id, retry.first_n, len(retry.bodies), Code.UNAVAILABLE, UNREAD_TEXT, retry.first_n)
        return [sequencer_events.RefusedEffect(retry.source, [refusal])]
    originals = originals_in(records)
    acks: list[tuple[str, str, int, int, int, int]] = []
    refusals: list[RunRefusal] = []
    for n, body in enumerate(retry.bodies, retry.first_n):
        require(n in originals, f"number {n} of {sender_id!r} in {session!r} was assigned but is not in the log")
        if retry.is_foreign or originals[n].differs_from(body):
            refusals.append(RunRefusal(session, sender_id, n, 1, Code.CONFLICTING_RETRY, CONFLICT_TEXT.format(n), n))
        else:
            acks.append((session, sender_id, n, 1, originals[n].seq, True))
    effects: list[sequencer_events.Effect] = [sequencer_events.AckedEffect(retry.source, acks)] if acks else []
    return effects + ([sequencer_events.RefusedEffect(retry.source, refusals)] if refusals else [])


def invalid_names_refusal(
    session: str, sender_id: str, first_n: int, count: int, owns: Callable[[str], bool], partitions: int
) -> RunRefusal | None:
    """Validate the names of a session and sender on first use. Return a refusal, or None if they are valid."""
    try:
        check_session(session)
    except UsageError as error:
        return RunRefusal(session, sender_id, first_n, count, Code.INVALID_SESSION, str(error), first_n)
    try:
        checked_sender_id(sender_id)
    except UsageError as error:
        return RunRefusal(session, sender_id, first_n, count, Code.INVALID_SENDER, str(error), first_n)
    if not owns(session):
        return RunRefusal(session, sender_id, first_n, count, Code.NOT_HERE, elsewhere_text(session, partitions), first_n)
    return None


def elsewhere_text(session: str, partitions: int) -> str:
    return f"session {session!r} belongs to partition {partition_of(session, partitions)}"


def closed_text(session: str) -> str:
    return f"session {session!r} is closed: send to another one"


def too_large_text(size_bytes: int, body_bytes_max: int) -> str:
    return f"a body of {size_bytes} bytes: {body_bytes_max} at most; send it in parts or keep it elsewhere"


def too_large(session: str, sender_id: str, first_n: int, sizes: list[int], body_bytes_max: int) -> list[RunRefusal]:
    """Return refusals for the first oversized message and for all later ones, or [] if no message is oversized."""
    if max(sizes) <= body_bytes_max:
        return []
    at = next(k for k, size in enumerate(sizes) if size > body_bytes_max)
    text = too_large_text(sizes[at], body_bytes_max)
    refusals = [RunRefusal(session, sender_id, first_n + at, 1, Code.MESSAGE_TOO_LARGE, text, first_n + at)]
    if rest := len(sizes) - at - 1:
        text = f"number {first_n + at} was refused"
        refusals.append(RunRefusal(session, sender_id, first_n + at + 1, rest, Code.OUT_OF_ORDER, text, first_n + at))
    return refusals


def unavailable(session: str, sender_id: str, n: int, count: int) -> RunRefusal:
    """Refuse a run temporarily, because no store has reported the state of its session."""
    return RunRefusal(session, sender_id, n, count, Code.UNAVAILABLE, UNKNOWN_STATE_TEXT, n)


def gap_or_closed_refusal(session: str, sender_id: str, n: int, count: int, expected: int) -> RunRefusal:
    """Refuse a run: as out of order if `n` is not the expected number, and otherwise because its session is closed."""
    if n != expected:
        return RunRefusal(
            session, sender_id, n, count, Code.OUT_OF_ORDER, f"number {n} came where {expected} is next", expected
        )
    return RunRefusal(session, sender_id, n, count, Code.CLOSED, closed_text(session), n)
