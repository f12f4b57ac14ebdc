"""Gets marks from a partition's writer, and has it check them (``protocol.format.marks``)."""

from __future__ import annotations

import logging
from typing import Any, NamedTuple

from trilogue.actors.protocol.delivery.pattern_pages import NUMBER_END
from trilogue.actors.protocol.errors import InvalidRange, VersionMismatch
from trilogue.actors.protocol.format.marks import EPOCH_STEP, NO_MARK, SET_BACK_EPOCH, Mark
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.layout import partition_number
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import needs

logger = logging.getLogger(__name__)

_check_version = needs(MessageType.MARK, "marks")


class MarkedFrame(NamedTuple):
    """A frame's mark and epoch."""

    mark: Mark
    epoch: int


def _marked_frame_of(response: Any) -> MarkedFrame | None:
    if response is None:
        return None
    mark, epoch, *_ = response
    return MarkedFrame(Mark(*mark), epoch)


class PartitionMarks:
    """The marks of one partition. Each call raises `InvalidRange` if the log lacks the frame or the mark `known`."""

    def __init__(self, links: Links, log: int) -> None:
        self._links = links
        self._log = log

    async def find(self, frame: int | None, known: Mark = NO_MARK) -> MarkedFrame | None:
        """Look up a frame, or with None the last one that has records. Return None while the system is too old for marks."""
        try:
            return await self._links.ask(
                self._log, _marked_frame_of, MessageType.MARK, self._log, frame, known, check=_check_version
            )
        except VersionMismatch:
            return None

    async def at(self, frame: int | None, known: Mark = NO_MARK) -> Mark:
        """Like `find`, but return only the mark, which is `NO_MARK` while the system is too old."""
        found = await self.find(frame, known)
        return found.mark if found is not None else NO_MARK

    async def confirm_writer(self) -> bool:
        """Wait until the client talks to the partition's current writer. Return False if the writer is too old to tell."""
        try:
            await self.find(NUMBER_END)  # A writer refuses a frame beyond its log only after the stores have confirmed it.
        except InvalidRange:
            return True
        return False

    async def adopt(self, frame: int, known: Mark = NO_MARK) -> Mark:
        """Like `at`, for a position that was saved without a mark. Also raises if its frame was written after a restore."""
        found = await self.find(frame, known)
        if found is None:
            return NO_MARK
        partition = partition_number(self._log)
        text = f"partition {partition} was restored from a backup or rescued, and an earlier release saved this position"
        if found.epoch >= SET_BACK_EPOCH:
            raise InvalidRange(f'{text}, so it may skip messages: read again from "start" or from "now"')
        if found.epoch >= EPOCH_STEP:  # That may have been long ago, so a refusal would stop readers that are correct.
            logger.warning("%s: if it was saved before messages were lost, it skips messages", text)
        return found.mark
