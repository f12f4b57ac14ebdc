"""Serves SUBSCRIBE, CREDIT, UNSUBSCRIBE and SIGNAL, and delivers committed messages, as ``protocol.delivery.fan_out`` directs.

SUBSCRIBE is answered as soon as the starting seqs of its sessions are known, and before the first delivery. The subscription
starts in the same event loop iteration, so it misses no message. Credit is accepted even before that, because a client need not
wait for the response. If a SUBSCRIBE has many sessions with starting seqs, their states are not loaded, unless the stores
cannot serve `ReadSessions`.

A page read is retried while no store responds and a subscription still needs the page. After the read, the session's last
readable seq is loaded again, so that no message committed in the meantime is missed. The short pages of all subscriptions wait
in one queue. `SHORT_READS_AT_ONCE` requests read them, and each response has only as many as fit one page. So the memory that
they take is bounded, whatever the sizes of their messages.

A signal goes once to each connection that subscribes to its session, unless that socket's send buffer is full. Only gateways
use signals, so connections with a restricted token get none.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.framing import pack, pack_item, pack_parts
from trilogue.actors.net.request_strategies import next_batch_items
from trilogue.actors.protocol.delivery.fan_out import (
    BATCH_SESSIONS_MIN,
    PAGES_AT_ONCE,
    UNKNOWN_HEAD,
    BatchReadEvent,
    CommittedEvent,
    CreditEvent,
    Deliver,
    DeliverBatch,
    Effect,
    EndSubscriptionEffect,
    PageReadEvent,
    PageTrimmedEvent,
    PartitionSubscriptions,
    ReadPage,
    ReadSessions,
    SessionBatch,
    Source,
    SourceBlockedEvent,
    SourceUnblockedEvent,
    SubscribedEvent,
)
from trilogue.actors.protocol.errors import InvalidRange, TrilogueError, Unavailable, UsageError
from trilogue.actors.protocol.format.blocks import Messages, batches_by_session
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.ids import check_sender
from trilogue.actors.protocol.limits import LAGGING_PLACES_MAX
from trilogue.actors.runtime.process import spawn
from trilogue.actors.session.open_partition import OpenPartition
from trilogue.actors.session.reads import check_read

SHORT_READS_AT_ONCE: Final = 2
BATCHES_AT_ONCE: Final = 2
SHORT_PAGES_PER_READ_MAX: Final = 256
"""Acks wait while the pages of one response are delivered, which takes a few milliseconds."""
_NO_BATCH: Final[Any] = None  # It takes one byte, which the packed batch replaces.


class _Subscribe(NamedTuple):
    connection: Connection
    number: int
    request: int


class Readers:
    def __init__(self, partition: OpenPartition) -> None:
        self._partition = partition
        self._limits = limits = partition.limits
        self._subscriptions = PartitionSubscriptions(limits.page_messages_max, limits.page_bytes_max, limits.credit_bytes_max)
        self._beginning: set[_Subscribe] = set()  # requests whose sessions are being looked up
        self._draining: set[Connection] = set()
        self._short_pages = deque[ReadPage]()
        self._short_reads = 0
        self._batches = asyncio.Semaphore(BATCHES_AT_ONCE)

    @property
    def count(self) -> int:
        """The number of subscribed sessions, counted once per subscription."""
        return self._subscriptions.count()

    def lag(self) -> int:
        """Return a lower bound on the number of committed messages not yet sent to their subscriptions."""
        head_of = self._partition.sequencer.head_of
        behind = islice(self._subscriptions.behind(), LAGGING_PLACES_MAX)
        return sum(max(least, head_of(session) - at) for session, at, least in behind)

    # ------------------------------------------------------------------ from clients

    def subscribe(self, connection: Connection, request: wire.Subscribe) -> None:
        places = self._places(request.places)
        self._check_room(connection, max(len(places), request.total))
        self._open(connection, request.subscription, request.messages, request.size_bytes)
        asked = _Subscribe(connection, request.subscription, request.id)
        self._beginning.add(asked)
        connection.owes(1)
        spawn(self._begin(asked, places), "a subscription")

    def credit(self, connection: Connection, message: wire.Credit) -> None:
        self._run(
            self._subscriptions.handle(CreditEvent(connection, message.subscription, message.messages, message.size_bytes))
        )

    def unsubscribe(self, connection: Connection, message: wire.Unsubscribe) -> None:
        self.forget(connection, message.subscription)

    def signal(self, connection: Connection, request: wire.Signal) -> None:
        self._partition.check_session(session := request.session)
        packed = pack(wire.Signalled(session, check_sender(request.sender), request.value))
        for reader in dict.fromkeys(source for source, _ in self._subscriptions.followers(session)):
            assert isinstance(reader, Connection)
            if reader.writable and reader.rights is None:
                reader.send_packed(packed)
        connection.reply(request.id, None)

    def forget(self, connection: Connection, number: int | None = None) -> None:
        """Remove one of the connection's subscriptions, or all if `number` is None, including those that have not started."""
        self._beginning -= {one for one in self._beginning if one.connection is connection and number in (None, one.number)}
        self._subscriptions.forget(connection, number)

    def _places(self, sessions: Sequence[tuple[str, int | None]]) -> dict[str, int | None]:
        """Validate the sessions of a SUBSCRIBE. Map each to the seq after which delivery starts (None: new messages only)."""
        if not 0 < len(sessions) <= self._limits.subscribe_sessions_max:
            raise InvalidRange(f"SUBSCRIBE must name 1 to {self._limits.subscribe_sessions_max} sessions, not {len(sessions)}")
        places: dict[str, int | None] = {}
        check_session = self._partition.check_session
        for session, after in sessions:
            check_session(session)
            if after is not None and after < 0:
                check_read(self._partition, session, after, 1)
            if session in places:
                raise InvalidRange(f"a subscription names session {session!r} twice")
            places[session] = after
        return places

    def _open(self, connection: Connection, number: int, messages: int, size_bytes: int) -> None:
        """Open a subscription or add credit to it. `_follow` adds its sessions later. Raises `InvalidRange`."""
        limits = self._limits
        low = 0 if self._subscriptions.has(connection, number) else 1
        if not low <= messages <= limits.credit_messages_max or not low <= size_bytes <= limits.credit_bytes_max:
            most = f"{limits.credit_messages_max} messages and {limits.credit_bytes_max} bytes"
            raise InvalidRange(f"a credit of {messages} messages and {size_bytes} bytes is outside the range {low} to {most}")
        self._run(self._subscriptions.handle(SubscribedEvent(connection, number, [], messages, size_bytes)))

    async def _begin(self, asked: _Subscribe, places: dict[str, int | None]) -> None:
        wanted = [session for session, after in places.items() if after is None]
        if len(places) - len(wanted) < BATCH_SESSIONS_MIN:
            wanted = [*places]

        def loaded(heads: list[int]) -> None:
            if asked not in self._beginning:
                raise InvalidRange(f"subscription {asked.number} was closed while its sessions were being loaded")
            known, head_of = dict(zip(wanted, heads, strict=True)), self._partition.sequencer.head_of
            begins: list[tuple[str, int, int]] = []
            for session, after in places.items():
                if after is None or session in known:
                    begins.append((session, known[session] if after is None else after, known[session]))
                else:  # A cached session needs no read if it is up to date.
                    begins.append((session, after, head if 0 < (head := head_of(session)) <= after else UNKNOWN_HEAD))
            self._follow(asked, begins)

        try:
            await self._partition.load(wanted, loaded)
        except UsageError as error:
            self._refuse(asked, Code.INVALID_RANGE, str(error))
        except Unavailable as error:
            self._refuse(asked, Code.UNAVAILABLE, str(error))
        self._beginning.discard(asked)
        asked.connection.owes(-1)

    def _follow(self, asked: _Subscribe, places: list[tuple[str, int, int]]) -> None:
        """Respond to SUBSCRIBE and subscribe to `places`, each (session, after, last readable seq). Raises `InvalidRange`."""
        connection, number, request = asked
        subscriptions = self._subscriptions
        self._check_room(connection, len(places))
        followed = subscriptions.sessions_of(connection, number)
        for session, _, _ in places:
            if session in followed:
                raise InvalidRange(f"subscription {number} has session {session!r} already")
        connection.reply(request, [after for _, after, _ in places])
        self._run(subscriptions.handle(SubscribedEvent(connection, number, places, 0, 0)))

    def _check_room(self, connection: Connection, sessions: int) -> None:
        count = self._subscriptions.count
        if count(connection) + sessions > (most := self._limits.subscriptions_per_connection_max):
            raise InvalidRange(f"one connection may follow at most {most} sessions in a partition: use `follow` with a pattern")
        if (principal := connection.principal) is not None and (rights := connection.rights) is not None:
            most = rights.subscriptions_max
            if sum(map(count, principal.connections)) + sessions > most:
                raise InvalidRange(f"{rights.name} may follow {most} sessions in a partition: end some subscriptions")

    def _refuse(self, asked: _Subscribe, code: Code, text: str) -> None:
        self._subscriptions.refused(asked.connection, asked.number)
        asked.connection.refuse(asked.request, code, text)

    # ------------------------------------------------------------------ delivery

    def deliver(self, messages: Messages) -> None:
        subscriptions = self._subscriptions
        if subscriptions.empty:
            return
        for batch in batches_by_session(messages, subscriptions.sessions):
            self._run(subscriptions.handle(CommittedEvent(batch)))

    def changed(self, session: str) -> None:
        """Tell subscriptions of a new revision. Those whose socket is full are closed instead, and must subscribe again."""
        for connection, number in self._subscriptions.followers(session):
            assert isinstance(connection, Connection)
            if not connection.writable:
                self._subscriptions.forget(connection, number)
                connection.send(wire.Ended(number, Code.OVERLOADED, f"session {session!r} has changed"))
            else:
                connection.send(wire.Changed(number, session))

    def _run(self, effects: Iterable[Effect], *, is_one_of_many: bool = False) -> None:
        packed = b""
        packed_batch = None  # Messages that go to many readers are serialized only once.
        for effect in effects:
            if isinstance(effect, Deliver):
                connection = effect.source
                assert isinstance(connection, Connection)
                if effect.batch is not packed_batch:
                    packed = pack_item(effect.batch)
                    packed_batch = effect.batch
                send = connection.send_soon if is_one_of_many else connection.send_packed
                send(pack_parts(pack_item(wire.Deliver(effect.subscriptions, _NO_BATCH))[:-1], packed))
                self._partition.counts.messages_out += len(effect.subscriptions) * len(effect.batch)
                if not connection.writable:
                    self._block(connection)
            elif isinstance(effect, DeliverBatch):
                self._send_batch(effect)
            elif isinstance(effect, ReadSessions):
                self._charge([effect.source], spawn(self._read_batch(effect), "a batch for a subscription"))
            elif isinstance(effect, EndSubscriptionEffect):
                self._end(effect)
            elif effect.is_short:
                self._short_pages.append(effect)
                if self._short_reads < SHORT_READS_AT_ONCE:
                    self._short_reads += 1
                    spawn(self._read_short_pages(), "short pages for subscriptions")
            else:
                self._read_alone(effect)

    def _send_batch(self, effect: DeliverBatch) -> None:
        connection, number, batch = effect
        assert isinstance(connection, Connection)
        connection.send(wire.DeliverBatch(number, batch))
        self._partition.counts.messages_out += len(batch)
        if not connection.writable:
            self._block(connection)

    def _block(self, connection: Connection) -> None:
        if connection not in self._draining:
            self._draining.add(connection)
            self._subscriptions.handle(SourceBlockedEvent(connection))
            spawn(self._free(connection), "a full connection")

    def _read_alone(self, page: ReadPage) -> None:
        self._charge(self._askers([page]), spawn(self._read_page(page), "page for subscriptions"))

    def _askers(self, pages: list[ReadPage]) -> Iterable[Source]:
        return dict.fromkeys(self._subscriptions.first_to_wait(page.session, page.after) for page in pages)

    @staticmethod
    def _charge(askers: Iterable[Source], reading: asyncio.Task[Any]) -> None:
        """Charge a read to restricted tokens' rates, but not to their concurrency, because others may share its pages."""
        for asker in askers:
            assert isinstance(asker, Connection)
            if asker.principal is not None:
                asker.owes(1)
                reading.add_done_callback(partial(_settle, asker))

    @staticmethod
    def _end(end: EndSubscriptionEffect) -> None:
        connection, number, session, first_available = end
        assert isinstance(connection, Connection)
        text = f"session {session!r} continues at {first_available}: earlier messages were deleted"
        connection.send(wire.Ended(number, Code.TRIMMED, text, (session, first_available)))

    async def _free(self, connection: Connection) -> None:
        await connection.drained()
        self._draining.discard(connection)
        self._run(self._subscriptions.handle(SourceUnblockedEvent(connection)))

    async def _read_page(self, page: ReadPage) -> None:
        session, after, messages, size_bytes, _ = page
        while self._subscriptions.awaits(session, after):
            try:
                await self._deliver(
                    [page], [self._cached(page) or await self._partition.page(session, after, messages, size_bytes)]
                )
                return
            except Unavailable, Refused:
                await asyncio.sleep(self._limits.page_again_ms / 1000)
        self._drop(page)

    async def _read_batch(self, batch: ReadSessions) -> None:
        while self._subscriptions.awaits_batch(batch):
            try:
                async with self._batches:
                    if self._subscriptions.awaits_batch(batch):
                        self._run(self._subscriptions.handle(BatchReadEvent(batch, await self._found_for(batch))))
            except Unavailable:
                await asyncio.sleep(self._limits.page_again_ms / 1000)

    async def _found_for(self, batch: ReadSessions) -> SessionBatch:
        """Read the batch. Raises `Unavailable`."""
        _, _, sessions, afters, messages, size_bytes = batch
        log = self._partition.log
        with contextlib.suppress(TrilogueError):  # A record that cannot be read must not hold up the other sessions.
            return SessionBatch(*await log.ask(wire.CatchUp(sessions, afters, messages, size_bytes)))
        heads = await self._partition.heads(sessions[: self._limits.subscribe_sessions_max])
        return SessionBatch(heads, afters[: len(heads)])

    async def _read_short_pages(self) -> None:
        queue = self._short_pages
        count = most = min(SHORT_PAGES_PER_READ_MAX, self._limits.subscribe_sessions_max)
        while queue:
            pages: list[ReadPage] = []
            while queue and len(pages) < count:
                if self._subscriptions.awaits((page := queue.popleft()).session, page.after):
                    pages.append(page)
                else:
                    self._drop(page)
            self._charge(self._askers(pages), reading := asyncio.ensure_future(self._read_together(pages)))
            try:
                left = await reading
            except TrilogueError:  # A page that cannot be read must not hold up the others forever, so some go alone.
                for page in pages[:PAGES_AT_ONCE]:
                    self._read_alone(page)
                left = pages[PAGES_AT_ONCE:]
                await asyncio.sleep(self._limits.page_again_ms / 1000)
            count = min(most, next_batch_items(len(pages) - len(left))) if left else most
            queue.extendleft(reversed(left))
        self._short_reads -= 1

    async def _read_together(self, pages: list[ReadPage]) -> list[ReadPage]:
        """Deliver some of the pages, and return the others."""
        log = self._partition.log
        found: dict[ReadPage, wire.HistoryPage] = {page: batch for page in pages if (batch := self._cached(page))}
        if not found and pages:
            wanted = [wire.PageRange(page.session, page.after, page.messages, page.size_bytes) for page in pages]
            found = dict(zip(pages, await log.ask(wire.Pages(wanted)), strict=False))
        await self._deliver([*found], [*found.values()])
        return [page for page in pages if page not in found]

    def _cached(self, page: ReadPage) -> wire.ReaderBatch | None:
        partition = self._partition
        hit = partition.tails.read(page.session, page.after, page.messages, page.size_bytes, partition.time.now_us())
        return hit and hit.batch

    async def _deliver(self, pages: list[ReadPage], found: list[wire.HistoryPage]) -> None:
        """Deliver what was read for these pages, once their sessions' last seqs are known again."""

        def loaded(heads: list[int]) -> None:
            for (session, after, *_), raw, head in zip(pages, found, heads, strict=True):
                if isinstance(raw, int):
                    self._run(self._subscriptions.handle(PageTrimmedEvent(session, after, raw)))
                else:
                    effects = self._subscriptions.handle(PageReadEvent(session, after, raw, head))
                    self._run(effects, is_one_of_many=len(pages) > 1)

        if pages:
            await self._partition.load([page.session for page in pages], loaded)

    def _drop(self, page: ReadPage) -> None:
        self._subscriptions.handle(PageReadEvent(page.session, page.after, None, page.after))


def _settle(asker: Connection, _: object) -> None:
    asker.owes(-1)
