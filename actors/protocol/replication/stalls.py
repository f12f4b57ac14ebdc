"""Detects replicas that block a writer's commits, such as those on a machine that has lost power.

Pure. ``slow_disks`` detects the replicas that respond, but late. Rules:

1. A replica has *stalled* if it ignores the fence, or is behind the others and confirms nothing, for `patience_ms`.
2. `patience_ms` is `member_lag_ms` while commits are fast. Where recent commits were slow, because of overload or slow disks,
   it is `WAITS_TOLERATED` times the longest of them, up to `PATIENCE_FACTOR_MAX` times `member_lag_ms`.
3. A replica that confirms frames is *trailing* once it has stayed a whole tick behind the others for `TRAILING_MS`. This finds
   a slow network link.
4. Both marks expire. If they were permanent, the partition would run out of spare stores.
5. A store that has not joined in time has stalled too. While commits are blocked, it counts as silent even after its mark has
   expired, or the writer could try several frozen spare stores in turn forever.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.ensemble import laggards

WAITS_TOLERATED: Final = 5
PATIENCE_FACTOR_MAX: Final = 5
TRAILING_MS: Final = 20_000
TRAILING_REMEMBERED_MS: Final = 300_000


class StallDetector:
    """One writer's view of its replicas' progress. Stores are identified by key."""

    def __init__(self, limits: Limits, silent: Iterable[tuple[str, int]] = ()) -> None:
        self.stalled: dict[str, int] = {}  # {store: time in ms at which it was marked}
        self.trailing: dict[str, int] = {}
        self.blocking: set[str] = set()  # the stalled replicas that were still silent at the last tick
        self.unjoined: set[str] = set()  # the stores that have not joined in time since the replicas last changed
        self._limits = limits
        self._silent = dict(silent)  # connected replicas that have not responded to the fence: {key: since when, in ms}
        self._behind: dict[str, int] = {}  # {replica that is behind the others: its last confirmed frame}
        self._behind_since_ms = self._unchanged_since_ms = 0
        self._disturbed_ms: int | None = None  # when a replica was last missing or being replaced
        self._newest = 0  # the last frame that any replica had confirmed at the previous tick
        self._waited_ms = 0
        self._longest_ms: dict[int, int] = {}  # {period: its longest wait for a commit}, for this period and the last

    @property
    def patience_ms(self) -> int:
        """How long a store may currently block commits (rule 2)."""
        least_ms = self._limits.member_lag_ms
        return min(max(least_ms, WAITS_TOLERATED * max(self._longest_ms.values(), default=0)), PATIENCE_FACTOR_MAX * least_ms)

    def mark_unjoined(self, stores: Collection[str], now_ms: int) -> None:
        """Record that these stores have not joined in time."""
        self.stalled |= dict.fromkeys(stores, now_ms)
        self.unjoined.update(stores)

    def silent_stores(self, replicas: Collection[str], *, is_one_lost: bool) -> set[str]:
        """Return the stores that would block commits if they stayed or became replicas."""
        blocking = self.blocking.intersection(replicas)
        spares = {*self.stalled, *(self.unjoined if blocking or is_one_lost else ())}
        return blocking | spares.difference(replicas)

    def forgive(self, store: str) -> None:
        """Remove a store's marks, because it has reconnected."""
        self.stalled.pop(store, None)
        self.trailing.pop(store, None)
        self.blocking.discard(store)
        self.unjoined.discard(store)

    def update(self, now_ms: int, silent: Iterable[str], stored: Mapping[str, int], waiting_since_ms: int) -> None:
        """Update the marks on a tick.

        `silent` lists connected replicas that have not responded to the fence. `stored` maps each replica to its last confirmed
        frame, and is empty while one is missing or the replicas change. The wait for the next commit began at
        `waiting_since_ms`.
        """
        self.stalled = {key: ms for key, ms in self.stalled.items() if now_ms - ms < self._limits.member_grace_ms}
        self.trailing = {key: ms for key, ms in self.trailing.items() if now_ms - ms < TRAILING_REMEMBERED_MS}
        behind = {key: stored[key] for key in laggards(stored)}
        if not stored or self._disturbed_ms is None:  # A wait during a failure or a takeover is not typical.
            self._disturbed_ms = now_ms
            self._waited_ms = 0
        self._note_wait(now_ms, now_ms - max(waiting_since_ms, self._disturbed_ms), is_for_all=not behind)
        self._silent = {key: self._silent.get(key, now_ms) for key in silent}
        self.blocking = {key for key, since in self._silent.items() if now_ms - since >= self.patience_ms}
        if behind.keys() != self._behind.keys() or any(frame > self._newest for frame in behind.values()):
            self._behind_since_ms = now_ms
        self._newest = max(stored.values(), default=0)
        if behind != self._behind:
            self._unchanged_since_ms = now_ms
        self._behind = behind
        if behind and now_ms - self._unchanged_since_ms >= self.patience_ms:
            self.blocking.update(behind)
            self._behind_since_ms = now_ms
        elif now_ms - self._behind_since_ms >= TRAILING_MS:
            self.trailing |= dict.fromkeys(behind, now_ms)
        self.stalled |= dict.fromkeys(self.blocking, now_ms)

    def _note_wait(self, now_ms: int, waited_ms: int, *, is_for_all: bool) -> None:
        """Remember a wait that has ended, or that no single replica is to blame for."""
        ended_ms = self._waited_ms if waited_ms < self._waited_ms else 0
        self._waited_ms = waited_ms
        period = now_ms // self._limits.silence_remembered_ms
        longest = self._longest_ms
        self._longest_ms = {
            period - 1: longest.get(period - 1, 0),
            period: max(longest.get(period, 0), ended_ms, waited_ms if is_for_all else 0),
        }
