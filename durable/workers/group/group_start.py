"""What a starting worker does for its group: create the first checkpoints, and check the retention rules."""

from __future__ import annotations

import asyncio
from itertools import starmap

from trilogue.actors.protocol.pattern_relations import covers, may_overlap
from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.client import Client, parts_of
from trilogue.client.commits.commits import REMOVED, SPAN_US, GroupSessionNames, pack
from trilogue.client.commits.partition_io import PartitionAccess, with_all_partitions
from trilogue.durable.bookkeeping.checkpoints import ALWAYS_LISTED, Checkpoint
from trilogue.durable.bookkeeping.trimming import trim_all
from trilogue.durable.handlers.group import Group


async def begin_group(client: Client, group: Group) -> bool:
    """Write the group's first checkpoint in each partition that has none. Return whether any had none."""

    async def begin(access: PartitionAccess, names: GroupSessionNames) -> bool:
        [(number, body)] = await access.newest([names.checkpoints])
        if body == REMOVED:
            await _trim_removed_results(access, names, number)
        if is_new := not number or body == REMOVED:
            frame = await access.committed() if group.begins_now else 0
            first = Checkpoint(frame, wall_us() // SPAN_US, {}, group.patterns, frame, listed_since=ALWAYS_LISTED)
            await access.write_next(names.checkpoints, number + 1, pack(first))
        return is_new

    return any(await with_all_partitions(parts_of(client), group.name, lambda each: asyncio.gather(*starmap(begin, each))))


async def _trim_removed_results(access: PartitionAccess, names: GroupSessionNames, removal: int) -> None:
    """Delete the archived results that were left when the group was removed with checkpoint number `removal`."""

    async def is_still_removed() -> bool:  # Otherwise another worker has started, and may have archived new results.
        return (await access.heads([names.checkpoints]))[names.checkpoints] == removal

    await trim_all(access, names.all_results, is_still_removed)


async def retention_warnings(client: Client, group: Group) -> list[str]:
    """Describe how the system's retention endangers the group's unhandled messages."""
    status = await parts_of(client).links.status(dict)
    rules = policy_in(status).rules
    return [
        f"retention keeps only the last {rule.last} messages of {rule.pattern}, even if {group.name} has not handled the "
        f"others: a session that falls further behind is parked, or starts late. Allow time with 1h+last:{rule.last}"
        for k, rule in enumerate(rules)
        if rule.last and not rule.keep_s
        if any(
            may_overlap(rule.pattern, one) and not any(covers(first.pattern, one) for first in rules[:k])
            for one in group.patterns
        )
    ]
