"""The codes of refusals, and the errors that a user gets for them."""

from enum import IntEnum
from typing import Final

from trilogue.actors.protocol.errors import (
    ConflictingKey,
    ConflictingRetry,
    Corrupt,
    Forbidden,
    InvalidRange,
    InvalidSender,
    InvalidSession,
    MessageTooLarge,
    Overloaded,
    ProofOfLoss,
    ProtocolError,
    SessionClosed,
    TrilogueError,
    Unavailable,
)


class Code(IntEnum):
    """The reason for a refusal. A refusal means that nothing was stored."""

    OK = 0
    # Temporary codes: the same request may succeed later.
    OUT_OF_ORDER = 1  # `expected_n` is the next valid number.
    NOT_HERE = 2  # Another SessionActor owns the session's partition; locate it with WHERE.
    UNAVAILABLE = 3
    OVERLOADED = 4
    FULL = 5  # A store's disk is full.
    DEPOSED = 6  # A writer with a higher epoch has taken over.
    NOT_CHAINED = 7  # The request does not continue the store's log.
    CANNOT_TELL = 8
    # Final codes: the same request can never succeed.
    CONFLICTING_RETRY = 20
    INVALID_SESSION = 21
    INVALID_SENDER = 22
    INVALID_RANGE = 23
    MESSAGE_TOO_LARGE = 24
    MALFORMED = 25
    CORRUPT = 26
    PROOF_OF_LOSS = 27
    CONFLICTING_KEY = 28  # `expected_n` is the seq of the message that has used the key.
    TRIMMED = 29
    FORBIDDEN = 30
    CLOSED = 31
    NOT_A_CALL = 33  # Like FORBIDDEN, but the sender's later messages may be allowed

    @property
    def final(self) -> bool:
        return self >= Code.CONFLICTING_RETRY


_ERRORS: Final[dict[int, type[TrilogueError]]] = {
    Code.OVERLOADED: Overloaded,
    Code.CONFLICTING_RETRY: ConflictingRetry,
    Code.CONFLICTING_KEY: ConflictingKey,
    Code.INVALID_SESSION: InvalidSession,
    Code.INVALID_SENDER: InvalidSender,
    Code.INVALID_RANGE: InvalidRange,
    Code.MESSAGE_TOO_LARGE: MessageTooLarge,
    Code.MALFORMED: ProtocolError,
    Code.CORRUPT: Corrupt,
    Code.PROOF_OF_LOSS: ProofOfLoss,
    Code.FORBIDDEN: Forbidden,
    Code.NOT_A_CALL: Forbidden,
    Code.CLOSED: SessionClosed,
}


def error_of(code: int, text: str) -> TrilogueError:
    return _ERRORS.get(code, Unavailable)(text)


def is_final(code: int) -> bool:
    """Return whether a retry after this refusal code can never succeed. Works for codes unknown to this version too."""
    return code >= Code.CONFLICTING_RETRY


def has_moved(code: int) -> bool:
    return code in (Code.NOT_HERE, Code.DEPOSED)
