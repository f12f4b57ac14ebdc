"""Writes, reads and erases what is kept of failed calls (``commits.failures``). Anything can be repeated after `Unavailable`.

Any seq of a call leads to its *present run*, which its results, signals, stops and timeouts concern. If call 7 has failed, and
an operator has resumed it as message 12, then a signal for call 7 goes to run 12.

- A call that was never resumed has one run. The runs of any other call are the messages of its chain (``calls.continuations``).
- The present run is the one that has settled the chain, or else the first that is unfinished, or else the last that has ended.
  Further unfinished runs only get its outcome, or continue it if it fails.
- A continuation is stored before any note names it, so the actor's waiting messages are searched too.
- If the actor has never had a failure, only its commit and the heads of its sessions are read.

Errors that workers have dropped although they could still be resumed are recorded, so that the operator hears of it.

The copies of a call are erased with its message:

- *Withdrawn chains.* A chain is *withdrawn* once one of its messages is erased, deleted or replaced by another call. A trim
  withdraws nothing. The actor's session alone shows this, so a withdrawn chain is never continued, even while its copies still
  exist.
- Its work, its `FAILED` notes and its signals are erased. The other notes keep a settled chain from running again. After an
  edit, the messages of its continuations are erased too, because they repeat the arguments.
- *Checking afterwards.* The writer of a copy checks *afterwards* whether its chain is withdrawn or its actor forgotten. A
  client that removes a message looks for copies afterwards. So one of the two sees the other's write.
- The notes are erased last, so an interrupted erasure can be repeated. Erasing works on a full disk.
- *Forgotten chains.* A chain is *forgotten*, and so withdrawn, once the commit of one of its failures is deleted. Every
  release's `forget` deletes the commits, even one that knows no failed calls. This also covers a scheduled call, which has no
  message. All its notes go.
- *Stray chunks.* A worker that dies between a failure's work and its commit leaves *stray* chunks, to which no note refers. A
  review of all chains erases those that precede the newest commit, because no later commit can refer to them.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import batched
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.errors import HistoryTrimmed, Unavailable, UsageError
from trilogue.actors.protocol.format.records import ERASED, RUN, Run, headers_of
from trilogue.actors.protocol.ids import is_handler_id
from trilogue.actors.protocol.sequencing.mutations import APPEND, REPLACE, Mutation, MutationOutcome
from trilogue.client.commit_io.amending import CommitConflict, NumberedCommit, amend_commit
from trilogue.client.commit_io.chunk_io import journal_of, once, read_chunks
from trilogue.client.commit_io.partition_io import PartitionAccess, access_to, with_partition_for
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits import failures
from trilogue.commits import failures as stored_failures
from trilogue.commits.calls import large_values, outcomes
from trilogue.commits.calls.call_messages import StoredEvent, unpack_call
from trilogue.commits.calls.continuations import Continuation, continuation_of, without_continuation
from trilogue.commits.chunked_log import NO_LOG, Append, RecordReader, manifest_of
from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit, pack, unpack
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.failures import (
    ActorFailures,
    FailedWork,
    FailureNote,
    NoteKind,
    Shelf,
    kept_sessions,
    note_in,
    notes_of,
    unpack_listed,
    unpack_note,
    work_of,
)

PAGE_ACTORS: Final = 250
CACHED_ACTORS_MAX: Final = 64
CACHED_S_MAX: Final = 60.0
_SENDER: Final = "$"
REPORTED_HOURS: Final = 24
KEPT_RECORDS_MAX: Final = 256


class NotesCache[Notes]:
    """Recent actors' notes, so that each failure need not read them all. Some may have been trimmed or erased since."""

    def __init__(self, create: Callable[[str], Notes]) -> None:
        self._create = create
        self._cached = BoundedCache[tuple[str, str], tuple[asyncio.TimerHandle, Notes]](CACHED_ACTORS_MAX)

    def of(self, names: GroupSessionNames, session: str) -> Notes:
        cached, key = self._cached, (names.group, session)
        if (entry := cached.use(key)) is None:
            entry = asyncio.get_running_loop().call_later(CACHED_S_MAX, cached.drop, key), self._create(session)
            for expiry, _ in cached.put(key, entry):
                expiry.cancel()
        _, actor = entry
        return actor


async def append(access: PartitionAccess, name: str, body: bytes) -> int:
    """Add a record to an internal session, and return its seq. That remembers each sender forever, and mutations use few."""
    result = await access.parts.mutations.once(Mutation(name, APPEND, body=body), _SENDER, access.layout)
    if result.outcome != MutationOutcome.DONE:
        raise Unavailable(f"a record of a failed call was refused: {MutationOutcome(result.outcome).name}")
    return result.seq


async def log_time_us(access: PartitionAccess, names: GroupSessionNames) -> int:
    """Return the partition's time, by which a client judges the age of a failure whatever its own clock says."""
    return (await access.history.seek([names.parked], timedelta(0)))[names.parked].time_us


async def keep_work(
    access: PartitionAccess, names: GroupSessionNames, session: str, ended: failures.EndedCall, number: int
) -> tuple[FailureNote, failures.ListedFailure]:
    """Write what precedes the successor of commit `number`. Return its note, and the list's new entry."""
    note = ended.note._replace(commit_number=number + 1)
    logged = await journal_of(access, names, session, ended.commit)
    work = ended.work._replace(entries=[*(logged or ()), *(ended.commit.logs or NO_LOGS).new_entries])
    size_bytes = len(work.body) + len(work.traceback) + sum(map(len, (*work.steps.values(), *work.entries)))
    large = large_values.ref_of_body(work.body)
    entry = ended.listed(session, size_bytes + (0 if large is None else large.size_bytes))

    async def write_chunks() -> bytes:
        if logged is None:  # A part of the journal is lost, so the failure is only listed.
            return b""
        log = Append(NO_LOG, work.records(), 0, access.limits)
        seqs = [await append(access, work_of(names, session, note.shelf), chunk) for chunk in log.chunks or ()]
        return log.manifest(seqs, log.added_bytes).packed()

    manifest, _ = await asyncio.gather(write_chunks(), append(access, entry.list_name(names, note.shelf), pack(entry)))
    return note._replace(work=manifest, has_large_outcomes=bool(work.large_outcomes())), entry


async def publish(access: PartitionAccess, names: GroupSessionNames, session: str, note: FailureNote) -> None:
    await append(access, notes_of(names, session, note.shelf), pack(note))


async def read_work(access: PartitionAccess, names: GroupSessionNames, session: str, failure: FailureNote) -> FailedWork | None:
    """Return the work of a failure, or None if it is not stored any more."""
    reader = RecordReader(failure.work)
    is_whole = bool(failure.work) and await read_chunks(access, work_of(names, session, failure.shelf), reader, once)
    return failures.work_in(reader.records) if is_whole else None


async def read_published(access: PartitionAccess, names: GroupSessionNames, actors: Sequence[ActorFailures]) -> None:
    """Add the published notes that these actors, which must be distinct, have not read yet."""
    for some in batched(actors, PAGE_ACTORS, strict=False):
        page = {notes_of(names, one.session, shelf): (one, shelf) for one in some for shelf in failures.Shelf}
        heads = await access.heads(page)
        spans = [SeqRange(name, actor.read_upto[shelf], heads[name]) for name, (actor, shelf) in page.items()]
        async with aclosing(access.runs(*spans)) as runs:
            async for run in runs:
                actor, shelf = page[run.session]
                actor.add_published(shelf, run.first_seq, run.bodies)
        for name, (actor, shelf) in page.items():
            actor.read_upto[shelf] = heads[name]


async def read_failures(access: PartitionAccess, names: GroupSessionNames, actors: Sequence[ActorFailures]) -> None:
    """Like `read_published`, but also add the notes that are only in commits (``commits.failures``)."""
    for page in batched(actors, PAGE_ACTORS, strict=False):
        for actor, (_, body) in zip(page, await access.newest([names.commits(one.session) for one in page]), strict=True):
            actor.add(filter(None, [note_in(commit_of(body))] if body else ()))
        await read_published(access, names, page)


class _ManyNotes:
    """All notes of an actor that has many. They are valid for as long as its `_removals_from` stay the same."""

    def __init__(self, session: str) -> None:
        self.actor = ActorFailures(session)
        self.removals: list[int] = []
        self.turn = asyncio.Lock()


_MANY: Final = WeakKeyDictionary[ClientParts, NotesCache[_ManyNotes]]()


async def _removals_from(access: PartitionAccess, shelves: list[str]) -> list[int]:
    """Return numbers that change whenever a note of these sessions is erased, deleted or trimmed."""
    looks = await asyncio.gather(*(access.parts.mutations.look(name, access.layout) for name in shelves))
    positions = await access.history.seek(shelves, timedelta(0))
    return [*(one.properties.revision for one in looks), *(positions[name].first_available for name in shelves)]


async def published_failures(
    access: PartitionAccess, names: GroupSessionNames, sessions: Collection[str]
) -> list[ActorFailures]:
    """Return the published notes of these actors. Of an actor with many, a client reads only those that it has not read yet.

    Later calls may add to the same objects, so add only notes that are committed.
    """
    shelves = {session: [notes_of(names, session, shelf) for shelf in failures.Shelf] for session in sessions}
    heads = await access.heads(name for some in shelves.values() for name in some)
    actors = {session: ActorFailures(session) for session in sessions}
    counts = {session: sum(heads[name] for name in own) for session, own in shelves.items()}
    many = access.limits.many_notes_min
    await read_published(access, names, [actors[session] for session, count in counts.items() if 0 < count < many])
    for session in (session for session, count in counts.items() if count >= many):
        known = _MANY.setdefault(access.parts, NotesCache(_ManyNotes)).of(names, session)
        async with known.turn:
            if (removals := await _removals_from(access, shelves[session])) != known.removals:
                known.actor = ActorFailures(session)
                known.removals = removals
            await read_published(access, names, [known.actor])
            actors[session] = known.actor
    return [*actors.values()]


async def failures_of_all(access: PartitionAccess, names: GroupSessionNames, sessions: Sequence[str]) -> list[ActorFailures]:
    """Return all notes of these actors, which must be distinct. They are shared as in `published_failures`."""
    actors: list[ActorFailures] = []
    for page in batched(sessions, PAGE_ACTORS, strict=False):
        commits = await access.newest([*map(names.commits, page)])  # First, so that no note is missed.
        for actor, (_, body) in zip(await published_failures(access, names, page), commits, strict=True):
            actor.add(filter(None, [note_in(commit_of(body))] if body else ()))
            actors.append(actor)
    return actors


async def failures_of(access: PartitionAccess, names: GroupSessionNames, session: str) -> ActorFailures:
    [actor] = await failures_of_all(access, names, [session])
    return actor


class ListEntry(NamedTuple):
    seq: int
    stored_at_us: int
    failure: failures.ListedFailure


async def entries_in(access: PartitionAccess, span: SeqRange) -> list[ListEntry]:
    return [
        ListEntry(seq, run.stored_at_us, unpack_listed(body))
        async for run in access.runs(span)
        for seq, body in enumerate(run.bodies, run.first_seq)
        if body
    ]


class PresentRun(NamedTuple):
    """Where a call stands, as of the actor's `commit`. `newest` is that commit's number and body."""

    seq: int
    commit: HandlerCommit
    newest: tuple[int, bytes | None]
    notes: ActorFailures
    chain: Continuation | None = None  # None if the call has never failed, or if nothing is kept of that.
    seqs: Collection[int] = ()  # Those of all runs.
    unfinished: Sequence[int] = ()  # In their order. The first is the present run.
    failure: FailureNote | None = None  # The newest one, unless the chain is settled.
    settled: FailureNote | None = None
    resumptions: Collection[int] = ()  # The runs that an operator has stored, and that wait for their turn.

    @property
    def has_ended(self) -> bool:
        return self.seq <= self.commit.cursor or self.seq in self.commit.cancelled

    @property
    def has_failed(self) -> bool:
        return self.failure is not None and self.failure.seq == self.seq

    @property
    def has_journal(self) -> bool:
        """Whether an earlier run has recorded work. The call then counts as begun, even while its present run waits."""
        return self.chain is not None and self.chain.has_journal


class _Waiting(NamedTuple):
    """A continuation among an actor's unfinished messages."""

    seq: int
    chain: Continuation
    is_parents: bool


async def present_run(access: PartitionAccess, names: GroupSessionNames, session: str, seq: int) -> PresentRun:
    """Return the present run of the call with this seq. Raises `UsageError` if there is no such call, and `Unavailable`."""
    [newest] = await access.newest([names.commits(session)])  # First, so that no note is missed.
    _, body = newest
    commit = commit_of(body) if body else HandlerCommit(0)
    shelves = [notes_of(names, session, shelf) for shelf in failures.Shelf]
    heads = await access.heads([session, *shelves])
    if seq > heads[session]:
        raise UsageError(f"{session!r} has no call {seq}")
    run = PresentRun(seq, commit, newest, ActorFailures(session), seqs=[seq])
    if commit.failure_note is None and not any(heads[name] for name in shelves):
        return run
    chain = None
    if seq > commit.cursor:
        chain = next((one.chain for one in await _continuations_in(access, SeqRange(session, seq - 1, seq))), None)
        if chain is None and not commit.has_begun(seq):  # Retention may have removed the message of a call that has begun.
            return run
    elif seq in commit.results and not outcomes.is_error(commit.results[seq]):
        return run
    [notes] = await published_failures(access, names, [session])
    notes.add(filter(None, [note_in(commit)]))
    run = run._replace(notes=notes)
    if (chain := chain or run.notes.chain_of(seq)) is None:
        return run
    run = run._replace(chain=chain, seqs={seq, *run.notes.seqs_of(chain)})
    last, (number, _), commits = run.notes.last_end(chain), newest, names.commits(session)
    if last is not None and last.seq > commit.cursor and (await access.heads([commits]))[commits] > number:
        return await present_run(access, names, session, seq)  # The notes are newer than the commit.
    if last is not None and last.kind == failures.NoteKind.SETTLED:
        return run._replace(seq=last.seq, settled=last)
    waiting = await _continuations_in(access, SeqRange(session, commit.cursor, heads[session]))
    return _unsettled(run, chain, [one for one in waiting if one.chain.origin == chain.origin])


def _unsettled(run: PresentRun, chain: Continuation, waiting: Collection[_Waiting]) -> PresentRun:
    commit, failure, seqs = run.commit, run.notes.newest_failure(chain), {*run.seqs, *(one.seq for one in waiting)}
    unfinished = sorted(one for one in seqs if one > commit.cursor and one not in commit.cancelled)
    seq = run.seq
    if unfinished:
        seq = unfinished[0]
    elif failure is not None:  # A continuation may have ended without a note, as when its message was deleted.
        later = run.notes.next_seq(failure)
        seq = later if later is not None and later <= commit.cursor else failure.seq
    chain = chain if failure is None else failure.continuation
    resumptions = [one.seq for one in waiting if not one.is_parents and not commit.has_begun(one.seq)]
    return run._replace(seq=seq, chain=chain, seqs=seqs, unfinished=unfinished, failure=failure, resumptions=resumptions)


async def _continuations_in(access: PartitionAccess, span: SeqRange) -> list[_Waiting]:
    return [one async for run in access.runs(span) for one in _continuations_of(run)]


def _continuations_of(run: Run) -> Iterator[_Waiting]:
    headers = headers_of(run) or [b""] * len(run.bodies)
    for at, body in enumerate(run.bodies):
        if (found := continuation_of(StoredEvent(run.first_seq + at, run.sender_id, body or b"", headers[at]))) is not None:
            yield _Waiting(run.first_seq + at, found, is_handler_id(run.sender_id))


async def find_present_run(parts: ClientParts, group: str, session: str, seq: int) -> PresentRun:
    """Like `present_run`, in the actor's partition, and repeated until the client's deadline."""
    find = partial(with_partition_for, parts, group, session, partial(present_run, session=session, seq=seq))
    return await retry_until(parts.links.deadline(), find)


class Drop(NamedTuple):
    """How many errors a worker has dropped since its last record. The order of the fields is the stored format."""

    calls: int
    log: int  # A division copies the record, and this tells its copies from other records.


async def record_drop(access: PartitionAccess, names: GroupSessionNames, calls: int) -> None:
    seq = await append(access, names.dropped, pack(Drop(calls, access.log)))
    if seq > KEPT_RECORDS_MAX:
        await access.history.trim(names.dropped, seq + 1 - KEPT_RECORDS_MAX)


async def recent_drops(access: PartitionAccess, names: GroupSessionNames) -> dict[tuple[int, int], int]:
    """Return how many calls each record of the last `REPORTED_HOURS` has, by its original log and its seq."""
    since = (await access.history.seek([names.dropped], timedelta(hours=REPORTED_HOURS)))[names.dropped]
    found = {}
    async for run in access.runs(SeqRange(names.dropped, since.seq - 1, since.last_seq)):
        for seq, body in enumerate(run.bodies, run.first_seq):
            drop = Drop(*unpack(body)[: len(Drop._fields)])
            found[drop.log, seq] = drop.calls
    return found


class Removals(NamedTuple):
    """What has happened to an actor. `edits` has the new bodies of messages by their seqs, with None for an erasure."""

    deleted_upto: int
    deleted_commits: int
    edits: Mapping[int, bytes | None]

    def touch(self, seqs: Iterable[int]) -> bool:
        return any(0 < seq <= self.deleted_upto or seq in self.edits for seq in seqs)


class LocatedFailures(ActorFailures):
    """An actor's notes, with the places of the notes and of their work."""

    def __init__(self, session: str) -> None:
        super().__init__(session)
        self.places: dict[Hashable, dict[tuple[Shelf, int], FailureNote]] = {}  # Each chain's, by their shelves and seqs.
        self.with_work: list[FailureNote] = []
        self._work_ends: dict[Shelf, list[int]] = {shelf: [] for shelf in Shelf}

    def add_published(self, shelf: Shelf, first_seq: int, bodies: Sequence[bytes]) -> None:
        for seq, note in ((seq, unpack_note(body)) for seq, body in enumerate(bodies, first_seq) if body):
            self.add([note])
            self.places.setdefault(note.continuation.origin, {})[shelf, seq] = note

    def add(self, notes: Iterable[FailureNote]) -> None:
        for note in notes:
            super().add([note])
            ends, end = self._work_ends[note.shelf], manifest_of(note.work).last_seq
            if end and end not in ends[(at := bisect_left(ends, end)) : at + 1]:
                ends.insert(at, end)
                self.with_work.append(note)

    def end_before(self, failure: FailureNote) -> int:
        """Return the last chunk of the work that precedes this failure's, or 0."""
        ends = self._work_ends[failure.shelf]
        at = bisect_left(ends, manifest_of(failure.work).last_seq)
        return ends[at - 1] if at else 0


_CACHES: Final = WeakKeyDictionary[ClientParts, NotesCache[LocatedFailures]]()
_ERASED_NOTES: Final = NoteKind.FAILED, NoteKind.SIGNALLED


async def deletions_of(access: PartitionAccess, names: GroupSessionNames, sessions: Collection[str]) -> dict[str, Removals]:
    commits = {session: names.commits(session) for session in sessions}
    extents = await access.history.extents([*commits, *commits.values()])
    return {one: Removals(extents[one].deleted_upto, extents[name].deleted_upto, {}) for one, name in commits.items()}


async def removals_of(
    access: PartitionAccess, names: GroupSessionNames, session: str, seqs: Collection[int] | None = None
) -> Removals:
    found = (await deletions_of(access, names, [session]))[session]
    if seqs is not None:
        with suppress(HistoryTrimmed):  # Only the list of all edits shows that a trimmed message was erased.
            pages = [await access.history.page(session, seq - 1, 1) for seq in {*seqs} if seq > found.deleted_upto]
            edited = [run for runs, _ in pages for run in runs if run.kind != RUN]
            return found._replace(edits={run.first_seq: None if run.kind == ERASED else run.bodies[0] for run in edited})
    bulk = access.parts.bulk
    edits = {edit.seq: edit.body async for edit in bulk.all_edits(bulk.stores_of(access.log), (session, 0))}
    return found._replace(edits=edits)


async def _is_forgotten(
    access: PartitionAccess, names: GroupSessionNames, actor: ActorFailures, chain: Continuation, removals: Removals
) -> bool:
    """Decide if it is forgotten. If a scheduled call's note has no number, all that has survived must precede it."""
    for failure in actor.failures_in(chain) if removals.deleted_commits else ():
        if 0 < failure.commit_number <= removals.deleted_commits:
            return True
        if not failure.commit_number and not failure.seq:
            failed_at = datetime.fromtimestamp(failure.continuation.failed_us / 1e6, UTC)
            since = await access.history.seek([actor.session, names.commits(actor.session)], failed_at)
            if all(one.seq <= one.first_available for one in since.values()):
                return True
    return False


async def is_withdrawn(
    access: PartitionAccess,
    names: GroupSessionNames,
    actor: ActorFailures,
    chain: Continuation,
    removals: Removals | None = None,
) -> bool:
    """Decide if it is withdrawn. A call that was replaced before it ran has failed with its new body, so it is not."""
    removals = removals or await removals_of(access, names, actor.session, actor.seqs_of(chain))
    for seq in actor.seqs_of(chain):
        if not removals.touch([seq]):
            continue
        body, failures = removals.edits.get(seq), actor.failures_in(chain)
        if seq <= removals.deleted_upto or body is None or (new := unpack_call(body)) is None or not failures:
            return True
        for failure in failures:
            work = await read_work(access, names, actor.session, failure)
            kept = None if work is None else unpack_call(work.body)
            if kept is None or (kept.method, kept.arguments) != (new.method, without_continuation(new).arguments):
                return True
    return await _is_forgotten(access, names, actor, chain, removals)


async def erase_withdrawn(
    access: PartitionAccess, names: GroupSessionNames, session: str, seq: int | None = None, *, amends: bool = True
) -> None:
    """Erase the withdrawn chain of `seq`, or all such chains. Without `amends`, the caller drops the newest commit's note."""
    if seq is None:
        removals, actor = await removals_of(access, names, session), LocatedFailures(session)
        committed_us = await _newest_commit_us(access, names.commits(session))
        await read_failures(access, names, [actor])
        await _erase_strays(access, names, actor, committed_us)
        chains = actor.chains()
    else:
        actor = _CACHES.setdefault(access.parts, NotesCache(LocatedFailures)).of(names, session)
        await read_failures(access, names, [actor])
        chains = [*filter(None, [actor.chain_of(seq)])]
        removals = await removals_of(access, names, session, [one for chain in chains for one in actor.seqs_of(chain)])
    chains = [chain for chain in chains if await is_withdrawn(access, names, actor, chain, removals)]
    for chain in chains:
        if (seqs := actor.seqs_of(chain)) & removals.edits.keys():
            await erase(access, session, seqs - {chain.seq, *removals.edits})
    forgotten = {chain.origin for chain in chains if await _is_forgotten(access, names, actor, chain, removals)}
    await erase_chains(access, names, actor, chains, forgotten, amends=amends)
    await _delete_expired(access, kept_sessions(names, session))


async def _newest_commit_us(access: PartitionAccess, commits: str) -> int:
    head = (await access.heads([commits]))[commits]
    return max([run.stored_at_us async for run in access.runs(SeqRange(commits, max(0, head - 1), head))], default=0)


async def _erase_strays(access: PartitionAccess, names: GroupSessionNames, actor: LocatedFailures, committed_us: int) -> None:
    """Erase the chunks to which no note refers. `actor` has all notes up to the commit of that time."""
    shelves = {work_of(names, actor.session, shelf): shelf for shelf in Shelf}
    for name, head in (await access.heads(shelves)).items():
        kept = [one for note in actor.with_work if note.shelf == shelves[name] for one in manifest_of(note.work).ranges]
        after = 0
        for first, last in (*sorted(kept, key=min), (head + 1, head)):
            async for run in access.runs(SeqRange(name, after, first - 1)):
                if run.kind != ERASED and run.stored_at_us < committed_us:
                    await erase(access, name, range(max(run.first_seq, after + 1), min(run.first_seq + len(run.bodies), first)))
            after = max(after, last)


async def erase_chains(
    access: PartitionAccess,
    names: GroupSessionNames,
    actor: LocatedFailures,
    chains: Collection[Continuation],
    forgotten: Collection[Hashable] = (),
    *,
    amends: bool = True,
) -> None:
    """Erase the work, the `FAILED` notes and the signals, and all notes of the chains with the `forgotten` origins."""
    if not (failures := [failure for chain in chains for failure in actor.failures_in(chain)]):
        return
    for failure in failures:
        await _erase_work(access, work_of(names, actor.session, failure.shelf), failure, actor.end_before(failure))
    if amends:
        with suppress(CommitConflict):  # A worker has published the note, and checks afterwards.
            await amend_commit(access, names, actor.session, partial(_without_note, failures))
    await read_published(access, names, [actor])
    for chain in chains:
        places = [*actor.places.get(chain.origin, {}).items()]
        for (shelf, seq), note in sorted(places, key=lambda place: place[1].kind == NoteKind.FAILED):
            if note.kind in _ERASED_NOTES or chain.origin in forgotten:
                await erase(access, notes_of(names, actor.session, shelf), [seq])


async def _erase_work(access: PartitionAccess, name: str, failure: FailureNote, after: int) -> None:
    """Also erase the chunks before the work, back to `after`: an earlier attempt to keep the same call has left them."""
    if not failure.work:
        return
    manifest = manifest_of(failure.work)
    first_seq = max(manifest.first_seq, after + 1)
    while first_seq - 1 > after:
        [runs] = await access.read([SeqRange(name, first_seq - 2, first_seq - 1)])
        if not runs or runs[0].kind == ERASED:
            break
        first_seq -= 1
    for seq in range(first_seq, manifest.first_seq):  # In this order, a repetition finds the rest.
        await erase(access, name, [seq])
    await erase(access, name, range(max(manifest.first_seq, after + 1), manifest.last_seq + 1))


async def _without_note(failures: Collection[FailureNote], newest: NumberedCommit) -> HandlerCommit | None:
    return newest.commit._replace(failure_note=None) if stored_failures.note_in(newest.commit) in failures else None


async def erase_notes(access: PartitionAccess, names: GroupSessionNames, session: str, notes: Collection[FailureNote]) -> None:
    unwanted = {(note.kind, note.continuation, note.next_seq) for note in notes}
    for name, head in (await access.heads({notes_of(names, session, note.shelf) for note in notes})).items():
        seqs = []
        async for run in access.runs(SeqRange(name, 0, head)):
            stored = ((seq, unpack_note(body)) for seq, body in enumerate(run.bodies, run.first_seq) if body)
            seqs += [seq for seq, note in stored if (note.kind, note.continuation, note.next_seq) in unwanted]
        await erase(access, name, seqs)


async def _delete_expired(access: PartitionAccess, sessions: Sequence[str]) -> None:
    """Expiry only trims, which may leave the bodies in the stores' files."""
    extents = await access.history.extents(sessions)
    for name, position in (await access.history.seek(sessions, timedelta(0))).items():
        if (upto := position.first_available - 1) > extents[name].deleted_upto:
            await access.delete(name, upto, upto)


async def erase(access: PartitionAccess, session: str, seqs: Iterable[int]) -> None:
    """Erase messages. The last goes first, so that a concurrent reader of chunks finds no gap in the middle of a record."""
    for seq in sorted(seqs, reverse=True):
        await access.parts.mutations.once(Mutation(session, REPLACE, seq=seq, of_anyone=True), "operator", access.layout)


async def check_written(
    access: PartitionAccess, names: GroupSessionNames, session: str, note: FailureNote, commit_number: int
) -> None:
    """Check afterwards, for a worker that has written a note or its work while its newest commit had this number."""
    if (await access.history.extent(names.commits(session))).deleted_upto > commit_number:  # The actor was forgotten.
        ranges = manifest_of(note.work).ranges if note.work else ()
        chunks = [seq for first, last in ranges for seq in range(first, last + 1)]
        await erase(access, work_of(names, session, note.shelf), chunks)
        await erase_notes(access, names, session, [note])


async def check_published(access: PartitionAccess, names: GroupSessionNames, session: str, note: FailureNote) -> None:
    """Check afterwards, for the note of the newest commit, which has just been published."""
    seqs = note.continuation.seq, note.seq
    if note.kind == NoteKind.FAILED and (await removals_of(access, names, session, seqs)).touch(seqs):
        await erase_withdrawn(access, names, session, amends=False)


async def erase_copies(parts: ClientParts, session: str, seq: int | None) -> None:
    """Check afterwards, when a client has edited the message `seq` or deleted messages. Workers do it for restricted ones."""

    async def under(_: object) -> None:
        access = access_to(parts, session)
        groups = [access.names_of(group) for group, exists in (await access.groups()).items() if exists]
        heads = await access.heads(name for names in groups for name in kept_sessions(names, session))
        for names in groups:
            if any(map(heads.get, kept_sessions(names, session))):
                await erase_withdrawn(access, names, session, seq)

    if "/" in session and parts.links.routes.trust.rights is None:
        with suppress(Unavailable):  # The change has taken effect, and the workers erase what remains.
            await parts.links.across(under)
