"""What a test system reports when handlers fail or do not finish."""

from typing import NamedTuple


class Failure(NamedTuple):
    """A session that is parked or waits for a retry, or a call whose replay has differed from its journal.

    Attributes:
        app: The app's name.
        session: The session's name, such as "Account/ann".
        attempts: The number of failed attempts. It is 0 if only the test system's own replay has differed.
        is_parked: True if no further attempt follows.
        error: The traceback of the last attempt, or another reason.
    """

    app: str
    session: str
    attempts: int
    is_parked: bool
    error: str

    def __str__(self) -> str:
        if not self.attempts and not self.is_parked:
            return f"{self.app} has a call to {self.session!r} that is not deterministic:\n{self.error}"
        what = "has parked" if self.is_parked else "is retrying"
        return f"{self.app} {what} session {self.session!r} after {self.attempts} failed attempt(s):\n{self.error}"


class HandlerFailed(AssertionError):
    """A session is parked or waits for a retry, a replay has differed, or a worker has failed. The message has the causes."""


class NotSettled(AssertionError):
    """Handlers were still working at the timeout, or a start was stuck. The message says what waits, and at which lines."""
