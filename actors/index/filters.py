"""Bloom filters of session names, which show without a query that a range of frames does not contain a session.

All bits of a name are in one word, so a check reads one number (Putze, Sanders & Singler, Cache-, Hash- and Space-Efficient
Bloom Filters, 2007). Filters use `hash`, which differs between processes, so they must never be persisted.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from typing import Final, NamedTuple

NAMES_IN_A_WORD: Final = 4
"""Session names per word of a Bloom filter. This uses two bytes per name, and gives about 1 false positive in 200."""


class Filter(NamedTuple):
    """A Bloom filter of the sessions in a partition's frames from `after + 1` to `upto`."""

    partition: int
    after: int
    upto: int
    words: array[int]

    @classmethod
    def empty(cls, partition: int, after: int, upto: int, names: int) -> Filter:
        """Create an empty filter sized for `names` session names."""
        return cls(partition, after, upto, array("Q", [0]) * (1 + names // NAMES_IN_A_WORD))

    def add(self, names: Iterable[str]) -> None:
        """Add session names to the filter."""
        words = self.words
        for at, bits in map(_word_and_mask, names):
            words[at % len(words)] |= bits


class SegmentFilter(NamedTuple):
    """A filter's bit array, and the id of the index segment that currently covers the filter's frames."""

    segment: int
    words: array[int]


def candidate_segments(filters: Iterable[SegmentFilter], name: str) -> list[int]:
    """Return the distinct ids of the segments that may contain this session, in filter order."""
    at, bits = _word_and_mask(name)
    return [*{segment: None for segment, words in filters if words[at % len(words)] & bits == bits}]


def _word_and_mask(name: str) -> tuple[int, int]:
    """Hash a session name into a number that selects a word of the Bloom filter, and a mask of four bits in that word."""
    h = hash(name)
    return h >> 24, 1 << (h & 63) | 1 << (h >> 6 & 63) | 1 << (h >> 12 & 63) | 1 << (h >> 18 & 63)
