"""Keeps a client from crowding out others, by its bulk work or by reads that nobody awaits any more.

A client does bulk work while its outbox holds `BULK_BYTES`, or while it reads pages of that size, for longer than
`FIRST_LOOK_S`. It then declares that to every partition at intervals, and learns whether any has a light user
(``protocol.delivery.light_users``). If one has, the client's submissions and its pages of history are each limited by a
`BulkWindow`. A SessionActor that does not respond counts as having none.

Heavy clients that start together count as light users until they have declared their work. So the limit ends as soon as each
partition that reported a light user reports none. A partition without a light user notifies an open link when one appears, so
that declaration only needs renewing, every `RENEW_S`. With many partitions, more frequent ones would outnumber the submissions.

A SessionActor serves a read even if its caller has timed out or disconnected. Callers that then try again would lengthen its
queue without bound. So after `answers_max` abandoned reads, a link sends a PING, whose response shows that the SessionActor has
taken in all earlier requests. New reads wait for that response in the client, where abandoning them costs nothing.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from math import inf
from typing import Final

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import TrilogueError, Unavailable
from trilogue.actors.protocol.limits import KIB, Limits
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.connection.routes import Routes
from trilogue.client.outbox.bulk_window import MESSAGE_BYTES_MIN, BulkWindow, cost_bytes
from trilogue.client.outbox.outbox import Outbox

BULK_BYTES: Final = 128 * KIB
BULK_MESSAGES: Final = BULK_BYTES // MESSAGE_BYTES_MIN
PAGES_TARGET_S: Final = 0.016  # Longer than for writes, because no ack waits for a page to be synced.
PAGE_SHARES: Final = 2
FIRST_LOOK_S: Final = 0.1
LOOK_S: Final = 0.25
RENEW_S: Final = 1.0
YIELDS_S: Final = 1.0
"""How long a client keeps yielding after a partition has reported a light user, if no other response follows."""
READS: Final = frozenset({wire.History, wire.Newest, wire.Heads, wire.Extents, wire.List, wire.Seek})


class BulkWork:
    """One client's bulk work. `connection_of` returns a log's open link, and `pump` submits the waiting messages."""

    def __init__(
        self,
        routes: Routes,
        outbox: Outbox,
        tasks: Tasks,
        connection_of: Callable[[int], Connection | None],
        pump: Callable[[], None],
    ) -> None:
        self.pages = BulkWindow(PAGES_TARGET_S, PAGE_SHARES)
        self._routes = routes
        self._outbox = outbox
        self._tasks = tasks
        self._connection_of = connection_of
        self._pump = pump
        self._loop = asyncio.get_running_loop()
        self._page_turns = asyncio.Semaphore(PAGE_SHARES)
        self._is_watching = False
        self._asking: set[int] = set()  # The logs whose response to BULK is due.
        self._renews_at: dict[Connection, float] = {}  # For the links whose declarations only need renewing.
        self._read_at = -inf  # When the last large page arrived.
        self._yields_until: dict[int, float] = {}  # By log, for those whose last report was of a light user.

    def watch(self) -> None:
        if not self._is_watching:
            self._is_watching = True
            self._tasks.spawn(self._watch(), "trilogue-bulk-work")

    def begin_yielding(self, log: int) -> None:
        """Limit bulk work for the next `YIELDS_S`, because the log's partition has a light user."""
        self._yields_until[log] = self._loop.time() + YIELDS_S
        self._set_yielding(True)
        self.watch()

    def has_read(self, messages: int, size_bytes: int) -> None:
        if cost_bytes(messages, size_bytes) >= (min(BULK_BYTES, self.pages.share_bytes) if self.pages.is_on else BULK_BYTES):
            self._read_at = self._loop.time()
            self.watch()

    @contextlib.asynccontextmanager
    async def page_turn(self, *, is_continuation: bool) -> AsyncIterator[None]:
        """Hold a share of the window of pages while one is read. A read's first page does not wait, as it may be short."""
        has_turn = False
        if is_continuation:
            with contextlib.suppress(TimeoutError):  # A partition that does not respond must not block the others' reads.
                async with asyncio.timeout(YIELDS_S):
                    has_turn = await self._page_turns.acquire()
        began = self._loop.time()
        try:
            yield
        finally:
            if has_turn:
                self._page_turns.release()
        now = self._loop.time()
        self.pages.responded(now, now - began, is_limiting=self._read_at >= began)

    async def _watch(self) -> None:
        looked_at = self._loop.time()
        await asyncio.sleep(FIRST_LOOK_S)
        while True:
            now = self._loop.time()
            is_bulk = cost_bytes(self._outbox.messages, self._outbox.bytes) >= BULK_BYTES or self._read_at > looked_at
            looked_at = now
            self._renews_at = {connection: at for connection, at in self._renews_at.items() if now < at}
            if is_bulk and (layout := self._routes.layout) is not None:
                for log in (self._routes.writers.keys() & layout.logs) - self._asking:
                    if log in self._yields_until or self._connection_of(log) not in self._renews_at:
                        self._asking.add(log)
                        self._tasks.spawn(self._declare(log), "trilogue-bulk")
            self._yields_until = {log: until for log, until in self._yields_until.items() if now < until}
            is_yielding = bool(self._yields_until)
            self._set_yielding(is_yielding)
            if not is_bulk and not is_yielding and not self._asking:
                self._is_watching = False
                self._renews_at.clear()
                return
            await asyncio.sleep(LOOK_S)

    async def _declare(self, log: int) -> None:
        # The declaration must use the link if there is one, because that connection would otherwise count as a light user.
        connection = self._connection_of(log)
        reported = self._yields_until.get(log)  # A notification may arrive together with the response, and is then newer.
        with contextlib.suppress(TrilogueError, Refused):
            if connection is not None:
                self._renews_at[connection] = self._loop.time() + RENEW_S - LOOK_S / 2
                has_light_user = await connection.request(wire.Bulk())
            else:
                has_light_user = await self._routes.ask(self._routes.writers[log].address, wire.Bulk())
            if has_light_user is True:
                self.begin_yielding(log)
            elif reported is not None and self._yields_until.get(log) == reported:
                del self._yields_until[log]
                self._set_yielding(bool(self._yields_until))
        self._asking.discard(log)

    def _set_yielding(self, is_yielding: bool) -> None:
        was_yielding = self.pages.is_on
        self.pages.is_on = is_yielding
        self._outbox.window.is_on = is_yielding
        if was_yielding:  # The window may be free without an ack: it has been lifted, or a partition has stalled.
            self._pump()


class AbandonedReads:
    def __init__(self, limits: Limits, tasks: Tasks) -> None:
        self.is_holding = False  # True while new reads must call `wait`.
        self._limits = limits
        self._tasks = tasks
        self._count = 0
        self._waiting: dict[asyncio.Future[None], None] = {}

    def add(self, connection: Connection) -> None:
        self._count += 1
        if self._count >= self._limits.answers_max and not self.is_holding and not connection.closed:
            self.is_holding = True
            self._tasks.spawn(self._hold(connection), "trilogue-abandoned-reads")

    async def wait(self) -> None:
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[turn] = None
        try:
            await turn
        finally:
            del self._waiting[turn]

    async def _hold(self, connection: Connection) -> None:
        try:
            with contextlib.suppress(Unavailable, Refused):
                await connection.request(wire.Ping())
        finally:
            self._count = 0
            self.is_holding = False
            for turn in reversed(self._waiting):  # The newest callers are the most likely to await their responses.
                if not turn.done():
                    turn.set_result(None)
