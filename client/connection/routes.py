"""Locates the partitions' writers and opens all connections of a client.

- *Backoff.* All connections share one backoff (``protocol.timing.backoff``), so an outage causes no more attempts with more
  partitions. Each address has one attempt at a time, whose error goes to all who wait for it.
- *Direct requests.* A request to a given address does not use a partition's link, where it would queue behind messages. Such
  requests use one separate connection per address, which stays open for a while after the last request.
- *Look-ups.* A look-up sends WHERE, which asks for the partitions' writers. Any actor can respond. The client remembers a
  bounded number of the addresses in the responses, so it depends on no single actor.
- *Conflicts.* If responses name different writers for a partition, the writer with the higher epoch wins. An OPEN message, with
  which a SessionActor announces its partition, counts as a response.
- *One look-up.* One look-up runs at a time. It queries a few addresses concurrently, then more, and finishes at the first valid
  response. Later responses are also applied. The least recently queried address goes first. Each address has at most one query
  in flight. While responses are slow, a look-up waits longer before it queries more addresses. All links that merely suspect a
  move share one look-up in each `look_ms`.
- *Query order.* The query order also alternates between machines, since all addresses of a machine fail together. An address is
  *stale* if it has failed and the last response did not list it. Stale addresses accumulate over time, and would use up the
  attempts that the backoff allows. So a look-up queries only one of them, unless no other address responds.
- *Divisions.* Routes are kept by log number (``protocol.layout``). If responses have different layouts, the greater one wins. A
  DIVIDED message counts as a response.
- *One system.* A client keeps to one system. It uses no connection to another, even if that has taken over an address.
- *Restores.* The first start of a backup gives the system a random *restore id*, which its actors report in each handshake.
  Unlike an epoch, it tells two restores of one backup apart. A restored system reuses seqs, frames, epochs and layouts, so all
  that the client and its program know may be wrong. Once a connection reports another id, all connection attempts fail, and the
  client ends with `ProofOfLoss`.
"""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection, OnClosed, OnMessage, Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.request_strategies import first_response
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import NotAuthorized, ProofOfLoss, ProtocolError, TrilogueError, Unavailable
from trilogue.actors.protocol.format.marks import NO_SETBACKS, Setbacks
from trilogue.actors.protocol.ids import PARTITIONS_MAX
from trilogue.actors.protocol.layout import GENERATIONS_MAX, Layout
from trilogue.actors.protocol.limits import ADDRESSES_MAX, WHERE_AT_ONCE, Limits
from trilogue.actors.protocol.timing.backoff import ReconnectPacer
from trilogue.actors.protocol.timing.failure_detector import ResponseTime
from trilogue.actors.runtime.tasks import Tasks, Timer, shielded
from trilogue.client.connection.discovery import DiscoveredSystem

RESTORED: Final = (
    "the system was restored from a backup, so messages that this client has sent or read may be gone, and their seqs are used "
    "again: open a new client, and do not continue from seqs or call handles that are newer than the backup"
)


class RestoreWatch:
    def __init__(self) -> None:
        self.restore_id: str | None = None  # None until an actor has been reached, and "" if the system was never restored.
        self.has_noticed = False
        self.setbacks = NO_SETBACKS  # As far as the writers have reported them.
        self.salt = 0  # `SessionConfig.salt`, likewise.
        self.listeners: list[Callable[[], object]] = []  # Called once, when a restore is noticed.

    def admits(self, connection: Connection, cluster: str | None) -> bool:
        """Return whether the client may use a new connection. `cluster` is the id of the client's system, if it is known."""
        if not self.has_noticed and cluster in (None, connection.peer_info.get("cluster")):
            reported = connection.peer_info.get("restore")
            if self.restore_id is None:
                self.restore_id = reported
            elif reported not in (None, self.restore_id):
                self.has_noticed = True
                for notify in self.listeners:
                    notify()
            if not self.has_noticed:
                self.learn(connection.peer_info.get("setbacks"))
                self.salt = self.salt or connection.peer_info.get("salt", 0)
        return not self.has_noticed

    def learn(self, setbacks: object) -> None:
        self.setbacks = self.setbacks.including(Setbacks.of(setbacks))

    def check(self) -> None:
        if self.has_noticed:
            raise ProofOfLoss(RESTORED)


class Divided(TrilogueError):
    """A request names a log that a division has ended. If it was a write, it may have been stored before that.

    This is not an `Unavailable`, because a retry cannot succeed. `Links.across` repeats the work under the new layout.
    """

    def __init__(self, text: str = "the system's partitions were divided meanwhile: repeat the call") -> None:
        super().__init__(text)


class OtherSystem(ProtocolError):
    """An address belongs to the system with the id `system`, which is not this client's."""

    def __init__(self, address: str, system: str) -> None:
        super().__init__(address, system)
        self.address = address
        self.system = system

    def __str__(self) -> str:
        return f"{self.address} belongs to another system than this client's: open a new Client for it"


class Dialer:
    """Opens all connections of a client, with a shared backoff. `attempts` counts the connection attempts."""

    def __init__(self, limits: Limits) -> None:
        self.attempts = 0
        self._limits = limits
        self._pace = ReconnectPacer()
        self._lock = asyncio.Lock()  # The lock is FIFO, so attempts begin in arrival order.
        self._responded = asyncio.Event()  # Set when the next response arrives.
        self._in_flight: dict[str, asyncio.Future[TrilogueError | None]] = {}

    async def connect(self, address: str, trust: Trust | str, *, on_message: OnMessage, on_closed: OnClosed) -> Connection:
        while (ahead := self._in_flight.get(address)) is not None:
            if (error := await shielded(ahead)) is not None:
                raise type(error)(*error.args)
        mine = self._in_flight[address] = asyncio.get_running_loop().create_future()
        failure: TrilogueError | None = None
        try:
            await self._wait_for_backoff()
            self.attempts += 1
            return await connect(address, trust, on_message=on_message, on_closed=on_closed, limits=self._limits)
        except TrilogueError as error:
            failure = error
            raise
        finally:
            del self._in_flight[address]
            mine.set_result(failure)

    def answered(self) -> None:
        """Reset the backoff and release waiting attempts, because a response shows that the network works."""
        self._pace.answered()
        if self._lock.locked():
            self._responded.set()

    async def _wait_for_backoff(self) -> None:
        clock = asyncio.get_running_loop().time
        async with self._lock:
            while (left_s := self._pace.wait_s(clock())) > 0:
                self._responded.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(left_s):
                        await self._responded.wait()
            self._pace.began(clock(), random.random())


class Route(NamedTuple):
    epoch: int
    address: str


class Routes:
    """The client's routing table. It calls `find` for new addresses when none of the known addresses responds."""

    def __init__(
        self, found: DiscoveredSystem, find: Callable[[], Coroutine[Any, Any, DiscoveredSystem]], limits: Limits, tasks: Tasks
    ) -> None:
        self.trust = found.trust
        self.source = found.source
        self.addresses: dict[str, None] = dict.fromkeys(found.addresses)  # In query order.
        self.cluster: str | None = None  # The system's id.
        self.on_reached: Callable[[str], None] = lambda _: None  # Gets that id with each response to a look-up.
        self.layout: Layout | None = None
        self.on_divided: Callable[[Layout], None] = lambda _: None  # Called when a greater layout replaces a known one.
        self.writers: dict[int, Route] = {}  # By log.
        self.dialer = Dialer(limits)
        self.restores = RestoreWatch()
        self._find = find
        self._limits = limits
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._look_up_at = 0.0
        self._poll_at = 0.0  # When `elsewhere` may begin its next look-up.
        self._response_time = ResponseTime()  # Of look-ups.
        self._querying: set[str] = set()  # Addresses with a WHERE request in flight, from this or an earlier look-up.
        self._failed: set[str] = set()  # Addresses whose last request failed.
        self._named: set[str] = set()  # Addresses that the last response listed.
        self._changed = asyncio.Event()  # Set by the next change of `writers`.
        self._kept: dict[str, Connection] = {}  # Connections for requests, by address.
        self._requests = 0  # Number of requests in flight.
        self._idle = Timer(self._close_if_idle)

    def continue_from(self, earlier: Routes) -> None:
        """Keep to the system that an earlier table of the same client has reached."""
        self.trust = earlier.trust
        self.addresses = dict(earlier.addresses)
        self.cluster = earlier.cluster
        self.layout = earlier.layout
        self.on_reached = earlier.on_reached
        self.restores = earlier.restores

    def note(self, log: int, route: Route) -> None:
        known = self.writers.get(log)
        if known is None or (route.epoch >= known.epoch and route != known):
            self.writers[log] = route
            self._changed.set()
            self._changed = asyncio.Event()

    async def other(self, log: int, than: Route | None, within_s: float) -> bool:
        """Wait up to `within_s`, without polling, for a route to the log other than `than`. Return True if found."""
        try:
            async with asyncio.timeout(within_s):
                while self.writers.get(log) in (None, than):
                    await self._changed.wait()
        except TimeoutError:
            return False
        return True

    async def elsewhere(self, log: int, than: Route, first_s: float) -> None:
        """Wait until the log has a route other than `than`. Start polling the system after `first_s` seconds."""
        wait_s = first_s
        while not await self.other(log, than, wait_s):
            if (wait_s := self._poll_at - self._loop.time()) > self._limits.where_gap_ms / 1000:
                continue
            wait_s = self._response_time.patience_s(self._limits.look_ms / 1000, self._limits.link_tick_ms / 1000)
            self._poll_at = self._loop.time() + wait_s
            with contextlib.suppress(TrilogueError):
                await self.refresh()

    def note_division(self, connection: Connection, partitions: int, generation: int) -> None:
        """Record the layout in a DIVIDED message, unless it comes from another system."""
        if connection.peer_info.get("cluster") == self.cluster:
            self._note_layout(connection.peer, Layout(partitions, generation))

    def _note_layout(self, address: str, layout: Layout) -> None:
        if not 0 < layout.partitions <= PARTITIONS_MAX:
            raise ProtocolError(f"{address} reports {layout.partitions} partitions: the maximum is {PARTITIONS_MAX}")
        if type(layout.generation) is not int or not 0 <= layout.generation < GENERATIONS_MAX:
            raise ProtocolError(f"{address} reports an invalid generation of its partitions")
        if (known := self.layout) is None:
            self.layout = layout
        elif layout != known:
            earlier, later = sorted((known, layout))
            if later.generation <= earlier.generation or later.partitions % earlier.partitions:
                raise OtherSystem(address, self.cluster or "")
            if later is layout:
                self.layout = layout
                self.on_divided(layout)

    async def refresh(self) -> None:
        """Look up the writers. Raises `NotAuthorized`, or `Unavailable` if no actor responds; `writers` is then unchanged."""
        await self._tasks.share("the look-up", self._look_up)

    # ------------------------------------------------------------------ one look-up

    async def _look_up(self) -> None:
        await asyncio.sleep(max(self._look_up_at - self._loop.time(), 0.0))
        self._look_up_at = self._loop.time() + self._limits.where_gap_ms / 1000
        try:
            await self._query_addresses()
        except (Unavailable, NotAuthorized, ProtocolError) as error:
            try:
                found = await self._find()  # The system may have moved to other addresses.
            except TrilogueError:
                raise error from None
            if found.trust == self.trust and set(found.addresses) <= set(self.addresses):
                raise
            if found.trust != self.trust:
                self.close()
            self.trust = found.trust
            self._named.update(found.addresses)
            self.addresses = dict.fromkeys([*found.addresses, *self.addresses])
            await self._query_addresses()

    async def _query_addresses(self) -> None:
        """Query known and newly learned addresses until a response is valid. If all fail, raise the most severe error."""
        problems: list[TrilogueError] = []

        async def ask(address: str) -> float:
            asked_at = self._loop.time()
            try:
                await self._tasks.share(f"WHERE of {address}", partial(self._query_where, address))
            except TrilogueError as error:
                problems.append(error)
                raise Unavailable(str(error)) from None
            return self._loop.time() - asked_at

        queried = set[str]()
        while addresses := self._next_addresses(queried):
            queried.update(addresses)
            queries = [partial(ask, address) for address in sorted(addresses, key=self._querying.__contains__)]
            patience_s = self._response_time.patience_s(self._limits.where_next_ms / 1000, self._limits.look_ms / 1000)
            with contextlib.suppress(Unavailable):
                self._response_time.note(await first_response(queries, patience_s, at_once=WHERE_AT_ONCE))
                return
        if not problems:
            raise Unavailable('no address is known: pass address="HOST:PORT"')
        raise max(problems, key=_severity)

    def _next_addresses(self, queried: set[str]) -> list[str]:
        ranks: dict[str, int] = {}
        stale: list[str] = []
        per_machine = Counter[str]()
        for address in self.addresses:
            if address in queried:
                continue
            if address in self._failed and address not in self._named:
                stale.append(address)
            else:
                machine, _, _ = address.rpartition(":")
                per_machine[machine] += 1
                ranks[address] = per_machine[machine]
        likely = sorted(ranks, key=ranks.__getitem__)
        return [*likely[: WHERE_AT_ONCE - 1], *stale[:1], *likely[WHERE_AT_ONCE - 1 :]] if likely else stale

    async def _query_where(self, address: str) -> None:
        self.addresses.pop(address, None)
        self.addresses[address] = None  # Move the address to the end of the query order.
        self._querying.add(address)
        try:
            self._learn(address, await self.ask(address, wire.Where(), timeout_ms=self._limits.where_timeout_ms))
        except Refused as refused:
            raise Unavailable(f"{address} cannot report where the sessions are: {refused.text}") from None
        except Unavailable:
            self._failed.add(address)
            raise
        finally:
            self._querying.discard(address)

    def _learn(self, address: str, response: Any) -> None:
        match response:
            case {"cluster": str(cluster), "partitions": int(partitions)} if isinstance(response.get("writers", {}), dict):
                pass
            case _:
                raise ProtocolError(f"{address} sent a WHERE response that this version cannot parse: upgrade the older side")
        if self.cluster not in (None, cluster):
            raise OtherSystem(address, cluster)
        self._note_layout(address, Layout(partitions, response.get("generation", 0)))
        self.cluster = cluster
        self.on_reached(cluster)
        others = [a for a in response.get("addresses") or () if isinstance(a, str)]
        for log, writer in response.get("writers", {}).items():
            match writer:
                case [int(epoch), str(where)]:
                    others.append(where)
                    self.note(log, Route(epoch, where))
        new = [where for where in others if where not in self.addresses]
        self.addresses = dict.fromkeys([*new, *self.addresses][:ADDRESSES_MAX])
        self._named = {*others}
        self._failed = (self._failed & self.addresses.keys()) - {address}
        if "writers" not in response:
            raise Unavailable(f"{address} does not currently know the partitions' writers")

    # ------------------------------------------------------------------ requests

    async def ask[Value](self, address: str, request: wire.Request[Value], timeout_ms: int | None = None) -> Value:
        """Send a request and return the response. Raises `Refused`, `Unavailable`, `NotAuthorized` or `ProtocolError`."""
        self._requests += 1
        try:
            connection = self._kept.get(address)
            if connection is None:
                connection = await self._tasks.share(f"a connection to {address}", partial(self._connect, address))
            heard = connection.heard
            try:
                response = await connection.request(request, timeout_ms=timeout_ms)
            except Unavailable:
                if connection.heard == heard:
                    connection.close()  # Nothing arrived during the whole request, so the peer is unresponsive.
                raise
            self.dialer.answered()
            return response
        finally:
            self._requests -= 1
            self._idle.stop()
            self._idle.after(self._limits.questions_kept_ms / 1000)

    def heard(self, address: str) -> int:
        """Return a counter that grows as data arrives on the request connection to `address`, even mid-response."""
        connection = self._kept.get(address)
        return connection.heard if connection is not None else 0

    async def connect(self, address: str, *, on_message: OnMessage, on_closed: OnClosed) -> Connection:
        """Connect to an actor (*restores*). `on_message` may run before this returns, so it must ask `admits` first."""
        self.restores.check()
        connection = await self._dial(address, on_message, on_closed)
        if not self.admits(connection):
            connection.close("it is another system, or was restored")
            self.restores.check()
            raise OtherSystem(address, connection.peer_info["cluster"])
        return connection

    def admits(self, connection: Connection) -> bool:
        """Return False if this or an earlier connection shows that the system was restored, or if it is another system."""
        if self.cluster is not None and connection.peer_info.get("cluster") not in (None, self.cluster):
            return False
        return self.restores.admits(connection, self.cluster)

    async def _dial(self, address: str, on_message: OnMessage, on_closed: OnClosed) -> Connection:
        """Connect through the `Dialer`. If the token is refused, reload the token, and retry if the new one differs."""
        trust = self.trust
        try:
            return await self.dialer.connect(address, trust, on_message=on_message, on_closed=on_closed)
        except NotAuthorized:
            with contextlib.suppress(TrilogueError):
                self.trust = (await self._tasks.share("the token", self._find)).trust
            if self.trust == trust:
                raise
        return await self.dialer.connect(address, self.trust, on_message=on_message, on_closed=on_closed)

    async def _connect(self, address: str) -> Connection:
        def forget(closed: Connection, _reason: str) -> None:
            if self._kept.get(address) is closed:
                del self._kept[address]

        connection = await self.connect(address, on_message=self._on_message, on_closed=forget)
        self._kept[address] = connection
        return connection

    def _on_message(self, connection: Connection, message: wire.Message) -> None:
        """Record the route in an OPEN message, which a spare SessionActor broadcasts when it takes over a partition."""
        if not self.admits(connection):
            return
        match message:
            case wire.Open(log, epoch) if connection.peer_info.get("cluster") == self.cluster:
                self.note(log, Route(epoch, connection.peer))
            case wire.Divided(partitions, generation):
                self.note_division(connection, partitions, generation)

    def _close_if_idle(self) -> None:
        if not self._requests:
            self.close()

    def close(self) -> None:
        self._idle.stop()
        for connection in list(self._kept.values()):
            connection.close("the client closes")


def _severity(error: TrilogueError) -> int:
    return 2 if isinstance(error, NotAuthorized) else 1 if isinstance(error, ProtocolError) else 0
