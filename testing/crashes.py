"""The points at which a test's worker can crash, the plan that decides where it does, and what a test system reports."""

from collections import Counter
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final, Literal, NamedTuple, get_args

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.plain_numbers import make_fields_plain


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


Moment = Literal["before_commit", "after_commit", "before_step", "after_step", "before_send", "after_send"]
POINTS_RECORDED_MAX: Final = 100_000
SUSPENSION: Final = "suspension"


class CrashPoint(NamedTuple):
    """A point in a worker's execution at which a test can make it crash.

    Attributes:
        at: The moment, such as "after_step". See `TestSystem.crash`.
        app: The app's name.
        session: The session that was being handled.
        name: The step's name, or the session to which a send goes. For a commit, it is "suspension" if
            the call only waits, and otherwise empty.
        nth: How often the worker has passed this point, including this time.
    """

    at: Moment
    app: str
    session: str
    name: str
    nth: int

    def __str__(self) -> str:
        name = f" {self.name!r}" if self.name else ""
        return f"{self.at.replace('_', ' ')}{name} (number {self.nth}) of session {self.session!r} in {self.app}"


def may_bypass(point: CrashPoint) -> bool:
    """Return whether a run may miss this point, because a signal or a stop can come before the call is suspended."""
    return point.name == SUSPENSION and point.at.endswith("_commit")


class Crashed(BaseException):
    """Ends a worker at an injected crash. Handlers must not catch this."""


@dataclass
class Order:
    """A request to crash at the `nth` matching point, counted from now. `session` and `name` are shell-style patterns."""

    at: Moment
    session: str
    name: str
    nth: int

    def __post_init__(self) -> None:
        make_fields_plain(self)
        if self.at not in get_args(Moment):
            raise UsageError(f"at={self.at!r}: pass one of {', '.join(get_args(Moment))}")
        if not isinstance(self.session, str) or not isinstance(self.name, str):
            raise UsageError('session= and name= are patterns: pass strings, such as "Account/*"')
        if type(self.nth) is not int or self.nth < 1:
            raise UsageError(f"nth={self.nth!r}: pass 1 for the next matching point, 2 for the one after it, and so on")

    def matches(self, point: CrashPoint) -> bool:
        pairs = (point.session, self.session), (point.name, self.name)
        return point.at == self.at and all(text == pattern or fnmatchcase(text, pattern) for text, pattern in pairs)


class CrashPlan:
    def __init__(self) -> None:
        self.orders: list[Order] = []
        self.crashes: list[CrashPoint] = []
        # True under `at_every_crash_point`. Each message then gets its own commit, so that all runs pass the same crash points.
        self.is_exploring = False
        self.target: CrashPoint | None = None
        self.passed: list[CrashPoint] = []  # The points are recorded only if `is_exploring` is true.
        self._counts: Counter[tuple[str, ...]] = Counter()

    def crashes_at(self, at: Moment, app: str, session: str, name: str) -> bool:
        """Record that a worker is passing a point, and return whether it must crash there."""
        self._counts[at, app, session, name] += 1
        point = CrashPoint(at, app, session, name, self._counts[at, app, session, name])
        if self.is_exploring and len(self.passed) < POINTS_RECORDED_MAX:
            self.passed.append(point)
        matching = [order for order in self.orders if order.matches(point)]
        for order in matching:
            order.nth = max(0, order.nth - 1)
        if (due := next((order for order in matching if not order.nth), None)) is not None:
            self.orders.remove(due)
        elif point != self.target:
            return False
        self.crashes.append(point)
        return True
