"""A pool of *places*: the slots of async calls, the threads of plain steps, or the permits of a class. Rules:

1. A free place goes to the method that holds the fewest. Its sources take turns, and so do their callers.
2. Each method can hold `reserve` places even in a full pool, so that long work holds up no other method, timer or retry.
3. A holder that only waits *lends* its place. It then reclaims that at once, or requests it again.
4. A party holds, lends and queues for at most `party_max` places. Its other requests wait behind those.
"""

from collections import OrderedDict
from collections.abc import Collection
from enum import Enum, auto
from typing import Final

from trilogue.actors.protocol.delivery.fair_queue import FairQueue
from trilogue.durable.workers.rules.scheduling.parties import TurnPath


class TicketState(Enum):
    """What a ticket has of its pool."""

    NOTHING = auto()
    HELD_BACK = auto()  # rule 4
    QUEUED = auto()
    HOLDING = auto()
    LENDING = auto()


_NOTHING: Final = TicketState.NOTHING  # A global is faster to read than an enum's attribute.
_HOLDING: Final = TicketState.HOLDING


class PlaceTicket:
    """One user of a pool. Rule 4 applies only until its first release, because work that has begun must be able to end."""

    __slots__ = ("is_new", "path", "state")

    def __init__(self, path: TurnPath) -> None:
        self.path = path
        self.state = _NOTHING
        self.is_new = True


class PlacePool:
    """Call `grant` after a place has become free, if any ticket is `queued`."""

    def __init__(self, size: int, *, reserve: int = 0, party_max: int | None = None) -> None:
        self.size = size
        self.held = self.queued = self.lent = 0
        self._reserve = reserve
        self._party_max = party_max
        self._held_by: dict[str, int] = {}
        self._queues: dict[str, FairQueue[PlaceTicket]] = {}  # By method, in the order of their turns.
        self._party_tickets: dict[TurnPath, int] = {}  # Including those that are held back.
        self._held_back: dict[TurnPath, OrderedDict[PlaceTicket, None]] = {}

    @property
    def held_back(self) -> Collection[TurnPath]:
        """The parties that have reached the bound of rule 4."""
        return self._held_back.keys()

    def request(self, ticket: PlaceTicket) -> bool:
        """Give a place to a ticket that has nothing or lends, and return True. Or else let it wait."""
        if ticket.state is not _NOTHING:
            self.lent -= 1
        elif self._party_max is not None and ticket.is_new:
            party = ticket.path
            count = self._party_tickets[party] = self._party_tickets.get(party, 0) + 1
            if count > self._party_max:
                ticket.state = TicketState.HELD_BACK
                self._held_back.setdefault(party, OrderedDict())[ticket] = None
                return False
        if self.held < self.size or self._held_by.get(ticket.path[0], 0) < self._reserve:
            self._hold(ticket)
            return True
        self._enqueue(ticket)
        return False

    def grant(self) -> list[PlaceTicket]:
        """Give out the free places, and return their new holders."""
        granted = []
        while self._queues:
            method = min(self._queues, key=lambda one: self._held_by.get(one, 0))
            if self.held >= self.size and self._held_by.get(method, 0) >= self._reserve:
                break
            granted.append(ticket := self._queues[method].first())
            self._dequeue(ticket, had_turn=True)
            self._hold(ticket)
        return granted

    def lend(self, ticket: PlaceTicket) -> None:
        """Free the ticket's place, if it holds one."""
        if ticket.state is _HOLDING:
            self._free(ticket)
            ticket.state = TicketState.LENDING
            self.lent += 1

    def reclaim(self, ticket: PlaceTicket) -> None:
        """Give the ticket its place back if it lends that, even in a full pool."""
        if ticket.state is TicketState.LENDING:
            self.lent -= 1
            self._hold(ticket)

    def release(self, ticket: PlaceTicket) -> None:
        """Take back whatever the ticket has."""
        state, ticket.state = ticket.state, _NOTHING
        if state is _HOLDING:
            self._free(ticket)
        elif state is _NOTHING:
            return
        elif state is TicketState.QUEUED:
            self._dequeue(ticket, had_turn=False)
        elif state is TicketState.LENDING:
            self.lent -= 1
        if self._party_max is not None and ticket.is_new:
            ticket.is_new = False
            self._leave_party(ticket)

    def _leave_party(self, ticket: PlaceTicket) -> None:
        party = ticket.path
        self._party_tickets[party] -= 1
        if not self._party_tickets[party]:
            del self._party_tickets[party]
        if party in self._held_back:
            others = self._held_back[party]
            if ticket in others:
                del others[ticket]
            else:
                self._enqueue(others.popitem(last=False)[0])
            if not others:
                del self._held_back[party]

    def _hold(self, ticket: PlaceTicket) -> None:
        ticket.state, method = _HOLDING, ticket.path[0]
        self.held += 1
        self._held_by[method] = self._held_by.get(method, 0) + 1

    def _free(self, ticket: PlaceTicket) -> None:
        method = ticket.path[0]
        self.held -= 1
        self._held_by[method] -= 1
        if not self._held_by[method]:
            del self._held_by[method]

    def _enqueue(self, ticket: PlaceTicket) -> None:
        method, *callers = ticket.path
        ticket.state = TicketState.QUEUED
        self.queued += 1
        if method not in self._queues:
            self._queues[method] = FairQueue()
        self._queues[method].add(callers, ticket)

    def _dequeue(self, ticket: PlaceTicket, *, had_turn: bool) -> None:
        method, *callers = ticket.path
        self.queued -= 1
        self._queues[method].remove(callers, ticket, had_turn=had_turn)
        if not self._queues[method]:
            del self._queues[method]
        elif had_turn:
            self._queues[method] = self._queues.pop(method)
