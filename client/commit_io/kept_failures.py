"""Writes and reads what is kept of failed calls (``commits.failures``). A call that raises `Unavailable` can be repeated.

Any seq of a call leads to its *present run*, which its results, signals, stops and timeouts concern. If call 7 has failed, and
an operator has resumed it as message 12, then a signal for call 7 goes to run 12.

- A call that was never resumed has one run. The runs of any other call are the messages of its chain (``calls.continuations``).
- The present run is the one that has settled the chain, or else the first that is unfinished, or else the last that has ended.
  Further unfinished runs only get its outcome, or continue it if it fails.
- A continuation is stored before any note names it, so the actor's waiting messages are searched too.
- If the actor has never had a failure, only its commit and the heads of its sessions are read.

Errors that workers have dropped although they could still be resumed are recorded, so that the operator hears of it.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import aclosing
from datetime import timedelta
from functools import partial
from itertools import batched, chain
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.actors.protocol.format.records import Run, headers_of
from trilogue.actors.protocol.ids import is_handler_id
from trilogue.actors.protocol.sequencing.mutations import APPEND, Mutation, MutationOutcome
from trilogue.client.commit_io.chunk_io import journal_of, once, read_chunks
from trilogue.client.commit_io.partition_io import PartitionAccess, with_partition_for
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits import failures
from trilogue.commits.calls import large_values, outcomes
from trilogue.commits.calls.call_messages import StoredEvent
from trilogue.commits.calls.continuations import Continuation, continuation_of
from trilogue.commits.chunked_log import NO_LOG, Append, RecordReader
from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit, pack, unpack
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.failures import ActorFailures, FailedWork, FailureNote, note_in, notes_of, unpack_listed, work_of

PAGE_ACTORS: Final = 250
CACHED_ACTORS_MAX: Final = 64
CACHED_S_MAX: Final = 60.0
_SENDER: Final = "$"
REPORTED_HOURS: Final = 24
KEPT_RECORDS_MAX: Final = 256


class NotesCache[Notes]:
    """The notes of recent actors, so that working on each of an actor's failures does not read all its notes each time.

    A reader adds the new notes. The cache may still have notes that were trimmed or erased since.
    """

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
    heads = await access.heads(chain.from_iterable(shelves.values()))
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
