"""Collects what a later state of a system knows of erasures, revocations and deletions, for a restore (``repeating``). Pure.

A later state may continue another history, after an earlier restore, in which the same seqs are other messages. So messages are
identified by their times as well.
"""

from typing import Any, Final

from trilogue.actors.protocol.format.compacted_frame import items_of
from trilogue.actors.protocol.format.grants import GRANTS, Grant, GrantTable, changes_in, common_part, is_ending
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
    SESSION,
    STORED_AT_US,
    TRIM,
    Fold,
    Properties,
    Revised,
    TrimmedRun,
    TrimRecord,
)
from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.protocol.messages import Edit

RUNS: Final = RUN, KEYED, GONE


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

    def take(self, frame: bytes) -> None:
        """Raises `ProtocolError`."""
        for item, _, _ in reversed([*items_of(frame)]):
            kind = item[KIND]
            if kind in (*RUNS, TRIM, FOLD) and item[SESSION].startswith(GRANTS):
                self.grants.setdefault(item[SESSION], StoredGrants()).take(item)
            elif kind in RUNS and (erased := self.erased.get(item[SESSION])):
                erased.update(dict.fromkeys(among(seqs_of(item), erased), item[STORED_AT_US] or None))
            elif kind == EDIT and (edit := Edit._make(item)).body is None:
                self.erased.setdefault(edit.session, {})[edit.seq] = None
            elif kind in (REVISED, CLEARED) and not item[SESSION].startswith(RESERVED) and (after := properties_of(item).after):
                self.deleted.setdefault(item[SESSION], after)
