"""A failure detector: decides whether an unresponsive peer is dead or only late.

- A process counts only the time during which it was running itself (`AwakeTime`), because a paused or busy process cannot
  receive heartbeats.
- Any message from the peer counts as a heartbeat.
- A peer is dead after `silent_ms` without a heartbeat. A peer whose heartbeats were late during the last 10 to 20 s may just be
  busy. Its timeout therefore grows to three times the longest recent delay, up to `silence_longest_ms`.

The caller passes in the time, in ms. A wrong decision costs time, but never loses a message.

A takeover asks only the replicas about heartbeats. Any other store can merely report a newer writer, so those take turns, and
the number of heartbeats does not grow with the cluster.

`ResponseTime` lengthens timeouts while a peer responds slowly, so that overload does not cause retries that add to it.
"""

from collections.abc import Collection, Iterable
from typing import Final

from trilogue.actors.protocol.limits import Limits

DELAYS_WAITED: Final = 3
RESPONSE_TIMES_WAITED: Final = 4
PATIENCE_S_MAX: Final = 5.0
_WEIGHT: Final = 0.125


class AwakeTime:
    """The process's running time without stalls. It expects an update every `look_ms`, and counts at most twice that each."""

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
        delay_ms = max(self._delay_ms, self._delay_ms_before)
        return int(min(max(self._silent_ms, DELAYS_WAITED * delay_ms), self._longest_ms))

    def ms(self, now_ms: float) -> int:
        return int(now_ms - self._heard_ms)

    def is_gone(self, now_ms: float) -> bool:
        return now_ms - self._heard_ms >= self.patience_ms


class HeartbeatTargets:
    """The choices of one writer. Stores are identified by their keys."""

    def __init__(self) -> None:
        # Former replicas stay in this set. They would take rare heartbeats for late ones, and so delay a later takeover.
        self._regular: set[str] = set()
        self._turn = 0

    def choose(self, connected: Collection[str], replicas: Iterable[str], *, is_blocked: bool) -> list[str]:
        """Return some of the `connected` stores. A writer whose acks are blocked may be deposed, and so addresses all."""
        self._regular = self._regular.union(replicas).intersection(connected)
        others = [key for key in connected if key not in self._regular]
        if is_blocked or not others:
            return [*connected]
        self._turn = (self._turn + 1) % len(others)
        return [key for key in connected if key in self._regular or key == others[self._turn]]


class ResponseTime:
    __slots__ = ("seconds",)

    def __init__(self) -> None:
        self.seconds = 0.0

    def note(self, seconds: float) -> None:
        self.seconds += (seconds - self.seconds) * _WEIGHT

    def patience_s(self, least_s: float, most_s: float = PATIENCE_S_MAX) -> float:
        """Return the time after which a response is overdue. It is `least_s` for a fast peer."""
        return max(least_s, min(RESPONSE_TIMES_WAITED * self.seconds, most_s))
