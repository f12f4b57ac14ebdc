"""A Bloom filter of a partition's uncached sessions, which shows that a session is new without querying a store.

Pure. The filter gets the name of every session before the cache forgets it, and of every session from before the takeover.
Those *inherited* names are read from a store in pages, one each time a few lookups have found new sessions, so a takeover does
not wait for them. Until the last page has arrived, the filter cannot show that any session is new. Its size is fixed, so beyond
a few million names, more new sessions need a lookup.

Each name sets bits in only one word of the filter, so a check reads one number (Putze, Sanders & Singler, Cache-, Hash- and
Space-Efficient Bloom Filters, 2007).
"""

from array import array
from collections.abc import Iterable
from typing import Final

FILTER_WORDS: Final = 1 << 18
"""The filter takes 2 MiB. With a million names, it fails to exclude about 1 new session in 200."""


class UncachedNames:
    """One writer's Bloom filter of session names.

    It asks for the next page of inherited names each time lookups have found `new_per_page` new sessions.
    """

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
        """Add the names of sessions that exist, or may exist."""
        for at, bits in map(word_and_mask, sessions):
            if not self._words:
                self._words = array("Q", [0]) * FILTER_WORDS
            self._words[at % FILTER_WORDS] |= bits

    def page_due(self, new_sessions: int) -> str | None:
        """Count new sessions that a lookup has found.

        If a page of inherited names must be read now, return the name at which that page starts.
        """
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
