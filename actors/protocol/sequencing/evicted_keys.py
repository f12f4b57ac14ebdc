"""A Bloom filter of the idempotency keys that cached sessions have used, but that are not in the cache. Pure.

It shows that a new key is unused without a query to a store, also in a session with more keys than the cache holds. A full
filter is emptied, which begins a new *round*. It excludes no key of a session that has added keys in an earlier round.

Each key sets sixteen bits in one word. The words are wide, so a key costs one read and one write, and yet only one new key in
a million seems used while a word has eight keys. A CRC has too few bits for that, so a second checksum adds some.
"""

from collections.abc import Collection
from functools import cache
from hashlib import blake2b
from typing import Final

from zlib_ng.zlib_ng import adler32, crc32

KEYS_PER_WORD_MAX: Final = 64
"""A full filter fails to exclude about one new key in ten."""
_WORD_BITS: Final = 510  # Python's integers have digits of 30 bits.
_MASKS: Final = 4093  # A prime, so that all bits of a checksum count.


@cache
def _masks() -> list[int]:
    """Return words with eight bits. A key takes two of them, because a table is many times as fast as shifting."""
    digests = (blake2b(b"%d" % one, digest_size=16).digest() for one in range(_MASKS))
    return [sum({1 << int.from_bytes(digest[at : at + 2]) % _WORD_BITS for at in range(0, 16, 2)}) for digest in digests]


class EvictedKeys:
    """The filter has `words` words, each of which takes about 100 bytes from its first key on."""

    def __init__(self, words: int) -> None:
        self.round = 1
        self._size = words
        self._words: list[int] = []
        self._masks: list[int] = []
        self._keys = 0

    def may_have(self, session: str, key: str, since_round: int) -> bool:
        """Return False only if the key was not added. The session has added its first key in `since_round`."""
        if since_round != self.round:
            return True
        code = crc32(encoded := key.encode(), crc32(session.encode()))
        mask = self._masks[code % _MASKS] | self._masks[adler32(encoded) % _MASKS]
        return self._words[code % self._size] & mask == mask

    def add(self, session: str, keys: Collection[str], *, only_new: bool = False) -> bool:
        """Add keys of a session, perhaps in a new round.

        With `only_new`, add none and return False if any may be in the filter, or occurs twice.
        """
        if self._keys >= KEYS_PER_WORD_MAX * self._size:
            self.round += 1
            self._keys = 0
        if not self._keys:
            self._words, self._masks = [0] * self._size, _masks()
        words, masks, size, salt = self._words, self._masks, self._size, crc32(session.encode())
        changed: list[tuple[int, int]] = []
        for key in map(str.encode, keys):
            code = crc32(key, salt)
            word = words[at := code % size]
            words[at] = filled = word | masks[code % _MASKS] | masks[adler32(key) % _MASKS]
            if filled == word and only_new:
                for at, word in reversed(changed):
                    words[at] = word
                return False
            changed.append((at, word))
        self._keys += len(keys)
        return True
