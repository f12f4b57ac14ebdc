"""Finds the failed calls that do not fit a partition's size limit (`--keep-bytes`). ``failure_eviction`` drops them. Rules:

1. The failed calls of all groups have one *budget*, which is half of the limit. That is the share of the copies in the newest
   bytes of a log in which every call fails.
2. Errors come first, and refusals get the rest. The lists of a shelf share their room evenly, and a list that needs less leaves
   the remainder to the others. So a flood of one kind takes only from itself, and from lists that are as large.
3. A failure counts while its note exists, or may yet be written. So what was erased or discarded takes no room from others.
4. The lists are cut to `KEPT_EIGHTHS` of the budget, so that the next failures do not cause another pass over all of them.
"""

from collections.abc import Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.client.commit_io.kept_failures import ListEntry, entries_in, log_time_us, read_failures
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange, SessionBounds
from trilogue.commits.commit import GroupSessionNames
from trilogue.commits.failures import ActorFailures, Shelf, all_lists, shelf_of

KEPT_EIGHTHS: Final = 7
PUBLISHED_WITHIN_US: Final = 60_000_000


class Excess(NamedTuple):
    """A list whose entries up to a seq must go."""

    bounds: SessionBounds
    upto: int


class _List(NamedTuple):
    names: GroupSessionNames
    bounds: SessionBounds

    @property
    def shelf(self) -> Shelf:
        return shelf_of(self.names, self.bounds.session)


async def budget_bytes(access: PartitionAccess) -> int:
    """Return the budget of rule 1, or 0 if there is no limit."""
    return (policy_in(await access.links.ask(access.log, dict, wire.Status())).keep_bytes + 1) // 2


def even_share(sizes: Sequence[int], room: int) -> int:
    """Return the most that each may keep, so that all fit into `room` (rule 2)."""
    for at, size in enumerate(sorted(sizes)):
        if size > (share := room // (len(sizes) - at)):
            return share
        room -= size
    return max(sizes, default=0)


class FailureMeter:
    """Measures the failed calls of one partition. While they fit, it reads each entry only once."""

    def __init__(self) -> None:
        self._counted: dict[str, tuple[int, int]] = {}  # By list: the last seq that was read, and an upper bound of its bytes.

    async def excess(self, access: PartitionAccess, group: str, budget: int) -> list[Excess]:
        """Return what the lists of this group have too much. The other groups' workers cut theirs."""
        lists = [
            _List(names, bounds)
            for names in map(access.names_of, await access.groups())
            async for bounds in access.named(all_lists(names))
            if bounds.first_seq <= bounds.last_seq
        ]
        counted = {}
        for names, (name, first_seq, last_seq) in lists:
            after, size_bytes = self._counted.get(name, (0, 0))
            entries = await entries_in(access, SeqRange(name, max(after, first_seq - 1), last_seq))
            counted[name] = (
                last_seq,
                size_bytes + sum(one.failure.kept_bytes for one in entries if names.has(one.failure.session)),
            )
        self._counted = counted
        return await self._cut(access, group, lists, budget) if sum(size for _, size in counted.values()) > budget else []

    async def _cut(self, access: PartitionAccess, group: str, lists: Sequence[_List], budget: int) -> list[Excess]:
        kept = {one: await _kept_entries(access, one) for one in lists}
        sizes = {one: sum(entry.failure.kept_bytes for entry in entries) for one, entries in kept.items()}
        self._counted = {one.bounds.session: (one.bounds.last_seq, size) for one, size in sizes.items()}
        if sum(sizes.values()) <= budget:
            return []
        found, room = [], budget * KEPT_EIGHTHS // 8
        for shelf in Shelf.ERRORS, Shelf.REFUSALS:
            shelved = [one for one in lists if one.shelf is shelf]
            share = even_share([sizes[one] for one in shelved], room)
            room -= sum(min(sizes[one], share) for one in shelved)
            for one in shelved:
                if one.names.group == group and (upto := _last_beyond(kept[one], share)):
                    found.append(Excess(one.bounds, upto))
                    del self._counted[one.bounds.session]  # The next pass counts what the eviction has left.
        return found


def _last_beyond(entries: Sequence[ListEntry], share: int) -> int:
    """Return the seq of the newest entry that does not fit, or 0. The list's newest one always stays."""
    totals = accumulate(one.failure.kept_bytes for one in reversed(entries))
    beyond = (one.seq for one, total in zip(reversed(entries), totals, strict=True) if total > share and one is not entries[-1])
    return next(beyond, 0)


async def _kept_entries(access: PartitionAccess, listed: _List) -> list[ListEntry]:
    """Apply rule 3."""
    names, (name, first_seq, last_seq) = listed
    entries = [
        one for one in await entries_in(access, SeqRange(name, first_seq - 1, last_seq)) if names.has(one.failure.session)
    ]
    actors = {one.failure.session: ActorFailures(one.failure.session) for one in entries}
    await read_failures(access, names, [*actors.values()])
    since_us = await log_time_us(access, names) - PUBLISHED_WITHIN_US
    return [
        one
        for one in entries
        if one.stored_at_us > since_us or (one.failure.seq, one.failure.failed_us) in actors[one.failure.session].by_time
    ]
