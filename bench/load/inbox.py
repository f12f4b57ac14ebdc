"""One member's copy of her rooms, built from the events of `/v1/sync`, and its checker. It shares no code with the gateway.

Each message carries its room and its number in that room, which starts at 1. An inbox keeps whatever arrives, in that order,
and repairs nothing. It asks for a gap to be fetched only where the protocol allows one: after a row.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from trilogue.bench.load.checker import Anomalies

FOREIGN = -1  # recorded in place of the number of a message that is in the wrong room, or at the wrong seq


class MissedRange(NamedTuple):
    """The messages after seq `after` that the member must fetch."""

    room: str
    after: int
    messages: int


class MemberInbox:
    """What one member has received. `heads` has her rooms, each with the number of the last message that she already has."""

    def __init__(self, member: str, heads: Mapping[str, int]) -> None:
        self.member = member
        self.listed: set[str] = set()  # the rooms that her current stream has announced
        self._began = dict(heads)
        self._numbers: dict[str, list[int]] = {}

    def expect(self, room: str, head: int) -> None:
        """Add a room that she is about to join."""
        self._began[room] = head

    def take_row(self, row: Mapping[str, Any]) -> MissedRange | None:
        """Record a room's row, and return the messages that she lacks according to it."""
        room = row["session"]
        self.listed.add(room)
        numbers = self._numbers.get(room)
        head = max(numbers) if numbers else self._began.get(room, row["last_seq"])
        return MissedRange(room, head, row["last_seq"] - head) if row["last_seq"] > head else None

    def take_messages(self, room: str, messages: Iterable[Mapping[str, Any]]) -> None:
        """Record messages in the form of `view=messages`."""
        numbers = self._numbers.setdefault(room, [])
        for message in messages:
            (value,) = message["values"]
            is_in_place = (value["room"], value["number"]) == (room, message["seq"])
            numbers.append(value["number"] if is_in_place else FOREIGN)

    def verify(self, heads: Mapping[str, int], verdict: Anomalies) -> None:
        """Record every difference from `heads`, which has the number of the last message that was sent to each room."""
        for room in (self.listed | self._numbers.keys()) - self._began.keys():
            verdict.found("duplicated", f"{self.member} has {room}, which is not hers")
        for room, began in self._began.items():
            got, wanted = self._numbers.get(room, []), range(began + 1, heads[room] + 1)
            if room not in self.listed:
                verdict.found("lost", f"{self.member} has no row for {room}")
            if lost := len({*wanted} - {*got}):
                verdict.found("lost", f"{self.member} lacks {lost} of {len(wanted)} in {room}", lost)
            if extra := len(got) + lost - len(wanted):
                verdict.found("duplicated", f"{self.member} has {extra} too many in {room}", extra)
            if got != sorted(got):
                verdict.found("reordered", f"{self.member} has {room} in another order")
