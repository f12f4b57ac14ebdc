"""One process's connections to all stores, and what it learns from them: the writers, the time, and their disks' state.

- A store is found by name and identified by its key, (UUID, incarnation). A different store may listen at an old address.
- A lost connection is retried at the old address immediately, and then every `store_find_ms`. A restarted store usually keeps
  its address, and is up before Ray knows of it. Meanwhile, Ray is asked for the store's address every `store_ask_ray_ms`. That
  query can take seconds, so it runs in the background. Reconnecting must not wait for it, because the partition may have no
  other spare store.

Reports of space (``protocol.replication.disk_space``):

- Each store is asked when it connects, before it is fenced. From then on it reports every change automatically.
- While a replica is full, all stores are asked regularly. No replica is replaced before the first such round has ended, because
  a spare store on the same disk may not have noticed yet that it is full too.

Reports of speed, which tell the writer which stores to avoid (``protocol.replication.slow_disks``):

- Every store is asked once when it connects, so a new writer learns which stores its predecessor avoided.
- After that, only the replicas are asked, and only while frames are written. An idle, healthy system sends nothing.
- While a store is slow, suspect or stalled, it and the replicas are asked to probe their disks if they have no writes.
- Before a replica is reported as slow, all stores are asked, so that an equally slow store does not replace it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.config import AddressBook, SessionConfig, trust_of
from trilogue.actors.net.addresses import newest
from trilogue.actors.net.connection import Connection, OnMessage, Refused
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.request_strategies import responses_within
from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError, Unavailable
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.replication.disk_space import WINDOW_BYTES_MAX, SpaceReport, stores_without_room
from trilogue.actors.protocol.replication.log_writer import LogWriter
from trilogue.actors.protocol.replication.partition_record import Replica
from trilogue.actors.protocol.replication.slow_disks import SAMPLE_S, DiskReport, SlowDisks
from trilogue.actors.protocol.replication.writer_events import FullDisksEvent, SlowDisksEvent
from trilogue.actors.protocol.timing.log_clock import ClockReading, median_reading
from trilogue.actors.runtime.clocks import boot_us, wall_us
from trilogue.actors.runtime.process import spawn

logger = logging.getLogger(__name__)

REPORT_WAIT_MS: Final = 1_000
ASK_AGAIN_S: Final = 2.0
ADVICE: Final = "delete or trim sessions, set a retention limit, or add space; sending then continues"
DISK_REPORT_WAIT_MS: Final = 3_000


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


class BacklogReport(NamedTuple):
    is_behind: bool = False
    is_sweep_due: bool = False


class SpaceWatch:
    """Watches the stores' space. `on_change` is called when `refusal` changes, or `may_replace` while there is a refusal."""

    def __init__(self, links: StoreLinks, notify: Callable[[FullDisksEvent], None], on_change: Callable[[], None]) -> None:
        self.refusal = ""  # Why new messages are refused, or "" if all replicas have room.
        self.may_replace = False  # True while a full replica may be about to be replaced.
        self.window_bytes = WINDOW_BYTES_MAX  # The smallest window of the replicas.
        self._links = links
        self._notify = notify
        self._on_change = on_change
        self._log: LogWriter | None = None
        self._reports: dict[str, SpaceReport] = {}  # by store key
        self._disks: dict[str, str] = {}  # by store key
        self._without_room: frozenset[str] = frozenset()
        self._asking: asyncio.Task[None] | None = None
        self._has_asked_all = False

    def follow(self, log: LogWriter) -> None:
        self._log = log
        asyncio.get_running_loop().call_soon(self.review)

    def connected(self, store: str) -> None:
        spawn(self._ask(store, self._links.by_key[store]), "a store's report of its space")

    def lost(self, store: str) -> None:
        self._reports.pop(store, None)
        self._disks.pop(store, None)

    def reported(self, store: str, report: SpaceReport) -> None:
        self._reports[store] = report
        self.review()

    def review(self) -> None:
        """Draw the conclusions from the reports. Call this regularly."""
        if (log := self._log) is None:
            return
        replicas = [member.key for member in log.members]
        reports = [self._reports[store] for store in replicas if store in self._reports]
        self.window_bytes = min((report.window_bytes for report in reports), default=WINDOW_BYTES_MAX)
        full_disks = [report.full_disk for report in reports if report.full_disk]
        if not full_disks:
            self._has_asked_all = False
        elif self._asking is None:
            self._asking = spawn(self._ask_while_full(), "the stores' reports of their space")
        is_known = self._has_asked_all or not full_disks
        if is_known and (without_room := stores_without_room(self._reports, replicas, self._disks)) != self._without_room:
            self._without_room = without_room
            self._notify(FullDisksEvent(without_room))
        refusal = f"{full_disks[0]}: {ADVICE}" if full_disks else ""
        may_replace = bool(full_disks) and (log.changing or not is_known)
        if (refusal, may_replace) != (self.refusal, self.may_replace):
            self.refusal = refusal
            self.may_replace = may_replace
            self._on_change()

    async def backlog(self, partition: int) -> BacklogReport:
        """Ask the replicas about their background work. One that does not respond counts as keeping up."""

        async def ask(store: str) -> BacklogReport:
            if (connection := self._links.by_key.get(store)) is not None:
                with contextlib.suppress(Unavailable, Refused):
                    return BacklogReport(*await connection.request(wire.Backlog(partition), timeout_ms=REPORT_WAIT_MS))
            return BacklogReport()

        reports = await asyncio.gather(*map(ask, self._log.whole if self._log is not None else ()))
        # Only the first replica sees whole sweeps.
        return BacklogReport(any(one.is_behind for one in reports), bool(reports) and reports[0].is_sweep_due)

    async def _ask_while_full(self) -> None:
        while self.refusal:
            await asyncio.gather(*(self._ask(store, connection) for store, connection in self._links.by_key.items()))
            self._has_asked_all = True
            self.review()
            await asyncio.sleep(ASK_AGAIN_S)
        self._asking = None

    async def _ask(self, store: str, connection: Connection) -> None:
        with contextlib.suppress(Unavailable, Refused):
            disk = await connection.request(wire.Space(), timeout_ms=REPORT_WAIT_MS)
            if isinstance(disk, str) and store in self._reports:
                self._disks[store] = disk


class DiskWatch:
    def __init__(self, log: LogWriter, links: StoreLinks, notify: Callable[[SlowDisksEvent], None]) -> None:
        self._log = log
        self._links = links
        self._notify = notify
        self._disks = SlowDisks()
        self._met: set[str] = set()
        self._committed = log.committed
        self._avoided: frozenset[str] = frozenset()

    async def run(self) -> None:
        while True:
            await self.look()
            await asyncio.sleep(SAMPLE_S)

    async def look(self) -> None:
        log = self._log
        disks = self._disks
        keys = {store.name: store.key for store in self._links.members}
        replicas = {replica.name for replica in log.members}
        problems = log.problems
        doubted = {name for name, key in keys.items() if name in disks.suspects or name in disks.slow or key in problems}
        new = keys.keys() - self._met
        if len(replicas) < 2 or not (doubted or new or log.committed != self._committed):
            return
        self._met = set(keys)
        self._committed = log.committed
        slow_before = set(disks.slow)
        await self._judge(replicas | doubted | new, replicas, probe=bool(doubted))
        if not replicas.isdisjoint(disks.slow):
            await self._judge(keys, replicas, probe=True)
        for name in disks.slow.keys() - slow_before:
            logger.warning("the disk of %s is persistently slower than those of the other replicas", name)
        for name in slow_before - disks.slow.keys():
            logger.info("the disk of %s no longer counts as slow", name)
        # The replicas may have changed while the reports were awaited.
        avoided = frozenset(keys[name] for name in disks.avoided([one.name for one in log.members]) if name in keys)
        if avoided != self._avoided:
            self._avoided = avoided
            self._notify(SlowDisksEvent(avoided))

    async def _judge(self, stores: Collection[str], replicas: Collection[str], *, probe: bool) -> None:
        reports: dict[str, DiskReport | None] = {}

        async def ask(store: str) -> None:
            connection = self._links.by_name(store)
            if connection is not None:
                with contextlib.suppress(Unavailable, Refused):
                    report = await connection.request(wire.Disk(probe), timeout_ms=DISK_REPORT_WAIT_MS)
                    reports[store] = None if report is None else DiskReport(*report)

        await asyncio.gather(*map(ask, stores))
        self._disks.judge(int(asyncio.get_running_loop().time() * 1000), reports, replicas)
