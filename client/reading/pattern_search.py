"""Finds where to start reading a pattern, by searching each partition's frames."""

from __future__ import annotations

from collections import deque
from contextlib import aclosing
from functools import partial
from heapq import merge
from typing import Final

from trilogue.actors.protocol.delivery.pattern_pages import LogPosition, RemovedMessages
from trilogue.actors.protocol.format.marks import Mark
from trilogue.actors.protocol.format.records import messages_of_all
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.messages import Message
from trilogue.client.connection.links import Links
from trilogue.client.reading.bulk import BulkReader
from trilogue.client.reading.cursors import NOW, cursor_text
from trilogue.client.reading.pattern_source import LogSpan, PatternSource, open_sources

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
    opened = await open_sources(links, bulk, layout, [patterns], NOW, links.limits.credit_bytes_max)
    newest = deque[Message]()
    for source, marked in opened:
        found = await _last_messages(source, marked.span.last, count)
        newest = deque(merge(newest, found, key=lambda message: message.stored_at_us), count)
    ends = [marked for _, marked in opened]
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
            window += messages_of_all(run for *_, run in page.entries if not isinstance(run, RemovedMessages))
        found = [*window, *found]
        last = above
        frames = min(2 * frames, WINDOW_FRAMES_MAX)
    return found


async def cursor_before(links: Links, bulk: BulkReader, patterns: list[str], time_us: int) -> str:
    """Return a cursor before all matching messages stored at or after `time_us`.

    A few older messages may also come after the cursor.
    """
    return await links.across(partial(_cursor_before, links, bulk, patterns, time_us))


async def _cursor_before(links: Links, bulk: BulkReader, patterns: list[str], time_us: int, layout: Layout) -> str:
    positions = list[LogPosition]()
    marks = list[Mark]()
    for source, marked in await open_sources(links, bulk, layout, [patterns], NOW, PROBE_BYTES * layout.partitions):
        low = (await source.origin()).expired  # Matches in frames up to `low` are older than `time_us`.
        high = marked.span.last
        while high - low > 1:
            middle = (low + high) // 2
            frame, stored_at_us = await _first_match(source, middle, high) or (middle, time_us)
            low, high = (frame, high) if stored_at_us < time_us else (low, middle)
        positions.append(LogPosition(low))
        marks.append(await source.marks.at(low, marked.last_mark))
    return cursor_text(bulk.cluster, positions, marks)


async def _first_match(source: PatternSource, above: int, last: int) -> tuple[int, int] | None:
    """Find the first matching message in frames `above` + 1 to `last`. Return (the preceding frame, the message's time)."""
    async with aclosing(source.stored(LogSpan(LogPosition(above), last))) as pages:
        async for page in pages:
            for frame, _, run in page.entries:
                if not isinstance(run, RemovedMessages):
                    return frame, run.stored_at_us
    return None
