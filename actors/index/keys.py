"""The form in which an index keeps idempotency keys. Pure.

The index has only a key's hash, with the seq and the time of its message. The key itself and the digest of the body are read
from the journal (``session_keys``). On disk, keys are sorted by session and hash, and cut into blocks.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.rows import DiskIndexDamaged

STORED_KEY_BYTES: Final = 20
_SEPARATOR: Final = "\0\0"
_ESCAPED_NUL: Final = "\0\1"


class KeyBlock(msgspec.Struct, array_like=True, gc=False):
    """Consecutive keys, as columns of little-endian numbers."""

    sessions: list[str]
    ends: bytes  # 32 bits for each session: the position after its last key.
    hashes: bytes  # 32 bits for each key.
    seqs: bytes  # 64 bits.
    times_us: bytes  # 64 bits, signed.

    def of(self, session: str) -> tuple[Sequence[int], Sequence[int]]:
        """Return the hashes and the seqs of the session's keys."""
        at = bisect_left(self.sessions, session)
        if at == len(self.sessions) or self.sessions[at] != session:
            return (), ()
        ends = memoryview(self.ends).cast("I")
        own = slice(ends[at - 1] if at else 0, ends[at])
        return memoryview(self.hashes).cast("I")[own], memoryview(self.seqs).cast("Q")[own]


_decode_block: Final = msgspec.msgpack.Decoder(KeyBlock).decode


def unpack_block(packed: bytes) -> KeyBlock:
    """Decode a block. Raises `DiskIndexDamaged`."""
    try:
        return _decode_block(packed)
    except msgspec.DecodeError as error:
        raise DiskIndexDamaged(f"a block of keys cannot be decoded: {error}") from None


def key_hashes(session: str, keys: Iterable[str]) -> list[int]:
    """Return the hash of each of a session's keys: the CRC of the session's name followed by the key."""
    start = crc32(session.encode())
    return [crc32(key.encode(), start) for key in keys]


def key_position(session: str, key_hash: int) -> str:
    """Return a string that sorts like the pair."""
    return f"{session.replace('\0', _ESCAPED_NUL)}{_SEPARATOR}{key_hash:08x}"


def split_key_position(position: str) -> tuple[str, int]:
    """Return the session and the hash."""
    session, _, key_hash = position.partition(_SEPARATOR)
    return session.replace(_ESCAPED_NUL, "\0"), int(key_hash, 16)


def key_range(session: str) -> tuple[str, str]:
    """Return two strings: the positions of the session's keys lie from the first up to, but excluding, the second."""
    name = session.replace("\0", _ESCAPED_NUL)
    return name + _SEPARATOR, name + _ESCAPED_NUL
