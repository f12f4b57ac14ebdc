"""Repeats later erasures, revocations and forgettings in the frames that a restore writes. Pure.

Suppose that seq 5 was erased on Tuesday, and Monday's snapshot is restored. `LaterRemovals` reads the erasure from Tuesday's
snapshot. `Repetition` removes the body before Monday's frame is written, so the restored directory never has it. Further frames
at the end of the log have the erasure as an ordinary record. Their epoch is that of a restore (``marks``), so no reader takes
them for the lost frames at those indexes.

- A later snapshot may continue another history, in which seq 5 is another message. So times identify messages as well.
- A member's grants are compared with the newest snapshot that knows the member. No grant is added or raised.
- Deletions are only reported, because undoing one is what a restore is for.
- `Client.forget` leaves a sender id in the session. It also deletes each group's commits, as `ctx.forget` does for its own
  group, and nothing else does. A repeated forgetting leaves the same records, so that later restores recognize it. It cannot be
  refused: work that the restored snapshot has begun in that session ends without a compensation.
"""

import secrets
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.format import grants, handler_sessions
from trilogue.actors.protocol.format import records as record_format
from trilogue.actors.protocol.format.compacted_frame import compact_frame, header_of, items_of, last_stored
from trilogue.actors.protocol.format.folds import FoldedNumbers
from trilogue.actors.protocol.format.frames import ANY_FRAME_BYTES, encode_frame
from trilogue.actors.protocol.format.grants import Grant, GrantTable, change_bodies, shown
from trilogue.actors.protocol.format.handler_sessions import COMMITS, RESULTS, STATES, described_by
from trilogue.actors.protocol.format.marks import EPOCH_STEP, SET_BACK_EPOCH
from trilogue.actors.protocol.format.records import EDIT, FOLD, KIND, RUN, SESSION, Fold, TrimmedRun
from trilogue.actors.protocol.ids import HIDDEN, OUTBOX_ID_HEX_DIGITS, POSITIONS, RELAYED, RESERVED, sender_id_of, sender_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.limits import DEFAULT_LIMITS
from trilogue.actors.protocol.messages import Edit
from trilogue.actors.protocol.sequencing.mutations import APPEND, DELETE, REPLACE, Mutation, decide
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.client.direct.mutation_requests import forgetter_id
from trilogue.commits.commit import WRITER, GroupSessionNames, HandlerCommit
from trilogue.commits.commit_codec import pack_commit
from trilogue.data_tools.backups.manifest import ChainEnd, LogCopy
from trilogue.data_tools.portions import in_portions

RUNS: Final = RUN, record_format.KEYED, record_format.GONE
_OPERATOR: Final = sender_of(forgetter_id(0))


def group_of(name: str) -> str:
    return name.split("/", 3)[2].partition(":")[0]


def seqs_of(run: list[Any]) -> range:
    messages = TrimmedRun._make(run).messages if run[KIND] == record_format.GONE else len(run[record_format.BODIES])
    return range(run[record_format.FIRST_SEQ], run[record_format.FIRST_SEQ] + messages)


def properties_of(revised: list[Any]) -> record_format.Properties:
    return record_format.Properties._make(record_format.Revised._make(revised).properties)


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
        if item[KIND] in (RUN, record_format.KEYED):
            self.last_us = max(self.last_us, item[record_format.STORED_AT_US])
            for seq, body in zip(seqs_of(item), item[record_format.BODIES], strict=True):
                if seq > self._trimmed and type(body) is bytes:
                    self._messages[seq] = item[record_format.STORED_AT_US], body
        elif item[KIND] in (record_format.TRIM, FOLD):
            trim = (record_format.TrimRecord if item[KIND] == record_format.TRIM else Fold)._make(item)
            self.last_us = max(self.last_us, trim.stored_at_us)
            self._trimmed = max(self._trimmed, trim.before - 1)
            self._messages = {seq: message for seq, message in self._messages.items() if seq > self._trimmed}

    def levels(self, *, with_endings: bool = True) -> dict[str, Grant]:
        """Return the member's grants. Without endings, they include those of deleted sessions, unless compacted since."""
        table = GrantTable(self._trimmed)
        for _, (_, body) in sorted(self._messages.items()):
            if with_endings or not grants.is_ending(body):
                table.take(body)
        return table.levels

    def taken_from(self, earlier: StoredGrants) -> dict[str, Grant | None]:
        """Return the changes that have revoked, lowered or shortened grants since an earlier snapshot."""
        levels = self.levels(with_endings=False)
        since = [body for at_us, body in self._messages.values() if at_us > earlier.last_us and not grants.is_ending(body)]
        changed = {session for body in since for session in grants.changes_in(body)}
        is_compacted = self._trimmed > 0 and self.last_us > earlier.last_us  # Then only its absence shows a revocation.
        return {
            session: left
            for session, level in earlier.levels().items()
            if (left := grants.common_part(levels.get(session), level)) != level and (is_compacted or session in changed)
        }


class LaterRemovals:
    """What one later snapshot knows. Pass each log's frames to `take`, the newest first.

    Attributes:
        erased: {session: {seq: when that message was stored, or None if the snapshot no longer knows}}.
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
        sessions = {handler_sessions.plain_name(session): session for session in self.deleted}
        found: dict[tuple[str, str | None], int] = {}
        for name, lives in self._lives.items():
            if name.startswith((grants.GRANTS, POSITIONS)):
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
            if kind == record_format.SKIP:
                self._note_senders(item[SESSION], [item[record_format.SENDER_ID]])
            elif kind == FOLD:
                self._note_senders(item[SESSION], (one.sender_id for one in FoldedNumbers.of(Fold._make(item)).senders))
            if kind in (*RUNS, record_format.TRIM, FOLD) and item[SESSION].startswith(grants.GRANTS):
                self.grants.setdefault(item[SESSION], StoredGrants()).take(item)
            elif kind in RUNS and (erased := self.erased.get(item[SESSION])):
                erased.update(dict.fromkeys(among(seqs_of(item), erased), item[record_format.STORED_AT_US] or None))
            elif kind == EDIT and (edit := Edit._make(item)).body is None:
                self.erased.setdefault(edit.session, {})[edit.seq] = None
            elif kind in (record_format.REVISED, record_format.CLEARED) and (properties := properties_of(item)).was_deleted:
                name = item[SESSION]
                if not name.startswith(RESERVED):
                    self.deleted.setdefault(name, properties.after)
                if not name.startswith(RESERVED) or name.startswith((COMMITS, grants.GRANTS)):
                    self._lives.setdefault(name, properties.life)


class Forgetting(NamedTuple):
    """What a restore must remove of a session: its messages up to the seq `upto`, and all that `groups` have stored for it.

    `is_whole` is true after `Client.forget`, which leaves nothing in any group.
    """

    upto: int
    groups: frozenset[str]
    is_whole: bool


def forgotten_since(restored: LaterRemovals, later: Sequence[LaterRemovals]) -> dict[str, Forgetting]:
    """Return the forgettings that the later snapshots know, and the restored one does not."""
    known = restored.forgettings()
    found: dict[str, Forgetting] = {}
    for snapshot in later:
        for (session, group), number in snapshot.forgettings().items():
            if number > known.get((session, group), 0):
                upto, groups, is_whole = found.get(session) or (0, frozenset[str](), False)
                if group is None:
                    found[session] = Forgetting(SEQ_MAX, groups, is_whole=True)
                else:
                    found[session] = Forgetting(max(upto, snapshot.deleted[session]), groups | {group}, is_whole)
    return found


SENDER: Final = "restore"
_VALUES_CHARACTERS: Final = len(handler_sessions.values_of(""))
_OF_A_SESSION: Final = frozenset({*RUNS, EDIT, record_format.REVISED, record_format.CLEARED, record_format.TRIM, FOLD})


@dataclass(slots=True)
class _RestoredSession:
    """What the restored snapshot has of a session that a later snapshot has changed."""

    head: int = 0
    properties: record_format.Properties = field(default_factory=record_format.Properties)
    erased: set[int] = field(default_factory=set)
    others: set[int] = field(default_factory=set)  # The erased seqs that are other messages here.
    grants: StoredGrants = field(default_factory=StoredGrants)


class Repetition:
    """For each log, pass all its frames in order to `without_erased`, and then call `last_frames`.

    Attributes:
        erased: {session: seqs} of the repeated erasures.
        revoked: {member: {session: None, or "read" if only writing was revoked}} of the repeated revocations.
        forgotten: The sessions whose forgetting is repeated.
        undeleted: The sessions that have messages which were deleted later.
    """

    def __init__(self, later: Sequence[LaterRemovals], forgotten: Mapping[str, Forgetting], layout: Layout) -> None:
        """`later` has the newest snapshot first. `layout` is that of the restored snapshot."""
        self.forgotten: list[str] = []
        self._forgettings = forgotten
        self._layout = layout
        self._by_plain_name = {handler_sessions.plain_name(session): session for session in forgotten}
        self._by_values = {handler_sessions.values_of(session): session for session, one in forgotten.items() if one.is_whole}
        self.erased: dict[str, list[int]] = {}
        self.revoked: dict[str, dict[str, object]] = {}
        self.undeleted: list[str] = []
        self._erasures: dict[str, dict[int, set[int | None]]] = {}
        self._deleted: dict[str, int] = {}
        self._grants: dict[str, StoredGrants] = {}
        for snapshot in reversed(later):
            self._deleted |= snapshot.deleted
            self._grants |= snapshot.grants
            for session, erased in snapshot.erased.items():
                for seq, stored_at_us in erased.items():
                    self._erasures.setdefault(session, {}).setdefault(seq, set()).add(stored_at_us)
        self._changed = {*self._erasures, *self._deleted, *self._grants, *forgotten}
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
        items = [item for item, _, _ in items_of(frame) if item[KIND] in _OF_A_SESSION and self._concerns(item[SESSION])]
        for item in items:
            self._note(item)
        has_erased = any(item[KIND] in (RUN, record_format.KEYED, EDIT) and self._erased_in(item) for item in items)
        return compact_frame(frame, lambda _: False, 0, self._erased_in) if has_erased else frame

    def _concerns(self, name: str) -> bool:
        if name in self._changed:
            return True
        return bool(self._forgettings) and (name.startswith(grants.GRANTS) or self._forgotten_upto(name) > 0)

    def _forgotten_upto(self, name: str) -> int:
        """Return the seq up to which a forgetting deletes a session, which may be an internal one of the forgotten session."""
        if (forgetting := self._forgettings.get(name)) is not None:
            return forgetting.upto
        if name.startswith(handler_sessions.VALUES):
            return SEQ_MAX * (name[:_VALUES_CHARACTERS] in self._by_values)
        if name.startswith((COMMITS, RESULTS, STATES)) and (session := self._by_plain_name.get(described_by(name))):
            return SEQ_MAX * (self._forgettings[session].is_whole or group_of(name) in self._forgettings[session].groups)
        return 0

    def _note(self, item: list[Any]) -> None:
        name = item[SESSION]
        if (session := self._sessions.get(name)) is None:
            session = self._sessions[name] = _RestoredSession()
        if name.startswith(grants.GRANTS):
            session.grants.take(item)
        if item[KIND] in RUNS:
            session.head, erasures = seqs_of(item)[-1], self._erasures.get(name, {})
            same_times = {None, item[record_format.STORED_AT_US]}
            session.others.update(seq for seq in among(seqs_of(item), erasures) if not erasures[seq] & same_times)
        elif item[KIND] in (record_format.REVISED, record_format.CLEARED):
            session.properties = properties_of(item)
        elif item[KIND] == EDIT and (edit := Edit._make(item)).body is None:
            session.erased.add(edit.seq)

    def _erased_in(self, item: list[Any]) -> list[int]:
        erasures, upto = self._erasures.get(item[SESSION], {}), self._forgotten_upto(item[SESSION])
        if not (erasures or upto):
            return []
        seqs = range(seq := Edit._make(item).seq, seq + 1) if item[KIND] == EDIT else seqs_of(item)
        others = self._sessions[item[SESSION]].others
        erased = [seq for seq in among(seqs, erasures) if seq > upto and seq not in others]
        return [*range(seqs.start, min(seqs.stop, upto + 1)), *erased]

    def last_frames(self, log: LogCopy) -> Iterator[tuple[ChainEnd, bytes]]:
        """Yield further frames with the later removals, each with the log's new end."""
        end = log.end._replace(epoch=max(max(log.writer_epoch, log.end.epoch) + EPOCH_STEP, SET_BACK_EPOCH))
        half_frame_bytes = DEFAULT_LIMITS.frame_bytes_target // 2
        for groups in in_portions(self._records(log.log), lambda some: len(record_format.pack_records(some)), half_frame_bytes):
            records = [*chain.from_iterable(groups)]
            frame, crc = encode_frame(
                log_id=self._log_id,
                partition=log.log,
                epoch=end.epoch,
                index=end.frame + 1,
                prev_crc=end.crc,
                count=record_format.count_of(records),
                committed_upto=end.frame,
                payload=record_format.pack_records(records),
            )
            yield (end := end._replace(frame=end.frame + 1, crc=crc)), frame
        self._sessions, self._last_us = {}, 0

    def _records(self, log: int) -> Iterator[list[Any]]:
        """Yield the log's further records, in groups that must share a frame."""
        commits: dict[str, bytes] = {}
        for name in self._forgettings.keys() & self._sessions.keys():
            upto, groups, _ = self._forgettings[name]
            commit = pack_commit(HandlerCommit(min(upto, self._sessions[name].head)))
            partition, partitions = self._layout.logs.index(log), self._layout.partitions
            commits |= {GroupSessionNames(group, partition, partitions).commits(name): commit for group in groups}
            self.forgotten.append(name)
        for name in sorted(self._sessions.keys() | commits.keys()):
            session, n = self._sessions.get(name) or _RestoredSession(), 0
            upto, head, properties = self._forgotten_upto(name), session.head, session.properties
            if upto > properties.after and properties.exists_at(head):
                is_marked = upto == SEQ_MAX and not name.startswith(HIDDEN)
                sender_id, n = (forgetter_id(properties.life), 0) if is_marked else (self._sender_id, 1)
                yield self._applied(Mutation(name, DELETE, sender_id, 1, seq=min(upto, head)), session)
            for number, mutation in enumerate(self._mutations_of(name, session), n + 1):
                yield self._applied(mutation._replace(sender_id=self._sender_id, n=number), session)
            if name in commits:  # Its cursor tells those who await the forgotten calls that these have no result.
                seq = session.head + 1
                yield [(RUN, name, WRITER, seq, seq, self._last_us, [self._last_us], [commits[name]])]

    def _applied(self, mutation: Mutation, session: _RestoredSession) -> list[Any]:
        mutation = mutation._replace(sent_at_us=self._last_us)
        result, records = decide(mutation, session.head, mutation.n - 1, session.properties, self._last_us)
        assert records, result
        session.head, session.properties = result.head, result.properties
        return records

    def _mutations_of(self, name: str, session: _RestoredSession) -> list[Mutation]:
        if name.startswith(grants.GRANTS):
            changes = self._grants[name].taken_from(session.grants) if name in self._grants else {}
            changes |= dict.fromkeys(session.grants.levels().keys() & self._forgettings.keys())
            if changes:
                self.revoked[name[len(grants.GRANTS) : -1]] = {one: left and shown(left) for one, left in changes.items()}
            return [] if name in self._forgettings else [Mutation(name, APPEND, body=body) for body in change_bodies(changes)]
        stored = range(session.properties.after + 1, session.head + 1)
        if stored and self._deleted.get(name, 0) >= stored.start:
            self.undeleted.append(name)
        seqs = sorted({*among(stored, self._erasures.get(name, {}))} - session.erased - session.others)
        if seqs and not name.startswith(RESERVED):  # Those are the copies of failed calls.
            self.erased[name] = seqs
        return [Mutation(name, REPLACE, seq=seq, of_anyone=True) for seq in seqs]
