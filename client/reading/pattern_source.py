"""Reads the messages that match a pattern from one partition, in pages.

New messages come from the SessionActor's feed, and older messages from a store.

A reader notices a restore by its marks (``protocol.format.marks``). The SessionActor checks the reader's mark before it serves
a page from the feed. For a page from a store, a mark of the last requested frame is taken before the read, and checked after.
A page shows edits and removals from later frames too, so a reader of changes keeps the mark of the log's end.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition, PageChange
from trilogue.actors.protocol.delivery.pattern_pages import (
    FILTER_CHARACTERS_MAX,
    PATTERNS_MAX,
    Filters,
    LogPosition,
    PageQuery,
    RemovedMessages,
    is_large,
)
from trilogue.actors.protocol.errors import InvalidSession, ProtocolError
from trilogue.actors.protocol.format.marks import NO_MARK, Mark
from trilogue.actors.protocol.format.records import EDIT, GONE, Run, messages_of_all, unpack_items, unpack_record
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.globs import literal_parts
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Message
from trilogue.client.connection.links import Links
from trilogue.client.reading.bulk import BulkReader
from trilogue.client.reading.cursors import NOW, START, Cursor, SavedPosition
from trilogue.client.reading.marks import PartitionMarks

Entry = TypeVar("Entry")


class PatternPage(NamedTuple, Generic[Entry]):
    """A page of matching messages, and of gaps where messages were removed, in log order.

    Each entry is (frame, passed, item). Its first two fields are the `LogPosition` before the item. `end` is the position after
    the page, and `mark` vouches for it. Only a reader of changes gets `changes`, and its `Entry` may be a `PageChange`.
    """

    entries: list[tuple[int, int, Entry | RemovedMessages]]
    end: LogPosition
    mark: Mark = NO_MARK
    changes: ChangePosition | None = None


MessagePage = PatternPage[list[Message] | PageChange]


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
    listed: list[Any] = [*patterns] if isinstance(patterns, Iterable) and not isinstance(patterns, str | bytes) else [patterns]
    if not 0 < len(listed) <= PATTERNS_MAX:
        raise InvalidSession(f"pass 1 to {PATTERNS_MAX} patterns, not {len(listed)}")
    for pattern in listed:
        is_text = isinstance(pattern, str) and pattern.encode(errors="replace").decode() == pattern
        if not is_text or not pattern:
            raise InvalidSession(f"{pattern!r:.60} is not a pattern: pass a text such as 'chat-*'")
        if pattern.startswith(HIDDEN):
            raise InvalidSession(f"the pattern {pattern!r} names internal sessions: subscribe to them by name instead")
    if sum(map(len, listed)) > FILTER_CHARACTERS_MAX:
        raise InvalidSession(f"patterns may have {FILTER_CHARACTERS_MAX} characters in total: use fewer or shorter ones")
    return listed


def _as_run(item: Any) -> Run:
    """Decode an entry of a store's page as a run."""
    if not isinstance(run := unpack_record(item), Run):
        raise ValueError("a record is not a run")
    return run


def _as_messages(item: Any) -> list[Message] | PageChange:
    """Decode an entry of any page as its messages, or as a change whose item is a message or a gap."""
    if type(item) is not bytes and item[0] == EDIT:
        _, (digest, revision), changed = item
        decoded = RemovedMessages(*changed) if changed[0] == GONE else messages_of_all((changed,))[0]
        return PageChange(EDIT, (digest, revision), decoded)
    return messages_of_all(unpack_items(item) if type(item) is bytes else (item,))


def _page_of(response: Any, decode: Callable[[Any], Entry]) -> PatternPage[Entry]:
    try:
        entries, end, *changes = response
        # A hot path: an item is a packed chunk or a record's array, so its kind is read by index, before it is decoded.
        parsed = [
            (frame, passed, RemovedMessages(*item) if item[0] == GONE else decode(item)) for frame, passed, item in entries
        ]
        return PatternPage(parsed, LogPosition(*end), NO_MARK, ChangePosition(*changes[0]) if changes else None)
    except (ValueError, TypeError, IndexError) as error:
        raise ProtocolError(f"a page of a pattern is malformed: {error}") from None


def _last_frame_of(response: Any) -> int:
    last, *_ = response
    return int(last)


def _origin_of(response: Any) -> LogOrigin:
    expired, baseline, *_ = response
    return LogOrigin(expired, baseline)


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

    async def span(self, start: LogPosition | str, *, changes: bool = False) -> LogSpan:
        """Return the `LogSpan` of a reader that begins at `START`, at `NOW` or at a given position.

        Raises `InvalidRange` or `Forbidden`.
        """
        position = start if isinstance(start, LogPosition) else LogPosition()
        query = PageQuery(position, self._filters, 0, ChangePosition() if changes else None)
        last = await self._links.ask(self._log, _last_frame_of, MessageType.FOLLOW, query.item)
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

    async def marked(self, page: MessagePage, last_mark: Mark) -> MessagePage:
        """Return a store's page with its mark. `last_mark` must vouch for the page, and be older than the request for it."""
        frame = page.end.last_frame_read if page.changes is None else None
        return page._replace(mark=await self.marks.at(frame, last_mark))

    async def origin(self) -> LogOrigin:
        """Return how much of the partition retention has removed."""
        stores = self._bulk.stores_of(self._log, self._host)
        return await stores.ask(_origin_of, MessageType.ORIGIN)

    def stored(self, span: LogSpan) -> AsyncGenerator[PatternPage[Run], None]:
        """Read the frames of `span` from a store, and yield the matching runs in pages."""
        return self._stored(span, _as_run)

    def stored_messages(self, span: LogSpan) -> AsyncGenerator[MessagePage, None]:
        """Like `stored`, with messages in place of runs."""
        return self._stored(span, _as_messages)

    async def _stored(self, span: LogSpan, decode: Callable[[Any], Entry]) -> AsyncGenerator[PatternPage[Entry], None]:
        position, changes = span.start, span.changes
        while position.frame < span.last:
            page = await self._scan(self._query(position, changes), span.last, span.baseline, decode)
            position, changes = page.end, page.changes
            yield page

    def _query(self, position: LogPosition, changes: ChangePosition | None) -> PageQuery:
        return PageQuery(position, self._filters, self._size_bytes, changes)

    async def next(
        self, position: LogPosition, known: Mark, baseline: Sequence[int], changes: ChangePosition | None = None
    ) -> MessagePage:
        """Return the page after `position`, whose mark is `known`. If nothing follows yet, wait for at most `feed_wait_ms`."""
        link = self._links.link(self._log)
        query = self._query(position, changes)
        await link.readable(self._links.deadline())
        last, page, newest = await link.poll(self._links.limits.feed_wait_ms, MessageType.FOLLOW, query.item, known)
        last_mark = Mark.of(newest)
        if page is None:
            return await self.marked(await self._scan(query, last, baseline, _as_messages), last_mark)
        return _page_of(page, _as_messages)._replace(mark=last_mark)

    async def _scan(
        self, query: PageQuery, last: int, baseline: Sequence[int], decode: Callable[[Any], Entry]
    ) -> PatternPage[Entry]:
        # The stores are looked up for each page, so that the page reflects every edit and trim committed until now.
        stores = self._bulk.stores_of(self._log, self._host)
        return await stores.ask(lambda response: _page_of(response, decode), MessageType.SCAN, query.item, last, baseline)


def sources_in(links: Links, bulk: BulkReader, layout: Layout, filters: Filters, size_bytes: int) -> list[PatternSource]:
    """Return a `PatternSource` for each partition. `size_bytes` is divided among them."""
    divided = [_by_log(patterns, layout) for patterns in filters]
    share_bytes = -(-size_bytes // layout.partitions)
    return [PatternSource(links, bulk, log, [one[log] for one in divided], share_bytes) for log in layout.logs]


def _by_log(patterns: Sequence[str], layout: Layout) -> Mapping[int, Sequence[str]]:
    """Return a filter for each log. Every request repeats it, so a large one loses the names that belong to other logs."""
    if not is_large(patterns):
        return dict.fromkeys(layout.logs, patterns)
    found: dict[int, list[str]] = {log: [] for log in layout.logs}
    for pattern in patterns:
        name, *rest = literal_parts(pattern)
        for log in layout.logs if rest else [layout.log_of(name)]:
            found[log].append(pattern)
    return found


async def open_sources(
    links: Links,
    bulk: BulkReader,
    layout: Layout,
    filters: Filters,
    start: Cursor | str,
    size_bytes: int,
    *,
    changes: bool = False,
) -> list[tuple[PatternSource, MarkedSpan]]:
    """Like `sources_in`, with each source's `MarkedSpan`. `start` is a cursor, `START` or `NOW`."""
    starts: list[SavedPosition | str]
    starts = [*start.positions_in(bulk.cluster, layout)] if isinstance(start, Cursor) else [start] * layout.partitions
    sources = sources_in(links, bulk, layout, filters, size_bytes)
    requests = [
        asyncio.ensure_future(source.marked_span(one, changes=changes)) for source, one in zip(sources, starts, strict=True)
    ]
    try:
        return [*zip(sources, await asyncio.gather(*requests), strict=True)]
    finally:
        for request in requests:
            request.cancel()
