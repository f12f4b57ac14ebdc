"""Collects consecutive frames of a segment, so that they can be replayed as one batch at startup.

Replaying frames one by one takes several times as long as verifying them. The speed matters because a restarted store cannot
act as a spare until its journal is open.

- Only intact records of two kinds are collected. The first is a frame that extends its partition's chain. The second is a
  backfilled frame (a FILL record) that extends a non-empty chain backwards by one index, and overlaps no stored frame.
  Replaying one kind before the other does not change the result.
- Any other record ends the batch. ``scan`` replays the batch and then handles that record.
"""

from array import array
from collections.abc import Mapping

from trilogue.actors.journal.control_records import FLAG_FILL, FramesFilled, FramesFound
from trilogue.actors.journal.medium import SegmentReader
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.format.frames import HEADER_BYTES, Header, decode_frame, padded, payload_bytes_in
from trilogue.actors.protocol.storage.partition_state import PartitionState

_RECORD_BYTES_MAX = 1024 * 1024  # Limits a record's length before its CRC is checked. Larger records need no batching.


class _Frames:
    """Consecutive frames of one partition. `index`, `crc` and `epoch` are used to check that the next frame connects."""

    __slots__ = ("committed_upto", "crc", "crcs", "epoch", "epochs", "index", "offsets", "sizes")

    def __init__(self, index: int, crc: int, epoch: int) -> None:
        self.index = index
        self.crc = crc
        self.epoch = epoch
        self.committed_upto = 0
        self.epochs = array("Q")
        self.crcs = array("I")
        self.offsets = array("Q")
        self.sizes = array("I")

    def add(self, header: Header, offset: int, size: int) -> None:
        self.epochs.append(header.epoch)
        self.crcs.append(header.header_crc)
        self.offsets.append(offset)
        self.sizes.append(size)
        if header.committed_upto > self.committed_upto:
            self.committed_upto = header.committed_upto


class ReplayBatch:
    """Consecutive intact frames of one segment, collected for replay. `states` must not change before `take` is called."""

    def __init__(self, segment: int, states: Mapping[int, PartitionState]) -> None:
        self._segment = segment
        self._states = states
        self._behind: dict[int, _Frames] = {}
        self._below: dict[int, _Frames] = {}

    def read(self, file: SegmentReader, log_id: int, offset: int, end: int) -> int:
        """Verify and collect records starting at `offset`. Return the offset of the first record that was not collected."""
        view = file.view
        try:
            while offset < end:
                size = HEADER_BYTES + padded(payload_bytes_in(view(offset, HEADER_BYTES)))
                if size > _RECORD_BYTES_MAX:
                    break
                data = view(offset, size)
                header = decode_frame(data, size)
                if header.log_id != log_id:
                    break
                if not (self._fill(header, data, offset) if header.flags else self._frame(header, offset, size)):
                    break
                offset += size
        except ProtocolError:
            pass
        return offset

    def _frame(self, header: Header, offset: int, size: int) -> bool:
        frames = self._behind.get(header.partition)
        if frames is None:
            state = self._states.get(header.partition)
            if state is None:
                return False
            frames = self._behind[header.partition] = _Frames(state.last_index, state.last_crc, state.last_epoch)
        index = header.index
        if index != frames.index + 1 or header.prev_crc != frames.crc:
            return False
        if header.epoch < frames.epoch or header.committed_upto >= index:
            return False
        frames.index = index
        frames.crc = header.header_crc
        frames.epoch = header.epoch
        frames.add(header, offset, size)
        return True

    def _fill(self, header: Header, data: memoryview, offset: int) -> bool:
        if header.flags != FLAG_FILL or header.count != self._segment or header.index != offset:
            return False
        size = header.payload_bytes
        inner = header_of(data[HEADER_BYTES : HEADER_BYTES + size], size)
        is_own = inner.log_id == header.log_id and inner.partition == header.partition and not inner.flags
        return is_own and self.filled(inner, offset + HEADER_BYTES, size)

    def filled(self, header: Header, offset: int, size: int) -> bool:
        """Add a verified, backfilled frame if it directly precedes the partition's chain. Return True if added."""
        state = self._states.get(header.partition)
        index = header.index
        if state is None or header.is_span or index <= (state.older[-1].last if state.older else 0):
            return False
        frames = self._below.get(header.partition)
        if frames is None:
            if state.last_index < state.base:
                return False
            frames = self._below[header.partition] = _Frames(state.base - 1, state.base_prev, 0)
        if index != frames.index or header.header_crc != frames.crc or header.committed_upto >= index:
            return False
        frames.index = index - 1
        frames.crc = header.prev_crc
        frames.add(header, offset, size)
        return True

    def take(self) -> list[FramesFound | FramesFilled]:
        found: list[FramesFound | FramesFilled] = []
        for partition, frames in self._behind.items():
            if frames.crcs:
                state = self._states[partition]
                found.append(self._found(partition, state.last_index + 1, state.last_crc, frames))
        for partition, frames in self._below.items():
            if frames.crcs:
                for items in (frames.epochs, frames.crcs, frames.offsets, frames.sizes):
                    items.reverse()
                found.append(FramesFilled(self._found(partition, frames.index + 1, frames.crc, frames)))
        self._behind = {}
        self._below = {}
        return found

    def _found(self, partition: int, first: int, prev_crc: int, frames: _Frames) -> FramesFound:
        where = self._segment, frames.offsets, frames.sizes
        return FramesFound(partition, first, prev_crc, frames.committed_upto, frames.epochs, frames.crcs, *where)
