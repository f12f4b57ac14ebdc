"""Decides how long a store pauses between slices of background work: indexing, summarising and compacting.

Pure: time is passed in. A partition's index is *warm* if the partition's next writer would query this store first.

- *Urgent work.* While a request is waiting for an index, or a backlog keeps growing (``backlog``), the store does not pause.
- *Writing.* While the store is writing, background work gets a quarter of the time, because it competes with appends.
- *Lagging warm indexes.* Once the warm indexes have lagged for `BEHIND_S`, background work gets half of the time. If the
  indexing backlog still grows, the store stops pausing until the backlog has shrunk again. A takeover waits for the index, so
  this keeps its duration independent of the log's length.
- *Idle stores.* An idle store spends only half of its time on indexes that are not warm. The store may be a restarted spare,
  and indexing at full speed could slow down the active replicas on its machine. An idle store does all other work without
  pausing.
- *Bursts.* After a burst of writes, a store still counts as writing for as long as the burst has lasted, from `QUIET_S_MIN` up
  to `QUIET_S_MAX`. The readers of that data come next, and need about as long.
"""

from typing import Final, NamedTuple

RESTS_WHILE_BUSY: Final = 3
BEHIND_S: Final = 0.5
QUIET_S_MIN: Final = 0.25
QUIET_S_MAX: Final = 1.0


class Slice(NamedTuple):
    """The duration of one slice of background work, and the work that remains."""

    took_s: float
    more: bool  # True if any work remains.
    warm_frames: int = 0  # Committed frames not yet indexed, in partitions whose next writer would query this store first.
    other_frames: int = 0  # Committed frames not yet indexed, in the other partitions that this store indexes.
    reclaims: bool = False  # True if the compactor has work left.
    merges_lag: bool = False  # True if the index has too many unmerged segments.


class Pacing:
    """Computes the pauses in one store's background work."""

    def __init__(self, now_s: float = 0.0) -> None:
        self._behind_since_s: float | None = None
        self._lowest_frames: int | None = None  # The smallest indexing backlog since indexing fell behind.
        self.wrote_at_s = now_s
        self._burst_began_s = now_s

    def wrote(self, now_s: float) -> None:
        """Note that the store has just written."""
        if now_s - self.wrote_at_s >= QUIET_S_MIN:
            self._burst_began_s = now_s
        self.wrote_at_s = now_s

    def is_busy(self, now_s: float) -> bool:
        """Return whether the store counts as writing."""
        burst_s = self.wrote_at_s - self._burst_began_s
        return now_s - self.wrote_at_s < min(max(burst_s, QUIET_S_MIN), QUIET_S_MAX)

    def rest_s(self, done: Slice, now_s: float, *, busy: bool, asked: bool) -> float:
        """Return the pause after a slice, in seconds.

        `busy` is True if the store wrote recently. `asked` is True if there is urgent work.
        """
        if not done.warm_frames:
            self._behind_since_s = self._lowest_frames = None
        elif self._behind_since_s is None:
            self._behind_since_s = now_s
        if asked:
            return 0.0
        if not busy:
            return done.took_s if done.other_frames and not done.warm_frames else 0.0
        if self._behind_since_s is None or now_s - self._behind_since_s < BEHIND_S:
            return RESTS_WHILE_BUSY * done.took_s
        if self._lowest_frames is not None and done.warm_frames > self._lowest_frames:
            return 0.0
        self._lowest_frames = done.warm_frames
        return done.took_s
