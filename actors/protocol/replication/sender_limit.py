"""Limits the rate of a partition's heaviest senders while a replica's background work is behind. Pure: the time is passed in.

- One limit applies to each connection. While a replica is behind, each review lowers it to half the rate of the heaviest
  connection. So a connection that sends less than half as much never waits.
- The limit is not lowered while all connections together send less than `TOTAL_BYTES_PER_S_MIN`, nor below `BYTES_PER_S_MIN`.
  So sending continues even if the replica never catches up.
- While no replica is behind, each review doubles the limit. It ends when no connection comes near it.
- A connection waits at most `WAIT_S_MAX` at a time, so that it is not taken for dead.
"""

from collections import Counter
from collections.abc import Hashable
from typing import Final

from trilogue.actors.protocol.limits import KIB

TOTAL_BYTES_PER_S_MIN: Final = 128 * KIB
BYTES_PER_S_MIN: Final = 16 * KIB
WAIT_S_MAX: Final = 0.5
BURST_S: Final = 0.1
"""A connection may send its share of this much time at once."""


class SenderLimit:
    """The limit of one partition. Until its first review, it only measures."""

    def __init__(self, now_s: float) -> None:
        self._bytes_per_s = float("inf")
        self._reviewed_s = now_s
        self._sent_bytes: Counter[Hashable] = Counter()  # Since the last review.
        self._used_until_s: dict[Hashable, float] = {}  # The time up to which each connection has used its share.

    def sent(self, connection: Hashable, size_bytes: int, now_s: float) -> float:
        """Count a submission, and return how long the connection's next one must wait."""
        self._sent_bytes[connection] += size_bytes
        until_s = max(now_s, self._used_until_s.get(connection, now_s)) + size_bytes / self._bytes_per_s
        self._used_until_s[connection] = min(until_s, now_s + BURST_S + WAIT_S_MAX)
        return min(max(0.0, until_s - now_s - BURST_S), WAIT_S_MAX)

    def review(self, now_s: float, *, is_behind: bool) -> bool:
        """Adjust the limit, and return whether it is still needed. Call this at intervals of at least `WAIT_S_MAX`."""
        passed_s = max(now_s - self._reviewed_s, WAIT_S_MAX)
        heaviest = max(self._sent_bytes.values(), default=0) / passed_s
        if not is_behind:
            self._bytes_per_s *= 2
        elif self._sent_bytes.total() / passed_s >= TOTAL_BYTES_PER_S_MIN:
            self._bytes_per_s = max(BYTES_PER_S_MIN, min(self._bytes_per_s, heaviest / 2))
        self._reviewed_s = now_s
        self._sent_bytes.clear()
        self._used_until_s = {one: until_s for one, until_s in self._used_until_s.items() if until_s > now_s}
        return is_behind or self._bytes_per_s < 4 * heaviest
