"""What a test system reports when handlers fail or do not finish."""

from __future__ import annotations

from typing import NamedTuple


class Failure(NamedTuple):
    """A session that is parked, or waits for a retry.

    Attributes:
        app: The app's name.
        session: The session's name, such as "Account/ann".
        attempts: The number of failed attempts.
        is_parked: True if no further attempt follows.
        error: The traceback of the last attempt, or another reason.
    """

    app: str
    session: str
    attempts: int
    is_parked: bool
    error: str

    def __str__(self) -> str:
        what = "has parked" if self.is_parked else "is retrying"
        return f"{self.app} {what} session {self.session!r} after {self.attempts} failed attempt(s):\n{self.error}"


class HandlerFailed(AssertionError):
    """A session is parked or waits for a retry, or a worker has stopped with an error. The message has the tracebacks."""


class NotSettled(AssertionError):
    """Handlers were still working at the timeout, or a start was stuck. The message says what waits, and at which lines."""
