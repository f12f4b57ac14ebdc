"""Exports the states of actors and handlers (``state_files``). They are no history, so each run replaces them.

A run first removes the earlier states, so that none outlives a `forget`, or stands beside newer messages. It reads the commits
before the messages, so the export has every message that a state has handled, or has sent earlier. A record has what the newest
commit refers to, and nothing that is superseded or deleted. A handled session without a commit gets an entry that says where
the group would begin.

The commits are listed again afterwards. A session is *busy* if its commit has changed or its sends were stored meanwhile, or if
it has work that a connected worker is about to do. The messages may then include effects of calls that its state lacks.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from itertools import count, groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple

import msgpack

from trilogue import wire
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import ProtocolError
from trilogue.actors.protocol.format import handler_sessions
from trilogue.actors.protocol.format.grants import GRANTS
from trilogue.actors.protocol.format.handler_sessions import VALUES, LogKind, archived_results, identity_of, plain_name
from trilogue.actors.protocol.format.records import EDITS, Run
from trilogue.actors.protocol.globs import matches
from trilogue.actors.protocol.ids import HIDDEN, OUTBOX_ID_HEX_DIGITS, RESERVED, sender_id_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.protocol.sequencing.restricted_calls import is_call
from trilogue.client.commit_io.kept_failures import entries_in
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.direct.value_store import ValueNote, ValueUse, header_at
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange, SessionBounds
from trilogue.commits.chunked_log import manifest_of, states_of
from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit, RecordLogs, Send, pack, unpack
from trilogue.commits.commit_codec import commit_of, pack_commit
from trilogue.commits.failures import Shelf, all_lists, notes_of, shelf_of, unpack_note, work_of
from trilogue.commits.origins import ARRIVALS_MAX, Arrivals, SenderKind
from trilogue.commits.timers import first_due_us
from trilogue.data_tools.export import state_files
from trilogue.data_tools.export.manifest import ExportedGroup, ExportedStates, ExportManifest, ExportScope
from trilogue.data_tools.export.state_files import BUSY, CROWDED, PAUSES, StateEntry, StateRecord, StreamWriter
from trilogue.data_tools.export.survey import concurrently
from trilogue.data_tools.export.target import ExportTarget
from trilogue.durable.bookkeeping.checkpoints import Checkpoint, checkpoint_of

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
            queries = [wire.SessionStateQuery(session, [sender_id], []) for session, sender_id in some]
            answers = await stores.ask(read, wire.States(queries))
            found |= {one: numbers.get(one[1], 0) for one, numbers in zip(some, answers, strict=False)}
            done += len(answers)
    return found


async def without_stored_sends(
    access: PartitionAccess, sender: str, commit: HandlerCommit, numbers: Mapping[Numbered, int]
) -> HandlerCommit:
    """Remove the sends that are stored, because the export's messages have them. `numbers` has the `last_numbers` of all.

    Sends are written after their commit, so it alone does not tell. The seq of an awaited one is noted instead. It is found as
    a worker finds it: by repeating the send, which stores nothing.
    """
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


@dataclass(eq=False)
class StateRecordReader:
    _access: PartitionAccess
    _names: GroupSessionNames
    _internal: Mapping[str, SessionBounds]  # The partition's internal sessions that have messages.
    _values: Mapping[str, list[SessionBounds]]  # Those of large values, by `values_of`.
    _large_turns: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(LARGE_READS_AT_ONCE))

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
        """Return the notes and the work, without the chains that are forgotten (``commit_io.kept_failures``)."""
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
        for name, first_seq, last_seq in self._values.get(handler_sessions.values_of(actor), ()) if self._values else ():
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


PAGE_STATES: Final = 256
READ_ATTEMPTS_MAX: Final = 8
"""How often a state is read again because a worker has rewritten its log meanwhile."""
SESSIONS_NAMED_MAX: Final = 5
_VALUES_OF_ACTOR_CHARACTERS: Final = len(handler_sessions.values_of(""))


class _ReadState(NamedTuple):
    """What the second listing needs to know about a state."""

    entry: StateEntry
    listed: int  # The number of its commit in the first listing.
    unsent: dict[Numbered, int]  # The last numbers of the senders that have more to send.
    is_waiting: bool  # It is parked or suspended, so that a worker would not continue with its messages.
    is_claimed: bool
    earlier: Arrivals  # Those of an earlier move.
    has_notes: bool = False  # Of failures. The only one may still be in the commit.
    is_empty: bool = False  # `forget` leaves such a commit in every group, even in one that does not handle the session.


def pages_of[T](items: Sequence[T]) -> Iterator[Sequence[T]]:
    return (items[at : at + PAGE_STATES] for at in range(0, len(items), PAGE_STATES))


class StateExport:
    """Exports the states of the sessions in `scope`: await `read` before the messages, and `finish` after them.

    `deadline` returns until when an unavailable partition is retried.
    """

    def __init__(
        self,
        parts: ClientParts,
        layout: Layout,
        target: ExportTarget,
        manifest: ExportManifest,
        scope: ExportScope,
        deadline: Callable[[], float],
    ) -> None:
        self._partitions = [PartitionAccess(parts, number, layout) for number in range(layout.partitions)]
        self._covers = scope.predicate()
        self._is_partial = not scope.is_everything
        self._deadline = deadline
        numbers, file_bytes = count(), parts.links.limits.export_state_file_bytes
        self._data = StreamWriter(target, lambda: manifest.new_note("states", next(numbers)), file_bytes)
        self._index = StreamWriter(target, lambda: manifest.new_note("states", next(numbers)), file_bytes)
        self._read: dict[tuple[str, str], _ReadState] = {}
        self._groups: dict[str, ExportedGroup] = {}
        self._count = 0
        self.paused: dict[str, str] = {}
        """By session: why its state will not continue automatically."""

    async def read(self) -> None:
        for access in self._partitions:
            groups = [group for group, exists in (await retry_until(self._deadline(), access.groups)).items() if exists]
            if not groups:
                continue
            internal = {one.session: one for one in await self._listing(access, RESERVED) if one.first_seq <= one.last_seq}
            values = defaultdict[str, list[SessionBounds]](list)
            for bounds in (one for one in internal.values() if one.session.startswith(VALUES)):
                values[bounds.session[:_VALUES_OF_ACTOR_CHARACTERS]].append(bounds)
            for names in map(access.names_of, groups):
                reader = StateRecordReader(access, names, internal, values)
                failures = await retry_until(self._deadline(), reader.listed_failures)
                heads = {name: one.last_seq for name, one in internal.items() if name.startswith(names.all_commits)}
                for page in pages_of(await self._sessions_of(access, names, heads)):
                    found = await retry_until(self._deadline(), partial(self._read_page, access, names, reader, page))
                    for state, _ in found:
                        session = state.entry.session
                        entry = state.entry._replace(failures=failures.get(session, []) if state.has_notes else [])
                        self._read[names.group, session] = state._replace(entry=entry, listed=heads[names.commits(session)])
                    await asyncio.to_thread(self._data.add, [packed for _, packed in found])

    async def finish(self) -> ExportedStates:
        """Write the index, and return what the manifest must list."""
        for access in self._partitions:
            groups = await retry_until(self._deadline(), access.groups)
            sessions = await self._listing(access, "") if any(groups.values()) else []
            sessions = [one for one in sessions if not one.session.startswith(HIDDEN) and self._covers(one.session)]
            for group, exists in groups.items():
                if exists:
                    await self._index_group(access, access.names_of(group), sessions)
                else:
                    self._groups.setdefault(group, ExportedGroup(is_removed=True))
        data, index = await asyncio.to_thread(self._data.close), await asyncio.to_thread(self._index.close)
        return ExportedStates(self._count, self._groups, index, data)

    @property
    def warnings(self) -> list[str]:
        """What the user must know before switching to a system that has imported these states."""
        found = []
        for reason, named in groupby(sorted(self.paused.items(), key=itemgetter(1, 0)), itemgetter(1)):
            sessions = [repr(session) for session, _ in named]
            more = f" and {len(sessions) - SESSIONS_NAMED_MAX:,} more" * (len(sessions) > SESSIONS_NAMED_MAX)
            found.append(
                f"an import pauses each of these sessions, as {reason}: {', '.join(sessions[:SESSIONS_NAMED_MAX])}{more}"
            )
        return found

    async def _listing(self, access: PartitionAccess, prefix: str) -> list[SessionBounds]:
        async def once() -> list[SessionBounds]:
            async with aclosing(access.named(prefix, reserved=bool(prefix))) as listed:
                return [bounds async for bounds in listed]

        return await retry_until(self._deadline(), once)

    async def _sessions_of(self, access: PartitionAccess, names: GroupSessionNames, commits: dict[str, int]) -> list[str]:
        owners = [*map(handler_sessions.described_by, commits)]
        if digests := {owner for owner in owners if owner.startswith(RESERVED)}:
            owners += (one.session for one in await self._listing(access, "") if plain_name(one.session) in digests)
        return [one for one in owners if one not in digests and self._covers(one) and names.commits(one) in commits]

    async def _read_page(
        self, access: PartitionAccess, names: GroupSessionNames, reader: StateRecordReader, sessions: Sequence[str]
    ) -> list[tuple[_ReadState, bytes]]:
        found: dict[str, tuple[_ReadState, bytes]] = {}

        async def read(session: str) -> bool:
            number, stored = commits[session]
            commit = await without_stored_sends(access, names.sender(session), stored, numbers)
            record, is_whole = await reader.record(session, commit)
            packed = msgpack.packb(record)
            unsent = {one: numbers[one] for one in map(partial(numbered, names.sender(session)), outgoing(commit))}
            is_waiting = commit.parked is not None or commit.suspension is not None
            entry = _entry_of(names.group, session, number, commit)._replace(digest=state_files.digest_of(packed))
            earlier = () if commit.moved is None else commit.moved.arrivals
            is_empty = not any(stored._replace(cursor=0, moved=None))
            is_claimed, has_notes = commit.claim is not None, bool(record.notes or commit.failure_note)
            found[session] = _ReadState(entry, number, unsent, is_waiting, is_claimed, earlier, has_notes, is_empty), packed
            return is_whole

        for _ in range(READ_ATTEMPTS_MAX):
            newest = zip(sessions, await access.newest([*map(names.commits, sessions)]), strict=True)
            commits = {session: (number, commit_of(body).renamed(names)) for session, (number, body) in newest if body}
            sends = [numbered(names.sender(one), send) for one, (_, commit) in commits.items() for send in outgoing(commit)]
            numbers = await last_numbers(access, sends)
            are_whole = await concurrently(read, commits)
            if not (sessions := [session for session, is_whole in zip(commits, are_whole, strict=True) if not is_whole]):
                break
        return [*found.values()]

    async def _index_group(self, access: PartitionAccess, names: GroupSessionNames, sessions: list[SessionBounds]) -> None:
        group = names.group
        [(_, body)] = await retry_until(self._deadline(), partial(access.newest, [names.checkpoints]))
        checkpoint = checkpoint_of(body, 0)
        known = self._groups.get(group, ExportedGroup())
        patterns = (*dict.fromkeys([*known.patterns, *checkpoint.patterns]),)
        has_workers = bool((await retry_until(self._deadline(), access.workers)).get(group))
        skips_older = known.skips_older or checkpoint.begin > 0
        self._groups[group] = ExportedGroup(patterns, skips_older, known.was_running or has_workers)
        handled = [one for one in sessions if (group, one.session) in self._read or _is_handled(one.session, checkpoint)]
        for page in pages_of(handled):
            entries = await retry_until(self._deadline(), partial(self._entries, access, names, checkpoint, page, has_workers))
            self._count += len(entries)
            self.paused |= {one.session: PAUSES[one.pause] for one in entries if one.pause}
            await asyncio.to_thread(self._index.add, map(msgpack.packb, entries))

    async def _entries(
        self,
        access: PartitionAccess,
        names: GroupSessionNames,
        checkpoint: Checkpoint,
        page: Sequence[SessionBounds],
        has_workers: bool,
    ) -> list[StateEntry]:
        states = {one.session: self._read.get((names.group, one.session)) for one in page}
        states |= await _without_commits(access, names, checkpoint, [one for one in page if states[one.session] is None])
        heads = await access.heads(map(names.commits, states))
        numbers = await last_numbers(access, [one for state in states.values() if state for one in state.unsent])

        async def complete(bounds: SessionBounds) -> StateEntry | None:
            session, _, head = bounds
            state = states[session]
            assert state is not None
            entry = state.entry
            arrivals = await _arrivals(access, SeqRange(session, entry.cursor, head), state.earlier)
            if not entry.digest and not checkpoint.begin and any(kind == SenderKind.IMPORT for _, kind, _ in arrivals):
                return None  # No worker has paused it yet, and one of the next system will.
            has_messages = head > entry.cursor and (not state.is_empty or _is_handled(session, checkpoint))
            has_work = state.unsent or (not state.is_waiting and (state.is_claimed or has_messages))
            has_changed = heads[names.commits(session)] != state.listed or any(
                numbers[to] != n for to, n in state.unsent.items()
            )
            pause = BUSY if has_changed or (has_workers and has_work) else CROWDED if len(arrivals) > ARRIVALS_MAX else ""
            pause = pause or (state_files.PARTIAL if self._is_partial and entry.has_children else "")
            return entry._replace(head=head, arrivals=arrivals[:ARRIVALS_MAX], pause=pause)

        return [entry for entry in await concurrently(complete, page) if entry is not None]


def _is_handled(session: str, checkpoint: Checkpoint) -> bool:
    return any(matches(session, pattern) for pattern in checkpoint.patterns)


def _entry_of(group: str, session: str, number: int, commit: HandlerCommit) -> StateEntry:
    if commit.parked is not None:
        due_us = commit.parked.retry_us
    elif commit.suspension is not None:
        due_us = commit.suspension.due_us
    else:
        due_us = first_due_us(commit.timers) if commit.timers else 0
    is_suspended, has_children = commit.suspension is not None, bool(commit.steps and commit.call_seqs)
    return StateEntry(
        group, session, number, commit.cursor, due_us=due_us, is_suspended=is_suspended, has_children=has_children
    )


async def _without_commits(
    access: PartitionAccess, names: GroupSessionNames, checkpoint: Checkpoint, page: Sequence[SessionBounds]
) -> dict[str, _ReadState]:
    """Return where the group would begin each session. One that has got a commit since the first listing counts as changed."""
    sessions, tables = [one.session for one in page], access.parts.tables
    skipped = [0] * len(page)
    if checkpoint.begin and page:
        skipped = await tables.heads_at(tables.stores_of(access.log), sessions, checkpoint.begin)
        # A group that begins at a time may begin within that frame.
        listed = map(checkpoint.busy.get, sessions)
        skipped = [upto if seq is None else min(upto, seq) for upto, seq in zip(skipped, listed, strict=True)]
    newest = await access.newest([*map(names.commits, sessions)])
    found = {}
    for (session, first_seq, _), upto, (number, body) in zip(page, skipped, newest, strict=True):
        version = number - bool(body)
        entry = StateEntry(names.group, session, version, max(upto, first_seq - 1))
        found[session] = _ReadState(entry, version, {}, False, False, ())
    return found


async def _arrivals(access: PartitionAccess, waiting: SeqRange, earlier: Arrivals) -> list[tuple[int, int, int]]:
    """Return how the waiting messages have arrived. Once there are many, consecutive ones of one kind share a time."""
    found: list[tuple[int, int, int]] = []

    def add(last_seq: int, kind: int, stored_at_us: int) -> None:
        if found and found[-1][1] == kind and (len(found) > ARRIVALS_MAX // 2 or found[-1][2] == stored_at_us):
            found.pop()
        found.append((last_seq, kind, stored_at_us))

    for last_seq, kind, stored_at_us in earlier:
        add(last_seq, kind, stored_at_us)
    unread = waiting._replace(after=max([waiting.after, *(last_seq for last_seq, _, _ in found)]))
    async with aclosing(access.runs(unread)) as runs:
        async for run in runs:
            kind = SenderKind.CLIENT if EDITS[run.kind] == "replaced" else SenderKind.of(run.sender_id)
            if kind is not SenderKind.IMPORT and not any(is_call(run.session, body) for body in run.bodies):
                kind = SenderKind.CLIENT  # The other kinds matter only for calls.
            add(run.first_seq + len(run.bodies) - 1, kind, run.stored_at_us)
            if len(found) > ARRIVALS_MAX:
                break
    return found
