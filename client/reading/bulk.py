"""Bulk reads directly from the stores, for tables, exports and handlers.

The data bypasses the partition's SessionActor, so a large read does not delay writers. A *span* is a requested range of a
session's history. Each of its messages is returned once and in seq order, and spans in the requested order.

A few requests are in flight at a time, and only their responses are held in memory. A long span is split into *windows*. If a
page ends before its window, the later pages are discarded and requested again. Messages that were trimmed in the meantime
either raise an error or are skipped, as the caller chooses.

The SessionActor reports the last committed frame, beyond which no request reads, and the stores that hold the partition. If a
store is unreachable, refuses or sends an unusable response, the next one is tried. When all have failed, the SessionActor is
asked again, until the request's deadline. If a store sends nothing for `hedge_ms`, the request also goes to the next one, and
all reads of the client try that store last for the next `request_timeout_ms`.

A read belongs to one log. After a division it continues while the stores keep that log, and then raises `Divided`.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from functools import partial
from typing import Any, NamedTuple

from trilogue import wire
from trilogue.actors.net.connection import Refused
from trilogue.actors.net.request_strategies import first_response, next_batch_items, retry_until
from trilogue.actors.protocol.errors import HistoryTrimmed, ProtocolError, Unavailable
from trilogue.actors.protocol.format.records import (
    EDIT,
    EDIT_FORMS,
    unpack_record,
)
from trilogue.actors.protocol.format.refusals import Code, error_of, is_final
from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.protocol.layout import partition_number
from trilogue.actors.protocol.messages import Edit
from trilogue.actors.protocol.name_filter import just_after
from trilogue.actors.runtime.tasks import cancel_and_wait
from trilogue.client.connection.links import Links, Read
from trilogue.client.connection.queries import History
from trilogue.client.reading.marks import PartitionMarks

PAGES_AHEAD = 4
PAGE_SHARE = 4
"""A request is sized to fill a quarter of the maximum page size, so that few responses are truncated."""
BYTES_EACH_FIRST = 128
"""The assumed message size until the first page has arrived."""


class SeqRange(NamedTuple):
    """The messages of a session with `after` < seq <= `upto`."""

    session: str
    after: int
    upto: int


class Holders(NamedTuple):
    """The last committed frame of a partition, and the stores that hold the whole partition."""

    committed: int
    addresses: list[str]


class ReadPlanner:
    """Splits seq ranges into requests of about `page_bytes` each, and selects the pages to return from the responses. Pure."""

    def __init__(self, page_bytes: int, sessions_max: int, *, passes_over_gone: bool = False) -> None:
        self._page_bytes = page_bytes
        self._sessions_max = sessions_max
        self._passes_over_gone = passes_over_gone
        self._spans: deque[SeqRange] = deque()
        self._wanted = 0  # Total number of messages in the queued seq ranges.
        self._bytes_each = float(BYTES_EACH_FIRST)

    @property
    def wants_more(self) -> bool:
        return self._wanted < self._page_messages and len(self._spans) < self._sessions_max

    @property
    def _page_messages(self) -> int:
        return max(1, int(self._page_bytes / self._bytes_each))

    def add(self, span: SeqRange) -> None:
        if span.upto > span.after:
            self._spans.append(span)
            self._wanted += span.upto - span.after

    def next(self) -> list[SeqRange]:
        room = self._page_messages
        pending: list[SeqRange] = []
        while self._spans and len(pending) < self._sessions_max:
            session, after, upto = self._spans[0]
            count = upto - after
            if count > room and pending:
                break
            last = min(upto, after + room)
            pending.append(SeqRange(session, after, last))
            room -= last - after
            self._wanted -= last - after
            if last < upto:
                self._spans[0] = SeqRange(session, last, upto)
                break
            self._spans.popleft()
        return pending

    def match(self, pending: list[SeqRange], pages: list[wire.HistoryPage]) -> tuple[list[wire.ReaderBatch], list[SeqRange]]:
        """Return the usable pages, and the windows that must be read next. Pass responses in order. Raises `HistoryTrimmed`."""
        taken: list[wire.ReaderBatch] = []
        rest = pending[len(pages) :]
        for k, ((session, after, last), page) in enumerate(zip(pending, pages, strict=False)):
            if isinstance(page, int):
                if not self._passes_over_gone:
                    raise HistoryTrimmed(session, after + 1, page)
                after = page - 1
            elif page:
                taken.append(page)
                after += len(page)
            if after < last:
                rest = [SeqRange(session, after, last), *pending[k + 1 :]]
                break
        if messages := sum(map(len, taken)):
            self._bytes_each = (self._bytes_each + 3 * sum([page.size_bytes for page in taken]) / messages) / 4
        return taken, rest


def checked_pages(windows: list[SeqRange], pages: list[wire.HistoryPage]) -> list[wire.HistoryPage]:
    """Return the pages. Raises `Unavailable` unless each begins its window, whose messages the store must have."""
    for (session, after, last), page in zip(windows, pages, strict=False):
        try:
            if isinstance(page, wire.ReaderBatch):
                page.check_page(session)
                is_first = page.first_seq == after + 1 and page.last_seq <= last
            else:
                is_first = page is not None and page > after + 1
        except ValueError:
            is_first = False
        if not is_first:
            raise Unavailable(f"no record of session {session!r} after {after} was returned, though it reaches seq {last}")
    return pages


class PartitionStores:
    """Sends requests to the stores that hold the whole partition, preferring those on `host`."""

    def __init__(self, links: Links, log: int, host: str | None) -> None:
        self.serving = ""  # Address of the store that responded last.
        self._links = links
        self._log = log
        self._partition = partition_number(log)
        self._host = host
        self._hedge_s = links.limits.hedge_ms / 1000
        self._penalty_s = links.limits.request_timeout_ms / 1000
        self._clock = asyncio.get_running_loop().time
        self._holders: Holders | None = None
        self._failed: set[str] = set()
        self._holders_lock = asyncio.Lock()

    async def get[Value](self, request: wire.LogRead[Value]) -> Value:
        """Like `ask`, for a response that needs no further check."""
        return await self.ask(lambda response: response, request)

    async def ask[Value, Result](self, read: Read[Value, Result], request: wire.LogRead[Value]) -> Result:
        """Retry a request until `read` accepts the response. Return `read`'s result, or raise `Unavailable` at the deadline."""

        async def once() -> Result:
            named = None
            try:
                named = await self._load_holders()
                self.serving, response = await self._first_response(named.addresses, request.at(self._log, named.committed))
                try:
                    return read(response)
                except Unavailable:
                    self._failed.add(self.serving)
                    raise
            except (Refused, Unavailable) as error:
                # After CORRUPT, another store may have an intact copy.
                if isinstance(error, Refused) and is_final(error.code) and error.code != Code.CORRUPT:
                    raise error_of(error.code, error.text) from None
                if named is self._holders:  # If not, a concurrent request has already refreshed the list of stores.
                    self._holders = None
                raise Unavailable(error.text if isinstance(error, Refused) else str(error)) from None

        try:
            return await retry_until(self._links.deadline(), once)
        except Unavailable as error:
            raise Unavailable(f"{request.label()} of partition {self._partition} failed: {error}; try again later") from None

    async def body_at(self, session: str, seq: int) -> bytes:
        """Return the body of a committed message, or no bytes if it was trimmed, deleted or erased."""
        [page] = await _ask(self, [SeqRange(session, seq - 1, seq)])
        return page.bodies[0] if isinstance(page, wire.ReaderBatch) else b""

    async def committed(self) -> int:
        return (await self._load_holders()).committed

    async def addresses(self) -> list[str]:
        """Return the addresses of the stores. Raises `Unavailable` if no store holds the partition by the deadline."""
        return (await self._load_holders()).addresses

    async def _load_holders(self) -> Holders:

        def read(response: tuple[int, list[str]]) -> Holders:
            committed, named = response
            if not named:
                raise Unavailable(f"no store holds all of partition {self._partition} now")
            return Holders(committed, [*dict.fromkeys(named)])

        async with self._holders_lock:
            if self._holders is None:
                self._holders = await self._links.ask(self._log, read, wire.Holders(self._log))
            return self._holders

    async def _first_response(self, addresses: list[str], request: wire.LogRead[Any]) -> tuple[str, Any]:
        """Return the first response and the store's address. Raises `Unavailable` or `Refused` if all stores fail."""
        routes = self._links.routes
        heard: dict[str, int] = {}  # For each store, the counter of received data (`Routes.heard`) when the request was sent.

        async def ask(address: str) -> tuple[str, Any]:
            before = dict(heard)
            while any(before.get(one) != routes.heard(one) for one in heard):  # A response is in flight.
                before = {one: routes.heard(one) for one in heard}
                await asyncio.sleep(self._hedge_s)
            heard[address] = routes.heard(address)
            try:
                return address, await routes.ask(address, request)
            except Unavailable, Refused:
                self._failed.add(address)
                del heard[address]
                raise

        if self._failed.issuperset(addresses):
            self._failed.clear()
        requests = [partial(ask, address) for address in sorted(addresses, key=self._rank)]
        address, response = await first_response(requests, self._hedge_s)
        # These stores were tried earlier and have neither responded nor failed.
        for store in list(heard)[: list(heard).index(address)]:
            self._links.unresponsive_until[store] = self._clock() + self._penalty_s
        return address, response

    def _rank(self, address: str) -> tuple[bool, bool, bool]:
        is_elsewhere = self._host is not None and address.rpartition(":")[0].strip("[]") != self._host
        return address in self._failed, self._links.unresponsive_until.get(address, 0.0) > self._clock(), is_elsewhere


class SessionBounds(NamedTuple):
    session: str
    first_seq: int
    last_seq: int


class BulkReader:
    def __init__(self, history: History) -> None:
        self._history = history
        self._links = history.links

    @property
    def cluster(self) -> str:
        """The system's id, which is known after `Links.layout` has returned."""
        return self._links.routes.cluster or ""

    @property
    def may_read_all(self) -> bool:
        return (rights := self._links.routes.trust.rights) is None or "*" in rights.read

    async def heads(self, sessions: list[str]) -> dict[str, int]:
        return await self._history.heads(sessions)

    def stores_of(self, log: int, host: str | None = None) -> PartitionStores:
        """Return a reader of the log's stores. It sees everything that is committed before its first request."""
        return PartitionStores(self._links, log, host)

    async def with_stores_of[Result](self, session: str, read: Callable[[PartitionStores], Awaitable[Result]]) -> Result:
        """Return the result of `read` for the stores of the session's log. A division makes the read start again."""
        return await self._links.across(lambda layout: read(self.stores_of(layout.log_of(session))))

    async def sessions(
        self, stores: PartitionStores, above: str = "", *, reserved: bool = False
    ) -> AsyncGenerator[SessionBounds]:
        """Yield the non-empty sessions after `above`, in order. New ones may be missing. `$trilogue/` ones need `reserved`."""
        start = just_after(above)
        while True:
            names, extents, following = await stores.get(wire.Names(wire.Among.WITH_MESSAGES, start))
            if following is not None and following <= start:
                raise ProtocolError("the response to NAMES does not advance")
            for name, (first_seq, last_seq, _) in zip(names, extents, strict=True):
                if reserved or not name.startswith(RESERVED):
                    yield SessionBounds(name, first_seq, last_seq)
            if following is None:
                return
            start = max(following, f"{RESERVED}\U0010ffff") if following.startswith(RESERVED) and not reserved else following

    async def edits(
        self, stores: PartitionStores, after: tuple[str, int], above: int | None = None
    ) -> tuple[list[Edit], tuple[str, int] | None]:
        """Return a page of message edits, and the `after` for the next page, or None after the last page.

        The page starts after the (session, revision) in `after`, and has only edits that are still in effect. If `above` is
        None, only that session is read. Otherwise the sessions whose names sort later are read too, and only edits in frames
        after `above` are returned. An edit's `kind` tells its form (`provenance.form_of`).
        """

        items, following = await stores.get(wire.Edits(*after, above))
        return _edits_in(items), following

    async def all_edits(self, stores: PartitionStores, after: tuple[str, int], above: int | None = None) -> AsyncIterator[Edit]:
        """Yield the edits of all pages that `edits` returns."""
        more: tuple[str, int] | None = after
        while more is not None:
            edits, more = await self.edits(stores, more, above)
            for edit in edits:
                yield edit

    def marks_of(self, log: int) -> PartitionMarks:
        return PartitionMarks(self._links, log)

    async def deleted(self, stores: PartitionStores, sessions: list[str]) -> list[int]:
        """Return the seq up to which each session is deleted, or 0. Call this only if the partition gives out marks."""
        return await self._facts(stores, sessions, wire.Fact.DELETED_UPTO)

    async def heads_at(self, stores: PartitionStores, sessions: list[str], frame: int) -> list[int]:
        """Return each session's last seq in the frames up to `frame`. Call this only if the partition gives out marks."""
        return await self._facts(stores, sessions, wire.Fact.LAST_AT_FRAME, frame)

    async def last_times(self, sessions: Iterable[str]) -> dict[str, int]:
        """Return the `Fact.LAST_TIME` of each session."""
        return await self._history.of_each(
            sessions, lambda some, layout: self._facts(self.stores_of(layout.log_of(some[0])), some, wire.Fact.LAST_TIME)
        )

    async def _facts(self, stores: PartitionStores, sessions: list[str], fact: wire.Fact, point: int = 0) -> list[int]:
        found: list[int] = []
        while some := sessions[len(found) : len(found) + self._links.limits.records_sessions_max]:
            found += [one for one, *_ in await stores.get(wire.Facts(some, [fact], point))]
        return found

    async def batches(
        self, stores: PartitionStores, spans: AsyncIterator[SeqRange], *, passes_over_gone: bool = False
    ) -> AsyncGenerator[list[wire.ReaderBatch]]:
        """Yield the ranges in order, a response at a time. A gap raises `HistoryTrimmed`, unless it `passes_over_gone`."""
        limits = self._links.limits
        page_bytes = limits.history_bytes_max // PAGE_SHARE
        plan = ReadPlanner(page_bytes, limits.records_sessions_max, passes_over_gone=passes_over_gone)
        pending: deque[tuple[list[SeqRange], asyncio.Task[list[wire.HistoryPage]]]] = deque()
        ahead = 1
        is_more = True
        try:
            while True:
                while len(pending) < ahead:
                    while is_more and plan.wants_more:
                        span = await anext(spans, None)
                        is_more = span is not None
                        if span is not None:
                            plan.add(span)
                    if not (windows := plan.next()):
                        break
                    pending.append((windows, _ask(stores, windows)))
                if not pending:
                    return
                windows, response = pending.popleft()
                taken, rest = plan.match(windows, await response)
                if rest:
                    begun = len(windows) - len(rest) + 1
                    pending.appendleft((rest, _ask(stores, rest[: next_batch_items(begun)])))
                ahead = PAGES_AHEAD  # The message size is now known, so read ahead.
                if taken:
                    yield taken
        finally:
            await cancel_and_wait([response for _, response in pending])


def _edits_in(items: list[Any]) -> list[Edit]:
    records = ((kind, unpack_record([EDIT if kind in EDIT_FORMS else kind, *fields])) for kind, *fields in items)
    return [edit._replace(kind=kind) for kind, edit in records if isinstance(edit, Edit)]


def _ask(stores: PartitionStores, windows: list[SeqRange]) -> asyncio.Task[list[wire.HistoryPage]]:
    request = wire.Pages([wire.PageRange(session, after, last - after) for session, after, last in windows], is_bulk=True)
    return asyncio.ensure_future(stores.ask(partial(checked_pages, windows), request))


async def each[Item](items: Iterable[Item]) -> AsyncIterator[Item]:
    for item in items:
        yield item
