"""The texts of refusals, and the refusals of written runs.

The refusal of a run carries the next expected number, so that the sender can continue.
"""

from collections.abc import Callable
from functools import lru_cache

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import check_sender_id, check_session, partition_of
from trilogue.actors.protocol.sequencing.sequencer_events import RunRefusal

UNKNOWN_STATE_TEXT = "no store reported the session's state: the request will be retried"
SENDERS_CHECKED_MAX = 16_384
checked_sender_id = lru_cache(SENDERS_CHECKED_MAX)(check_sender_id)
"""Like `check_sender_id`. One sender often opens many sessions, whose states then share one copy of its name."""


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
    """Explain why a body of this size is refused."""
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
