"""Reads all frames of the store again and again, slowly, to find those that went bad.

1. It reads at most `scrub_bytes_per_s` (each frame counts `FRAME_COST_BYTES` more than its size), and begins a round every
   `scrub_round_ms` at most.
2. It reads only frames that are known to be committed: these are never replaced.
3. It reads in the reader's thread (``reader``), since frames move there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol

from trilogue.actors.journal import FrameKey, Journal, Position
from trilogue.actors.protocol.errors import Corrupt
from trilogue.actors.protocol.holdings import PartitionState
from trilogue.actors.protocol.limits import Limits

FRAME_COST_BYTES = 48 * 1024
"""Each frame is one read of the disk itself. At 4 KiB, a log of single messages kept the reader's thread busy half the time."""
BATCH_BYTES = 256 * 1024

InThread = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Runs a function in the reader's thread."""


class Target(NamedTuple):
    """One stored frame, and its place."""

    key: FrameKey
    position: Position


class CommittedFrames(Protocol):
    """The frames that the store has, and knows to be committed."""

    def partitions(self) -> Sequence[int]:
        """The partitions of which it has frames."""
        ...

    def following(self, partition: int, frame_index: int) -> Target | None:
        """The partition's next frame after this index."""
        ...

    def stored(self, partition: int, frame_index: int) -> Target | None:
        """The frame at this index."""
        ...

    def place_of(self, key: FrameKey) -> Position | None:
        """Where this frame lies now. Any thread may ask."""
        ...


class Places(Protocol):
    """Where the frames of one partition lie."""

    def at(self, index: int) -> Position | None:
        """The place of the frame at `index`; None if it is not on disk."""
        ...


class FramesOnDisk:
    """The `CommittedFrames` of a running store."""

    def __init__(self, states: Mapping[int, PartitionState], places: Mapping[int, Places]) -> None:
        self._states = states
        self._places = places

    def partitions(self) -> Sequence[int]:
        """The partitions of which it has frames."""
        return [partition for partition in self._states if partition in self._places]

    def following(self, partition: int, frame_index: int) -> Target | None:
        """The partition's next frame after this index."""
        state = self._states.get(partition)
        if state is None:
            return None
        return self.stored(partition, max(frame_index + 1, state.base))

    def stored(self, partition: int, frame_index: int) -> Target | None:
        """The frame at this index."""
        state, places = self._states.get(partition), self._places.get(partition)
        if state is None or places is None or not state.base <= frame_index <= state.committed_upto:
            return None
        crc, position = state.crc_at(frame_index), places.at(frame_index)
        if crc is None or position is None:
            return None
        return Target(FrameKey(partition, frame_index, crc), position)

    def place_of(self, key: FrameKey) -> Position | None:
        """Where this frame lies now. Any thread may ask."""
        return self._places[key.partition].at(key.frame_index)


class Round:
    """Decides which frames are read next, and when. Pure: time is passed in."""

    def __init__(self, frames: CommittedFrames, limits: Limits) -> None:
        self.finished = 0  # rounds
        self._frames = frames
        self._bytes_per_s = limits.scrub_bytes_per_s
        self._round_s = limits.scrub_round_ms / 1000
        self._partition, self._frame_index = -1, 0
        self._began_s: float | None = None
        self._due_s = 0.0

    def wait_s(self, now_s: float) -> float:
        """How long to wait before the next read."""
        return max(0.0, self._due_s - now_s)

    def take(self, now_s: float) -> list[Target]:
        """The frames to read now; none if it is too early, or if there are none."""
        if self.wait_s(now_s):
            return []
        if self._began_s is None:
            self._began_s = now_s
        taken: list[Target] = []
        cost = 0
        while cost < BATCH_BYTES:
            target = self._next()
            if target is None:
                return self._end_round(now_s, taken, cost)
            taken.append(target)
            cost += target.position.size + FRAME_COST_BYTES
        self._due_s = now_s + cost / self._bytes_per_s
        return taken

    def _end_round(self, now_s: float, taken: list[Target], cost: int) -> list[Target]:
        assert self._began_s is not None
        if self._partition >= 0:
            self.finished += 1
        self._due_s = max(self._began_s + self._round_s, now_s + cost / self._bytes_per_s)
        self._partition, self._frame_index, self._began_s = -1, 0, None
        return taken

    def _next(self) -> Target | None:
        """The next frame of this round."""
        for partition in sorted(self._frames.partitions()):
            if partition >= self._partition:
                after = self._frame_index if partition == self._partition else 0
                target = self._frames.following(partition, after)
                if target is not None:
                    self._partition, self._frame_index = partition, target.key.frame_index
                    return target
        return None


class Scrubber:
    """The scrubber of one store. `run` is its task."""

    def __init__(
        self,
        journal: Journal,
        frames: CommittedFrames,
        found_bad: Callable[[int, int, str], None],
        limits: Limits,
        in_thread: InThread = asyncio.to_thread,
    ) -> None:
        """`found_bad` is called with each frame that cannot be read: its partition, its index, and why."""
        self._journal = journal
        self._found_bad = found_bad
        self._in_thread = in_thread
        self._frames = frames
        self._round = Round(frames, limits)
        self.frames_read = 0

    async def run(self) -> None:
        """Read again and again. Never returns."""
        now_s = asyncio.get_running_loop().time
        while True:
            if batch := self._round.take(now_s()):
                await self.scrub(batch)
            await asyncio.sleep(self._round.wait_s(now_s()))

    async def scrub(self, batch: Sequence[Target]) -> None:
        """Read these frames again, in the reader's thread."""
        for target, problem in await self._in_thread(partial(self._read, batch)):
            if self._frames.stored(target.key.partition, target.key.frame_index) == target:
                self._found_bad(target.key.partition, target.key.frame_index, problem)
        self.frames_read += len(batch)

    def status(self) -> dict[str, Any]:
        """How far it has come, for people."""
        return {"rounds": self._round.finished, "frames_read": self.frames_read}

    def _read(self, batch: Sequence[Target]) -> list[tuple[Target, str]]:
        problems: list[tuple[Target, str]] = []
        for target in batch:
            if self._frames.place_of(target.key) != target.position:
                continue
            try:
                self._journal.check_frame(target.position, target.key)
            except Corrupt as error:
                problems.append((target, str(error)))
        return problems
