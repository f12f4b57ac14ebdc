"""The stored form of call events (`Context.emit`), and how to find those of one call. Rules:

1. The events of all calls to an actor are in one session, `$trilogue/states/GROUP:events/SESSION~K`. Each of its messages is an
   `EventRecord` of one call. Workers number them like commits, so a worker that has missed a record cannot add one.
2. The events of a call have the positions 1, 2, 3 … across all its attempts. A *discard* is an event that revokes earlier ones.
3. After a crash, an earlier call may write after a later one. The field `highest` never decreases, so it can be searched.
4. A record that does not end with a value points to its call's last event that counts, so that one read finds that.
"""

from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import suppress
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
    last: Sequence[int] | None = None  # (the number of its record, its position), or () if no event counts (rule 4).

    def packed(self) -> bytes:
        """Return the stored form."""
        body: bytes = pack(self[:-1] if self.last is None else self)
        return body

    def backwards(self) -> Iterator[tuple[range, EventGroup]]:
        """Yield the groups with the positions of their values, the last one first."""
        end = self.after + sum(group.events for group in self.groups) + 1
        for group in reversed(self.groups):
            end -= group.events
            yield range(end, end + len(group.values)), group


class CountingEvents:
    """Follows the records of one call, to apply rule 4."""

    def __init__(self) -> None:
        self._spans: list[tuple[int, range]] = []  # The positions of values, with the numbers of their records.
        self._discarded: set[int] = set()

    def add(self, number: int, record: EventRecord) -> EventRecord:
        """Note the call's next record, and return it with its `last`."""
        for positions, group in reversed([*record.backwards()]):
            self._spans.append((number, positions))
            self._discarded.update(group.discards)
        if record.groups and record.groups[-1].values:
            return record
        while self._spans:
            number, positions = self._spans.pop()
            while positions and positions[-1] in self._discarded:
                self._discarded.remove(positions[-1])
                positions = positions[:-1]
            if positions:
                self._spans.append((number, positions))
                return record._replace(last=(number, positions[-1]))
        return record._replace(last=())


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
    number, newest = await _last_with(history, name, upto, lambda record: record.highest < seq)
    return number, newest.highest


async def _last_with(history: History, name: str, upto: int, test: Callable[[EventRecord], bool]) -> tuple[int, EventRecord]:
    """Return the number of the last record that passes the test, as all earlier ones must. Also return record `upto`."""
    low, high, at, newest = 0, upto, upto, EventRecord()
    while low < high:
        try:
            record = await record_at(history, name, at)
        except HistoryTrimmed as trimmed:
            low = min(high, trimmed.first_available - 1)
        else:
            newest = record if at == upto else newest
            low, high = (at, high) if test(record) else (low, at - 1)
        at = (low + high + 1) // 2
    return low, newest


async def last_event(history: History, name: str, seq: int) -> tuple[int, bytes, str] | None:
    """Return the position, the JSON and the step of the call's last event that is not discarded, if it has one."""
    head = (await history.heads([name]))[name]
    number, record = await _last_with(history, name, head, lambda record: record.ended < seq)
    discarded, upto = set[int](), None
    with suppress(HistoryTrimmed):
        while number:  # Only records without `last`, and those of the calls that have shared a commit, take further turns.
            record = record if number == head else await record_at(history, name, number)
            if record.highest < seq or (record.seq == seq and record.last is not None and not record.last and not upto):
                break
            if record.seq == seq and record.last and not upto:
                number, upto = record.last
                continue
            for positions, group in record.backwards() if record.seq == seq else ():
                discarded.update(group.discards)
                for position in reversed(positions):
                    if position == upto if upto else position not in discarded:
                        return position, group.values[position - positions.start], group.steps[-1] if group.steps else ""
            number -= 1
    return None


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
