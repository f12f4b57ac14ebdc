"""Lists the idempotency keys that still hold, for an export."""

from __future__ import annotations

from itertools import groupby
from operator import itemgetter
from typing import Any

from trilogue.actors.index.call_keys import CallKeys
from trilogue.actors.index.partition import MayContinue, PartitionIndex, ReadRecord
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.log_clock import ago


def valid_keys(
    index: PartitionIndex, after: tuple[str, str], now_us: int, limits: Limits, may_continue: MayContinue, read: ReadRecord
) -> list[Any]:
    """Build the KEYS response: a page of keys, and the `after` of the next page, if there may be one."""
    over_us = ago(index.recent.jumps, now_us, limits.key_honoured_ms * 1000)
    kept_us = ago(index.recent.jumps, now_us, limits.key_kept_us)
    count = limits.records_sessions_max
    calls, page = CallKeys(index, read), index.keys_after(after, count)
    valid = []
    for session, keys in groupby(page, itemgetter(0)):
        deleted_upto, first_seq = index.deleted_upto(session), index.first_available(session)
        released_upto = calls.released_upto(session, kept_us) if calls.is_actor(session) else None
        for _, key, (seq, stored_at_us, digest, *_) in keys:
            if released_upto is None:
                is_valid = seq > deleted_upto and stored_at_us > over_us
            else:
                is_valid = seq > released_upto or stored_at_us > kept_us
            if is_valid:
                valid.append([session, key, seq, stored_at_us, digest if seq < first_seq else b""])
    return [valid, page[-1][:2] if len(page) == count else None]
