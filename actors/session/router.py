"""Passes each message that a SessionActor receives to the handler of its type.

A handler of a one-way message gets the whole message. A handler of a request gets the request's id and its arguments, and must
respond exactly once. Before it has changed anything, it may instead raise `UsageError` or `NotHere`, which refuses the request.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from trilogue.actors.net.connection import Connection, OnMessage
from trilogue.actors.protocol.delivery.light_users import LightUsers
from trilogue.actors.protocol.errors import InvalidSession, UsageError
from trilogue.actors.protocol.format.wire_messages import Code, MessageType

type OnRequest = Callable[[Connection, int, list[Any]], None]

_USES: Final = frozenset(int(MessageType[name]) for name in ("SUBMIT", "WRITE", "RELAY", "HISTORY", "NEWEST", "QUERY"))
"""The messages that can make a connection a light user."""


class UnknownShape(Exception):
    """A handler does not recognize the items of its message."""


class NotHere(Exception):
    """A request names a session or a partition that another SessionActor serves."""


class MessageRouter:
    """The handlers of one SessionActor. `unserved` gets each message that has no handler, or an `UnknownShape`."""

    def __init__(self, unserved: OnMessage, users: LightUsers) -> None:
        self.observer: OnMessage | None = None  # Gets each message after its handler.
        self._unserved = unserved
        self._users = users
        self._now_s = asyncio.get_running_loop().time
        self._one_way: dict[int, OnMessage] = {}
        self._requests: dict[int, OnRequest] = {}

    def is_beside_bulk(self, connection: Connection) -> bool:
        """Return whether this is a light user's connection, while another client does bulk work."""
        return self._users.is_beside_bulk(connection, self._now_s())

    def add(self, one_way: Mapping[MessageType, OnMessage], requests: Mapping[MessageType, OnRequest]) -> None:
        """Serve these types of messages from now on."""
        self._one_way |= {int(message_type): handler for message_type, handler in one_way.items()}
        self._requests |= {int(message_type): handler for message_type, handler in requests.items()}

    def keep_only(self, message_types: Collection[int]) -> None:
        """Stop serving all other types of messages."""
        self._one_way = {one: handler for one, handler in self._one_way.items() if one in message_types}
        self._requests = {one: handler for one, handler in self._requests.items() if one in message_types}

    @property
    def message_types(self) -> frozenset[int]:
        """The types of messages that are served now."""
        return frozenset({*self._one_way, *self._requests})

    def route(self, connection: Connection, message: list[Any]) -> None:
        """Handle one message. Raises `ProtocolError` if it is malformed."""
        message_type = message[0]
        if message_type in _USES:
            for heavy in self._users.used(connection, self._now_s()):
                heavy.send([MessageType.LIGHT_USER])
        elif message_type == MessageType.FEED:
            self._users.is_worker(connection)
        try:
            if (on_message := self._one_way.get(message_type)) is not None:
                on_message(connection, message)
            elif (on_request := self._requests.get(message_type)) is not None:
                _serve(on_request, connection, message)
            else:
                self._unserved(connection, message)
        except UnknownShape:
            self._unserved(connection, message)
        if self.observer is not None:
            self.observer(connection, message)


def _serve(on_request: OnRequest, connection: Connection, message: list[Any]) -> None:
    if len(message) < 2 or not isinstance(request := message[1], int):
        raise UnknownShape
    try:
        on_request(connection, request, message[2:])
    except InvalidSession as error:
        connection.refuse(request, Code.INVALID_SESSION, str(error))
    except UsageError as error:
        connection.refuse(request, Code.INVALID_RANGE, str(error))
    except NotHere as error:
        connection.refuse(request, Code.NOT_HERE, str(error))
