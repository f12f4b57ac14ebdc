"""Two Bloom filters, which show without a query to a store that a session is new, or that a key is unused. Pure.

`UncachedNames` gets the name of every session before the cache forgets it, and of every session from before the takeover. Those
*inherited* names are read from a store in pages, one each time a few lookups have found new sessions, so a takeover does not
wait for them. Until the last page has arrived, the filter cannot show that any session is new. Its size is fixed, so beyond a
few million names, more new sessions need a lookup.

Each name sets bits in only one word of the filter, so a check reads one number (Putze, Sanders & Singler, Cache-, Hash- and
Space-Efficient Bloom Filters, 2007).

`EvictedKeys` has the idempotency keys that sessions have used, but that are not in the cache. A full filter is emptied, which
begins a new *round*. It excludes no key of a session that has added keys in an earlier round.

Each key sets one bit in each of the eight words of one cache line. While a line has eight keys, about one new key in a million
seems used. The filter uses Python's hash, so it must never be stored. Only the methods for many keys load numpy.
"""

from array import array
from collections.abc import Collection, Iterable
from typing import Any, Final

FILTER_WORDS: Final = 1 << 18
"""The filter takes 2 MiB. With a million names, it fails to exclude about 1 new session in 200."""
KEYS_PER_LINE_MAX: Final = 32
"""A full filter fails to exclude about one new key in a thousand."""
_WORDS: Final = 8
_SHIFTS: Final = range(16, 64, 6)
_MIXER: Final = 0x9E3779B97F4A7C15  # Spreads all bits of a hash over those that `_SHIFTS` selects.
_ALL_BITS: Final = (1 << 64) - 1


class UncachedNames:
    """Asks for the next page of inherited names each time lookups have found `new_per_page` new sessions."""

    def __init__(self, new_per_page: int) -> None:
        self._new_per_page = new_per_page
        self._new = 0
        self._words = array("Q")  # Allocated with the first name.
        self._next_start: str | None = ""  # The name at which the next page starts, or None once all pages have arrived.
        self._is_reading = False

    def excludes(self, session: str) -> bool:
        """Return True only if the session did not exist before the takeover and was never added."""
        if self._next_start is not None:
            return False
        if not self._words:
            return True
        at, bits = word_and_mask(session)
        return self._words[at % FILTER_WORDS] & bits != bits

    def add(self, sessions: Iterable[str]) -> None:
        for at, bits in map(word_and_mask, sessions):
            if not self._words:
                self._words = array("Q", [0]) * FILTER_WORDS
            self._words[at % FILTER_WORDS] |= bits

    def page_due(self, new_sessions: int) -> str | None:
        """Count new sessions that a lookup has found. If a page of inherited names is due, return its first name."""
        self._new += new_sessions
        if self._next_start is None or self._is_reading or self._new < self._new_per_page:
            return None
        self._new -= self._new_per_page
        self._is_reading = True
        return self._next_start

    def page_read(self, sessions: Iterable[str], next_start: str | None) -> None:
        """Add a page of inherited names. `next_start` is the name at which the next page starts. After a failed read, pass no
        names, and set `next_start` to the start of the failed page."""
        self.add(sessions)
        self._next_start = next_start
        self._is_reading = False


def word_and_mask(name: str) -> tuple[int, int]:
    """Hash a session name into a number that selects a word of a Bloom filter, and a mask of four bits in that word.

    The result differs between processes, so a filter must never be persisted.
    """
    h = hash(name)
    return h >> 24, 1 << (h & 63) | 1 << (h >> 6 & 63) | 1 << (h >> 12 & 63) | 1 << (h >> 18 & 63)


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
