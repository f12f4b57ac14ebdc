"""Lists the idempotency keys that still hold, for an export."""

from functools import lru_cache
from typing import Any

from trilogue.actors.index.call_keys import CallKeys
from trilogue.actors.index.partition import MayContinue, PartitionIndex, ReadRecord
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.log_clock import ago


def valid_keys(
    index: PartitionIndex, after: tuple[str, str], now_us: int, limits: Limits, may_continue: MayContinue, read: ReadRecord
) -> list[Any]:
    """Build the KEYS response: a page of keys, and the `after` of the next page, if there may be one.

    `after` is a session, and a seq in decimal digits or nothing. `may_continue` gets the number of keys examined.
    """
    start, digits = after
    if digits and not (digits.isdecimal() and len(digits) <= len(str(1 << 64))):
        raise ProtocolError("a request for keys continues at an unknown place")
    over_us = ago(index.recent.jumps, now_us, limits.key_honoured_ms * 1000)
    kept_us = ago(index.recent.jumps, now_us, limits.key_kept_us)
    calls = CallKeys(index, read)

    @lru_cache(1)
    def bounds_of(session: str) -> tuple[int, int, int | None]:
        released_upto = calls.released_upto(session, kept_us) if calls.is_actor(session) else None
        return index.deleted_upto(session), index.first_available(session), released_upto

    valid, examined = [], 0
    for session, last_seq, keys in index.keys.after(start, int(digits or 0)):
        deleted_upto, first_seq, released_upto = bounds_of(session)
        for key, (seq, stored_at_us, digest, *_) in keys.items():
            if released_upto is None:
                is_valid = seq > deleted_upto and stored_at_us > over_us
            else:  # A call's key is kept for longer than it holds, so it may have been used again.
                is_valid = (seq > released_upto or stored_at_us > kept_us) and index.keys.is_newest(session, key, seq)
            if is_valid:
                valid.append([session, key, seq, stored_at_us, digest if seq < first_seq else b""])
        if not may_continue(examined := examined + max(1, len(keys))):
            return [valid, [session, str(last_seq)]]
    return [valid, None]
