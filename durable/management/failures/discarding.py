"""Discards failed calls: removes what is kept of them, as if they had expired. Their messages and results stay. Rules:

1. A chain is discarded as a whole. One whose newest failure is not among the selected ones, or has been resumed and not ended,
   stays.
2. Failures at the beginning of an actor's sessions are trimmed, which takes two requests for any number. The others are erased.
3. It writes nothing else, so it works on a full disk. The notes go last, so it can be repeated.
"""

from collections.abc import Collection, Sequence
from functools import partial
from itertools import takewhile

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.format.handler_sessions import values_of
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.erased_failures import LocatedFailures, erase_chains
from trilogue.client.commit_io.kept_failures import entries_in, read_failures
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, with_all_partitions, with_partition_for
from trilogue.client.commit_io.value_review import review_for
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.calls.continuations import Continuation
from trilogue.commits.chunked_log import manifest_of
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.failures import FailureNote, NoteKind, Shelf, all_lists, notes_of, work_of
from trilogue.durable.management.failures.failed_calls import OpenFailedCall
from trilogue.durable.management.failures.resuming import ACTORS_AT_ONCE_MAX

type _Key = tuple[str, int, int]
"""A failure's session, seq and time."""


async def discard(client: Client, group: str, failures: Sequence[OpenFailedCall]) -> list[OpenFailedCall]:
    """Discard failures of this group, and return those that rule 1 has spared. Raises `Unavailable` or `Forbidden`."""
    parts = parts_of(client)
    by_actor: dict[str, list[FailureNote]] = {}
    for one in failures:
        by_actor.setdefault(one.session, []).append(one.note)
    spared: set[_Key] = set()

    async def of_actor(session: str) -> None:
        once = partial(with_partition_for, parts, group, session, partial(_discard_of, session, by_actor[session]))
        spared.update(_key_of(session, note) for note in await retry_until(parts.links.deadline(), once))

    await parts.links.layout()
    parts.links.routes.trust.need_all_rights("discard failed calls")
    await for_each(by_actor, of_actor, ACTORS_AT_ONCE_MAX)
    gone = {_key_of(one.session, one.note) for one in failures} - spared
    await with_all_partitions(parts, group, partial(_trim_lists, gone))
    return [one for one in failures if _key_of(one.session, one.note) in spared]


def _key_of(session: str, note: FailureNote) -> _Key:
    return session, note.seq, note.continuation.failed_us


async def _discard_of(
    session: str, selected: Sequence[FailureNote], access: PartitionAccess, names: GroupSessionNames
) -> list[FailureNote]:
    actor = LocatedFailures(session)
    await read_failures(access, names, [actor])
    spared = {one.continuation.origin for one in selected if actor.next_seq(one) is not None and not actor.is_settled(one)}
    chains = {one.continuation.origin: one.continuation for one in selected if one.continuation.origin not in spared}
    # The newest commit may still have the last note, which only an erasure removes.
    newest = max(actor.by_time.values(), key=lambda one: one.continuation.failed_us, default=None)
    trimmable = [one for one in chains.values() if newest is not None and one.origin != newest.continuation.origin]
    for shelf in Shelf:
        for trimmed in await _trim_first(access, names, actor, shelf, trimmable):
            del chains[trimmed.continuation.origin]
    await erase_chains(access, names, actor, chains.values())
    if (review := await review_for(access, session)) is not None:
        await review.free_all(values_of(session))
    return [one for one in selected if one.continuation.origin in spared]


async def _trim_first(
    access: PartitionAccess, names: GroupSessionNames, actor: LocatedFailures, shelf: Shelf, chains: Collection[Continuation]
) -> list[FailureNote]:
    """Apply rule 2 to the chains that consist of one note, and return the trimmed notes."""
    lone = {chain.origin for chain in chains if len(actor.places.get(chain.origin, ())) == 1}
    notes = sorted((seq, note) for places in actor.places.values() for (at, seq), note in places.items() if at is shelf)
    first = [*takewhile(lambda one: one[1].kind == NoteKind.FAILED and one[1].continuation.origin in lone, notes)]
    if first:
        if last_chunk := max(manifest_of(note.work).last_seq for _, note in first):
            await access.history.trim(work_of(names, actor.session, shelf), last_chunk + 1)
        await access.history.trim(notes_of(names, actor.session, shelf), first[-1][0] + 1)
    return [note for _, note in first]


async def _trim_lists(gone: Collection[_Key], partitions: list[Partition]) -> None:
    for access, names in partitions:
        for name, first_seq, last_seq in [one async for one in access.named(all_lists(names))]:
            before = first_seq
            for seq, _, failure in await entries_in(access, SeqRange(name, first_seq - 1, last_seq)):
                if names.has(failure.session) and (failure.session, failure.seq, failure.failed_us) not in gone:
                    break
                before = seq + 1
            if before > first_seq:
                await access.history.trim(name, before)
