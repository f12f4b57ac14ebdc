"""Finds where to start reading a pattern, by searching each partition's frames."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing
from functools import partial
from heapq import merge
from typing import Final

from trilogue.actors.protocol.delivery.pattern_pages import LogPosition
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Message
from trilogue.client.connection.links import Links
from trilogue.client.pages.message_page import MessagePage
from trilogue.client.reading.bulk import BulkReader
from trilogue.client.reading.cursors import NOW, START, cursor_text
from trilogue.client.reading.pattern_source import EntryOutline, LogSpan, MarkedSpan, PatternSource, sources_in
from trilogue.wire import ReaderBatch

FIRST_WINDOW_FRAMES: Final = 8
WINDOW_FRAMES_MAX: Final = 4096
PROBE_BYTES: Final = 16 * 1024
"""The page size for one probe of the binary search by time."""


async def newest_matches(links: Links, bulk: BulkReader, patterns: list[str], count: int) -> tuple[list[Message], str]:
    """Return the `count` matching messages that were stored last, and the cursor after them."""
    return await links.across(partial(_newest_matches, links, bulk, patterns, count))


async def _newest_matches(
    links: Links, bulk: BulkReader, patterns: list[str], count: int, layout: Layout
) -> tuple[list[Message], str]:
    sources = sources_in(links, bulk, layout, [patterns], links.limits.credit_bytes_max)
    ends = await all_of(source.marked_span(NOW) for source in sources)
    newest = deque[Message]()
    for source, marked in zip(sources, ends, strict=True):
        found = await _last_messages(source, marked.span.last, count)
        newest = deque(merge(newest, found, key=lambda message: message.stored_at_us), count)
    return [*newest], cursor_text(bulk.cluster, [one.span.start for one in ends], [one.start_mark for one in ends])


async def _last_messages(source: PatternSource, last: int, count: int) -> list[Message]:
    """Search a partition backwards from frame `last` for its last `count` messages, in growing windows of frames."""
    found: list[Message] = []
    frames = FIRST_WINDOW_FRAMES
    expired = (await source.origin()).expired
    while last > expired and len(found) < count:
        window = deque[Message](maxlen=count - len(found))
        above = max(expired, last - frames)
        async for page in source.stored(LogSpan(LogPosition(above), last)):
            window += MessagePage([item for *_, item in page.unpacked_entries() if isinstance(item, ReaderBatch)]).messages()
        found = [*window, *found]
        last = above
        frames = min(2 * frames, WINDOW_FRAMES_MAX)
    return found


async def cursor_before(links: Links, bulk: BulkReader, patterns: list[str], time_us: int) -> str:
    """Return the cursor before the first message that is stored at or after `time_us`, or at the end if there is none yet."""

    async def start_of(source: PatternSource, log: int) -> MarkedSpan:
        return await from_time(links, bulk, log, await source.marked_span(START), time_us)

    async def cursor_in(layout: Layout) -> str:
        starts = await all_of(map(start_of, sources_in(links, bulk, layout, [patterns], PROBE_BYTES), layout.logs))
        return cursor_text(bulk.cluster, [one.span.start for one in starts], [one.start_mark for one in starts])

    return await links.across(cursor_in)


async def from_time(links: Links, bulk: BulkReader, log: int, marked: MarkedSpan, time_us: int) -> MarkedSpan:
    """Return the part of the log up to the span's end that begins with the first message stored at or after `time_us`.

    That message may be removed. The result has no baseline, so its reader is told of every gap.
    """
    probes = PatternSource(links, bulk, log, [["*"]], PROBE_BYTES)  # Any session tells a frame's time.
    low, high = 0, marked.span.last  # The messages in frames up to `low` are older.
    while high - low > 1:
        middle = (low + high) // 2
        found = await first_match(probes, LogSpan(LogPosition(middle), high), bool)  # A lost frame has the time 0.
        low, high = (found.position.frame, high) if found is not None and found.stored_at_us < time_us else (low, middle)
    pages = PatternSource(links, bulk, log, [["*"]], links.limits.page_bytes_max)
    found = await first_match(pages, LogSpan(LogPosition(low), marked.span.last), lambda at_us: not 0 < at_us < time_us)
    start = LogPosition(marked.span.last) if found is None else found.position
    mark = await probes.marks.at(start.last_frame_read, marked.last_mark)
    return MarkedSpan(marked.span._replace(start=start, baseline=()), mark, marked.last_mark)


async def first_match(
    source: PatternSource, span: LogSpan, accepts: Callable[[int], bool] = lambda _: True
) -> EntryOutline | None:
    """Find the span's first matching message, gap or change whose time is accepted."""
    async with aclosing(source.stored(span)) as pages:
        async for page in pages:
            for found in page.outline():
                if accepts(found.stored_at_us):
                    return found
    return None


async def all_of[Result](works: Iterable[Awaitable[Result]]) -> list[Result]:
    """Like `asyncio.gather`, but a failure cancels the rest."""
    tasks = [*map(asyncio.ensure_future, works)]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
