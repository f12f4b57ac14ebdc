"""Turns a pattern reader's page into the steps of its iteration, and those into messages or a table. Pure."""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain, count, groupby, repeat, takewhile
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from trilogue.actors.protocol.delivery.pattern_changes import ChangePosition
from trilogue.actors.protocol.delivery.pattern_pages import SCATTERED, LogPosition, RemovedMessages, unpack_arrays
from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.records import BODIES, EDIT, ERASED, GONE, KIND, RUN, messages_of, pack_records, run_of
from trilogue.actors.protocol.messages import Message
from trilogue.client.reading.cursors import Position
from trilogue.client.reading.packed_messages import messages_of_packed, split_runs
from trilogue.client.reading.pattern_source import PackedPage

if TYPE_CHECKING:
    import pyarrow as pa

PIECE_BYTES: Final = 128 * 1024
"""Runs become messages in pieces of about this size, which fit the processor's cache. A whole page takes twice as long."""
BATCH_MESSAGES: Final = 500
"""A list of messages gets no further piece once it has this many."""
_ADVICE: Final = "catch this error, and continue with the same reader"


class Stretch(NamedTuple):
    """Runs that follow the position `start`, and whose own positions count from the same frame.

    `places` has the `LogPosition.passed` before each run, or is empty if no other messages lie between the runs.
    """

    runs: bytes | list[Any]  # A packed array, or items that `pack_records` takes.
    start: Position
    places: Sequence[int]
    piece_runs: int = 0  # How many of them make a piece. 0 stands for all.

    def first_piece(self) -> tuple[bytes, list[Message], Stretch | None]:
        """Return the first piece, its messages, and the stretch of the other runs."""
        runs, (frame, passed, *changes), places, piece_runs = self
        if isinstance(runs, bytes):
            if len(runs) < 2 * PIECE_BYTES:
                return runs, messages_of_packed(runs), None
            size_bytes, runs = len(runs), split_runs(runs)
            piece_runs = -(-len(runs) * PIECE_BYTES // size_bytes)
        messages = messages_of_packed(piece := pack_records(runs[: piece_runs or None]))
        if not 0 < piece_runs < len(runs):
            return piece, messages, None
        start = frame, places[piece_runs] if places else passed + len(messages), *changes
        return piece, messages, Stretch(runs[piece_runs:], start, places[piece_runs:], piece_runs)

    def steps(self, partition: int, end: Position) -> list[Step]:
        """Return a step for each message of the first piece, and one for the rest. The last one moves to `end`."""
        frame, passed, *changes = self.start
        piece, messages, rest = self.first_piece()
        runs = unpack_arrays(piece) if self.places else ()
        ends = (range(at + 1, at + 1 + len(run[BODIES])) for at, run in zip(self.places, runs, strict=False))
        positions = zip(repeat(frame), chain.from_iterable(ends) if self.places else count(passed + 1), *map(repeat, changes))
        steps: list[Step] = [*zip(repeat(partition), positions, messages)]
        steps.append((partition, end, rest or steps.pop()[-1]))
        return steps


type Step = tuple[int, Position, Stretch | Message | HistoryTrimmed | None]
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
            _, key, changed, _ = item
            position = frame, passed, *ChangePosition(*changes).at(key)
            if changed[KIND] == GONE:
                _add_gap(steps, partition, position, RemovedMessages(*changed))
            else:
                steps.append((partition, position, messages_of(run_of(changed))[0]))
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
        error = HistoryTrimmed(gap.session, gap.first_seq, gap.first_available, advice=_ADVICE)
    steps.append((partition, position, error))


def _last_item(steps: list[Step]) -> Stretch | Message | HistoryTrimmed | None:
    if not steps:
        return None
    _, _, item = steps[-1]
    return item


type Convert[Batch] = Callable[[Iterable[Stretch | Message]], tuple[Batch, int, Stretch | None]]
"""Returns a batch, the number of items from which it has taken, and what remains of the last of those."""


class Taken[Batch](NamedTuple):
    """A batch and the position after it. `rest` replaces the steps from the index `left` on."""

    batch: Batch
    partition: int
    position: Position
    left: int
    rest: list[Step]


def next_batch[Batch](steps: list[Step], convert: Convert[Batch]) -> Taken[Batch] | None:
    """Convert some of the messages before the next gap. `steps` has the last step first, and is left as it is.

    Return None if the next step has no message.
    """
    if not _has_messages(steps[-1][-1]):
        return None
    items: Iterable[Any] = takewhile(_has_messages, map(itemgetter(-1), reversed(steps)))
    batch, used, rest = convert(items)
    partition, end, _ = steps[left := len(steps) - used]
    return Taken(batch, partition, rest.start if rest else end, left, [(partition, end, rest)] if rest else [])


def _has_messages(item: object) -> bool:
    return isinstance(item, Stretch | Message)


def messages_in(items: Iterable[Stretch | Message], enough: int = BATCH_MESSAGES) -> tuple[list[Message], int, Stretch | None]:
    """A `Convert` that returns the first messages as a list."""
    messages: list[Message] = []
    used, rest = 0, None
    for item in items:
        used += 1
        if isinstance(item, Stretch):
            rest = item
        else:
            messages.append(item)
        while rest and len(messages) < enough:
            _, some, rest = rest.first_piece()
            messages += some
        if len(messages) >= enough:
            break
    return messages, used, rest


def table_in(items: Iterable[Stretch | Message]) -> tuple[pa.Table, int, None]:
    """A `Convert` that returns all messages as a table."""
    from trilogue.client.calls.call_column import CALL_FIELD, calls_of  # Arrow is slow to load.
    from trilogue.client.reading.packed_tables import PLAIN_SCHEMA, table_of

    packed: list[bytes] = []
    parts: list[Any] = [item.runs if isinstance(item, Stretch) else [_run_of(item)] for item in items]
    for kind, same in groupby(parts, type):
        group = [*same]
        packed += group if kind is bytes else [pack_records([*chain.from_iterable(group)])]
    table = table_of(packed) if packed else PLAIN_SCHEMA.empty_table()
    return table.append_column(CALL_FIELD, calls_of(table)), len(parts), None


def _run_of(message: Message) -> Sequence[Any]:
    session, seq, _, sender_id, n, body, sent_at_us, stored_at_us, edit = message
    headers = getattr(message, "packed_headers", b"")
    return ERASED if edit == "erased" else RUN, session, sender_id, n, seq, stored_at_us, [sent_at_us], [body], [headers]
