"""Turns a pattern reader's page into the steps of its iteration, and those into messages or a table. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, count, groupby, repeat
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgpack

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import SCATTERED, LogPosition, RemovedMessages
from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.records import BODIES, EDIT, ERASED, GONE, KIND, RUN, messages_of_all, pack_records
from trilogue.actors.protocol.messages import Message
from trilogue.client.reading.cursors import Position
from trilogue.client.reading.pattern_source import PackedPage

if TYPE_CHECKING:
    import pyarrow as pa


class Stretch(NamedTuple):
    """Runs that follow the position `start`, and whose own positions count from the same frame.

    `places` has the `LogPosition.passed` before each run, or is empty if no other messages lie between the runs.
    """

    runs: bytes | list[Sequence[Any]]
    start: Position
    places: Sequence[int]

    def arrays(self) -> Iterable[Sequence[Any]]:
        """Decode the runs one at a time. Each is then freed before the garbage collector has to look at it."""
        if not isinstance(self.runs, bytes):
            return self.runs
        unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=len(self.runs), read_size=len(self.runs))
        unpacker.feed(self.runs)
        unpacker.read_array_header()
        return cast(Iterable[Sequence[Any]], unpacker)

    def steps(self, partition: int, end: Position) -> list[Step]:
        """Return a step for each message. The last one moves to `end`."""
        frame, passed, *changes = self.start
        runs = [*self.arrays()] if self.places else ()
        messages = messages_of_all(runs or self.arrays())
        ends = (range(at + 1, at + 1 + len(run[BODIES])) for at, run in zip(self.places, runs, strict=True))
        positions = zip(repeat(frame), chain.from_iterable(ends) if self.places else count(passed + 1), *map(repeat, changes))
        steps: list[Step] = [*zip(repeat(partition), positions, messages)]
        steps[-1] = partition, end, messages[-1]
        return steps


Step = tuple[int, Position, Stretch | Message | HistoryTrimmed | None]
"""One step of the iteration: (partition, new position, item to return). If the item is None, only the position advances."""


def position_of(position: LogPosition, changes: ChangePosition | None) -> Position:
    """Join the two parts of a reader's position."""
    return *position, *(changes or ())


def steps_of(partition: int, page: PackedPage) -> list[Step]:
    """Convert a page to steps. Consecutive ranges of trimmed messages become one `HistoryTrimmed`."""
    steps: list[Step] = []
    changes = page.changes.at() if page.changes is not None else ()
    for frame, passed, item in page.entries:
        start = frame, passed, *changes
        if isinstance(last := _last_item(steps), Stretch):
            if _is_run(item) and isinstance(last.runs, list) and last.start[0] == frame:
                last.runs.append(item)
                last.places.append(passed)  # type: ignore[attr-defined]
                continue
            steps[-1] = partition, start, last  # Where a stretch ends is known only from what follows it.
        if isinstance(item, bytes):
            steps.append((partition, start, Stretch(item, start, ())))
        elif isinstance(item, RemovedMessages):
            _add_gap(steps, partition, (frame, passed + item.messages, *changes), item)
        elif item[KIND] == SCATTERED:
            _, runs, places = item
            steps.append((partition, start, Stretch(runs, start, places)))
        elif item[KIND] == EDIT:
            _, key, changed = item
            position = frame, passed, *ChangePosition(*changes).at(key)
            if changed[KIND] == GONE:
                _add_gap(steps, partition, position, RemovedMessages(*changed))
            else:
                steps.append((partition, position, messages_of_all([changed])[0]))
        else:
            steps.append((partition, start, Stretch([item], start, [passed])))
    # The last step also moves to the end of the page.
    steps[-1:] = [(partition, position_of(page.end, page.changes), _last_item(steps))]
    return steps


def _is_run(item: Any) -> bool:
    return not isinstance(item, bytes) and item[KIND] not in (SCATTERED, GONE, EDIT)


def _add_gap(steps: list[Step], partition: int, position: Position, gap: RemovedMessages) -> None:
    if isinstance(error := _last_item(steps), HistoryTrimmed):
        error.gone[gap.session] = gap.first_available
        steps.pop()
    else:
        error = HistoryTrimmed(gap.session, gap.first_seq, gap.first_available)
    steps.append((partition, position, error))


def _last_item(steps: list[Step]) -> Stretch | Message | HistoryTrimmed | None:
    if not steps:
        return None
    _, _, item = steps[-1]
    return item


def messages_in(items: list[Stretch | Message]) -> list[Message]:
    """Return the messages of these items."""
    messages: list[Message] = []
    for item in items:
        messages += messages_of_all(item.arrays()) if isinstance(item, Stretch) else (item,)
    return messages


def table_in(items: list[Stretch | Message]) -> pa.Table:
    """Return the messages of these items as a table."""
    from trilogue.client.reading.packed_tables import table_of  # Imported lazily, because Arrow is slow to load.

    packed: list[bytes] = []
    parts: list[Any] = [item.runs if isinstance(item, Stretch) else [_run_of(item)] for item in items]
    for kind, same in groupby(parts, type):
        group = [*same]
        packed += group if kind is bytes else [pack_records([*chain.from_iterable(group)])]
    return table_of(packed)


def _run_of(message: Message) -> Sequence[Any]:
    session, seq, _, sender_id, n, body, sent_at_us, stored_at_us, edit = message
    headers = getattr(message, "packed_headers", b"")
    return ERASED if edit == "erased" else RUN, session, sender_id, n, seq, stored_at_us, [sent_at_us], [body], [headers]
