"""Opens a pattern reader's *lanes*, and measures its lag. A lane is a range of hash slots in one partition, with a position.

A reader has one lane in each partition that its share concerns. After `reshare` it may have several there, at different
positions. Those first read up to the same frame, and are then `joined`.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import Filters, LogPosition
from trilogue.actors.protocol.errors import InvalidRange
from trilogue.actors.protocol.ids import SLOTS
from trilogue.actors.protocol.layout import Layout
from trilogue.client.connection.links import Links
from trilogue.client.reading.bulk import BulkReader
from trilogue.client.reading.cursors import START, SavedPosition, check_fit
from trilogue.client.reading.pattern_search import PROBE_BYTES, all_of, first_match, from_time
from trilogue.client.reading.pattern_source import LogSpan, MarkedSpan, PatternSource, sources_in
from trilogue.client.reading.shared_cursors import CursorPiece, SharedCursor, common, slots_of

AHEAD_S_MAX: Final = 5
"""How far `since` may lie in the future, because clocks differ. The reader waits until then."""
PAUSE_PER_SHARE_S: Final = 0.01
"""How long a lane pauses between two pages of new messages, for each other share in its partition.

Otherwise each share would fetch and apply its small part of every commit, which would multiply the cost of a message.
"""
PAUSE_S_MAX: Final = 0.05


class Lane(NamedTuple):
    """The slots that a reader follows in a partition, and from where."""

    partition: int
    slots: range
    marked: MarkedSpan


def _by_partition(slots: range, layout: Layout) -> Iterator[tuple[int, range]]:
    count = layout.partitions
    for partition in range(slots[0] * count // SLOTS, slots[-1] * count // SLOTS + 1) if slots else ():
        yield partition, common(slots, slots_of(partition, count))


class LaneSources:
    """The sources of a reader's lanes in one layout. `size_bytes` is divided among the partitions that have `slots`."""

    def __init__(self, links: Links, bulk: BulkReader, layout: Layout, filters: Filters, slots: range, size_bytes: int) -> None:
        self._links = links
        self._bulk = bulk
        self._layout = layout
        own = len([*_by_partition(slots, layout)])
        self._sources = sources_in(links, bulk, layout, filters, size_bytes * layout.partitions // own)

    def of(self, partition: int, slots: range) -> PatternSource:
        """Return a lane's source. The servers need not look at the slots if the lane has all of its partition's."""
        source, whole = self._sources[partition], slots_of(partition, self._layout.partitions)
        others = len(whole) / len(slots) - 1
        return source.within(slots, min(others * PAUSE_PER_SHARE_S, PAUSE_S_MAX)) if others else source

    async def open(self, cursor: SharedCursor, since: tuple[int, bool] | None = None, *, changes: bool = False) -> list[Lane]:
        """Return the cursor's lanes, in the order of their slots. `since` applies to those at `START` (`check_since`)."""

        async def opened(piece: CursorPiece, partition: int, slots: range) -> Lane:
            source = self.of(partition, slots)
            time_us = await self._reached(source, *since) if since is not None and piece.start == START else None
            marked = await source.marked_span(piece.start, changes=changes)
            if time_us is not None:
                marked = await from_time(self._links, self._bulk, self._layout.logs[partition], marked, time_us)
            return Lane(partition, slots, marked)

        for piece in cursor.pieces if cursor.system else ():
            check_fit(cursor.system, piece.partitions, self._bulk.cluster, self._layout)
        return await all_of(opened(one, *part) for one in cursor.pieces for part in _by_partition(one.slots, self._layout))

    async def _reached(self, source: PatternSource, time_us: int, is_age: bool) -> int:
        """Return the log time that `since` means, once no older message can be stored any more."""
        now_us = await source.now_us()
        if is_age:
            return now_us - time_us
        if (ahead_s := (time_us - now_us) / 1e6) > AHEAD_S_MAX:
            raise InvalidRange(f'since= lies {ahead_s:,.0f} s in the future: check its time zone, or pass the cursor "now"')
        await asyncio.sleep(max(0, ahead_s))
        return time_us


def divided(lanes: Iterable[Lane], layout: Layout) -> list[Lane]:
    return [Lane(*part, lane.marked) for lane in lanes for part in _by_partition(lane.slots, layout)]


def with_common_ends(lanes: Iterable[Lane]) -> list[Lane]:
    """Return the lanes, with the same last frame for all of a partition. None of them has read beyond that frame."""
    result: list[Lane] = []
    for _, grouped in groupby(lanes, attrgetter("partition")):
        same = [*grouped]
        if len(same) > 1:
            mark = max(max(lane.marked.start_mark, lane.marked.last_mark) for lane in same)
            spans = [MarkedSpan(one.marked.span._replace(last=mark.frame), one.marked.start_mark, mark) for one in same]
            same = [lane._replace(marked=marked) for lane, marked in zip(same, spans, strict=True)]
        result += same
    return result


def joined(lanes: Sequence[Lane]) -> Lane:
    """Return the one lane that continues a partition's lanes, once they have all read their last frame."""
    partition, slots, (span, _, last_mark) = lanes[0]
    known = [changes.expiry_known for lane in lanes if (changes := lane.marked.span.changes) is not None]
    span = LogSpan(LogPosition(span.last), span.last, changes=ChangePosition(expiry_known=min(known)) if known else None)
    mark = max(last_mark, *(lane.marked.start_mark for lane in lanes))
    return Lane(partition, range(slots.start, lanes[-1].slots.stop), MarkedSpan(span, mark, last_mark))


async def lag_of(links: Links, bulk: BulkReader, filters: Filters, cursor: SharedCursor) -> float:
    return await links.across(partial(_lag_in, links, bulk, filters, cursor))


async def _lag_in(links: Links, bulk: BulkReader, filters: Filters, cursor: SharedCursor, layout: Layout) -> float:
    async def lag_s(lane: Lane) -> float:
        source = sources.of(lane.partition, lane.slots)
        found = await first_match(source, lane.marked.span)
        if found is None:
            return 0.0
        now_us = await source.now_us()
        return max(1, now_us - (found.stored_at_us or now_us)) / 1e6  # A lost frame has no time.

    slots = slots_of(*cursor.share)
    parts = [*_by_partition(slots, layout)]
    sources = LaneSources(links, bulk, layout, filters, slots, PROBE_BYTES * len(parts))
    await all_of(sources.of(*part).marks.confirm_writer() for part in parts)  # A replaced writer would hide new messages.
    changes = any(isinstance(piece.start, SavedPosition) and piece.start.changes is not None for piece in cursor.pieces)
    return max(await all_of(map(lag_s, await sources.open(cursor, changes=changes))))
