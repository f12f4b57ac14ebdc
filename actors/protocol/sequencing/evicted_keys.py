"""A Bloom filter of the idempotency keys that were evicted from cached sessions. Pure.

It shows that a new key is unused without a query to a store, also in a session with more keys than the cache holds. A full
filter is emptied, which begins a new *round*. It says nothing about a session that has evicted keys in an earlier round.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection
from functools import cache
from typing import Final

from zlib_ng.zlib_ng import crc32

KEYS_PER_WORD_MAX: Final = 12
"""A full filter fails to exclude about one new key in ten. With two keys for each word, it is one in a thousand."""
_MASK_BITS: Final = 12
_MASK_CHOICE: Final = (1 << _MASK_BITS) - 1


@cache
def _masks() -> list[int]:
    """Return words with four bits, one in each quarter. A table is three times as fast as shifting."""
    return [sum(1 << 16 * k + (one * 40_503 >> 4 * k & 15) for k in range(4)) for one in range(1 << _MASK_BITS)]


class EvictedKeys:
    """The filter has `words` words of 8 bytes, which are allocated with the first key."""

    def __init__(self, words: int) -> None:
        self.round = 1
        self._size = words
        self._words = array("Q")
        self._masks: list[int] = []
        self._keys = 0

    def may_have(self, session: str, key: str, since_round: int) -> bool:
        """Return False only if the key was not evicted. The session has evicted its first key in `since_round`."""
        if since_round != self.round:
            return True
        code = crc32(key.encode(), crc32(session.encode()))
        mask = self._masks[code & _MASK_CHOICE]
        return self._words[(code >> _MASK_BITS) % self._size] & mask == mask

    def add(self, session: str, keys: Collection[str]) -> None:
        """Add keys of a session, perhaps in a new round."""
        if self._keys >= KEYS_PER_WORD_MAX * self._size:
            self.round += 1
            self._keys = 0
        if not self._keys:
            self._words, self._masks = array("Q", [0]) * self._size, _masks()
        self._keys += len(keys)
        words, masks, size, start = self._words, self._masks, self._size, crc32(session.encode())
        for key in keys:
            code = crc32(key.encode(), start)
            words[(code >> _MASK_BITS) % size] |= masks[code & _MASK_CHOICE]
