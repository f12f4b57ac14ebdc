"""Delivers committed runs to subscriptions, as ``protocol.delivery.fan_out`` directs.

A subscription that is behind catches up by reading stored messages, one *page* at a time. Rules:

1. A page read is retried while no store responds and a subscription still needs the page. After the read, the session's last
   readable seq is loaded again, so that no run committed in the meantime is missed.
2. The response to SUBSCRIBE is sent before the first delivery.
3. Runs that go to many readers are serialized only once.
4. While a socket's send buffer is full, its subscriptions get no live deliveries. Once the buffer drains, they catch up by
   reading pages.
5. A client that is too old for headers gets the runs without them. The credit that was charged for the headers is refunded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import islice
from typing import Any

import msgpack

from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.net.framing import pack_item, pack_items
from trilogue.actors.protocol.delivery.fan_out import (
    CreditEvent,
    Deliver,
    Effect,
    EndSubscriptionEffect,
    PageReadEvent,
    PageTrimmedEvent,
    PartitionSubscriptions,
    ReadPage,
    RunsCommittedEvent,
    SourceBlockedEvent,
    SourceUnblockedEvent,
    SubscribedEvent,
)
from trilogue.actors.protocol.errors import InvalidRange, Unavailable
from trilogue.actors.protocol.format.headers import HEADERS_SINCE
from trilogue.actors.protocol.format.records import Run, run_of, unpack_record, without_headers
from trilogue.actors.protocol.format.wire_messages import DELIVER, SINCE, Code, MessageType
from trilogue.actors.protocol.limits import LAGGING_PLACES_MAX, Limits
from trilogue.actors.protocol.sequencing.message_cache import Tails
from trilogue.actors.runtime.counters import Counts
from trilogue.actors.runtime.process import spawn

Page = Callable[[str, int, int, int], Awaitable[list[Any] | int]]
"""Reads a page: (session, after, messages, bytes) -> raw records, or the first available seq if the range was trimmed."""

Load = Callable[[list[str], Callable[[list[int]], None]], Awaitable[None]]
"""Takes (sessions, then). Loads the sessions, and calls `then` with the last readable seq of each (`Reads.load`)."""


class Readers:
    """Serves all subscriptions of one partition."""

    def __init__(self, limits: Limits, counts: Counts, load: Load, page: Page, tails: Tails) -> None:
        self._tails = tails
        self.now_us: Callable[[], int] = int  # `Reads` sets this to the log clock, which decides if the cache may be used
        self._limits, self._counts, self._load, self._page = limits, counts, load, page
        self._page_again_s = limits.page_again_ms / 1000
        self._subscriptions = PartitionSubscriptions(limits.page_messages_max, limits.page_bytes_max, limits.credit_bytes_max)
        self._draining: set[Connection] = set()

    @property
    def count(self) -> int:
        """The number of subscribed sessions, counted once per subscription."""
        return self._subscriptions.count()

    def lag(self, head_of: Callable[[str], int]) -> int:
        """Return a lower bound on the number of committed messages not yet sent to their subscriptions."""
        return sum(max(1, head_of(session) - at) for session, at in islice(self._subscriptions.behind(), LAGGING_PLACES_MAX))

    def open(self, connection: Connection, number: int, messages: int, size_bytes: int) -> None:
        """Open a subscription or add credit to it. `follow` adds its sessions later. Raises `InvalidRange`."""
        limits, subscriptions = self._limits, self._subscriptions
        low = 0 if subscriptions.has(connection, number) else 1
        if not low <= messages <= limits.credit_messages_max or not low <= size_bytes <= limits.credit_bytes_max:
            most = f"{limits.credit_messages_max} messages and {limits.credit_bytes_max} bytes"
            raise InvalidRange(f"a credit of {messages} messages and {size_bytes} bytes is outside the range {low} to {most}")
        self._run(subscriptions.handle(SubscribedEvent(connection, number, [], messages, size_bytes)))

    def follow(self, connection: Connection, request: int, number: int, places: list[tuple[str, int, int]]) -> None:
        """Respond to SUBSCRIBE and subscribe to `places`, each (session, after, last readable seq). Raises `InvalidRange`."""
        limits, subscriptions = self._limits, self._subscriptions
        if subscriptions.count(connection) + len(places) > limits.subscriptions_per_connection_max:
            raise InvalidRange(f"one connection may follow at most {limits.subscriptions_per_connection_max} sessions")
        if (principal := connection.principal) is not None and (rights := connection.rights) is not None:
            most = rights.subscriptions_max
            if sum(map(subscriptions.count, principal.connections)) + len(places) > most:
                raise InvalidRange(f"{rights.name} may follow {most} sessions in a partition: end some subscriptions")
        for session, _, _ in places:
            if subscriptions.is_in(connection, number, session):
                raise InvalidRange(f"subscription {number} has session {session!r} already")
        connection.reply(request, [after for _, after, _ in places])
        self._run(subscriptions.handle(SubscribedEvent(connection, number, places, 0, 0)))

    def refuse(self, connection: Connection, request: int, number: int, code: Code, text: str) -> None:
        """Refuse a SUBSCRIBE request."""
        self._subscriptions.refused(connection, number)
        connection.refuse(request, code, text)

    def credit(self, connection: Connection, number: int, messages: int, size_bytes: int) -> None:
        """Add credit to a subscription."""
        self._run(self._subscriptions.handle(CreditEvent(connection, number, messages, size_bytes)))

    def forget(self, connection: Connection, number: int | None = None) -> None:
        """Remove one of the connection's subscriptions, or all of them if `number` is None."""
        self._subscriptions.forget(connection, number)

    def deliver(self, runs: list[Run]) -> None:
        """Deliver newly committed runs to the subscriptions of their sessions."""
        subscriptions = self._subscriptions
        if subscriptions.empty:
            return
        followed: dict[str, list[Run]] = {}
        for run in runs:
            session = run[1]  # `run` may be a plain tuple
            if subscriptions.follows(session):
                followed.setdefault(session, []).append(run_of(run))
        for of_session in followed.values():
            self._run(subscriptions.handle(RunsCommittedEvent(of_session)))

    def changed(self, session: str) -> None:
        """Notify subscriptions of the session's new revision. If a socket's send buffer is full, its subscriptions are closed
        instead, and the client must resubscribe."""
        for connection, number in self._subscriptions.followers(session):
            assert isinstance(connection, Connection)
            if not connection.writable:
                self.forget(connection, number)
                connection.send([MessageType.ENDED, number, Code.OVERLOADED, f"session {session!r} has changed"])
            elif connection.version >= SINCE[MessageType.RELAY]:
                connection.send([MessageType.CHANGED, number, session])

    def _run(self, effects: Iterable[Effect]) -> None:
        packed_runs, packed = None, b""
        refunds: list[CreditEvent] = []
        for effect in effects:
            if isinstance(effect, Deliver):
                connection = effect.source
                assert isinstance(connection, Connection)
                if connection.version < HEADERS_SINCE and (size := sum(sum(map(len, run.headers)) for run in effect.runs)):
                    packed_runs, packed = None, pack_item(without_headers(effect.runs))
                    refunds += [CreditEvent(connection, number, 0, size) for number in effect.subscriptions]
                elif effect.runs is not packed_runs:
                    packed_runs, packed = effect.runs, pack_item(effect.runs)
                connection.send_packed(pack_items(_DELIVER, pack_item(effect.subscriptions), packed))
                self._counts.messages_out += len(effect.subscriptions) * sum([len(run[7]) for run in effect.runs])
                if not connection.writable and connection not in self._draining:
                    self._draining.add(connection)
                    self._subscriptions.handle(SourceBlockedEvent(connection))
                    spawn(self._free(connection), "a full connection")
            elif isinstance(effect, EndSubscriptionEffect):
                self._end(effect)
            else:
                reading = spawn(self._read_page(effect), "page for subscriptions")
                self._charge(self._subscriptions.first_to_wait(effect.session, effect.after), reading)
        for refund in refunds:
            self._run(self._subscriptions.handle(refund))

    @staticmethod
    def _charge(asker: Any, reading: asyncio.Task[None]) -> None:
        """Charge a page read to a restricted token's rate limits. The read does not count toward the token's concurrency limit,
        because other readers may share the page."""
        if asker.principal is not None:
            asker.owes(1)
            reading.add_done_callback(lambda _: asker.owes(-1))

    @staticmethod
    def _end(end: EndSubscriptionEffect) -> None:
        connection, number, session, first_available = end
        assert isinstance(connection, Connection)
        text = f"session {session!r} continues at {first_available}: earlier messages were deleted"
        connection.send([MessageType.ENDED, number, Code.TRIMMED, text, session, first_available])

    async def _free(self, connection: Connection) -> None:
        await connection.drained()
        self._draining.discard(connection)
        self._run(self._subscriptions.handle(SourceUnblockedEvent(connection)))

    async def _read_page(self, page: ReadPage) -> None:
        session, after = page.session, page.after
        while self._subscriptions.awaits(session, after):
            try:
                hit = self._tails.read(session, after, page.messages, page.size_bytes, self.now_us())
                cached = [*map(msgpack.unpackb, hit.runs)] if hit else None
                raw = cached or await self._page(session, after, page.messages, page.size_bytes)
                if isinstance(raw, int):
                    self._run(self._subscriptions.handle(PageTrimmedEvent(session, after, raw)))
                    return
                runs = [run for run in map(unpack_record, raw) if isinstance(run, Run)]
                await self._load([session], partial(self._page_read, session, after, runs))
                return
            except (Unavailable, Refused):
                await asyncio.sleep(self._page_again_s)
        self._subscriptions.handle(PageReadEvent(session, after, [], after))  # no subscription needs the page any more

    def _page_read(self, session: str, after: int, runs: list[Run], heads: list[int]) -> None:
        self._run(self._subscriptions.handle(PageReadEvent(session, after, runs, heads[0])))


_DELIVER = pack_item(DELIVER)
