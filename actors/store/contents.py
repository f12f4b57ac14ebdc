"""The contents of one store: the frames that it holds (`state`) and their journal positions (`places`).

- `state` includes everything that was submitted to the journal. `places` includes only what is on disk, because the method
  `stored` updates it after the sync.
- A replay of the journal restores `state` and `places` to what they were before the restart
  (``protocol.storage.partition_state``).
"""

from collections import defaultdict, deque
from collections.abc import Sequence

from trilogue.actors.journal import control_records
from trilogue.actors.protocol.format.folds import Link
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.storage.partition_state import Fence, Interval, PartitionState
from trilogue.actors.protocol.storage.store_state import StoreState, Write, WriteFill, WriteFrame, WriteJoin
from trilogue.actors.store.frame_positions import FramePositions
from trilogue.wire import RELEASE_BASE


class StoreContents:
    def __init__(self, log_id: int, limits: Limits) -> None:
        self.state = StoreState(log_id, limits)
        self.places: dict[int, FramePositions] = {}
        self.frames_filled = 0  # Frames backfilled since the store was opened.
        self.filled: dict[int, set[int]] = {}  # partition -> segments with backfilled frames; consumed by the compactor
        self.released: deque[tuple[int, set[int]]] = deque()  # (log, segments with its frames); consumed by the reader
        # partition -> segments with frames since its last release. Unlike `places`, this covers superseded frames.
        self._segments: defaultdict[int, set[int]] = defaultdict(set)

    def partitions(self) -> list[int]:
        return sorted(partition for partition, places in self.places.items() if not places.empty)

    def is_whole(self, partition: int) -> bool:
        state = self.state.partitions.get(partition)
        return state is None or state.lacks is None

    def committed_upto(self, partition: int) -> int:
        state = self.state.partitions.get(partition)
        return state.committed_upto if state is not None else 0

    def crc_at(self, partition: int, index: int) -> int | None:
        state = self.state.partitions.get(partition)
        return state.crc_at(index) if state is not None else None

    def found_bad(self, partition: int, index: int) -> bool:
        """Mark a frame as unreadable. Return False if it was already marked or is not held."""
        state = self.state.partition(partition)
        if not state.base <= index <= state.last_index or (index := state.chain.link_at(index).last) in state.bad:
            return False
        state.bad.add(index)
        return True

    def merge(self, partition: int, spans: Sequence[Link]) -> None:
        """Note in `state` that compaction has replaced frames by these sorted spans. Call this on the event loop."""
        self.state.partition(partition).merge(spans)

    def bad_frames(self) -> list[tuple[int, int]]:
        return [(partition, index) for partition, state in self.state.partitions.items() for index in sorted(state.bad)]

    def drop(self, log: int) -> set[int]:
        """Forget a log, and return the segments that have its frames. No key is removed, because other threads iterate them."""
        self.state.partitions[log] = PartitionState(certain=False)
        self.filled.pop(log, None)
        self._segments.pop(log, None)
        if (places := self.places.get(log)) is None:
            return set()
        self.places[log] = FramePositions()
        return places.segments()

    def stored(self, writes: Sequence[Write], positions: Sequence[control_records.Position]) -> None:
        for write, position in zip(writes, positions, strict=True):
            if isinstance(write, WriteFrame):
                places = self.places.get(write.partition) or self._positions_of(write.partition)
                places.take(write.frame_index, position)
                self._segments[write.partition].add(position.segment)
            elif isinstance(write, WriteFill):
                self._fill(write.partition, write.frame_index, position, write.base, write.frames)
                self.frames_filled += 1
            elif isinstance(write, WriteJoin) and write.kept is not None:
                self._join(write, write.kept, write.base)

    def replay(self, entry: control_records.Entry) -> None:
        state = self.state
        if isinstance(entry, control_records.FrameFound | control_records.FrameUnreadable):
            partition = entry.header.partition
            state.replay_frame(entry.header)
            self._positions_of(partition).take_span(entry.header.first, entry.header.index, entry.position)
            self._segments[partition].add(entry.position.segment)
            if isinstance(entry, control_records.FrameUnreadable):
                state.partition(partition).bad.add(entry.header.index)
        elif isinstance(entry, control_records.FramesFound):
            partition = entry.partition
            first = entry.first
            state.partition(partition).take_run(first, entry.prev_crc, entry.committed_upto, entry.epochs, entry.crcs)
            self._positions_of(partition).take_run(first, entry.segment, entry.offsets, entry.sizes)
            self._segments[partition].add(entry.segment)
        elif isinstance(entry, control_records.FrameFilled):
            partition = entry.header.partition
            state.replay_fill(entry.header)
            frames = entry.header.index - entry.header.first + 1
            self._fill(partition, entry.header.index, entry.position, state.partition(partition).base, frames)
        elif isinstance(entry, control_records.FramesFilled):
            run = entry.frames
            held = state.partition(entry.frames.partition)
            held.fill_run(run.first, run.prev_crc, run.committed_upto, run.epochs, run.crcs)
            self._positions_of(run.partition).fill_run(run.segment, run.offsets, run.sizes, held.base)
            self._note_filled(run.partition, run.segment)
        elif isinstance(entry, control_records.FenceRecord):
            state.replay_fence(entry.partition, Fence(entry.epoch, entry.writer, entry.address))
        elif isinstance(entry, control_records.JoinRecord):
            partition = entry.partition
            fence = Fence(entry.epoch, entry.writer, entry.address)
            kept = state.replay_join(partition, fence, entry.number, entry.first, entry.prev_crc, entry.intervals)
            if kept is not None:
                self._join(entry, kept, state.partition(partition).base)
        elif isinstance(entry, control_records.ChainBroken):
            kept = state.partition(entry.partition).pass_over(entry.first, entry.prev_crc)
            self._positions_of(entry.partition).join(entry.first, kept, state.partition(entry.partition).base)
        else:
            state.replay_incarnation()

    def _join(self, join: WriteJoin | control_records.JoinRecord, kept: list[Interval], base: int) -> None:
        self._positions_of(join.partition).join(join.first, kept, base)
        if (join.first, join.prev_crc) == RELEASE_BASE:
            self.places[join.partition].obsolete.clear()
            self.released.append((join.partition, self._segments.pop(join.partition, set())))

    def _fill(self, partition: int, index: int, position: control_records.Position, base: int, frames: int) -> None:
        self._positions_of(partition).fill(index, position, base, frames)
        self._note_filled(partition, position.segment)

    def _note_filled(self, partition: int, segment: int) -> None:
        self._segments[partition].add(segment)
        if segment not in (segments := self.filled.get(partition, set())):
            self.filled[partition] = segments | {segment}  # Copy the set, as the compactor's thread may be using it.

    def _positions_of(self, partition: int) -> FramePositions:
        places = self.places.get(partition)
        if places is None:
            places = self.places[partition] = FramePositions()
        return places
