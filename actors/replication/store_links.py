"""One process's connections to all stores, and its questions to several of them: the writers' addresses, and the time.

- A store is found by name and identified by its key, (UUID, incarnation). A different store may listen at an old address.
- A lost connection is retried at the old address immediately, and then every `store_find_ms`. A restarted store usually keeps
  its address, and is up before Ray knows of it. Meanwhile, Ray is asked for the store's address every `store_ask_ray_ms`. That
  query can take seconds, so it runs in the background. Reconnecting must not wait for it, because the partition may have no
  other spare store.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from trilogue import wire
from trilogue.actors.config import AddressBook, SessionConfig, trust_of
from trilogue.actors.net.addresses import newest
from trilogue.actors.net.connection import Connection, OnMessage, Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.request_strategies import responses_within
from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError, Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.partition_record import Replica
from trilogue.actors.protocol.timing.log_clock import ClockReading, median_reading
from trilogue.actors.runtime.clocks import boot_us, wall_us
from trilogue.actors.runtime.process import spawn


class StoreLinks:
    def __init__(
        self,
        config: SessionConfig,
        book: AddressBook,
        on_message: OnMessage,
        on_up: Callable[[Replica], None],
        on_lost: Callable[[str], None],
    ) -> None:
        """`on_up` and `on_lost` are each called once per connection. `on_lost` receives the store's key."""
        self._config = config
        self._book = book
        self._trust = trust_of(config)
        self._on_message = on_message
        self._on_up = on_up
        self._on_lost = on_lost
        self.by_key: dict[str, Connection] = {}  # `by_key` and `keys` are read-only outside this class
        self.keys: dict[Connection, str] = {}
        self.last_lost: dict[str, str] = {}  # store name -> the store's key when its connection was last lost
        self._by_name: dict[str, Connection] = {}
        self._members: dict[str, Replica] = {}
        self._problems: dict[str, str] = {}
        self._addresses: dict[str, str] = {}  # by store name; may be stale
        self._wanted: set[str] = set()
        self._sought: set[str] = set()  # stores with a running `_keep_connected` task

    def connect_to(self, stores: Sequence[str]) -> None:
        """Set the stores to stay connected to. Connections to other stores stay open, but are not reestablished if lost."""
        self._wanted = set(stores)
        for store in stores:
            if store not in self._sought:
                self._sought.add(store)
                spawn(self._keep_connected(store), f"connection to {store}")

    @property
    def members(self) -> list[Replica]:
        return list(self._members.values())

    def by_name(self, name: str) -> Connection | None:
        return self._by_name.get(name)

    def why_missing(self, name: str) -> str:
        return "it does not answer" if name in self._by_name else self._problems.get(name, "not connected")

    def drop(self, key: str, reason: str) -> None:
        """Close the connection to the store with this key. It is reestablished automatically."""
        if (connection := self.by_key.get(key)) is not None:
            connection.close(reason)

    async def _keep_connected(self, store: str) -> None:
        limits = self._config.limits
        loop = asyncio.get_running_loop()
        asking: asyncio.Task[None] | None = None
        asked_s = loop.time()
        while store in self._wanted:
            if store not in self._addresses:
                await self._look_up(store)
                asked_s = loop.time()
            elif loop.time() - asked_s >= limits.store_ask_ray_ms / 1000 and (asking is None or asking.done()):
                asking = spawn(self._look_up(store), f"address of {store}")
                asked_s = loop.time()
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
        try:
            self._addresses[store] = await self._book.address_of(store)
        except (Unavailable, NotAuthorized, ProtocolError, Refused) as error:
            if store not in self._by_name:
                self._problems[store] = str(error)

    async def _connect(self, store: str, address: str, lost: asyncio.Future[str]) -> tuple[Connection, Replica]:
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
            status = await connection.request(wire.Status())
            problem = str(status.get("state", "not open yet"))
        else:
            return connection, Replica(store, uuid, incarnation)
        connection.close()
        raise Unavailable(problem)


async def where(stores: Iterable[Connection], limits: Limits, known: dict[str, Any]) -> dict[str, Any]:
    """Build the response to WHERE: the fields in `known`, plus each partition's writer if any store responds."""
    asks = [partial(_route, store) for store in stores]
    routes = await responses_within(asks, limits.where_gather_ms / 1000, first_s=limits.hedge_ms / 1000)
    return newest([known, *routes])


async def _route(store: Connection) -> dict[str, Any]:
    """Send WHERE to a store. Raises `Unavailable` if the store is not open yet and so does not know the writers."""
    route = await store.request(wire.Where())
    if "writers" not in route:
        raise Unavailable(f"{store.peer} does not know the writers")
    return route


async def read_clocks(stores: Iterable[Connection], limits: Limits) -> ClockReading:
    """Return the median clock of a majority, or of those that respond within `hedge_ms`. Raises `Unavailable` if none does."""
    asks = [partial(_offset, store) for store in stores]
    offsets = await responses_within(asks, limits.hedge_ms / 1000, enough=len(asks) // 2 + 1)
    if not offsets:
        raise Unavailable("no store reported its clock: try again")
    found = median_reading(offsets)
    return found._replace(clock_us=boot_us() + found.clock_us)


async def _offset(store: Connection) -> ClockReading:
    """Return the store's clock minus the local `boot_us`. This offset stays valid while other responses are awaited.

    The store read its clock at an unknown moment of the round trip, so a range of offsets is possible. The offset that is
    nearest to this machine's wall clock is chosen. That choice keeps a message's `stored_at_us` from being earlier than the
    time at which it was sent.
    """
    asked_us = boot_us()
    reading = ClockReading(*await store.request(wire.Clock()))
    answered_us = boot_us()
    own_us = wall_us() - answered_us
    return reading._replace(clock_us=min(max(own_us, reading.clock_us - answered_us), reading.clock_us - asked_us))
