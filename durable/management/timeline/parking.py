"""Says why a call waits for an operator, and what can continue it. Pure."""

import re
from typing import Final, Literal, TypedDict

from trilogue.commits.commit import ParkCause, Parked
from trilogue.durable.retries import ASKS_CHOICE, AWAITS_CODE

_EXCEPTION_LINE: Final = re.compile(r"^([A-Za-z_][\w.<>]*)(?:: |$)", re.MULTILINE)
_COMMAND_ADVICE: Final = re.compile(
    rf"\. {re.escape(ASKS_CHOICE)}|\. {re.escape(AWAITS_CODE)}|, and let it go on with `trilogue "
)


class Error(TypedDict):
    """The error of a call's last failed attempt."""

    type: str
    message: str
    traceback: str


class Obstacle(TypedDict):
    """Why a plain retry would park a call again. `reason` names no command."""

    reason: str
    awaits_code: bool  # Whether a fix or a rollback continues the call.
    choices: list[Literal["anyway", "afresh"]]


def error_in(reason: str) -> Error | None:
    """Split a traceback for display, at the first unindented line after its last frame."""
    if not reason:
        return None
    if found := _EXCEPTION_LINE.search(reason, max(0, reason.rfind('\n  File "'))):
        return Error(type=found[1].rpartition(".")[2], message=reason[found.end() :], traceback=reason)
    return Error(type="CallFailed", message=reason.rpartition("\n")[2], traceback=reason)


def cause_in(reason: str) -> str:
    """Return the error in a parked session's reason, without its traceback and its advice. Only a user's error has its type."""
    if (error := error_in(reason)) is None:
        return ""
    message = _COMMAND_ADVICE.split(error["message"], maxsplit=1)[0]
    is_own = error["type"] in ("CallFailed", "CannotContinue", "CannotCompensate", "Difference")
    return message if is_own else f"{error['type']}: {message}".removesuffix(": ")


def obstacle_of(parked: Parked, *, is_stopping: bool) -> Obstacle | None:
    """Describe what the parked call needs, or return None if a retry may be enough."""
    if not (parked.awaits_code or parked.needs_choice):
        return None
    reason = cause_in(parked.reason)
    if parked.cause == ParkCause.RECURS:
        reason = f"a recorded failure has ended the call again, and only a choice repeats its step: {reason}"
    choices: list[Literal["anyway", "afresh"]] = ["anyway"] if is_stopping else ["anyway", "afresh"]
    if not parked.needs_choice:
        choices = choices[1:] if parked.cause == ParkCause.RENAME else []
    return Obstacle(reason=reason, awaits_code=parked.awaits_code, choices=choices)
