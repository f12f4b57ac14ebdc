"""A failure detector: decides whether an unresponsive peer is dead or only late. Rules:

1. A process counts only the time during which it was running itself (`AwakeTime`), because a paused or busy process cannot
   receive heartbeats.
2. Any message from the peer counts as a heartbeat.
3. A peer is dead after `silent_ms` without a heartbeat. A peer whose heartbeats were late during the last 10 to 20 s may just
   be busy. Its timeout therefore grows to three times the longest recent delay, up to `silence_longest_ms`.

The caller passes in the time, in ms. A wrong decision costs time, but never loses a message.
"""

from typing import Final

from trilogue.actors.protocol.limits import Limits

DELAYS_WAITED: Final = 3


class AwakeTime:
    """Measures how long this process has been running, not counting stalls.

    It expects an update every `look_ms`, and counts at most 2 * `look_ms` between two updates.
    """

    __slots__ = ("_gap_ms_max", "_now_ms", "_rest_ms", "ms")

    def __init__(self, now_ms: int, look_ms: int) -> None:
        self.ms = now_ms
        self._now_ms = now_ms
        self._gap_ms_max = 2 * look_ms
        self._rest_ms = 0

    def rest(self, rest_ms: int) -> None:
        """Announce an intentional sleep, so that the next update may arrive up to `rest_ms` later."""
        self._rest_ms = rest_ms

    def pass_to(self, now_ms: int) -> int:
        """Advance to `now_ms`. Return how many ms the process was stalled since the previous update."""
        passed = now_ms - self._now_ms
        self._now_ms = now_ms
        counted = min(passed, self._gap_ms_max + self._rest_ms)
        self._rest_ms = 0
        self.ms += counted
        return passed - counted


class FailureDetector:
    """Tracks the heartbeats of one peer, which normally sends one every `sign_every_ms`."""

    __slots__ = (
        "_delay_ms",
        "_delay_ms_before",
        "_heard_ms",
        "_longest_ms",
        "_period_ms",
        "_remembered_ms",
        "_sign_every_ms",
        "_silent_ms",
    )

    def __init__(self, silent_ms: int, sign_every_ms: int, limits: Limits, now_ms: float) -> None:
        self._silent_ms = silent_ms
        self._sign_every_ms = sign_every_ms
        self._longest_ms = limits.silence_longest_ms
        self._remembered_ms = limits.silence_remembered_ms
        self._heard_ms = self._period_ms = now_ms
        self._delay_ms = self._delay_ms_before = 0.0  # the longest heartbeat delays in the current and the previous period

    def heard(self, now_ms: float) -> None:
        """Record a heartbeat from the peer."""
        delay_ms = now_ms - self._heard_ms - self._sign_every_ms
        self._heard_ms = now_ms
        if now_ms - self._period_ms >= self._remembered_ms:
            is_recent = now_ms - self._period_ms < 2 * self._remembered_ms
            self._delay_ms_before = self._delay_ms if is_recent else 0.0
            self._delay_ms = 0.0
            self._period_ms = now_ms
        if delay_ms > self._delay_ms:
            self._delay_ms = delay_ms

    @property
    def patience_ms(self) -> int:
        """The peer's current heartbeat timeout."""
        delay_ms = max(self._delay_ms, self._delay_ms_before)
        return int(min(max(self._silent_ms, DELAYS_WAITED * delay_ms), self._longest_ms))

    def ms(self, now_ms: float) -> int:
        """Return the time since the peer's last heartbeat."""
        return int(now_ms - self._heard_ms)

    def is_gone(self, now_ms: float) -> bool:
        """Return whether the peer's heartbeat timeout has expired."""
        return now_ms - self._heard_ms >= self.patience_ms
