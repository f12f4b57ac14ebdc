"""Why a stored call was cancelled, and the outcome that its caller then gets. Pure."""

from enum import IntEnum
from typing import Final

from trilogue.actors.protocol.errors import CallFailed, CallTimeout, NoResult
from trilogue.actors.protocol.format import handler_sessions
from trilogue.client.calls.outcomes import Failure


class Cancellation(IntEnum):
    """The reasons, as a commit stores them."""

    TIMED_OUT = 1
    REQUESTED = handler_sessions.REQUESTED
    STOPPED = 3  # It had begun. A commit has a stop for such a call instead (``commits.signals``).


_OUTCOMES: Final[dict[int, bytes]] = {
    Cancellation.TIMED_OUT: Failure(
        CallTimeout.__name__, "the call had not begun when its caller's timeout ended"
    ).to_outcome(),
    Cancellation.REQUESTED: handler_sessions.CANCELLED_OUTCOME,
    Cancellation.STOPPED: handler_sessions.STOPPED_OUTCOME,
}
SKIPPED_OUTCOME: Final = Failure(NoResult.__name__, "an operator has skipped the call").to_outcome()
"""What a parent records for a skipped call, which stores no outcome."""


def cancelled_outcome(why: int) -> bytes:
    """Return the outcome of a call that was cancelled for this reason."""
    return _OUTCOMES.get(why) or Failure(CallFailed.__name__, "the call was cancelled").to_outcome()


def is_cancellation(outcome: bytes) -> bool:
    """Return whether this is the outcome of a call that was cancelled, and not of a method that awaited such a call."""
    return outcome in _OUTCOMES.values()
