"""Writes and reads what is kept of failed calls (``notes``). A call that raises `Unavailable` can be repeated."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from contextlib import aclosing
from datetime import timedelta
from itertools import chain
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.sequencing.mutations import APPEND, Mutation, MutationOutcome
from trilogue.client.calls.large_values import ref_of_body
from trilogue.client.commits.chunked_log import NO_LOG, Append
from trilogue.client.commits.commit_codec import commit_of
from trilogue.client.commits.commits import NO_LOGS, GroupSessionNames, pack
from trilogue.client.commits.failures.notes import (
    ActorFailures,
    EndedCall,
    FailedWork,
    FailureNote,
    ListedFailure,
    Shelf,
    note_in,
    notes_of,
    unpack_listed,
    work_in,
    work_of,
)
from trilogue.client.commits.partition_io import PartitionAccess
from trilogue.client.commits.record_io import journal_of
from trilogue.client.commits.record_logs import RecordReader
from trilogue.client.commits.state_io import once, read_chunks
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange

PAGE_ACTORS: Final = 250
CACHED_ACTORS_MAX: Final = 64
CACHED_S_MAX: Final = 60.0
_SENDER: Final = "$"


class NotesCache[Notes]:
    """The notes of recent actors, so that working on each of an actor's failures does not read all its notes each time.

    A reader adds the new notes. The cache may still have notes that were trimmed or erased since.
    """

    def __init__(self, create: Callable[[str], Notes]) -> None:
        self._create = create
        self._cached: OrderedDict[tuple[str, str], tuple[asyncio.TimerHandle, Notes]] = OrderedDict()

    def of(self, names: GroupSessionNames, session: str) -> Notes:
        """Return what has been read of an actor's notes."""
        cached, key = self._cached, (names.group, session)
        if key not in cached:
            if len(cached) >= CACHED_ACTORS_MAX:
                _, (expiry, _) = cached.popitem(last=False)
                expiry.cancel()
            cached[key] = asyncio.get_running_loop().call_later(CACHED_S_MAX, cached.pop, key), self._create(session)
        cached.move_to_end(key)
        _, actor = cached[key]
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
    access: PartitionAccess, names: GroupSessionNames, session: str, ended: EndedCall, number: int
) -> tuple[FailureNote, ListedFailure]:
    """Write what precedes the successor of commit `number` (``notes``, rule 1). Return its note, and the list's new entry."""
    note = ended.note._replace(commit_number=number + 1)
    logged = await journal_of(access, names, session, ended.commit)
    work = ended.work._replace(entries=[*(logged or ()), *(ended.commit.logs or NO_LOGS).new_entries])
    size_bytes = len(work.body) + len(work.traceback) + sum(map(len, (*work.steps.values(), *work.entries)))
    large = ref_of_body(work.body)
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
    """Add a note to the actor's notes."""
    await append(access, notes_of(names, session, note.shelf), pack(note))


async def read_work(access: PartitionAccess, names: GroupSessionNames, session: str, failure: FailureNote) -> FailedWork | None:
    """Return the work of a failure, or None if it is not stored any more."""
    reader = RecordReader(failure.work)
    is_whole = bool(failure.work) and await read_chunks(access, work_of(names, session, failure.shelf), reader, once)
    return work_in(reader.records) if is_whole else None


async def read_published(access: PartitionAccess, names: GroupSessionNames, actors: Sequence[ActorFailures]) -> None:
    """Add the published notes that these actors, which must be distinct, have not read yet."""
    for at in range(0, len(actors), PAGE_ACTORS):
        page = {notes_of(names, one.session, shelf): (one, shelf) for one in actors[at : at + PAGE_ACTORS] for shelf in Shelf}
        heads = await access.heads(page)
        spans = [SeqRange(name, actor.read_upto[shelf], heads[name]) for name, (actor, shelf) in page.items()]
        async with aclosing(access.runs(*spans)) as runs:
            async for run in runs:
                actor, shelf = page[run.session]
                actor.add_published(shelf, run.first_seq, run.bodies)
        for name, (actor, shelf) in page.items():
            actor.read_upto[shelf] = heads[name]


async def read_failures(access: PartitionAccess, names: GroupSessionNames, actors: Sequence[ActorFailures]) -> None:
    """Like `read_published`, but also add the notes that are only in commits (``notes``, rule 2)."""
    for at in range(0, len(actors), PAGE_ACTORS):
        page = actors[at : at + PAGE_ACTORS]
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
    shelves = {session: [notes_of(names, session, shelf) for shelf in Shelf] for session in sessions}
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
    for at in range(0, len(sessions), PAGE_ACTORS):
        page = sessions[at : at + PAGE_ACTORS]
        commits = await access.newest([*map(names.commits, page)])  # ``notes``, rule 2
        for actor, (_, body) in zip(await published_failures(access, names, page), commits, strict=True):
            actor.add(filter(None, [note_in(commit_of(body))] if body else ()))
            actors.append(actor)
    return actors


async def failures_of(access: PartitionAccess, names: GroupSessionNames, session: str) -> ActorFailures:
    """Like `failures_of_all`, for one actor."""
    [actor] = await failures_of_all(access, names, [session])
    return actor


class ListEntry(NamedTuple):
    """A message of a list."""

    seq: int
    stored_at_us: int
    failure: ListedFailure


async def entries_in(access: PartitionAccess, span: SeqRange) -> list[ListEntry]:
    """Return the untrimmed entries in a range of a list."""
    return [
        ListEntry(seq, run.stored_at_us, unpack_listed(body))
        async for run in access.runs(span)
        for seq, body in enumerate(run.bodies, run.first_seq)
        if body
    ]
