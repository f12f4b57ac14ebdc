"""What an import tells its user: bad rows, warnings, notes, and the progress of its current step."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from trilogue.actors.protocol.errors import InvalidImport, counted
from trilogue.cluster.terminal import BAR_STEPS, Bars, Progress

PROBLEMS_SHOWN_MAX: Final = 5
PROBLEMS_MAX: Final = 100
"""Reading stops at this many bad rows, because the rest of the input probably has the same fault."""
NOTES_MAX: Final = 500
SESSIONS_SHOWN_MAX: Final = 5


class Unreadable(Exception):
    """The input cannot be read beyond this point. The arguments are the location and the cause."""


class Ambiguous(ValueError):
    """The input has two readings. The message names the option that decides for all rows, so reading stops."""


@dataclass(slots=True)
class _Note:
    count: int = 0
    sessions: list[str] = field(default_factory=list)  # If there are any, `count` counts sessions instead of rows.

    def line(self, text: str) -> str:
        if not self.sessions:
            return f"{text} ({counted(self.count, 'row')})" if self.count else text
        more = self.count - len(self.sessions)
        return f"{text}: {', '.join(map(repr, self.sessions))}" + (f" and {more:,} more" if more else "")


class InputFindings:
    """The bad rows of an input, and notes on everything that is left out.

    A *warning* is a note that the user must see before anything is stored. A doubt about what the input means is never
    a warning, but a problem.
    """

    def __init__(self, source: str) -> None:
        self._source = source
        self._problems: list[str] = []
        self._problem_count = 0
        self._notes: dict[str, _Note] = {}
        self._unshown: list[str] = []

    def problem(self, where: str, text: object) -> None:
        """Record a bad row. Raises `InvalidImport` if there are too many to read on."""
        self._problem_count += 1
        if self._problem_count <= PROBLEMS_SHOWN_MAX:
            self._problems.append(f"{where}: {text}")
        if self._problem_count >= PROBLEMS_MAX or isinstance(text, Ambiguous):
            self.check()

    def note(self, text: str, rows: int = 0) -> None:
        """Record a note. If the same note is repeated, its `rows` counts are summed."""
        if text not in self._notes:
            if len(self._notes) >= NOTES_MAX and not rows:
                text = "there are more notes than are shown"
            self._notes.setdefault(text, _Note())
        self._notes[text].count += rows

    def warn(self, text: str, rows: int = 0, *, session: str = "") -> None:
        """Record a warning about some rows, or about a session. There must be only a bounded number of texts."""
        if (note := self._notes.get(text)) is None:
            note = self._notes[text] = _Note()
            self._unshown.append(text)
        if not session:
            note.count += rows
        elif session not in note.sessions:
            note.count += 1
            note.sessions = sorted([*note.sessions, session])[:SESSIONS_SHOWN_MAX]

    def new_warnings(self) -> list[str]:
        """Return the warnings that no earlier call has returned."""
        texts, self._unshown = self._unshown, []
        return [self._notes[text].line(text) for text in texts]

    @property
    def notes(self) -> list[str]:
        """All notes and warnings, in the order of their first occurrence."""
        return [note.line(text) for text, note in self._notes.items()]

    def check(self) -> None:
        """Raise `InvalidImport` if any row is bad."""
        if self._problems:
            text = "; ".join(self._problems)
            if more := self._problem_count - len(self._problems):
                text += f"; and {'at least ' if self._problem_count >= PROBLEMS_MAX else ''}{counted(more, 'more problem')}"
            raise InvalidImport(f"{self._source}: {text}. Nothing was stored")


def short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:59]}…"


logger = logging.getLogger(__name__)

LINE_INTERVAL_S: Final = 1.0
BAR_INTERVAL_S: Final = 0.1


def share(done: Callable[[], int], total: int, noun: str) -> tuple[Callable[[], str], Callable[[], float]]:
    """Return the functions with which `Meter` shows a step of a known size."""
    return lambda: f"{done():,} of {counted(total, noun)}", lambda: done() / max(total, 1)


class Meter:
    """`progress` gets the warnings, which are logged without it. It also gets the progress, unless there are `bars`."""

    def __init__(self, progress: Progress | None, bars: Bars | None = None) -> None:
        self._progress = progress
        self._bars = bars
        self._step = ""
        self._describe: Callable[[], str] = str
        self._fraction: Callable[[], float] = float
        self._due_s = 0.0
        self.warnings: list[str] = []  # Those that were shown.

    def begin(self, step: str, describe: Callable[[], str], fraction: Callable[[], float]) -> None:
        """End the current step, and begin the next. `fraction` returns how much of it is done, from 0 to 1."""
        if self._bars is not None and self._step:
            self._bars.advance(self._step, BAR_STEPS, BAR_STEPS)
        self._step = step
        self._describe = describe
        self._fraction = fraction
        self._due_s = 0.0
        self.tick()

    def tick(self) -> None:
        """Show the progress, unless it was shown a moment ago."""
        if (now_s := time.monotonic()) < self._due_s:
            return
        self._due_s = now_s + (LINE_INTERVAL_S if self._bars is None else BAR_INTERVAL_S)
        if self._bars is not None:
            self._bars.advance(self._step, int(BAR_STEPS * self._fraction()), BAR_STEPS, self._describe())
        elif self._progress is not None:
            self._progress(f"{self._step}: {self._describe()}")

    def warn(self, warnings: list[str]) -> None:
        """Show warnings at once."""
        self.warnings += warnings
        for warning in warnings:
            if self._progress is None:
                logger.warning("%s", warning)
            else:
                self._progress(f"warning: {warning}")
