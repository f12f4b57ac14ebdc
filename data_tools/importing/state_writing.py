"""Writes one `StateRecord` into a system, where its session is held (``states``). Rules:

1. All that an interrupted attempt has written is deleted first.
2. Logs get new seqs, and the manifests that list them are changed to match. The commit is written last.
3. The commit's unsent messages and its archive are numbered again, under an identity that the session has never used here.
4. Large values precede the archive, because a review looks for their outcomes from the time of their notes on.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.handler_sessions import LogKind
from trilogue.actors.protocol.format.stored_kinds import COMMIT_KIND, Eraser, kinds_of_groups
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, sender_id_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.placements import PLACED_RECORD_BYTES
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.direct.value_store import ValueNote
from trilogue.commits.calls.large_values import large_value
from trilogue.commits.chunked_log import manifest_of, states_of
from trilogue.commits.commit import WRITER, GroupSessionNames, HandlerCommit, Send, pack
from trilogue.commits.failures import FailureNote, Shelf, notes_of, state_digest_of, unpack_note, work_of
from trilogue.data_tools.export.state_files import StateRecord


async def append(access: PartitionAccess, name: str, sender_id: str, first_n: int, bodies: Sequence[bytes]) -> list[int]:
    """Append messages to an internal session, and return their seqs. Raises `Unavailable` if another writer interferes."""
    seqs: list[int] = []
    for run in _in_runs(bodies, access.limits):
        outcome = await access.write_run(name, sender_id, first_n + len(seqs), run)
        if outcome.code:
            raise Unavailable(f"a write to {name} was refused")
        seqs += range(outcome.number, outcome.number + len(run))
    return seqs


def _in_runs(bodies: Sequence[bytes], limits: Limits) -> Iterator[list[bytes]]:
    run: list[bytes] = []
    size_bytes = 0
    for body in bodies:
        size_bytes += len(body) + PLACED_RECORD_BYTES
        if run and (size_bytes > limits.submit_bytes_max // 2 or len(run) == limits.run_messages_max):
            yield run
            run, size_bytes = [], len(body) + PLACED_RECORD_BYTES
        run.append(body)
    if run:
        yield run


class RecordWriter:
    """Writes what must precede commit `number`, which follows the session's hold."""

    def __init__(self, access: PartitionAccess, names: GroupSessionNames, session: str, number: int) -> None:
        self._access = access
        self._names = names
        self._session = session
        self._number = number
        self._sender_id = sender_id_of(names.sender(session), f"{number:0{OUTBOX_ID_HEX_DIGITS}x}")

    async def delete_earlier(self) -> None:
        """Apply rule 1."""
        access, names, hold = self._access, self._names, self._number - 1
        kinds = (kind for kind in kinds_of_groups(Eraser.FORGET) if kind is not COMMIT_KIND)
        extents = await access.history.extents(name for kind in kinds for name in names.sessions_of(kind, self._session))
        for name, (head, deleted_upto) in extents.items():
            if head > deleted_upto:
                await access.delete(name)
        await access.delete(names.commits(self._session), hold - 1, hold - 1)

    async def write(self, record: StateRecord, exported: HandlerCommit) -> HandlerCommit:
        """Write all but the record's commit, which is `exported`, and return that as it must be stored."""
        access, names, session, number = self._access, self._names, self._session, self._number
        for value, notes in record.values:
            await access.parts.values.write_noted(session, large_value(value), [*map(ValueNote._make, notes)])
        commit = _renumbered(await self._with_logs(record.logs, exported), number)
        await append(access, names.results(session), self._sender_id, 1, record.results)
        await append(access, names.kept_outcomes(session), self._sender_id, 1, record.awaited)
        if commit.archive:
            *_, is_due = commit.archive
            commit = commit._replace(archive=(number, len(record.results) + is_due, is_due))
            if commit.awaited_by:
                *_, callers = commit.awaited_by
                commit = commit._replace(awaited_by=(number, len(record.awaited) + bool(is_due and callers), callers))
        return await self._with_failures(record, exported, commit)

    async def _with_logs(self, logs: Mapping[str, Sequence[bytes]], commit: HandlerCommit) -> HandlerCommit:
        for kind, bodies in logs.items():
            name = states_of(self._names, self._session, LogKind(kind))
            head = (await self._access.heads([name]))[name]
            seqs = await append(self._access, name, WRITER, head + 1, bodies)
            if kind == LogKind.STATE:
                commit = commit._replace(state=_listing(commit.state, seqs))
            elif kind == LogKind.JOURNAL and commit.logs is not None:
                commit = commit._replace(logs=commit.logs._replace(journal=_listing(commit.logs.journal, seqs)))
            elif kind == LogKind.TIMERS and commit.logs is not None:
                commit = commit._replace(logs=commit.logs._replace(timers=_listing(commit.logs.timers, seqs)))
        return commit

    async def _with_failures(self, record: StateRecord, exported: HandlerCommit, commit: HandlerCommit) -> HandlerCommit:
        access, names, session = self._access, self._names, self._session
        new_seqs: dict[str, dict[int, int]] = {}
        for shelf, chunks in record.work.items():
            seqs = await append(access, work_of(names, session, Shelf(shelf)), self._sender_id, 1, [*chunks.values()])
            new_seqs[shelf] = dict(zip(chunks, seqs, strict=True))

        def moved(note: FailureNote) -> bytes:
            here = new_seqs.get(note.shelf, {})
            listed = [seq for first, last in manifest_of(note.work).ranges for seq in range(first, last + 1)]
            work = _listing(note.work, [here[seq] for seq in listed]) if note.work and here.keys() >= {*listed} else b""
            digest = state_digest_of(commit) if note.state_digest == state_digest_of(exported) else note.state_digest
            packed: bytes = pack(note._replace(work=work, state_digest=digest, commit_number=self._number))
            return packed

        for shelf, notes in record.notes.items():
            bodies = [moved(unpack_note(body)) for body in notes]
            await append(access, notes_of(names, session, Shelf(shelf)), self._sender_id, 1, bodies)
        return commit._replace(failure_note=commit.failure_note and moved(unpack_note(commit.failure_note)))


def _listing(packed: bytes, seqs: Sequence[int]) -> bytes:
    """Return a manifest with these seqs in place of its own."""
    ranges: list[list[int]] = []
    for seq in seqs:
        if ranges and ranges[-1][1] == seq - 1:
            ranges[-1][1] = seq
        else:
            ranges.append([seq, seq])
    return manifest_of(packed)._replace(ranges=ranges).packed() if ranges else packed


def _renumbered(commit: HandlerCommit, identity: int) -> HandlerCommit:
    """Apply rule 3 to the sends, and to all that names them by their numbers."""
    used = Counter[str]()
    numbers: dict[tuple[Any, ...], tuple[str, int, int]] = {}

    def renumbered(sends: Sequence[Send]) -> list[Send]:
        new: list[Send] = []
        for target, former, first_n, bodies in sends:
            numbers.update(
                {(target, former, first_n + at): (target, identity, used[target] + 1 + at) for at in range(len(bodies))}
            )
            new.append((target, identity, used[target] + 1, bodies))
            used[target] += len(bodies)
        return new

    sends = renumbered(commit.sends)  # These are stored before an operator can retry the refused ones.
    return commit._replace(
        sends=sends,
        identity=identity,
        parked=commit.parked and commit.parked._replace(refused=renumbered(commit.parked.refused)),
        headers=[(*numbers[(*first,)], column) for *first, column in commit.headers],
        call_seqs=[call if isinstance(call, int) else numbers.get((*call,), call) for call in commit.call_seqs],
    )
