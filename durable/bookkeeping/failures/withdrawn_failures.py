"""Finds the failed calls whose messages were removed over HTTP or with a restricted token (``commit_io.erased_failures``)."""

from contextlib import aclosing
from typing import Final

from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.client.commit_io.erased_failures import erase_withdrawn
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.failures import all_lists, unpack_listed

PAGE_ENTRIES: Final = 1_000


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
