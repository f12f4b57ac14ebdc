"""Tells which sessions belong to durable actors, for the checks of tokens with rights.

Workers keep a list of the system's actor classes in each partition (`CLASS_NAMES`). It is read when a token with rights first
writes to a name like an actor's, and again after each change. If no store responds, the last known list applies. That endangers
no actor, because a worker runs only calls, and those are checked without the list (``protocol.sequencing.restricted_calls``).
"""

import contextlib
from collections.abc import Callable, Iterable

from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.handler_sessions import CLASS_NAMES, class_names_in, name_in_partition
from trilogue.actors.protocol.format.records import run_of
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.runtime.process import spawn
from trilogue.actors.session.open_partition import OpenPartition


class ClassNames:
    """One partition's list of actor classes."""

    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._session = name_in_partition(CLASS_NAMES, partition.number, partition.partitions)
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
            for serve in requests:
                if not connection.closed:
                    serve()
            connection.owes(-len(requests))

    async def _load(self) -> None:
        while (head := (await self._partition.heads([self._session]))[0]) != self._number:
            page = await self._partition.page(self._session, head - 1, 1, 1) if head else 0
            if not isinstance(page, int):  # Otherwise there is no list, or a newer one has just replaced it.
                if not page:
                    raise Unavailable(f"a store did not return message {head} of session {self._session!r}")
                run = run_of(page[0])
                self._names = class_names_in(run.bodies[head - run.first_seq])
            self._number = head
