"""Frees the space of failed calls (``commits.failures``). It only trims, so it also works on a full disk.

- Notes, work and lists *expire* by the log time of their messages. So does work whose commit was never written.
- The worker with share 0 of a partition reviews it regularly, applies ``failure_eviction``, and erases the calls whose messages
  were removed over HTTP or with a restricted token (``commit_io.kept_failures``). Without failures, that costs five requests.
  It checks the size limit more often, because an operator may set one on a full disk.
- Nothing of an actor expires while a resumed call waits for its turn there, unless only a digest of its name is known.
- If an unattended failure expires whose call has begun work, or was only started, that is logged and recorded
  (``commit_io.kept_failures``).
"""

import logging
from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress
from datetime import timedelta
from typing import Final

from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.format.handler_sessions import class_of, described_by
from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.client.commit_io.kept_failures import erase_withdrawn, read_published, record_drop
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.failures import GRACE_US, ActorFailures, Shelf, all_kept, all_lists, shelf_of, unpack_listed, unpack_note
from trilogue.durable.bookkeeping.session_lists import PAGE_SESSIONS, commits_of
from trilogue.durable.bookkeeping.sweeping import trim_each

logger = logging.getLogger(f"{HANDLER_LOGS}.worker")

EXPIRY_AGES: Final = {shelf: timedelta(microseconds=shelf.kept_us + GRACE_US) for shelf in Shelf}
PAGE_ENTRIES: Final = 1_000


async def review_failures(
    access: PartitionAccess, names: GroupSessionNames, ages: Mapping[Shelf, timedelta] = EXPIRY_AGES
) -> None:
    for prefix in all_kept(names), all_lists(names):
        async with aclosing(access.with_messages(prefix, PAGE_SESSIONS)) as pages:
            async for page in pages:
                await _expire(access, names, [one.session for one in page], ages)


async def _expire(
    access: PartitionAccess, names: GroupSessionNames, sessions: Sequence[str], ages: Mapping[Shelf, timedelta]
) -> None:
    due: dict[str, int] = {}
    for shelf, age in ages.items():
        shelved = [name for name in sessions if shelf_of(names, name) is shelf]
        young = await access.history.seek(shelved, age)
        due |= {name: one.seq for name, one in young.items() if one.seq > one.first_available}
    actors = {name: described_by(name) for name in due if name.startswith(all_kept(names))}
    held = await _awaiting_continuations(access, names, {one for one in actors.values() if not one.startswith(RESERVED)})
    due = {name: seq for name, seq in due.items() if actors.get(name) not in held}
    lost = await _unattended_before(access, names, due)
    await trim_each(access, due)
    if lost:
        text = (
            "%s: %d failed call(s) that had begun work, or whose outcome nobody has asked for, have expired, such as one to %r"
        )
        logger.warning(text, names.group, len(lost), lost[0])
        with suppress(TrilogueError):  # The disk may be full.
            await record_drop(access, names, len(lost))


async def _unattended_before(access: PartitionAccess, names: GroupSessionNames, ends: Mapping[str, int]) -> list[str]:
    """Return the actor of each failure before these seqs whose expiry must be logged and recorded."""
    of_errors = [name for name in ends if name.startswith(f"{all_kept(names)}{Shelf.ERRORS}/")]
    actors = {name: ActorFailures(name) for name in of_errors}
    expiring = []
    heads = await access.heads(of_errors) if of_errors else {}
    async for run in access.runs(*(SeqRange(name, 0, heads[name]) for name in of_errors)):
        notes = [(seq, unpack_note(body)) for seq, body in enumerate(run.bodies, run.first_seq) if body]
        actors[run.session].add(note for _, note in notes)
        expiring += [(run.session, note) for seq, note in notes if seq < ends[run.session] and not note.is_awaited]
    unattended = {
        (name, note.continuation)
        for name, note in expiring
        if (note.has_begun or note.is_started) and actors[name].is_unattended(note)
    }
    return sorted(described_by(name) for name, _ in unattended)


async def _awaiting_continuations(access: PartitionAccess, names: GroupSessionNames, sessions: set[str]) -> set[str]:
    heads, commits = await access.heads(sessions), await commits_of(access, names, [*sessions])
    cursors = {session: commit.cursor for session, commit in commits.items() if commit.cursor < heads[session]}
    actors = [*map(ActorFailures, cursors)]
    await read_published(access, names, actors)
    return {
        one.session
        for one in actors
        if any(max(one.seqs_of(chain), default=0) > cursors[one.session] for chain in one.chains())
    }


async def review_withdrawn(access: PartitionAccess, names: GroupSessionNames) -> None:
    """Erase the withdrawn chains of a group's actors in one partition. Only actors with edits or deletions are read."""
    edited: dict[str, set[str]] = {}  # By class.
    async with aclosing(access.named(all_lists(names))) as lists:
        async for name, first_seq, last_seq in lists:
            for after in range(first_seq - 1, last_seq, PAGE_ENTRIES):
                runs = access.runs(SeqRange(name, after, min(after + PAGE_ENTRIES, last_seq)))
                entries = [unpack_listed(body) async for run in runs for body in run.bodies if body]
                sessions = {one.session for one in entries if names.has(one.session)}
                for class_name in {*map(class_of, sessions)} - edited.keys():
                    edited[class_name] = await _edited_actors(access, class_name)
                extents = await access.history.extents(sessions)
                deleted = {one.session for one in entries if one.session in sessions and extents[one.session].deleted_upto}
                for session in deleted | {one for one in sessions if one in edited[class_of(one)]}:
                    await erase_withdrawn(access, names, session)


async def _edited_actors(access: PartitionAccess, class_name: str) -> set[str]:
    bulk, prefix = access.parts.bulk, f"{class_name}/"
    found: set[str] = set()
    after: tuple[str, int] | None = prefix, 0
    while after is not None and after[0].startswith(prefix):
        edits, after = await bulk.edits(bulk.stores_of(access.log), after, 0)
        found |= {edit.session for edit in edits}
    return found
