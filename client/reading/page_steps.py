"""Turns a pattern reader's page into the steps of its iteration, and those into messages or a table. Pure."""

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from typing import TYPE_CHECKING, Final, NamedTuple

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition
from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.records import ERASED
from trilogue.actors.protocol.messages import Message
from trilogue.client.pages.message_page import MessagePage, Rows
from trilogue.client.reading.cursors import Position
from trilogue.client.reading.pattern_source import PatternPage
from trilogue.wire import Block, PageBlocks, ReaderBatch, RemovedMessages, unpacked

if TYPE_CHECKING:
    import pyarrow as pa

BATCH_MESSAGES: Final = 500
"""Rows become `Message` objects in about these numbers, which fit the processor's cache. A whole page takes twice as long."""
_ADVICE: Final = "catch this error, and continue with the same reader"


class Stretch(NamedTuple):
    """Messages that follow the position `start`. `places` has the `LogPosition.passed` before each."""

    parts: Sequence[Rows]
    start: Position
    places: Sequence[int]

    def steps(self, lane: int, end: Position) -> list[Step]:
        """Return a step for each message. The last one moves to `end`."""
        frame, _, *changes = self.start
        positions = [*zip(repeat(frame), self.places[1:], *map(repeat, changes)), end]
        return [*zip(repeat(lane), positions, MessagePage(self.parts).messages())]


type Step = tuple[int, Position, Stretch | Message | HistoryTrimmed | None]
"""One step of the iteration: (lane, new position, item to return). If the item is None, only the position advances."""


def position_of(position: LogPosition, changes: ChangePosition | None) -> Position:
    """Join the two parts of a reader's position."""
    return *position, *(changes or ())


def steps_of(lane: int, page: PatternPage) -> list[Step]:
    """Convert a page to steps. Consecutive ranges of trimmed messages become one `HistoryTrimmed`."""
    steps: list[Step] = []
    changes = page.changes.at() if page.changes is not None else ()
    for frame, passed, item in page.entries:
        if isinstance(item, ReaderBatch | PageBlocks):
            first = 0
            for parts, stop in _in_stretches(item):
                places = range(passed + first, passed + stop) if isinstance(passed, int) else passed[first:stop]
                steps.append((lane, (frame, places[-1] + 1, *changes), Stretch(parts, (frame, 0, *changes), places)))
                first = stop
            continue
        assert isinstance(passed, int)
        if isinstance(item, RemovedMessages):
            _add_gap(steps, lane, (frame, passed + item.messages, *changes), item)
            continue
        position = frame, passed, *ChangePosition(*changes).at(item.key)
        if isinstance(item.item, RemovedMessages):
            _add_gap(steps, lane, position, item.item)
        else:
            steps.append((lane, position, Stretch([item.item], position, [passed])))
    # The last step also moves to the end of the page.
    steps[-1:] = [(lane, position_of(page.end, page.changes), steps[-1][-1] if steps else None)]
    return steps


def _in_stretches(item: ReaderBatch | PageBlocks[Block]) -> Iterator[tuple[Sequence[Rows], int]]:
    """Yield the parts of each stretch, and the number of rows up to its end."""
    parts: list[Rows] = []
    start = stop = 0
    for part in item.blocks if isinstance(item, PageBlocks) else [item]:
        if parts and stop - start + len(part) > BATCH_MESSAGES:
            yield parts, stop
            parts, start = [], stop
        if len(part) > BATCH_MESSAGES:
            batch = part if isinstance(part, ReaderBatch) else unpacked([part])
            for first in range(0, len(batch), BATCH_MESSAGES):
                yield [batch.part(first, first + BATCH_MESSAGES)], stop + min(first + BATCH_MESSAGES, len(batch))
            start += len(part)
        else:
            parts.append(part)
        stop += len(part)
    if parts:
        yield parts, stop


def _add_gap(steps: list[Step], lane: int, position: Position, gap: RemovedMessages) -> None:
    if steps and isinstance(error := steps[-1][-1], HistoryTrimmed):
        error.gone[gap.session] = gap.first_available
        steps.pop()
    else:
        error = HistoryTrimmed(gap.session, gap.first_seq, gap.first_available, advice=_ADVICE)
    steps.append((lane, position, error))


type Convert[Result] = Callable[[Sequence[Step]], tuple[Result, int]]
"""Takes steps, the last one first. Returns some of the messages before the next gap, and the number of their steps."""


def _next_items(steps: Sequence[Step], enough: float) -> tuple[list[Message], list[Rows], int]:
    """Return what remains of a stretch that has become single steps, the rows after it, and the number of their steps."""
    messages: list[Message] = []
    parts: list[Rows] = []
    stretches = 0
    for _, _, item in reversed(steps):
        if isinstance(item, Stretch):
            parts += item.parts
            stretches += 1
            if (enough := enough - len(item.places)) <= 0:
                break
        elif isinstance(item, Message):
            messages.append(item)
        else:
            break
    return messages, parts, len(messages) + stretches


def messages_in(steps: Sequence[Step]) -> tuple[list[Message], int]:
    """A `Convert` that returns the first messages as a list."""
    messages, batches, used = _next_items(steps, BATCH_MESSAGES)
    return messages + MessagePage(batches).messages(), used


def table_in(steps: Sequence[Step]) -> tuple[pa.Table, int]:
    """A `Convert` that returns all messages as a table."""
    from trilogue.client.calls.call_column import CALL_FIELD, calls_of  # Arrow is slow to load.

    messages, batches, used = _next_items(steps, math.inf)
    table = MessagePage([*map(_batch_of, messages), *batches]).table()
    return table.append_column(CALL_FIELD, calls_of(table)), used


def _batch_of(message: Message) -> ReaderBatch:
    session, seq, sender, sender_id, n, body, sent_at_us, stored_at_us, edit = message
    names, headers = (session, sender, sender_id[len(sender) :]), [getattr(message, "packed_headers", b"")]
    return ReaderBatch(*names, n, seq, stored_at_us, sent_at_us, [body], None, headers, ERASED if edit == "erased" else 0)
