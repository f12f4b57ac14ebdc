"""The one place where tests wait: for a condition, with a deadline; never for a duration.

Deadlines only end a test that hangs. They are long enough for a machine that is ten times slower, and busy with other programs.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

Value = TypeVar("Value")
POLL_S, POLL_MAX_S = 0.02, 0.25


def eventually(condition: Callable[[], Value], deadline_s: float, what: str | Callable[[], str]) -> Value:
    """The first true value of `condition`; an AssertionError that says `what` if there is none within `deadline_s`."""
    asked = time.monotonic()
    deadline = asked + deadline_s
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {deadline_s:g} s: {what if isinstance(what, str) else what()}")
        # A look that takes long is made seldom: otherwise it takes the processor from what it waits for.
        time.sleep(min(max(POLL_S, 4 * (time.monotonic() - asked)), POLL_MAX_S))
        asked = time.monotonic()
    return value
