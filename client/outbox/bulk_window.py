"""Bounds a client's bulk work in flight by time, while light users share the system. Pure: the time is passed in.

A light user's request waits behind whatever a heavy client has in flight, in every process that it crosses. The heavy client
therefore keeps its backlog in its own process, and sends only a *window* of it at a time. The window applies to all partitions
together, because they share the stores. A request takes at most one *share* of it. Writes have a single share, because each
request costs a sync. Reads have several, so that they overlap.

The window shrinks while responses take longer than the target, and grows while they are faster. The target is `TARGET_S`. Where
even the fastest recent response was slow, as on a distant network or a slow disk, it is `SLOWDOWN` times that one. The client's
own work delays every response, so the window restarts from its minimum every `RESTART_S` to measure that.

A heavy client never starves: a share has a minimum, and a message of any size is sent once nothing else is in flight.
"""

from math import inf
from typing import Final

from trilogue.actors.protocol.limits import KIB, MIB

TARGET_S: Final = 0.013
SLOWDOWN: Final = 1.5
RESTART_S: Final = 30.0
SHARE_BYTES_MIN: Final = 16 * KIB
WINDOW_BYTES_MAX: Final = 4 * MIB
MESSAGE_BYTES_MIN: Final = 512
GAIN: Final = 0.1
"""The largest fraction by which one response changes the window."""


def cost_bytes(messages: int, size_bytes: int) -> int:
    """Return how much of a window these messages take. Small messages cost time too."""
    return max(size_bytes, messages * MESSAGE_BYTES_MIN)


class BulkWindow:
    """The window of one kind of bulk work. It applies only while `is_on`."""

    __slots__ = ("_bytes_min", "_fastest_s", "_restarts_at", "_shares", "_target_s", "is_on", "size_bytes")

    def __init__(self, target_s: float = TARGET_S, shares: int = 1) -> None:
        self._target_s = target_s
        self._shares = shares
        self._bytes_min = shares * SHARE_BYTES_MIN
        self.is_on = False
        self.size_bytes = self._bytes_min
        self._fastest_s = inf  # The fastest response since the last restart.
        self._restarts_at = -inf

    @property
    def share_bytes(self) -> int:
        """The size limit of one request."""
        return self.size_bytes // self._shares

    @property
    def share_messages(self) -> int:
        """The maximum number of messages in one request."""
        return self.share_bytes // MESSAGE_BYTES_MIN

    def has_room(self, in_flight_bytes: int) -> bool:
        """Return whether another request may be sent. The window may have shrunk a little since the last one."""
        return in_flight_bytes <= self.size_bytes - self.share_bytes // 2

    def responded(self, now: float, took_s: float, *, is_limiting: bool) -> None:
        """Adapt the window to a response. `is_limiting` is false if no work was waiting for the window."""
        if now >= self._restarts_at:
            self._restarts_at = now + RESTART_S
            self.size_bytes = self._bytes_min
            self._fastest_s = inf
        self._fastest_s = min(self._fastest_s, took_s)
        target_s = max(self._target_s, SLOWDOWN * self._fastest_s)
        slack = max(-1.0, 1 - took_s / target_s)
        if slack < 0 or is_limiting:
            self.size_bytes = min(max(int(self.size_bytes * (1 + GAIN * slack)), self._bytes_min), WINDOW_BYTES_MAX)
