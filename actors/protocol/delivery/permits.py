"""The permits that cap the concurrent calls of actor classes, across all workers. Partition 0's SessionActor hosts them.

Pure, and kept only in memory. A worker *declares* how many permits it holds and how many it wants, whenever either number
changes. While either is positive, it repeats the declaration every `feed_tick_ms`.

- **The cap.** A permit is granted only while the number of permits that are held or in flight is below the cap. If workers
  declare different caps, as during a deploy, the lowest cap applies.
- **Fairness.** The next permit goes to the worker that holds the fewest permits. A tie goes to the worker that has waited
  longest since it last got or returned a permit.
- **Silence.** A worker that has declared nothing for `feed_silent_ms` loses its permits. Closing its connection does not free
  them, because the worker may still be running its calls and may reconnect. The timeout pauses while all workers are silent,
  because the fault may then lie with the SessionActor.
- **Takeover.** After a takeover, nothing is granted for `feed_silent_ms`, so that the workers can declare what they hold.
"""

from collections.abc import Hashable
from dataclasses import dataclass
from itertools import count
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.limits import Limits

HOST_PARTITION: Final = 0


class Grant(NamedTuple):
    source: Any
    name: str
    permits: int


@dataclass(slots=True, eq=False)
class _Holder:
    source: Hashable | None  # None once its connection is closed.
    cap: int = 0
    held: int = 0  # Includes the permits in flight.
    wanted: int = 0
    granted: int = 0  # All permits that were sent on this connection.
    heard_ms: int = 0  # When the worker last declared, on the clock that pauses while all workers are silent.
    ticket: int = 0  # The worker's place in the queue.


class TableClock:
    """The times of silence and of the pause after a takeover, which also apply to the ``named_limits``."""

    def __init__(self, limits: Limits) -> None:
        self.silent_ms = limits.feed_silent_ms
        self.grants_from_ms: int | None = None
        self._tick_ms = limits.feed_tick_ms
        self._listened_ms = self._last_ms = 0

    def listen(self, now_ms: int) -> int:
        """Note a declaration, and return its time on the clock that pauses while all workers are silent."""
        self._listened_ms += min(now_ms - self._last_ms, 2 * self._tick_ms)
        self._last_ms = now_ms
        return self._listened_ms

    def is_silent(self, heard_ms: int) -> bool:
        """Return whether a worker has lost its permits, if `listen` last returned this time for it."""
        return self._listened_ms - heard_ms >= self.silent_ms

    def may_grant(self, now_ms: int) -> bool:
        """Return whether the workers have had the time to declare what they hold."""
        return self.grants_from_ms is not None and now_ms >= self.grants_from_ms


class PermitTable:
    """Tracks the permits of all capped classes. It needs no timer, because waiting workers resend their requests regularly."""

    def __init__(self, limits: Limits) -> None:
        self.clock = TableClock(limits)
        # {actor class: {worker: its permits}}. The size is bounded by the number of worker connections.
        self._holders: dict[str, dict[bytes, _Holder]] = {}
        self._tickets = count()

    def open(self, now_ms: int, *, is_takeover: bool) -> None:
        """Begin to grant permits, with a delay after a takeover. Declarations made before this call stay valid."""
        self.clock.grants_from_ms = now_ms + (self.clock.silent_ms if is_takeover else 0)

    def declare(self, source: Hashable, declared: wire.Permits, now_ms: int, *, may_grant: bool = True) -> list[Grant]:
        """Record a worker's declaration, and return the permits that can now be granted for the declared actor class."""
        holders = self._holders.setdefault(declared.name, {})
        one = holders.get(declared.worker)
        if one is None or one.source != source:
            one = holders[declared.worker] = _Holder(source, granted=declared.received)
        in_flight = max(0, one.granted - declared.received)
        if not one.wanted or declared.held + in_flight < one.held:
            one.ticket = next(self._tickets)
        one.cap = declared.cap
        one.heard_ms = self.clock.listen(now_ms)
        one.held = declared.held + in_flight
        one.wanted = max(0, declared.wanted - in_flight)
        if not may_grant or not self.clock.may_grant(now_ms):
            return []
        return self._grant(declared.name, [one for one in holders.values() if self._counts(one)])

    def lost(self, source: Hashable) -> None:
        for name, holders in [*self._holders.items()]:
            for worker, one in [*holders.items()]:
                if one.source == source:
                    one.source = None
                    one.wanted = 0
                if one.source is None and not self._counts(one):
                    del holders[worker]
            if not holders:
                del self._holders[name]

    def _counts(self, one: _Holder) -> bool:
        return bool(one.held or one.wanted) and not self.clock.is_silent(one.heard_ms)

    def _grant(self, name: str, holders: list[_Holder]) -> list[Grant]:
        free = min((one.cap for one in holders), default=0) - sum(one.held for one in holders)
        given: dict[_Holder, int] = {}
        while free > 0 and (waiting := [one for one in holders if one.wanted]):
            one = min(waiting, key=lambda one: (one.held, one.ticket))
            one.held += 1
            one.wanted -= 1
            one.granted += 1
            one.ticket = next(self._tickets)
            given[one] = given.get(one, 0) + 1
            free -= 1
        return [Grant(one.source, name, permits) for one, permits in given.items()]
