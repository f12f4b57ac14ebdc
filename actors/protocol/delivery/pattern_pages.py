"""Builds the responses (*pages*) for pattern readers, from a partition's feed (``feeds``) or from a store's frames. Pure.

1. A `LogPosition` counts messages, not records or bytes. A trimmed run keeps its message count (``compacted_frame``), so
   compaction does not change what a position means. The feed and the stores use the same positions.
2. A position counts the messages of all sessions except the internal ones, so it does not depend on the pattern or on rights.
3. A page has only the sessions that match each of the request's filters and lie in its hash slots, and no internal session.
4. Removed messages appear in a page as a `RemovedMessages`, in their place in the log.
5. A page normally ends between two runs. It ends inside a run if the run's edited bodies are too large for the page. Every page
   advances the reader's position, unless the reader is at the end of the log.
6. A page has its runs in packed form, and only the reader decodes them. A frame of a store, or a `Chunk` of the feed, is passed
   on as it is if the page takes all of it. Otherwise its runs are selected in bulk. Only edited and removed runs, and
   those in which a page begins or ends, are handled one by one.
7. If a reader asks for changes, a store's pages also have the edits and removals (``pattern_changes``).
8. The shares of a reader divide the work of decoding a frame or a chunk, too (``slotted_runs``).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from itertools import accumulate, compress, repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple

import msgpack

from trilogue import wire
from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition, PageChange, changes_in
from trilogue.actors.protocol.delivery.slotted_runs import Outline, SlottedCache, SlottedRuns
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.records import (
    BODIES,
    EDIT,
    FIRST_SEQ,
    GONE,
    KIND,
    RUN,
    SESSION,
    Run,
    TrimmedRun,
    TrimRecord,
    pack_records,
    part_of,
    run_of,
    size_of,
)
from trilogue.actors.protocol.globs import Globs, are_cheap, compile_globs, not_plain
from trilogue.actors.protocol.ids import HIDDEN, SLOTS, slot_of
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
"""The number of edited or removed runs between checks of a page's time limit.

The number is large because ending a page inside a frame is costly: the next page must decode that frame again.
"""
COSTLY_RUNS_MIN: Final = 2
"""The number of any runs between those checks, if the filters are costly to match."""
NUMBER_END: Final = 1 << 62
SCATTERED: Final = 0
"""The kind of `ScatteredRuns`. No record has it."""

type Filters = Sequence[Sequence[str]]
"""Lists of shell patterns. A session passes if it matches some pattern of every list."""
type FilterKey = tuple[tuple[str, ...], ...]
"""`Filters` in a hashable form."""
type Runs = Sequence[Sequence[Any]]
"""Runs as plain arrays, in the form that readers receive. Those of a store may also be trimmed runs."""

_kind_of, _session_of, _bodies_of = itemgetter(KIND), itemgetter(SESSION), itemgetter(BODIES)


class LogPosition(NamedTuple):
    """A reader's position in a partition's log. It has read all frames up to `frame`, and then `passed` more messages."""

    frame: int = 0
    passed: int = 0

    @property
    def last_frame_read(self) -> int:
        """The last frame that the reader has certainly begun to read."""
        return self.frame + 1 if self.passed else self.frame


class RemovedMessages(NamedTuple):
    """Stands for `messages` removed messages from `first_seq` onward. The session now begins at `first_available`.

    `stored_at_us` is their time, or 0 if that is lost. If there are none, it is the time of the removal.
    """

    kind: int
    session: str
    first_seq: int
    messages: int
    first_available: int
    stored_at_us: int


class ScatteredRuns(NamedTuple):
    """Packed runs that have other messages between them. `places` has the `LogPosition.passed` before each run."""

    kind: int
    runs: bytes
    places: Sequence[int]


class Chunk(NamedTuple):
    """Consecutive runs in packed form.

    `sessions` is the packed list of their session names. `messages` counts their messages, except those of internal sessions.
    """

    runs: bytes
    sessions: bytes
    messages: int


def unpack_arrays(packed: bytes | memoryview) -> Runs:
    """Decode packed records without validation. Tuples take half the time of lists, which the garbage collector must track."""
    arrays: Runs = msgpack.unpackb(packed, use_list=False)
    return arrays


def _has_hidden(sessions: Iterable[str]) -> bool:
    return any(map(str.startswith, sessions, repeat(HIDDEN)))


def _visible(runs: Runs) -> Runs:
    return [run for run in runs if not run[SESSION].startswith(HIDDEN)]


def chunks_of(runs: Runs, runs_max: int) -> list[Chunk]:
    """Pack runs into chunks."""
    chunks = []
    for first in range(0, len(runs), runs_max):
        some = [*runs[first : first + runs_max]]
        sessions = [*map(_session_of, some)]
        messages = sum(map(len, map(_bodies_of, _visible(some) if _has_hidden(sessions) else some)))
        chunks.append(Chunk(pack_records(some), pack_records(sessions), messages))
    return chunks


def places_of(runs: Runs, passed: int) -> list[int]:
    """Return the `LogPosition.passed` before each of these consecutive runs, and after the last."""
    counts: Iterable[int] = map(len, map(_bodies_of, runs))
    if GONE in map(_kind_of, runs):
        counts = [TrimmedRun._make(run).messages if run[KIND] == GONE else len(run[BODIES]) for run in runs]
    return [*accumulate(counts, initial=passed)]


def outline_of(runs: Runs, kinds: Iterable[int] = (RUN,)) -> Outline:
    """Return the outline of consecutive runs. `kinds` are those of the records that they come from."""
    runs = _visible(runs)
    trimmed = frozenset(run[SESSION] for run in runs if run[KIND] == GONE)
    return Outline(pack_records([*runs]), [*map(_session_of, runs)], places_of(runs, 0), trimmed, frozenset(kinds))


def _outline_of_chunk(packed: bytes) -> Outline:
    return outline_of(unpack_arrays(packed))


def unpacked_entries(entries: Iterable[Sequence[Any]]) -> Iterator[tuple[int, int, Any]]:
    """Yield the entries of a page, with each packed run as a `Run` in an entry of its own."""
    for frame, passed, item in entries:
        if type(item) is not bytes and item[KIND] != SCATTERED:
            yield frame, passed, item
            continue
        packed, places = (item, ()) if type(item) is bytes else item[1:]
        runs = msgpack.unpackb(packed)
        yield from zip(repeat(frame), places or places_of(runs, passed), map(run_of, runs), strict=False)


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


type Current = Callable[[Run | TrimmedRun, int], Iterable[Run | RemovedMessages | int]]
"""A function that applies later edits and trims to a stored run. Its second argument is how many leading messages to skip.

The result may stop before the end of the run. An int in the result is a count of messages that the page omits.
"""
type Revised = Mapping[str, Callable[[int, int], bool]]
"""For each session that may need `Current`, a function that tells whether a run does, given its first seq and its length."""
type RevisedAmong = Callable[[set[str]], Revised]
type Changed = Callable[[Edit | TrimRecord], Run | RemovedMessages | None]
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


@lru_cache(maxsize=256)
def _compiled(filters: FilterKey) -> list[Globs]:
    return [compile_globs(patterns) for patterns in filters if "*" not in patterns]


def gap_of(session: str, first_seq: int, messages: int, first_available: int, stored_at_us: int) -> RemovedMessages:
    """Return a `RemovedMessages` for these messages. Its `first_available` always lies after the gap."""
    return RemovedMessages(GONE, session, first_seq, messages, max(first_available, first_seq + messages), stored_at_us)


def _unchanged(run: Run | TrimmedRun, skip: int) -> tuple[Run]:
    assert isinstance(run, Run)
    return (part_of(run, run.first_seq + skip, len(run.bodies) - skip) if skip else run,)


def _none_revised(_: set[str]) -> Revised:
    return {}


def _needs_current(run: Sequence[Any], changed: Revised) -> bool:
    return run[KIND] == GONE or (run[SESSION] in changed and changed[run[SESSION]](run[FIRST_SEQ], len(run[BODIES])))


class PageBuilder:
    """Collects one page.

    Each entry is (frame, passed, item), where `frame` and `passed` give the position before the item. An item is a run, a gap,
    the bytes of consecutive packed runs, `ScatteredRuns`, or a `PageChange`.
    """

    def __init__(self, query: PageQuery, has_time: Callable[[], bool], cache: SlottedCache | None = None) -> None:
        """The page ends early once `has_time` returns False."""
        self._cache = cache
        self.position = query.position
        self.has_time = has_time
        self.entries: list[tuple[int, int, Run | RemovedMessages | PageChange | ScatteredRuns | bytes]] = []
        self.changes = query.changes
        self._changes_frame = query.position.frame  # The key in `changes` is valid only while the position has this frame.
        self.size_bytes = 0
        self._bytes_max = query.size_bytes
        self._query = query

    @cached_property
    def _globs(self) -> list[Globs]:
        """The compiled filters. A page without runs to check does not need them."""
        return _compiled(self._query.key)

    @property
    def _is_costly(self) -> bool:
        return any(one.is_costly for one in self._globs)

    @property
    def room_bytes(self) -> int:
        """How much the page may still grow."""
        return self._bytes_max - self.size_bytes

    @property
    def is_full(self) -> bool:
        """Whether the page has reached its size."""
        return bool(self.entries) and self.room_bytes <= 0

    def matches(self, session: str) -> bool:
        """Return whether the session passes the filters."""
        return not session.startswith(HIDDEN) and bool(self._passing({session}))

    def may_match(self, sessions: Iterable[str]) -> bool:
        """Return False if none of the sessions passes the filters. Costly filters are assumed to pass."""
        return any(self._is_costly or self.matches(session) for session in sessions)

    def _passing(self, sessions: set[str]) -> set[str]:
        """Return the sessions that pass the filters, which may be internal ones."""
        sessions = self._matching(sessions)
        if self._query.slots is not None:
            first, end = self._query.slots
            sessions = {session for session in sessions if first <= slot_of(session) < end}
        return sessions

    def _matching(self, sessions: set[str]) -> set[str]:
        """Like `_passing`, whatever their slots."""
        for one in self._globs:
            sessions = one.matching(sessions)
        return sessions

    def slotted(self, records: bytes | memoryview, outline: Callable[[bytes], Outline]) -> SlottedRuns | None:
        """Return packed records in the form that is fastest for a share, or None if the page has no use for that."""
        if self._query.slots is None or self._cache is None or self._is_costly:
            return None
        return self._cache.get(bytes(records), outline)

    def add(
        self,
        upto: int,
        runs: Runs | SlottedRuns,
        current: Current = _unchanged,
        revised: RevisedAmong = _none_revised,
        records: Iterable[object] = (),
        changed: Changed = lambda _: None,
        packed: bytes | memoryview = b"",
    ) -> bool:
        """Add `runs`, which come from the frames `position.frame` + 1 to `upto`. Return False if the page has ended.

        A reader of changes then gets those among `records`, which must be the records of a single frame. `packed` is
        either empty, or exactly `runs` in packed form.
        """
        if (counted := self._add_runs(runs, 0, packed, current, revised)) is None:
            return False
        frame, passed = self.position
        if self.changes is not None and not self._add_changes(LogPosition(frame, max(passed, counted)), records, changed):
            return False
        self.position = LogPosition(upto, max(0, self.position.passed - counted))
        return True

    def add_whole(self, frame: int, packed: memoryview, sessions: list[str], revised: RevisedAmong) -> bool:
        """Take all of a frame that has only runs, or none of it. `sessions` has the session of each run.

        Return False, and change nothing, if the frame needs `add`. Messages are not counted: each run has one's overhead.
        """
        if self.position.passed or self._is_costly:
            return False
        if passing := self._passing(distinct := {*sessions}):
            size_bytes = len(packed) + MESSAGE_OVERHEAD_BYTES * len(sessions)
            if len(passing) < len(distinct) or size_bytes > self.room_bytes or _has_hidden(passing) or revised(passing):
                return False
            self.entries.append((*self.position, bytes(packed)))
            self.size_bytes += size_bytes
        self.position = LogPosition(frame)
        return True

    def _add_changes(self, before: LogPosition, records: Iterable[object], changed: Changed) -> bool:
        """Add the changes that follow the frame's last message, which ends at `before`. Return False if the page has ended."""
        assert self.changes is not None
        after = self.changes.key if before.frame == self._changes_frame else (0, 0)
        for key, record in changes_in(records, self.matches):
            if key <= after:
                continue
            if (item := changed(record)) is not None:
                self.entries.append((*before, PageChange(EDIT, key, item, record.stored_at_us)))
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
        is_costly = self._is_costly
        for chunk in chunks:
            start = counted
            counted += chunk.messages
            if counted <= skip:
                continue
            size_bytes = len(chunk.runs) + MESSAGE_OVERHEAD_BYTES * chunk.messages
            fits = size_bytes <= self.room_bytes
            if (not is_first and not self.has_time()) or (not fits and self.room_bytes < self.size_bytes):
                self.position = LogPosition(frame, max(start, skip))
                return False
            is_first = False
            slotted = self.slotted(chunk.runs, _outline_of_chunk)
            if slotted is None and not is_costly:
                sessions = {*msgpack.unpackb(chunk.sessions)}
                if not (passing := self._passing(sessions)):
                    continue
                if fits and start >= skip and len(passing) == len(sessions) and not _has_hidden(sessions):
                    self.entries.append((frame, start, chunk.runs))
                    self.size_bytes += size_bytes
                    continue
            if self._add_runs(slotted or unpack_arrays(chunk.runs), start, b"", _unchanged, _none_revised) is None:
                return False
        self.position = LogPosition(upto, max(0, skip - counted))
        return True

    def _add_runs(
        self, runs: Runs | SlottedRuns, counted: int, packed: bytes | memoryview, current: Current, revised: RevisedAmong
    ) -> int | None:
        """Add runs to the page. If the page ends among them, set `position` and return None.

        `counted` is the number of messages between frame `position.frame` and these runs. If the page does not end, return
        `counted` plus the messages in these runs.
        """
        frame, skip = self.position
        if isinstance(runs, SlottedRuns):
            if (end := self._add_slotted(runs, counted, current, revised)) is None:
                return counted + runs.places[-1]
            self.position = LogPosition(frame, max(end, skip))
            return None
        if _has_hidden(map(_session_of, runs)):
            runs, packed = _visible(runs), b""
        places = places_of(runs, counted)
        step = COSTLY_RUNS_MIN if runs and self._is_costly else max(1, len(runs))
        begin = max(0, bisect_right(places, skip) - 1)
        for first in range(begin, len(runs), step):
            if first > begin and not self.has_time():
                end = places[first]
            else:
                some = runs[first : first + step]
                whole = packed if len(some) == len(runs) else b""
                end = self._add_passing(some, places[first : first + step + 1], whole, current, revised)
            if end is not None:
                self.position = LogPosition(frame, max(end, skip))
                return None
        return places[-1]

    def _add_passing(
        self, runs: Runs, places: list[int], packed: bytes | memoryview, current: Current, revised: RevisedAmong
    ) -> int | None:
        """Add the runs that pass the filters. If the page ends among them, return the `passed` at which it does."""
        sessions = [*map(_session_of, runs)]
        passing = self._passing(distinct := {*sessions})
        starts, ends = places[:-1], places[1:]
        if len(passing) < len(distinct):
            mask = [*map(passing.__contains__, sessions)]
            runs, starts, ends, packed = [*compress(runs, mask)], [*compress(starts, mask)], [*compress(ends, mask)], b""
        return self._add_selected(runs, starts, ends, packed, current, revised(passing))

    def _add_slotted(self, slotted: SlottedRuns, counted: int, current: Current, revised: RevisedAmong) -> int | None:
        """Like `_add_passing`. The runs stay packed unless one of them needs `current`."""
        assert self._query.slots is not None
        places, skip = slotted.places, self.position.passed
        own = slotted.indexes_in(*self._query.slots)
        del own[: bisect_left(own, bisect_right(places, skip - counted) - 1)]
        sessions = [*map(slotted.sessions.__getitem__, own)]
        if len(passing := self._matching(distinct := {*sessions})) < len(distinct):
            own = [*compress(own, map(passing.__contains__, sessions))]
        if not own:
            return None
        runs: list[Any] = [*map(slotted.runs.__getitem__, own)]
        starts, ends = [counted + places[k] for k in own], [counted + places[k + 1] for k in own]
        is_plain = not (changed := revised(passing)) and starts[0] >= skip and passing.isdisjoint(slotted.trimmed)
        if is_plain and (count := self._add_packed(runs, starts, ends, b"")):
            return starts[count] if count < len(runs) else None
        return self._add_selected(unpack_arrays(pack_records(runs)), starts, ends, b"", current, changed)

    def _add_selected(
        self,
        runs: Runs,
        starts: list[int],
        ends: list[int],
        packed: bytes | memoryview,
        current: Current,
        changed: Revised,
    ) -> int | None:
        """Like `_add_passing`, for runs that pass. `changed` has their revised sessions."""
        singly: list[int] = []  # The indexes of the runs that need `current`.
        if changed or GONE in map(_kind_of, runs):
            singly = [k for k in reversed(range(len(runs))) if _needs_current(runs[k], changed)][::-1]
        if runs and starts[0] < self.position.passed and 0 not in singly[:1]:
            singly.insert(0, 0)
        at = taken = 0
        while at < len(runs):
            stop = singly[k] if (k := bisect_left(singly, at)) < len(singly) else len(runs)
            if at < stop:
                at += self._add_packed(runs[at:stop], starts[at:stop], ends[at:stop], b"" if singly else packed)
                if at == len(runs):
                    break
                if at < stop and self.entries:
                    return starts[at]
            if self.is_full:
                return starts[at]
            end = self._add_one(runs[at], starts[at], current)
            taken += 1
            if end < ends[at] or self.is_full or (not taken % RUNS_MIN and not self.has_time()):
                return end
            at, packed = at + 1, b""
        return None

    def _add_packed(self, runs: Runs, starts: list[int], ends: list[int], packed: bytes | memoryview) -> int:
        """Add as many of the runs as fit, in one entry, and return their number."""
        count, room_bytes = len(runs), self.room_bytes
        while count and room_bytes > 0:
            packed = packed or pack_records([*runs[:count]])
            messages = sum(ends[:count]) - sum(starts[:count])
            if (size_bytes := len(packed) + MESSAGE_OVERHEAD_BYTES * messages) <= room_bytes:
                is_dense = ends[count - 1] - starts[0] == messages
                item = bytes(packed) if is_dense else ScatteredRuns(SCATTERED, bytes(packed), starts[:count])
                self.entries.append((self.position.frame, starts[0], item))
                self.size_bytes += size_bytes
                return count
            count, packed = count * room_bytes * 7 // (size_bytes * 8), b""  # Less than their share, as runs differ in size.
        return 0

    def _add_one(self, run: Sequence[Any], start: int, current: Current) -> int:
        """Add a run in its current form, whatever its size. Return the `passed` after the part that was added."""
        frame, skip = self.position
        at = max(start, skip)
        for part in current(TrimmedRun._make(run) if run[KIND] == GONE else run_of(run), at - start):
            if isinstance(part, int):
                at += part
                continue
            self.entries.append((frame, at, part))
            if isinstance(part, RemovedMessages):
                at += part.messages
                self.size_bytes += MESSAGE_OVERHEAD_BYTES
            else:
                at += len(part.bodies)
                self.size_bytes += size_of(part) + MESSAGE_OVERHEAD_BYTES * len(part.bodies)
        return at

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
