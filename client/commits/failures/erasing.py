"""Erases the kept copies of calls whose messages were erased, replaced or deleted (``notes``). Rules:

1. A chain is *withdrawn* once one of its messages is erased, deleted or replaced by another call. A trim withdraws nothing.
   The actor's session alone shows this, so a withdrawn chain is never continued, even while its copies still exist.
2. Its work, its `FAILED` notes and its signals are erased. The other notes keep a settled chain from running again.
   After an edit, the messages of its continuations are erased too, because they repeat the arguments.
3. The writer of a copy checks *afterwards* whether its chain is withdrawn or its actor forgotten. A client that removes a
   message looks for copies afterwards. So one of the two sees the other's write.
4. The notes are erased last, so an interrupted erasure can be repeated. Erasing works on a full disk.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import NamedTuple

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.sequencing.mutations import REPLACE, Mutation
from trilogue.client.calls.call_messages import unpack_call
from trilogue.client.calls.continuations import Continuation, without_continuation
from trilogue.client.commits.amending import CommitConflict, NumberedCommit, amend_commit
from trilogue.client.commits.chunked_log import manifest_of
from trilogue.client.commits.commits import GroupSessionNames, HandlerCommit
from trilogue.client.commits.failures.kept import failures_of, read_work, runs_in
from trilogue.client.commits.failures.notes import (
    ActorFailures,
    FailureNote,
    NoteKind,
    Shelf,
    kept_sessions,
    note_in,
    notes_of,
    unpack_note,
    work_of,
)
from trilogue.client.commits.partition_io import PartitionAccess, access_to
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange


class Removals(NamedTuple):
    """What has happened to an actor's messages. `edits` has the new bodies by their seqs, with None for an erasure."""

    deleted_upto: int
    edits: Mapping[int, bytes | None]

    def touch(self, seqs: Iterable[int]) -> bool:
        """Return whether any of these messages was deleted or edited."""
        return any(0 < seq <= self.deleted_upto or seq in self.edits for seq in seqs)


async def removals_of(access: PartitionAccess, session: str) -> Removals:
    """Read the deletions and edits of an actor's session."""
    bulk = access.parts.bulk
    edits = {edit.seq: edit.body async for edit in bulk.all_edits(bulk.stores_of(access.log), (session, 0))}
    return Removals((await access.history.extent(session)).deleted_upto, edits)


async def is_withdrawn(
    access: PartitionAccess, names: GroupSessionNames, actor: ActorFailures, chain: Continuation, removals: Removals
) -> bool:
    """Apply rule 1. A call that was replaced before it ran has failed with its new body, which withdraws nothing."""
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
    return False


async def erase_withdrawn(access: PartitionAccess, names: GroupSessionNames, session: str, *, amends: bool = True) -> None:
    """Apply rule 2 to all chains of an actor. Without `amends`, the caller drops the note of the actor's newest commit."""
    removals, actor = await removals_of(access, session), await failures_of(access, names, session)
    chains = [chain for chain in actor.chains() if await is_withdrawn(access, names, actor, chain, removals)]
    for chain in chains:
        if (seqs := actor.seqs_of(chain)) & removals.edits.keys():
            await erase(access, session, seqs - {chain.seq, *removals.edits})
    if failures := [failure for chain in chains for failure in actor.failures_in(chain)]:
        await _erase_work(access, names, actor, failures)
        if amends:
            with suppress(CommitConflict):  # A worker has published the note, and applies rule 3.
                await amend_commit(access, names, session, partial(_without_note, failures))
        await erase_notes(access, names, session, [*failures, *(one.followed_by(NoteKind.SIGNALLED) for one in failures)])
    await _delete_expired(access, kept_sessions(names, session))


async def _erase_work(
    access: PartitionAccess, names: GroupSessionNames, actor: ActorFailures, failures: Collection[FailureNote]
) -> None:
    """Also erase the chunks before each work that no note has: an earlier attempt to keep the same call has left them."""
    unwanted = {failure.work for failure in failures}
    for shelf in Shelf:
        name = work_of(names, actor.session, shelf)
        after = (await access.history.seek([name], timedelta(0)))[name].first_available - 1
        works = {note.work for note in actor.by_time.values() if note.shelf == shelf and note.work}
        for last_seq, work in sorted((manifest_of(work).last_seq, work) for work in works):
            if work in unwanted:
                await erase(access, name, range(after + 1, last_seq + 1))
            after = max(after, last_seq)


async def _without_note(failures: Collection[FailureNote], newest: NumberedCommit) -> HandlerCommit | None:
    return newest.commit._replace(failure_note=None) if note_in(newest.commit) in failures else None


async def erase_notes(access: PartitionAccess, names: GroupSessionNames, session: str, notes: Collection[FailureNote]) -> None:
    """Erase every published copy of these notes."""
    unwanted = {(note.kind, note.continuation, note.next_seq) for note in notes}
    for name, head in (await access.heads({notes_of(names, session, note.shelf) for note in notes})).items():
        seqs = []
        async for run in runs_in(access, [SeqRange(name, 0, head)]):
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
    """Apply rule 3 for a worker that has written a note or its work, while its newest commit had this number."""
    if (await access.history.extent(names.commits(session))).deleted_upto > commit_number:  # The actor was forgotten.
        ranges = manifest_of(note.work).ranges if note.work else ()
        chunks = [seq for first, last in ranges for seq in range(first, last + 1)]
        await erase(access, work_of(names, session, note.shelf), chunks)
        await erase_notes(access, names, session, [note])


async def check_published(access: PartitionAccess, names: GroupSessionNames, session: str, note: FailureNote) -> None:
    """Apply rule 3 to the note of the newest commit, which has just been published."""
    if note.kind == NoteKind.FAILED and (await removals_of(access, session)).touch([note.continuation.seq, note.seq]):
        await erase_withdrawn(access, names, session, amends=False)


async def erase_copies(parts: ClientParts, session: str) -> None:
    """Apply rule 3 after a client has edited or deleted messages. With a restricted token, that is left to the workers."""

    async def under(_: object) -> None:
        access = access_to(parts, session)
        groups = [access.names_of(group) for group, exists in (await access.groups()).items() if exists]
        heads = await access.heads(name for names in groups for name in kept_sessions(names, session))
        for names in groups:
            if any(map(heads.get, kept_sessions(names, session))):
                await erase_withdrawn(access, names, session)

    if "/" in session and parts.links.routes.trust.rights is None:
        with suppress(Unavailable):  # The change has taken effect, and the workers erase what remains.
            await parts.links.across(under)
