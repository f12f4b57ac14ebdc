"""Adapts the size of a partition's submissions to the load. Pure: the time is passed in.

A submission costs the client, the SessionActor and three stores far more than one more message in it does. So:

1. An idle client submits at once.
2. While a submission has no response, new messages accumulate.
3. After the response, they accumulate until one iteration of the event loop adds none. So the callers that it has woken join
   the same submission instead of drifting apart, and a program that posts without pause gets large batches.
4. No message is delayed beyond `linger_s` after the previous submission.
"""

from __future__ import annotations

from collections.abc import Callable


class Pacer:
    """Decides when one partition's waiting messages are submitted. Without arguments it delays nothing.

    `submit_at(time)` must make the client try to submit at that time. `poll(pacer)` must make it call `is_ready` after each
    iteration of the event loop, and submit when that is true. The outbox sets `has_grown` when it adds messages.
    """

    __slots__ = ("_delayed_until", "_has_several_callers", "_is_polled", "_linger_s", "_poll", "_submit_at", "has_grown")

    def __init__(
        self,
        linger_s: float = 0.0,
        submit_at: Callable[[float], object] = lambda _: None,
        poll: Callable[[Pacer], object] = lambda _: None,
    ) -> None:
        self._linger_s, self._submit_at, self._poll = linger_s, submit_at, poll
        self._delayed_until = 0.0
        self._has_several_callers = self._is_polled = self.has_grown = False

    def delays(self, now: float) -> bool:
        """Return whether waiting messages must not be submitted yet. If so, another attempt is arranged."""
        if now >= self._delayed_until:
            return False
        self._submit_at(self._delayed_until)
        return True

    def submitted(self, now: float) -> None:
        """Everything that was waiting has been submitted."""
        if self._linger_s:
            self._delayed_until = now + self._linger_s

    def submits_alone(self, now: float) -> bool:
        """Return whether the client's only message may skip batching. It may not if other callers are about to follow it."""
        if self._linger_s:
            if self._has_several_callers:
                return False
            self._delayed_until = now + self._linger_s
        return True

    def responded(self, runs: int, *, has_waiting: bool) -> None:
        """The SessionActor has acked `runs` runs, and their callers were woken."""
        self._has_several_callers = runs > 1
        if not has_waiting:
            self._delayed_until = 0.0
        elif self._delayed_until and not self._is_polled:
            self._is_polled, self.has_grown = True, False
            self._poll(self)

    def is_ready(self, now: float) -> bool:
        """An iteration of the event loop has passed since the response or the last call. Return whether to submit now."""
        if self.has_grown and now < self._delayed_until:
            self.has_grown = False
            return False
        self._delayed_until, self._is_polled = 0.0, False
        return True

    def release(self) -> None:
        """End the delay: the submission will not be acked."""
        self._delayed_until = 0.0
