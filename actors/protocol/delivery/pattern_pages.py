"""Builds the *pages* of pattern readers, from a partition's feed (``feeds``) or from a store's frames. Pure.

A `LogPosition` counts messages, not records or bytes: those of all sessions except the internal ones, including removed ones.
So its meaning depends neither on the pattern nor on rights, and compaction does not change it. The feed and the stores use the
same positions.

A page has the messages of the sessions that match each of the request's filters and lie in its hash slots. For example, with
the pattern `a*` and a frame whose groups of blocks have the sessions [a1, a2], [a3, b1, a4] and [b2], the page gets the first
as it is stored, the rows a3 and a4 with their places 2 and 4, and nothing of the last. Only edited and removed messages are
handled one run at a time. Removed ones appear as a gap, in their place. If a reader asks for changes, a store's pages also have
the edits and removals themselves (``pattern_changes``).

Every page advances the reader's position, unless the reader is at the end of the log.
"""

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import cached_property, lru_cache
from itertools import chain, groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple, Protocol

from trilogue import wire
from trilogue.actors.protocol.delivery.excerpts import MESSAGE_OVERHEAD_BYTES, Excerpt, PlacedBatch, cached_slot_of, rows_where
from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition, changes_in
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.blocks import reader_batch_of, reader_runs_of
from trilogue.actors.protocol.format.records import Run, TrimmedRun, TrimRecord
from trilogue.actors.protocol.globs import Globs, are_cheap, compile_globs, not_plain
from trilogue.actors.protocol.ids import HIDDEN, SLOTS
from trilogue.actors.protocol.messages import Edit
from trilogue.wire import PageChange, ReaderBatch, RemovedMessages

FILTERS_MAX: Final = 2
PATTERNS_MAX: Final = 256
"""The maximum number of patterns in a filter that is not *large*."""
FILTER_CHARACTERS_MAX: Final = 8192
"""The maximum total length of such a filter's patterns. This limits the time that a server spends compiling them."""
LARGE_PATTERNS_MAX: Final = 131_072
LARGE_FILTER_CHARACTERS_MAX: Final = 1 << 20
LARGE_GLOB_CHARACTERS_MAX: Final = 32_768
"""The part of a large filter that may be neither names nor prefixes."""
RUNS_MIN: Final = 1024
"""The number of edited or removed runs between checks of a page's time limit.

The number is large because ending a page inside a frame is costly: the next page must decode that frame again.
"""
COSTLY_NAMES_MIN: Final = 2
"""The number of names that are matched between those checks, if the filters are costly."""
SORTED_MESSAGES_MIN: Final = 32
"""A smaller excerpt is not worth sorting by hash slot."""
NUMBER_END: Final = 1 << 62

type Filters = Sequence[Sequence[str]]
"""Lists of shell patterns. A session passes if it matches some pattern of every list."""
type FilterKey = tuple[tuple[str, ...], ...]
"""`Filters` in a hashable form."""
type _Single = tuple[int, Run | TrimmedRun]
"""A run that needs `Revisions.current`, after its place."""


class LogPosition(NamedTuple):
    """A reader's position in a partition's log. It has read all frames up to `frame`, and then `passed` more messages."""

    frame: int = 0
    passed: int = 0

    @property
    def last_frame_read(self) -> int:
        """The last frame that the reader has certainly begun to read."""
        return self.frame + 1 if self.passed else self.frame


class PageQuery(NamedTuple):
    """A request for about `size_bytes` of the messages after `position` in the sessions that pass `filters`."""

    position: LogPosition
    filters: Filters
    size_bytes: int
    changes: ChangePosition | None = None  # None unless the reader asks for changes.
    slots: tuple[int, int] | None = None  # The first hash slot of the wanted sessions, and the one after the last.

    @classmethod
    def of(cls, fields: wire.PageQueryFields) -> PageQuery:
        """Return a request's query. Raises `ProtocolError` if it exceeds a bound."""
        position, filters, size_bytes, changes, slots = fields
        if (
            not 0 < len(filters) <= FILTERS_MAX
            or any(map(is_too_large, filters))
            or (slots and not slots[0] < slots[1] <= SLOTS)
        ):
            raise ProtocolError("a request to follow a pattern has invalid patterns or slots")
        return cls(LogPosition(*position), filters, size_bytes, changes and ChangePosition(*changes), slots)

    @property
    def is_cheap(self) -> bool:
        """Whether the filters take only microseconds to match. This does not compile them."""
        return all("*" in patterns or are_cheap(patterns) for patterns in self.filters)

    @property
    def key(self) -> FilterKey:
        return (*map(tuple, self.filters),)

    def bounded(self, bytes_max: int, readable: Sequence[str] | None) -> PageQuery:
        """Return a copy that requests at most `bytes_max` bytes.

        If `readable` patterns are given, they become an extra filter.
        """
        filters = self.filters if readable is None else [readable, *self.filters]
        return PageQuery(self.position, filters, min(self.size_bytes, bytes_max), self.changes, self.slots)


class Revisions(Protocol):
    """What has happened to the messages of a frame since they were stored."""

    def revised_sessions(self, frame: int, sessions: Iterable[str]) -> set[str]:
        """Return at least those of the sessions that have an edited or a removed message in the frame."""

    def revised_seqs(self, frame: int, session: str, first: int, last: int) -> tuple[int, Collection[int]]:
        """For the session's seqs `first` to `last` in the frame, return the one below which all are removed, and the edited."""

    def current(self, frame: int, run: Run | TrimmedRun, skip: int) -> Iterable[Run | RemovedMessages | int]:
        """Yield the current form of a run, without its first `skip` messages, and possibly without its last ones.

        An int counts messages that the page omits.
        """

    def changed(self, frame: int, record: Edit | TrimRecord) -> ReaderBatch | RemovedMessages | None:
        """Return what a reader of changes gets for a record, if anything."""


def is_large(patterns: Sequence[str]) -> bool:
    """Return whether a filter is *large*, as when a gateway passes on what its member may read."""
    return len(patterns) > PATTERNS_MAX or sum(map(len, patterns)) > FILTER_CHARACTERS_MAX


def is_too_large(patterns: Sequence[str]) -> bool:
    """Return whether no server accepts this filter."""
    size = sum(map(len, patterns))
    if len(patterns) > LARGE_PATTERNS_MAX or size > LARGE_FILTER_CHARACTERS_MAX:
        return True
    return size > LARGE_GLOB_CHARACTERS_MAX and sum(map(len, not_plain(patterns))) > LARGE_GLOB_CHARACTERS_MAX


@lru_cache(maxsize=256)
def _compiled(filters: FilterKey) -> list[Globs]:
    return [compile_globs(patterns) for patterns in filters if "*" not in patterns]


def gap_of(session: str, first_seq: int, messages: int, first_available: int, stored_at_us: int) -> RemovedMessages:
    """Return a `RemovedMessages` for these messages. Its `first_available` always lies after the gap."""
    return RemovedMessages(session, first_seq, messages, max(first_available, first_seq + messages), stored_at_us)


def _without_revised(blocks: list[PlacedBatch], frame: int, revisions: Revisions) -> tuple[list[PlacedBatch], list[_Single]]:
    """Return the blocks without their edited and removed rows, and the runs of those rows."""
    suspects = revisions.revised_sessions(frame, chain.from_iterable(block.sessions for block in blocks))
    firsts: dict[str, int] = {}
    lasts: dict[str, int] = {}
    for block in blocks if suspects else ():
        if own := suspects.intersection(block.sessions):
            seqs = block.batch.numbers(block.batch.seqs)
            first_seqs = dict(zip(reversed(block.sessions), reversed(seqs), strict=True))
            firsts.update({session: first_seqs[session] for session in own if session not in firsts})
            lasts.update(zip(block.sessions, seqs, strict=True))
    revised = {}
    for session, first in firsts.items():
        first_kept, edited = revisions.revised_seqs(frame, session, first, lasts[session])
        if edited or first < first_kept:
            revised[session] = first_kept, edited
    if not revised:
        return blocks, []
    kept: list[PlacedBatch] = []
    singles: list[_Single] = []
    for block in blocks:
        if revised.keys().isdisjoint(block.sessions):
            kept.append(block)
            continue
        pairs = zip(map(revised.get, block.sessions), block.batch.numbers(block.batch.seqs), strict=True)
        is_kept = [not found or (seq >= found[0] and seq not in found[1]) for found, seq in pairs]
        if rows := rows_where(is_kept):
            kept.append(block.take(rows))
        others = [(row, block.places[row]) for row, flag in enumerate(is_kept) if not flag]
        for _, adjacent in groupby(enumerate(others), lambda numbered: numbered[1][1] - numbered[0]):
            (_, (start, place)), *rest = adjacent
            for run in reader_runs_of(block.batch.part(start, start + 1 + len(rest))):
                singles.append((place, run))
                place += len(run.bodies)
    return kept, singles


class PageBuilder:
    """Collects one page, whose entries are `wire.SentPageEntry`. It ends early once `has_time` returns False."""

    def __init__(self, query: PageQuery, has_time: Callable[[], bool]) -> None:
        self.position = query.position
        self.has_time = has_time
        self.entries: list[tuple[int, int | Sequence[int], object]] = []
        self.changes = query.changes
        self._changes_frame = query.position.frame  # The key in `changes` is valid only while the position has this frame.
        self.size_bytes = 0
        self._query = query

    @cached_property
    def _globs(self) -> list[Globs]:
        """The compiled filters. A page without messages to check does not need them."""
        return _compiled(self._query.key)

    @cached_property
    def _is_costly(self) -> bool:
        return any(one.is_costly for one in self._globs)

    @property
    def room_bytes(self) -> int:
        return self._query.size_bytes - self.size_bytes

    @property
    def is_full(self) -> bool:
        return bool(self.entries) and self.room_bytes <= 0

    def matches(self, session: str) -> bool:
        return not session.startswith(HIDDEN) and bool(self._passing({session}))

    def may_match(self, sessions: Iterable[str]) -> bool:
        """Return False if none of the sessions passes the filters. Costly filters are assumed to pass."""
        return any(self._is_costly or self.matches(session) for session in sessions)

    def _passing(self, sessions: set[str]) -> set[str]:
        for one in self._globs:
            sessions = {*filter(one.matches, sessions)}
        if self._query.slots is not None:
            first, end = self._query.slots
            sessions = {session for session in sessions if first <= cached_slot_of(session) < end}
        return sessions

    def add(self, upto: int, excerpt: Excerpt, revisions: Revisions | None = None) -> bool:
        """Add the excerpt of the frames `position.frame` + 1 to `upto`. Return False if the page has ended within it.

        An excerpt needs `revisions` if it may be outdated. It must then have only one frame.
        """
        frame, skip = self.position
        blocks, stop = self._select(excerpt)
        if revisions is None:
            end = self._add_blocks(blocks)
        else:
            blocks, singles = _without_revised(blocks, upto, revisions) if blocks else ([], [])
            if excerpt.trimmed:
                singles += [
                    (at, run) for at, run in excerpt.trimmed if skip < at + run.messages and (stop is None or at < stop)
                ]
                singles.sort(key=itemgetter(0))
            end = self._add_between(blocks, singles, upto, revisions) if singles else self._add_blocks(blocks)
        if end is not None or (end := stop) is not None:
            self.position = LogPosition(frame, max(end, skip))
            return False
        if revisions is not None and not self._add_changes(LogPosition(frame, max(skip, excerpt.messages)), excerpt, revisions):
            return False
        self.position = LogPosition(upto, max(0, skip - excerpt.messages))
        return True

    def _select(self, excerpt: Excerpt) -> tuple[list[PlacedBatch], int | None]:
        """Return the rows after the position that pass the filters, and the place at which room or time ran out, if any."""
        skip, slots = self.position.passed, self._query.slots
        is_sorted = excerpt.messages >= SORTED_MESSAGES_MIN
        blocks = excerpt.blocks_in(*slots) if slots and is_sorted else excerpt.blocks
        if skip:
            blocks = (block.part(bisect_left(block.places, skip)) for block in blocks if block.places[-1] >= skip)
        if excerpt.blocks and self._is_costly:
            step = COSTLY_NAMES_MIN
            blocks = (block.part(row, row + step) for block in blocks for row in range(0, len(block.places), step))
        selected: list[PlacedBatch] = []
        room_bytes = self.room_bytes
        for number, block in enumerate(blocks):
            if number and (room_bytes <= 0 or not self.has_time()):
                return selected, block.places[0]
            if (rows := self._passing_rows(block, is_in_slots=is_sorted or not slots)) is not None:
                selected.append(rows)
                room_bytes -= rows.size_bytes
        return selected, None

    def _passing_rows(self, block: PlacedBatch, *, is_in_slots: bool) -> PlacedBatch | None:
        if is_in_slots and all(one.share_prefix(block.names) for one in self._globs):
            return block
        if len(passing := self._passing(distinct := {*block.sessions})) == len(distinct):
            return block
        return block.take(rows_where(map(passing.__contains__, block.sessions))) if passing else None

    def _add_blocks(self, blocks: Iterable[PlacedBatch]) -> int | None:
        """Add as many rows as fit, and at least one to an empty page. Return the place of the first other row, if any."""
        for block in blocks:
            part, room_bytes = block, self.room_bytes
            if block.size_bytes > room_bytes and self.size_bytes > room_bytes:
                return block.places[0]  # The page is half full, so dividing the block is not worth it.
            while part.size_bytes > room_bytes and len(part.places) > 1:  # Less than their share, as rows differ in size.
                part = block.part(0, max(1, len(part.places) * room_bytes * 7 // (part.size_bytes * 8)))
            if part.size_bytes > room_bytes and self.entries:
                return block.places[0]
            places = part.places
            is_dense = places[-1] - places[0] == len(places) - 1
            self.entries.append((self.position.frame, places[0] if is_dense else places, part.sent))
            self.size_bytes += part.size_bytes
            if part is not block:
                return block.places[len(places)]
        return None

    def _add_between(self, blocks: list[PlacedBatch], singles: list[_Single], number: int, revisions: Revisions) -> int | None:
        """Like `_add_blocks`, with runs of the frame `number` between the rows."""
        at = row = 0  # The next block, and its next row.
        checked_after = COSTLY_NAMES_MIN if self._is_costly else RUNS_MIN
        for taken, (place, run) in enumerate(singles, 1):
            while at < len(blocks) and (stop := bisect_left(blocks[at].places, place)) > row:
                if (end := self._add_blocks([blocks[at].part(row, stop)])) is not None:
                    return end
                at, row = (at + 1, 0) if stop == len(blocks[at].places) else (at, stop)
            if self.is_full:
                return place
            end = place + (len(run.bodies) if isinstance(run, Run) else run.messages)
            if isinstance(run, Run) or self.matches(run.session):
                start = max(place, self.position.passed)
                if (reached := self._add_current(start, revisions.current(number, run, start - place))) < end:
                    return reached
            if not taken % checked_after and not self.has_time():
                return end
        return self._add_blocks([blocks[at].part(row), *blocks[at + 1 :]] if at < len(blocks) else [])

    def _add_current(self, place: int, parts: Iterable[Run | RemovedMessages | int]) -> int:
        """Add the result of `Revisions.current`, whatever its size. Return the place after it."""
        for part in parts:
            if isinstance(part, int):
                place += part
            elif isinstance(part, RemovedMessages):
                self.append(place, part)
                place += part.messages
            else:
                self.append(place, reader_batch_of([part]))
                place += len(part.bodies)
        return place

    def append(self, place: int, item: ReaderBatch | RemovedMessages | PageChange) -> None:
        """Add an item, whatever its size."""
        self.entries.append((self.position.frame, place, item))
        content = item.item if isinstance(item, PageChange) else item
        self.size_bytes += PlacedBatch(content, 0).size_bytes if isinstance(content, ReaderBatch) else MESSAGE_OVERHEAD_BYTES

    def _add_changes(self, before: LogPosition, excerpt: Excerpt, revisions: Revisions) -> bool:
        """Add the changes that follow the frame's last message, which ends at `before`. Return False if the page has ended."""
        if self.changes is None:
            return True
        after = self.changes.key if before.frame == self._changes_frame else (0, 0)
        for key, record in changes_in(excerpt.changes, self.matches):
            if key <= after:
                continue
            if (item := revisions.changed(before.frame + 1, record)) is not None:
                self.append(before.passed, PageChange(key, item, record.stored_at_us))
            if self.is_full or not self.has_time():
                self.position = before
                self.changes = self.changes.at(key)
                self._changes_frame = before.frame
                return False
        return True

    def pass_over(self, upto: int, messages: int | None = 0) -> None:
        """Advance the position to frame `upto`, over this many omitted messages. None stands for all that it has passed."""
        passed = 0 if messages is None else max(0, self.position.passed - messages)
        self.position = LogPosition(max(upto, self.position.frame), passed)

    @property
    def page(self) -> list[Any]:
        """The page as it is sent (`wire.PatternPageFields` or `wire.PackedPage`)."""
        is_in_frame = self.changes is None or self.position.frame == self._changes_frame
        return [self.entries, self.position, self.changes if is_in_frame else self.changes and self.changes.at()]
