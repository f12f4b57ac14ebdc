"""Places the states of an export (``export.states``) in the target of a move, which no worker has used yet.

Each state first gets a *hold*: an empty commit that no operator can resume, whose number makes each attempt's writes distinct.
The lists that point to sessions, such as alarms, are written with the holds. A missing group is created, so that its workers
find the alarms, whenever they start and whatever their `begin`.

`RecordWriter` then deletes what an interrupted attempt has written, and writes the state's logs, which get new seqs. Large
values precede the archive, because a review looks for their outcomes from the time of their notes on. The commit comes last. It
records where it came from (``commits.origins``), by which a repeated import recognizes it.

A state that may not continue correctly is placed as paused, and named. One that lacks handled messages stays held.
"""

import asyncio
import secrets
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Final

from trilogue.actors.protocol.errors import InvalidImport, Unavailable
from trilogue.actors.protocol.format.handler_sessions import LogKind, values_of
from trilogue.actors.protocol.format.stored_kinds import COMMIT_KIND, Eraser, kinds_of_groups
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, partition_of, sender_id_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing.placements import IMPORT_SENDER, PLACED_RECORD_BYTES
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.kept_failures import entries_in, log_time_us
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, with_all_partitions, with_partition_for
from trilogue.client.commit_io.value_review import review_for
from trilogue.client.direct.value_store import ValueNote
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits import failures as stored_failures
from trilogue.commits.calls.large_values import large_value
from trilogue.commits.chunked_log import manifest_of, states_of
from trilogue.commits.commit import (
    AT_ONCE,
    REMOVED,
    SPAN_US,
    WRITER,
    GroupSessionNames,
    HandlerCommit,
    ParkCause,
    Parked,
    Send,
    pack,
)
from trilogue.commits.commit_codec import commit_of, pack_commit
from trilogue.commits.failures import FailureNote, Shelf, notes_of, state_digest_of, unpack_listed, unpack_note, work_of
from trilogue.commits.origins import Moved
from trilogue.data_tools.export import states, survey
from trilogue.data_tools.export.formats import DAMAGED
from trilogue.data_tools.export.manifest import ExportedGroup, ExportedStates
from trilogue.data_tools.export.state_files import PARTIAL, PAUSES, StateEntry, StateRecord, digest_of, read_part, read_stream
from trilogue.data_tools.importing.descriptions import ImportedExport
from trilogue.data_tools.importing.findings import InputFindings
from trilogue.data_tools.importing.requests import patiently
from trilogue.durable.bookkeeping.checkpoints import ALWAYS_LISTED, Checkpoint
from trilogue.durable.bookkeeping.session_lists import commits_of, noted_as_parked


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
    """Number the sends again, under an identity that the session has never used here, and update all that names them."""
    used = Counter[str]()
    numbers: dict[tuple[Any, ...], tuple[str, int, int]] = {}

    def renumbered(sends: Sequence[Send]) -> list[Send]:
        new: list[Send] = []
        for target, former, first_n, bodies in sends:
            for at in range(len(bodies)):
                numbers[target, former, first_n + at] = target, identity, used[target] + 1 + at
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


type PageWork = Callable[[PartitionAccess, GroupSessionNames, Sequence[StateEntry]], Awaitable[None]]

_INCOMPLETE: Final = "the export lacks messages that it has handled"


class StateImport:
    """Imports the states of one export. Call `read` and `check`, and after the messages `hold` and `place`.

    All steps can raise `Unavailable`.
    """

    def __init__(
        self, client: Client, export: ImportedExport, findings: InputFindings, has_lost_messages: Callable[[str], bool]
    ) -> None:
        self._parts = parts_of(client)
        self._target, self._manifest, self._is_wanted = export
        self._states = self._manifest.states or ExportedStates()
        self._findings = findings
        self._has_lost_messages = has_lost_messages
        self._entries = defaultdict[str, dict[str, StateEntry]](dict)  # By group and session.
        self._changing = defaultdict[str, dict[str, StateEntry]](dict)
        self._placed_before = defaultdict[str, list[StateEntry]](list)
        self._holds: dict[tuple[str, str], int] = {}
        self.left_out = 0
        """How many of the export's states this import does not bring."""
        self.paused: dict[str, str] = {}
        """By session: why its state does not continue automatically."""

    @property
    def changed(self) -> int:
        return sum(map(len, self._changing.values()))

    def has(self, session: str) -> bool:
        """Return whether the export has a state for this session, so that its finished calls will not run again."""
        return any(session in entries for entries in self._entries.values())

    async def check(self) -> None:
        """Find the states that are not placed yet."""
        for group, entries in self._entries.items():
            await self._for_pages(group, entries.values(), self._plan_page)
            if self._states.groups.get(group, ExportedGroup()).was_running:
                self._findings.warn(f"{group} had running workers during the export, so what they have done since is missing")

    async def hold(self, on_step: Callable[[], object]) -> None:
        """Create the missing apps, and give each state its hold and its entries in lists such as the alarms."""
        for group in self._entries:
            await self._in_all_partitions(group, partial(_create_group, self._states.groups.get(group, ExportedGroup())))
            changing = self._changing[group].values()
            await self._for_pages(group, changing, self._hold_page, on_step)
            if any(entry.failures for entry in changing):
                await self._in_all_partitions(group, partial(_list_failures, changing))

    async def place(self, on_step: Callable[[], object]) -> None:
        """Replace the holds by the states. Raises `InvalidImport` if the export has changed meanwhile."""
        stream = read_stream(self._target, self._states.data if self.changed else (), StateRecord)
        while (records := await asyncio.to_thread(self._reading, partial(next, stream, None))) is not None:
            by_group = defaultdict[str, dict[str, StateRecord]](dict)
            for record in records:
                if record.session in self._changing[record.group]:
                    by_group[record.group][record.session] = record
            for group, found in by_group.items():
                entries = [self._changing[group][session] for session in found]
                await self._for_pages(group, entries, partial(self._place_page, found), on_step)
        for group in self._entries:
            without_commits = [entry for entry in self._changing[group].values() if not entry.digest]
            await self._for_pages(group, without_commits, partial(self._place_page, {}), on_step)
            await self._for_pages(group, self._placed_before[group], _wake)  # An interrupted import may not have woken them.
            await self._in_all_partitions(group, _shorten_parked_list)

    # ------------------------------------------------------------------ checking

    def _reading[T](self, read: Callable[[], T]) -> T:
        try:
            return read()
        except DAMAGED as error:
            raise InvalidImport(f"{self._target.name}: the states are unreadable ({error}): export again") from None

    def read(self) -> None:
        """Read the index, and check the other files. Blocks, and raises `InvalidImport`."""
        for path in self._states.data:
            self._reading(partial(read_part, self._target, path))
        pages = self._reading(lambda: [*read_stream(self._target, self._states.index, StateEntry)])
        entries = [entry for page in pages for entry in page]
        wanted = [entry for entry in entries if self._is_wanted(entry.session)]
        self.left_out = len(entries) - len(wanted)
        for entry in wanted:
            pause = entry.pause or (PARTIAL if self.left_out and entry.has_children else "")
            self._entries[entry.group][entry.session] = entry._replace(pause=pause)

    async def _plan_page(self, access: PartitionAccess, names: GroupSessionNames, page: Sequence[StateEntry]) -> None:
        newest = await access.newest([names.commits(entry.session) for entry in page])
        for entry, (_, body) in zip(page, newest, strict=True):
            if _is_placed(entry, body):
                self._placed_before[names.group].append(entry)
            else:
                self._changing[names.group][entry.session] = entry
            if entry.pause:
                self._pause(entry.session, _reason_for(entry))

    def _pause(self, session: str, reason: str) -> None:
        self.paused[session] = reason
        self._findings.warn(f"each of these sessions is paused, as {reason}", session=session)

    # ------------------------------------------------------------------ writing

    async def _hold_page(self, access: PartitionAccess, names: GroupSessionNames, page: Sequence[StateEntry]) -> None:
        pointers = defaultdict[str, list[bytes]](list)
        for entry in page:
            pointers[names.parked].append(entry.session.encode())
            if entry.is_suspended:
                pointers[names.suspended].append(entry.session.encode())
            if entry.due_us:
                pointers[names.alarms(entry.due_us // SPAN_US)].append(pack((entry.due_us, entry.session)))
        await survey.concurrently(lambda name: _note(access, name, pointers[name]), pointers)
        newest = await access.newest([names.commits(entry.session) for entry in page])

        async def hold(found: tuple[StateEntry, tuple[int, bytes | None]]) -> None:
            entry, (number, _) = found
            self._holds[names.group, entry.session] = await self._write_hold(access, names, entry, number)

        await survey.concurrently(hold, zip(page, newest, strict=True))

    async def _write_hold(self, access: PartitionAccess, names: GroupSessionNames, entry: StateEntry, number: int) -> int:
        """Write a hold after commit `number`, and return its own number."""
        moved = Moved(self._manifest.cluster, number + 1, entry.version, b"", 0)
        reason = "its state is being imported: if that was interrupted, repeat `trilogue import`"
        hold = HandlerCommit(0, parked=Parked(reason, wall_us(), 0, is_paused=True, cause=ParkCause.MOVING), moved=moved)
        if not await access.write_next(names.commits(entry.session), number + 1, pack_commit(hold)):
            raise Unavailable(f"the state of session {entry.session!r} was changed concurrently")
        return number + 1

    async def _place_page(
        self, records: dict[str, StateRecord], access: PartitionAccess, names: GroupSessionNames, page: Sequence[StateEntry]
    ) -> None:
        heads = await access.heads(entry.session for entry in page)

        async def place(entry: StateEntry) -> None:
            if heads[entry.session] < entry.cursor:
                self._pause(entry.session, _INCOMPLETE)
            else:
                once = partial(self._place_once, entry, records.get(entry.session), min(entry.head, heads[entry.session]))
                await patiently(partial(with_partition_for, self._parts, names.group, entry.session, once))

        await survey.concurrently(place, page)
        await _wake(access, names, page)

    async def _place_once(
        self, entry: StateEntry, record: StateRecord | None, upto: int, access: PartitionAccess, names: GroupSessionNames
    ) -> None:
        """Place one state. A further attempt needs a new hold, because the numbers of the first one may be used."""
        session, name = entry.session, names.commits(entry.session)
        if (hold := self._holds.pop((names.group, session), None)) is None:
            [(number, body)] = await access.newest([name])
            if _is_placed(entry, body):
                return
            hold = await self._write_hold(access, names, entry, number)
        writer = RecordWriter(access, names, session, hold + 1)
        if hold > 1:
            await writer.delete_earlier()
        commit = HandlerCommit(entry.cursor) if record is None else await writer.write(record, commit_of(record.commit))
        commit = commit._replace(alarm_us=entry.due_us, moved=await self._moved(access, names, entry, hold + 1, upto))
        if entry.pause and not commit.needs_operator:
            parked = commit.paused(wall_us()).parked
            assert parked is not None
            commit = commit._replace(parked=parked._replace(reason=f"an import has paused it, as {_reason_for(entry)}"))
        if not await access.write_next(name, hold + 1, pack_commit(commit)):
            raise Unavailable(f"the state of session {session!r} was changed concurrently")
        # An earlier round may have stored the large arguments of calls that are gone since.
        needs_review = hold > 1 or self._has_lost_messages(session)
        if needs_review and (review := await review_for(access, session, honours_leases=False)) is not None:
            await review.free_all(values_of(session))

    async def _moved(
        self, access: PartitionAccess, names: GroupSessionNames, entry: StateEntry, number: int, upto: int
    ) -> Moved:
        arrivals = [(min(last_seq, upto), kind, stored_at_us) for last_seq, kind, stored_at_us in entry.arrivals]
        may_be_resumed = entry.failures or entry.arrivals
        until_us = await log_time_us(access, names) + Shelf.ERRORS.kept_us if may_be_resumed else 0
        source, setbacks = self._manifest.cluster, self._manifest.setbacks
        return Moved(source, number, entry.version, _digest_of(entry), upto, setbacks, arrivals, until_us)

    # ------------------------------------------------------------------ partitions

    async def _for_pages(
        self, group: str, entries: Iterable[StateEntry], work: PageWork, on_step: Callable[[], object] = lambda: None
    ) -> None:
        """Call `work` for pages of entries that share a partition. After a failover or a division, it gets a page again."""
        left = {entry.session: entry for entry in entries}

        async def in_partitions(partitions: list[Partition]) -> None:
            for partition, page in _by_partition([*left.values()], len(partitions)):
                await patiently(partial(work, *partitions[partition], page))
                for entry in page:
                    del left[entry.session]
                on_step()

        if left:
            await with_all_partitions(self._parts, group, in_partitions)

    async def _in_all_partitions[T](
        self, group: str, work: Callable[[PartitionAccess, GroupSessionNames], Awaitable[T]]
    ) -> list[T]:
        async def in_partitions(partitions: list[Partition]) -> list[T]:
            return await survey.concurrently(lambda one: patiently(partial(work, *one)), partitions)

        return await with_all_partitions(self._parts, group, in_partitions)


def _is_placed(entry: StateEntry, commit: bytes | None) -> bool:
    return commit is not None and (moved := commit_of(commit).moved) is not None and moved.digest == _digest_of(entry)


def _digest_of(entry: StateEntry) -> bytes:
    return digest_of(pack(entry))


def _reason_for(entry: StateEntry) -> str:
    return PAUSES.get(entry.pause, "a later release has marked it")


def _by_partition(entries: Iterable[StateEntry], partitions: int) -> Iterator[tuple[int, Sequence[StateEntry]]]:
    found = defaultdict[int, list[StateEntry]](list)
    for entry in entries:
        found[partition_of(entry.session, partitions)].append(entry)
    return ((partition, page) for partition, some in found.items() for page in states.pages_of(some))


async def _note(access: PartitionAccess, name: str, bodies: Sequence[bytes]) -> None:
    await append(access, name, sender_id_of(IMPORT_SENDER, secrets.token_hex(16)), 1, bodies)


async def _wake(access: PartitionAccess, names: GroupSessionNames, page: Sequence[StateEntry]) -> None:
    await _note(access, names.alarms(AT_ONCE // SPAN_US), [pack((AT_ONCE, entry.session)) for entry in page])


async def _create_group(group: ExportedGroup, access: PartitionAccess, names: GroupSessionNames) -> None:
    [(number, body)] = await access.newest([names.checkpoints])
    if not number or body == REMOVED:
        frame = await access.committed() if group.skips_older else 0
        span = await log_time_us(access, names) // SPAN_US
        first = Checkpoint(frame, span, {}, group.patterns, frame, listed_since=ALWAYS_LISTED)
        await access.write_next(names.checkpoints, number + 1, pack(first))


async def _list_failures(entries: Iterable[StateEntry], access: PartitionAccess, names: GroupSessionNames) -> None:
    """Add the failures that the partition's lists lack, oldest first."""
    async with aclosing(access.named(stored_failures.all_lists(names))) as lists:
        spans = [SeqRange(name, first_seq - 1, last_seq) async for name, first_seq, last_seq in lists]
    known = {one.failure for span in spans for one in await entries_in(access, span)}
    failures = [
        (unpack_listed(body), Shelf(shelf)) for one in entries if names.has(one.session) for shelf, body in one.failures
    ]
    missing = defaultdict[str, list[bytes]](list)
    for failure, shelf in sorted(failures, key=lambda one: one[0].failed_us):
        if failure not in known:
            missing[failure.list_name(names, shelf)].append(pack(failure))
    for name, bodies in missing.items():
        await _note(access, name, bodies)


async def _shorten_parked_list(access: PartitionAccess, names: GroupSessionNames) -> None:
    """Drop the entries of the holds that have ended. A worker's review would write a wake-up for each of them."""
    if noted := await noted_as_parked(access, names):
        for page in states.pages_of([*noted]):
            commits = await commits_of(access, names, page)
            await _note(access, names.parked, [one.encode() for one, commit in commits.items() if commit.parked is not None])
        await access.history.trim(names.parked, max(noted.values()) + 1)
