"""Bounds how many log lines of one kind are written per minute."""

from collections.abc import Hashable
from typing import Final

from trilogue.actors.protocol.limits import LOG_REPEATS_MAX

HANDLER_LOGS: Final = "trilogue.client.handlers"
"""The documented parent of the loggers of workers."""
KINDS_MAX: Final = 256
"""Further kinds count as one."""


class LogRepeats:
    """Counts the lines of each kind, and admits `lines_max` a minute."""

    def __init__(self, lines_max: int = LOG_REPEATS_MAX) -> None:
        self._lines_max = lines_max
        self._kinds: dict[Hashable, tuple[float, int]] = {}  # The start of the kind's current minute, and its count.

    def suffix_of(self, kind: Hashable, now_s: float) -> str | None:
        """Count a line. Return None to suppress it, or else what to append to it about the suppressed lines."""
        if kind not in self._kinds and len(self._kinds) >= KINDS_MAX:
            kind = None
        began_s, count = self._kinds.get(kind, (now_s, 0))
        left_out = 0
        if now_s - began_s >= 60:
            left_out = count - self._lines_max
            began_s = now_s
            count = 0
        self._kinds[kind] = began_s, count + 1
        if count >= self._lines_max:
            return None
        if left_out > 0:
            return f" ({left_out:,} similar events were suppressed)"
        return " (similar events are suppressed for a minute)" if count == self._lines_max - 1 else ""
