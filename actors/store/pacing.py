"""Decides how long a store pauses between slices of background work: indexing, summarising and compacting.

Pure: time is passed in. A partition's index is *warm* if the partition's next writer would query this store first.

- *Urgent work.* While a request is waiting for an index, or a backlog keeps growing, the store does not pause.
- *Writing.* While the store is writing, background work gets a quarter of the time, because it competes with appends.
- *Lagging warm indexes.* Once the warm indexes have lagged for `BEHIND_S`, background work gets half of the time. If the
  indexing backlog still grows, the store stops pausing until the backlog has shrunk again. A takeover waits for the index, so
  this keeps its duration independent of the log's length.
- *Idle stores.* An idle store spends only half of its time on indexes that are not warm. The store may be a restarted spare,
  and indexing at full speed could slow down the active replicas on its machine. It catches up warm indexes and reclaims space
  without pausing. Nobody waits for the rest, which gets a quarter of the time, because a reader may need the machine.
- *Bursts.* After a burst of writes, a store still counts as writing for as long as the burst has lasted, from `QUIET_S_MIN` up
  to `QUIET_S_MAX`. The readers of that data come next, and need about as long.

A store whose background work does not keep up with its writes is *pressed*, and stops pausing. If it gets *behind* anyway, the
writers slow their heavy senders (``protocol.replication.sender_limit``).

- Only the growth of a backlog counts, not its size. So a rebuilt index or a large deletion slows nobody while it shrinks.
- Work that cannot proceed, as on a full disk, is no backlog.
- Indexing is behind once its backlog has stayed above its lowest point for `GROWING_S_MAX`. It is pressed after half of that.
- Reclaiming is behind once the store has written half a segment more than it has freed, without ever running out of work. It is
  pressed after half of that.
- The same allowance applies to a sweep for folds (``session.retention``). It grows with each session that the sweep examines
  and each record that it folds. The next sweep is due when the store has written what the last one's sessions allowed.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

RESTS_WHILE_BUSY: Final = 3
BEHIND_S: Final = 0.5
QUIET_S_MIN: Final = 0.25
QUIET_S_MAX: Final = 1.0
GROWING_S_MAX: Final = 8.0
SWEPT_SESSION_BYTES: Final = 8 * 1024
FOLDED_RECORD_BYTES: Final = 32
"""This is less than any record takes, so sweeps get shorter even if each uses its whole allowance."""
SWEEP_SILENT_S_MAX: Final = 5.0
"""A sweep counts as abandoned after this long without a request."""


class Slice(NamedTuple):
    took_s: float
    more: bool  # True if any work remains.
    warm_frames: int = 0  # Committed frames not yet indexed, in partitions whose next writer would query this store first.
    other_frames: int = 0  # Committed frames not yet indexed, in the other partitions that this store indexes.
    reclaims: bool = False  # True if the compactor has work left.
    merges_lag: bool = False  # True if the index has too many unmerged segments.


class Pacing:
    def __init__(self, now_s: float = 0.0) -> None:
        self._behind_since_s: float | None = None
        self._lowest_frames: int | None = None  # The smallest indexing backlog since indexing fell behind.
        self.wrote_at_s = now_s
        self._burst_began_s = now_s

    def wrote(self, now_s: float) -> None:
        if now_s - self.wrote_at_s >= QUIET_S_MIN:
            self._burst_began_s = now_s
        self.wrote_at_s = now_s

    def is_busy(self, now_s: float) -> bool:
        burst_s = self.wrote_at_s - self._burst_began_s
        return now_s - self.wrote_at_s < min(max(burst_s, QUIET_S_MIN), QUIET_S_MAX)

    def rest_s(self, done: Slice, now_s: float, *, busy: bool, asked: bool) -> float:
        """Return the pause after a slice. `busy` means that the store wrote recently, and `asked` that there is urgent work."""
        if not done.warm_frames:
            self._behind_since_s = self._lowest_frames = None
        elif self._behind_since_s is None:
            self._behind_since_s = now_s
        if asked:
            return 0.0
        if not busy:
            if done.other_frames and not done.warm_frames:
                return done.took_s
            return 0.0 if done.warm_frames or done.reclaims else RESTS_WHILE_BUSY * done.took_s
        if self._behind_since_s is None or now_s - self._behind_since_s < BEHIND_S:
            return RESTS_WHILE_BUSY * done.took_s
        if self._lowest_frames is not None and done.warm_frames > self._lowest_frames:
            return 0.0
        self._lowest_frames = done.warm_frames
        return done.took_s


class _Lag:
    def __init__(self) -> None:
        self._lowest_frames = 0
        self._since_s = 0.0

    def growing_s(self, frames: int, now_s: float) -> float:
        if frames <= self._lowest_frames or not self._lowest_frames:
            self._lowest_frames = frames
            self._since_s = now_s
        return now_s - self._since_s


@dataclass(slots=True)
class _Sweep:
    began_bytes: int  # What the store had written when it began.
    earlier_credit_bytes: int
    sessions: int = 0
    active_until_s: float = 0.0


class StoreBacklog:
    """The backlog of one store. The reader thread reports the work, and any thread may ask."""

    def __init__(self, segment_bytes: int) -> None:
        self._allowed_bytes = segment_bytes // 2
        self._warm = _Lag()
        self._others = _Lag()
        self._lowest_bytes = 0  # The least difference between written and freed bytes, while work remains.
        self._used = 0.0  # The largest share of an allowance that is used.
        self._sweeps: dict[int, _Sweep] = {}
        self._credit_bytes = 0  # What all sweeps have added to the allowance. They share the store's time.

    @property
    def is_pressed(self) -> bool:
        return self._used > 1 / 2

    def worked(self, done: Slice, unfreed_bytes: int, now_s: float) -> None:
        """Note a slice of background work. `unfreed_bytes` is the total written, less the compactor's total progress."""
        if not done.reclaims or unfreed_bytes < self._lowest_bytes:
            self._lowest_bytes = unfreed_bytes
        growing_s = max(self._warm.growing_s(done.warm_frames, now_s), self._others.growing_s(done.other_frames, now_s))
        grown_bytes = unfreed_bytes - self._lowest_bytes
        self._used = max(growing_s / GROWING_S_MAX, grown_bytes / self._allowed_bytes, done.merges_lag)

    def sweep_began(self, log: int, written_bytes: int) -> None:
        self._sweeps[log] = _Sweep(written_bytes, self._credit_bytes)

    def swept(self, log: int, sessions: int, records: int, now_s: float, *, is_last: bool) -> None:
        """Note a page that has examined so many sessions, and folded so many records."""
        self._credit_bytes += sessions * SWEPT_SESSION_BYTES + records * FOLDED_RECORD_BYTES
        if (sweep := self._sweeps.get(log)) is not None:
            sweep.sessions += sessions
            sweep.active_until_s = 0.0 if is_last else now_s + SWEEP_SILENT_S_MAX

    def is_behind(self, written_bytes: int, now_s: float) -> bool:
        return self._used >= 1 or any(
            written_bytes - sweep.began_bytes >= self._allowed_bytes + self._credit_bytes - sweep.earlier_credit_bytes
            for sweep in self._sweeps.copy().values()
            if now_s < sweep.active_until_s
        )

    def is_sweep_due(self, log: int, written_bytes: int) -> bool:
        """Return whether enough was written to justify another sweep of the log, however long the last one took."""
        if (sweep := self._sweeps.get(log)) is None:
            return False
        return written_bytes - sweep.began_bytes >= max(self._allowed_bytes, sweep.sessions * SWEPT_SESSION_BYTES)
