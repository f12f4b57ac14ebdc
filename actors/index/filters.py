"""A Bloom filter of sessions' names: it says without a query that some frames do not have a session.

All bits of a name are in one word, so a check reads one number (Putze, Sanders & Singler, Cache-, Hash- and Space-Efficient
Bloom Filters, 2007). It rests on `hash`, which differs from process to process: a filter must stay in memory.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from typing import Final, NamedTuple

NAMES_IN_A_WORD: Final = 4
"""Two bytes for each name. Then one check in two hundred says "perhaps" of a name that is not there."""


class Filter(NamedTuple):
    """The sessions in a partition's frames above `after`, up to `upto`."""

    partition: int
    after: int
    upto: int
    words: array[int]

    @classmethod
    def empty(cls, partition: int, after: int, upto: int, names: int) -> Filter:
        """One with room for so many names."""
        return cls(partition, after, upto, array("Q", [0]) * (1 + names // NAMES_IN_A_WORD))

    def add(self, names: Iterable[str]) -> None:
        """Add these sessions."""
        words = self.words
        for at, bits in map(_place, names):
            words[at % len(words)] |= bits


class OfSegment(NamedTuple):
    """A filter's words, and the segment of the catalogue that has its frames now."""

    segment: int
    words: array[int]


def perhaps_in(filters: Iterable[OfSegment], name: str) -> list[int]:
    """The segments that may have this session, in the order of the filters, each once."""
    at, bits = _place(name)
    return [*{segment: None for segment, words in filters if words[at % len(words)] & bits == bits}]


def _place(name: str) -> tuple[int, int]:
    """Which word has the name, and which four bits of it."""
    h = hash(name)
    return h >> 24, 1 << (h & 63) | 1 << (h >> 6 & 63) | 1 << (h >> 12 & 63) | 1 << (h >> 18 & 63)
