"""The on-disk index of all but the newest frames: the SQLite file `index.db` in the store's directory. Not thread-safe.

The index can be rebuilt from the journal. So the file is deleted if it is unreadable, if a row fails its CRC, or if it belongs
to another store, incarnation, log or format.

An index *segment* (unrelated to a journal segment) covers a partition's frames from the end of the previous segment to its
`upto`. Its rows become live when a final transaction adds it to the table `segments` (``disk_writer``). SQLite syncs its
write-ahead log before each checkpoint, so a power failure can lose the newest segments, but never leaves a partial one.

    identity  mark: a string that identifies the store, incarnation, log and format
    segments  id -> the other fields of `Segment`
    filters   segment -> the number of its hashes, and its words (``entries``)
    entries, keys   (``bundles``)
    senders   (segment, session, numbering, last_n) -> first_n, and the bundle that has these numbers. Only bundles of a single
              session are listed, so a search also reads the session's first and last bundle. `numbering_of` has the rest
    streams   (segment, stream id, n): the stream has reached this number
    trims     (segment, session, before): the session's messages below this seq are trimmed
    properties (segment, session, revision) -> the session's properties, as msgpack
    edits     (segment, session, revision) -> seq, and the edit's location (`EditEntry`)
    counted   one row: the compactor's counts of reclaimable bytes (``manager``)

The module ``folds`` has further tables. Queries read only the rows that they return, and use `CROSS JOIN` to keep SQLite from
reordering a join.
"""

import contextlib
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress, count, takewhile
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgpack
from zlib_ng.zlib_ng import crc32

from trilogue.actors.index import bundles, folds
from trilogue.actors.index.bundles import BundleRow, BundleTable
from trilogue.actors.index.entries import (
    ANYTHING,
    ENTRY_BYTES,
    FRAME_WORD,
    KEY,
    KEY_BYTES,
    MASKS,
    NUMBERED,
    SPREAD,
    EditEntry,
    IndexPart,
    RecordLocation,
    last_seq_in,
    name_hash,
)
from trilogue.actors.index.rows import AFTER_STREAMED, STREAMED_MARK, crc_of
from trilogue.actors.index.rows import DiskIndexDamaged as DiskIndexDamaged
from trilogue.actors.protocol.errors import NewerFormat
from trilogue.actors.protocol.format.records import NO_PROPERTIES, Properties
from trilogue.actors.protocol.format.watermarks import Watermarks
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, is_streamed
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, Limits
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES, just_after
from trilogue.actors.protocol.timing.log_clock import Times
from trilogue.actors.runtime.sqlite import FileKind, OtherFile, open_sqlite

FILE: Final = "index.db"
FORMAT: Final = 13
EMPTY_LIST: Final = msgpack.packb([])
PAGE_BYTES: Final = 8192
CACHE_KIB: Final = 8192
CACHED_SENDERS_MAX: Final = 32_768
CACHED_QUERIES_MIN: Final = 4
NAME_ROWS_MAX: Final = 256

_SCHEMA: Final = (
    "CREATE TABLE identity (mark TEXT NOT NULL) STRICT",
    "CREATE TABLE segments (id INTEGER PRIMARY KEY, partition INTEGER NOT NULL, level INTEGER NOT NULL, upto INTEGER NOT NULL,"
    " frame_crc INTEGER NOT NULL, last_stored_at_us INTEGER NOT NULL, floor INTEGER NOT NULL, jumps BLOB NOT NULL,"
    " expiries BLOB NOT NULL, crc INTEGER NOT NULL) STRICT",
    "CREATE TABLE filters (segment INTEGER PRIMARY KEY, hashes INTEGER NOT NULL, crc INTEGER NOT NULL,"
    " words BLOB NOT NULL) STRICT",
    *bundles.schema_of("entries"),
    "CREATE INDEX entries_by_frame ON entries (segment, last, minor)",
    *bundles.schema_of("keys"),
    "CREATE TABLE senders (segment INTEGER NOT NULL, session TEXT NOT NULL, numbering TEXT NOT NULL, last_n INTEGER NOT NULL,"
    " first_n INTEGER NOT NULL, bundle INTEGER NOT NULL, crc INTEGER NOT NULL,"
    " PRIMARY KEY (segment, session, numbering, last_n, bundle)) STRICT, WITHOUT ROWID",
    *(
        f"CREATE TABLE {table} (segment INTEGER NOT NULL, session TEXT NOT NULL, number INTEGER NOT NULL, crc INTEGER NOT NULL,"
        " PRIMARY KEY (segment, session, number)) STRICT, WITHOUT ROWID"
        for table in ("streams", "trims")
    ),
    "CREATE TABLE properties (segment INTEGER NOT NULL, session TEXT NOT NULL, revision INTEGER NOT NULL, says BLOB NOT NULL,"
    " crc INTEGER NOT NULL, PRIMARY KEY (segment, session, revision)) STRICT, WITHOUT ROWID",
    "CREATE TABLE edits (segment INTEGER NOT NULL, session TEXT NOT NULL, seq INTEGER NOT NULL, erases INTEGER NOT NULL,"
    " revision INTEGER NOT NULL, frame INTEGER NOT NULL, start INTEGER NOT NULL, size INTEGER NOT NULL,"
    " record_crc INTEGER NOT NULL, crc INTEGER NOT NULL, PRIMARY KEY (segment, session, revision)) STRICT, WITHOUT ROWID",
    "CREATE INDEX edits_by_seq ON edits (segment, session, seq, erases, revision)",
    "CREATE TABLE counted (id INTEGER PRIMARY KEY CHECK (id = 1), says BLOB NOT NULL, crc INTEGER NOT NULL) STRICT",
    *folds.SCHEMA,
)
_KIND: Final = FileKind(
    0x54524C49,  # "TRLI"
    FORMAT,
    (
        f"page_size = {PAGE_BYTES}",
        f"cache_size = -{CACHE_KIB}",
        "auto_vacuum = INCREMENTAL",
        "synchronous = NORMAL",
        f"journal_size_limit = {16 * 1024 * 1024}",
        "cell_size_check = ON",
    ),
    _SCHEMA,
)
_SENDERS: Final = "SELECT numbering, last_n, first_n, bundle, crc FROM senders WHERE segment = ? AND session = ? AND numbering"
_SENDER_BELOW: Final = f"{_SENDERS} < ? AND numbering > ? ORDER BY numbering DESC, last_n DESC LIMIT 1"
_NEWEST_OF_SENDER: Final = f"{_SENDERS} = ? ORDER BY last_n DESC LIMIT 1"
_NUMBERS: Final = f"{_SENDERS} = ? AND last_n >= ? ORDER BY last_n"
_HIGHEST: Final = (
    "SELECT number, own.crc FROM segments CROSS JOIN {0} AS own ON segment = id AND session = ?2"
    " AND number = (SELECT max(number) FROM {0} WHERE segment = id AND session = ?2) WHERE partition = ?1"
)
_TRIMS: Final = _HIGHEST.format("trims")
_STREAMS: Final = _HIGHEST.format("streams")
_TRIMMED_BEHIND: Final = (
    "SELECT session, max(number) FROM trims WHERE segment = ? AND session > ? GROUP BY session ORDER BY session LIMIT ?"
)
_PROPERTIES: Final = "SELECT says, crc FROM properties WHERE segment = ? AND session = ? ORDER BY revision DESC LIMIT 1"
_EDIT_BELOW: Final = (
    "SELECT * FROM edits INDEXED BY edits_by_seq WHERE segment = ? AND session = ? AND (seq, erases, revision) < (?, ?, ?)"
    " ORDER BY seq DESC, erases DESC, revision DESC LIMIT 1"
)
_EDITS_BEHIND: Final = (
    "SELECT * FROM edits WHERE segment = ? AND (session, revision) > (?, ?) AND session <= ? ORDER BY session, revision LIMIT ?"
)
_NAMES: Final = "SELECT DISTINCT session FROM {} WHERE segment = ? AND session >= ? AND session < ? ORDER BY session LIMIT ?"

type _Filter = tuple[int, Sequence[int], int]
"""A segment, the words of its filter, and their number less one."""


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


def numbering_of(sender_id: str) -> str:
    """Return a sender's name in the table `senders`. A stream's senders share one, which saves a row for most chat messages."""
    return STREAMED_MARK + sender_id[-OUTBOX_ID_HEX_DIGITS:] if is_streamed(sender_id) else sender_id


class DiskIndex:
    """An open on-disk index. Create it with `DiskIndex.open`. Lists of segments are oldest first."""

    def __init__(self, path: Path | None, database: sqlite3.Connection, limits: Limits) -> None:
        self.path = path
        self.limits = limits
        self.database = database
        self.folds = folds.DiskFolds(database)
        self.entries = BundleTable(database, "entries", ENTRY_BYTES)
        self.keys = BundleTable(database, "keys", KEY_BYTES)
        self.segments: list[Segment] = []  # The live ones.
        self._filled: dict[tuple[str, int], list[int]] = {}  # (table, partition) -> the segments with rows in that table
        self._words: dict[int, Sequence[int]] = {}  # The filters that are in memory, by segment.
        self._filters: dict[int, list[_Filter]] = {}  # By partition.
        # A writer looks a session up again for each new idempotency key, so the results of long searches for senders are kept.
        self._senders: dict[tuple[Any, ...], dict[str, int]] = {}
        self._cached_senders = 0

    @classmethod
    def open(cls, path: Path | None, mark: str, limits: Limits = DEFAULT_LIMITS) -> DiskIndex:
        """Open the index at `path`, or in memory. A file that is damaged, or has another identity than `mark`, is recreated."""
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
        for *columns, crc in self.database.execute("SELECT * FROM segments ORDER BY upto"):
            if crc_of(*columns) != crc:
                raise DiskIndexDamaged("a segment fails its CRC")
            self.segments.append(Segment._make(columns))

    def close(self) -> None:
        self.database.close()

    @property
    def size_bytes(self) -> int:
        if self.path is None:
            return 0
        return sum(path.stat().st_size for path in _files_of(self.path) if path.exists())

    # ------------------------------------------------------------------ segments

    def newest(self, partition: int) -> Segment | None:
        """Return the partition's newest segment, or None. The index covers all frames up to that segment's `upto`."""
        return next((segment for segment in reversed(self.segments) if segment.partition == partition), None)

    def segments_of(self, partition: int, above: int = 0) -> list[int]:
        """Return the partition's segments that have frames after the frame `above`."""
        return [one.id for one in self.segments if one.partition == partition and one.upto > above]

    def segments_with(self, partition: int, session: str) -> list[int]:
        """Return the segments that have the session, and rarely others."""
        return self.segments_with_hash(partition, name_hash(session))

    def segments_with_hash(self, partition: int, wanted: int) -> list[int]:
        if (filters := self._filters.get(partition)) is None:
            filters = self._filters[partition] = [*map(self._filter_of, reversed(self.segments_of(partition)))][::-1]
        mask = MASKS[wanted * SPREAD >> 32 & 4095]
        return [segment for segment, words, last in filters if words[wanted & last] & mask == mask]

    def _filter_of(self, segment: int) -> _Filter:
        """Load a filter, unless memory is lacking. Newer segments come first, because their filters are smaller."""
        if (words := self._words.get(segment)) is None:
            room_bytes = self.limits.index_filters_bytes_max - 8 * sum(map(len, self._words.values()))
            words = ANYTHING
            if row := self._one("SELECT words, crc FROM filters WHERE segment = ? AND length(words) <= ?", segment, room_bytes):
                packed, crc = row
                if crc32(packed) != crc:
                    raise DiskIndexDamaged("a filter fails its CRC")
                words = self._words[segment] = memoryview(packed).cast("Q")
        return segment, words, len(words) - 1

    def filled(self, table: str, partition: int) -> list[int]:
        """Return the partition's segments with rows in `table`. Most have no trims, properties or edits, and need no query."""
        if (found := self._filled.get((table, partition))) is None:
            own = self.segments_of(partition)
            query = f"SELECT 1 FROM {table} WHERE segment = ? LIMIT 1"
            found = self._filled[table, partition] = [segment for segment in own if self._one(query, segment)]
        return found

    def use(self, segments: list[Segment]) -> None:
        self.segments = sorted(segments, key=lambda one: one.upto)
        self._words = {one.id: self._words[one.id] for one in segments if one.id in self._words}
        self._filled = {}
        self._filters = {}
        self.forget_senders()

    # ------------------------------------------------------------------ entries

    def newest_part(self, segments: Sequence[int], session: str) -> IndexPart | None:
        for segment in reversed(segments):
            if (row := self.entries.last_of(segment, session)) is not None and (
                part := row.bundle.part_of(session)
            ) is not None:
                return part
        return None

    def last_seq(self, segments: Sequence[int], session: str) -> int:
        for segment in reversed(segments):
            if (row := self.entries.last_of(segment, session)) is not None and (entries := row.bundle.of(session)):
                return last_seq_in(entries)
        return 0

    def parts(self, segments: Iterable[int], session: str, *, seq: int = 0, frame: int = 0) -> Iterator[IndexPart]:
        """Yield the session's entries from this last seq, or else from this frame, and perhaps a few before."""
        for segment in segments:
            yield from _parts_in(self.entries.rows_of(segment, session, seq, frame), session)

    def written_in(self, partition: int, frame_index: int) -> Iterator[tuple[str, RecordLocation]]:
        """Yield the session and the location of each entry of one frame. This reads all entries of the frame's segment."""
        for segment in self.segments_of(partition, frame_index - 1)[:1]:
            for row in self.entries.rows_from(segment, ("", 0, 0)):
                columns = row.bundle.sender_columns()
                for session in row.bundle.sessions:
                    later = IndexPart(row.bundle.of(session), *columns).places(FRAME_WORD, frame_index)
                    yield from ((session, one) for one in takewhile(lambda one: one.frame_index == frame_index, later))

    # ------------------------------------------------------------------ senders

    def senders(self, partition: int, session: str, count: int) -> dict[str, int]:
        """Return at least `count` unstreamed senders, with last numbers that are exact if all are listed. Do not change it."""
        if not (segments := self.segments_with_hash(partition, name_hash(session) ^ NUMBERED)):
            return {}
        if (cached := self._senders.get(asked := (session, count, *segments))) is not None:
            return cached
        found: dict[str, int] = {}
        queries = 0
        for segment in reversed(segments):
            if len(found) >= count:
                break
            outer = self._outer_rows(segment, session)
            own = [pair for part in _parts_in(outer.values(), session) for pair in part.last_ns().items()]
            below, most = ABOVE_ALL_NAMES, len(own) + count if len(outer) > 1 else 0
            while len(own) < most and (row := self._one(_SENDER_BELOW, segment, session, below, AFTER_STREAMED)):
                below, last_n, _, _ = _checked(session, row)
                own.append((below, last_n))
                queries += 1
            found = dict(sorted(own)) | found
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

    def last_n(self, partition: int, session: str, sender_id: str) -> int:
        """Return the last number of a sender that is not streamed, or 0."""
        for segment in reversed(self.segments_with_hash(partition, name_hash(session) ^ NUMBERED)):
            outer = self._outer_rows(segment, session)
            found = [one.last_n for one in _sent_by(outer.values(), session, sender_id)]
            if len(outer) > 1 and (row := self._one(_NEWEST_OF_SENDER, segment, session, sender_id)):
                found.append(_checked(session, row)[1])
            if found:
                return max(found)
        return 0

    def numbers(self, segment: int, session: str, sender_id: str, first_n: int, last_n: int) -> list[RecordLocation]:
        """Return, in order, the sender's locations that have a number from `first_n` to `last_n`."""
        if len(rows := self._outer_rows(segment, session)) > 1:
            for listed in self.database.execute(_NUMBERS, (segment, session, numbering_of(sender_id), first_n)):
                _, _, own_first_n, row_id = _checked(session, listed)
                if own_first_n > last_n:
                    break
                if (row := rows.get(row_id) or self.entries.by_id(segment, row_id)) is None:
                    raise DiskIndexDamaged("a row of `senders` refers to a missing bundle")
                rows[row_id] = row
        sent = _sent_by(map(rows.__getitem__, sorted(rows)), session, sender_id)
        return [one for one in sent if one.first_n <= last_n and one.last_n >= first_n]

    def _outer_rows(self, segment: int, session: str) -> dict[int, BundleRow]:
        """Return, by their ids, the rows in which the session's entries would begin and end."""
        rows = self.entries.first_from(segment, (session, 0, 0)), self.entries.last_of(segment, session)
        return {row.id: row for row in rows if row is not None}

    def stream(self, partition: int, stream_id: str) -> int:
        return self._highest(_STREAMS, partition, stream_id)

    # ------------------------------------------------------------------ keys

    def key_seqs(self, segments: Iterable[int], session: str, count: int) -> list[int]:
        """Return the seqs of the session's keys: all of them, or at least `count`."""
        found: list[int] = []
        for segment in segments:
            for row in self.keys.rows_of(segment, session):
                found += [seq for _, seq, _ in KEY.iter_unpack(row.bundle.of(session))]
                if len(found) >= count:
                    return found
        return found

    def key_matches(self, partition: int, session: str, hashes: Iterable[int]) -> list[tuple[int, int]]:
        """Return the hash and the seq of each of the session's keys that has one of these hashes."""
        found = []
        for wanted in sorted(hashes):
            for segment in self.segments_with_hash(partition, wanted):
                for row in self.keys.rows_of(segment, session, wanted):
                    found += [(one, seq) for one, seq, _ in KEY.iter_unpack(row.bundle.of(session)) if one == wanted]
                    if row.position[1] != wanted:
                        break
        return found

    # ------------------------------------------------------------------ trims, properties and edits

    def names_in(self, table: str, segment: int, low: str, high: str) -> Iterator[str]:
        """Yield the sessions from `low` up to, but excluding, `high` that have trims, properties or edits, in order."""
        while rows := self.database.execute(_NAMES.format(table), (segment, low, high, NAME_ROWS_MAX)).fetchall():
            yield from (name for (name,) in rows)
            if len(rows) < NAME_ROWS_MAX:
                return
            low = just_after(*rows[-1])

    def trimmed(self, partition: int, session: str) -> int:
        """Return the seq below which the session's messages are trimmed, or 0 if it was never trimmed."""
        return self._highest(_TRIMS, partition, session) if self.filled("trims", partition) else 0

    def _highest(self, query: str, partition: int, name: str) -> int:
        number, crc = max(self.database.execute(query, (partition, name)), default=(0, None))
        if crc is not None and crc_of(name, number) != crc:
            raise DiskIndexDamaged(f"a number of {name!r} fails its CRC")
        return int(number)

    def trimmed_sessions(self, partition: int, after: str, count: int) -> list[tuple[str, int]]:
        """Return up to `count` trimmed sessions whose names sort after `after`, in order, as (name, first untrimmed seq)."""
        found: dict[str, int] = {}
        for segment in self.segments:
            if segment.partition == partition:
                for session, before in self.database.execute(_TRIMMED_BEHIND, (segment.id, after, count)):
                    found[session] = max(before, found.get(session, 0))
        return sorted(found.items())[:count]

    def properties(self, partition: int, segments: list[int], session: str) -> Properties:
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
        if (row := self._one("SELECT says, crc FROM counted")) is None:
            return None
        packed, crc = row
        if crc32(packed) != crc:
            raise DiskIndexDamaged("the compactor's counts fail their CRC")
        return bytes(packed)

    def _one(self, query: str, *arguments: Any) -> tuple[Any, ...] | None:
        row: tuple[Any, ...] | None = self.database.execute(query, arguments).fetchone()
        return row


def _parts_in(rows: Iterable[BundleRow], session: str) -> Iterator[IndexPart]:
    for _, _, bundle in rows:
        if (part := bundle.part_of(session)) is not None:
            yield part


def _sent_by(rows: Iterable[BundleRow], session: str, sender_id: str) -> Iterator[RecordLocation]:
    for part in _parts_in(rows, session):
        yield from map(part.place, compress(count(), map(sender_id.__eq__, part.sender_ids())))


def _checked(session: str, row: tuple[Any, ...]) -> tuple[str, int, int, int]:
    """Return a row of `senders` without its CRC."""
    numbering, last_n, first_n, bundle, crc = row
    if crc_of(session, numbering, last_n, first_n, bundle) != crc:
        raise DiskIndexDamaged(f"a sender's numbers in session {session!r} fail their CRC")
    return numbering, last_n, first_n, bundle


def remove(path: Path) -> None:
    for file in _files_of(path):
        file.unlink(missing_ok=True)


def _files_of(path: Path) -> list[Path]:
    return [path, *(path.with_name(path.name + suffix) for suffix in ("-wal", "-shm", "-journal"))]
