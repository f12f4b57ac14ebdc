"""What a member's session `~read/NAME` says: its read positions, its settings of rooms, and when it was last seen. Pure.

Each message is a JSON object, and any other content than this is ignored:

    {"kitchen": 17}                  A position, which also joins the room. The highest one counts.
    {"kitchen": null}                A leave. The position is remembered, so that leaving makes nothing unread: it still applies
                                     in a granted room, and after a new join.
    {"kitchen": [17]}                Such a remembered position in a snapshot. [0] forgets it.
    {"kitchen": {"muted": true}}     A setting. The other one is "hidden", with the room's last seq at that time, or null.
    {"": {"kitchen": [at_ms, seq]}}  When the member has joined or left. A device may send what it has *queued* much later, or
                                     twice. Only what it did after the last leave counts, and reading joins nothing.
    {"": at_ms}                      When the member was last seen. 0 forgets that.

When the session gets long, a client appends a snapshot, and trims the older messages. Retention does not apply.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.errors import InvalidSession
from trilogue.actors.protocol.ids import check_session

CHANGES_MAX: Final = 1_024
LEFT_SESSIONS_MAX: Final = 16_384
SEEN: Final = ""
"""The key of the time at which the member was last seen. It names no session."""
JOINED: Final = 1
MUTED: Final = 2
FLAG_BITS: Final = 2
"""A member's *standing* in a room is one number: its position, followed by these bits."""
_NUMBER_END: Final = 2**62


class QueuedPosition(NamedTuple):
    """What a device has queued for a session: a seq, and when its user has read and joined, in Unix ms or 0."""

    seq: int
    read_at: int = 0
    joined_at: int = 0


class MembershipChange(NamedTuple):
    """When the member last joined or left a session. `seq` was read after a leave, and counts once a late join arrives."""

    at_ms: int
    seq: int = 0


class RoomSettings(NamedTuple):
    """The names of the fields are stored. `hidden` is the room's last seq when the member hid it."""

    muted: bool = False
    hidden: int | None = None

    def hides(self, last_seq: int) -> bool:
        """Return whether the room is hidden, if its preview has this seq. A new message shows it again, unless it is muted."""
        return self.hidden is not None and (self.muted or last_seq <= self.hidden)


NO_SETTINGS: Final = RoomSettings()


@dataclass(slots=True)
class MemberPositions:
    """The state after the messages `first` to `upto`."""

    first: int = 1
    upto: int = 0
    positions: dict[str, int] = field(default_factory=dict)
    changes: dict[str, MembershipChange] = field(default_factory=dict)  # The newest is last.
    left: dict[str, int] = field(default_factory=dict)  # The remembered positions. The newest is last.
    settings: dict[str, RoomSettings] = field(default_factory=dict)
    seen_ms: int = 0

    def take(self, update: dict[str, Any], sessions_max: int) -> None:
        """Apply the `update_in` the next message."""
        self.upto += 1
        for session, value in update.items():
            if session != SEEN:
                self._take_room(session, value, sessions_max)
            elif isinstance(value, dict):
                self._take_changes(value)
            elif _is_number(value):
                self.seen_ms = max(0, value)

    def _take_room(self, session: str, value: Any, sessions_max: int) -> None:
        try:
            check_session(session)
        except InvalidSession:
            return
        positions = self.positions
        match value:
            case None:
                self._remember(session, positions.pop(session, self.left.get(session, 0)))
            case int() if _is_number(value) and (session in positions or len(positions) < sessions_max):
                positions[session] = max(value, positions.get(session, 0))
                self.left.pop(session, None)
            case [seq] if _is_number(seq) and session not in positions:
                self._remember(session, seq)
            case dict():
                muted, hidden = (value.get(*item) for item in self.settings.pop(session, NO_SETTINGS)._asdict().items())
                settings = RoomSettings(muted is True, hidden if _is_number(hidden) else None)
                if settings != NO_SETTINGS and len(self.settings) < sessions_max:
                    self.settings[session] = settings

    def _remember(self, session: str, seq: int) -> None:
        self.left.pop(session, None)
        if seq > 0:
            self.left[session] = seq
        if len(self.left) > LEFT_SESSIONS_MAX:
            del self.left[next(iter(self.left))]

    def _take_changes(self, changes: dict[str, Any]) -> None:
        for session, change in changes.items():
            if isinstance(change, list) and [*map(type, change)] == [int, int]:
                self.changes.pop(session, None)
                self.changes[session] = MembershipChange(*change)
                if not self.changes[session].at_ms:  # It is forgotten.
                    del self.changes[session]
                if len(self.changes) > CHANGES_MAX:
                    del self.changes[next(iter(self.changes))]

    def decide(
        self, session: str, wanted: int | QueuedPosition | None, now_ms: int, *, is_granted: bool
    ) -> tuple[int | None, MembershipChange | None]:
        """Return the position to record, which is None outside of the session, and the change to record with it."""
        if wanted is None:
            return None, MembershipChange(now_ms)
        if not isinstance(wanted, QueuedPosition):
            return self.at_least_left(session, wanted), None if session in self.positions else MembershipChange(now_ms)
        if session in self.positions:
            return wanted.seq, None
        left = self.changes.get(session, MembershipChange(1))
        seq = max(left.seq, wanted.seq if wanted.read_at >= left.at_ms else 0)
        if wanted.joined_at >= left.at_ms:
            return self.at_least_left(session, seq), MembershipChange(min(now_ms, wanted.joined_at))
        if is_granted and wanted.read_at >= left.at_ms:
            return self.at_least_left(session, seq), None
        return None, left._replace(seq=seq) if seq > left.seq else None

    def at_least_left(self, session: str, seq: int) -> int:
        return max(seq, self.left.get(session, 0))

    def of(self, session: str) -> int:
        """Return the member's position in this session, or else the one at which it has left, or else 0."""
        return self.positions.get(session) or self.left.get(session, 0)

    def settings_of(self, session: str) -> RoomSettings:
        return self.settings.get(session, NO_SETTINGS)


def _is_number(value: Any) -> bool:
    return type(value) is int and value < _NUMBER_END


def update_in(body: bytes) -> dict[str, Any]:
    """Parse a message of a member's positions or grants. What is no JSON object counts as an empty one."""
    try:
        update = json.loads(body)
    except ValueError, RecursionError:
        return {}
    return update if isinstance(update, dict) else {}


def standings_after(bodies: Sequence[bytes], trimmed: int, present: Callable[[str], int]) -> dict[str, int]:
    """Apply messages to the `present` standings. Return those of the rooms that they name, and the time under `SEEN`."""
    updates = [*map(update_in, bodies)]
    rooms = {room for update in updates for room in update}
    known = MemberPositions(trimmed + 1, trimmed, seen_ms=present(SEEN))
    for room in rooms - {SEEN}:
        standing = present(room)
        (known.positions if standing & JOINED else known.left)[room] = standing >> FLAG_BITS
        known.settings[room] = RoomSettings(bool(standing & MUTED))
    for update in updates:
        known.take(update, len(rooms) + 1)
    standings = {
        room: known.of(room) << FLAG_BITS | MUTED * known.settings_of(room).muted | JOINED * (room in known.positions)
        for room in rooms
    }
    return standings | {SEEN: known.seen_ms}
