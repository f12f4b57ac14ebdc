"""The statuses of calls. ``observations`` decides which one an unfinished call has. Every actor imports this module."""

from enum import StrEnum
from typing import Final


class CallStatus(StrEnum):
    """The status of a call. An actor has the status of its first unfinished call, or else is `IDLE`."""

    WAITING = "waiting"
    RUNNING = "running"
    HUNG = "hung"
    SUSPENDED = "suspended"
    FAILING = "failing"  # It runs, and one of its steps is retried under its own policy.
    RETRYING = "retrying"  # An attempt of the whole call has failed, and the next one is scheduled or running.
    PARKED = "parked"
    PAUSED = "paused"

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    SKIPPED = "skipped"
    CANCELLED = "cancelled"
    STOPPED = "stopped"
    DONE = "done"  # It has ended, but its outcome is no longer stored.

    IDLE = "idle"


UNFINISHED: Final = (
    CallStatus.WAITING,
    CallStatus.RUNNING,
    CallStatus.HUNG,
    CallStatus.SUSPENDED,
    CallStatus.FAILING,
    CallStatus.RETRYING,
    CallStatus.PARKED,
    CallStatus.PAUSED,
)
HELD_UP: Final = CallStatus.PARKED, CallStatus.HUNG, CallStatus.RETRYING, CallStatus.FAILING, CallStatus.PAUSED
"""The statuses that deserve an operator's attention, the worst first."""
