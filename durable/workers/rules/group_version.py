"""Tracks the lowest wire version among a group's workers and the SessionActors. It decides which stored forms are safe."""

from __future__ import annotations

from typing import Final

from trilogue.actors.protocol.delivery.feeds import BEFORE_SHARES
from trilogue.actors.protocol.delivery.shares import ALL_SHARES, SHARES_SINCE, unpack_shares
from trilogue.actors.protocol.format.wire_messages import CONTINUATIONS_SINCE, LARGE_VALUES_SINCE

FEED_SETBACKS_AT: Final = 3
"""The position of the `Setbacks` in the end of a FEED response."""


class GroupVersion:
    """`lowest` is `BEFORE_SHARES` until every partition has reported. It falls when an older worker connects."""

    def __init__(self) -> None:
        self.lowest = BEFORE_SHARES
        self._by_partition: list[int] = []
        self._reported: dict[int, int] = {}  # By partition. It outlasts a division.

    def reset(self, partitions: int) -> None:
        """Await a report from each partition of a new layout."""
        self._by_partition = [BEFORE_SHARES] * partitions
        self.lowest = BEFORE_SHARES

    def report(self, partition: int, version: int) -> None:
        """Note the lowest version that a partition knows."""
        self._reported[partition] = version
        if self._by_partition[partition] != version:
            self._by_partition[partition] = version
            self.lowest = min(self._by_partition)

    def takes_large_values(self) -> bool:
        """Return whether no partition has reported a release that lacks them. A silent partition must not make calls fail."""
        return min(self._reported.values(), default=0) >= LARGE_VALUES_SINCE

    def takes_continuations(self) -> bool:
        """Like `takes_large_values`, for continuations."""
        return min(self._reported.values(), default=0) >= CONTINUATIONS_SINCE


def shares_and_version(packed: bytes | None = None, has_outdated: bool = True, version: int = 0, *_: object) -> tuple[int, int]:
    """Read the end of a FEED response. A SessionActor before `SHARES_SINCE` sends none, and assigns only whole partitions."""
    shares = ALL_SHARES if packed is None else unpack_shares(packed)
    return shares, version or (BEFORE_SHARES if has_outdated else SHARES_SINCE)
