"""Idempotency keys: decides when a message is a duplicate of an earlier one.

- A key is valid within its session for `key_honoured_ms` of *log time* (``log_clock``). Its age is the difference between the
  `stored_at_us` of the original message and of the repeated one. Both times are in the log, so every writer and `verify` reach
  the same decision.
- A message that repeats a key with the same body is acked with the original's seq, whatever its own n and sender are. Its n is
  logged as an alias of that seq, so that the sender's numbering has no gap.
- A message that repeats a key with a different body or different headers is refused permanently. Dropping it would lose it
  silently, and storing it would break the key's guarantee. Both are compared by a 128-bit digest. The headers of a call, or of
  an original that is erased or trimmed, may not be compared. The refused message's n is logged as a skip.
- A duplicate does not extend a key's lifetime.
- Deleting a message with its session frees its key, unless it is a call. Trimming or erasing it does not.
- The lifetime of a call's key starts when the call ends. A store reports that start in place of `stored_at_us`
  (``index.call_keys``), so a call's key counts as expired only after a lookup.

The key of a *late* call counts from the call's end also after its commit is gone. A call is late if it ends more than
`Limits.late_call_us` after it was stored, or if its stored time is unknown to the writer that ends it. Each commit lists the
recent ones in a few ranges of seqs. A range may include calls that were not late.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

import msgpack

from trilogue.actors.protocol.limits import Limits

DIGEST_BYTES = 16
ERASED_DIGEST = b""
"""What `digest_of` returns for a body that was erased after its key had expired. Compaction keeps no digest of it."""
UNREAD_HEADERS = b"\0?"
"""In `KnownKey.headers`: the original must be read before a repeat is compared with it. An index does not keep headers.
It has the form of a `compared_headers` that equals no other."""
_new_hasher = blake2b(digest_size=DIGEST_BYTES).copy  # Copying skips the constructor's slow parsing of its arguments.
LATE_FIELD: Final = 23
RANGES_PER_LIFETIME: Final = 24

type LateCalls = Sequence[Sequence[int]]
"""[first seq, last seq, ended_us] for each range, in order. All its calls had ended by that time, or just after it.

The time of the last range may be 0, which stands for that of the commit. The next commit of a worker replaces it.
"""


class KnownKey(NamedTuple):
    """A key's first message. It stays cached until this writer has committed `record` records, or 0 if it was loaded."""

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


def with_amended_calls(late: LateCalls, seqs: range) -> LateCalls:
    """Add the calls that an amendment ends, if any. Its writer's clock may be wrong."""
    if not seqs:
        return late
    if late and not late[-1][2]:
        return [*late[:-1], [min(late[-1][0], seqs.start), seqs[-1], 0]]
    return [*late, [seqs.start, seqs[-1], 0]]


def with_late_calls(late: LateCalls, seqs: range, now_us: int, limits: Limits) -> LateCalls:
    """Add the late calls that end now, if any, and drop the ranges whose keys have long expired."""
    lifetime_us = 1000 * limits.key_honoured_ms
    if late and not late[-1][2]:
        seqs, late = range(late[-1][0], max(late[-1][1] + 1, seqs.stop)), late[:-1]
    late = [one for one in late if one[2] > now_us - 2 * lifetime_us]  # The margin allows for clocks that disagree.
    if seqs:
        first, period_us = seqs.start, max(1, lifetime_us // RANGES_PER_LIFETIME)
        if late and late[-1][2] // period_us >= now_us // period_us:
            first, _, earlier_us = late.pop()
            now_us = max(now_us, earlier_us)
        late.append([min(first, seqs.start), seqs[-1], now_us])
    return late or ()


def late_calls_in(body: bytes, stored_at_us: int) -> LateCalls:
    """Return the late calls of a commit that was stored at this time. A body that is no commit has none."""
    try:
        fields = msgpack.unpackb(body, strict_map_key=False, use_list=False)
        return [(int(first), int(last), int(ended_us) or stored_at_us) for first, last, ended_us in fields[LATE_FIELD]]
    except ValueError, TypeError, LookupError, msgpack.UnpackException:
        return ()
