"""Decides how long a store rests between two slices of background work: indexing, summarising and compacting.

Pure: time is passed in. A *warm* index is one that the partition's next writer would ask first. Rules:

1. While a request waits for an index, the store does not rest.
2. While the store writes, background work takes a quarter of the time, since it competes with appends.
3. If the warm indexes have been behind for `BEHIND_S`, it takes half of the time. If their backlog grows even so, the store
   does not rest until the backlog has shrunk again. So what a takeover has to wait for does not grow with the log.
4. A store that writes nothing spends half of the time on other indexes: it may be a spare that has just restarted, on a machine
   that it shares with members. It does all other work without rest.
"""

from __future__ import annotations

from typing import Final, NamedTuple

RESTS_WHILE_BUSY: Final = 3
BEHIND_S: Final = 0.5


class Slice(NamedTuple):
    """One slice of background work: how long it took, and what is left."""

    took_s: float
    more: bool  # whether any work is left
    warm_frames: int = 0  # committed frames that the warm indexes still lack
    other_frames: int = 0  # the same for the other indexes that were worked on


class Pacing:
    """The rests of one store."""

    def __init__(self) -> None:
        self._behind_since_s: float | None = None
        self._lowest_frames: int | None = None  # the smallest backlog since rule 3 began to apply

    def rest_s(self, done: Slice, now_s: float, *, busy: bool, asked: bool) -> float:
        """How long to rest after this slice. `busy`: the store has written lately. `asked`: a request waits for an index."""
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
