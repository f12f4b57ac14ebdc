"""Shows the progress of an import's current step, as lines of text or as a bar."""

import logging
import time
from collections.abc import Callable
from typing import Final

from trilogue.actors.protocol.errors import counted
from trilogue.cluster.terminal import BAR_STEPS, Bars, Progress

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
