"""Erases the kept copies of calls whose messages were erased, replaced or deleted (``commits.failures``).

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

from bisect import bisect_left
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from trilogue.actors.protocol.errors import HistoryTrimmed, Unavailable
from trilogue.actors.protocol.format.records import ERASED, RUN
from trilogue.actors.protocol.sequencing.mutations import REPLACE, Mutation
from trilogue.client.commit_io.amending import CommitConflict, NumberedCommit, amend_commit
from trilogue.client.commit_io.kept_failures import NotesCache, read_failures, read_published, read_work
from trilogue.client.commit_io.partition_io import PartitionAccess, access_to
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits import failures as stored_failures
from trilogue.commits.calls.call_messages import unpack_call
from trilogue.commits.calls.continuations import Continuation, without_continuation
from trilogue.commits.chunked_log import manifest_of
from trilogue.commits.commit import GroupSessionNames, HandlerCommit
from trilogue.commits.failures import ActorFailures, FailureNote, NoteKind, Shelf, kept_sessions, notes_of, unpack_note, work_of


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
