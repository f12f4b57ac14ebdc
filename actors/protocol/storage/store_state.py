"""Decides how a store handles the APPEND, FENCE, JOIN and FILL requests of writers.

``partition_state`` has the rules for a single partition's frames.

- A store obeys only the writer that it is fenced to, by a FENCE or by a JOIN. It refuses a JOIN below the latest number.
- If a writer resends a frame that the store already has, the store confirms it.
- A store confirms frames, and responds to FENCE, JOIN or FILL, only when all earlier journal writes are on disk (`after_sync`).
- A frame's `committed_upto` marks only that frame's own predecessors as committed, not other frames with the same indexes.
- If an *uncertain* store lacks a frame, that does not prove that it never had it (BookKeeper BP-46, #2908).
"""

from collections.abc import Iterable
from typing import Any, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.format.folds import Link, clipped
from trilogue.actors.protocol.format.frames import VERSION, Header, decode_frame
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.invariants import require
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.storage.partition_state import Fence, Interval, PartitionState
from trilogue.wire import StoreView

_new = tuple.__new__  # Builds a `NamedTuple` without its Python-level `__new__`: 0.15 µs instead of 0.3.


class WriteFrame(NamedTuple):
    """Append the frame to the journal. It supersedes any existing frame of the partition at `frame_index`."""

    partition: int
    frame_index: int
    frame: bytes


class WriteFence(NamedTuple):
    partition: int
    fence: Fence


class WriteJoin(NamedTuple):
    """Append a JOIN to the journal. The log then starts at `base`. Below `first`, only `kept` remains, unless that is None."""

    partition: int
    fence: Fence
    number: int
    first: int
    prev_crc: int
    intervals: list[Interval]
    kept: list[Interval] | None
    base: int


class WriteFill(NamedTuple):
    """Append a backfilled frame to the journal. The store's contiguous log then starts at frame `base`."""

    partition: int
    frame_index: int
    frame: bytes
    base: int
    frames: int = 1  # More for a span, which ends at `frame_index`.


class RespondEffect(NamedTuple):
    """Respond with `message`. With `after_sync`, first wait until all earlier writes are on disk."""

    message: wire.Message
    after_sync: bool


_Request = wire.Fence | wire.Join | wire.Fill
type Event = wire.Append | _Request
Write = WriteFrame | WriteFence | WriteJoin | WriteFill
type Effect = Write | RespondEffect


class StoreState:
    def __init__(self, log_id: int, limits: Limits) -> None:
        self.partitions: dict[int, PartitionState] = {}
        self._log_id = log_id
        self._limits = limits
        self._is_uncertain = False

    def handle(self, event: Event) -> list[Effect]:
        """Process one request and return its effects. A malformed frame raises `ProtocolError` and changes nothing."""
        if isinstance(event, wire.Append):
            return self._append(event)
        if isinstance(event, wire.Fence):
            return self._fence(event)
        return self._join(event) if isinstance(event, wire.Join) else self._fill(event)

    def partition(self, partition: int) -> PartitionState:
        state = self.partitions.get(partition)
        if state is None:
            state = self.partitions[partition] = PartitionState(certain=not self._is_uncertain)
        return state

    def view(self, partition: int) -> StoreView:
        state = self.partition(partition)
        return StoreView(state.highest_epoch, state.last_index)

    # ------------------------------------------------------------------ requests

    def _append(self, event: wire.Append) -> list[Effect]:
        partition, epoch = event.partition, event.epoch
        state = self.partitions.get(partition) or self.partition(partition)
        fence = state.fence
        if epoch != fence.epoch or event.writer != fence.writer or epoch == 0:
            text = f"epoch {epoch} does not hold partition {partition}: epoch {fence.epoch} does"
            return [self._not_stored(event, Code.DEPOSED, text)]
        checked = self._checked(event, is_append=True)
        effects: list[Effect] = []
        for header, frame in checked:
            index = header.index
            crc = header.header_crc
            last = state.last_index
            if index != last + 1:
                if index <= last and state.crc_at(index) == crc and index >= state.base:
                    continue
                chained = state.base <= index <= last and header.prev_crc == state.crc_before(index)
            else:
                chained = header.prev_crc == state.last_crc
            if not chained:
                text = f"frame {index} does not chain to this store's frames, which go from {state.base} to {last}"
                effects.append(self._not_stored(event, Code.NOT_CHAINED, text))
                return effects
            state.take(header)
            effects.append(_new(WriteFrame, (partition, index, frame)))
        if checked:
            effects.append(_new(RespondEffect, (wire.Stored(partition, epoch, index, crc), True)))
        return effects

    def _checked(self, event: wire.Append | wire.Fill, *, is_append: bool) -> list[tuple[Header, bytes]]:
        """Validate all frames and return (header, frame) pairs. Raises `ProtocolError` if a frame does not belong here."""
        log_id = self._log_id
        frame_bytes_max = self._limits.frame_bytes_max
        checked = []
        decode = decode_frame if is_append else header_of  # Backfilled frames may be compacted.
        for frame in event.frames:
            header = decode(frame, frame_bytes_max)
            if header.log_id != log_id or header.partition != event.partition or header.flags:
                raise ProtocolError(f"a frame of another log or partition was sent to partition {event.partition}")
            if is_append and header.version != VERSION:
                raise ProtocolError("a span cannot be appended")
            index = header.index
            if header.epoch > event.epoch or index < 1 or header.committed_upto >= index:
                raise ProtocolError(f"frame {index} of epoch {header.epoch} cannot come from epoch {event.epoch}")
            checked.append((header, frame))
        return checked

    def _fence(self, event: wire.Fence) -> list[Effect]:
        state = self.partition(event.partition)
        if state.refuses(event.epoch, event.writer):
            return [self._deposed(event, state)]
        state.obey(Fence(event.epoch, event.writer, event.address))
        return [WriteFence(event.partition, state.fence), self._answer(event, state.answer())]

    def _join(self, event: wire.Join) -> list[Effect]:
        state = self.partition(event.partition)
        if state.refuses(event.epoch, event.writer):
            return [self._deposed(event, state)]
        if state.obeys(event.epoch, event.writer):
            if event.number == state.joins:
                return [self._answer(event, state.answer())]
            if event.number < state.joins:
                text = f"join {event.number} of epoch {event.epoch} comes after join {state.joins}"
                return [self._refusal(event, Code.NOT_CHAINED, text)]
        fence = Fence(event.epoch, event.writer, event.address)
        state.obey(fence)
        asked = event.number, event.first, event.prev_crc, [*event.intervals]
        kept = state.join(*asked)
        if kept is None:  # Record where the log ends, so that recovery can find the end even if earlier records are corrupted.
            asked = event.number, state.last_index + 1, state.last_crc, [(1, state.last_index)]
        write = WriteJoin(event.partition, fence, *asked, kept, state.base)
        return [write, self._answer(event, state.answer())]

    def _fill(self, event: wire.Fill) -> list[Effect]:
        state = self.partition(event.partition)
        if not state.obeys(event.epoch, event.writer):
            return [self._deposed(event, state)]
        effects: list[Effect] = []
        for header, frame in sorted(self._checked(event, is_append=False), key=lambda checked: -checked[0].index):
            if (link := state.part_wanted(header)) is None:
                continue
            part = frame if link == Link.of(header) else clipped(frame, link)
            if state.fill(header if part is frame else header_of(part, len(part))):
                effects.append(WriteFill(event.partition, link.last, part, state.base, link.last - link.first + 1))
        return [*effects, self._answer(event, self.lacks(event.partition))]

    def lacks(self, partition: int) -> list[int]:
        """Return [base, index, crc]: where the unbroken log starts, and the next frame to backfill, or zeros."""
        state = self.partition(partition)
        return [state.base, *(state.lacks or (0, 0))]

    def _deposed(self, event: _Request, state: PartitionState) -> RespondEffect:
        text = f"epoch {state.highest_epoch} was seen here: epoch {event.epoch} is too low"
        return self._refusal(event, Code.DEPOSED, text)

    @staticmethod
    def _answer(event: _Request, value: Any) -> RespondEffect:
        return RespondEffect(wire.Reply(event.id, 0, value), after_sync=True)

    @staticmethod
    def _refusal(event: _Request, code: Code, text: str) -> RespondEffect:
        return RespondEffect(wire.Reply(event.id, int(code), text), after_sync=False)

    @staticmethod
    def _not_stored(event: wire.Append, code: Code, text: str) -> RespondEffect:
        return RespondEffect(wire.NotStored(event.partition, event.epoch, int(code), text), after_sync=False)

    # ------------------------------------------------------------------ journal replay

    def replay_frame(self, header: Header) -> None:
        """Replay a frame. All records must be replayed in journal order."""
        self.partition(header.partition).take(header)

    def replay_fence(self, partition: int, fence: Fence) -> None:
        """Replay a fence record. This also handles the fences that are repeated at the start of each journal file."""
        self.partition(partition).obey(fence)

    def replay_join(
        self, partition: int, fence: Fence, number: int, first: int, prev_crc: int, intervals: Iterable[Interval]
    ) -> list[Interval] | None:
        """Replay a join. Return the intervals that were kept, as in `WriteJoin.kept`."""
        state = self.partition(partition)
        state.obey(fence)
        return state.join(number, first, prev_crc, intervals)

    def replay_fill(self, header: Header) -> None:
        taken = self.partition(header.partition).fill(header)
        require(taken, "frame {} was backfilled but was not missing", header.index)

    def replay_incarnation(self) -> None:
        """Replay a data loss: from this point on, the store no longer knows which frames it held, in any partition."""
        self._is_uncertain = True
        for state in self.partitions.values():
            state.doubt()

    def fences(self) -> Iterable[tuple[int, Fence]]:
        return ((partition, state.fence) for partition, state in self.partitions.items() if state.fence.epoch)
