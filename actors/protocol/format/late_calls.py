"""When an actor's *late* calls have ended. Their idempotency keys count from then, also after their commits are gone. Pure.

A call is late if it ends more than `Limits.late_call_us` after it was stored, or if its stored time is unknown to whoever ends
it. Each commit lists the recent ones in a few ranges of seqs. A range may include calls that were not late.
"""

from collections.abc import Sequence
from typing import Final

import msgpack

from trilogue.actors.protocol.limits import Limits

LATE_FIELD: Final = 23
RANGES_PER_LIFETIME: Final = 24

type LateCalls = Sequence[Sequence[int]]
"""[first seq, last seq, ended_us] for each range, in order. All its calls had ended by that time, or just after it.

The time of the last range may be 0, which stands for that of the commit. The next commit of a worker replaces it.
"""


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
