"""A segment's Bloom filter, which shows without SQL that the segment lacks a session or a key. Pure.

It has three kinds of hashes: `name_hash` of each session, the same with `NUMBERED` flipped if the session has a sender that is
not streamed, and `key_hash` of each key. A hash sets up to four bits in one word. The number of words is a power of two.
"""

from typing import Final

HASHES_IN_A_WORD: Final = 4
"""This gives at most about 1 false positive in 150."""
WORDS_MAX: Final = 1 << 22
NUMBERED: Final = 0x5BD1_E995
SPREAD: Final = 0x9E37_79B1
MASKS: Final = [
    1 << (h >> 58) | 1 << (h >> 52 & 63) | 1 << (h >> 46 & 63) | 1 << (h >> 40 & 63)
    for h in ((k + 1) ** 3 * 0x2545_F491_4F6C_DD1D % (1 << 64) for k in range(4096))
]
"""A hash has the bits `MASKS[hash * SPREAD >> 32 & 4095]`, in the word that its lowest bits select."""
ANYTHING: Final = ((1 << 64) - 1,)
"""The words of a filter that excludes nothing."""


def words_for(hashes: int) -> int:
    return min(WORDS_MAX, 1 << (hashes // HASHES_IN_A_WORD).bit_length())
