"""Bloom filters of the names of sessions and keys. A filter can show, without SQL, that a name is absent from some frames.

Each name sets four bits in one word. They come from Python's hash, which differs between processes, so no filter is stored.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

NAMES_IN_A_WORD: Final = 4
"""A Bloom filter has one 64-bit word for this many names, which gives about 1 false positive in 200."""


class Filter(NamedTuple):
    """A Bloom filter of the sessions and keys in a partition's frames from `after + 1` to `upto`."""

    partition: int
    after: int
    upto: int
    words: array[int]

    @classmethod
    def empty(cls, partition: int, after: int, upto: int, names: int) -> Filter:
        """Create an empty filter sized for `names` names."""
        return cls(partition, after, upto, array("Q", [0]) * (1 + names // NAMES_IN_A_WORD))

    def add(self, names: Sequence[str]) -> None:
        """Add names to the filter."""
        from trilogue.actors.index import bulk

        at, bits = _word_and_mask(bulk.hashes_of(names))
        bulk.set_bits(self.words, at % len(self.words), bits)


class SegmentFilter(NamedTuple):
    """A filter's bit array, and the id of the index segment that currently covers the filter's frames."""

    segment: int
    words: array[int]


def candidate_segments(filters: Iterable[SegmentFilter], name: str) -> list[int]:
    """Return the distinct ids of the segments that may contain this name, in filter order."""
    at, bits = _word_and_mask(hash(name))
    return [*{segment: None for segment, words in filters if words[at % len(words)] & bits == bits}]


def _word_and_mask(h: Any) -> tuple[Any, Any]:
    """Return the number that selects a word, and the bits in that word. `h` is a hash, or a column of hashes."""
    return h >> 24, 1 << (h & 63) | 1 << (h >> 6 & 63) | 1 << (h >> 12 & 63) | 1 << (h >> 18 & 63)
