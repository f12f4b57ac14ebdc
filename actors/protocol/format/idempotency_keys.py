"""Idempotency keys: decides when a message is a duplicate of an earlier one. Rules:

1. A key is valid within its session for `key_honoured_ms` of *log time* (``log_clock``). Its age is the difference between the
   `stored_at_us` of the original message and of the repeated one. Both times are in the log, so every writer and `verify` reach
   the same decision.
2. A message that repeats a key with the same body is acked with the original's seq, whatever its own n and sender are. Its n is
   logged as an alias of that seq, so that the sender's numbering has no gap.
3. A message that repeats a key with a different body or different headers is refused permanently. Dropping it would lose it
   silently, and storing it would break the key's guarantee. Both are compared by a 128-bit digest. The headers of a call, or
   of an original that is erased or trimmed, may not be compared. The refused message's n is logged as a skip.
4. A duplicate does not extend a key's lifetime.
5. Deleting a message with its session frees its key, unless it is a call. Trimming or erasing it does not.
6. The lifetime of a call's key starts when the call ends. A store reports that start in place of `stored_at_us`
   (``index.call_keys``), so a call's key counts as expired only after a lookup.
"""

from hashlib import blake2b
from typing import NamedTuple

DIGEST_BYTES = 16
ERASED_DIGEST = b""
"""What `digest_of` returns for a body that was erased after its key had expired. Compaction keeps no digest of it."""
UNREAD_HEADERS = b"\0?"
"""In `KnownKey.headers`: the original must be read before a repeat is compared with it. An index does not keep headers.
It has the form of a `compared_headers` that equals no other."""
_new_hasher = blake2b(digest_size=DIGEST_BYTES).copy  # Copying skips the constructor's slow parsing of its arguments.


class KnownKey(NamedTuple):
    """The message that first used an idempotency key.

    `record` is that message's position among the records that this writer has logged. The key stays cached until that many
    records are committed. `record` is 0 if the key was loaded from a store.
    """

    seq: int  # 0 if no message has used the key, or if it has `expired`
    stored_at_us: int
    digest: bytes
    record: int = 0
    headers: bytes | None = None  # As `drops_headers` takes them, or `UNREAD_HEADERS`.

    def expired(self) -> KnownKey:
        """Return a key that is free, and has the seq of its last use in place of a digest."""
        return KnownKey(0, 0, self.seq.to_bytes(8))

    @property
    def last_seq(self) -> int:
        """The seq of the last message that is known to have used the key, even if that has expired, or 0."""
        return self.seq or int.from_bytes(self.digest)


NO_MESSAGE = KnownKey(0, 0, b"")
"""The cached result for an idempotency key that a store has reported as unused."""


def digest_of(body: bytes | str) -> bytes:
    """Return the digest used to compare bodies. If `body` is a `str`, it is already the hex digest of an erased body."""
    if isinstance(body, str):
        return bytes.fromhex(body)
    hasher = _new_hasher()
    hasher.update(body)
    return hasher.digest()


def is_honoured(known: KnownKey | None, over_us: int, deleted_upto: int = 0) -> bool:
    """Return whether the key is still valid: its message was stored after `over_us`, and follows the seq `deleted_upto`."""
    return known is not None and known.seq > deleted_upto and known.stored_at_us > over_us
