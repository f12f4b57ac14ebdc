"""The stored form of call events (`Context.emit`), and how to find those of one call. Rules:

1. The events of all calls to an actor are in one session, `$trilogue/states/GROUP:events/SESSION~K`. Each of its messages is an
   `EventRecord` of one call. Workers number them like commits, so a worker that has missed a record cannot add one.
2. The events of a call have the positions 1, 2, 3 … across all its attempts. A *discard* is an event that revokes earlier ones.
3. After a crash, an earlier call may write after a later one. The field `highest` never decreases, so it can be searched.
"""

from collections.abc import AsyncGenerator, Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.client.commits.chunked_log import states_of
from trilogue.client.commits.commits import GroupSessionNames, pack, unpack
from trilogue.client.connection.queries import History

PAGE_RECORDS_MAX: Final = 1_000


class EventGroup(NamedTuple):
    """Consecutive events of one origin. If it has `discards`, it is a single event without a value."""

    steps: Sequence[str]  # The step that has emitted them, after the steps that enclose it. Empty outside of steps.
    values: list[bytes]  # In JSON.
    branch: bytes = b""  # Outside of steps: the branch that has emitted them, and a digest of the place in the code.
    site: int = 0
    discards: Sequence[int] = ()

    @property
    def events(self) -> int:
        """The number of positions that the group takes."""
        return len(self.values) or 1


class EventRecord(NamedTuple):
    """Events of the call `seq`. A record without events only keeps earlier attempts from writing. Fields may be appended."""

    highest: int = 0  # The highest `seq` of this record and of all earlier ones.
    ended: int = 0  # The calls up to this seq had ended before the record was written.
    seq: int = 0
    writer: bytes = b""  # Tells the attempts apart.
    after: int = 0  # The position before its first event.
    groups: Sequence[EventGroup] = ()
    session: str = ""  # The actor, if the name of its events has only a digest.

    def packed(self) -> bytes:
        """Return the stored form."""
        body: bytes = pack(self)
        return body


def record_of(body: bytes) -> EventRecord:
    """Decode a record. Forgetting writes an empty message, which belongs to no call."""
    record = EventRecord(*unpack(body)[: len(EventRecord._fields)]) if body else EventRecord()
    stored: Sequence[Any] = record.groups
    return record._replace(groups=[EventGroup(*one[: len(EventGroup._fields)]) for one in stored])


def events_of(names: GroupSessionNames, session: str) -> str:
    """Return the name of the session that holds the events of an actor's calls."""
    return states_of(names, session, LogKind.EVENTS)


async def record_at(history: History, name: str, number: int) -> EventRecord:
    """Return one stored record. Raises `HistoryTrimmed`."""
    runs, _ = await history.page(name, number - 1, 1)
    return record_of(runs[0].bodies[0] if runs else b"")


async def last_before(history: History, name: str, seq: int, upto: int) -> tuple[int, int]:
    """Return the number of the last record up to `upto` that precedes all records of the calls from `seq` on (rule 3).

    Also return the `highest` of record `upto`, or 0 if that is gone.
    """
    low, high, at, highest = 0, upto, upto, 0
    while low < high:
        try:
            record = await record_at(history, name, at)
        except HistoryTrimmed as trimmed:
            low = min(high, trimmed.first_available - 1)
        else:
            highest = max(highest, record.highest)
            low, high = (at, high) if record.highest < seq else (low, at - 1)
        at = (low + high + 1) // 2
    return low, highest


async def pages(history: History, name: str, after: int, upto: int) -> AsyncGenerator[tuple[int, list[bytes]]]:
    """Yield the untrimmed messages with `after` < number <= `upto` in pages, each after its last number."""
    while after < upto:
        try:
            runs, _ = await history.page(name, after, min(upto - after, PAGE_RECORDS_MAX))
        except HistoryTrimmed as trimmed:
            after, bodies = min(upto, trimmed.first_available - 1), list[bytes]()
        else:
            bodies = [body for run in runs for body in run.bodies][: upto - after]
            after += len(bodies)
        yield after, bodies
