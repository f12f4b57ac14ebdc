"""The connections of one process to all stores.

Rules:

1. A store is found by its name, and identified by its key: (UUID, incarnation). Another store may answer at an old address.
2. A lost connection is made again at once, then every `store_find_ms`, at the old address: a restarted store usually has the
   same one, and exists before Ray knows it. Every `store_ask_ray_ms` the address book is asked, in the background: it can
   take seconds to answer for a store that has restarted, and the partition may need that store as its only spare.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from trilogue.actors.config import AddressBook, SessionConfig, trust_of
from trilogue.actors.process import spawn
from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError, Unavailable
from trilogue.actors.protocol.ranges import Member
from trilogue.actors.protocol.vocabulary import Say
from trilogue.actors.wire import Connection, OnMessage, Refused, connect


class StoreLinks:
    """One connection to each store of `connect_to`, as far as they can be reached."""

    def __init__(
        self,
        config: SessionConfig,
        book: AddressBook,
        on_message: OnMessage,
        on_up: Callable[[Member], None],
        on_lost: Callable[[str], None],
    ) -> None:
        """`on_up` and `on_lost` are called once for each connection; `on_lost` with the store's key."""
        self._config, self._book, self._trust = config, book, trust_of(config)
        self._on_message, self._on_up, self._on_lost = on_message, on_up, on_lost
        self.by_key: dict[str, Connection] = {}  # others only read this and `keys`
        self.keys: dict[Connection, str] = {}
        self.last_lost: dict[str, str] = {}  # by name, the key of the store whose connection ended last
        self._by_name: dict[str, Connection] = {}
        self._members: dict[str, Member] = {}
        self._problems: dict[str, str] = {}
        self._addresses: dict[str, str] = {}  # by name; they may be out of date
        self._wanted: set[str] = set()
        self._sought: set[str] = set()  # stores for which `_keep_connected` runs

    def connect_to(self, stores: Sequence[str]) -> None:
        """Connect to these stores from now on. A connection to another one stays, but is not made again."""
        self._wanted = set(stores)
        for store in stores:
            if store not in self._sought:
                self._sought.add(store)
                spawn(self._keep_connected(store), f"connection to {store}")

    @property
    def members(self) -> list[Member]:
        """The connected stores."""
        return list(self._members.values())

    def by_name(self, name: str) -> Connection | None:
        """The connection to the store of this name."""
        return self._by_name.get(name)

    def why_missing(self, name: str) -> str:
        """Why the store of this name does not answer."""
        return "it does not answer" if name in self._by_name else self._problems.get(name, "not connected")

    def drop(self, key: str, reason: str) -> None:
        """End this connection. It is made again."""
        if (connection := self.by_key.get(key)) is not None:
            connection.close(reason)

    async def _keep_connected(self, store: str) -> None:
        """Connect to the store, again and again, for as long as it is wanted."""
        limits, loop = self._config.limits, asyncio.get_running_loop()
        asking: asyncio.Task[None] | None = None
        asked_s = loop.time()
        while store in self._wanted:
            if store not in self._addresses:
                await self._look_up(store)
                asked_s = loop.time()
            elif loop.time() - asked_s >= limits.store_ask_ray_ms / 1000 and (asking is None or asking.done()):
                asking, asked_s = spawn(self._look_up(store), f"address of {store}"), loop.time()
            if store not in self._addresses:
                await asyncio.sleep(limits.store_find_ms / 1000)
                continue
            lost: asyncio.Future[str] = loop.create_future()
            try:
                connection, member = await self._connect(store, self._addresses[store], lost)
            except (Unavailable, NotAuthorized, ProtocolError, Refused) as error:
                self._problems[store] = str(error)
                await asyncio.sleep(limits.store_find_ms / 1000)
                continue
            key = member.key
            self.by_key[key] = self._by_name[store] = connection
            self.keys[connection] = key
            self._members[key] = member
            self._problems.pop(store, None)
            self._on_up(member)
            self._problems[store] = await lost
            asked_s = loop.time()
            del self.by_key[key], self.keys[connection], self._by_name[store], self._members[key]
            self.last_lost[store] = key
            self._on_lost(key)
        self._sought.remove(store)

    async def _look_up(self, store: str) -> None:
        """Ask the address book for the store's address."""
        try:
            self._addresses[store] = await self._book.address_of(store)
        except (Unavailable, NotAuthorized, ProtocolError, Refused) as error:
            if store not in self._by_name:
                self._problems[store] = str(error)

    async def _connect(self, store: str, address: str, lost: asyncio.Future[str]) -> tuple[Connection, Member]:
        def on_closed(_: Connection, reason: str) -> None:
            if not lost.done():
                lost.set_result(reason)

        config = self._config
        connection = await connect(address, self._trust, on_message=self._on_message, on_closed=on_closed, limits=config.limits)
        info: dict[str, Any] = connection.peer_info
        uuid, incarnation = info.get("store"), info.get("incarnation")
        problem = ""
        if info.get("name") != store or info.get("cluster") != config.cluster_id:
            problem = f"{address} is {info.get('name')!r} of cluster {info.get('cluster')!r}, not {store} of this one"
        elif not isinstance(uuid, str) or not isinstance(incarnation, int):
            status = await connection.request(Say.STATUS)
            problem = str(status.get("state", "not open yet"))
        else:
            return connection, Member(store, uuid, incarnation)
        connection.close()
        raise Unavailable(problem)
