"""Passes each message that a SessionActor receives to the handler of its type.

A handler of a request must respond exactly once. Before it has changed anything, it may instead raise `UsageError` or
`NotHere`, which refuses the request.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Final

from trilogue import wire
from trilogue.actors.net.connection import Connection, OnMessage
from trilogue.actors.protocol.delivery.light_users import LightUsers
from trilogue.actors.protocol.errors import InvalidSession, UsageError
from trilogue.actors.protocol.format.refusals import Code

type Handlers = Mapping[type[wire.Message], Callable[[Connection, Any], None]]

_USES: Final = frozenset({wire.Submit, wire.Write, wire.Relay, wire.History, wire.Newest, wire.Query})
"""The messages that can make a connection a light user."""


class NotHere(Exception):
    """A request names a session or a partition that another SessionActor serves."""


class MessageRouter:
    """The handlers of one SessionActor. `unserved` gets each message that has no handler."""

    def __init__(self, unserved: OnMessage, users: LightUsers) -> None:
        self.handlers: Handlers = {}
        self.observer: OnMessage | None = None  # Gets each message after its handler.
        self._unserved = unserved
        self._users = users
        self._now_s = asyncio.get_running_loop().time

    def is_beside_bulk(self, connection: Connection) -> bool:
        return self._users.is_beside_bulk(connection, self._now_s())

    def route(self, connection: Connection, message: wire.Message) -> None:
        """Handle one message. Raises `ProtocolError` if it is invalid."""
        if (kind := type(message)) in _USES:
            for heavy in self._users.used(connection, self._now_s()):
                heavy.send(wire.LightUser())
        elif kind is wire.Feed:
            self._users.is_worker(connection)
        try:
            self.handlers.get(kind, self._unserved)(connection, message)
        except (UsageError, NotHere) as error:
            if not isinstance(message, wire.Request):
                raise
            invalid = Code.INVALID_SESSION if isinstance(error, InvalidSession) else Code.INVALID_RANGE
            connection.refuse(message.id, invalid if isinstance(error, UsageError) else Code.NOT_HERE, str(error))
        if self.observer is not None:
            self.observer(connection, message)
