"""Lengthens timeouts while a peer responds slowly, so that overload does not cause retries that add to it. Pure."""

from typing import Final

RESPONSE_TIMES_WAITED: Final = 4
PATIENCE_S_MAX: Final = 5.0
_WEIGHT: Final = 0.125


class ResponseTime:
    """A moving average of the time until a response."""

    __slots__ = ("seconds",)

    def __init__(self) -> None:
        self.seconds = 0.0

    def note(self, seconds: float) -> None:
        """Record the time that one response took."""
        self.seconds += (seconds - self.seconds) * _WEIGHT

    def patience_s(self, least_s: float, most_s: float = PATIENCE_S_MAX) -> float:
        """Return the time after which a response is overdue. It is `least_s` for a fast peer."""
        return max(least_s, min(RESPONSE_TIMES_WAITED * self.seconds, most_s))
