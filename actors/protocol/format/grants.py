"""The format of grants, which give a gateway's user (a *member*) access to single sessions. Pure.

- A member's grants are in the session `$trilogue/grants/NAME~`. That prefix is hidden, retention spares it, and restricted
  tokens may not write it. A commit's send may have a number after the name, which `restored_name` removes.
- Each message is a JSON object. A *change* has one key, a level or "revoke", with a list of sessions. The last change of a
  session counts. Anything else is ignored.
- A *snapshot* has the key "upto" as well, and repeats the grants as they were at that seq. It may take several messages, with
  other messages between them. Once it is stored, the messages up to that seq are trimmed. So it needs no lock.
- A reader that began after a trim takes from a snapshot only the sessions for which it has seen no change. It ignores a
  snapshot that is older than the trim. Any other reader ignores all snapshots.
- The deletion of a session revokes its grants (``session.members``). Such an *ending* has the key "ended" as well, so that a
  restore which undoes the deletion does not repeat it.
- Grants that begin after a seq are written as a revocation with two more keys: "grant" has their level, and "after" a seq for
  each session.
- A change with the key "keep" sets only the level, and keeps the `after` of the present grant. A reader that began after a trim
  takes that `after` from the snapshot.
"""

import json
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import batched
from typing import Any, Final, Literal, NamedTuple

from trilogue.actors.protocol.errors import InvalidRange, InvalidSender, InvalidSession, UsageError
from trilogue.actors.protocol.format.read_positions import update_in
from trilogue.actors.protocol.ids import HIDDEN, RESERVED, check_sender, check_session
from trilogue.actors.protocol.plain_numbers import plain_number

GRANTS: Final = f"{RESERVED}grants/"
MEMBER_BYTES_MAX: Final = 230
MESSAGE_SESSIONS_MAX: Final = 500
"""This many of the longest names fit into a message, even if every character must be escaped."""
SLACK_ENTRIES: Final = 64
"""A session is compacted when it has this many entries more than twice its live grants."""
SENDER: Final = "grants"
REVOKE: Final = "revoke"
_REVOCATION: Final = b'{"revoke":'

Level = Literal["read", "write", "moderate"]
"""What a grant allows. Each level includes those before it. A moderator may also erase the messages of others."""
LEVELS: Final[tuple[Level, ...]] = "read", "write", "moderate"
LEVEL_BITS: Final = 2
"""As a number, a grant is its last hidden seq, followed by these bits with its level, counted from 1."""
AFTER_MAX: Final = 2**53 - 1


class PartialGrant(NamedTuple):
    """A grant that hides the messages up to the seq `after`, which is at least 1."""

    level: Level
    after: int


type Grant = Level | PartialGrant
"""A bare level covers the session's whole history."""


class NewLevel(NamedTuple):
    """A change that keeps what the present grant hides. Without a present grant, it hides nothing."""

    level: Level


type Change = Grant | NewLevel | None
"""None revokes."""


def level_in(grant: Grant | NewLevel) -> Level:
    return grant if isinstance(grant, str) else grant.level


def after_in(grant: Grant) -> int:
    return 0 if isinstance(grant, str) else grant.after


def common_part(one: Grant | None, other: Grant | None) -> Grant | None:
    """Return the grant that allows only what both allow. None is no grant."""
    if one is None or other is None:
        return None
    return grant_of(min(level_in(one), level_in(other), key=LEVELS.index), max(after_in(one), after_in(other)))


def shown(grant: Grant) -> str | dict[str, Any]:
    """Return the form in which clients and HTTP list a grant."""
    return grant if isinstance(grant, str) else grant._asdict()


def grants_session(member: object) -> str:
    name = check_sender(member)
    if (size := len(name.encode())) > MEMBER_BYTES_MAX:
        raise InvalidSender(f"the name of a member with grants has {size} bytes in UTF-8: {MEMBER_BYTES_MAX} at most")
    return f"{GRANTS}{name}~"


def restored_name(session: str) -> str:
    return session.rpartition("~")[0] + "~"


def check_grantable(session: object) -> str:
    """Return `session` if it can be granted. Raises `InvalidSession`."""
    if (name := check_session(session)).startswith(HIDDEN):
        raise InvalidSession(f"session {name!r} is internal, so it cannot be granted")
    return name


def grant_of(level: Level, after: object = 0) -> Grant:
    """Raises `InvalidRange` unless `after` is a seq."""
    if type(after := plain_number(after)) is not int or not 0 <= after <= AFTER_MAX:
        raise InvalidRange(f"after={after!r:.40}: pass the last seq that the member must not see, or 0")
    return PartialGrant(level, after) if after else level


def change_of(write: object, after: object, moderate: object = False) -> Grant | NewLevel:
    """Return the change for the arguments of `Client.grant`. Raises `UsageError`."""
    for name, flag in ("write", write), ("moderate", moderate):
        if type(flag) is not bool:
            raise UsageError(f"{name}={flag!r:.40}: pass True or False")
    if moderate and not write:
        raise UsageError("a moderator may also write: leave out write=False")
    level = LEVELS[bool(write) + bool(moderate)]
    return NewLevel(level) if after is None else grant_of(level, after)


def hidden_upto(changes: Mapping[str, Change]) -> dict[str, int]:
    return {session: change.after for session, change in changes.items() if isinstance(change, PartialGrant)}


def check_hidden(afters: Mapping[str, int], last_seqs: Mapping[str, int]) -> None:
    """Raise `InvalidRange` if a grant would hide messages that do not exist yet."""
    for session, after in afters.items():
        if after > last_seqs[session]:
            raise InvalidRange(f"after={after} is beyond the last seq of session {session!r}: pass a seq, and not a time")


def change_bodies(changes: Mapping[str, Change]) -> list[bytes]:
    """Return the messages that make these changes. None revokes, and comes first. Raises `InvalidSession`."""
    for session in changes:
        check_grantable(session)
    return [*_bodies(changes, {})]


def ending_body(session: str) -> bytes:
    [body] = _bodies({session: None}, {"ended": 1})
    return body


def is_ending(body: bytes) -> bool:
    return "ended" in update_in(body)


def changes_in(body: bytes) -> dict[str, Change]:
    """Return the grants in a change or a snapshot. None stands for a revocation."""
    return _changes_of(update_in(body))


def _changes_of(fields: dict[str, Any]) -> dict[str, Change]:
    changes: dict[str, Change] = {
        session: NewLevel(level) if level and "keep" in fields else level
        for level in (None, *LEVELS)
        for session in _sessions_in(fields.get(level or REVOKE))
    }
    match fields:
        case {"grant": "read" | "write" | "moderate" as level, "after": list(seqs), "revoke": list(sessions)}:
            for session, after in zip(sessions, seqs, strict=False):
                if type(session) is str and session in changes and type(after) is int and 0 < after <= AFTER_MAX:
                    changes[session] = PartialGrant(level, after)
    return changes


def is_revocation(session: str, body: bytes) -> bool:
    return session.startswith(GRANTS) and body.startswith(_REVOCATION)


def _bodies(grants: Mapping[str, Change], more: Mapping[str, int], sessions_max: int = MESSAGE_SESSIONS_MAX) -> Iterator[bytes]:
    def body(fields: dict[str, Any]) -> bytes:
        return json.dumps({**fields, **more}, separators=(",", ":"), ensure_ascii=False).encode()

    for level in (None, *LEVELS):
        for sessions in batched((name for name, one in grants.items() if one == level), sessions_max, strict=False):
            yield body({level or REVOKE: sessions})
    for level in LEVELS:
        kept = NewLevel(level)
        for sessions in batched((name for name, one in grants.items() if one == kept), sessions_max, strict=False):
            yield body({level: sessions, "keep": 1})
        seqs = {name: one.after for name, one in grants.items() if isinstance(one, PartialGrant) and one.level == level}
        for sessions in batched(seqs, sessions_max, strict=False):
            yield body({"grant": level, "after": [seqs[name] for name in sessions], REVOKE: sessions})


class GrantTable:
    """One member's grants, as of message `upto`. The messages up to `trimmed` were gone when the reading began."""

    __slots__ = ("_changed", "_trimmed", "entries", "levels", "upto")

    def __init__(self, trimmed: int = 0) -> None:
        self.levels: dict[str, Grant] = {}
        self.upto = trimmed
        self.entries = 0  # The sessions that the messages name, counted each time.
        self._trimmed = trimmed
        # Until `complete`: the changed sessions, each with True if its `after` is still the one that a snapshot has.
        self._changed: dict[str, bool] | None = {} if trimmed else None

    def take(self, body: bytes) -> list[str]:
        """Apply the next message, and return the sessions whose grant has changed."""
        self.upto += 1
        fields = update_in(body)
        changed: list[str] = []
        changes = _changes_of(fields)
        self.entries += len(changes)
        for session, grant in self._applied(changes, fields.get("upto")):
            if self.levels.get(session) == grant:
                continue
            changed.append(session)
            if grant is None:
                del self.levels[session]
            else:
                self.levels[sys.intern(session)] = grant  # The members of a room share its name.
        return changed

    def copy(self) -> GrantTable:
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
        return self.entries >= 2 * len(self.levels) + SLACK_ENTRIES

    def snapshot(self, sessions_max: int = MESSAGE_SESSIONS_MAX) -> list[bytes]:
        return [*_bodies(self.levels, {"upto": self.upto}, sessions_max)]

    def _applied(self, changes: dict[str, Change], snapshot_upto: object) -> Iterator[tuple[str, Grant | None]]:
        seen = self._changed
        is_snapshot = snapshot_upto is not None
        if is_snapshot and (seen is None or type(snapshot_upto) is not int or snapshot_upto < self._trimmed):
            return
        for session, change in changes.items():
            present = self.levels.get(session)
            if seen is not None and not is_snapshot:
                seen[session] = isinstance(change, NewLevel) and seen.get(session, True)
            if isinstance(change, NewLevel):
                yield session, _at_level(change, present)
            elif not is_snapshot or seen is None or session not in seen:
                yield session, change
            elif seen[session] and present is not None:
                yield session, _at_level(present, change)


def grant_numbers_after(bodies: Sequence[bytes], trimmed: int, present: Callable[[str], int]) -> dict[str, int]:
    """Apply messages to the `present` grants, which are numbers. Return those of the sessions that they name."""
    table, numbers = GrantTable(trimmed), {session: 0 for body in bodies for session in changes_in(body)}
    for session in numbers:
        if number := present(session):
            table.levels[session] = grant_of(LEVELS[number % 2**LEVEL_BITS - 1], number >> LEVEL_BITS)
    for body in bodies:
        table.take(body)
    return numbers | {name: after_in(one) << LEVEL_BITS | LEVELS.index(level_in(one)) + 1 for name, one in table.levels.items()}


def _at_level(level: Grant | NewLevel, hiding: Grant | None) -> Grant:
    """Return the grant with the level of the first, and the `after` of the second."""
    return grant_of(level_in(level), after_in(hiding) if hiding else 0)


def _sessions_in(items: object) -> Iterable[str]:
    return (one for one in items if type(one) is str and not one.startswith(HIDDEN)) if type(items) is list else ()
