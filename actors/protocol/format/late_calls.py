"""When an actor's *late* calls have ended. Their idempotency keys count from then, also after their commits are gone. Pure.

A call is late if it ends more than `Limits.late_call_us` after it was stored, or if its stored time is unknown to whoever ends
it. Each commit lists the recent ones in a few ranges of seqs. A range may include calls that were not late.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgpack

from trilogue.actors.protocol.limits import Limits

LATE_FIELD: Final = 23
RANGES_PER_LIFETIME: Final = 24

LateCalls = Sequence[Sequence[int]]
"""[first seq, last seq, ended_us] for each range, in order. All its calls had ended by that time, or just after it."""


def with_late_calls(late: LateCalls, seqs: range, now_us: int, limits: Limits) -> LateCalls:
    """Add the late calls that end now, if any, and drop the ranges whose keys have long expired."""
    lifetime_us = 1000 * limits.key_honoured_ms
    late = [one for one in late if one[2] > now_us - 2 * lifetime_us]  # The margin allows for clocks that disagree.
    if seqs:
        first, period_us = seqs.start, max(1, lifetime_us // RANGES_PER_LIFETIME)
        if late and late[-1][2] // period_us >= now_us // period_us:
            first, _, earlier_us = late.pop()
            now_us = max(now_us, earlier_us)
        late.append([min(first, seqs.start), seqs[-1], now_us])
    return late or ()


def late_calls_in(body: bytes) -> LateCalls:
    """Return the late calls of a commit. A body that is no commit has none."""
    try:
        fields = msgpack.unpackb(body, strict_map_key=False, use_list=False)
        return [(int(first), int(last), int(ended_us)) for first, last, ended_us in fields[LATE_FIELD]]
    except (ValueError, TypeError, LookupError, msgpack.UnpackException):
        return ()
