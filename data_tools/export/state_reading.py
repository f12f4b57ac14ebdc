"""Reads the `StateRecord`s of one group in one partition. Rules:

1. A record has what the newest commit refers to, and nothing that is superseded or deleted.
2. The commit's *sends* are written after it, so it alone does not say which are stored. Those that are leave the record,
   because the export's messages have them. The seqs of the awaited ones are noted instead.
3. A send's seq is found as a worker finds it: by repeating the send, which stores nothing.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import aclosing
from typing import Any, Final

from trilogue import wire
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format.grants import GRANTS
from trilogue.actors.protocol.format.handler_sessions import LogKind, archived_results, identity_of, values_of
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, RESERVED, sender_id_of
from trilogue.client.commit_io.kept_failures import entries_in
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.direct.value_store import ValueNote, ValueUse, header_at
from trilogue.client.reading.bulk import SeqRange, SessionBounds
from trilogue.commits.chunked_log import manifest_of, states_of
from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit, RecordLogs, Send, pack, unpack
from trilogue.commits.commit_codec import pack_commit
from trilogue.commits.failures import Shelf, all_lists, notes_of, shelf_of, unpack_note, work_of
from trilogue.data_tools.export.state_files import StateRecord

LARGE_READS_AT_ONCE: Final = 4

Numbered = tuple[str, str]
"""A session and a sender id."""


def numbered(sender: str, send: Send) -> Numbered:
    """Return where, and under which sender id, a handler stores this send."""
    target, identity, *_ = send
    return target, sender_id_of(sender, f"{identity:0{OUTBOX_ID_HEX_DIGITS}x}")


def outgoing(commit: HandlerCommit) -> list[Send]:
    """Return the commit's sends, including refused ones, without those that only point to its session."""
    sends = (*commit.sends, *(commit.parked.refused if commit.parked is not None else ()))
    return [send for send in sends if send[0].startswith(GRANTS) or not send[0].startswith(RESERVED)]


async def last_numbers(access: PartitionAccess, wanted: Collection[Numbered]) -> dict[Numbered, int]:
    """Return the last number of each sender in its session, which may be in any partition."""

    def read(response: Any) -> list[Mapping[str, int]]:
        _, _, states, *_ = response
        if not states:
            raise ProtocolError("the response to STATES is empty")
        return [numbers for _, numbers, *_ in states]

    by_log = defaultdict[int, list[Numbered]](list)
    for session, sender_id in sorted({*wanted}):
        by_log[access.layout.log_of(session)].append((session, sender_id))
    found: dict[Numbered, int] = {}
    for log, left in by_log.items():
        stores = access.parts.tables.stores_of(log)
        done = 0
        while some := left[done : done + access.limits.records_sessions_max]:
            answers = await stores.ask(
                read, wire.States([wire.SessionStateQuery(session, [sender_id], []) for session, sender_id in some])
            )
            found |= {one: numbers.get(one[1], 0) for one, numbers in zip(some, answers, strict=False)}
            done += len(answers)
    return found


async def without_stored_sends(
    access: PartitionAccess, sender: str, commit: HandlerCommit, numbers: Mapping[Numbered, int]
) -> HandlerCommit:
    """Apply rules 2 and 3. `numbers` has the `last_numbers` of the `outgoing` sends."""
    call_seqs, headers = [*commit.call_seqs], list[Sequence[Any]]()
    columns = {(target, identity, first_n): column for target, identity, first_n, column in commit.headers}

    async def unsent(sends: Sequence[Send]) -> list[Send]:
        left: list[Send] = []
        for send in (one for one in sends if numbered(sender, one) in numbers):
            target, identity, first_n, bodies = send
            stored = max(0, min(len(bodies), numbers[numbered(sender, send)] + 1 - first_n))
            calls = {(target, identity, n) for n in range(first_n, first_n + stored)}
            if awaited := [at for at, call in enumerate(call_seqs) if not isinstance(call, int) and (*call,) in calls]:
                [contents] = commit.contents_of([send])
                outcome = await access.write_run(*numbered(sender, send), first_n, contents[:stored])
                for at in awaited if not outcome.code else ():
                    call_seqs[at] = outcome.number + call_seqs[at][-1] - first_n
            if bodies[stored:]:
                left.append((target, identity, first_n + stored, bodies[stored:]))
                if column := columns.get((target, identity, first_n)):
                    headers.append((target, identity, first_n + stored, column[stored:]))
        return left

    parked = commit.parked and commit.parked._replace(refused=await unsent(commit.parked.refused))
    sends = await unsent(commit.sends)
    return commit._replace(sends=sends, parked=parked, headers=headers, call_seqs=call_seqs)


class StateRecordReader:
    """`internal` has the partition's internal sessions that have messages, and `values` those of values by `values_of`."""

    def __init__(
        self,
        access: PartitionAccess,
        names: GroupSessionNames,
        internal: Mapping[str, SessionBounds],
        values: Mapping[str, list[SessionBounds]],
    ) -> None:
        self._access = access
        self._names = names
        self._internal = internal
        self._values = values
        self._large_turns = asyncio.Semaphore(LARGE_READS_AT_ONCE)

    async def listed_failures(self) -> dict[str, list[tuple[str, bytes]]]:
        """Return the entries of the group's lists of failures, by their actors."""
        names, found = self._names, defaultdict[str, dict[tuple[str, bytes], None]](dict)
        prefix = all_lists(names)
        for name, first_seq, last_seq in (one for one in self._internal.values() if one.session.startswith(prefix)):
            shelf = shelf_of(names, name)
            for _, _, failure in await entries_in(self._access, SeqRange(name, first_seq - 1, last_seq)):
                found[failure.session][shelf.value, pack(failure)] = None
        return {session: [*entries] for session, entries in found.items()}

    async def record(self, session: str, commit: HandlerCommit) -> tuple[StateRecord, bool]:
        """Return the record of a commit, and whether the chunks that it lists were all there."""
        names, logs = self._names, commit.logs or NO_LOGS
        kept_logs = RecordLogs(logs.journal, logs.timers) if logs.journal or logs.timers else None
        bare = commit._replace(alarm_us=0, identity=0, next_n={}, claim=None, logs=kept_logs, moved=None)
        record = StateRecord(names.group, session, pack_commit(bare))
        if commit.is_forgotten:
            return record, True
        chunks, is_whole = {}, True
        for kind, packed in (LogKind.STATE, commit.state), (LogKind.JOURNAL, logs.journal), (LogKind.TIMERS, logs.timers):
            if ranges := manifest_of(packed).ranges:
                name = states_of(names, session, kind)
                runs = [run for first, last in ranges for run in await self._runs(SessionBounds(name, first, last))]
                chunks[kind.value] = _bodies(runs)
                is_whole &= len(chunks[kind.value]) == sum(last + 1 - first for first, last in ranges)
        if events := _bodies(await self._all(states_of(names, session, LogKind.EVENTS))):
            chunks[LogKind.EVENTS.value] = events
        notes, work = await self._failures(session)
        needs_arguments = bool(commit.timers or commit.steps or commit.failure_note or notes)
        record = record._replace(
            logs=chunks,
            results=await self._results(session, commit),
            awaited=_bodies(await self._all(names.kept_outcomes(session))),
            notes=notes,
            work=work,
            values=await self._large_values(session, needs_arguments=needs_arguments),
        )
        return record, is_whole

    async def _runs(self, bounds: SessionBounds | None) -> list[Run]:
        if bounds is None:
            return []
        span = SeqRange(bounds.session, bounds.first_seq - 1, bounds.last_seq)
        async with aclosing(self._access.runs(span)) as runs:
            return [run async for run in runs]

    async def _all(self, name: str) -> list[Run]:
        return await self._runs(self._internal.get(name))

    async def _results(self, session: str, commit: HandlerCommit) -> list[bytes]:
        if not commit.archive:
            return []
        identity, _, _ = commit.archive
        runs = [run for run in await self._all(self._names.results(session)) if identity_of(run.sender_id) == identity]
        end = min(commit.results, default=commit.cursor + 1)
        return [body for body in _bodies(runs) if max(archived_results(body), default=end) < end]

    async def _failures(self, session: str) -> tuple[dict[str, list[bytes]], dict[str, dict[int, bytes]]]:
        """Return the notes and the work, without the chains that are forgotten (``commit_io.erased_failures``)."""
        names, notes, work = self._names, {}, {}
        for shelf in Shelf:
            if not (found := {body: unpack_note(body) for body in _bodies(await self._all(notes_of(names, session, shelf)))}):
                continue
            deleted_upto = (await self._access.history.extent(names.commits(session))).deleted_upto
            forgotten = {note.continuation.origin for note in found.values() if 0 < note.commit_number <= deleted_upto}
            notes[shelf.value] = [body for body, note in found.items() if note.continuation.origin not in forgotten]
            gone = (manifest_of(note.work) for note in found.values() if note.continuation.origin in forgotten)
            work[shelf.value] = {seq for manifest in gone for first, last in manifest.ranges for seq in range(first, last + 1)}
        chunks = {}
        for shelf in Shelf:  # The commit's own note may be the only one.
            runs = await self._all(work_of(names, session, shelf))
            numbered_bodies = (one for run in runs for one in enumerate(run.bodies, run.first_seq))
            if kept := {seq: body for seq, body in numbered_bodies if body and seq not in work.get(shelf.value, ())}:
                chunks[shelf.value] = kept
        return notes, chunks

    async def _large_values(self, actor: str, *, needs_arguments: bool) -> list[tuple[bytes, list[Any]]]:
        """Return the actor's values. Without `needs_arguments`, leave out those that only its messages use, and so carry."""
        access, found = self._access, list[tuple[bytes, list[Any]]]()
        for name, first_seq, last_seq in self._values.get(values_of(actor), ()) if self._values else ():
            if (header := await header_at(access.history, name, first_seq - 1)) is None:
                continue
            bodies = _bodies(await self._runs(SessionBounds(name, first_seq + header.pieces + 1, last_seq)))
            notes = [ValueNote(*unpack(body)[: len(ValueNote._fields)]) for body in bodies]
            if notes and (needs_arguments or any(note.use == ValueUse.RESULT or note.holder for note in notes)):
                async with self._large_turns:
                    if (value := await access.parts.values.read(actor, header.ref)) is not None:
                        found.append((value, [*dict.fromkeys(notes)]))
        return found


def _bodies(runs: Sequence[Run]) -> list[bytes]:
    """Return the bodies, without those that are erased or only take a number."""
    return [body for run in runs for body in run.bodies if body]
