"""Why a stored call was cancelled before it began, and the outcome that its caller then gets. Pure."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from trilogue.actors.protocol.errors import CallFailed, CallTimeout
from trilogue.client.calls.outcomes import Failure


class Cancellation(IntEnum):
    """The reasons, as a commit stores them."""

    TIMED_OUT = 1


_FAILURES: Final[dict[int, Failure]] = {
    Cancellation.TIMED_OUT: Failure(CallTimeout.__name__, "the call had not begun when its caller's timeout ended")
}


def cancelled_outcome(why: int) -> bytes:
    """Return the outcome of a call that was cancelled for this reason."""
    return _FAILURES.get(why, Failure(CallFailed.__name__, "the call was cancelled")).to_outcome()
