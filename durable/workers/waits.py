"""The busy sessions of a partition that only wait: for actors, a step, a permit, a slot, a claim or a delay. Pure.

They count towards none of the worker's other limits, because the work that ends their wait may still have to begin. To bound
their memory, only more work of the same kind is held back. Rules:

1. While `WAITING_SESSIONS_MAX` sessions wait, a method with `METHOD_SESSIONS_MAX` of them begins no further session from the
   ``backlog``. Calls that an actor awaits are exempt.
2. While `QUEUED_SESSIONS_MAX` sessions of one handler wait for anything but actors, that handler's alarms are *deferred*.
   Those waits end without any alarm.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Hashable, Iterator
from typing import Final, NamedTuple

from trilogue.durable.workers.effects import HandledSession, PartyQueues

WAITING_SESSIONS_MAX: Final = 50_000
METHOD_SESSIONS_MAX: Final = 1_024
QUEUED_SESSIONS_MAX: Final = 32_768


class Alarm(NamedTuple):
    """Makes the worker look at a session. A *bookmark* stands in for the session's entry in a checkpoint."""

    due_us: int
    session: str
    is_bookmark: bool = False


class WaitingSessions:
    """The waiting `sessions`, each with the method that had its last turn, and the `deferred` alarms by handler and session."""

    def __init__(self) -> None:
        self.sessions: dict[HandledSession, Hashable] = {}
        self.deferred: dict[str, OrderedDict[str, Alarm]] = {}
        self._awaiting: set[HandledSession] = set()
        self._by_method = Counter[Hashable]()
        self._queued = Counter[str]()

    def add(self, handled: HandledSession, *, awaits_actors: bool = False) -> None:
        """Count the session as waiting, until its call ends or it becomes idle."""
        if handled not in self.sessions:
            self.sessions[handled] = handled.party_method
            self._by_method[handled.party_method] += 1
            self._queued[handled.handler.pattern] += 1
        if awaits_actors and handled not in self._awaiting:
            self._awaiting.add(handled)
            self._queued[handled.handler.pattern] -= 1

    def remove(self, handled: HandledSession) -> None:
        """Stop counting one of the `sessions`."""
        method = self.sessions.pop(handled)
        self._by_method[method] -= 1
        if not self._by_method[method]:
            del self._by_method[method]
        self._queued[handled.handler.pattern] -= handled not in self._awaiting
        self._awaiting.discard(handled)

    def holds_back(self, party: PartyQueues) -> bool:
        """Return whether the party must not begin another session (rule 1)."""
        is_full = len(self.sessions) >= WAITING_SESSIONS_MAX
        return is_full and self._by_method[party.method] >= METHOD_SESSIONS_MAX and not party.is_awaited

    def defers(self, pattern: str, alarm: Alarm) -> bool:
        """Keep a handler's due alarm and return True, or return False if it may fire now (rule 2)."""
        if self._queued[pattern] < QUEUED_SESSIONS_MAX:
            return False
        alarms = self.deferred.setdefault(pattern, OrderedDict())
        alarms[alarm.session] = max(alarm, alarms.get(alarm.session, alarm))
        return True

    def released(self) -> Iterator[Alarm]:
        """Remove and yield the deferred alarms for which there is room."""
        for pattern, alarms in [*self.deferred.items()]:
            for _ in range(min(len(alarms), QUEUED_SESSIONS_MAX - self._queued[pattern])):
                yield alarms.popitem(last=False)[1]
            if not alarms:
                del self.deferred[pattern]
