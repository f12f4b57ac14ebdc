"""Adapts batching to disks whose syncs take most of a write's latency. Pure: the time is passed in.

On a fast disk, a frame costs more than a sync, so writers and clients wait for one response before they send again. On a slow
disk, each such wait adds whole syncs.

- Only a store can tell a slow disk from a busy processor. Its syncs are *slow* while nearly all small writes take at least
  `SLOW_SYNC_S`. It then reports their duration with each confirmation.
- While a replica reports slow syncs, the writer sends up to `FRAMES_PER_SYNC` frames per sync without waiting for a commit. The
  interval between them is the *pace*, which clients learn with their acks.
- A frame waits for the running sync and for its own. If a commit takes much longer, the processors or the network are the
  limit, and more frames would add to their load. There is no pace until a commit is prompt again.
"""

from collections import deque
from typing import Final

SLOW_SYNC_S: Final = 0.002
SMALL_WRITE_BYTES_MAX: Final = 256 * 1024
SLOW_SYNCS_MIN: Final = 8
FAST_SYNC_WEIGHT: Final = 4  # One fast sync offsets this many slow ones.
FRAMES_PER_SYNC: Final = 4
PACE_S_MIN: Final = 0.001  # The resolution of an event loop's timers.
PROMPT_COMMIT_SYNCS_MAX: Final = 3
_NEVER: Final = float("inf")


class SyncGauge:
    """Judges one store's disk. `slow_us` is the usual duration of a sync while syncs are slow, and otherwise 0."""

    def __init__(self) -> None:
        self.slow_us = 0
        self._evidence = 0
        self._mean_s = 0.0

    def synced(self, took_s: float, size_bytes: int) -> None:
        if took_s < SLOW_SYNC_S:
            if not self._evidence:
                return
            self._evidence = max(0, self._evidence - FAST_SYNC_WEIGHT)
        elif size_bytes <= SMALL_WRITE_BYTES_MAX:
            self._evidence = min(self._evidence + 1, 2 * SLOW_SYNCS_MIN)
            self._mean_s += (took_s - self._mean_s) / self._evidence
        self.slow_us = round(self._mean_s * 1_000_000) if self._evidence >= SLOW_SYNCS_MIN else 0


class FramePacer:
    """Sets one writer's pace. `proposed` and `committed` need to be called only while `sync_us` is not 0."""

    def __init__(self) -> None:
        self.sync_us = 0  # That of the slowest replica, or 0 if none reports slow syncs.
        self.pace_us = 0  # 0 if there is no pace.
        self._reports: dict[str, tuple[int, int]] = {}  # {store: (the frame that it confirmed, µs per sync)}
        self._in_flight: deque[tuple[int, float]] = deque()  # (frame, when it was proposed)
        self._proposed_s = -_NEVER

    @property
    def due_s(self) -> float:
        """When a frame that is not full may join those in flight."""
        return self._proposed_s + self.pace_us / 1_000_000 if self.pace_us else _NEVER

    def reported(self, store: str, index: int, sync_us: int) -> None:
        """Record that a store with slow syncs has confirmed the frame `index`."""
        self._reports[store] = index, sync_us
        self.sync_us = max(self.sync_us, sync_us)

    def proposed(self, index: int, now_s: float) -> None:
        self._in_flight.append((index, now_s))
        self._proposed_s = now_s

    def committed(self, upto: int, now_s: float) -> None:
        """Record a commit. Every replica has confirmed `upto`, so a store with an older report is fast, or has left."""
        self._reports = {store: (index, us) for store, (index, us) in self._reports.items() if index >= upto}
        self.sync_us = max((us for _, us in self._reports.values()), default=0)
        if not self.sync_us:
            self.pace_us = 0
            self._in_flight.clear()
        oldest_s = _NEVER
        while self._in_flight and self._in_flight[0] <= (upto, _NEVER):
            _, proposed_s = self._in_flight.popleft()
            oldest_s = min(oldest_s, proposed_s)
        if oldest_s < _NEVER:
            is_prompt = (now_s - oldest_s) * 1_000_000 <= PROMPT_COMMIT_SYNCS_MAX * self.sync_us
            self.pace_us = max(self.sync_us // FRAMES_PER_SYNC, round(PACE_S_MIN * 1_000_000)) if is_prompt else 0
