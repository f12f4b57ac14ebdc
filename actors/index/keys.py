"""The form in which an index keeps idempotency keys, in memory and in the table `key_bundles` (``bundles``).

A key's *name* joins its session and its text, so that names sort like those pairs. Its *value* is the time and the seq of its
newest message, as 8 big-endian bytes each, followed by the body's digest. So values sort by time.
"""

from __future__ import annotations

import struct
from typing import Final

from trilogue.actors.protocol.format.idempotency_keys import KnownKey

_HEAD: Final = struct.Struct(">qQ")
_SEPARATOR: Final = "\0\0"
_ESCAPED_NUL: Final = "\0\1"


def key_name(session: str, key: str) -> str:
    """Return the name of a session's key."""
    return session.replace("\0", _ESCAPED_NUL) + _SEPARATOR + key


def split_key_name(name: str) -> tuple[str, str]:
    """Return the session and the key. For an end of `key_range`, return the lowest pair that does not precede it."""
    session, _, key = name.partition(_SEPARATOR)
    return session.replace(_ESCAPED_NUL, "\0"), key


def key_range(session: str) -> tuple[str, str]:
    """Return two strings: the names of the session's keys lie from the first up to, but excluding, the second."""
    low = key_name(session, "")
    return low, low.removesuffix(_SEPARATOR) + _ESCAPED_NUL


def key_value(seq: int, stored_at_us: int, digest: bytes) -> bytes:
    """Return the value of a key."""
    return _HEAD.pack(stored_at_us, seq) + digest


def known_key(value: bytes) -> KnownKey:
    """Decode the value of a key."""
    stored_at_us, seq = _HEAD.unpack_from(value)
    return KnownKey(seq, stored_at_us, value[_HEAD.size :])
