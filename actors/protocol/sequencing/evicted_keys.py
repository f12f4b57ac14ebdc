"""A Bloom filter of the idempotency keys that sessions have used, but that are not in the cache. Pure.

It shows that a new key is unused without a query to a store, also in a session with more keys than the cache holds. A full
filter is emptied, which begins a new *round*. It excludes no key of a session that has added keys in an earlier round.

Each key sets one bit in each of the eight words of one cache line. While a line has eight keys, about one new key in a million
seems used. The filter uses Python's hash, so it must never be stored. Only the methods for many keys load numpy.
"""

from collections.abc import Collection, Iterable
from typing import Any, Final

KEYS_PER_LINE_MAX: Final = 32
"""A full filter fails to exclude about one new key in a thousand."""
_WORDS: Final = 8
_SHIFTS: Final = range(16, 64, 6)
_MIXER: Final = 0x9E3779B97F4A7C15  # Spreads all bits of a hash over those that `_SHIFTS` selects.
_ALL_BITS: Final = (1 << 64) - 1


class EvictedKeys:
    """The filter has `lines` lines of 64 bytes, from its first key on."""

    def __init__(self, lines: int) -> None:
        self.round = 1
        self._lines = lines
        self._words = memoryview(b"").cast("Q")
        self._keys = 0

    def make_room(self) -> None:
        """Begin a new round if the filter is full. Call this before adding keys."""
        if self._keys >= KEYS_PER_LINE_MAX * self._lines:
            self.round += 1
            self._keys = 0
        if not self._keys:
            self._words = memoryview(bytearray(8 * _WORDS * self._lines)).cast("Q")

    def may_have(self, session: str, key: str, since_round: int) -> bool:
        """Return False only if the key was not added. The session has added its first key in `since_round`."""
        return since_round != self.round or all(self._words[at] & bit for at, bit in self._bits_of(session, key))

    def add(self, session: str, keys: Collection[str]) -> None:
        words = self._words
        for key in keys:
            for at, bit in self._bits_of(session, key):
                words[at] |= bit
        self._keys += len(keys)

    def _bits_of(self, session: str, key: str) -> Iterable[tuple[int, int]]:
        code = hash((session, key)) & _ALL_BITS
        mixed = code * _MIXER
        return enumerate([1 << (mixed >> shift & 63) for shift in _SHIFTS], code % self._lines * _WORDS)

    def are_new(self, pairs: Iterable[tuple[str, str | None]]) -> list[bool]:
        """Return for each session and key whether it is surely neither in the filter, nor twice among these."""
        import numpy as np

        codes, lines, bits = self._bits_of_all(pairs)
        _, groups, sizes = np.unique(codes, return_inverse=True, return_counts=True)
        is_missing = (np.frombuffer(self._words, np.uint64).reshape(-1, _WORDS)[lines] & bits == 0).any(axis=1)
        are_new: list[bool] = (is_missing & (sizes[groups] == 1)).tolist()
        return are_new

    def add_all(self, pairs: Iterable[tuple[str, str | None]]) -> None:
        import numpy as np

        _, lines, bits = self._bits_of_all(pairs)
        places = lines[:, None] * _WORDS + np.arange(_WORDS)
        np.bitwise_or.at(np.frombuffer(self._words, np.uint64), places.ravel(), bits.ravel())
        self._keys += len(lines)

    def _bits_of_all(self, pairs: Iterable[tuple[str, str | None]]) -> tuple[Any, Any, Any]:
        import numpy as np

        codes = np.fromiter(map(hash, pairs), np.int64).view(np.uint64)
        positions = (codes * np.uint64(_MIXER))[:, None] >> np.array(_SHIFTS, np.uint64) & np.uint64(63)
        return codes, (codes % np.uint64(self._lines)).astype(np.int64), np.uint64(1) << positions
