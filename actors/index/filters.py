"""Bloom filters of the names of sessions, or of the hashes of keys. A filter can show, without SQL, that a name is absent.

Each name sets four bits in one word. A session's bits come from Python's hash, which differs between processes.
No filter is stored.
"""

from array import array
from collections.abc import Iterable, Sequence
from math import inf
from typing import Any, Final, NamedTuple

NAMES_IN_A_WORD: Final = 4
"""A Bloom filter has one 64-bit word for this many names, which gives about 1 false positive in 200."""
_SPREAD: Final = 0x2545_F491_4F6C_DD1D
"""An odd factor that spreads a key's 32 bits over the 63 of `_SPREAD_MASK`."""
_SPREAD_MASK: Final = (1 << 63) - 1


class Filter(NamedTuple):
    """A Bloom filter of the sessions in a partition's frames from `after + 1` to `upto`."""

    partition: int
    after: int
    upto: int
    words: array[int]

    @classmethod
    def empty(cls, partition: int, after: int, upto: int, names: int) -> Filter:
        """Create an empty filter sized for `names` names."""
        return cls(partition, after, upto, empty_words(names))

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


def empty_words(names: int, bytes_max: float = inf) -> array[int]:
    """Return the words of an empty filter for this many names, or none if they would take too much memory."""
    word, count = array("Q", [0]), 1 + names // NAMES_IN_A_WORD
    return word * (count if count * word.itemsize <= bytes_max else 0)


def add_key_hashes(words: array[int], packed: bytes) -> None:
    """Add the `hashes` of a `KeyBlock` to a filter."""
    from trilogue.actors.index import bulk

    at, bits = _word_and_mask(bulk.widened(packed) * _SPREAD & _SPREAD_MASK)
    bulk.set_bits(words, at % len(words), bits)


def key_probes(hashes: Iterable[int]) -> list[tuple[int, int, int]]:
    """Return each key's hash, with the number that selects its word of a filter, and its bits in that word."""
    return [(one, *_word_and_mask(one * _SPREAD & _SPREAD_MASK)) for one in hashes]


def _word_and_mask(h: Any) -> tuple[Any, Any]:
    """Return the number that selects a word, and the bits in that word. `h` is a hash, or a column of hashes."""
    return h >> 24, 1 << (h & 63) | 1 << (h >> 6 & 63) | 1 << (h >> 12 & 63) | 1 << (h >> 18 & 63)
