"""The indexes of all partitions of one store, and the file that they share (``catalogue``).

One thread uses them; any thread may call `status`.

1. The parts in memory take about `index_recent_bytes_max` in all, and as much again while they are written. When they would
   take more, the largest one is written to the file, and no more frames are taken in until there is room.
2. The catalogue is used for a partition if its last frame is the one that the journal has there: frames form a chain, so all
   before it are the same, too.
3. A damaged catalogue is removed, and made again from the journal. If the disk is full, the file stays as it is, new entries
   stay in memory, and writing is tried again. If no file can be made at all, the catalogue is in memory.
4. Work is done in slices: each call ends soon after its deadline.
5. The compactor's counts are used for a partition if they go up to a frame that the journal has, and at least as far as the
   catalogue. The indexes report later trims again.
"""

from __future__ import annotations

import contextlib
import logging
import sqlite3
from collections.abc import Callable, Mapping
from pathlib import Path
from time import monotonic
from typing import Any

import msgpack

from trilogue.actors.index.catalogue import FILE, Catalogue, CatalogueDamaged, Job, Segments, remove
from trilogue.actors.index.partition import PartitionIndex, ReadFrame
from trilogue.actors.protocol.limits import Limits

logger = logging.getLogger(__name__)

CrcAt = Callable[[int, int], int | None]
"""(partition, index) -> the CRC of that frame in the journal; None if it is not there."""

TRY_AGAIN_S = 10.0
WRITE_LITTLE_S = 60.0
"""So often a store at rest writes new entries to the file, however few they are."""


class IndexKeeper:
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
        self.rebuilds = 0
        self.trouble = ""  # why the catalogue cannot be written
        self.begin_with(self._opened())

    def _opened(self) -> Catalogue:
        try:
            return Catalogue.open(self._path, self._mark)
        except (sqlite3.Error, OSError) as error:
            self.trouble = f"no {FILE}: {error}"
            logger.warning("the index is kept in memory alone until the store starts again: %s", error)
            return Catalogue.open(None, self._mark)

    def begin_with(self, catalogue: Catalogue) -> None:
        """Use this catalogue, and forget all that is in memory."""
        self.catalogue = catalogue
        self._segments = Segments(catalogue, self._limits)
        self._writing: PartitionIndex | None = None
        self._flush: Job | None = None
        self._tidying: Job | None = None
        self._tried_at = -TRY_AGAIN_S
        self._wrote_at = -WRITE_LITTLE_S
        self.indexes.clear()

    def close(self) -> None:
        """Close the file."""
        self.catalogue.close()

    def of(self, partition: int) -> PartitionIndex:
        """The partition's index. The first call compares the catalogue with the journal (rule 2)."""
        index = self.indexes.get(partition)
        if index is None:
            newest = self.catalogue.newest(partition)
            if newest is not None and self._crc_at(partition, newest.upto) != newest.frame_crc:
                logger.warning("the index of partition %d is of other frames: it is made anew", partition)
                self._segments.forget(partition)
                self._tidying = None
            index = self.indexes[partition] = PartitionIndex(partition, self.catalogue)
        return index

    def known(self, partition: int) -> PartitionIndex | None:
        """The partition's index, also while the journal has holes; None if it cannot be relied on."""
        newest = self.catalogue.newest(partition)
        if partition not in self.indexes and (newest is None or self._crc_at(partition, newest.upto) != newest.frame_crc):
            return None
        return self.of(partition)

    def discard(self, reason: object) -> None:
        """Throw all indexes away, and make them again from the journal (rule 3)."""
        logger.error("the index is made anew from the journal: %s", reason)
        self.rebuilds += 1
        self.catalogue.close()
        if self._path is not None:
            with contextlib.suppress(OSError):
                remove(self._path)
        self.begin_with(self._opened())

    # ------------------------------------------------------------------ taking in, and making room

    def advance(self, partition: int, upto: int, read_frame: ReadFrame, deadline: float) -> bool:
        """Take committed frames in, up to `upto`, until the deadline. Returns whether all are in."""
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
        """Take in at least one frame, and further ones while there is time and memory."""
        recent, clock = index.recent, self._clock
        full_bytes = self._limits.index_recent_bytes_max - self._recent_bytes() + recent.size_bytes
        while True:
            index.catch_up(recent.upto + 1, read_frame)
            if recent.upto >= upto or recent.size_bytes >= full_bytes or clock() >= deadline:
                return

    def tidy(self, deadline: float, *, rest: bool) -> bool:
        """Write and merge what is due, until the deadline. Returns whether there is more. `rest`: the store has nothing else to
        do, so write nearly all to the file."""
        while self._clock() < deadline:
            if self._flush is not None or self._is_full() or (rest and self._is_worth_writing()):
                if not self._write_a_little(deadline):
                    return False
            elif not self._merge_a_little():
                return False
        return True

    def _recent_bytes(self) -> int:
        return sum(index.recent.size_bytes for index in list(self.indexes.values()))

    def _is_full(self) -> bool:
        """Whether entries must be written to the file before more are taken in. No while the disk is full."""
        return self._recent_bytes() >= self._limits.index_recent_bytes_max and self._may_write()

    def _is_worth_writing(self) -> bool:
        """Whether a store at rest should write now. In time also a few entries: if a frame is lost, they know its numbers."""
        size = self._recent_bytes()
        is_due = size > 0 and self._clock() >= self._wrote_at + WRITE_LITTLE_S
        return (is_due or size >= self._limits.index_resting_bytes_max) and self._may_write()

    def _may_write(self) -> bool:
        return self._flush is not None or self._clock() >= self._tried_at + TRY_AGAIN_S

    def _write_a_little(self, deadline: float) -> bool:
        """Go on writing, or begin with the largest partition. Returns false if the disk is full."""
        try:
            if self._flush is None:
                index = self._writing or max(self.indexes.values(), key=lambda one: one.recent.size_bytes)
                recent = index.leaving or index.leave()
                self._writing, self._flush = index, self._segments.flush(index.partition, recent)
            while self._clock() < deadline:
                if next(self._flush, self) is self:
                    assert self._writing is not None
                    self._writing.left()
                    self._writing = self._flush = None
                    self._wrote_at = self._clock()
                    self.trouble = self.trouble if self.catalogue.path is None else ""
                    break
        except sqlite3.OperationalError as error:
            self._not_written(error)
            return False
        return True

    def _merge_a_little(self) -> bool:
        """Go on merging, or removing old rows. Returns false if there is nothing to do."""
        try:
            if self._tidying is None:
                self._tidying = self._segments.sweep() or self._segments.merge() or self._segments.shrink()
            if self._tidying is None or not self._may_write():
                return False
            if next(self._tidying, self) is self:
                self._tidying = None
        except sqlite3.OperationalError as error:
            self._tidying = None
            self._not_written(error)
            return False
        return True

    def _not_written(self, error: sqlite3.OperationalError) -> None:
        if not self.trouble:
            logger.warning("the index cannot be written: %s; it is tried again", error)
        self.trouble, self._flush, self._tried_at = str(error), None, self._clock()

    # ------------------------------------------------------------------ the compactor's counts

    def note_counted(self, counted: Mapping[int, tuple[int, int]], gone_bytes: Mapping[int, int]) -> None:
        """Write the compactor's counts down: `counted` says for each partition up to which frame trims were counted, and up to
        which floor; `gone_bytes` how much is gone in each segment of the journal. Does nothing if the disk is full."""
        rows = [(partition, upto, self._crc_at(partition, upto) or 0, floor) for partition, (upto, floor) in counted.items()]
        says: bytes = msgpack.packb([rows, list(gone_bytes.items())])
        with contextlib.suppress(sqlite3.OperationalError):
            self._segments.note_counted(says)

    def counted(self) -> tuple[dict[int, tuple[int, int]], dict[int, int]]:
        """The counts from `note_counted`, as far as they can be used (rule 5)."""
        try:
            says = self.catalogue.counted()
        except (CatalogueDamaged, sqlite3.Error) as damage:
            self.discard(damage)
            says = None
        rows, gone_bytes = msgpack.unpackb(says) if says is not None else ([], [])
        counted = {}
        for partition, upto, crc, floor in rows:
            newest = self.catalogue.newest(partition)
            if crc == self._crc_at(partition, upto) and (newest is None or newest.upto <= upto):
                counted[partition] = upto, floor
        return counted, dict(gone_bytes)

    # ------------------------------------------------------------------ for people

    def status(self) -> dict[str, Any]:
        """Its state. Any thread may ask."""
        return {
            "indexed_upto": {partition: index.upto for partition, index in sorted(self.indexes.copy().items())},
            "memory_bytes": sum(index.size_bytes for index in self.indexes.copy().values()),
            "catalogue_bytes": self.catalogue.size_bytes,
            "segments": len(self.catalogue.segments),
            "rebuilds": self.rebuilds,
            "trouble": self.trouble,
        }


__all__ = ["CatalogueDamaged", "CrcAt", "IndexKeeper"]
