"""Tells which sessions belong to durable actors or have handlers, for the checks of tokens with rights.

Workers keep a list of the system's actor classes in each partition (`CLASS_NAMES`). It is read when a token with rights first
writes to a name like an actor's, and again after each change. If no store responds, the last known list applies. That endangers
no actor, because a worker runs only calls, and those are checked without the list (``protocol.sequencing.restricted_calls``).
"""

import contextlib
from collections.abc import Callable, Iterable

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import ProtocolError, Unavailable
from trilogue.actors.protocol.format import handler_sessions
from trilogue.actors.protocol.format.handler_sessions import CHECKPOINTS, class_names_in, is_handled
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.runtime.process import spawn
from trilogue.actors.session.open_partition import OpenPartition


class ClassNames:
    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._session = handler_sessions.name_in_partition(handler_sessions.CLASS_NAMES, partition.number, partition.partitions)
        self._number = -1  # The seq of the list that `_names` holds.
        self._names: frozenset[str] = frozenset()
        self._waiting: dict[Connection, list[Callable[[], None]]] = {}  # Bounded by `Connection.owes`.

    def is_actor(self, session: str) -> bool:
        """Return whether the session is an actor's. Use this in `when_known`."""
        name, slash, _ = session.partition("/")
        return bool(slash) and name in self._names

    def is_guarded(self, connection: Connection, session: str) -> bool:
        """Return whether the session is an actor's, and the peer may only store calls in it. Use this in `when_known`."""
        return self.is_actor(session) and (rights := connection.rights) is not None and not rights.may("trim")(session)

    def when_known(self, connection: Connection, sessions: Iterable[str], serve: Callable[[], None]) -> None:
        """Call `serve` as soon as `is_guarded` is up to date for these sessions. A connection's requests keep their order."""
        needs_names = any("/" in session and not session.startswith(HIDDEN) for session in sessions)
        is_known = not needs_names or self._partition.sequencer.hot_heads([self._session]) == [self._number]
        if is_known and connection not in self._waiting:
            serve()
            return
        if not self._waiting:
            spawn(self._serve_waiting(), "the names of actor classes")
        connection.owes(1)
        self._waiting.setdefault(connection, []).append(serve)

    async def _serve_waiting(self) -> None:
        with contextlib.suppress(Unavailable, Refused):
            await self._load()
        waiting, self._waiting = self._waiting, {}
        for connection, requests in waiting.items():
            try:
                for serve in requests:
                    if not connection.closed:
                        serve()
            except ProtocolError as error:  # As if the request had been served on arrival.
                connection.fail(error)
            connection.owes(-len(requests))

    async def _load(self) -> None:
        while (await self._partition.heads([self._session]))[0] != self._number:
            self._number, body = await self._newest(self._session)
            self._names = class_names_in(body) if body else self._names

    async def is_handled(self, session: str) -> bool:
        """Return whether any app handles the session. Raises `Unavailable` or `Refused`."""
        start: str | None = CHECKPOINTS
        while start and start.startswith(CHECKPOINTS):
            names, _, start = await self._partition.log.ask(wire.Names(wire.Among.WITH_MESSAGES, start))
            for name in names:
                if name.startswith(CHECKPOINTS) and is_handled(session, (await self._newest(name))[1]):
                    return True
        return False

    async def _newest(self, session: str) -> tuple[int, bytes]:
        """Return the seq and the body of the session's last message. The body is empty if there is none."""
        seen = 0
        while (head := (await self._partition.heads([session]))[0]) != seen:
            page = await self._partition.page(session, head - 1, 1, 1)
            if not isinstance(page, int):  # Otherwise a newer message may just have replaced it.
                if not page:
                    raise Unavailable(f"a store did not return message {head} of session {session!r}")
                return head, page.bodies[0]
            seen = head
        return head, b""
