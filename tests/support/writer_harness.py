"""Helpers for unit tests of a partition's writer: five named stores, chained frames and an in-memory store.

`InMemoryStore` wraps the real store state machine with a disk that completes writes immediately. It responds as a real store
would, so tests need no handwritten responses.
"""

from collections.abc import Sequence
from typing import Any

from trilogue import wire
from trilogue.actors.protocol.format.frames import Header, decode_frame, encode_frame
from trilogue.actors.protocol.format.records import pack_records
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.protocol.replication.partition_record import Replica
from trilogue.actors.protocol.replication.takeover import FenceRefusedEvent
from trilogue.actors.protocol.replication.writer_events import (
    FencedEvent,
    FramesRefusedEvent,
    FramesStoredEvent,
    JoinedEvent,
    SendJoinEffect,
)
from trilogue.actors.protocol.storage.partition_state import Fence
from trilogue.actors.protocol.storage.store_state import RespondEffect, StoreState, WriteFill, WriteFrame
from trilogue.wire import FenceResponse, StoreView, TailEntry

LOG_ID, PARTITION = 7, 3
A, B, C, D, E = (Replica(f"store-{letter}", f"uuid-{letter}", 1) for letter in "abcde")
LIMITS = tuned(frames_in_flight_max=3, join_frames_max=6)


def damaged(member: Replica) -> Replica:
    """Return the same store with a raised incarnation, as after truncating a damaged tail."""
    return member._replace(incarnation=member.incarnation + 1)


def emptied(member: Replica) -> Replica:
    """Return a new store with the same name, as after losing the directory."""
    return member._replace(store=f"{member.store}-anew", incarnation=1)


def head(frame: bytes) -> Header:
    return decode_frame(frame, 1 << 20)


def chain(*epochs: int, before: Sequence[bytes] = (), committed: int = 0, salt: bytes = b"") -> list[bytes]:
    """Return `before` followed by one frame per epoch. Each carries `committed`. A different `salt` yields different frames."""
    frames = list(before)
    for epoch in epochs:
        frame, _ = encode_frame(
            log_id=LOG_ID, partition=PARTITION, epoch=epoch, index=len(frames) + 1,
            prev_crc=head(frames[-1]).header_crc if frames else 0, count=0, committed_upto=committed,
            payload=pack_records([]) + salt,
        )  # fmt: skip
        frames.append(frame)
    return frames


def answer(frames: Sequence[bytes], committed_upto: int = 0, certain: bool = True, base: int = 1) -> FenceResponse:
    """Return the fence response of a store that holds only the frames from `base` on. `frames` starts at the log's first
    frame."""
    first = max(base, min(committed_upto, len(frames)))
    tail = [TailEntry(h.index, h.epoch, h.header_crc) for h in map(head, frames[first - 1 :])]
    if first == base > 1:
        tail.insert(0, TailEntry(base - 1, 0, head(frames[base - 2]).header_crc))
    return FenceResponse(committed_upto, certain, base, tail)


class InMemoryStore:
    """An in-memory store for one partition. Each write is durable before the store responds."""

    def __init__(self, member: Replica, frames: Sequence[bytes] = (), epoch: int = 0) -> None:
        """Create a store that holds `frames` and is fenced by a former writer of `epoch`."""
        self._replay(member, frames, Fence(epoch, f"writer of {epoch}", ""))

    def _replay(self, member: Replica, frames: Sequence[bytes], fence: Fence) -> None:
        self.member = member
        self._state = StoreState(LOG_ID, LIMITS)
        self._bytes: dict[int, bytes] = {}
        for frame in frames:
            header, state = head(frame), self._state.partition(PARTITION)
            if header.index > state.last_index + 1:
                state.pass_over(header.index, header.prev_crc)
            self._state.replay_frame(header)
            self._bytes[header.index] = frame
        if fence.epoch:
            self._state.replay_fence(PARTITION, fence)

    @property
    def key(self) -> str:
        return self.member.key

    @property
    def last_index(self) -> int:
        return self._state.partition(PARTITION).last_index

    @property
    def base(self) -> int:
        return self._state.partition(PARTITION).base

    @property
    def epoch(self) -> int:
        return self._state.partition(PARTITION).highest_epoch

    def cut(self, last: int) -> None:
        """Simulate a restart that finds the frames after `last` damaged."""
        self.lose(*range(last + 1, self.last_index + 1))

    def lose(self, *indexes: int) -> None:
        """Simulate a restart that finds these frames damaged."""
        fence = self._state.partition(PARTITION).fence
        left = [frame for index, frame in sorted(self._bytes.items()) if index <= self.last_index and index not in indexes]
        self._replay(damaged(self.member), left, fence)
        self._state.replay_incarnation()

    def crc(self, index: int) -> int | None:
        """Return the CRC of the frame at `index`."""
        return self._state.partition(PARTITION).crc_at(index)

    def read(self, first: int, last: int) -> list[bytes]:
        """Return the consecutive frames from `first` up to `last` or the first hole."""
        frames: list[bytes] = []
        for index in range(first, last + 1):
            frame = self._bytes.get(index)
            if frame is None or self.crc(index) != head(frame).header_crc:
                break
            frames.append(frame)
        return frames

    def view(self) -> StoreView:
        return self._state.view(PARTITION)

    def fence(self, epoch: int, writer: str) -> FencedEvent | FenceRefusedEvent:
        code, value = self._reply(wire.Fence(PARTITION, epoch, writer, ""))
        return FenceRefusedEvent(self.key, value) if code else FencedEvent(self.key, value)

    def join(self, epoch: int, writer: str, ask: SendJoinEffect) -> JoinedEvent | FramesRefusedEvent:
        asked = wire.Join(PARTITION, epoch, writer, "", ask.number, ask.first, ask.prev_crc, ask.intervals)
        code, value = self._reply(asked)
        return FramesRefusedEvent(self.key, epoch, Code(code), value) if code else JoinedEvent(self.key, ask.number, value)

    def append(self, epoch: int, writer: str, frame: bytes) -> FramesStoredEvent | FramesRefusedEvent:
        (message,) = self._do(wire.Append(PARTITION, epoch, writer, [frame]))
        match message:
            case wire.Stored(_, epoch, index, crc):
                return FramesStoredEvent(self.key, epoch, index, crc)
            case wire.NotStored(_, epoch, code, text):
                return FramesRefusedEvent(self.key, epoch, Code(code), text)
        raise AssertionError(message)

    def lacks(self) -> list[int]:
        """Return [base, index, CRC] of the newest missing frame. The index is 0 if no frame is missing."""
        return self._state.lacks(PARTITION)

    def fill(self, epoch: int, writer: str, frames: list[bytes]) -> list[int]:
        """Backfill these frames, and return the next missing frame as `lacks` does."""
        code, value = self._reply(wire.Fill(PARTITION, epoch, writer, frames))
        assert code == 0, value
        assert isinstance(value, list)
        return value

    def _reply(self, event: Any) -> tuple[int, Any]:
        (message,) = self._do(event)
        assert isinstance(message, wire.Reply)
        return message.code, message.value

    def _do(self, event: Any) -> list[list[Any]]:
        messages = []
        for effect in self._state.handle(event):
            match effect:
                case WriteFrame(_, index, frame) | WriteFill(_, index, frame, _):
                    self._bytes[index] = frame
                case RespondEffect(message, _):
                    messages.append(message)
        return messages
