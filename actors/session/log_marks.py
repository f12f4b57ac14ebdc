"""Gives out and checks the marks of one partition's log (``protocol.format.marks``). Rules:

1. The stores know the CRC of every frame. Recent marks are cached, so a reader that keeps up causes no request to a store.
2. A mark that the log does not have is refused.
3. A frame beyond the end of the log may come from a newer writer, so it is refused only after the stores have confirmed this
   writer's epoch.
4. If a frame's CRC is not known on both sides, or was that of a parent whose copy is now in a span, its epoch decides.
"""

from collections import OrderedDict
from typing import Final

from trilogue import wire
from trilogue.actors.protocol.errors import InvalidRange
from trilogue.actors.protocol.format.compacted_frame import header_of
from trilogue.actors.protocol.format.inherited_frames import marker_in
from trilogue.actors.protocol.format.marks import Mark
from trilogue.actors.protocol.format.records import Inherited
from trilogue.actors.protocol.layout import generation_of, partition_number
from trilogue.actors.replication.replicated_log import ReplicatedLog

CACHED_MARKS_MAX: Final = 4096
_ADVICE: Final = 'as after a restore from a backup or a rescue: read again from "start" or from "now"'


class LogMarks:
    """The marks of a log that this process writes. The async methods raise `Unavailable` if no store responds."""

    def __init__(self, log: ReplicatedLog) -> None:
        self._log = log
        self._number = partition_number(log.partition)
        self._cached = OrderedDict[Mark, None]()

    def newest(self) -> Mark:
        """Return the mark of the last committed frame."""
        return self._given(self._log.committed, self._log.committed_crc)

    async def at(self, frame: int) -> tuple[Mark, int]:
        """Return a frame's mark and epoch. Raises `InvalidRange` like `check_reached`."""
        await self.check_reached(frame)
        crc, epoch = await self._log.ask(wire.FrameCrc(frame)) if frame else (0, 0)
        return self._given(frame, crc), epoch

    async def check(self, mark: Mark) -> None:
        """Raise `InvalidRange` if the log does not have this mark."""
        if mark.frame and mark not in self._cached:
            own, epoch = await self.at(mark.frame)
            if own.header_crc and mark.header_crc:
                is_ours = own.header_crc == mark.header_crc or await self._has_inherited(mark, epoch)
            else:
                is_ours = not mark.predates(epoch)
            if not is_ours:
                raise InvalidRange(f"partition {self._number} was set back to before the cursor, {_ADVICE}")
            self._remember(mark)

    async def _has_inherited(self, mark: Mark, epoch: int) -> bool:
        """Return whether the mark is that of the frame from which this log's frame was copied."""
        if not generation_of(self._log.partition):
            return False
        frames = await self._log.ask(wire.Frames(mark.frame, mark.frame))
        if any(header_of(frame, len(frame)).is_span for frame in frames):
            return not mark.predates(epoch)
        crcs = [crc for marker in map(marker_in, frames) if isinstance(marker, Inherited) for crc in marker.crcs]
        return mark.header_crc in crcs or (0 in crcs and not mark.predates(epoch))

    async def check_reached(self, frame: int) -> None:
        """Raise `InvalidRange` if the log ends before this frame (rule 3)."""
        if frame > self._log.committed:
            await self._log.confirm_epoch()
            raise InvalidRange(f"the cursor is ahead of partition {self._number}, {_ADVICE}")

    def _given(self, frame: int, crc: int | None) -> Mark:
        return self._remember(Mark.given(frame, crc, self._log.epoch))

    def _remember(self, mark: Mark) -> Mark:
        self._cached[mark] = None
        self._cached.move_to_end(mark)
        if len(self._cached) > CACHED_MARKS_MAX:
            self._cached.popitem(last=False)
        return mark
