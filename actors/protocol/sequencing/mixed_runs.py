"""Mixed runs: consecutive messages of one session whose senders keep changing, submitted as columns. Pure.

    [session, [[sender_id …], [n …], [sent_at_us …], [body …]], [packed headers …] or None, predecessor or None]

If every message has an idempotency key, [key …] follows the bodies.

1. A mixed run means the same as one run for each of its messages, in which each names the previous one as its predecessor.
2. If all its messages are plainly new and next, they become records in bulk, in one frame, and get one ack. That ack has the
   first and the last sender id, and their numbers, as pairs. Otherwise the sequencer handles one run per message.
"""

from collections.abc import Hashable, Iterable, Iterator
from itertools import count, repeat
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.records import KEYED, RUN

MIXED_FIELDS: Final = 4
MIXED_RECORD_BYTES: Final = 64
"""An upper bound on what a record of one message takes in a frame, beyond its names, its body and its headers."""
_COLUMN_TYPES: Final = [{str}, {int}, {int}, {bytes}], [{str}, {int}, {int}, {bytes}, {str}]


class MixedAck(NamedTuple):
    """The source of a mixed run's last record."""

    source: Hashable
    ack: tuple[Any, ...]


def check_mixed(run: list[Any], messages_max: int) -> tuple[list[Any], list[Any]]:
    """Validate the shape of a mixed run, and return its keys and headers, still unchecked. Raises `ProtocolError`."""
    match run:
        case [str(), [_, ns, _, _, *keyed] as columns, None | list() as headers, None | [str(), int()]] if (
            [type(column) is list and {*map(type, column)} for column in columns] in _COLUMN_TYPES
            and {*map(len, columns), len(ns if headers is None else headers)} == {len(ns)}
            and len(ns) <= messages_max
            and min(ns) > 0
        ):
            return keyed[0] if keyed else [], headers or []
    raise ProtocolError("a mixed run has an unknown shape")


def unmixed(runs: Iterable[list[Any]]) -> Iterator[list[Any]]:
    """Yield the runs, with one run for each message of a mixed run."""
    for run in runs:
        if len(run) != MIXED_FIELDS:
            yield run
            continue
        session, columns, headers, after = run
        for packed, sender_id, n, sent_at_us, body, *keys in zip(headers or repeat(b""), *columns, strict=False):
            own = [session, sender_id, n, [sent_at_us], [body], keys or None, [packed] if packed else None]
            yield [*own, after] if after else own
            after = [sender_id, n]


def records_of(run: list[Any], first_seq: int, now_us: int) -> list[tuple[Any, ...]]:
    """Return a record for each message."""
    session, (sender_ids, ns, times_us, bodies, *keyed), headers, _ = run
    columns = map(zip, (times_us, bodies, *keyed))  # Tuples cost half as much as lists, and are packed alike.
    kind = KEYED if keyed else RUN
    records = [*zip(repeat(kind), repeat(session), sender_ids, ns, count(first_seq), repeat(now_us), *columns)]
    if headers is None:
        return records
    return [(*record, [packed]) if packed else record for record, packed in zip(records, headers, strict=True)]
