"""Manages the indexes of all partitions of one store and the on-disk index that they share (``disk_index``).

Only `status` is thread-safe.

- *Bounded memory.* Together, the in-memory indexes use about `index_recent_bytes_max` bytes, or twice that during a flush. When
  they reach the limit, the largest index is flushed to disk, and indexing pauses until memory is available.
- *Matching the journal.* A partition's on-disk index is used if its last frame matches the journal's frame at that index.
  Frames form a chain, so all earlier frames then match too.
- *Damage and full disks.* A damaged on-disk index is deleted and rebuilt from the journal. If the disk is full, the file is
  left unchanged, new entries stay in memory, and the flush is retried. If no file can be created, the SQLite database is kept
  in memory.
- *Saved counts.* The compactor counts how many bytes it could reclaim, and saves these counts in the index file. For each
  partition, it also saves the frame up to which it has counted. The saved counts are reused only if the journal still holds
  that frame, and the on-disk index does not extend past it. The trims in later frames are then reported to the compactor again.
- *Early flushes.* Folds free space only once they are flushed. So a busy store flushes an index with folds early, if its
  sessions have enough entries to make that cheap.
"""

import contextlib
import logging
import sqlite3
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from time import monotonic

import msgpack

from trilogue.actors.index.call_keys import CallKeys
from trilogue.actors.index.disk_index import FILE, DiskIndex, DiskIndexDamaged, remove
from trilogue.actors.index.disk_writer import DiskIndexWriter
from trilogue.actors.index.entries import RecordLocation
from trilogue.actors.index.folds import CountedFold
from trilogue.actors.index.partition import SEQ_END, PartitionIndex, ReadFrame
from trilogue.actors.index.rows import Job
from trilogue.actors.index.stored_runs import StoredRuns
from trilogue.actors.protocol.format.handler_sessions import may_be_actor
from trilogue.actors.protocol.format.watermarks import Watermarks
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.status import IndexStatus

logger = logging.getLogger(__name__)

type CrcAt = Callable[[int, int], int | None]
"""(partition, index) -> the CRC of that frame in the journal, or None if the frame is missing."""

RETRY_S = 10.0
IDLE_FLUSH_S = 60.0
"""An idle store writes new index entries to disk at this interval, however few there are."""
EARLY_FLUSH_SHARE = 8
EARLY_FLUSH_SESSION_BYTES_MIN = 1536
"""An early flush is due from 1 / EARLY_FLUSH_SHARE of an index's memory on, if its average session takes this much."""
OVERDUE_MERGES_MAX = 4


class IndexManager:
    """The indexes of one store. `directory` is None for tests that need no file."""

    def __init__(
        self, directory: Path | None, mark: str, crc_at: CrcAt, limits: Limits, clock: Callable[[], float] | None = None
    ) -> None:
        self._path = directory / FILE if directory is not None else None
        self._mark = mark
        self._crc_at = crc_at
        self._limits = limits
        self._clock = clock or monotonic
        self.indexes: dict[int, PartitionIndex] = {}
        # Reads a record of a partition. The store's reader sets it.
        self.read_record: Callable[[int, str, RecordLocation], bytes] | None = None
        self.rebuilds = 0
        self.write_error = ""  # The reason why the on-disk index cannot be written.
        self.begin_with(self._opened())

    def _opened(self) -> DiskIndex:
        try:
            return DiskIndex.open(self._path, self._mark, self._limits)
        except (sqlite3.Error, OSError) as error:
            self.write_error = f"no {FILE}: {error}"
            logger.warning("the index is kept only in memory until the store restarts: %s", error)
            return DiskIndex.open(None, self._mark, self._limits)

    def begin_with(self, disk_index: DiskIndex) -> None:
        """Switch to this on-disk index and discard all in-memory state."""
        self.disk_index = disk_index
        self._segments = DiskIndexWriter(disk_index, self._limits, self.keys_released_upto)
        self._call_keys: CallKeys | None = None
        self._stored = StoredRuns(self._limits.index_decoded_bytes_max)
        self._writing: PartitionIndex | None = None
        self._flush: Job | None = None
        self._tidying: Job | None = None
        self._tried_at = -RETRY_S
        self._wrote_at = -IDLE_FLUSH_S
        self.indexes.clear()

    def close(self) -> None:
        self.disk_index.close()

    def of(self, partition: int) -> PartitionIndex:
        """Return the partition's index. The first call validates the on-disk index against the journal."""
        index = self.indexes.get(partition)
        if index is None:
            newest = self.disk_index.newest(partition)
            if newest is not None and self._crc_at(partition, newest.upto) != newest.frame_crc:
                logger.warning("the index of partition %d does not match the journal: it is rebuilt", partition)
                self._segments.forget(partition)
                self._tidying = None
            elif newest is None:
                self.disk_index.folds.forget(partition)  # An interrupted flush may have left some.
            read = partial(self._read, partition)
            index = self.indexes[partition] = PartitionIndex(partition, self.disk_index, self._stored, read)
        return index

    def _read(self, partition: int, session: str, location: RecordLocation) -> bytes:
        assert self.read_record is not None
        return self.read_record(partition, session, location)

    def known(self, partition: int) -> PartitionIndex | None:
        """Like `of`, but never start a rebuild: return None if the index is not loaded and has no valid data on disk."""
        newest = self.disk_index.newest(partition)
        if partition not in self.indexes and (newest is None or self._crc_at(partition, newest.upto) != newest.frame_crc):
            return None
        return self.of(partition)

    def keys_released_upto(self, partition: int, session: str, over_us: int) -> int:
        if self.read_record is None or not may_be_actor(session):
            return SEQ_END
        if (index := self.known(partition)) is None or index.recent.whole_from > index.upto:
            return 0
        if self._call_keys is None or not self._call_keys.is_valid_for(index):
            self._call_keys = CallKeys(index, partial(self.read_record, partition))
        return self._call_keys.dropped_upto(session, over_us)

    def drop(self, partition: int) -> None:
        if self._writing is not None and self._writing.partition == partition:
            self._writing = self._flush = None
        self.indexes.pop(partition, None)
        self._call_keys = None
        self._stored.forget(partition)
        if self.disk_index.newest(partition) is not None:
            self._segments.forget(partition)
            self._tidying = None

    def discard(self, reason: object) -> None:
        """Discard all indexes, so that they are rebuilt from the journal."""
        logger.error("the index is rebuilt from the journal: %s", reason)
        self.rebuilds += 1
        self.disk_index.close()
        if self._path is not None:
            with contextlib.suppress(OSError):
                remove(self._path)
        self.begin_with(self._opened())

    # ------------------------------------------------------------------ indexing and flushing

    def advance(self, partition: int, upto: int, read_frame: ReadFrame, deadline: float) -> bool:
        """Index committed frames up to `upto` until the deadline. Return True if `upto` was reached."""
        index = self.of(partition)
        while index.upto < upto:
            if self._clock() >= deadline:
                return False
            if self._is_full():
                self._write_a_little(deadline)
                continue
            self._take_until_full(index, upto, read_frame, deadline)
        return True

    def _take_until_full(self, index: PartitionIndex, upto: int, read_frame: ReadFrame, deadline: float) -> None:
        """Index at least one frame, and more while time and memory allow."""
        recent = index.recent
        clock = self._clock
        full_bytes = self._limits.index_recent_bytes_max - self._recent_bytes() + recent.size_bytes
        while True:
            index.take(read_frame(recent.upto + 1))
            if recent.upto >= upto or recent.size_bytes >= full_bytes or clock() >= deadline:
                return

    def tidy(self, deadline: float, *, rest: bool) -> bool:
        """Flush and merge until the deadline, and return whether work remains. With `rest`, flush nearly all entries."""
        while self._clock() < deadline:
            if self._flush is not None or self._is_full() or self._flushed_early() or (rest and self._is_worth_writing()):
                if not self._write_a_little(deadline):
                    return False
            elif not self._merge_step():
                return False
        return True

    @property
    def merges_lag(self) -> bool:
        """Whether flushes have left merges so little time that a partition's segments pile up."""
        flushed = Counter(one.partition for one in self.disk_index.segments if not one.level)
        most = OVERDUE_MERGES_MAX * self._limits.index_merge_segments_max
        return max(flushed.values(), default=0) > most and not self.write_error

    def _flushed_early(self) -> PartitionIndex | None:
        for index in self.indexes.values():
            recent = index.recent
            if recent.folds and recent.size_bytes >= EARLY_FLUSH_SESSION_BYTES_MIN * len(recent.sessions.entries):
                least_bytes = self._limits.index_recent_bytes_max // EARLY_FLUSH_SHARE // len(self.indexes)
                if recent.size_bytes >= least_bytes and self._may_write():
                    return index
        return None

    def _recent_bytes(self) -> int:
        return sum(index.recent.size_bytes for index in list(self.indexes.values()))

    def _is_full(self) -> bool:
        """Return True if index entries must be flushed before more frames are indexed. Always False while the disk is full."""
        return self._recent_bytes() >= self._limits.index_recent_bytes_max and self._may_write()

    def _is_worth_writing(self) -> bool:
        """Even a small flush is useful: if the journal later loses a frame, the index still has its seqs and numbers."""
        size = self._recent_bytes()
        is_due = size > 0 and self._clock() >= self._wrote_at + IDLE_FLUSH_S
        is_due = is_due or any(index.recent.folds for index in self.indexes.values())  # They free space only once flushed.
        return (is_due or size >= self._limits.index_resting_bytes_max) and self._may_write()

    def _may_write(self) -> bool:
        return self._flush is not None or self._clock() >= self._tried_at + RETRY_S

    def _write_a_little(self, deadline: float) -> bool:
        """Continue the current flush, or start flushing the largest in-memory index. Return False if the disk is full."""
        try:
            if self._flush is None:
                largest = max(self.indexes.values(), key=lambda one: one.recent.size_bytes)
                index = self._writing or self._flushed_early() or largest
                recent = index.leaving or index.leave()
                self._flush = self._segments.flush(index.partition, recent)
                self._writing = index
            while self._clock() < deadline:
                if next(self._flush, self) is self:
                    assert self._writing is not None
                    self._writing.left()
                    self._writing = self._flush = None
                    self._wrote_at = self._clock()
                    self.write_error = self.write_error if self.disk_index.path is None else ""
                    break
        except sqlite3.OperationalError as error:
            self._on_write_error(error)
            return False
        return True

    def _merge_step(self) -> bool:
        """Do one step of an index segment merge, or delete some old rows. Return False if there is nothing to do."""
        try:
            if self._tidying is None:
                self._tidying = self._segments.sweep() or self._segments.merge() or self._segments.shrink()
            if self._tidying is None or not self._may_write():
                return False
            if next(self._tidying, self) is self:
                self._tidying = None
        except sqlite3.OperationalError as error:
            self._tidying = None
            self._on_write_error(error)
            return False
        return True

    def _on_write_error(self, error: sqlite3.OperationalError) -> None:
        if not self.write_error:
            logger.warning("the index cannot be written: %s; will retry", error)
        self.write_error = str(error)
        self._flush = None
        self._tried_at = self._clock()

    # ------------------------------------------------------------------ the compactor's counts

    def note_counted(self, counted: Mapping[int, tuple[int, Watermarks]], gone_bytes: Mapping[int, int]) -> bool:
        """Save the compactor's counts, and return True. Return False if the disk is full.

        `gone_bytes` maps each journal segment to its reclaimable bytes. `counted` maps each partition to the point up to which
        its trims are included in those bytes, as (frame index, watermarks).
        """
        rows = [(partition, upto, self._crc_at(partition, upto) or 0, *marks) for partition, (upto, marks) in counted.items()]
        values: bytes = msgpack.packb([rows, list(gone_bytes.items())])
        with contextlib.suppress(sqlite3.OperationalError):
            self._segments.note_counted(values)
            return True
        return False

    def purge(self, partition: int, folds: list[CountedFold]) -> bool:
        """Delete the entries that pending folds cover, and note their journal segments. Return False if the disk is full."""
        with contextlib.suppress(sqlite3.OperationalError):
            self._segments.purge(partition, folds)
            return True
        return False

    def compacted(self, journal_segment: int) -> None:
        """Note that a journal segment no longer has the records whose entries were purged."""
        with contextlib.suppress(sqlite3.OperationalError):
            self.disk_index.folds.compacted(journal_segment)

    def counted(self) -> tuple[dict[int, tuple[int, Watermarks]], dict[int, int]]:
        """Return the compactor's counts saved by `note_counted`, omitting those that no longer match the journal."""
        try:
            values = self.disk_index.counted()
        except (DiskIndexDamaged, sqlite3.Error) as damage:
            self.discard(damage)
            values = None
        rows, gone_bytes = msgpack.unpackb(values) if values is not None else ([], [])
        counted = {}
        for partition, upto, crc, floor, expiries in rows:
            newest = self.disk_index.newest(partition)
            if crc == self._crc_at(partition, upto) and (newest is None or newest.upto <= upto):
                counted[partition] = upto, Watermarks.of(floor, expiries)
        return counted, dict(gone_bytes)

    # ------------------------------------------------------------------ status

    def status(self) -> IndexStatus:
        return {
            "indexed_upto": {partition: index.upto for partition, index in sorted(self.indexes.copy().items())},
            "memory_bytes": sum(index.size_bytes for index in self.indexes.copy().values()),
            "catalogue_bytes": self.disk_index.size_bytes,
            "segments": len(self.disk_index.segments),
            "rebuilds": self.rebuilds,
            "trouble": self.write_error,
        }
