"""Frees the disk space of trimmed messages by deciding which journal segments to compact, and when.

``reclaimable`` counts the reclaimable bytes of each segment. The compactor runs in small steps in the reader thread.

- *Worthwhile.* A segment is compacted when about a quarter of its current size is reclaimable. If its messages are trimmed
  gradually, it is compacted repeatedly and keeps shrinking. If a compaction saves too little space, the old segment is kept. A
  damaged segment is compacted as soon as all of its frames have been backfilled into later segments.
- *Committed frames only.* The indexes determine which messages are trimmed. A frame is compacted only if it is indexed and this
  store itself knows that it is committed. Other frames are left intact even if they are indexed, because the next writer may
  still need to replicate them.
- *Counted once.* The bytes that a trim makes reclaimable are counted once. The counts are stored in the index file and survive
  restarts. The counts are only estimates. If they are lost, everything is recounted.
- *Erasures.* A segment that contains an erased body is compacted even if that saves little space. If it is the last segment, it
  is closed first. Erasures are collected for `erase_every_ms` and handled together, to avoid rewriting a whole segment for each
  one. Backfill can bring an erased body back into the journal, so backfilled frames are checked too. The messages of a deleted
  session count as erased, and so do those of a dropped log, whose frames are removed whole.
- *Released logs.* The frames of a released log are removed in the same way, but only those before the release, because the
  store may have become a replica again.
- *Folds.* The records that a fold covers are counted from their index entries. Those entries are deleted once the counts are
  saved. Compaction then removes the records, and merges the emptied frames into spans.
- *Full stores.* While the store is full, a much smaller gain is worthwhile, and the last segment is closed for it if necessary.
  A compaction that has run out of space is repeated after `NO_SPACE_RETRY_S`.
- *Deferral.* A busy store defers a compaction that is merely worthwhile until it has written half a segment, or for
  `compaction_deferred_ms`. Retention and folding advance meanwhile, so one pass does the work of several. At most
  `DEFERRED_SEGMENTS_MAX` segments wait.
- *Obsolete frames.* A failover can leave *obsolete* frames, which no index covers. So a log's next erasure compacts their
  segments too. A frame that was never committed then loses all its bodies. A second copy of a committed frame is remembered,
  and erased with the first. It keeps its other bodies, because a replay may fall back on it after damage.

Compaction removes the records that later ones restate (``protocol.format.folds``):

- Only folds in the on-disk index count, and only frames before its last one change. So the index still matches the journal
  after a restart.
- A fold covers its session's runs, skips, aliases, trims and edits, and properties that have changed since. Erasures stay,
  because an export learns from them which rows to remove.
- The first run of a session with a long name stays. A division needs that name before it meets the internal sessions that have
  only its digest (``protocol.format.inherited_frames``).
- A fold is removed once another supersedes it, and a watermark once a later one removes as much.
- Nothing changes in a log without folds.
"""

import logging
from collections.abc import Callable, Generator, Iterable, Sequence
from functools import cache, partial
from itertools import islice
from time import monotonic
from typing import Any, Final

from trilogue.actors.index.disk_index import DiskIndex
from trilogue.actors.index.entries import FoldEntry
from trilogue.actors.index.folds import AFTER_ALL
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.journal.compaction import AsSpan, LeftOf, Moves
from trilogue.actors.journal.control_records import Position
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.reserve_file import NO_SPACE
from trilogue.actors.protocol.errors import Corrupt, Unavailable
from trilogue.actors.protocol.format import records
from trilogue.actors.protocol.format.compacted_frame import compact_frame, header_of
from trilogue.actors.protocol.format.folds import Link, Span, span_of, without_covered
from trilogue.actors.protocol.format.frames import ANY_FRAME_BYTES
from trilogue.actors.protocol.format.handler_sessions import plain_name
from trilogue.actors.protocol.format.records import EDIT, FIRST_SEQ, GONE, KIND, RUN, SKIP, Expiry, Fold, LowWatermark, Revised
from trilogue.actors.protocol.format.watermarks import removes_all_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.messages import Edit
from trilogue.actors.protocol.timing.log_clock import expiry_cutoff_us
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.store.contents import StoreContents
from trilogue.actors.store.frame_positions import FramePositions, MovedFrames
from trilogue.actors.store.reclaimable import GAIN_SHARE, HAS_ERASED, STEP_FRAMES, Reclaimable, has_erased
from trilogue.actors.store.rewrites import Rewrites

logger = logging.getLogger(__name__)

DEFERRED_SEGMENTS_MAX: Final = 2
STEP_FOLDS: Final = 8
END_OF_TIME_US: Final = 1 << 63
URGENT_GAIN_SHARE: Final = 32
NO_SPACE_RETRY_S: Final = 10.0
GAIN_BYTES_MIN: Final = 128 * 1024
"""The minimum number of reclaimable bytes that justifies a compaction, unless they are half of the segment."""
SMALL_GAIN_BYTES_MIN: Final = 4 * 1024


class FoldedRecords:
    """Removes the covered records from one log's frames, during one compaction. It may miss the newest folds."""

    def __init__(self, index: PartitionIndex, disk_index: DiskIndex) -> None:
        self._index = index
        newest = disk_index.newest(index.partition)
        self.below = newest.upto if newest is not None and index.partition in disk_index.folds.partitions else 0
        """Only the frames below this one may change or merge."""
        self._fold_below = cache(partial(disk_index.folds.below, index.partition))
        self._covered_upto: dict[str, int] = {}  # session -> the last frame that its folds cover

    def removed_from(self, frame_index: int, frame: bytes) -> bytes:
        """Return the frame without its covered records."""
        if frame_index >= self.below:
            return frame
        return without_covered(frame, partial(self._is_covered, frame_index), self._index.upto)

    def _flushed(self, session: str, bound: tuple[int, int] = AFTER_ALL) -> FoldEntry | None:
        """Return the last fold below `bound`, except those of a flush that has not finished."""
        fold = self._fold_below(session, bound)
        while fold is not None and fold.frame_index > self.below:
            fold = self._fold_below(session, (fold.after_frame, fold.upto_frame))
        return fold

    def _is_covered(self, frame_index: int, item: list[Any]) -> bool:
        kind = item[KIND]
        if kind in (records.EXPIRY, records.FLOOR, records.FOLD):
            return self._is_superseded(frame_index, item)
        if kind not in (RUN, records.KEYED, GONE, SKIP, records.ALIAS, records.TRIM, EDIT, records.REVISED, records.CLEARED):
            return False
        session = item[records.SESSION]
        if (upto := self._covered_upto.get(session)) is None:
            fold = self._flushed(session)
            upto = self._covered_upto[session] = fold.upto_frame if fold is not None else 0
        if frame_index > upto:
            return False
        if kind in (RUN, records.KEYED, GONE):
            return item[FIRST_SEQ] > 1 or plain_name(session) is session
        record = records.unpack_record(item)
        if isinstance(record, Revised):
            return record.properties.revision < self._index.properties(session).revision
        return not isinstance(record, Edit) or record.body is not None

    def _is_superseded(self, frame_index: int, item: list[Any]) -> bool:
        record = records.unpack_record(item)
        if isinstance(record, Fold):
            newest = self._flushed(record.session, (record.after_frame + 1, 0))
            return newest is not None and newest.after_frame == record.after_frame and newest.upto_frame > record.upto_frame
        if isinstance(record, LowWatermark):
            return record.upto < self._index.watermarks.floor
        newest_frame, rules = self._index.recent.newest_expiry
        return isinstance(record, Expiry) and frame_index < newest_frame and removes_all_of(rules, record.rules)


class Compactor:
    def __init__(
        self,
        journal: Journal,
        held: StoreContents,
        indexes: IndexManager,
        limits: Limits,
        compacted: Callable[[int], None],
        found_bad: Callable[[int, int, str], None],
        merged: Callable[[int, Sequence[Link]], None] | None = None,
    ) -> None:
        """`compacted` is called with the number of each compacted segment. `found_bad` is called with (partition, index,
        reason) for each damaged frame. `merged` gets a partition's new spans, and must pass them to `held.merge`."""
        self._merged = merged or held.merge
        self.segments_compacted = 0
        self.progress_bytes = 0  # The bytes freed, and the size of each segment that was rewritten for another reason.
        self.is_urgent = False  # True while the store is full.
        self.is_busy = False  # True while the store is writing.
        self._due_since: dict[int, tuple[float, int]] = {}  # segment -> (the time, the bytes written) when it became due
        self._deferred_s = limits.compaction_deferred_ms / 1000
        self._retry_at_s: float | None = None
        self._journal = journal
        self._held = held
        self._places = held.places
        self._indexes = indexes
        self._key_kept_us = limits.key_kept_us
        self._sizes: dict[int, int] = {}  # Caches the sizes of closed segments.
        self._compacted = compacted
        self._found_bad = found_bad
        self.damaged = {damage.segment for damage in journal.damage}
        """The segments that contain unreadable data. Any thread may add to this set."""
        self.reclaimable = Reclaimable(journal, held, indexes)
        self._gone_bytes = self.reclaimable.by_segment
        self._postponed: dict[int, int] = {}  # Reclaimable bytes of segments whose compaction failed; retried after a restart.
        self.dropped: set[int] = set()
        self.rewrites = Rewrites()
        self._hastened: set[int] = set()  # The segments for which a backup awaits a compaction that has not begun yet.
        self._jobs_done = 0
        self._noted: tuple[int, int] | None = None  # (jobs done, newest index segment) when the counts were last saved
        self._job: Generator[None] | None = None
        self._folded_in: dict[int, int] = {}  # partition -> the last flushed frame, once no fold up to it is pending
        self._erase_every_s = limits.erase_every_ms / 1000
        self._erase_at_s = 0.0
        self._erasing: set[int] = set()  # The segments that are now being compacted to remove erased bodies.

    @property
    def erases_upto(self) -> int:
        """The highest segment with erasures that are due, or 0. The store must close it, for its compaction. Thread-safe."""
        return max(self._erasing, default=0)

    def to_erase(self) -> set[int]:
        """Return the segments that still contain erased bodies, according to the indexes. Thread-safe."""
        counts = [*self._gone_bytes.copy().items(), *self._postponed.copy().items()]
        return self._erasing | {segment for segment, gone in counts if gone & HAS_ERASED}

    def hasten_erasures(self, partition: int, upto: int, segments: list[int] | None, deadline: float) -> list[int] | None:
        """Stop collecting erasures in these segments, or in all. Return those of them that still have erased bodies,
        or None if the partition's erasures up to frame `upto` are not counted by the deadline."""
        while self._job is None and monotonic() < deadline and self.reclaimable.count_step():
            pass
        if not self.reclaimable.is_counted(partition, upto):
            return None
        # A repeated request ignores later erasures, or it might never end. It only retries the compactions that have failed.
        counts = [*self._postponed.items(), *(self._gone_bytes.items() if segments is None else ())]
        self._hastened.update(one for one, gone in counts if gone & HAS_ERASED and (segments is None or one in segments))
        self._erasing = self._erasing | self._hastened
        return [segment for segment in self._erasing if segments is None or segment in segments]

    def work(self, deadline: float) -> bool:
        """Work until the deadline, and return True if more work remains."""
        while monotonic() < deadline:
            if self._job is None and not self.reclaimable.count_step():
                # Folds come first, so that one compaction frees all their space. Erasures do not wait for them.
                segment = self._due()
                if segment not in self._erasing and (folds := self._pending_folds()):
                    self._job = self._take_folds(*folds)
                elif segment is not None:
                    self._job = self._compact(segment)
                else:
                    self._note_counted()
                    return False
            if self._job is not None and next(self._job, self) is self:
                self._job = None
                self._jobs_done += 1
        return True

    def drop(self, log: int, segments: Iterable[int]) -> None:
        """Remove all frames of this log from the journal, beginning now. They lie in `segments`."""
        self.dropped.add(log)
        self.forget_counts(log)
        self.release(segments)

    def release(self, segments: Iterable[int]) -> None:
        """Remove the frames that a log had before its release, beginning now. They lie in `segments`."""
        for segment in segments:
            self.reclaimable.flag_erased(segment)
            self._erase_at_s = 0.0

    def forget_counts(self, log: int) -> None:
        """Forget how far the log's trims were counted, because its index is deleted."""
        self.reclaimable.forget(log)
        self._folded_in.pop(log, None)

    def reset(self) -> None:
        """Reset after the indexes were discarded: clear all counts and cancel the running job, which uses the old indexes."""
        if self._job is not None:
            self._job.close()
            self._job = None
        self.reclaimable.clear()
        self._postponed.clear()
        self._folded_in.clear()
        self._noted = None

    # ------------------------------------------------------------------ folds

    def _pending_folds(self) -> tuple[PartitionIndex, list[tuple[str, FoldEntry]]] | None:
        """Return a partition's index and some of its folds that are not counted yet, or None."""
        disk_index = self._indexes.disk_index
        for partition in disk_index.folds.partitions:
            index = self._indexes.indexes.get(partition)
            newest = disk_index.newest(partition)
            if index is not None and newest is not None and self._folded_in.get(partition) != newest.upto:
                if folds := disk_index.folds.pending(partition, newest.upto, STEP_FRAMES):
                    return index, folds
                self._folded_in[partition] = newest.upto
        return None

    def _take_folds(self, index: PartitionIndex, folds: list[tuple[str, FoldEntry]]) -> Generator[None]:
        """Count what these folds free, and delete the entries that they cover. On a full disk, wait for a flush."""
        upto = self._indexes.disk_index.newest(index.partition)
        counted = yield from self.reclaimable.count_folds(index, folds)
        is_saved = self._save_counts()
        for first in range(0, len(counted), STEP_FOLDS):
            if self._indexes.indexes.get(index.partition) is not index:
                return
            if not (is_saved and self._indexes.purge(index.partition, counted[first : first + STEP_FOLDS])):
                self._folded_in[index.partition] = upto.upto if upto is not None else 0
                return
            yield

    # ------------------------------------------------------------------ saving the counts, and choosing a segment

    def _note_counted(self) -> None:
        """Save the counts of reclaimable bytes. Call this only when all trims are counted and no compaction is running."""
        now = self._jobs_done, max((segment.id for segment in self._indexes.disk_index.segments), default=0)
        if now != self._noted and self.reclaimable.counted:
            self._save_counts()
            self._noted = now

    def _save_counts(self) -> bool:
        counts = self._gone_bytes | self._postponed
        flagged = {segment: counts.get(segment, 0) | HAS_ERASED for segment in self.to_erase()}
        return self._indexes.note_counted(self.reclaimable.counted, counts | flagged)

    def _due(self) -> int | None:
        journal = self._journal
        closed = journal.closed_segments()
        damaged = self.damaged.intersection(closed)
        if damaged and all(map(self._held.is_whole, self._held.partitions())):
            return min(damaged)
        self._make_room(len(closed) + 1)
        if (waiting := self.to_erase()) and monotonic() >= self._erase_at_s:
            self._erasing = waiting
            self._erase_at_s = monotonic() + self._erase_every_s
        if ready := self._erasing.intersection(closed):
            return min(ready)
        counts = ((one, gone % HAS_ERASED) for one, gone in self._gone_bytes.items() if one in closed)
        due = (one for one, gone in counts if gone >= self._gain_bytes(0) and self._is_worthwhile(one))
        first = [*islice(due, DEFERRED_SEGMENTS_MAX + 1)]
        deferred = [*filter(self._is_deferred, first)] if len(first) <= DEFERRED_SEGMENTS_MAX else []
        return next((one for one in first if one not in deferred), None)

    def _is_deferred(self, segment: int) -> bool:
        """Return whether a busy store still waits with this compaction."""
        journal = self._journal
        since_s, since_bytes = self._due_since.setdefault(segment, (monotonic(), journal.bytes_written))
        is_recent = (
            monotonic() < since_s + self._deferred_s and journal.bytes_written < since_bytes + journal.segment_bytes // 2
        )
        return is_recent and self.is_busy and not self.is_urgent

    def _make_room(self, last_segment: int) -> None:
        if self._retry_at_s is not None and monotonic() >= self._retry_at_s:
            self._retry_at_s = None
            while self._postponed:
                segment, gone = self._postponed.popitem()
                self._gone_bytes[segment] = (self._gone_bytes.get(segment, 0) + gone % HAS_ERASED) | (gone & HAS_ERASED)
        gone = self._gone_bytes.get(last_segment, 0) % HAS_ERASED
        if self.is_urgent and gone >= self._gain_bytes(self._journal.segment_bytes):
            self._erasing = self._erasing | {last_segment}

    def _is_worthwhile(self, segment: int) -> bool:
        if segment not in self._sizes:
            self._sizes[segment] = self._journal.size_of(segment)
        size = self._sizes[segment]
        return min(size, self._gone_bytes[segment] % HAS_ERASED) >= self._gain_bytes(size)

    def _gain_bytes(self, size_bytes: int) -> int:
        share = URGENT_GAIN_SHARE if self.is_urgent else GAIN_SHARE
        least = min(GAIN_BYTES_MIN, max(SMALL_GAIN_BYTES_MIN, size_bytes // 2))
        return min(max(least, size_bytes // share), self._journal.segment_bytes // GAIN_SHARE)

    # ------------------------------------------------------------------ one segment

    def _compact(self, segment: int) -> Generator[None]:
        gone_bytes = self._gone_bytes.pop(segment, 0) | (self._postponed.pop(segment, 0) & HAS_ERASED)
        self._hastened.discard(segment)
        self._due_since.pop(segment, None)
        if gone_bytes & HAS_ERASED:
            self._erasing = self._erasing | {segment}
        if gone_bytes & HAS_ERASED or segment in self.damaged:
            self.progress_bytes += self._journal.segment_bytes
        yield from self._rewrite(segment, gone_bytes)
        self._erasing = (self._erasing - {segment}) | self._hastened
        if gone_bytes & HAS_ERASED and not self._erasing:
            self._journal.discard_replaced()

    def _rewrite(self, segment: int, gone_bytes: int) -> Generator[None]:
        journal = self._journal
        erases = bool(gone_bytes & HAS_ERASED)
        folded = cache(lambda index: FoldedRecords(index, self._indexes.disk_index))
        left_of = self.rewrites.watching(self._left_of(erases, folded))
        compaction = journal.compaction(segment, left_of, self._is_record_at, self._as_span(folded))
        moves = compaction.moves
        try:
            yield from compaction.write()
            if compaction.gaps and self._lacks(segment, moves):
                compaction.give_up()
                self._postponed[segment] = gone_bytes
                return
            if (
                compaction.freed_bytes < self._gain_bytes(self._sizes.get(segment, 0)) // 2
                and not compaction.gaps
                and not erases
            ):
                compaction.give_up()
                self._gone_bytes[segment] = self._gone_bytes.get(segment, 0) + max(0, compaction.freed_bytes)
                self.damaged.discard(segment)  # The segment turned out to be fully readable.
                return
            ready: list[tuple[FramePositions, MovedFrames]] = []
            for partition in moves.partitions:
                places = self._places[partition]
                for some in places.prepare(segment, moves.of(partition)):
                    ready.append((places, some))
                    yield
            compaction.take_place()
        except (Corrupt, OSError, Unavailable) as error:
            compaction.give_up()
            self._postponed[segment] = gone_bytes
            self.damaged.discard(segment)
            if isinstance(error, OSError) and error.errno in NO_SPACE:
                self._retry_at_s = monotonic() + NO_SPACE_RETRY_S
            logger.warning("segment %d of the journal is not compacted: %s", segment, error)
            return
        except BaseException:
            compaction.give_up()
            raise
        for places, some in ready:
            places.move(some)
        for partition, spans in compaction.spans.items():
            spans.sort()
            self._places[partition].merge([(span.first, span.last) for span in spans])
            self._merged(partition, spans)
        self.damaged.discard(segment)
        self._sizes.pop(segment, None)
        journal.freed_bytes += compaction.freed_bytes
        self.progress_bytes += compaction.freed_bytes
        self.segments_compacted += 1
        self._indexes.compacted(segment)
        self.rewrites.took_place(segment)
        self._compacted(segment)
        done = "erased messages are gone from it" if erases else f"{compaction.freed_bytes} bytes were freed"
        logger.info("segment %d of the journal is compacted: %s", segment, done)

    def _is_record_at(self, partition: int, frame_index: int, location: Position) -> bool:
        places = self._places.get(partition)
        return places is not None and places.at(frame_index) == location

    def _was_never_committed(self, frame: bytes) -> bool:
        """Return whether a committed frame proves that this one is no part of its log."""
        header = header_of(frame, ANY_FRAME_BYTES)
        state = self._held.state.partition(header.partition)
        if (committed := state.crc_and_epoch_at(min(header.index, state.committed_upto))) is None:
            return False
        crc, epoch = committed
        return crc != header.header_crc if header.index <= state.committed_upto else header.epoch < epoch

    def _lacks(self, segment: int, moves: Moves) -> bool:
        """Report this segment's unreadable frames for backfill if the store still needs them. Return True if there are any."""
        lacks = False
        for partition, places in list(self._places.items()):
            read = {index for index, *_ in moves.of(partition)} if partition in moves.partitions else set()
            for frame_index in places.in_segment(segment):
                if frame_index not in read:
                    lacks = True
                    self._found_bad(partition, frame_index, f"it was in an unreadable part of segment {segment}")
        return lacks

    def _as_span(self, folded: Callable[[PartitionIndex], FoldedRecords]) -> AsSpan:

        def as_span(partition: int, frame_index: int, location: Position, frame: bytes) -> Span | None:
            index = self._indexes.indexes.get(partition)
            if index is None or frame_index >= min(folded(index).below, self._held.committed_upto(partition)):
                return None
            return span_of(frame) if self._is_record_at(partition, frame_index, location) else None

        return as_span

    def _left_of(self, erases: bool, folded: Callable[[PartitionIndex], FoldedRecords]) -> LeftOf:
        """Return what compacts a frame. It leaves unindexed frames alone, and changes an obsolete one only for an erasure."""
        gone: dict[int, Callable[[int, list[Any]], bool]] = {}
        released_in = self._journal.released_in.copy()  # A segment must lose all of a log's frames, or none.

        def left_of(partition: int, frame_index: int, location: Position, frame: bytes) -> bytes:
            if partition in self.dropped or location.segment < released_in.get(partition, 0):
                return b""
            index = self._indexes.indexes.get(partition)
            is_held = self._is_record_at(partition, frame_index, location)
            if index is None or not (is_held or erases):
                return frame
            if not is_held:
                if self._was_never_committed(frame):
                    return compact_frame(frame, lambda _: True, END_OF_TIME_US, _all_seqs)
                self.reclaimable.duplicates.setdefault(partition, {}).setdefault(frame_index, set()).add(location.segment)
            if frame_index > min(index.upto, self._held.committed_upto(partition)):
                if frame_index <= index.upto and has_erased(index, frame):
                    self._postponed[location.segment] = HAS_ERASED
                return frame
            if partition not in gone:
                gone[partition] = index.gone()
            is_gone = gone[partition]
            recent = index.recent
            keys_from_us = expiry_cutoff_us(recent.jumps, recent.last_stored_at_us, wall_us(), self._key_kept_us)
            erased = index.erased_or_deleted if erases else index.erased
            frame = folded(index).removed_from(frame_index, frame) if is_held else frame
            return compact_frame(
                frame,
                lambda item: is_held and is_gone(frame_index, item),
                keys_from_us,
                erased,
                lambda session: self._indexes.keys_released_upto(partition, session, keys_from_us),
            )

        return left_of


def _all_seqs(item: list[Any]) -> Sequence[int]:
    return [Edit._make(item).seq] if item[KIND] == EDIT else range(item[FIRST_SEQ], item[FIRST_SEQ] + len(item[records.BODIES]))
