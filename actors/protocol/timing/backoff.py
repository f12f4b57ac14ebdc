"""Retry delays, which grow after each failure. The values are set in ``limits``.

An unanswered message is resubmitted after 1, 3, 5, 5 … s. A failed round of the register restarts after a random delay, so that
competing proposers do not collide again. All other delays start at 10 to 20 ms and grow to one second. They start short so that
a failover, which takes about 50 ms, goes unnoticed.

**The bound on connection attempts.** All connections of a client share one `ReconnectPacer`. In any t seconds without a
response, the number of attempts that a client makes is at most

    attempts_max(t) = 15 + 2 · (t - 0.73)        (for t ≥ 0.73 s, fewer before that; 20 on average for t = 5 s)

The formula assumes that jitter shortens every delay as much as possible. The first 15 delays are then half a second or less,
and two attempts per second follow. Any response from the system resets the delays. A network outage of D seconds therefore
costs at most `attempts_max(D)` attempts.
"""

from trilogue.actors.protocol.limits import RECONNECT_JITTER, RECONNECT_MS, REGISTER_JITTER, RETRY_JITTER, RETRY_MS, Limits


def retry_after_s(tries: int, jitter: float = 0.0) -> float:
    """Return the delay after `tries` resubmissions. `jitter` adds up to 20 %, so that clients do not retry together."""
    return _step_s(RETRY_MS, tries) * (1.0 + RETRY_JITTER * jitter)


def reconnect_after_s(attempt: int, jitter: float) -> float:
    """Return the delay before this attempt, 0 for the first. `jitter` takes off up to 50 %, to spread a process's clients."""
    return _step_s(RECONNECT_MS, attempt) * (1.0 - RECONNECT_JITTER * jitter)


def register_after_s(fruitless: int, jitter: float, limits: Limits) -> float:
    """Return the delay after a failed register round that follows `fruitless` others. `jitter` takes off up to 80 %."""
    longest_ms = min(limits.register_backoff_longest_ms, limits.register_backoff_ms << min(fruitless + 1, 16))
    return longest_ms / 1000 * (1.0 - REGISTER_JITTER * jitter)


def _step_s(steps_ms: tuple[int, ...], failures: int) -> float:
    return (steps_ms[failures] if failures < len(steps_ms) else steps_ms[-1]) / 1000


class ReconnectPacer:
    """Rate-limits a client's connection attempts: the delay after the k-th unanswered attempt is `reconnect_after_s(k)`."""

    __slots__ = ("_began_at", "_jitter", "_unanswered")

    def __init__(self) -> None:
        self._unanswered = 0
        self._began_at = float("-inf")
        self._jitter = 0.0

    def wait_s(self, now: float) -> float:
        return self._began_at + reconnect_after_s(self._unanswered, self._jitter) - now

    def began(self, now: float, jitter: float) -> None:
        self._began_at = now
        self._jitter = jitter
        self._unanswered += 1

    def answered(self) -> None:
        self._unanswered = 0
