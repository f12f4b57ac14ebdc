"""The index of folds (``protocol.format.folds``), and the removal of the index entries that they cover.

These tables are updated in place. An interrupted flush may leave rows for frames that are not indexed yet.
Those rows are true, because the frames are committed.

A new fold is *pending* until the compactor has counted the space that it frees. `purge` then deletes the covered entries.

    folds         (partition, session, after_frame, upto_frame) -> the other fields of `FoldEntry`, and is_pending
    fold_senders  (partition, session, sender_id, first_n) -> last_n, and the after_frame of the fold with these numbers
    fold_remains  (partition, session, journal_segment): the segment still has records whose entries are purged. A later
                  deletion of the session must erase their bodies
"""

import sqlite3
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

import msgpack

from trilogue.actors.index.entries import FoldEntry, ReadRecord
from trilogue.actors.index.recent import Recent
from trilogue.actors.index.rows import (
    AFTER_STREAMED,
    SLICE_ROWS,
    STREAMED_MARK,
    DiskIndexDamaged,
    Job,
    crc_of,
    insert,
    transaction,
)
from trilogue.actors.protocol.format.folds import FoldedNumbers, SenderRange
from trilogue.actors.protocol.format.records import Fold, Numbered, unpack_record
from trilogue.actors.protocol.ids import is_streamed
from trilogue.actors.protocol.name_filter import ABOVE_ALL_NAMES

AFTER_ALL: Final = (1 << 62, 0)
SCHEMA: Final = (
    "CREATE TABLE folds (partition INTEGER NOT NULL, session TEXT NOT NULL, after_frame INTEGER NOT NULL,"
    " upto_frame INTEGER NOT NULL, before INTEGER NOT NULL, frame INTEGER NOT NULL, start INTEGER NOT NULL,"
    " size INTEGER NOT NULL, record_crc INTEGER NOT NULL, crc INTEGER NOT NULL, is_pending INTEGER NOT NULL,"
    " PRIMARY KEY (partition, session, after_frame, upto_frame)) STRICT, WITHOUT ROWID",
    "CREATE INDEX pending_folds ON folds (partition) WHERE is_pending",
    "CREATE TABLE fold_senders (partition INTEGER NOT NULL, session TEXT NOT NULL, sender_id TEXT NOT NULL,"
    " first_n INTEGER NOT NULL, last_n INTEGER NOT NULL, after_frame INTEGER NOT NULL, crc INTEGER NOT NULL,"
    " PRIMARY KEY (partition, session, sender_id, first_n)) STRICT, WITHOUT ROWID",
    "CREATE TABLE fold_remains (partition INTEGER NOT NULL, session TEXT NOT NULL, journal_segment INTEGER NOT NULL,"
    " PRIMARY KEY (partition, session, journal_segment)) STRICT, WITHOUT ROWID",
    "CREATE INDEX remains_by_segment ON fold_remains (journal_segment)",
)
_FOLDS: Final = "SELECT session, after_frame, upto_frame, before, frame, start, size, record_crc, crc FROM folds"
_FOLD_BELOW: Final = (
    f"{_FOLDS} WHERE partition = ? AND session = ? AND (after_frame, upto_frame) < (?, ?)"
    " ORDER BY after_frame DESC, upto_frame DESC LIMIT 1"
)
_PENDING: Final = f"{_FOLDS} INDEXED BY pending_folds WHERE partition = ? AND is_pending AND frame <= ? LIMIT ?"
_SENDERS: Final = "SELECT sender_id, first_n, last_n, after_frame, crc FROM fold_senders WHERE partition = ?1 AND session = ?2"
_SENDER_BELOW: Final = f"{_SENDERS} AND sender_id < ?3 AND sender_id > ?4 ORDER BY sender_id DESC, first_n DESC LIMIT 1"
_NEWEST_OF_SENDER: Final = f"{_SENDERS} AND sender_id = ?3 ORDER BY first_n DESC LIMIT 1"
_NUMBERS: Final = (
    f"{_SENDERS} AND sender_id = ?3 AND first_n <= ?5 AND first_n >= coalesce((SELECT max(first_n) FROM fold_senders"
    " WHERE partition = ?1 AND session = ?2 AND sender_id = ?3 AND first_n <= ?4), 0)"
)
_COVERED: Final = {
    "trims": "number < :before",
    "edits": "frame <= :upto AND (NOT erases OR revision < 0)",
    "properties": "revision < (SELECT max(revision) FROM properties WHERE {own})",
}


class CountedFold(NamedTuple):
    """A pending fold, and the journal segments that have the records which it covers."""

    session: str
    entry: FoldEntry
    journal_segments: set[int]


class DiskFolds:
    """The folds in one index file."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self.partitions: set[int] = set()
        """The partitions that have folds."""
        found = -1
        while (found := self._next_partition(found)) >= 0:
            self.partitions.add(found)

    def _next_partition(self, after: int) -> int:
        query = "SELECT coalesce(min(partition), -1) FROM folds WHERE partition > ?"
        (found,) = self._database.execute(query, (after,)).fetchone()
        return int(found)

    # ------------------------------------------------------------------ reading

    def below(self, partition: int, session: str, bound: tuple[int, int]) -> FoldEntry | None:
        """Return the session's last fold whose (after_frame, upto_frame) is below `bound`."""
        return next((entry for _, entry in self._folds(_FOLD_BELOW, partition, session, *bound)), None)

    def pending(self, partition: int, upto: int, count: int) -> list[tuple[str, FoldEntry]]:
        """Return up to `count` pending folds from the frames up to `upto`, with their sessions."""
        return self._folds(_PENDING, partition, upto, count)

    def senders(self, partition: int, session: str, count: int) -> dict[str, int]:
        """Return up to `count` of the session's folded senders that are not streamed, each with its last folded number."""
        found: dict[str, int] = {}
        below = ABOVE_ALL_NAMES
        while len(found) < count and (rows := self._senders(_SENDER_BELOW, partition, session, below, AFTER_STREAMED)):
            [((below, _, last_n), _)] = rows
            found[below] = last_n
        return found

    def last_n(self, partition: int, session: str, sender_id: str) -> int:
        """Return the sender's last folded number, or 0."""
        return next((one.last_n for one, _ in self._senders(_NEWEST_OF_SENDER, partition, session, _marked(sender_id))), 0)

    def with_numbers(self, partition: int, session: str, wanted: SenderRange) -> list[int]:
        """Return the `after_frame` of each fold that may have some of these numbers."""
        rows = self._senders(_NUMBERS, partition, session, _marked(wanted.sender_id), wanted.first_n, wanted.last_n)
        return [after_frame for one, after_frame in rows if one.last_n >= wanted.first_n]

    def journal_segments(self, partition: int, session: str) -> list[int]:
        """Return the journal segments that may still have records of the session whose entries are purged."""
        query = "SELECT journal_segment FROM fold_remains WHERE partition = ? AND session = ?"
        return [one for (one,) in self._database.execute(query, (partition, session))]

    def _folds(self, query: str, partition: int, *arguments: Any) -> list[tuple[str, FoldEntry]]:
        return [(session, FoldEntry(*values)) for session, *values in self._rows(query, partition, (), arguments)]

    def _senders(self, query: str, partition: int, session: str, *arguments: Any) -> list[tuple[SenderRange, int]]:
        rows = self._rows(query, partition, (session,), (session, *arguments))
        return [(SenderRange(*values), after_frame) for *values, after_frame in rows]

    def _rows(self, query: str, partition: int, key: tuple[str, ...], arguments: tuple[Any, ...]) -> Iterator[list[Any]]:
        """Yield the rows of a query without their CRCs, which cover `key` and the other columns."""
        if partition in self.partitions:
            for *values, crc in self._database.execute(query, (partition, *arguments)).fetchall():
                if crc_of(*key, *values) != crc:
                    raise DiskIndexDamaged("a row of a fold fails its CRC")
                yield values

    # ------------------------------------------------------------------ writing

    def write(self, partition: int, folds: Sequence[tuple[str, FoldEntry]]) -> Job:
        """Add folds, which are in log order for each session."""
        rows: list[tuple[Any, ...]] = []
        senders: list[tuple[Any, ...]] = []
        for number, (session, entry) in enumerate(folds, 1):
            *values, _senders = entry
            after = entry.after_frame
            rows.append((partition, session, *values, crc_of(session, *values), 1))
            own = [(session, _marked(sender_id), first_n, last_n, after) for sender_id, first_n, last_n in entry.senders]
            senders += [(partition, *one, crc_of(*one)) for one in own]
            if len(rows) + len(senders) >= SLICE_ROWS or number == len(folds):
                with transaction(self._database):
                    insert(self._database, "REPLACE INTO folds", rows)
                    insert(self._database, "REPLACE INTO fold_senders", senders)
                self.partitions.add(partition)
                rows.clear()
                senders.clear()
                yield

    def purge(self, partition: int, folds: Sequence[CountedFold], segments: Sequence[int], tables: Collection[str]) -> None:
        """Delete the rows that pending folds cover in these index segments, and the folds that they supersede.

        `tables` are those in which the segments have any rows.
        """
        own = f"segment IN ({', '.join(map(str, segments))}) AND session = :session"
        its = "partition = :partition AND session = :session AND after_frame = :after"
        statements = [
            *(f"DELETE FROM {one} WHERE {own} AND {_COVERED[one].format(own=own)}" for one in _COVERED if one in tables),
            f"DELETE FROM folds WHERE {its} AND upto_frame < :upto",
            f"UPDATE folds SET is_pending = 0 WHERE {its} AND upto_frame = :upto",
        ]
        remains = [(partition, fold.session, one) for fold in folds for one in fold.journal_segments]
        insert(self._database, "INSERT OR IGNORE INTO fold_remains", remains)
        for session, entry, _ in folds:
            values = {"partition": partition, "session": session, "before": entry.before}
            values |= {"after": entry.after_frame, "upto": entry.upto_frame}
            for statement in statements:
                self._database.execute(statement, values)

    def compacted(self, journal_segment: int) -> None:
        """Note that a journal segment has lost its covered records."""
        self._database.execute("DELETE FROM fold_remains WHERE journal_segment = ?", (journal_segment,))

    def forget(self, partition: int) -> None:
        """Remove the partition's folds."""
        if partition in self.partitions:
            for table in ("fold_remains", "fold_senders", "folds"):
                self._database.execute(f"DELETE FROM {table} WHERE partition = ?", (partition,))
            self.partitions.discard(partition)


def _marked(sender_id: str) -> str:
    return STREAMED_MARK + sender_id if is_streamed(sender_id) else sender_id


class SessionFolds:
    """The folds of one partition's sessions. `in_memory` returns the parts of the index that are not on disk, oldest first."""

    def __init__(self, partition: int, disk: DiskFolds, in_memory: Callable[[], Iterable[Recent]]) -> None:
        self._partition = partition
        self._disk = disk
        self._in_memory = in_memory

    def _unflushed(self, session: str) -> list[FoldEntry]:
        return [entry for recent in self._in_memory() for entry in recent.folds.get(session, ())]

    def newest(self, session: str, bound: tuple[int, int] = AFTER_ALL) -> FoldEntry | None:
        """Return the session's last fold whose (after_frame, upto_frame) is below `bound`."""
        found = [entry for entry in self._unflushed(session) if (entry.after_frame, entry.upto_frame) < bound]
        if (flushed := self._disk.below(self._partition, session, bound)) is not None:
            found.append(flushed)
        return max(found, key=lambda entry: (entry.after_frame, entry.upto_frame), default=None)

    def senders(self, session: str, count: int) -> dict[str, int]:
        """Return the folded senders that are not streamed, with their last folded numbers: all, or at least `count`."""
        found = self._disk.senders(self._partition, session, count)
        for entry in self._unflushed(session):
            numbered = (one for one in entry.senders if not is_streamed(one.sender_id))
            found.update((one.sender_id, max(one.last_n, found.get(one.sender_id, 0))) for one in numbered)
        return found

    def last_n(self, session: str, sender_id: str) -> int:
        """Return the sender's last folded number, or 0."""
        unflushed = (one.last_n for entry in self._unflushed(session) for one in entry.senders if one.sender_id == sender_id)
        return max([self._disk.last_n(self._partition, session, sender_id), *unflushed])

    def originals(self, session: str, wanted: SenderRange, read: ReadRecord) -> Iterator[Numbered]:
        """Yield records without bodies for those of the wanted numbers that are folded."""
        starts = {*self._disk.with_numbers(self._partition, session, wanted)}
        for entry in self._unflushed(session):
            own = (one for one in entry.senders if one.sender_id == wanted.sender_id)
            if any(one.first_n <= wanted.last_n and wanted.first_n <= one.last_n for one in own):
                starts.add(entry.after_frame)
        for after_frame in sorted(starts):
            fold = read_fold(session, self.newest(session, (after_frame + 1, 0)), read)
            yield from FoldedNumbers.of(fold).originals(fold, *wanted)


def read_fold(session: str, entry: FoldEntry | None, read: ReadRecord) -> Fold:
    """Read a fold's record. Raises `DiskIndexDamaged` if the entry is missing or wrong."""
    fold = unpack_record(msgpack.unpackb(read(session, entry.place))) if entry is not None else None
    if entry is None or not isinstance(fold, Fold) or (fold.session, fold.upto_frame) != (session, entry.upto_frame):
        raise DiskIndexDamaged(f"another record is where a fold of session {session!r} should be")
    return fold
