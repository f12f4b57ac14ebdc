"""How long to wait before trying again: longer after each failure.

The waits are set in ``limits``. A message without an answer is submitted again after 1, 3, 5, 5 … s. A round of the
register begins again after a random time, so that processes which hindered each other do not do so again. For everything else
the waits begin with 10 and 20 ms: a spare has a dead writer's partition after some 50 ms, so nobody notices a failover. Later
one attempt a second is enough.

**The bound on connection attempts.** All connections of a client begin at one `Pace`, whatever they are for. In any t seconds
in which nobody answers it, a client begins at most

    attempts_max(t) = 15 + 2 · (t - 0.73)        (from t = 0.73 s on; fewer before; 20 in the mean for t = 5 s)

connections: 15 waits of up to half a second, each shortened by the most jitter, then two attempts a second. After an answer of
the system the waits are short again. So a network that is down for D seconds costs `attempts_max(D)` attempts.
"""

from __future__ import annotations

from trilogue.actors.protocol.limits import (
    RECONNECT_JITTER,
    RECONNECT_MS,
    REGISTER_JITTER,
    RETRY_JITTER,
    RETRY_MS,
    Limits,
)


def retry_after_s(tries: int, jitter: float = 0.0) -> float:
    """Seconds from a message's submission number `tries` (0 is the first one) to the next one.

    `jitter` in [0, 1) makes them longer by up to a fifth, so that clients which were refused together do not return together.
    """
    return _step_s(RETRY_MS, tries) * (1.0 + RETRY_JITTER * jitter)


def reconnect_after_s(attempt: int, jitter: float) -> float:
    """Seconds before attempt number `attempt`: none before number 0.

    `jitter` in [0, 1) makes them shorter by up to a half, so that the clients of a restarted process do not return together.
    """
    return _step_s(RECONNECT_MS, attempt) * (1.0 - RECONNECT_JITTER * jitter)


def register_after_s(fruitless: int, jitter: float, limits: Limits) -> float:
    """Seconds to wait after round number `fruitless` (0 is the first one) of the register has failed.

    `jitter` in [0, 1) makes them shorter by up to four fifths.
    """
    longest_ms = min(limits.register_backoff_longest_ms, limits.register_backoff_ms << min(fruitless + 1, 16))
    return longest_ms / 1000 * (1.0 - REGISTER_JITTER * jitter)


def _step_s(steps_ms: tuple[int, ...], failures: int) -> float:
    return (steps_ms[failures] if failures < len(steps_ms) else steps_ms[-1]) / 1000


def attempts_max(unanswered_s: float) -> int:
    """How many connections one client may begin in `unanswered_s` seconds in which nobody answers."""
    attempts, at = 1, 0.0
    while True:
        at += reconnect_after_s(attempts, 1.0)
        if at > unanswered_s + 1e-9:
            return attempts
        attempts += 1


class Pace:
    """Says when a client may begin its next connection: `reconnect_after_s(k)` after it began the last one, the k-th without an
    answer."""

    __slots__ = ("_began_at", "_jitter", "_unanswered")

    def __init__(self) -> None:
        self._unanswered = 0
        self._began_at = float("-inf")
        self._jitter = 0.0

    def wait_s(self, now: float) -> float:
        """Seconds until the next connection may begin; 0 or less: now."""
        return self._began_at + reconnect_after_s(self._unanswered, self._jitter) - now

    def began(self, now: float, jitter: float) -> None:
        """A connection begins. `jitter` is for the wait after it."""
        self._began_at, self._jitter = now, jitter
        self._unanswered += 1

    def answered(self) -> None:
        """A process of the system has answered: the network works."""
        self._unanswered = 0
