"""Frees the disk space of trimmed messages by deciding which journal segments to compact, and when.

The compactor counts the reclaimable bytes of each segment. It runs in small steps in the reader thread. Rules:

1. A segment is compacted when about a quarter of its current size is reclaimable. If its messages are trimmed gradually, it is
   compacted repeatedly and keeps shrinking. If a compaction saves too little space, the old segment is kept. A damaged segment
   is compacted as soon as all of its frames have been backfilled into later segments.
2. The indexes determine which messages are trimmed. A frame is compacted only if it is indexed and this store itself knows that
   it is committed. Other frames are left intact even if they are indexed, because the next writer may still need to replicate
   them.
3. The bytes that a trim makes reclaimable are counted once. The counts are stored in the index file and survive restarts. The
   counts are only estimates. If they are lost, everything is recounted.
4. A segment that contains an erased body is compacted even if that saves little space. If it is the last segment, it is closed
   first. Erasures are collected for `erase_every_ms` and handled together, to avoid rewriting a whole segment for each one.
   Backfill can bring an erased body back into the journal, so backfilled frames are checked too. The messages of a deleted
   session count as erased, and so do those of a dropped log, whose frames are removed whole.
5. The frames of a released log are removed in the same way, but only from the segments before the release, because the store
   may have become a replica again.
6. The records that a fold covers are counted from their index entries. Those entries are deleted once the counts are saved.
   Compaction then removes the records (``folded_records``), and merges the emptied frames into spans.
7. While the store is full, a much smaller gain is worthwhile, and the last segment is closed for it if necessary. A compaction
   that has run out of space is repeated after `NO_SPACE_RETRY_S`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Sequence
from functools import cache
from itertools import islice
from time import monotonic
from typing import Any, Final

from trilogue.actors.index.entries import FoldEntry
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.index.recent import TrimOrEdit
from trilogue.actors.journal.compaction import AsSpan, LeftOf, Moves
from trilogue.actors.journal.control_records import Position
from trilogue.actors.journal.journal import Journal
from trilogue.actors.journal.media.reserve_file import NO_SPACE
from trilogue.actors.protocol.errors import Corrupt, Unavailable
from trilogue.actors.protocol.format.compacted_frame import compact_frame, is_compacted, items_of
from trilogue.actors.protocol.format.records import BODIES, EDIT, EXPIRY, FIRST_SEQ, GONE, KEYED, KIND, RUN, SESSION, TrimmedRun
from trilogue.actors.protocol.format.spans import Link, Span, span_of
from trilogue.actors.protocol.format.watermarks import NO_WATERMARKS, Watermarks
from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.timing.log_clock import expiry_cutoff_us
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.store.contents import StoreContents
from trilogue.actors.store.folded_records import FoldedRecords
from trilogue.actors.store.frame_positions import FramePositions, MovedFrames
from trilogue.actors.store.rewrites import Rewrites

logger = logging.getLogger(__name__)

GAIN_SHARE: Final = 4
"""A segment is compacted when 1 / GAIN_SHARE of its bytes are reclaimable."""
URGENT_GAIN_SHARE: Final = 32
NO_SPACE_RETRY_S: Final = 10.0
GAIN_BYTES_MIN: Final = 128 * 1024
"""The minimum number of reclaimable bytes that justifies a compaction, unless they are half of the segment."""
SMALL_GAIN_BYTES_MIN: Final = 4 * 1024
REMAINS_BYTES: Final = 128
"""About what a folded record had left in the journal."""
EMPTIED_BYTES_MAX: Final = 256
HAS_ERASED: Final = 1 << 60
"""A flag in a segment's reclaimable-byte count: the segment still contains an erased body."""
ALL_SEGMENTS: Final = range(1 << 32)
STEP_FRAMES: Final = 256
STEP_SESSIONS: Final = 64
STEP_BYTES: Final = 256 * 1024
FRAME_COST_BYTES: Final = 4 * 1024


class Compactor:
    """Schedules and runs the compaction of one store's journal."""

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
        self.is_urgent = False  # True while the store is full (rule 7).
        self._retry_at_s: float | None = None
        self._journal = journal
        self._held = held
        self._places = held.places
        self._indexes = indexes
        self._key_honoured_us = limits.key_honoured_ms * 1000
        self._sizes: dict[int, int] = {}  # Caches the sizes of closed segments.
        self._compacted = compacted
        self._found_bad = found_bad
        self.damaged = {damage.segment for damage in journal.damage}
        """The segments that contain unreadable data. Any thread may add to this set."""
        # `_counted` maps a partition to the (frame index, watermarks) up to which its trims were counted.
        # `_gone_bytes` maps a segment to its estimated reclaimable bytes.
        self._counted, self._gone_bytes = indexes.counted()
        self._postponed: dict[int, int] = {}  # Reclaimable bytes of segments whose compaction failed; retried after a restart.
        self._counting: dict[int, Iterator[None]] = {}  # The count in progress for each partition.
        self.dropped: set[int] = set()
        self.rewrites = Rewrites()
        self._hastened: set[int] = set()  # The segments for which a backup awaits a compaction that has not begun yet.
        self._jobs_done = 0
        self._noted: tuple[int, int] | None = None  # (jobs done, newest index segment) when the counts were last saved
        self._job: Generator[None] | None = None
        self._folded_in: dict[int, int] = {}  # partition -> the last flushed frame, once no fold up to it is pending
        self._erase_every_s = limits.erase_every_ms / 1000
        self._erase_at_s = 0.0
        self._erasing: set[int] = set()  # The segments that are now being compacted to remove erased bodies (rule 4).

    @property
    def erases_upto(self) -> int:
        """The highest journal segment whose erased bodies are due for removal, or 0 if there is none. Thread-safe.

        The store must close that segment, so that it can be compacted.
        """
        return max(self._erasing, default=0)

    def to_erase(self) -> set[int]:
        """Return the segments that still contain erased bodies, according to the indexes. Thread-safe."""
        counts = [*self._gone_bytes.copy().items(), *self._postponed.copy().items()]
        return self._erasing | {segment for segment, gone in counts if gone & HAS_ERASED}

    def hasten_erasures(self, partition: int, upto: int, segments: list[int] | None, deadline: float) -> list[int] | None:
        """Stop collecting erasures (rule 4) in these segments, or in all. Return those of them that still have erased bodies,
        or None if the partition's erasures up to frame `upto` are not counted by the deadline."""
        while self._job is None and monotonic() < deadline and self._count_step():
            pass
        counted_upto, _ = self._counted.get(partition, (0, None))
        if counted_upto < upto or partition in self._counting:
            return None
        # A repeated request ignores later erasures, or it might never end. It only retries the compactions that have failed.
        counts = [*self._postponed.items(), *(self._gone_bytes.items() if segments is None else ())]
        self._hastened.update(one for one, gone in counts if gone & HAS_ERASED and (segments is None or one in segments))
        self._erasing = self._erasing | self._hastened
        return [segment for segment in self._erasing if segments is None or segment in segments]

    def work(self, deadline: float) -> bool:
        """Work until the deadline, and return True if more work remains."""
        while monotonic() < deadline:
            if self._job is None and not self._count_step():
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
        self._erase_now(segments)

    def release(self, log: int, segments: Iterable[int]) -> None:
        """Remove the frames that the log had before its release, beginning now. They lie in `segments`."""
        self._erase_now(segment for segment in segments if segment < self._journal.released_in[log])

    def forget_counts(self, log: int) -> None:
        """Forget how far the log's trims were counted, because its index is deleted."""
        self._counted.pop(log, None)
        self._counting.pop(log, None)
        self._folded_in.pop(log, None)

    def _erase_now(self, segments: Iterable[int]) -> None:
        for segment in segments:
            self._gone_bytes[segment] = self._gone_bytes.get(segment, 0) | HAS_ERASED
            self._erase_at_s = 0.0

    def reset(self) -> None:
        """Reset after the indexes were discarded: clear all counts and cancel the running job, which uses the old indexes."""
        if self._job is not None:
            self._job.close()
            self._job = None
        self._counted.clear()
        self._counting.clear()
        self._gone_bytes.clear()
        self._postponed.clear()
        self._folded_in.clear()
        self._noted = None

    # ------------------------------------------------------------------ counting reclaimable bytes

    def _count_step(self) -> bool:
        """Do one step of counting the bytes that trims have made reclaimable. Return False if there was nothing to count."""
        for partition, index in list(self._indexes.indexes.items()):
            if partition not in self._counting and partition in self._held.filled and self._held.is_whole(partition):
                self._counting[partition] = self._count_filled(index, self._held.filled.pop(partition))
            if partition not in self._counting and index.recent.omitting:
                self._counting[partition] = self._count_emptied(index, index.recent.omitting)
                index.recent.omitting = range(0)
            if partition not in self._counting:
                upto, counted = self._counted.get(partition, (0, None))
                changes = [one for one in index.take_changes() if one.frame_index > upto]
                watermarks = index.watermarks if counted is None or index.upto >= upto else counted
                self._counted[partition] = max(upto, index.upto), watermarks
                if watermarks == counted and not changes:
                    continue
                self._counting[partition] = self._count(index, counted, watermarks, changes)
            if next(self._counting[partition], self) is self:
                del self._counting[partition]
            return True
        return False

    def _count(
        self, index: PartitionIndex, counted: Watermarks | None, watermarks: Watermarks, changes: list[TrimOrEdit]
    ) -> Iterator[None]:
        """Count the bytes that have become reclaimable since the last count.

        Since then, retention has raised the watermarks from `counted` to `watermarks`, and the trims and edits in `changes`
        were made. If `counted` is None, all trims in the index are counted.
        """
        earlier = counted or NO_WATERMARKS
        for frames in watermarks.frames_since(earlier):
            for some in self._steps(index, frames):
                yield from self._count_expired(index, [frame_index for frame_index, _ in some], earlier, watermarks)
        for some in self._steps(index, range(earlier.floor + 1, watermarks.floor + 1)):
            for _, position in some:
                self._note(position, position.size)
            yield
        after = ""
        while counted is None and (trimmed := index.trimmed_sessions(after, STEP_SESSIONS)):
            after, _ = trimmed[-1]
            for session, before in trimmed:
                yield from self._count_session(index, session, 1, before)
            yield
        if counted is None:
            yield from self._count_erasures(index, ALL_SEGMENTS)
        for _, session, first, before in changes:
            if not first:
                yield from self._count_deletion(index, session, ALL_SEGMENTS)
            elif before:
                yield from self._count_session(index, session, first, before)
            else:
                yield from self._count_edit(index, session, first)

    def _steps(self, index: PartitionIndex, frames: range) -> Iterator[list[tuple[int, Position]]]:
        """Yield the indexes and positions of these frames, a few at a time. A span that ends after them is left out."""
        if (places := self._places.get(index.partition)) is None:  # A log is indexed on request, even before its first frame.
            return
        held = (one for one in places.among(frames) if one[0] in frames)
        while some := [*islice(held, STEP_FRAMES)]:
            yield some

    def _count_expired(self, index: PartitionIndex, frames: list[int], earlier: Watermarks, now: Watermarks) -> Iterator[None]:
        """Count the bytes that became reclaimable when the watermarks of the retention rules advanced over these frames.

        If a rule keeps a session's newest k messages, each message in these frames frees the message k seqs before it. Apart
        from that, the frames of a segment that is already due need not be decoded.
        """
        rules_of, counted_of = cache(now.rules_of), cache(earlier.rules_of)
        displaced: dict[str, tuple[int, int]] = {}  # session -> its removed seqs, as a half-open range
        keeps_last = any(rule.kept and not rule.pattern.startswith(RESERVED) for rules in now.expiries for rule in rules)
        read_bytes = 0
        for frame_index in frames:
            if (position := self._places[index.partition].at(frame_index)) is None:
                continue
            is_due = self._gone_bytes.get(position.segment, 0) % HAS_ERASED >= self._journal.segment_bytes // GAIN_SHARE
            for item, size in self._records(position, only_with=RESERVED.encode() if is_due and not keeps_last else b""):
                if item[KIND] == EXPIRY and index.has_folds:
                    self._note(position, size + REMAINS_BYTES)
                if item[KIND] not in (RUN, KEYED, GONE, EDIT):
                    continue
                session = item[SESSION]
                for _, upto, kept in rules_of(session):
                    if frame_index > upto or any(frame_index <= one.upto and one.kept <= kept for one in counted_of(session)):
                        continue
                    if kept and item[KIND] != EDIT:
                        messages = TrimmedRun._make(item).messages if item[KIND] == GONE else len(item[BODIES])
                        first, _ = displaced.get(session, (item[FIRST_SEQ] - kept, 0))
                        displaced[session] = first, item[FIRST_SEQ] + messages - kept
                    elif not kept and item[KIND] != GONE:
                        self._note(position, size)
            if (read_bytes := read_bytes + position.size + FRAME_COST_BYTES) >= STEP_BYTES:
                read_bytes = 0
                yield
        for session, (first, before) in displaced.items():
            if (first := max(1, first, index.trimmed(session))) < before:
                yield from self._count_session(index, session, first, before)
            yield

    def _records(self, position: Position, only_with: bytes) -> list[tuple[list[Any], int]]:
        """Return (record, size) for each record in a frame, or [] if the frame does not contain the bytes `only_with`.

        If the frame is unreadable, return [] and leave it to the scrubber to report the damage.
        """
        try:
            frame = self._journal.read(position)
        except (Corrupt, Unavailable):
            return []
        return [(item, size) for item, _, size in items_of(frame)] if only_with in frame else []

    def _count_filled(self, index: PartitionIndex, segments: set[int]) -> Iterator[None]:
        """Flag those of these segments to which backfill may have brought erased bodies."""
        # The index no longer says where the bodies of folded messages were. Each erasure and deletion leaves properties.
        if index.has_folds and (self._indexes.disk_index.filled("properties", index.partition) or index.revised_in_memory()):
            for segment in segments:
                self._gone_bytes[segment] = self._gone_bytes.get(segment, 0) | HAS_ERASED
        yield from self._count_erasures(index, segments)

    def _count_emptied(self, index: PartitionIndex, frames: range) -> Iterator[None]:
        """Count the frames that arrived emptied, by backfill or from a divided log, and that may merge."""
        for some in self._steps(index, frames):
            for _, position in some:
                if position.size <= EMPTIED_BYTES_MAX:
                    self._note(position, position.size)
            yield

    def _count_erasures(self, index: PartitionIndex, segments: Container[int]) -> Iterator[None]:
        after = "", 0
        while edits := index.edits_behind(after):
            for session, entry in edits:
                after = session, entry.revision
                if entry.erases and entry.revision > 0:
                    yield from self._count_edit(index, session, entry.seq, segments)
            yield
        for session in index.revised_in_memory():
            yield from self._count_deletion(index, session, segments)
        last = ""
        while some := index.trimmed_sessions(last, STEP_SESSIONS):
            last, _ = some[-1]
            for session, _ in some:
                yield from self._count_deletion(index, session, segments)

    def _count_deletion(self, index: PartitionIndex, session: str, segments: Container[int]) -> Iterator[None]:
        """If the session was deleted, flag each of `segments` that still contains one of the deleted bodies."""
        if index.has_folds and index.deleted_upto(session):
            for segment in self._indexes.disk_index.folds.journal_segments(index.partition, session):
                if segment in segments:
                    self._gone_bytes[segment] = self._gone_bytes.get(segment, 0) | HAS_ERASED
        return self._flag(index, index.frames_of_deleted(session), segments)

    def _count_edit(
        self, index: PartitionIndex, session: str, seq: int, segments: Container[int] = ALL_SEGMENTS
    ) -> Iterator[None]:
        """If the message is erased, flag each of `segments` that still contains one of its bodies."""
        return self._flag(index, (one.frame_index for one in index.locations_to_erase(session, seq)), segments)

    def _flag(self, index: PartitionIndex, frames: Iterable[int], segments: Container[int]) -> Iterator[None]:
        for frame_index in frames:
            position = self._places[index.partition].at(frame_index)
            if position is not None and position.segment in segments:
                gone = self._gone_bytes.get(position.segment, 0)
                if not gone & HAS_ERASED and self._may_have_erased(index, position):
                    self._gone_bytes[position.segment] = gone | HAS_ERASED
            yield
        yield

    def _may_have_erased(self, index: PartitionIndex, position: Position) -> bool:
        try:
            frame = self._journal.read(position)
        except (Corrupt, Unavailable):
            return True
        return not is_compacted(frame) or _has_erased(index, frame)

    def _count_session(self, index: PartitionIndex, session: str, first: int, before: int) -> Iterator[None]:
        for location in index.replacements(session, first, before):
            if (position := self._places[index.partition].at(location.frame_index)) is not None:
                self._note(position, min(location.size, position.size))
            yield
        while first:
            records, first = index.gone_records(session, first, before, STEP_FRAMES)
            for frame_index, size in records:
                position = self._places[index.partition].at(frame_index)
                if position is not None:
                    self._note(position, min(size, position.size))
            if first:
                yield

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
        """Count what these folds free, and delete the entries that they cover (rule 6). On a full disk, wait for a flush."""
        upto = self._indexes.disk_index.newest(index.partition)
        found = []
        for session, fold in folds:
            found.append((yield from self._count_fold(index, session, fold)))
        is_saved = self._save_counts()
        for (session, fold), segments in zip(folds, found, strict=True):
            if self._indexes.indexes.get(index.partition) is not index:
                return
            if not (is_saved and self._indexes.purge(index.partition, session, fold, segments)):
                self._folded_in[index.partition] = upto.upto if upto is not None else 0
                return
            yield

    def _count_fold(self, index: PartitionIndex, session: str, fold: FoldEntry) -> Generator[None, None, set[int]]:
        """Count what a fold frees, and return the segments that have its records."""
        at = self._places[index.partition].at
        previous = index.folds.newest(session, (fold.after_frame, fold.upto_frame))
        if previous is not None and previous.after_frame == fold.after_frame and (position := at(previous.frame_index)):
            self._note(position, previous.size + REMAINS_BYTES)
        first = previous.before if previous is not None else 1
        frames = [one.frame_index for one in index.replacements(session, first, fold.before)]
        segments: set[int] = set()
        while frames or first:
            for position in filter(None, map(at, frames[-STEP_FRAMES:])):
                self._note(position, min(REMAINS_BYTES, position.size))
                segments.add(position.segment)
            del frames[-STEP_FRAMES:]
            if first and not frames:
                frames, first = index.frames_of(session, first, fold.before)
            yield
        return segments

    def _note(self, position: Position, size: int) -> None:
        self._gone_bytes[position.segment] = self._gone_bytes.get(position.segment, 0) + size

    def _note_counted(self) -> None:
        """Save the counts of reclaimable bytes. Call this only when all trims are counted and no compaction is running."""
        now = self._jobs_done, max((segment.id for segment in self._indexes.disk_index.segments), default=0)
        if now != self._noted and self._counted:
            self._save_counts()
            self._noted = now

    def _save_counts(self) -> bool:
        counts = self._gone_bytes | self._postponed
        flagged = {segment: counts.get(segment, 0) | HAS_ERASED for segment in self.to_erase()}
        return self._indexes.note_counted(self._counted, counts | flagged)

    def _due(self) -> int | None:
        """Return the next closed segment to compact, or None if none is due."""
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
        due = (one for one, gone in counts if gone >= self._gain_bytes(0))
        return next((one for one in due if self._is_worthwhile(one)), None)

    def _make_room(self, last_segment: int) -> None:
        """Apply rule 7."""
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
        """Return how many bytes must be reclaimable to make the compaction of a segment of this size worthwhile."""
        share = URGENT_GAIN_SHARE if self.is_urgent else GAIN_SHARE
        least = min(GAIN_BYTES_MIN, max(SMALL_GAIN_BYTES_MIN, size_bytes // 2))
        return min(max(least, size_bytes // share), self._journal.segment_bytes // GAIN_SHARE)

    # ------------------------------------------------------------------ one segment

    def _compact(self, segment: int) -> Generator[None]:
        gone_bytes = self._gone_bytes.pop(segment, 0) | (self._postponed.pop(segment, 0) & HAS_ERASED)
        self._hastened.discard(segment)
        if gone_bytes & HAS_ERASED:
            self._erasing = self._erasing | {segment}
        yield from self._rewrite(segment, gone_bytes)
        self._erasing = (self._erasing - {segment}) | self._hastened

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
        self.segments_compacted += 1
        self._indexes.compacted(segment)
        self.rewrites.took_place(segment)
        self._compacted(segment)
        done = "erased messages are gone from it" if erases else f"{compaction.freed_bytes} bytes were freed"
        logger.info("segment %d of the journal is compacted: %s", segment, done)

    def _is_record_at(self, partition: int, frame_index: int, location: Position) -> bool:
        places = self._places.get(partition)
        return places is not None and places.at(frame_index) == location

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
        """Return the function that tells whether a compacted frame may merge with its neighbours."""

        def as_span(partition: int, frame_index: int, location: Position, frame: bytes) -> Span | None:
            index = self._indexes.indexes.get(partition)
            if index is None or frame_index >= min(folded(index).below, self._held.committed_upto(partition)):
                return None
            return span_of(frame) if self._is_record_at(partition, frame_index, location) else None

        return as_span

    def _left_of(self, erases: bool, folded: Callable[[PartitionIndex], FoldedRecords]) -> LeftOf:
        """Return the function that compacts a frame.

        The function leaves unindexed frames unchanged. From an obsolete frame, which has been superseded or stored again
        elsewhere, it removes only the erased bodies.
        """
        gone: dict[int, Callable[[int, list[Any]], bool]] = {}
        released_in = self._journal.released_in.copy()  # A segment must lose all of a log's frames, or none.

        def left_of(partition: int, frame_index: int, location: Position, frame: bytes) -> bytes:
            if partition in self.dropped or location.segment < released_in.get(partition, 0):
                return b""
            index = self._indexes.indexes.get(partition)
            is_held = self._is_record_at(partition, frame_index, location)
            if index is None or not (is_held or erases):
                return frame
            if frame_index > min(index.upto, self._held.committed_upto(partition)):
                if frame_index <= index.upto and _has_erased(index, frame):
                    self._postponed[location.segment] = HAS_ERASED
                return frame
            if partition not in gone:
                gone[partition] = index.gone()
            is_gone = gone[partition]
            recent = index.recent
            keys_from_us = expiry_cutoff_us(recent.jumps, recent.last_stored_at_us, wall_us(), self._key_honoured_us)
            erased = index.erased_or_deleted if erases else index.erased
            frame = folded(index).removed_from(frame_index, frame) if is_held else frame
            return compact_frame(frame, lambda item: is_held and is_gone(frame_index, item), keys_from_us, erased)

        return left_of


def _has_erased(index: PartitionIndex, frame: bytes) -> bool:
    return compact_frame(frame, lambda _: False, 0, index.erased_or_deleted) is not frame
