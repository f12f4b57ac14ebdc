"""Builds the responses (*pages*) for pattern readers, from a partition's feed (``feeds``) or from a store's frames. Pure.

1. A `LogPosition` counts messages, not records or bytes. A trimmed run keeps its message count (``compacted_frame``), so
   compaction does not change what a position means. The feed and the stores use the same positions.
2. A position counts the messages of all sessions except the internal ones, so it does not depend on the pattern or on rights.
3. A page has only the sessions that match each of the request's filters, and never an internal session.
4. Removed messages appear in a page as a `RemovedMessages`, in their place in the log.
5. A page normally ends between two runs. It ends inside a run if the run's edited bodies are too large for the page. Every page
   advances the reader's position, unless the reader is at the end of the log.
6. The feed keeps its runs packed, in `Chunk`s. A chunk is decoded only if the page takes some of its messages but not all.
7. If a reader asks for changes, a store's pages also have the edits and removals (``pattern_changes``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, lru_cache
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition, PageChange, changes_in
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.records import (
    BODIES,
    EDIT,
    GONE,
    SESSION,
    Run,
    TrimmedRun,
    TrimRecord,
    pack_records,
    part_of,
    run_of,
    size_of,
    unpack_items,
)
from trilogue.actors.protocol.globs import Globs, are_cheap, compile_globs, not_plain
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.messages import Edit

FILTERS_MAX: Final = 2
PATTERNS_MAX: Final = 256
"""The maximum number of patterns in a filter that is not *large*."""
FILTER_CHARACTERS_MAX: Final = 8192
"""The maximum total length of such a filter's patterns. This limits the time that a server spends compiling them."""
LARGE_PATTERNS_MAX: Final = 131_072
LARGE_FILTER_CHARACTERS_MAX: Final = 1 << 20
LARGE_GLOB_CHARACTERS_MAX: Final = 32_768
"""The part of a large filter that may be neither names nor prefixes."""
MESSAGE_OVERHEAD_BYTES: Final = 128
"""The bytes that each message counts towards a page's size, besides its body and headers. A whole gap counts this once."""
RUNS_MIN: Final = 1024
"""The number of runs between checks of a page's time limit.

The number is large because ending a page inside a frame is costly: the next page must decode that frame again.
"""
COSTLY_RUNS_MIN: Final = 2
"""Replaces `RUNS_MIN` if the filters are costly to match."""
CHUNK_RUNS_MAX: Final = 256
NUMBER_END: Final = 1 << 62

Filters = Sequence[Sequence[str]]
"""Lists of shell patterns. A session passes if it matches some pattern of every list."""
FilterKey = tuple[tuple[str, ...], ...]
"""`Filters` in a hashable form."""


class LogPosition(NamedTuple):
    """A reader's position in a partition's log. It has read all frames up to `frame`, and then `passed` more messages."""

    frame: int = 0
    passed: int = 0

    @property
    def last_frame_read(self) -> int:
        """The last frame that the reader has certainly begun to read."""
        return self.frame + 1 if self.passed else self.frame


class RemovedMessages(NamedTuple):
    """Stands for `messages` removed messages from `first_seq` onward. The session now begins at `first_available`."""

    kind: int
    session: str
    first_seq: int
    messages: int
    first_available: int


class Chunk(NamedTuple):
    """Consecutive runs in packed form.

    `sessions` is the packed list of their session names. `messages` counts their messages, except those of internal sessions.
    """

    runs: bytes
    sessions: bytes
    messages: int


def chunks_of(runs: Sequence[Sequence[Any]]) -> list[Chunk]:
    """Pack runs into chunks. Each run is an array in the form that readers receive."""
    chunks = []
    for first in range(0, len(runs), CHUNK_RUNS_MAX):
        some = [*runs[first : first + CHUNK_RUNS_MAX]]
        messages = sum([len(run[BODIES]) for run in some if not run[SESSION].startswith(HIDDEN)])
        chunks.append(Chunk(pack_records(some), pack_records([run[SESSION] for run in some]), messages))
    return chunks


class PageQuery(NamedTuple):
    """A request for about `size_bytes` of the messages after `position` in the sessions that pass `filters`."""

    position: LogPosition
    filters: Filters
    size_bytes: int
    changes: ChangePosition | None = None  # None unless the reader asks for changes.

    @property
    def item(self) -> Sequence[Any]:
        """The array to send. Older servers do not know the last field, so it is omitted while it is None."""
        return self if self.changes is not None else self[:-1]

    @classmethod
    def of(cls, item: Any) -> PageQuery:
        """Parse a query from an array. Raises `ProtocolError` for an unknown shape."""
        match item:
            case [[int(frame), int(passed)], list(filters), int(size)] if 0 < len(filters) <= FILTERS_MAX:
                if all(0 <= number < NUMBER_END for number in (frame, passed, size)) and all(map(_is_filter, filters)):
                    return cls(LogPosition(frame, passed), filters, size)
            case [position, filters, size, list(changes)] if len(changes) == len(ChangePosition._fields):
                if all(type(number) is int and 0 <= number < NUMBER_END for number in changes):
                    return cls.of([position, filters, size])._replace(changes=ChangePosition(*changes))
        raise ProtocolError("a request to follow a pattern has an unknown shape")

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
        return PageQuery(self.position, filters, min(self.size_bytes, bytes_max), self.changes)


Current = Callable[[Run | TrimmedRun, int], Iterable[Run | RemovedMessages | int]]
"""A function that applies later edits and trims to a stored run. Its second argument is how many leading messages to skip.

The result may stop before the end of the run. An int in the result is a count of messages that the page omits.
"""
Changed = Callable[[Edit | TrimRecord], Run | RemovedMessages | None]
"""A function that returns what a reader of changes gets for a record, if anything."""


def is_large(patterns: Sequence[str]) -> bool:
    """Return whether a filter is *large*, as when a gateway passes on what its member may read."""
    return len(patterns) > PATTERNS_MAX or sum(map(len, patterns)) > FILTER_CHARACTERS_MAX


def is_too_large(patterns: Sequence[str]) -> bool:
    """Return whether no server accepts this filter."""
    size = sum(map(len, patterns))
    if len(patterns) > LARGE_PATTERNS_MAX or size > LARGE_FILTER_CHARACTERS_MAX:
        return True
    return size > LARGE_GLOB_CHARACTERS_MAX and sum(map(len, not_plain(patterns))) > LARGE_GLOB_CHARACTERS_MAX


def _is_filter(item: Any) -> bool:
    return type(item) is list and {*map(type, item)} <= {str} and not is_too_large(item)


@lru_cache(maxsize=256)
def _compiled(filters: FilterKey) -> Globs:
    parts = [compile_globs(patterns) for patterns in filters if "*" not in patterns]
    tests = [part.matches for part in parts]

    def passes(session: str) -> bool:
        for test in tests:
            if not test(session):
                return False
        return not session.startswith(HIDDEN)

    return Globs(passes, any(part.is_costly for part in parts))


def gap_of(session: str, first_seq: int, messages: int, first_available: int) -> RemovedMessages:
    """Return a `RemovedMessages` for these messages. Its `first_available` always lies after the gap."""
    return RemovedMessages(GONE, session, first_seq, messages, max(first_available, first_seq + messages))


def _unchanged(run: Run | TrimmedRun, skip: int) -> tuple[Run]:
    assert isinstance(run, Run)
    return (part_of(run, run.first_seq + skip, len(run.bodies) - skip) if skip else run,)


class PageBuilder:
    """Collects one page.

    Each entry is (frame, passed, item), where `frame` and `passed` give the position before the item. An item is a run, a gap,
    the packed runs of a chunk, or a `PageChange`.
    """

    def __init__(self, query: PageQuery, has_time: Callable[[], bool]) -> None:
        """The page ends early once `has_time` returns False."""
        self.position = query.position
        self.has_time = has_time
        self.entries: list[tuple[int, int, Run | RemovedMessages | PageChange | bytes]] = []
        self.changes = query.changes
        self._changes_frame = query.position.frame  # The key in `changes` is valid only while the position has this frame.
        self.size_bytes = 0
        self._bytes_max = query.size_bytes
        self._query = query

    @cached_property
    def _globs(self) -> Globs:
        """The compiled filters. A page without runs to check does not need them."""
        return _compiled(self._query.key)

    @property
    def is_full(self) -> bool:
        """Whether the page has reached its size."""
        return bool(self.entries) and self.size_bytes >= self._bytes_max

    def matches(self, session: str) -> bool:
        """Return whether the session passes the filters."""
        return bool(self._globs.matches(session))

    def may_match(self, sessions: Iterable[str]) -> bool:
        """Return False if none of the sessions passes the filters. Costly filters are assumed to pass."""
        return any(self._globs.is_costly or self._globs.matches(session) for session in sessions)

    def add(
        self,
        upto: int,
        runs: Iterable[Run | TrimmedRun],
        current: Current = _unchanged,
        records: Iterable[object] = (),
        changed: Changed = lambda _: None,
    ) -> bool:
        """Add `runs`, which come from the frames `position.frame` + 1 to `upto`. Return False if the page has ended.

        A reader of changes then gets those among `records`, which must be the records of a single frame.
        """
        if (counted := self._add_runs(runs, 0, current)) is None:
            return False
        frame, passed = self.position
        if self.changes is not None and not self._add_changes(LogPosition(frame, max(passed, counted)), records, changed):
            return False
        self.position = LogPosition(upto, max(0, self.position.passed - counted))
        return True

    def _add_changes(self, before: LogPosition, records: Iterable[object], changed: Changed) -> bool:
        """Add the changes that follow the frame's last message, which ends at `before`. Return False if the page has ended."""
        assert self.changes is not None
        after = self.changes.key if before.frame == self._changes_frame else (0, 0)
        for key, record in changes_in(records, self._globs.matches):
            if key <= after:
                continue
            if (item := changed(record)) is not None:
                self.entries.append((*before, PageChange(EDIT, key, item)))
                self.size_bytes += MESSAGE_OVERHEAD_BYTES + (size_of(item) if isinstance(item, Run) else 0)
            if self.is_full or not self.has_time():
                self.position = before
                self.changes = self.changes.at(key)
                self._changes_frame = before.frame
                return False
        return True

    def add_chunks(self, upto: int, chunks: Iterable[Chunk]) -> bool:
        """Like `add`, for packed runs."""
        frame, skip = self.position
        counted = 0
        is_first = True
        passes, is_costly = self._globs
        for chunk in chunks:
            start = counted
            counted += chunk.messages
            if counted <= skip:
                continue
            if not is_first and not self.has_time():
                self.position = LogPosition(frame, start)
                return False
            is_first = False
            # Costly filters are applied run by run, so that the page can end inside the chunk.
            matches = [] if is_costly else [*map(passes, unpack_items(chunk.sessions))]
            if not is_costly and not any(matches):
                continue
            size_bytes = len(chunk.runs) + MESSAGE_OVERHEAD_BYTES * chunk.messages
            if is_costly or start < skip or self.size_bytes + size_bytes >= self._bytes_max:
                if self._add_runs(map(run_of, unpack_items(chunk.runs)), start, _unchanged) is None:
                    return False
            elif all(matches):
                self.entries.append((frame, start, chunk.runs))
                self.size_bytes += size_bytes
            else:
                self._add_matches(zip(unpack_items(chunk.runs), matches, strict=True), start)
        self.position = LogPosition(upto, max(0, skip - counted))
        return True

    def _add_matches(self, runs: Iterable[tuple[list[Any], object]], counted: int) -> None:
        """Add the runs that match the filters. All of `runs` must lie after the position, and must fit the page."""
        frame = self.position.frame
        entries = self.entries
        for item, is_match in runs:
            if is_match:
                entries.append((frame, counted, run := run_of(item)))
                self.size_bytes += size_of(run) + MESSAGE_OVERHEAD_BYTES * len(item[BODIES])
            if is_match or not item[SESSION].startswith(HIDDEN):
                counted += len(item[BODIES])

    def _add_runs(self, runs: Iterable[Run | TrimmedRun], counted: int, current: Current) -> int | None:
        """Add runs to the page. If the page ends among them, set `position` and return None.

        `counted` is the number of messages between frame `position.frame` and these runs. If the page does not end, return
        `counted` plus the messages in these runs.
        """
        frame, skip = self.position
        taken = 0
        matches, is_costly = self._globs
        runs_min = COSTLY_RUNS_MIN if is_costly else RUNS_MIN
        entries = self.entries
        for run in runs:
            if run.session.startswith(HIDDEN):
                continue
            start = counted
            counted += run.messages if isinstance(run, TrimmedRun) else len(run.bodies)
            if counted <= skip:
                continue
            taken += 1
            at = max(start, skip) if matches(run.session) else counted
            for part in current(run, at - start) if at < counted else ():
                if isinstance(part, int):
                    at += part
                    continue
                entries.append((frame, at, part))
                if isinstance(part, RemovedMessages):
                    at += part.messages
                    self.size_bytes += MESSAGE_OVERHEAD_BYTES
                else:
                    at += len(part.bodies)
                    self.size_bytes += size_of(part) + MESSAGE_OVERHEAD_BYTES * len(part.bodies)
            is_late = not taken % runs_min and not self.has_time()
            if at < counted or (entries and self.size_bytes >= self._bytes_max) or is_late:
                self.position = LogPosition(frame, at)
                return None
        return counted

    def pass_over(self, upto: int, messages: int | None = 0) -> None:
        """Advance the position to frame `upto`, over this many omitted messages. None stands for all that it has passed."""
        passed = 0 if messages is None else max(0, self.position.passed - messages)
        self.position = LogPosition(max(upto, self.position.frame), passed)

    @property
    def page(self) -> list[Any]:
        """The page as it is sent: the entries, the position after them, and any `ChangePosition`."""
        if self.changes is not None:
            return [
                self.entries,
                self.position,
                self.changes if self.position.frame == self._changes_frame else self.changes.at(),
            ]
        return [self.entries, self.position]
