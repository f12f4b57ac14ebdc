"""Refusals of submitted runs: for wrong names, for bodies that are too large, or because no store answers.

Each refusal says which number is expected next, so that the sender can go on.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.ids import check_sender_id, check_session, partition_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, SMALL_BODY_BYTES_MAX
from trilogue.actors.protocol.submissions import Refusal
from trilogue.actors.protocol.vocabulary import Code

SENDERS_CHECKED_MAX = 1_024
_check_sender_id = lru_cache(SENDERS_CHECKED_MAX)(check_sender_id)  # One sender often opens many sessions.


def stranger(
    session: str, sender_id: str, first_n: int, count: int, owns: Callable[[str], bool], partitions: int
) -> Refusal | None:
    """Check the names of a session or sender that is used for the first time here. None: they are fine."""
    try:
        check_session(session)
    except UsageError as error:
        return Refusal(session, sender_id, first_n, count, Code.INVALID_SESSION, str(error), first_n)
    try:
        _check_sender_id(sender_id)
    except UsageError as error:
        return Refusal(session, sender_id, first_n, count, Code.INVALID_SENDER, str(error), first_n)
    if not owns(session):
        text = f"session {session!r} belongs to partition {partition_of(session, partitions)}"
        return Refusal(session, sender_id, first_n, count, Code.NOT_HERE, text, first_n)
    return None


def too_large_text(size_bytes: int, body_bytes_max: int) -> str:
    """Explain why a body of this size is refused."""
    is_temporary = body_bytes_max == SMALL_BODY_BYTES_MAX < size_bytes <= DEFAULT_LIMITS.body_bytes_max
    until = " until trilogue is upgraded on all machines" if is_temporary else ""
    return f"a body of {size_bytes} bytes: {body_bytes_max} at most{until}; send it in parts or keep it elsewhere"


def too_large(
    session: str, sender_id: str, first_n: int, bodies: list[bytes], body_bytes_max: int
) -> tuple[int, list[Refusal]]:
    """How many messages come before the first that is too large; and the refusals of that one and of all after it."""
    at = next(k for k, body in enumerate(bodies) if len(body) > body_bytes_max)
    text = too_large_text(len(bodies[at]), body_bytes_max)
    refusals = [Refusal(session, sender_id, first_n + at, 1, Code.MESSAGE_TOO_LARGE, text, first_n + at)]
    if rest := len(bodies) - at - 1:
        text = f"number {first_n + at} was refused and must be given up first"
        refusals.append(Refusal(session, sender_id, first_n + at + 1, rest, Code.OUT_OF_ORDER, text, first_n + at))
    return at, refusals


def unavailable(session: str, sender_id: str, n: int, count: int) -> Refusal:
    """Refuse a run for now: no store says which numbers its session has."""
    text = "no store could be asked how far the session is: it will be asked again"
    return Refusal(session, sender_id, n, count, Code.UNAVAILABLE, text, n)


def not_next(session: str, sender_id: str, n: int, count: int, expected: int) -> Refusal:
    """Refuse a run that would leave a gap; or, if its number is the expected one, because the session is closed."""
    if n != expected:
        return Refusal(session, sender_id, n, count, Code.OUT_OF_ORDER, f"number {n} came where {expected} is next", expected)
    return Refusal(session, sender_id, n, count, Code.CLOSED, f"session {session!r} is closed: send to another one", n)
