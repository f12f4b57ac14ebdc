"""Estimates how many bytes a compaction would free in each journal segment, and flags the segments that have erased bodies.

Counting runs in small steps in the reader thread. ``compactor`` has the rules, and uses and saves the counts.
"""

from collections import defaultdict
from collections.abc import Callable, Container, Generator, Iterable, Iterator
from functools import cache, lru_cache
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, Final

from trilogue.actors.index.entries import FoldEntry
from trilogue.actors.index.folds import CountedFold
from trilogue.actors.index.manager import IndexManager
from trilogue.actors.index.partition import PartitionIndex
from trilogue.actors.index.recent import TrimOrEdit
from trilogue.actors.journal.control_records import Position
from trilogue.actors.journal.journal import Journal
from trilogue.actors.protocol.errors import Corrupt, Unavailable
from trilogue.actors.protocol.format.compacted_frame import compact_frame, is_compacted, items_of
from trilogue.actors.protocol.format.records import BODIES, EDIT, EXPIRY, FIRST_SEQ, GONE, KEYED, KIND, RUN, SESSION, TrimmedRun
from trilogue.actors.protocol.format.watermarks import NO_WATERMARKS, Watermarks
from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.store.contents import StoreContents

GAIN_SHARE: Final = 4
"""A segment is compacted when 1 / GAIN_SHARE of its bytes are reclaimable."""
REMAINS_BYTES: Final = 128
"""About what a folded record had left in the journal, apart from its session's name."""
EMPTIED_BYTES_MAX: Final = 256
HAS_ERASED: Final = 1 << 60
"""A flag in a segment's reclaimable-byte count: the segment still contains an erased body."""
ALL_SEGMENTS: Final = range(1 << 32)
STEP_FRAMES: Final = 256
CACHED_POSITIONS_MAX: Final = 16_384
STEP_SESSIONS: Final = 64
STEP_BYTES: Final = 256 * 1024
FRAME_COST_BYTES: Final = 4 * 1024


class Reclaimable:
    def __init__(self, journal: Journal, held: StoreContents, indexes: IndexManager) -> None:
        self._journal = journal
        self._held = held
        self._places = held.places
        self._indexes = indexes
        # `counted` maps a partition to the (frame index, watermarks) up to which its trims were counted.
        # `by_segment` maps a segment to its estimated reclaimable bytes.
        self.counted, self.by_segment = indexes.counted()
        self._counting: dict[int, Iterator[None]] = {}  # The count in progress for each partition.
        self.duplicates: dict[int, dict[int, set[int]]] = {}  # partition -> frame index -> segments with an unused copy

    def is_counted(self, partition: int, upto: int) -> bool:
        counted_upto, _ = self.counted.get(partition, (0, None))
        return counted_upto >= upto and partition not in self._counting

    def flag_erased(self, segment: int) -> None:
        self.by_segment[segment] = self.by_segment.get(segment, 0) | HAS_ERASED

    def forget(self, log: int) -> None:
        self.counted.pop(log, None)
        self._counting.pop(log, None)
        self.duplicates.pop(log, None)

    def clear(self) -> None:
        self.counted.clear()
        self._counting.clear()
        self.by_segment.clear()

    def count_step(self) -> bool:
        """Do one step of counting the bytes that trims have made reclaimable. Return False if there was nothing to count."""
        for partition, index in list(self._indexes.indexes.items()):
            if partition not in self._counting and partition in self._held.filled and self._held.is_whole(partition):
                self._counting[partition] = self._count_filled(index, self._held.filled.pop(partition))
            if partition not in self._counting and index.recent.omitting:
                self._counting[partition] = self._count_emptied(index, index.recent.omitting)
                index.recent.omitting = range(0)
            if partition not in self._counting:
                upto, counted = self.counted.get(partition, (0, None))
                changes = [one for one in index.take_changes() if one.frame_index > upto]
                watermarks = index.watermarks if counted is None or index.upto >= upto else counted
                self.counted[partition] = max(upto, index.upto), watermarks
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
        """Count what the new `watermarks` and the `changes` have freed since `counted`. If that is None, count all trims."""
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
        # Busy sessions share their frames, so their trims are added up before each frame is located.
        gone_bytes: defaultdict[int, int] = defaultdict(int)
        for _, session, first, before in changes:
            if not first:
                yield from self._count_deletion(index, session, ALL_SEGMENTS)
            elif before:
                yield from self._add_trimmed(index, session, first, before, gone_bytes)
            else:
                yield from self._count_edit(index, session, first)
        self._note_frames(index, gone_bytes)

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
            is_due = self.by_segment.get(position.segment, 0) % HAS_ERASED >= self._journal.segment_bytes // GAIN_SHARE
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
        """Return a frame's records or runs with their sizes, or [] if it lacks `only_with`. Damage is left to the scrubber."""
        try:
            frame = self._journal.read(position)
        except Corrupt, Unavailable:
            return []
        found: list[tuple[list[Any], int]] = []
        for (_, size), sharing in groupby(items_of(frame) if only_with in frame else (), itemgetter(1, 2)):
            items = [item for item, _, _ in sharing]
            bodies = [sum(map(len, item[BODIES])) if item[KIND] in (RUN, KEYED) else 0 for item in items]
            found += zip(items, map(((size - sum(bodies)) // len(items)).__add__, bodies), strict=True)
        return found

    def _count_filled(self, index: PartitionIndex, segments: set[int]) -> Iterator[None]:
        """Flag those of these segments to which backfill may have brought erased bodies."""
        # The index no longer says where the bodies of folded messages were. Each erasure and deletion leaves properties.
        if index.has_folds and (self._indexes.disk_index.filled("properties", index.partition) or index.revised_in_memory()):
            for segment in segments:
                self.flag_erased(segment)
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
        if index.deleted_upto(session):
            self._flag_unlocated(index, session, 1, segments)
        return self._flag(index, index.frames_of_deleted(session), segments)

    def _count_edit(
        self, index: PartitionIndex, session: str, seq: int, segments: Container[int] = ALL_SEGMENTS
    ) -> Iterator[None]:
        """If the message is erased, flag each of `segments` that still contains one of its bodies."""
        if (edit := index.edit_in_force(session, seq)) is not None and edit.erases:
            self._flag_unlocated(index, session, seq, segments)
        return self._flag(index, (one.frame_index for one in index.locations_to_erase(session, seq)), segments)

    def _flag_unlocated(self, index: PartitionIndex, session: str, seq: int, segments: Container[int]) -> None:
        """Flag the segments that may have an erased body which the index cannot locate: in a folded or an obsolete frame."""
        if index.has_folds and (fold := index.folds.newest(session)) is not None and seq < fold.before:
            for segment in self._indexes.disk_index.folds.journal_segments(index.partition, session):
                if segment in segments:
                    self.flag_erased(segment)
        obsolete = self._places[index.partition].obsolete
        while obsolete and segments is ALL_SEGMENTS:
            self.flag_erased(obsolete.pop())

    def _flag(self, index: PartitionIndex, frames: Iterable[int], segments: Container[int]) -> Iterator[None]:
        for frame_index in frames:
            for segment in self.duplicates.get(index.partition, {}).pop(frame_index, ()):
                self.flag_erased(segment)
            position = self._places[index.partition].at(frame_index)
            if position is not None and position.segment in segments:
                gone = self.by_segment.get(position.segment, 0)
                if not gone & HAS_ERASED and self._may_have_erased(index, position):
                    self.by_segment[position.segment] = gone | HAS_ERASED
            yield
        yield

    def _may_have_erased(self, index: PartitionIndex, position: Position) -> bool:
        try:
            frame = self._journal.read(position)
        except Corrupt, Unavailable:
            return True
        return not is_compacted(frame) or has_erased(index, frame)

    def _count_session(self, index: PartitionIndex, session: str, first: int, before: int) -> Iterator[None]:
        gone_bytes: defaultdict[int, int] = defaultdict(int)
        yield from self._add_trimmed(index, session, first, before, gone_bytes)
        self._note_frames(index, gone_bytes)

    def _add_trimmed(
        self, index: PartitionIndex, session: str, first: int, before: int, gone_bytes: defaultdict[int, int]
    ) -> Iterator[None]:
        """Count the edits of these trimmed messages, and add the messages' own sizes to `gone_bytes`, by frame."""
        for location in index.replacements(session, first, before):
            if (position := self._places[index.partition].at(location.frame_index)) is not None:
                self._note(position, min(location.size, position.size))
            yield
        while first:
            records, first = index.gone_records(session, first, before, STEP_FRAMES)
            for frame_index, size in records:
                gone_bytes[frame_index] += size
            if len(gone_bytes) >= STEP_FRAMES:
                self._note_frames(index, gone_bytes)
            yield

    def _note_frames(self, index: PartitionIndex, gone_bytes: dict[int, int]) -> None:
        for frame_index, size in gone_bytes.items():
            if (position := self._places[index.partition].at(frame_index)) is not None:
                self._note(position, min(size, position.size))
        gone_bytes.clear()

    def count_folds(
        self, index: PartitionIndex, folds: list[tuple[str, FoldEntry]]
    ) -> Generator[None, None, list[CountedFold]]:
        """Count what these folds free. No segment may be compacted meanwhile."""
        at = lru_cache(CACHED_POSITIONS_MAX)(self._places[index.partition].at)  # Busy sessions share their frames.
        counted = []
        for session, fold in folds:
            segments = yield from self._count_fold(index, session, fold, at)
            counted.append(CountedFold(session, fold, segments))
        return counted

    def _count_fold(
        self, index: PartitionIndex, session: str, fold: FoldEntry, at: Callable[[int], Position | None]
    ) -> Generator[None, None, set[int]]:
        """Count what a fold frees, and return the segments that have its records."""
        previous = index.folds.newest(session, (fold.after_frame, fold.upto_frame))
        if previous is not None and previous.after_frame == fold.after_frame and (position := at(previous.frame_index)):
            self._note(position, previous.size + REMAINS_BYTES)
        first = previous.before if previous is not None else 1
        frames = [one.frame_index for one in index.replacements(session, first, fold.before)]
        segments: set[int] = set()
        remains_bytes = REMAINS_BYTES + len(session.encode())
        while frames or first:
            for position in filter(None, map(at, frames[-STEP_FRAMES:])):
                self._note(position, min(remains_bytes, position.size))
                segments.add(position.segment)
            del frames[-STEP_FRAMES:]
            if first and not frames:
                frames, first = index.frames_of(session, first, fold.before)
            yield
        return segments

    def _note(self, position: Position, size: int) -> None:
        self.by_segment[position.segment] = self.by_segment.get(position.segment, 0) + size


def has_erased(index: PartitionIndex, frame: bytes) -> bool:
    """Return whether the frame still contains an erased or deleted body."""
    return compact_frame(frame, lambda _: False, 0, index.erased_or_deleted) is not frame
