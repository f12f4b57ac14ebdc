"""Reads the messages that match a pattern from one partition, in pages.

New messages come from the SessionActor's feed, and older messages from a store. A store builds the next page while the reader
works on the previous one.

A reader notices a restore by its marks (``protocol.format.marks``). The SessionActor checks the reader's mark before it serves
a page from the feed. For a page from a store, a mark of the last requested frame is taken before the read, and checked after.
A page shows edits and removals from later frames too, so a reader of changes keeps the mark of the log's end.
"""

import asyncio
import copy
from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NamedTuple, cast

from msgspec import msgpack

from trilogue import wire
from trilogue.actors.protocol.delivery import pattern_pages
from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import FILTER_CHARACTERS_MAX, PATTERNS_MAX, Filters, LogPosition, PageQuery
from trilogue.actors.protocol.errors import InvalidSession, ProtocolError
from trilogue.actors.protocol.format.marks import NO_MARK, Mark
from trilogue.actors.protocol.globs import literal_parts
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.runtime.tasks import cancel_and_wait
from trilogue.client.connection.links import Links
from trilogue.client.reading.bulk import BulkReader
from trilogue.client.reading.cursors import NOW, START, SavedPosition
from trilogue.client.reading.marks import PartitionMarks

SENDING_TURNS: Final = 4
"""The iterations of the event loop that a request needs to leave, once its receiver is known."""

_decode_entries: Final = msgpack.Decoder(list[wire.SentPageEntry]).decode


class PatternPage(NamedTuple):
    """Matching messages, and gaps where messages were removed, in log order.

    `end` is the position after the page, and `mark` vouches for it. Only a reader of changes gets `changes`.
    """

    entries: Sequence[wire.SentPageEntry]
    end: LogPosition
    mark: Mark = NO_MARK
    changes: ChangePosition | None = None

    def unpacked_entries(self) -> list[wire.PageEntry]:
        """Return the entries, with a batch in place of each group of blocks."""
        return [
            (frame, passed, wire.unpacked(item.blocks) if isinstance(item, wire.PageBlocks) else item)
            for frame, passed, item in self.entries
        ]

    def outline(self) -> Iterator[EntryOutline]:
        """Yield each message, gap and change."""
        for frame, passed, entry in self.unpacked_entries():
            item = entry.item if isinstance(entry, wire.PageChange) else entry
            rows: Iterable[tuple[int, str, int, int]]
            if isinstance(item, wire.RemovedMessages):
                rows = [(cast(int, passed), item.session, item.first_seq, item.stored_at_us)]
            else:
                columns = item.listed(item.sessions), item.numbers(item.seqs), item.listed(item.stored_at_us)
                rows = zip(item.numbers(passed), *columns, strict=True)
            for place, session, seq, stored_at_us in rows:
                time_us = entry.stored_at_us if isinstance(entry, wire.PageChange) else stored_at_us
                yield EntryOutline(LogPosition(frame, place), session, seq, time_us)


class EntryOutline(NamedTuple):
    """A message, a gap or a change in a page, with the position before it."""

    position: LogPosition
    session: str
    seq: int
    stored_at_us: int


class LogSpan(NamedTuple):
    """The part of a partition's log that was already stored when a reader started: from `start` to frame `last`.

    `baseline` records what retention had removed by then, so that it is not reported as a gap (``store.pattern_scan``).
    """

    start: LogPosition
    last: int
    baseline: Sequence[int] = ()
    changes: ChangePosition | None = None  # Where a reader of changes starts.


class MarkedSpan(NamedTuple):
    """A `LogSpan`, and the marks that vouch for its start and for its last frame."""

    span: LogSpan
    start_mark: Mark
    last_mark: Mark


class LogOrigin(NamedTuple):
    """The frame up to which retention has removed all messages of a partition, and the current `LogSpan.baseline`."""

    expired: int
    baseline: list[int]


def check_patterns(patterns: object) -> list[str]:
    """Return one pattern or several as a list. Raises `InvalidSession` unless all are valid."""
    is_several = isinstance(patterns, Iterable) and not isinstance(patterns, str | bytes)
    listed: list[Any] = [*islice(patterns, PATTERNS_MAX + 1)] if is_several else [patterns]  # type: ignore[call-overload]
    if not 0 < len(listed) <= PATTERNS_MAX:
        raise InvalidSession(f"pass 1 to {PATTERNS_MAX} patterns, not {'more' if listed else 'none'}")
    for pattern in listed:
        is_text = isinstance(pattern, str) and pattern.encode(errors="replace").decode() == pattern
        if not is_text or not pattern:
            raise InvalidSession(f"{pattern!r:.60} is not a pattern: pass a text such as 'chat-*'")
        if pattern.startswith(HIDDEN):
            raise InvalidSession(f"the pattern {pattern!r} names internal sessions: subscribe to them by name instead")
    if sum(map(len, listed)) > FILTER_CHARACTERS_MAX:
        raise InvalidSession(f"patterns may have {FILTER_CHARACTERS_MAX} characters in total: use fewer or shorter ones")
    return listed


def _page_of(response: tuple[Sequence[wire.SentPageEntry], Any, Any]) -> PatternPage:
    entries, end, changes = response
    try:
        for _, passed, entry in entries:
            item = entry.item if isinstance(entry, wire.PageChange) else entry
            parts = item.blocks if isinstance(item, wire.PageBlocks) else [item] if isinstance(item, wire.ReaderBatch) else []
            for part in parts:
                part.check()
            if not isinstance(passed, int) and (item is not entry or not parts or len(passed) != sum(map(len, parts))):
                raise ValueError("a batch needs a place for each row")
    except ValueError as error:
        raise ProtocolError(f"a page of a pattern is malformed: {error}") from None
    return PatternPage(entries, LogPosition(*end), NO_MARK, changes and ChangePosition(*changes))


def _unpacked(page: wire.PackedPage) -> PatternPage:
    try:
        return _page_of((_decode_entries(page.entries), page.end, page.changes))
    except ValueError as error:
        raise ProtocolError(f"a page of a pattern is malformed: {error}") from None


async def _let_requests_leave() -> None:
    for _ in range(SENDING_TURNS):
        await asyncio.sleep(0)


class PatternSource:
    """Reads one log in pages of about `size_bytes`. Its calls raise `Unavailable` if it does not respond, or `Divided`."""

    def __init__(
        self, links: Links, bulk: BulkReader, log: int, filters: Filters, size_bytes: int, host: str | None = None
    ) -> None:
        self.marks = PartitionMarks(links, log)
        self._links = links
        self._bulk = bulk
        self._log = log
        self._host = host
        self._filters = filters
        self._size_bytes = size_bytes
        self._slots: tuple[int, int] | None = None
        self._pause_s = self._paused_until_s = 0.0

    def within(self, slots: range, pause_s: float) -> PatternSource:
        """Return a source of only the sessions in these hash slots.

        Once new messages have brought it to the log's end, it lets the next ones gather for `pause_s`.
        """
        source = copy.copy(self)
        source._slots, source._pause_s = (slots.start, slots.stop), pause_s
        return source

    async def now_us(self) -> int:
        """Return the partition's log time."""
        query = PageQuery(LogPosition(), [["*"]], 0)
        return await self._links.ask(self._log, lambda response: response[-1], wire.Follow(query))

    async def span(self, start: LogPosition | str, *, changes: bool = False) -> LogSpan:
        """Return the `LogSpan` of a reader that begins at `START`, at `NOW` or at a given position.

        Raises `InvalidRange` or `Forbidden`.
        """
        position = start if isinstance(start, LogPosition) else LogPosition()
        query = PageQuery(position, self._filters, 0, ChangePosition() if changes else None)
        last = await self._links.ask(self._log, itemgetter(0), wire.Follow(query))
        if start == START:
            expired, baseline = await self.origin()
            return LogSpan(LogPosition(expired), last, baseline)
        return LogSpan(LogPosition(last) if start == NOW else position, last)

    async def marked_span(self, start: SavedPosition | str, *, changes: bool = False) -> MarkedSpan:
        """Like `span`, with marks. Also raises `InvalidRange` if the log was set back to before a saved position."""
        known = start.mark if isinstance(start, SavedPosition) else NO_MARK
        span = await self.span(start.position if isinstance(start, SavedPosition) else start, changes=changes)
        if changes and isinstance(start, SavedPosition):
            span = span._replace(changes=start.changes or ChangePosition(expiry_known=start.position.frame))
        elif changes:
            span = span._replace(changes=ChangePosition(expiry_known=span.last))
        last_mark = await self.marks.at(span.last, known)
        frame = span.start.last_frame_read
        if start == NOW:
            return MarkedSpan(span, last_mark, last_mark)
        if known.frame < frame:
            find = self.marks.at if start == START else self.marks.adopt
            known = max(known, await find(frame, last_mark))
        return MarkedSpan(span, known, last_mark)

    async def origin(self) -> LogOrigin:
        """Return how much of the partition retention has removed."""
        stores = self._bulk.stores_of(self._log, self._host)
        return LogOrigin(*await stores.get(wire.Origin()))

    async def stored(self, span: LogSpan) -> AsyncGenerator[PatternPage]:
        """Read the frames of `span` from a store, and yield their pages without marks."""
        position, changes = span.start, span.changes
        while position.frame < span.last:
            page = _unpacked(await self._scan(self._query(position, changes), span.last, span.baseline))
            position, changes = page.end, page.changes
            yield page

    async def stored_pages(self, span: LogSpan, last_mark: Mark) -> AsyncGenerator[PatternPage]:
        """Read the frames of `span` from a store, and yield at least one page. `last_mark` must vouch for `span.last`."""

        def request(position: LogPosition, changes: ChangePosition | None) -> asyncio.Task[wire.PackedPage]:
            return asyncio.ensure_future(self._scan(self._query(position, changes), span.last, span.baseline))

        coming = [request(span.start, span.changes)]
        try:
            while coming:
                page = await coming[0]
                end, changes = LogPosition(*page.end), page.changes and ChangePosition(*page.changes)
                coming = [request(end, changes)] if end.frame < span.last else []
                marking = asyncio.ensure_future(self.marks.at(end.last_frame_read if changes is None else None, last_mark))
                # The page is decoded while the SessionActor names the stores and the mark. The stores' names arrive first,
                # so the next request can leave before the program keeps the loop busy.
                try:
                    await _let_requests_leave()
                    decoded = _unpacked(page)
                    mark = await marking
                finally:
                    await cancel_and_wait([marking])
                await _let_requests_leave()
                yield decoded._replace(mark=mark)
        finally:
            await cancel_and_wait(coming)

    def _query(self, position: LogPosition, changes: ChangePosition | None) -> PageQuery:
        return PageQuery(position, self._filters, self._size_bytes, changes, self._slots)

    async def next_pages(self, span: LogSpan, known: Mark) -> AsyncGenerator[PatternPage]:
        """Yield one or more pages after `span.start`, whose mark is `known`. Wait for at most `feed_wait_ms` for a message."""
        if self._pause_s and (wait_s := self._paused_until_s - asyncio.get_running_loop().time()) > 0:
            await asyncio.sleep(wait_s)
        link = self._links.link(self._log)
        query = self._query(span.start, span.changes)
        await link.readable(self._links.deadline())
        last, page, newest, _ = await link.poll(self._links.limits.feed_wait_ms, wire.Follow(query, known))
        fed = None if page is None else _page_of(page)
        if self._pause_s and (fed is None or (fed.entries and fed.end.frame >= last)):
            self._paused_until_s = asyncio.get_running_loop().time() + self._pause_s
        mark = Mark(*newest or known)
        if fed is not None:
            yield fed._replace(mark=mark)
            return
        async with aclosing(self.stored_pages(span._replace(last=last), mark)) as pages:
            async for stored in pages:
                yield stored

    async def _scan(self, query: PageQuery, last: int, baseline: Sequence[int]) -> wire.PackedPage:
        # The stores are looked up for each page, so that the page reflects every edit and trim committed until now.
        stores = self._bulk.stores_of(self._log, self._host)
        return await stores.get(wire.Scan(query, last, baseline))


def sources_in(links: Links, bulk: BulkReader, layout: Layout, filters: Filters, size_bytes: int) -> list[PatternSource]:
    """Return a `PatternSource` for each partition. `size_bytes` is divided among them."""
    divided = [_by_log(patterns, layout) for patterns in filters]
    share_bytes = -(-size_bytes // layout.partitions)
    return [PatternSource(links, bulk, log, [one[log] for one in divided], share_bytes) for log in layout.logs]


def _by_log(patterns: Sequence[str], layout: Layout) -> Mapping[int, Sequence[str]]:
    """Return a filter for each log. Every request repeats it, so a large one loses the names that belong to other logs."""
    if not pattern_pages.is_large(patterns):
        return dict.fromkeys(layout.logs, patterns)
    found: dict[int, list[str]] = {log: [] for log in layout.logs}
    for pattern in patterns:
        name, *rest = literal_parts(pattern)
        for log in layout.logs if rest else [layout.log_of(name)]:
            found[log].append(pattern)
    return found
