"""The stored form of call events (`Context.emit`).

- The events of all calls to an actor are in one session, `$trilogue/states/GROUP:events/SESSION~K`. Each of its messages is an
  `EventRecord` of one call. Workers number them like commits, so a worker that has missed a record cannot add one.
- The events of a call have the positions 1, 2, 3 … across all its attempts. A *discard* is an event that revokes earlier ones.
- After a crash, an earlier call may write after a later one. The field `highest` never decreases, so it can be searched.
- A record that does not end with a value points to its call's last event that counts, so that one read finds that.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.commits.chunked_log import states_of
from trilogue.commits.commit import GroupSessionNames, pack, unpack


class EventGroup(NamedTuple):
    """Consecutive events of one origin. If it has `discards`, it is a single event without a value."""

    steps: Sequence[str]  # The step that has emitted them, after the steps that enclose it. Empty outside of steps.
    values: list[bytes]  # In JSON.
    branch: bytes = b""  # Outside of steps: the branch that has emitted them, and a digest of the place in the code.
    site: int = 0
    discards: Sequence[int] = ()

    @property
    def events(self) -> int:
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
    last: Sequence[int] | None = None  # (the number of its record, its position), or () if no event counts.

    def packed(self) -> bytes:
        return pack(self[:-1] if self.last is None else self)

    def backwards(self) -> Iterator[tuple[range, EventGroup]]:
        """Yield the groups with the positions of their values, the last one first."""
        end = self.after + sum(group.events for group in self.groups) + 1
        for group in reversed(self.groups):
            end -= group.events
            yield range(end, end + len(group.values)), group


class CountingEvents:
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
    return states_of(names, session, LogKind.EVENTS)
