"""The idempotency keys of the in-memory index, as columns in log order (``keys``).

The keys are linked by session and by hash only once a query needs that, because most stores get none.
"""

import sys
from array import array
from collections.abc import Iterable, Iterator
from typing import Final

from trilogue.actors.index.chains import Chains

KEY_BYTES: Final = 40
"""The memory of a key, with its links."""
KEYS_IN_A_BUCKET_MAX: Final = 2
"""Above this average, the keys are spread over four times as many buckets."""


class RecentKeys:
    """The keys of some frames. Sessions are given by their numbers in ``recent_sessions``."""

    __slots__ = ("_bulk_min", "_by_hash", "_by_session", "hashes", "owners", "seqs", "times_us")

    def __init__(self, bulk_min: int) -> None:
        self._bulk_min = bulk_min
        self.owners = array("i")
        self.hashes = array("I")
        self.seqs = array("Q")
        self.times_us = array("q")
        self._by_session = Chains()
        self._by_hash = Chains()  # Its owners are buckets. Their number is a power of two.

    def __len__(self) -> int:
        return len(self.owners)

    @property
    def columns(self) -> tuple[array[int], ...]:
        """The owners, the hashes, the seqs and the times."""
        return self.owners, self.hashes, self.seqs, self.times_us

    def seqs_of(self, session: int, sessions: int, count: int = sys.maxsize) -> list[int]:
        """Return the seqs of the session's last `count` keys. `sessions` is the number of all sessions."""
        if not self.owners:
            return []
        self._by_session.make_room(sessions)
        _link(self._by_session, self.owners, sys.maxsize, self._bulk_min)
        return [*map(self.seqs.__getitem__, self._by_session.last(session, count))]

    def matches(self, session: int, hashes: Iterable[int]) -> Iterator[tuple[int, int]]:
        """Yield the hash and the seq of each of the session's keys that has one of these hashes."""
        if not self.owners:
            return
        if len(self.owners) > KEYS_IN_A_BUCKET_MAX * len(self._by_hash.newest):
            self._by_hash = Chains()
            self._by_hash.make_room(1 << len(self.owners).bit_length())
        newest, previous, known = self._by_hash.newest, self._by_hash.previous, self.hashes
        _link(self._by_hash, known, mask := len(newest) - 1, self._bulk_min)
        for wanted in hashes:
            row = newest[wanted & mask]
            while row >= 0:
                if known[row] == wanted and self.owners[row] == session:
                    yield wanted, self.seqs[row]
                row = previous[row]


def _link(chains: Chains, column: array[int], mask: int, bulk_min: int) -> None:
    """Link the column's new items. An item's owner is what the mask leaves of it."""
    new = column[len(chains.previous) :]
    if len(new) < bulk_min:
        for item in new:
            chains.append(item & mask)
    else:
        from trilogue.actors.index import groups

        groups.link(chains, new, mask)
