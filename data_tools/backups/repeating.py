"""Repeats later erasures and revocations (``later_removals``) in the frames that a restore writes. Pure. Rules:

1. An erased body is removed before its frame is written, so the restored directory never has it.
2. Further frames at the end of each log have the erasures and revocations as ordinary records. Their epoch is that of a restore
   (``marks``), so no reader takes them for the lost frames at those indexes.
3. A member's grants are compared with the newest state that knows the member. No grant is added or raised.
4. Deletions are only reported, because undoing one is what a restore is for. Nor could they be repeated safely: an actor that
   has forgotten itself since may have unfinished work in the restored state.
"""

import secrets
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from trilogue.actors.protocol.format.compacted_frame import compact_frame, header_of, items_of, last_stored
from trilogue.actors.protocol.format.frames import ANY_FRAME_BYTES, encode_frame
from trilogue.actors.protocol.format.grants import GRANTS, change_bodies, shown
from trilogue.actors.protocol.format.marks import EPOCH_STEP, SET_BACK_EPOCH
from trilogue.actors.protocol.format.records import (
    CLEARED,
    EDIT,
    FOLD,
    KIND,
    REVISED,
    SESSION,
    STORED_AT_US,
    TRIM,
    Properties,
    pack_records,
)
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, RELAYED, RESERVED, sender_id_of
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.messages import Edit
from trilogue.actors.protocol.sequencing.mutations import APPEND, REPLACE, Mutation, decide
from trilogue.cluster.restoring.manifest import ChainEnd, LogCopy
from trilogue.data_tools.backups.later_removals import RUNS, LaterRemovals, StoredGrants, among, properties_of, seqs_of

SENDER: Final = "restore"
_OF_A_SESSION: Final = frozenset({*RUNS, EDIT, REVISED, CLEARED, TRIM, FOLD})


@dataclass(slots=True)
class _RestoredSession:
    """What the restored state has of a session that a later state has changed."""

    head: int = 0
    properties: Properties = field(default_factory=Properties)
    erased: set[int] = field(default_factory=set)
    others: set[int] = field(default_factory=set)  # The erased seqs that are other messages here.
    grants: StoredGrants = field(default_factory=StoredGrants)


class Repetition:
    """For each log, pass all its frames in order to `without_erased`, and then call `last_frames`.

    Attributes:
        erased: {session: seqs} of the repeated erasures.
        revoked: {member: {session: None, or "read" if only writing was revoked}} of the repeated revocations.
        undeleted: The sessions that have messages which were deleted later.
    """

    def __init__(self, later: Sequence[LaterRemovals] = ()) -> None:
        """`later` has the newest state first."""
        self.erased: dict[str, list[int]] = {}
        self.revoked: dict[str, dict[str, object]] = {}
        self.undeleted: list[str] = []
        self._erasures: dict[str, dict[int, set[int | None]]] = {}
        self._deleted: dict[str, int] = {}
        self._grants: dict[str, StoredGrants] = {}
        for state in reversed(later):
            self._deleted |= state.deleted
            self._grants |= state.grants
            for session, erased in state.erased.items():
                for seq, stored_at_us in erased.items():
                    self._erasures.setdefault(session, {}).setdefault(seq, set()).add(stored_at_us)
        self._changed = {*self._erasures, *self._deleted, *self._grants}
        self._sessions: dict[str, _RestoredSession] = {}  # Of the current log.
        self._last_us = 0
        self._log_id = 0
        self._sender_id = sender_id_of(SENDER, RELAYED + secrets.token_hex((OUTBOX_ID_HEX_DIGITS - len(RELAYED)) // 2))

    def without_erased(self, frame: bytes) -> bytes:
        """Return the frame without the bodies that were erased later. Raises `ProtocolError`."""
        if not self._changed:
            return frame
        self._log_id = header_of(frame, ANY_FRAME_BYTES).log_id
        self._last_us = max(self._last_us, last_stored(frame) or 0)
        items = [item for item, _, _ in items_of(frame) if item[KIND] in _OF_A_SESSION and item[SESSION] in self._changed]
        for item in items:
            self._note(item)
        has_erased = any(item[KIND] in (*RUNS, EDIT) and self._erased_in(item) for item in items)
        return compact_frame(frame, lambda _: False, 0, self._erased_in) if has_erased else frame

    def _note(self, item: list[Any]) -> None:
        name = item[SESSION]
        if (session := self._sessions.get(name)) is None:
            session = self._sessions[name] = _RestoredSession()
        if name.startswith(GRANTS):
            session.grants.take(item)
        if item[KIND] in RUNS:
            session.head, erasures = seqs_of(item)[-1], self._erasures.get(name, {})
            session.others.update(
                seq for seq in among(seqs_of(item), erasures) if not erasures[seq] & {None, item[STORED_AT_US]}
            )
        elif item[KIND] in (REVISED, CLEARED):
            session.properties = properties_of(item)
        elif item[KIND] == EDIT and (edit := Edit._make(item)).body is None:
            session.erased.add(edit.seq)

    def _erased_in(self, item: list[Any]) -> list[int]:
        if not (erasures := self._erasures.get(item[SESSION])):
            return []
        seqs = range(seq := Edit._make(item).seq, seq + 1) if item[KIND] == EDIT else seqs_of(item)
        return [seq for seq in among(seqs, erasures) if seq not in self._sessions[item[SESSION]].others]

    def last_frames(self, log: LogCopy) -> Iterator[tuple[ChainEnd, bytes]]:
        """Yield further frames with the later erasures and revocations, each with the log's new end."""
        end = log.end._replace(epoch=max(max(log.writer_epoch, log.end.epoch) + EPOCH_STEP, SET_BACK_EPOCH))
        for records in self._in_frames():
            frame, crc = encode_frame(
                log_id=self._log_id,
                partition=log.log,
                epoch=end.epoch,
                index=end.frame + 1,
                prev_crc=end.crc,
                count=len(records),
                committed_upto=end.frame,
                payload=pack_records(records),
            )
            yield (end := end._replace(frame=end.frame + 1, crc=crc)), frame
        self._sessions, self._last_us = {}, 0

    def _in_frames(self) -> Iterator[list[Any]]:
        records: list[Any] = []
        size_bytes = 0
        for name, session in sorted(self._sessions.items()):
            for n, mutation in enumerate(self._mutations_of(name, session), 1):
                numbered = mutation._replace(sender_id=self._sender_id, n=n, sent_at_us=self._last_us)
                result, some = decide(numbered, session.head, n - 1, session.properties, self._last_us)
                assert some, result
                session.head, session.properties = result.head, result.properties
                records += some
                if (size_bytes := size_bytes + len(pack_records(some))) >= DEFAULT_LIMITS.frame_bytes_target // 2:
                    yield records
                    records, size_bytes = [], 0
        if records:
            yield records

    def _mutations_of(self, name: str, session: _RestoredSession) -> list[Mutation]:
        if name.startswith(GRANTS):
            if changes := self._grants[name].taken_from(session.grants):
                self.revoked[name[len(GRANTS) : -1]] = {one: left and shown(left) for one, left in changes.items()}
            return [Mutation(name, APPEND, body=body) for body in change_bodies(changes)]
        stored = range(session.properties.after + 1, session.head + 1)
        if stored and self._deleted.get(name, 0) >= stored.start:
            self.undeleted.append(name)
        seqs = sorted({*among(stored, self._erasures.get(name, {}))} - session.erased - session.others)
        if seqs and not name.startswith(RESERVED):  # Those are the copies of failed calls.
            self.erased[name] = seqs
        return [Mutation(name, REPLACE, seq=seq, of_anyone=True) for seq in seqs]
