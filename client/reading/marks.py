"""Gets marks from a partition's writer, and has it check them (``protocol.format.marks``)."""

import contextlib
import logging
from typing import Any, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.delivery.pattern_pages import NUMBER_END
from trilogue.actors.protocol.errors import InvalidRange
from trilogue.actors.protocol.format.marks import EPOCH_STEP, NO_MARK, SET_BACK_EPOCH, Mark
from trilogue.actors.protocol.layout import partition_number
from trilogue.client.connection.links import Links

logger = logging.getLogger(__name__)


class MarkedFrame(NamedTuple):
    mark: Mark
    epoch: int


def _marked_frame_of(response: Any) -> MarkedFrame:
    mark, epoch, *_ = response
    return MarkedFrame(Mark(*mark), epoch)


class PartitionMarks:
    """The marks of one partition. Each call raises `InvalidRange` if the log lacks the frame or the mark `known`."""

    def __init__(self, links: Links, log: int) -> None:
        self._links = links
        self._log = log

    async def find(self, frame: int | None, known: Mark = NO_MARK) -> MarkedFrame:
        """Look up a frame, or with None the last one that has records."""
        return await self._links.ask(self._log, _marked_frame_of, wire.Mark(self._log, frame, known))

    async def at(self, frame: int | None, known: Mark = NO_MARK) -> Mark:
        return (await self.find(frame, known)).mark

    async def confirm_writer(self) -> None:
        """Wait until the client talks to the partition's current writer."""
        with contextlib.suppress(InvalidRange):
            await self.find(NUMBER_END)  # A writer refuses a frame beyond its log only after the stores have confirmed it.

    async def adopt(self, frame: int, known: Mark = NO_MARK) -> Mark:
        """Like `at`, for a position that was saved without a mark. Also raises if its frame was written after a restore."""
        found = await self.find(frame, known)
        partition = partition_number(self._log)
        text = f"partition {partition} was restored from a backup or rescued, and this position was saved without a mark"
        if found.epoch >= SET_BACK_EPOCH:
            raise InvalidRange(f'{text}, so it may skip messages: read again from "start" or from "now"')
        if found.epoch >= EPOCH_STEP:  # That may have been long ago, so a refusal would stop readers that are correct.
            logger.warning("%s: if it was saved before messages were lost, it skips messages", text)
        return found.mark
