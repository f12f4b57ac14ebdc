"""Whose work a session is. Work is counted on three levels:

1. A *method* is a handler, or one kind of call to one method of an actor class. Retries and timers count as further methods.
2. A *source* is what one client, or one app, asks of a method. Work that was read from a store is a source of its own.
3. A *party* is one sender of a source, such as a calling actor or a member of a gateway.
"""

from collections import OrderedDict
from collections.abc import Hashable, Sequence
from typing import TYPE_CHECKING, Final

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
    """The sessions of a method."""

    __slots__ = ("active", "active_sources", "name", "pattern", "queued", "waiting")

    def __init__(self, name: str, pattern: str) -> None:
        self.name = name
        self.pattern = pattern
        self.active = self.active_sources = self.queued = self.waiting = 0


class SourceLoad:
    """The sessions of a source."""

    __slots__ = ("active", "backlog", "is_awaited", "is_old", "key", "method")

    def __init__(self, key: Hashable, method: MethodLoad, *, is_old: bool, is_awaited: bool) -> None:
        self.key = key
        self.method = method
        self.is_old = is_old
        self.is_awaited = is_awaited  # True if actors or handlers await its calls.
        self.active = 0
        self.backlog: OrderedDict[PartyLoad, None] = OrderedDict()  # Its parties with backlogs, in the order of their turns.


class PartyLoad:
    """The sessions of a party."""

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
        """Return the party that has sent this message."""
        sender = sender_id[:_NAME_END] if sender_id[0] == "@" else sender_id  # An actor sends under many ids.
        key = sender, handler.pattern, b"" if handler.runner is None else kind_and_method(body), is_old
        return self._parties[key] if key in self._parties else self._add(*key)

    def of_alarm(self, handler: Handler, name: str) -> PartyLoad:
        """Return the party of the handler's retries, or of one kind of its timers."""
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
