"""Slowly and continuously rereads a store's frames to detect corruption.

- The scrubber reads at most `scrub_bytes_per_s`. Each frame counts as its size plus `FRAME_COST_BYTES`. A new pass over all
  frames starts at most once per `scrub_round_ms`.
- It reads only frames that are known to be committed, because those are never replaced.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from trilogue.actors.journal.control_records import FrameKey, Position
from trilogue.actors.journal.journal import Journal
from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.storage.partition_state import PartitionState
from trilogue.actors.status import ScrubberStatus
from trilogue.actors.store.frame_positions import FramePositions

FRAME_COST_BYTES = 48 * 1024
"""The scrubber's rate limit charges this many extra bytes per frame, for the fixed cost of a disk read. If this were only
4 KiB, scrubbing tiny frames would take 50% of the reader thread's time."""
BATCH_BYTES = 256 * 1024

type InThread = Callable[[Callable[[], Any]], Awaitable[Any]]


class ScrubTarget(NamedTuple):
    key: FrameKey
    position: Position


class FramesOnDisk:
    def __init__(self, states: Mapping[int, PartitionState], places: Mapping[int, FramePositions]) -> None:
        self._states = states
        self._places = places

    def partitions(self) -> Sequence[int]:
        return [partition for partition in self._states if partition in self._places]

    def following(self, partition: int, frame_index: int) -> ScrubTarget | None:
        """Return the partition's next committed frame after `frame_index`, or None."""
        state = self._states.get(partition)
        if state is None:
            return None
        link = state.link_at(max(frame_index + 1, state.base))
        return self.stored(partition, link.last) if link is not None else None

    def stored(self, partition: int, frame_index: int) -> ScrubTarget | None:
        state = self._states.get(partition)
        places = self._places.get(partition)
        if state is None or places is None or not state.base <= frame_index <= state.committed_upto:
            return None
        crc, position = state.crc_at(frame_index), places.at(frame_index)
        if crc is None or position is None:
            return None
        return ScrubTarget(FrameKey(partition, frame_index, crc), position)

    def position_of(self, key: FrameKey) -> Position | None:
        """Return the frame's current position, or None. Thread-safe."""
        return self._places[key.partition].at(key.frame_index)


class ScrubRound:
    def __init__(self, frames: FramesOnDisk, limits: Limits) -> None:
        self.finished = 0  # The number of completed passes over all frames.
        self._frames = frames
        self._bytes_per_s = limits.scrub_bytes_per_s
        self._round_s = limits.scrub_round_ms / 1000
        self._partition = -1
        self._frame_index = 0
        self._began_s: float | None = None
        self._due_s = 0.0

    def wait_s(self, now_s: float) -> float:
        return max(0.0, self._due_s - now_s)

    def take(self, now_s: float) -> list[ScrubTarget]:
        """Return the frames to read now, or an empty list if none is due."""
        if self.wait_s(now_s):
            return []
        if self._began_s is None:
            self._began_s = now_s
        taken: list[ScrubTarget] = []
        cost = 0
        while cost < BATCH_BYTES:
            target = self._next()
            if target is None:
                return self._end_round(now_s, taken, cost)
            taken.append(target)
            cost += target.position.size + FRAME_COST_BYTES
        self._due_s = now_s + cost / self._bytes_per_s
        return taken

    def _end_round(self, now_s: float, taken: list[ScrubTarget], cost: int) -> list[ScrubTarget]:
        assert self._began_s is not None
        if self._partition >= 0:
            self.finished += 1
        self._due_s = max(self._began_s + self._round_s, now_s + cost / self._bytes_per_s)
        self._partition = -1
        self._frame_index = 0
        self._began_s = None
        return taken

    def _next(self) -> ScrubTarget | None:
        for partition in sorted(self._frames.partitions()):
            if partition >= self._partition:
                after = self._frame_index if partition == self._partition else 0
                target = self._frames.following(partition, after)
                if target is not None:
                    self._partition = partition
                    self._frame_index = target.key.frame_index
                    return target
        return None


class Scrubber:
    def __init__(
        self,
        journal: Journal,
        frames: FramesOnDisk,
        found_bad: Callable[[int, int, str], None],
        limits: Limits,
        in_thread: InThread = asyncio.to_thread,
    ) -> None:
        """`found_bad` is called with (partition, index, reason) for each unreadable frame."""
        self._journal = journal
        self._found_bad = found_bad
        self._in_thread = in_thread
        self._frames = frames
        self._round = ScrubRound(frames, limits)
        self.frames_read = 0

    async def run(self) -> None:
        now_s = asyncio.get_running_loop().time
        while True:
            if batch := self._round.take(now_s()):
                await self.scrub(batch)
            await asyncio.sleep(self._round.wait_s(now_s()))

    async def scrub(self, batch: Sequence[ScrubTarget]) -> None:
        for target, problem in await self._in_thread(partial(self._read, batch)):
            if self._frames.stored(target.key.partition, target.key.frame_index) == target:
                self._found_bad(target.key.partition, target.key.frame_index, problem)
        self.frames_read += len(batch)

    def status(self) -> ScrubberStatus:
        return {"rounds": self._round.finished, "frames_read": self.frames_read}

    def _read(self, batch: Sequence[ScrubTarget]) -> list[tuple[ScrubTarget, str]]:
        problems: list[tuple[ScrubTarget, str]] = []
        for target in batch:
            if self._frames.position_of(target.key) != target.position:
                continue
            try:
                self._journal.check_frame(target.position, target.key)
            except Corrupt as error:
                problems.append((target, str(error)))
        return problems
