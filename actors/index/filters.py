"""Bloom filters of session names. A filter can show, without an SQL query, that a session is absent from a range of frames."""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from typing import Final, NamedTuple

from trilogue.actors.protocol.sequencing.uncached_names import word_and_mask

NAMES_IN_A_WORD: Final = 4
"""A Bloom filter has one 64-bit word for this many session names, which gives about 1 false positive in 200."""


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
        for at, bits in map(word_and_mask, names):
            words[at % len(words)] |= bits


class SegmentFilter(NamedTuple):
    """A filter's bit array, and the id of the index segment that currently covers the filter's frames."""

    segment: int
    words: array[int]


def candidate_segments(filters: Iterable[SegmentFilter], name: str) -> list[int]:
    """Return the distinct ids of the segments that may contain this session, in filter order."""
    at, bits = word_and_mask(name)
    return [*{segment: None for segment, words in filters if words[at % len(words)] & bits == bits}]
