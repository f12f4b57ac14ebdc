"""Idempotency keys: when a message counts as a repetition of an earlier one.

Rules:

1. A key counts within its session, for `key_honoured_ms` of *log time* (``log_clock``): from the `stored_at_us` of its message
   to that of the repetition. Both times stand in the log, so every writer and `verify` decide alike.
2. A repeated key with the same body is answered with the original's seq, whatever its number and sender are. Its number is
   logged as an alias of that seq, so that the next one can follow.
3. A repeated key with another body is refused for good: dropping the message would lose it in silence, and storing it would
   break the promise of the key. Bodies are compared by a digest of 128 bits.
4. A repetition does not prolong a key's time.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import NamedTuple

DIGEST_BYTES = 16


class KnownKey(NamedTuple):
    """The message that has a key. `record` is the number of its record (`SessionState.last_record`); 0: a store named it."""

    seq: int  # of its message; 0: there is none
    stored_at_us: int
    digest: bytes
    record: int = 0


NO_MESSAGE = KnownKey(0, 0, b"")
"""A store has said that no message has this key."""


def digest_of(body: bytes | str) -> bytes:
    """The digest by which two bodies are compared. A text is what is left of an erased body (``messages``)."""
    return bytes.fromhex(body) if isinstance(body, str) else blake2b(body, digest_size=DIGEST_BYTES).digest()


def is_honoured(known: KnownKey | None, over_us: int) -> bool:
    """Whether the key still counts: its message was stored after `over_us`."""
    return known is not None and known.seq > 0 and known.stored_at_us > over_us


def new_upto(keys: Sequence[str | None], at: int, known: Mapping[str, KnownKey], over_us: int) -> int:
    """The first index, from `at` on, whose key repeats a key that still counts, or an earlier one of these; or the end."""
    seen: set[str] = set()
    for k in range(at, len(keys)):
        key = keys[k]
        if key is not None:
            if key in seen or is_honoured(known.get(key), over_us):
                return k
            seen.add(key)
    return len(keys)
