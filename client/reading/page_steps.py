"""Turns a pattern reader's page into the steps of its iteration, and those into messages or a table. Pure."""

import math
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import TYPE_CHECKING, Final, NamedTuple

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import LogPosition
from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.records import ERASED
from trilogue.actors.protocol.messages import Message
from trilogue.client.pages.message_page import MessagePage
from trilogue.client.reading.cursors import Position
from trilogue.client.reading.pattern_source import PatternPage
from trilogue.wire import ReaderBatch, RemovedMessages

if TYPE_CHECKING:
    import pyarrow as pa

BATCH_MESSAGES: Final = 500
"""Rows become `Message` objects in about these numbers, which fit the processor's cache. A whole page takes twice as long."""
_ADVICE: Final = "catch this error, and continue with the same reader"


class Stretch(NamedTuple):
    """Rows of a batch, from the row `first` on, that follow the position `start`.

    `places` has the `LogPosition.passed` before each.
    """

    batch: ReaderBatch
    first: int
    start: Position
    places: Sequence[int]

    def steps(self, lane: int, end: Position) -> list[Step]:
        """Return a step for each message. The last one moves to `end`."""
        frame, _, *changes = self.start
        positions = [*zip(repeat(frame), self.places[1:], *map(repeat, changes)), end]
        rows = self.batch.part(self.first, self.first + len(self.places))
        return [*zip(repeat(lane), positions, MessagePage([rows]).messages())]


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
        if isinstance(item, ReaderBatch):
            places, start = item.numbers(passed), (frame, 0, *changes)
            for first in range(0, len(places), BATCH_MESSAGES):
                own = places[first : first + BATCH_MESSAGES]
                steps.append((lane, (frame, own[-1] + 1, *changes), Stretch(item, first, start, own)))
            continue
        assert isinstance(passed, int)
        if isinstance(item, RemovedMessages):
            _add_gap(steps, lane, (frame, passed + item.messages, *changes), item)
            continue
        position = frame, passed, *ChangePosition(*changes).at(item.key)
        if isinstance(item.item, RemovedMessages):
            _add_gap(steps, lane, position, item.item)
        else:
            steps.append((lane, position, Stretch(item.item, 0, position, [passed])))
    # The last step also moves to the end of the page.
    steps[-1:] = [(lane, position_of(page.end, page.changes), steps[-1][-1] if steps else None)]
    return steps


def _add_gap(steps: list[Step], lane: int, position: Position, gap: RemovedMessages) -> None:
    if steps and isinstance(error := steps[-1][-1], HistoryTrimmed):
        error.gone[gap.session] = gap.first_available
        steps.pop()
    else:
        error = HistoryTrimmed(gap.session, gap.first_seq, gap.first_available, advice=_ADVICE)
    steps.append((lane, position, error))


type Convert[Result] = Callable[[Sequence[Step]], tuple[Result, int]]
"""Takes steps, the last one first. Returns some of the messages before the next gap, and the number of their steps."""


def _next_items(steps: Sequence[Step], enough: float) -> tuple[list[Message], list[ReaderBatch], int]:
    """Return what remains of a stretch that has become single steps, the batches after it, and the number of their steps."""
    messages: list[Message] = []
    parts: list[tuple[ReaderBatch, int, int]] = []
    stretches = 0
    for _, _, item in reversed(steps):
        if isinstance(item, Stretch):
            first = parts.pop()[1] if parts and item.first else item.first  # A batch's stretches are joined again.
            parts.append((item.batch, first, item.first + len(item.places)))
            stretches += 1
            if (enough := enough - len(item.places)) <= 0:
                break
        elif isinstance(item, Message):
            messages.append(item)
        else:
            break
    return messages, [batch.part(first, stop) for batch, first, stop in parts], len(messages) + stretches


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
