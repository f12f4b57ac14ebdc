"""Decides whether the ack of a step's commit can stand in for the check that precedes the next step's work. Pure.

That check asks whether the call's commit is still the session's newest, which the ack has just shown. It counts only if no
time can have passed unnoticed:

1. The commit was begun at most `ACK_AGE_US_MAX` ago. A worker that was paused may read an old ack from its socket.
2. The step has returned at most `GAP_S_MAX` ago, and in this iteration of the event loop. So the handler has neither waited
   nor computed for long since.
3. The dispatcher has had no reason to doubt the commit since it was begun, such as a stop or the loss of the session's share.
"""

import math
from typing import Final

ACK_AGE_US_MAX: Final = 500_000
GAP_S_MAX: Final = 0.005


class LastAck:
    """The last commit of one attempt. Ages use the wall clock, because a monotonic one can stand still while a machine does."""

    _begun_us = -math.inf
    _doubts = 0
    _returned_s = -math.inf

    def stored(self, begun_us: int, doubts: int) -> None:
        """Note an ack, with the time and the `CallMachine.doubts` at the beginning of its commit."""
        self._begun_us = begun_us
        self._doubts = doubts

    def step_returned(self, now_s: float) -> None:
        """Note that the handler gets a result that has just been committed. Call `expire` in the loop's next iteration."""
        self._returned_s = now_s

    def expire(self) -> None:
        """Note that the handler has waited for something."""
        self._returned_s = -math.inf

    def is_fresh(self, now_s: float, now_us: int, doubts: int) -> bool:
        """Return whether all three rules hold."""
        is_recent = 0 <= now_us - self._begun_us <= ACK_AGE_US_MAX
        return is_recent and now_s - self._returned_s <= GAP_S_MAX and doubts == self._doubts
