"""What a starting worker does for its group: create the first checkpoints, and check the retention rules."""

import asyncio
from collections.abc import Callable, Mapping
from datetime import datetime
from itertools import starmap
from typing import Final, NamedTuple

from trilogue.actors.protocol.delivery.pattern_pages import LogPosition
from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.pattern_relations import covers, may_overlap
from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io.partition_io import PartitionAccess, with_all_partitions
from trilogue.client.connection.queries import check_since
from trilogue.client.reading.cursors import START
from trilogue.client.reading.pattern_search import first_match, from_time
from trilogue.client.reading.pattern_source import LogSpan, PatternSource
from trilogue.commits.commit import REMOVED, SPAN_US, GroupSessionNames, pack
from trilogue.durable.bookkeeping.checkpoints import ALWAYS_LISTED, CHECKPOINT_BYTES_MAX, Checkpoint, checkpoint_of
from trilogue.durable.bookkeeping.trimming import trim_all
from trilogue.durable.handlers.group import Group

CLOCKS_APART_US_MAX: Final = 10_000_000


class _Beginning(NamedTuple):
    """Where a group begins in a partition: after `frame`, and in the sessions of `busy` already after those seqs."""

    frame: int
    busy: Mapping[str, int] = {}


async def begin_group(client: Client, group: Group, warn: Callable[[str, str], None]) -> bool:
    """Write the group's first checkpoint in each partition that has none. Return whether any had none. Raises `UsageError`."""
    time_us = check_since(group.begin)[0] if isinstance(group.begin, datetime) else None
    if time_us is not None and time_us > wall_us() + CLOCKS_APART_US_MAX:
        raise UsageError(f'{group.name} cannot start, because begin={group.begin} is in the future: give a past time, or "now"')

    async def begin(access: PartitionAccess, names: GroupSessionNames) -> bool:
        [(number, body)] = await access.newest([names.checkpoints])
        if body == REMOVED:
            await _trim_removed_results(access, names, number)
        if is_new := not number or body == REMOVED:
            if time_us is None:
                frame, busy = _Beginning(await access.committed() if group.begin == "now" else 0)
            else:
                frame, busy = await _beginning(group, access, time_us)
            first = Checkpoint(frame, wall_us() // SPAN_US, busy, group.patterns, frame, listed_since=ALWAYS_LISTED)
            started = await access.committed() if group.begin in (None, "first") else frame
            first = first._replace(started=started, accepts_gaps=group.begin == "first")
            await access.write_next(names.checkpoints, number + 1, pack(first))
        elif time_us is not None and body and await _has_begun_elsewhere(group, access, checkpoint_of(body, 0), time_us):
            text = f"begin={group.begin} applies only to an app's first start, so {group.name} continues where it stopped"
            warn("begin", f"{text}: to begin at that time, stop it and run `trilogue handlers remove {group.name}`")
        return is_new

    return any(await with_all_partitions(parts_of(client), group.name, lambda each: asyncio.gather(*starmap(begin, each))))


async def _beginning(group: Group, access: PartitionAccess, time_us: int) -> _Beginning:
    """Find the time in a partition. It may fall within a frame, whose later messages the group must handle."""
    source = _source_of(access)
    start = (await from_time(access.links, access.parts.bulk, access.log, await source.marked_span(START), time_us)).span.start
    last, busy = start.last_frame_read, dict[str, int]()
    async for page in source.stored(LogSpan(start, last)):
        for _, session, seq, _ in page.outline():
            if group.handler_of(session) is not None:
                busy.setdefault(session, seq - 1)
    # If no checkpoint can list those sessions, handling the frame's few older messages is better than losing newer ones.
    return _Beginning(last, busy) if 2 * len(pack(busy)) <= CHECKPOINT_BYTES_MAX else _Beginning(last - 1)


async def _has_begun_elsewhere(group: Group, access: PartitionAccess, checkpoint: Checkpoint, time_us: int) -> bool:
    """Return whether the group has taken a message from before the time, or has skipped a later one."""
    frame, _ = await _beginning(group, access, time_us)
    first, last = sorted((frame, checkpoint.begin))
    between = await first_match(_source_of(access), LogSpan(LogPosition(first), last))
    return between is not None and (between.stored_at_us < time_us) == (checkpoint.begin < frame)


def _source_of(access: PartitionAccess) -> PatternSource:
    return PatternSource(access.links, access.parts.bulk, access.log, [["*"]], access.limits.page_bytes_max)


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
        f"others: a session that falls further behind is parked. Allow time with 1h+last:{rule.last}"
        for k, rule in enumerate(rules)
        if rule.last and not rule.keep_s
        if any(
            may_overlap(rule.pattern, one) and not any(covers(first.pattern, one) for first in rules[:k])
            for one in group.patterns
        )
    ]
