"""Wait for a condition with a deadline. Tests never wait for a fixed duration.

Deadlines only stop a test that hangs. They are long enough for a busy machine that is ten times slower.
"""

import time
from collections.abc import Callable

POLL_S, POLL_MAX_S = 0.02, 0.25


def eventually[Value](condition: Callable[[], Value], deadline_s: float, what: str | Callable[[], str]) -> Value:
    """Poll `condition` and return its first truthy value. After `deadline_s`, raise AssertionError with the message `what`."""
    asked = time.monotonic()
    deadline = asked + deadline_s
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {deadline_s:g} s: {what if isinstance(what, str) else what()}")
        # Poll expensive conditions less often, so that polling does not take CPU time from the awaited work.
        time.sleep(min(max(POLL_S, 4 * (time.monotonic() - asked)), POLL_MAX_S))
        asked = time.monotonic()
    return value
