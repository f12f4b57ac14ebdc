"""Collects what a later state of a system knows of erasures, revocations, deletions and forgettings (``repeating``). Pure.

A later state may continue another history, after an earlier restore, in which the same seqs are other messages. So messages are
identified by their times as well.

`Client.forget` leaves a sender id in the session (``mutation_requests``). It also deletes each group's commits, and so does
`ctx.forget` for its own group. Nothing else deletes all commits of a session (``commit_io.forgetting``).
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.format.compacted_frame import items_of
from trilogue.actors.protocol.format.folds import FoldedNumbers
from trilogue.actors.protocol.format.grants import GRANTS, Grant, GrantTable, changes_in, common_part, is_ending
from trilogue.actors.protocol.format.handler_sessions import COMMITS, described_by, plain_name
from trilogue.actors.protocol.format.records import (
    BODIES,
    CLEARED,
    EDIT,
    FIRST_SEQ,
    FOLD,
    GONE,
    KEYED,
    KIND,
    REVISED,
    RUN,
    SENDER_ID,
    SESSION,
    SKIP,
    STORED_AT_US,
    TRIM,
    Fold,
    Properties,
    Revised,
    TrimmedRun,
    TrimRecord,
)
from trilogue.actors.protocol.ids import POSITIONS, RESERVED, sender_of
from trilogue.actors.protocol.messages import Edit
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.client.direct.mutation_requests import forgetter_id

RUNS: Final = RUN, KEYED, GONE
_OPERATOR: Final = sender_of(forgetter_id(0))


def group_of(name: str) -> str:
    """Return the group in the name of a session's commits, results or logs."""
    return name.split("/", 3)[2].partition(":")[0]


def seqs_of(run: list[Any]) -> range:
    """Return the seqs of a record whose kind is in `RUNS`."""
    messages = TrimmedRun._make(run).messages if run[KIND] == GONE else len(run[BODIES])
    return range(run[FIRST_SEQ], run[FIRST_SEQ] + messages)


def properties_of(revised: list[Any]) -> Properties:
    return Properties._make(Revised._make(revised).properties)


def among(seqs: range, wanted: dict[int, Any]) -> list[int]:
    """Return the keys of `wanted` that are in `seqs`. Either may be huge."""
    return [seq for seq in seqs if seq in wanted] if len(seqs) < len(wanted) else [seq for seq in wanted if seq in seqs]


class StoredGrants:
    """One member's grants session, from its records in any order."""

    def __init__(self) -> None:
        self.last_us = 0
        self._trimmed = 0
        self._messages: dict[int, tuple[int, bytes]] = {}  # {seq: (its time, its body)}

    def take(self, item: list[Any]) -> None:
        if item[KIND] in (RUN, KEYED):
            self.last_us = max(self.last_us, item[STORED_AT_US])
            for seq, body in zip(seqs_of(item), item[BODIES], strict=True):
                if seq > self._trimmed and type(body) is bytes:
                    self._messages[seq] = item[STORED_AT_US], body
        elif item[KIND] in (TRIM, FOLD):
            trim = (TrimRecord if item[KIND] == TRIM else Fold)._make(item)
            self.last_us = max(self.last_us, trim.stored_at_us)
            self._trimmed = max(self._trimmed, trim.before - 1)
            self._messages = {seq: message for seq, message in self._messages.items() if seq > self._trimmed}

    def levels(self, *, with_endings: bool = True) -> dict[str, Grant]:
        """Return the member's grants. Without endings, they include those of deleted sessions, unless compacted since."""
        table = GrantTable(self._trimmed)
        for _, (_, body) in sorted(self._messages.items()):
            if with_endings or not is_ending(body):
                table.take(body)
        return table.levels

    def taken_from(self, earlier: StoredGrants) -> dict[str, Grant | None]:
        """Return the changes that have revoked, lowered or shortened grants since an earlier state."""
        levels = self.levels(with_endings=False)
        since = [body for at_us, body in self._messages.values() if at_us > earlier.last_us and not is_ending(body)]
        changed = {session for body in since for session in changes_in(body)}
        is_compacted = self._trimmed > 0 and self.last_us > earlier.last_us  # Then only its absence shows a revocation.
        return {
            session: left
            for session, level in earlier.levels().items()
            if (left := common_part(levels.get(session), level)) != level and (is_compacted or session in changed)
        }


class LaterRemovals:
    """What one later state knows. Pass each log's frames to `take`, the newest first.

    Attributes:
        erased: {session: {seq: when that message was stored, or None if the state no longer knows}}.
        deleted: The last deleted seq of each session.
        grants: By the name of each grants session.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.erased: dict[str, dict[int, int | None]] = {}
        self.deleted: dict[str, int] = {}
        self.grants: dict[str, StoredGrants] = {}
        self._lives: dict[str, int] = {}  # How often each session was deleted.
        self._operators: dict[str, set[str]] = {}  # The sender ids in each session that may be a forgetter's.

    def forgettings(self) -> dict[tuple[str, str | None], int]:
        """Return a number for each (session, group) that was forgotten. It grows with each forgetting.

        The group None stands for `Client.forget`.
        """
        sessions = {plain_name(session): session for session in self.deleted}
        found: dict[tuple[str, str | None], int] = {}
        for name, lives in self._lives.items():
            if name.startswith((GRANTS, POSITIONS)):
                found[name, None] = lives
            elif name.startswith(COMMITS):
                if (session := sessions.get(described_by(name))) is not None:
                    found[session, group_of(name)] = lives
            elif senders := self._operators.get(name):
                found[name, None] = next((life for life in range(lives, 0, -1) if forgetter_id(life - 1) in senders), 0)
        return found

    def _note_senders(self, session: str, sender_ids: Iterable[str]) -> None:
        if not session.startswith(RESERVED) and (some := {one for one in sender_ids if sender_of(one) == _OPERATOR}):
            self._operators.setdefault(session, set()).update(some)

    def take(self, frame: bytes) -> None:
        """Raises `ProtocolError`."""
        for item, _, _ in reversed([*items_of(frame)]):
            kind = item[KIND]
            if kind == SKIP:
                self._note_senders(item[SESSION], [item[SENDER_ID]])
            elif kind == FOLD:
                self._note_senders(item[SESSION], (one.sender_id for one in FoldedNumbers.of(Fold._make(item)).senders))
            if kind in (*RUNS, TRIM, FOLD) and item[SESSION].startswith(GRANTS):
                self.grants.setdefault(item[SESSION], StoredGrants()).take(item)
            elif kind in RUNS and (erased := self.erased.get(item[SESSION])):
                erased.update(dict.fromkeys(among(seqs_of(item), erased), item[STORED_AT_US] or None))
            elif kind == EDIT and (edit := Edit._make(item)).body is None:
                self.erased.setdefault(edit.session, {})[edit.seq] = None
            elif kind in (REVISED, CLEARED) and (properties := properties_of(item)).was_deleted:
                name = item[SESSION]
                if not name.startswith(RESERVED):
                    self.deleted.setdefault(name, properties.after)
                if not name.startswith(RESERVED) or name.startswith((COMMITS, GRANTS)):
                    self._lives.setdefault(name, properties.life)


class Forgetting(NamedTuple):
    """What a restore must remove of a session: its messages up to the seq `upto`, and all that `groups` have stored for it.

    `is_whole` is true after `Client.forget`, which leaves nothing in any group.
    """

    upto: int
    groups: frozenset[str]
    is_whole: bool


def forgotten_since(restored: LaterRemovals, later: Sequence[LaterRemovals]) -> dict[str, Forgetting]:
    """Return the forgettings that the later states know, and the restored one does not."""
    known = restored.forgettings()
    found: dict[str, Forgetting] = {}
    for state in later:
        for (session, group), number in state.forgettings().items():
            if number > known.get((session, group), 0):
                upto, groups, is_whole = found.get(session) or (0, frozenset[str](), False)
                if group is None:
                    found[session] = Forgetting(SEQ_MAX, groups, is_whole=True)
                else:
                    found[session] = Forgetting(max(upto, state.deleted[session]), groups | {group}, is_whole)
    return found
