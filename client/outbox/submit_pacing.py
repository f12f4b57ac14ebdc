"""Adapts the size of a partition's submissions to the load. Pure: the time is passed in.

For the client, the SessionActor and the stores, an extra submission costs far more than an extra message in a submission. So:

1. An idle client submits at once.
2. While a submission has no response, new messages accumulate.
3. After the response, they accumulate until one iteration of the event loop adds none. The callers that the ack woke then join
   the same submission instead of drifting apart, and a program that posts without pause gets large batches.
4. The delay ends `post_linger_s` after the previous submission. If a caller of `send` is waiting, `send_linger_s` applies.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf


class Pacer:
    """Decides when one partition's waiting messages are submitted. Without arguments it delays nothing.

    `submit_at(time)` must make the client try to submit at that time. `poll(pacer)` must make it call `is_ready` after each
    iteration of the event loop, and submit when that is true. The outbox sets `has_grown` when it adds messages, and
    `is_awaited` when one of them comes from `send`.
    """

    __slots__ = (
        "_has_several_callers", "_is_polled", "_poll", "_post_linger_s", "_send_linger_s", "_submit_at", "_submitted_at",
        "has_grown", "is_awaited",
    )  # fmt: skip

    def __init__(
        self,
        send_linger_s: float = 0.0,
        post_linger_s: float = 0.0,
        submit_at: Callable[[float], object] = lambda _: None,
        poll: Callable[[Pacer], object] = lambda _: None,
    ) -> None:
        self._send_linger_s, self._post_linger_s = send_linger_s, post_linger_s
        self._submit_at, self._poll = submit_at, poll
        self._submitted_at = -inf  # Time of the previous submission, from which the batching delay is measured.
        self._has_several_callers = self._is_polled = self.has_grown = self.is_awaited = False

    def delays(self, now: float) -> bool:
        """Return whether waiting messages must be held back for now. If so, schedule another attempt to submit them."""
        due = self._submitted_at + (self._send_linger_s if self.is_awaited else self._post_linger_s)
        if now >= due:
            self._submitted_at = -inf
            return False
        self._submit_at(due)
        return True

    def submitted(self, now: float) -> None:
        """Record that all waiting messages have been submitted."""
        if self._post_linger_s:
            self._submitted_at, self.is_awaited = now, False

    def submits_alone(self, now: float) -> bool:
        """Return whether the client's only pending message may skip batching: False if other callers are about to send too."""
        if self._post_linger_s:
            if self._has_several_callers:
                return False
            self._submitted_at = now
        return True

    def responded(self, runs: int, *, has_waiting: bool) -> None:
        """Record that the SessionActor has acked `runs` runs, and that their callers were woken."""
        self._has_several_callers = runs > 1
        if not has_waiting:
            self._submitted_at = -inf
        elif self._submitted_at > -inf and not self._is_polled:
            self._is_polled, self.has_grown = True, False
            self._poll(self)

    def is_ready(self) -> bool:
        """Return whether to submit now. Call this once per event loop iteration after a response."""
        if self.has_grown:
            self.has_grown = False
            return False
        self._submitted_at, self._is_polled = -inf, False
        return True

    def release(self) -> None:
        """End the batching delay, because the previous submission will never be acked."""
        self._submitted_at = -inf
