"""Decides whether the ends of several logs form a *cut*: a state that a power cut could have left. Pure.

- *Holds.* A backup asks every writer to *hold* back new frames, and learns the last frame that each has proposed. Only when all
  have responded does it end the holds, and learn the last frame that each has committed. Call the moment between these steps T.
- *Nothing later.* No end may include records that were proposed after its hold began. So everything in the cut was proposed
  before T. A hold only makes this likely: it is a lease, and may expire early without harm.
- *Nothing missing.* Each writer must show, after T, that it has no successor yet. So everything that was committed before T is
  in the cut.

A frame becomes visible only when it is committed. The cause of an effect in the cut was therefore committed before T, and is in
the cut too, whichever program connected the two. No rule compares clocks, and none waits for a commit, which full stores would
refuse.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

HOLD_MS_MAX: Final = 2_000


class HoldEnd(NamedTuple):
    committed: int
    last_with_records: int  # The committed frames after this one are empty.
    is_confirmed: bool  # True if the writer has since shown that it has no successor.


def overrun_logs(proposed: Mapping[int, int], ends: Mapping[int, HoldEnd]) -> list[int]:
    """Return the logs that break *nothing later*. `proposed` has each log's last proposed frame when its hold began."""
    return [log for log, end in ends.items() if end.last_with_records > proposed[log]]


def unconfirmed_logs(ends: Mapping[int, HoldEnd]) -> list[int]:
    """Return the logs that break *nothing missing*."""
    return [log for log, end in ends.items() if not end.is_confirmed]
