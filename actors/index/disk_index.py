"""The on-disk index of all but the newest frames: the SQLite file `index.db` in the store's directory. Not thread-safe.

1. The index can be rebuilt from the journal. A file that is unreadable, or belongs to another store, incarnation, log or
   format, is deleted.
2. An index *segment* (unrelated to a journal segment) covers a partition's frames from the end of the previous segment to its
   `upto`. Its rows are written first, in several transactions. They become live when a final transaction adds the segment to
   the table `segments`. For a merge, that transaction also removes the old segments from the table.
3. An interrupted flush or merge leaves orphaned rows. They are deleted later, and their segment id is not reused.
4. Segments are arranged in levels, as in an LSM tree. Once a level has `index_merge_segments_max` segments, they are merged
   into one segment of the next level. The highest level is `LEVELS_MAX`, so a row is written only a few times. A merge drops
   idempotency keys that have expired by log time.
5. Each row has a CRC. If a row fails its CRC, or a session's rows leave a gap in its seqs, `DiskIndexDamaged` is raised and the
   whole file is deleted.
6. SQLite syncs its write-ahead log before each checkpoint (`synchronous=NORMAL`). A power failure can therefore lose the newest
   segments, but it never leaves a partial segment.
7. The last `index_filters_max` segments written by this process keep a Bloom filter of their sessions in memory
   (``filters``). To search for a name, SQLite does one lookup in each segment that has no filter. Those segments are few: once
   merging has caught up, each level has fewer than `index_merge_segments_max`.
8. Apart from that search, queries read only the rows that they return. Queries use `CROSS JOIN` to keep SQLite from reordering
   a join.

    identity  mark: a string that identifies the store, incarnation, log and format (rule 1)
    segments  id -> partition, level, upto, frame_crc (of the frame at `upto`), last_stored_at_us, leaps (jumps of the log
              clock, as msgpack), floor and expiries (the fields of `Watermarks`; the latter as msgpack)
    parts     (segment, session, first_seq, at) -> last_seq, entries: a few packed entries (``entries``).
              Since format 8, a session's last row in a flush has 8 more bytes after its entries: the time of `last_seq`
    senders   (segment, session, sender_id, first_n) -> last_n, and the `parts` row that holds `first_n`. The other numbers
              may be in the next rows, unless another sender in those rows has the same CRC
    trims     (segment, session, before): the session's messages below this seq are trimmed
    properties (segment, session, revision) -> the session's properties, as msgpack
    edits     (segment, session, revision) -> seq, and the edit's location (`EditEntry`)
    counted   one row: the compactor's counts of reclaimable bytes (``manager``)

The modules ``bundles``, ``disk_keys`` and ``folds`` have further tables, and ``disk_writer`` changes the file.
"""

import contextlib
import sqlite3
from collections.abc import Iterator
from heapq import merge
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index.bundles import FORMAT_WITH_BUNDLES, DiskBundles
from trilogue.actors.index.disk_keys import DiskKeys
from trilogue.actors.index.entries import (
    ENTRY_BYTES,
    POSITION_BITS,
    EditEntry,
    IndexPart,
    RecordLocation,
    SessionEntries,
    sender_crc,
)
from trilogue.actors.index.filters import Filter, SegmentFilter, candidate_segments
from trilogue.actors.index.folds import DiskFolds
from trilogue.actors.index.rows import DiskIndexDamaged as DiskIndexDamaged
from trilogue.actors.index.rows import crc_of
from trilogue.actors.protocol.errors import NewerFormat
from trilogue.actors.protocol.format.records import NO_PROPERTIES, Properties
from trilogue.actors.protocol.format.watermarks import Watermarks
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES, just_after
from trilogue.actors.protocol.timing.log_clock import Times
from trilogue.actors.runtime.sqlite import FileKind, OtherFile, open_sqlite

FILE: Final = "index.db"
EMPTY_LIST: Final = msgpack.packb([])
PAGE_BYTES: Final = 8192
CACHE_KIB: Final = 8192
CACHED_SENDERS_MAX: Final = 32_768
CACHED_QUERIES_MIN: Final = 4


_SCHEMA: Final = (
    "CREATE TABLE identity (mark TEXT NOT NULL) STRICT",
    "CREATE TABLE segments (id INTEGER PRIMARY KEY, partition INTEGER NOT NULL, level INTEGER NOT NULL, upto INTEGER NOT NULL,"
    " frame_crc INTEGER NOT NULL, last_stored_at_us INTEGER NOT NULL, floor INTEGER NOT NULL, leaps BLOB NOT NULL,"
    " crc INTEGER NOT NULL, expiries BLOB NOT NULL) STRICT",
    "CREATE TABLE parts (segment INTEGER NOT NULL, session TEXT NOT NULL, first_seq INTEGER NOT NULL, at INTEGER NOT NULL,"
    " last_seq INTEGER NOT NULL, entries BLOB NOT NULL, crc INTEGER NOT NULL,"
    " PRIMARY KEY (segment, session, first_seq, at)) STRICT, WITHOUT ROWID",
    "CREATE TABLE senders (segment INTEGER NOT NULL, session TEXT NOT NULL, sender_id TEXT NOT NULL, first_n INTEGER NOT NULL,"
    " last_n INTEGER NOT NULL, first_seq INTEGER NOT NULL, at INTEGER NOT NULL, crc INTEGER NOT NULL,"
    " PRIMARY KEY (segment, session, sender_id, first_n)) STRICT, WITHOUT ROWID",
    "CREATE TABLE keys (segment INTEGER NOT NULL, session TEXT NOT NULL, key TEXT NOT NULL, seq INTEGER NOT NULL,"
    " stored_at_us INTEGER NOT NULL, digest BLOB NOT NULL, crc INTEGER NOT NULL,"
    " PRIMARY KEY (segment, session, key, seq)) STRICT, WITHOUT ROWID",
    "CREATE TABLE trims (segment INTEGER NOT NULL, session TEXT NOT NULL, before INTEGER NOT NULL, crc INTEGER NOT NULL,"
    " PRIMARY KEY (segment, session, before)) STRICT, WITHOUT ROWID",
    "CREATE TABLE properties (segment INTEGER NOT NULL, session TEXT NOT NULL, revision INTEGER NOT NULL, says BLOB NOT NULL,"
    " crc INTEGER NOT NULL, PRIMARY KEY (segment, session, revision)) STRICT, WITHOUT ROWID",
    "CREATE TABLE edits (segment INTEGER NOT NULL, session TEXT NOT NULL, seq INTEGER NOT NULL, erases INTEGER NOT NULL,"
    " revision INTEGER NOT NULL, frame INTEGER NOT NULL, start INTEGER NOT NULL, size INTEGER NOT NULL,"
    " record_crc INTEGER NOT NULL, crc INTEGER NOT NULL, PRIMARY KEY (segment, session, revision)) STRICT, WITHOUT ROWID",
    "CREATE INDEX edits_by_seq ON edits (segment, session, seq, erases, revision)",
    "CREATE TABLE counted (id INTEGER PRIMARY KEY CHECK (id = 1), says BLOB NOT NULL, crc INTEGER NOT NULL) STRICT",
)
_KIND: Final = FileKind(
    0x54524C49,  # "TRLI"
    8,
    (
        f"page_size = {PAGE_BYTES}",
        f"cache_size = -{CACHE_KIB}",
        "auto_vacuum = INCREMENTAL",
        "synchronous = NORMAL",
        f"journal_size_limit = {16 * 1024 * 1024}",
        "cell_size_check = ON",
    ),
    _SCHEMA,
    extended_format=FORMAT_WITH_BUNDLES,
)
_SEGMENTS_WITH: Final = (
    "SELECT id FROM segments WHERE partition = ?1 AND upto <= ?3 AND EXISTS"
    " (SELECT 1 FROM senders WHERE segment = segments.id AND session = ?2) ORDER BY upto"
)
_NEWEST_PART: Final = (
    "SELECT first_seq, at, last_seq, entries, crc FROM parts WHERE segment = ? AND session = ?"
    " ORDER BY first_seq DESC, at DESC LIMIT 1"
)
_PARTS_FROM: Final = (
    "SELECT first_seq, at, last_seq, entries, crc FROM parts WHERE segment = ?1 AND session = ?2 AND first_seq >= coalesce("
    "(SELECT max(first_seq) FROM parts WHERE segment = ?1 AND session = ?2 AND first_seq <= ?3), 0) ORDER BY first_seq, at"
)
_PARTS_AT: Final = (
    "SELECT first_seq, at, last_seq, entries, crc FROM parts WHERE segment = ? AND session = ? AND (first_seq, at) >= (?, ?)"
    " ORDER BY first_seq, at"
)
_SENDER_BELOW: Final = (
    "SELECT sender_id, first_n, last_n, first_seq, at, crc FROM senders WHERE segment = ? AND session = ? AND sender_id < ?"
    " ORDER BY sender_id DESC, first_n DESC LIMIT 1"
)
_NEWEST_OF_SENDER: Final = (
    "SELECT sender_id, first_n, last_n, first_seq, at, crc FROM senders WHERE segment = ? AND session = ? AND sender_id = ?"
    " ORDER BY first_n DESC LIMIT 1"
)
_NUMBERS: Final = (
    "SELECT sender_id, first_n, last_n, first_seq, at, crc FROM senders WHERE segment = ?1 AND session = ?2 AND sender_id = ?3"
    " AND first_n <= ?5 AND first_n >= coalesce((SELECT max(first_n) FROM senders WHERE segment = ?1 AND session = ?2"
    " AND sender_id = ?3 AND first_n <= ?4), 0) ORDER BY first_n"
)
_TRIMS: Final = (
    "SELECT before, trims.crc FROM segments CROSS JOIN trims ON segment = id AND session = ?2 WHERE partition = ?1"
    " ORDER BY before DESC LIMIT 1"
)
_TRIMMED_BEHIND: Final = (
    "SELECT session, max(before) FROM trims WHERE segment = ? AND session > ? GROUP BY session ORDER BY session LIMIT ?"
)
_PROPERTIES: Final = "SELECT says, crc FROM properties WHERE segment = ? AND session = ? ORDER BY revision DESC LIMIT 1"
_EDIT_BELOW: Final = (
    "SELECT * FROM edits INDEXED BY edits_by_seq WHERE segment = ? AND session = ? AND (seq, erases, revision) < (?, ?, ?)"
    " ORDER BY seq DESC, erases DESC, revision DESC LIMIT 1"
)
_EDITS_BEHIND: Final = (
    "SELECT * FROM edits WHERE segment = ? AND (session, revision) > (?, ?) AND session <= ? ORDER BY session, revision LIMIT ?"
)
_FIRST_BEHIND: Final = (
    "SELECT first_seq, at, last_seq, entries, crc FROM parts WHERE segment = ?1 AND session = ?2 AND first_seq >= coalesce("
    "(SELECT max(first_seq) FROM parts WHERE segment = ?1 AND session = ?2 AND at <= ?3), 0) ORDER BY first_seq, at"
)
_NAMES_BETWEEN: Final = "SELECT session FROM parts WHERE segment = ? AND session >= ? AND session < ? ORDER BY session LIMIT ?"
_REVISED_BETWEEN: Final = _NAMES_BETWEEN.replace("parts", "properties")
NAME_ROWS_FIRST = 16
NAME_ROWS_MAX = 1024


class Segment(NamedTuple):
    """A row of the table `segments`."""

    id: int
    partition: int
    level: int
    upto: int
    frame_crc: int
    last_stored_at_us: int
    floor: int
    packed_jumps: bytes = EMPTY_LIST
    packed_expiries: bytes = EMPTY_LIST

    @property
    def watermarks(self) -> Watermarks:
        """How far retention had trimmed the partition as of this segment's last frame."""
        return Watermarks.of(self.floor, msgpack.unpackb(self.packed_expiries))

    @property
    def jumps(self) -> Times:
        """The sudden changes of the system time that the log had recorded as of this segment's last frame."""
        jumps: Times = msgpack.unpackb(self.packed_jumps)
        return jumps

    @property
    def row(self) -> tuple[int | bytes, ...]:
        """The segment as a table row, including its CRC.

        The CRC does not cover an empty `expiries` column.
        """
        covered = self[:-1] if self.packed_expiries == EMPTY_LIST else self
        return (*self[:-1], crc_of(*covered), self.packed_expiries)


class DiskIndex:
    """An open on-disk index. Create it with `DiskIndex.open`."""

    def __init__(self, path: Path | None, database: sqlite3.Connection, limits: Limits) -> None:
        self.path = path
        self.limits = limits
        self.database = database
        self.folds = DiskFolds(database)
        self.bundles = DiskBundles(database, limits)
        self.keys = DiskKeys(database, limits)
        self.segments: list[Segment] = []  # The live segments, oldest first.
        # Bloom filters, oldest first. A partition's filters cover its newest segments, without gaps.
        self.filters: list[Filter] = []
        self._filled: dict[tuple[str, int], list[int]] = {}  # (table, partition) -> the segments with rows in that table
        self._filtered: dict[int, tuple[int, list[SegmentFilter]]] = {}  # Caches `_filters_of` per partition.
        # A writer looks a session up again for each new idempotency key, so the results of long searches for senders are kept.
        self._senders: dict[tuple[Any, ...], dict[str, int]] = {}
        self._cached_senders = 0

    @classmethod
    def open(cls, path: Path | None, mark: str, limits: Limits = DEFAULT_LIMITS) -> DiskIndex:
        """Open the index at `path`, or in memory if `path` is None.

        The file is recreated if it is damaged, or if its stored identity differs from `mark`.
        """
        if path is not None:
            with contextlib.suppress(sqlite3.Error, DiskIndexDamaged, OtherFile, NewerFormat):
                return cls._opened(path, mark, limits)
            remove(path)
        return cls._opened(path, mark, limits)

    @classmethod
    def _opened(cls, path: Path | None, mark: str, limits: Limits) -> DiskIndex:
        database = open_sqlite(path, _KIND, ("INSERT INTO identity VALUES (?)", (mark,)))
        try:
            disk_index = cls(path, database, limits)
            disk_index._load(mark)
            return disk_index
        except BaseException:
            database.close()
            raise

    def _load(self, mark: str) -> None:
        if self.database.execute("SELECT mark FROM identity").fetchall() != [(mark,)]:
            raise DiskIndexDamaged("it belongs to another store")
        for row in self.database.execute("SELECT * FROM segments ORDER BY upto"):
            *columns, _crc, packed_expiries = row
            segment = Segment._make((*columns, packed_expiries))
            if segment.row != row:
                raise DiskIndexDamaged("a segment fails its CRC")
            self.segments.append(segment)

    def close(self) -> None:
        """Close the file. Idempotent."""
        self.database.close()

    @property
    def size_bytes(self) -> int:
        """The disk space used by the index files, in bytes."""
        if self.path is None:
            return 0
        return sum(path.stat().st_size for path in _files_of(self.path) if path.exists())

    # ------------------------------------------------------------------ reading

    def newest(self, partition: int) -> Segment | None:
        """Return the partition's newest segment, or None. The index covers all frames up to that segment's `upto`."""
        return next((segment for segment in reversed(self.segments) if segment.partition == partition), None)

    def segments_with(self, partition: int, session: str) -> list[int]:
        """Return the ids of the segments that hold the session, oldest first. Rare false positives are possible."""
        upto, filters = self._filtered.get(partition) or self._filters_of(partition)
        if not upto:
            return candidate_segments(filters, session) if filters else []
        older = [id_ for (id_,) in self.database.execute(_SEGMENTS_WITH, (partition, session, upto))]
        if self.bundles.segments:
            unfiltered = (one.id for one in self.segments if one.partition == partition and one.upto <= upto)
            older = [id_ for id_ in unfiltered if id_ in older or self.bundles.find(id_, session)]
        return older + candidate_segments(filters, session)

    def _filters_of(self, partition: int) -> tuple[int, list[SegmentFilter]]:
        """Return (frame index, Bloom filters). The filters cover the partition's segments that follow that frame."""
        filters = [one for one in self.filters if one.partition == partition]
        upto = 0
        below = 0
        found: list[SegmentFilter] = []
        for segment in (one for one in self.segments if one.partition == partition):
            if not filters or below < filters[0].after:
                upto = segment.upto
            else:
                found += [SegmentFilter(segment.id, one.words) for one in filters if below < one.upto <= segment.upto]
            below = segment.upto
        return self._filtered.setdefault(partition, (upto, found))

    def names_between(self, segment: int, low: str, high: str, *, by_properties: bool = False) -> Iterator[str]:
        """Yield the segment's session names from `low` up to, but excluding, `high`, in order and each once.

        Normally the sessions with index entries are listed. With `by_properties`, those with stored `Properties` are listed.
        """
        in_rows = self._names_between(_REVISED_BETWEEN if by_properties else _NAMES_BETWEEN, segment, low, high)
        if by_properties or segment not in self.bundles.segments:
            return in_rows
        return merge(in_rows, chain.from_iterable(self.bundles.between(segment, low, high)))

    def _names_between(self, query: str, segment: int, low: str, high: str) -> Iterator[str]:
        count = NAME_ROWS_FIRST
        while rows := self.database.execute(query, (segment, low, high, count)).fetchall():
            names = [name for (name,) in dict.fromkeys(rows)]
            yield from names
            if len(rows) < count:
                return
            # Continue after the last name found. Read more rows next time if this query found many distinct names.
            low = just_after(names[-1])
            count = max(NAME_ROWS_FIRST, min(2 * len(names), NAME_ROWS_MAX))

    def newest_part(self, segments: list[int], session: str) -> IndexPart | None:
        """Return the session's last `IndexPart` in these segments, or None if it has none."""
        for segment in reversed(segments):
            for part in self._parts(_NEWEST_PART, segment, session):
                return part
        return None

    def last_seq(self, segments: list[int], session: str) -> int:
        """Return the session's last seq in these segments, or 0 if it has none."""
        part = self.newest_part(segments, session)
        return part.last_seq if part is not None else 0

    def parts(self, segments: list[int], session: str, seq: int) -> Iterator[IndexPart]:
        """Yield the session's `IndexPart`s in these segments, starting at or before the `IndexPart` that contains `seq`."""
        for segment in segments:
            yield from self._parts(_PARTS_FROM, segment, session, seq)

    def senders(self, segments: list[int], session: str, count: int) -> dict[str, int]:
        """Return up to `count` of the session's senders, each with the `n` of its last message. Do not change the result."""
        if (cached := self._senders.get(asked := (session, count, *segments))) is not None:
            return cached
        found: dict[str, int] = {}
        queries = 0
        for segment in reversed(segments):
            if len(found) < count and (small := self.small(segment, session)):
                found = small.last_ns() | found
                continue
            below = ABOVE_ALL_NAMES
            while len(found) < count and (row := self._one(_SENDER_BELOW, segment, session, below)):
                below, *_ = row
                queries += 1
                if below not in found:
                    found[below] = self._last_n(session, row)
        if queries >= CACHED_QUERIES_MIN:
            if self._cached_senders >= CACHED_SENDERS_MAX:
                self.forget_senders()
            self._senders[asked] = found
            self._cached_senders += len(found) + CACHED_QUERIES_MIN
        return found

    def forget_senders(self) -> None:
        """Empty the cache of `senders`. That is required when a segment loses rows."""
        self._senders.clear()
        self._cached_senders = 0

    def small(self, segment: int, session: str) -> SessionEntries | None:
        """Return the session's entries in a segment, if they are in a bundle."""
        fields = self.bundles.find(segment, session)
        return tuple.__new__(SessionEntries, fields) if fields is not None else None

    def last_n(self, segments: list[int], session: str, sender_id: str) -> int:
        """Return the `n` of the sender's last message in the session, or 0 if the sender has no message there."""
        for segment in reversed(segments):
            if small := self.small(segment, session):
                if sender_id in small.sender_ids:
                    return small.last_ns()[sender_id]
            elif row := self._one(_NEWEST_OF_SENDER, segment, session, sender_id):
                return self._last_n(session, row)
        return 0

    def numbers(self, segments: list[int], session: str, sender_id: str, first_n: int, last_n: int) -> Iterator[RecordLocation]:
        """Yield, in order, the locations of the sender's records whose `n` is between `first_n` and `last_n`.

        Those of another sender with the same CRC may be among them.
        """
        crc = sender_crc(sender_id)
        for segment in segments:
            if small := self.small(segment, session):
                yield from (one for one in small.part.places_of(crc) if one.first_n <= last_n and one.last_n >= first_n)
                continue
            for row in self.database.execute(_NUMBERS, (segment, session, sender_id, first_n, last_n)).fetchall():
                _, own_first_n, _, first_seq, at, _ = row
                if (own_last_n := self._last_n(session, row)) >= first_n:
                    wanted = max(first_n, own_first_n), min(last_n, own_last_n)
                    yield from self._numbers_from(segment, session, (first_seq, at), crc, *wanted)

    def _numbers_from(
        self, segment: int, session: str, start: tuple[int, int], crc: int, first_n: int, last_n: int
    ) -> list[RecordLocation]:
        """Return the locations of numbers that one row of `senders` has. `start` is the key of its first row of `parts`."""
        found: list[RecordLocation] = []
        next_seq = 0
        for row in self.database.execute(_PARTS_AT, (segment, session, *start)):
            part = self._part(session, row)
            # A purge may have deleted the first parts.
            if not (part.first_seq == next_seq if next_seq else row[:2] == start or self.folds.partitions):
                break
            next_seq = part.last_seq + 1
            own = part.places_of(crc)
            found += [one for one in own if one.first_n <= last_n and one.last_n >= first_n]
            if any(one.last_n >= last_n for one in own):
                return found
        raise DiskIndexDamaged("a row of `senders` refers to a missing row of `parts`")

    def trimmed(self, partition: int, session: str) -> int:
        """Return the seq below which the session's messages are trimmed, or 0 if it was never trimmed."""
        row = self._one(_TRIMS, partition, session) if self.filled("trims", partition) else None
        if row is None:
            return 0
        before, crc = row
        if crc_of(session, before) != crc:
            raise DiskIndexDamaged(f"a trim of session {session!r} fails its CRC")
        return int(before)

    def trimmed_sessions(self, partition: int, after: str, count: int) -> list[tuple[str, int]]:
        """Return up to `count` trimmed sessions whose names sort after `after`, in order, as (name, first untrimmed seq)."""
        found: dict[str, int] = {}
        for segment in self.segments:
            if segment.partition == partition:
                for session, before in self.database.execute(_TRIMMED_BEHIND, (segment.id, after, count)):
                    found[session] = max(before, found.get(session, 0))
        return sorted(found.items())[:count]

    def filled(self, table: str, partition: int) -> list[int]:
        """Return the ids of the partition's segments that have rows in `table`.

        Most segments have no trims, properties or edits, so this list saves many queries.
        """
        if (found := self._filled.get((table, partition))) is None:
            own = [one.id for one in self.segments if one.partition == partition]
            query = f"SELECT 1 FROM {table} WHERE segment = ? LIMIT 1"
            found = self._filled[table, partition] = [segment for segment in own if self._one(query, segment)]
        return found

    def use(self, segments: list[Segment]) -> None:
        """Replace the list of live segments."""
        self.segments = sorted(segments, key=lambda one: one.upto)
        self._filled = {}
        self._filtered = {}
        self.forget_senders()

    def add_filter(self, new: Filter, most: int) -> None:
        """Add the filter of a newly written segment, keeping only the newest `most` filters."""
        self.filters = [*self.filters, new][-most:]
        self._filtered = {}

    def properties(self, partition: int, segments: list[int], session: str) -> Properties:
        """Return the session's newest properties in these segments."""
        for segment in reversed(self.filled("properties", partition)):
            if segment in segments and (row := self._one(_PROPERTIES, segment, session)):
                packed, crc = row
                if crc_of(session, packed) != crc:
                    raise DiskIndexDamaged(f"the properties of session {session!r} fail their CRC")
                return Properties(*msgpack.unpackb(packed))
        return NO_PROPERTIES

    def edits_below(self, partition: int, session: str, bound: tuple[int, ...]) -> list[EditEntry]:
        """From each segment, return the session's last edit that sorts before `bound`, in (seq, erases, revision) order."""
        return [entry for _, entry in self._edits(self.filled("edits", partition), _EDIT_BELOW, session, *bound)]

    def edits_behind(
        self, partition: int, above: int, after: tuple[str, int], last: str, count: int
    ) -> list[tuple[str, EditEntry]]:
        """Return a page of edits: up to `count` from each segment that has frames newer than frame `above`.

        Edits are ordered by (session, revision). The page starts after the pair `after`, and ends with the session `last`.
        """
        segments = [one.id for one in self.segments if one.upto > above and one.id in self.filled("edits", partition)]
        return [*self._edits(segments, _EDITS_BEHIND, *after, last, count)]

    def _edits(self, segments: list[int], query: str, *arguments: Any) -> Iterator[tuple[str, EditEntry]]:
        for segment in segments:
            for _, session, *values, crc in self.database.execute(query, (segment, *arguments)):
                if crc_of(session, *values) != crc:
                    raise DiskIndexDamaged(f"an edit of session {session!r} fails its CRC")
                yield session, EditEntry(*values)

    def counted(self) -> bytes | None:
        """Return the compactor's counts of reclaimable bytes, as saved by `DiskIndexWriter.note_counted`, or None."""
        if (row := self._one("SELECT says, crc FROM counted")) is None:
            return None
        packed, crc = row
        if crc32(packed) != crc:
            raise DiskIndexDamaged("the compactor's counts fail their CRC")
        return bytes(packed)

    def parts_behind(self, segments: list[int], session: str, at: int) -> Iterator[IndexPart]:
        """Yield the session's `IndexPart`s in these segments, starting at the `IndexPart` that covers log location `at`."""
        for segment in segments:
            yield from self._parts(_FIRST_BEHIND, segment, session, at)

    def written_in(self, partition: int, frame_index: int) -> Iterator[tuple[str, str, list[RecordLocation]]]:
        """Yield (session, sender_id, record locations) for one frame. Scans all rows of the frame's segment."""
        segment = next((one.id for one in self.segments if one.partition == partition and one.upto >= frame_index), None)
        rows = "SELECT session, first_seq, at, last_seq, entries, crc FROM parts WHERE segment = ? AND at >> ? <= ?"
        for session, *row in self.database.execute(rows, (segment, POSITION_BITS, frame_index)).fetchall():
            locations = [
                location for location in self._part(session, tuple(row)).places() if location.frame_index == frame_index
            ]
            if not locations:
                continue
            senders = "SELECT DISTINCT sender_id FROM senders WHERE segment = ? AND session = ?"
            for (sender_id,) in self.database.execute(senders, (segment, session)).fetchall():
                if own := [location for location in locations if location.sender == sender_crc(sender_id)]:
                    yield session, sender_id, own
        for bundle in self.bundles.between(segment, "", ABOVE_ALL_NAMES) if segment is not None else ():
            for session, small in zip(bundle, map(SessionEntries._make, bundle.values()), strict=True):
                for sender_id, location in zip(small.sender_ids, small.part.places(), strict=True):
                    if location.frame_index == frame_index:
                        yield session, sender_id, [location]

    def _parts(self, query: str, segment: int, session: str, *arguments: int) -> Iterator[IndexPart]:
        """Yield the session's only part if it is in a bundle, and otherwise the parts that the query selects."""
        if small := self.small(segment, session):
            yield small.part
        else:
            for row in self.database.execute(query, (segment, session, *arguments)):
                yield self._part(session, row)

    def _one(self, query: str, *arguments: Any) -> tuple[Any, ...] | None:
        row: tuple[Any, ...] | None = self.database.execute(query, arguments).fetchone()
        return row

    @staticmethod
    def _part(session: str, row: tuple[Any, ...]) -> IndexPart:
        first_seq, at, last_seq, entries, crc = row
        if part_crc(session, first_seq, at, last_seq, entries) != crc:
            raise DiskIndexDamaged(f"a part of session {session!r} fails its CRC")
        end = len(entries) - len(entries) % ENTRY_BYTES
        return IndexPart(entries[:end], last_seq, int.from_bytes(entries[end:], "little", signed=True))

    @staticmethod
    def _last_n(session: str, row: tuple[Any, ...]) -> int:
        sender_id, first_n, last_n, first_seq, at, crc = row
        if crc_of(session, sender_id, first_n, last_n, first_seq, at) != crc:
            raise DiskIndexDamaged(f"a sender's numbers in session {session!r} fail their CRC")
        return int(last_n)


def part_crc(session: str, first_seq: int, at: int, last_seq: int, entries: bytes | bytearray) -> int:
    """Return the CRC of a row of the table `parts`."""
    return crc32(entries, crc_of(session, first_seq, at, last_seq))


def remove(path: Path) -> None:
    """Delete the database file and SQLite's auxiliary files."""
    for file in _files_of(path):
        file.unlink(missing_ok=True)


def _files_of(path: Path) -> list[Path]:
    return [path, *(path.with_name(path.name + suffix) for suffix in ("-wal", "-shm", "-journal"))]
