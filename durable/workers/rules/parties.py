"""Whose work a session is, and how the pools share their places among those parties. Pure.

Work is counted on three levels. If a gateway calls `Chat.post` for Ann and Bob, that is one method, one source and two parties.

- A *method* is a handler, or one kind of call to one method of an actor class. Retries and timers count as further methods.
- A *source* is what one client, or one app, asks of a method. Work that was read from a store is a source of its own.
- A *party* is one sender of a source, such as a calling actor or a member of a gateway.

A pool has *places*: the slots of async calls, the threads of plain steps, or the permits of a class.

- A free place goes to the method that holds the fewest. Its sources take turns, and so do their callers.
- Each method can hold `reserve` places even in a full pool, so that long work holds up no other method, timer or retry.
- A holder that only waits *lends* its place. It then reclaims that at once, or requests it again.
- *Held back.* A party holds, lends and queues for at most `party_max` places. Its other requests wait behind those.
"""

from collections import OrderedDict
from collections.abc import Collection, Hashable, Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from trilogue.actors.protocol.delivery.fair_queue import FairQueue
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS
from trilogue.commits.calls.call_messages import CALL, kind_and_method
from trilogue.commits.commit import pack

if TYPE_CHECKING:
    from trilogue.durable.handlers.group import Handler

UNUSED_PARTIES_MAX: Final = 1_024
OUTER_CALLERS_MAX: Final = 2  # In a path.
_AWAITED: Final = pack(CALL)
_NAME_END: Final = -OUTBOX_ID_HEX_DIGITS - 1  # In a sender's id.

type TurnPath = tuple[str, ...]
"""A place in a `FairQueue`: a method, a source, and one or more callers."""
NO_PATH: Final[TurnPath] = ("",)
"""That of work outside of any session's turn, such as a read-only call."""


class MethodLoad:
    __slots__ = ("active", "active_sources", "name", "pattern", "queued", "waiting")

    def __init__(self, name: str, pattern: str) -> None:
        self.name = name
        self.pattern = pattern
        self.active = self.active_sources = self.queued = self.waiting = 0


class SourceLoad:
    __slots__ = ("active", "backlog", "is_awaited", "is_old", "key", "method")

    def __init__(self, key: Hashable, method: MethodLoad, *, is_old: bool, is_awaited: bool) -> None:
        self.key = key
        self.method = method
        self.is_old = is_old
        self.is_awaited = is_awaited  # True if actors or handlers await its calls.
        self.active = 0
        self.backlog: OrderedDict[PartyLoad, None] = OrderedDict()  # Its parties with backlogs, in the order of their turns.


class PartyLoad:
    __slots__ = ("active", "backlog", "path", "queued", "sender", "source", "waiting")

    def __init__(self, source: SourceLoad, origin: str, sender: str) -> None:
        self.source = source
        self.sender = sender
        self.path: TurnPath = source.method.name, origin, sender
        self.active = self.queued = self.waiting = 0
        # In the order of the log: {session: (`Arrival.above` of its first run, its number of runs)}.
        self.backlog: OrderedDict[str, tuple[int, int]] = OrderedDict()

    def path_through(self, chain: Sequence[str]) -> TurnPath:
        """Return the path of a call for which these actors wait. A job has one turn, however many actors work for it."""
        return (*self.path[:-1], *chain[:-1][:OUTER_CALLERS_MAX], chain[-1]) if chain else self.path


class Parties:
    """A partition's parties. Those without work are dropped from time to time."""

    def __init__(self) -> None:
        self._parties: dict[tuple[str, str, bytes, bool], PartyLoad] = {}
        self._sources: dict[Hashable, SourceLoad] = {}
        self._methods: dict[str, MethodLoad] = {}
        self._prune_at = UNUSED_PARTIES_MAX

    def of_message(self, sender_id: str, body: bytes, handler: Handler, is_old: bool = False) -> PartyLoad:
        sender = sender_id[:_NAME_END] if sender_id[0] == "@" else sender_id  # An actor sends under many ids.
        key = sender, handler.pattern, b"" if handler.runner is None else kind_and_method(body), is_old
        return self._parties[key] if key in self._parties else self._add(*key)

    def of_alarm(self, handler: Handler, name: str) -> PartyLoad:
        key = "", handler.pattern, name.encode(errors="replace"), False
        return self._parties[key] if key in self._parties else self._add(*key)

    def _add(self, sender: str, pattern: str, call: bytes, is_old: bool) -> PartyLoad:
        if len(self._parties) >= self._prune_at:
            self._prune()
        is_actor, method = sender[:1] == "@", f"{pattern} {call!r}"
        origin = sender.partition("/")[0] if is_actor else sender[-OUTBOX_ID_HEX_DIGITS:]
        if (key := (method, origin, is_old)) not in self._sources:
            load = self._methods.setdefault(method, MethodLoad(method, pattern))
            self._sources[key] = SourceLoad(key, load, is_old=is_old, is_awaited=is_actor and call.startswith(_AWAITED))
        party = PartyLoad(self._sources[key], origin, sender if is_actor else sender[:_NAME_END])
        self._parties[sender, pattern, call, is_old] = party
        return party

    def _prune(self) -> None:
        self._parties = {key: one for key, one in self._parties.items() if one.active or one.waiting or one.backlog}
        self._sources = {one.source.key: one.source for one in self._parties.values()}
        self._methods = {one.method.name: one.method for one in self._sources.values()}
        self._prune_at = 2 * len(self._parties) + UNUSED_PARTIES_MAX


class TicketState(Enum):
    NOTHING = auto()
    HELD_BACK = auto()
    QUEUED = auto()
    HOLDING = auto()
    LENDING = auto()


_NOTHING: Final = TicketState.NOTHING  # A global is faster to read than an enum's attribute.
_HOLDING: Final = TicketState.HOLDING


class PlaceTicket:
    """One user of a pool. It is held back only until its first release, because work that has begun must be able to end."""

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
