"""The format of grants, which give a gateway's user (a *member*) access to single sessions. Pure. Rules:

1. A member's grants are in the session `$trilogue/grants/NAME~`. That prefix is hidden, retention spares it, and
   restricted tokens may not write it. A commit's send may have a number after the name, which `restored_name` removes.
2. Each message is a JSON object. A *change* has one key, "read", "write" or "revoke", with a list of sessions. The last change
   of a session counts. Anything else is ignored.
3. A *snapshot* has the key "upto" as well, and repeats the grants as they were at that seq. It may take several messages, with
   other messages between them. Once it is stored, the messages up to that seq are trimmed. So it needs no lock.
4. A reader that began after a trim takes from a snapshot only the sessions for which it has seen no change. It ignores a
   snapshot that is older than the trim. Any other reader ignores all snapshots.
5. The deletion of a session revokes its grants (``session.grant_changes``). Such an *ending* has the key "ended" as well, so
   that a restore which undoes the deletion does not repeat it.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, Literal

from trilogue.actors.protocol.errors import InvalidSender, InvalidSession, UsageError
from trilogue.actors.protocol.ids import HIDDEN, RESERVED, check_sender, check_session

GRANTS: Final = f"{RESERVED}grants/"
MEMBER_BYTES_MAX: Final = 230
MESSAGE_SESSIONS_MAX: Final = 500
"""This many of the longest names fit into a message, even if every character must be escaped."""
SLACK_ENTRIES: Final = 64
"""A session is compacted when it has this many entries more than twice its live grants."""
SENDER: Final = "grants"
ENDINGS_SINCE: Final = 16
"""The first wire version in which a deletion ends grants."""
REVOKE: Final = "revoke"
_REVOCATION: Final = b'{"revoke":'

Level = Literal["read", "write"]
"""What a grant allows. "write" includes reading."""
LEVELS: Final[tuple[Level, ...]] = "read", "write"


def grants_session(member: object) -> str:
    """Return the name of the session that holds the member's grants. Raises `InvalidSender`."""
    name = check_sender(member)
    if (size := len(name.encode())) > MEMBER_BYTES_MAX:
        raise InvalidSender(f"the name of a member with grants has {size} bytes in UTF-8: {MEMBER_BYTES_MAX} at most")
    return f"{GRANTS}{name}~"


def restored_name(session: str) -> str:
    """Return the true name of a grants session (rule 1)."""
    return session.rpartition("~")[0] + "~"


def check_grantable(session: object) -> str:
    """Return `session` if it can be granted. Raises `InvalidSession`."""
    if (name := check_session(session)).startswith(HIDDEN):
        raise InvalidSession(f"session {name!r} is internal, so it cannot be granted")
    return name


def level_of(write: object) -> Level:
    """Return the level for the argument `write` of a grant. Raises `UsageError` unless that is a bool."""
    if type(write) is not bool:
        raise UsageError(f"write={write!r:.40}: pass True or False")
    return "write" if write else "read"


def change_bodies(changes: Mapping[str, Level | None]) -> list[bytes]:
    """Return the messages that make these changes. None revokes, and comes first. Raises `InvalidSession`."""
    for session in changes:
        check_grantable(session)
    return [*_bodies(changes, {})]


def ending_body(session: str) -> bytes:
    """Return the message that revokes a session because it is deleted (rule 5)."""
    [body] = _bodies({session: None}, {"ended": 1})
    return body


def is_ending(body: bytes) -> bool:
    """Return whether the message comes from `ending_body`."""
    return "ended" in _fields_of(body)


def changes_in(body: bytes) -> dict[str, Level | None]:
    """Return the levels in a change or a snapshot. None stands for a revocation."""
    fields = _fields_of(body)
    return {session: level for level in (None, *LEVELS) for session in _sessions_in(fields.get(level or REVOKE))}


def is_revocation(session: str, body: bytes) -> bool:
    """Return whether the message only takes grants away."""
    return session.startswith(GRANTS) and body.startswith(_REVOCATION)


def _bodies(levels: Mapping[str, Level | None], more: Mapping[str, int]) -> Iterator[bytes]:
    for level in (None, *LEVELS):
        sessions = [session for session, its_level in levels.items() if its_level == level]
        for at in range(0, len(sessions), MESSAGE_SESSIONS_MAX):
            fields = {level or REVOKE: sessions[at : at + MESSAGE_SESSIONS_MAX], **more}
            yield json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode()


class GrantTable:
    """One member's grants, as of message `upto`. The messages up to `trimmed` were gone when the reading began."""

    __slots__ = ("_changed", "_trimmed", "entries", "levels", "upto")

    def __init__(self, trimmed: int = 0) -> None:
        self.levels: dict[str, Level] = {}
        self.upto = trimmed
        self.entries = 0  # The sessions that the messages name, counted each time.
        self._trimmed = trimmed
        self._changed: set[str] | None = set() if trimmed else None  # Kept until `complete` (rule 4).

    def take(self, body: bytes) -> list[str]:
        """Apply the next message, and return the sessions whose grant has changed."""
        self.upto += 1
        fields = _fields_of(body)
        changed: list[str] = []
        for level in (None, *LEVELS):
            sessions = [*_sessions_in(fields.get(level or REVOKE))]
            self.entries += len(sessions)
            for session in self._applicable(sessions, fields.get("upto")):
                if self.levels.get(session) == level:
                    continue
                changed.append(session)
                if level is None:
                    del self.levels[session]
                else:
                    self.levels[sys.intern(session)] = level  # The members of a room share its name.
        return changed

    def copy(self) -> GrantTable:
        """Return a copy of this complete table."""
        table = GrantTable()
        table.levels = self.levels.copy()
        table.upto = self.upto
        table.entries = self.entries
        return table

    def complete(self) -> None:
        """Note that the table has reached a head that the session had after its trim, and so has read a whole snapshot."""
        self._changed = None

    @property
    def is_bloated(self) -> bool:
        """Whether the messages that were read are worth replacing by a snapshot."""
        return self.entries >= 2 * len(self.levels) + SLACK_ENTRIES

    def snapshot(self) -> list[bytes]:
        """Return the messages of a snapshot of this complete table."""
        return [*_bodies(self.levels, {"upto": self.upto})]

    def _applicable(self, sessions: list[str], snapshot_upto: object) -> list[str]:
        if snapshot_upto is None:
            if self._changed is not None:
                self._changed.update(sessions)
            return sessions
        if self._changed is None or type(snapshot_upto) is not int or snapshot_upto < self._trimmed:
            return []
        return [session for session in sessions if session not in self._changed]


def _fields_of(body: bytes) -> dict[str, Any]:
    try:
        fields = json.loads(body)
    except ValueError, RecursionError:
        return {}
    return fields if isinstance(fields, dict) else {}


def _sessions_in(items: object) -> Iterable[str]:
    return (one for one in items if type(one) is str and not one.startswith(HIDDEN)) if type(items) is list else ()
