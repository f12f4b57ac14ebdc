"""What a starting worker does for its group: create the first checkpoints, and check the retention rules."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing
from datetime import datetime
from typing import Final, NamedTuple

from trilogue.actors.protocol.delivery.pattern_pages import LogPosition, RemovedMessages
from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.pattern_relations import covers, may_overlap
from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.client import Client, parts_of
from trilogue.client.commits.commits import REMOVED, SPAN_US, GroupSessionNames, pack
from trilogue.client.commits.partition_io import Partition, PartitionAccess, with_all_partitions
from trilogue.client.connection.queries import check_since
from trilogue.client.reading.cursors import parse_cursor
from trilogue.client.reading.pattern_search import cursor_before
from trilogue.client.reading.pattern_source import LogSpan, PatternSource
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

    async def begin(at_time: _Beginning | None, access: PartitionAccess, names: GroupSessionNames) -> bool:
        [(number, body)] = await access.newest([names.checkpoints])
        if body == REMOVED:
            await _trim_removed_results(access, names, number)
        if is_new := not number or body == REMOVED:
            frame, busy = at_time or _Beginning(await access.committed() if group.begin == "now" else 0)
            first = Checkpoint(frame, wall_us() // SPAN_US, busy, group.patterns, frame, listed_since=ALWAYS_LISTED)
            await access.write_next(names.checkpoints, number + 1, pack(first))
        elif at_time is not None and body:
            frames = at_time.frame, checkpoint_of(body, 0).begin
            if frames[0] != frames[1] and max(frames) > (await _source_of(access).origin()).expired:
                text = f"begin={group.begin} applies only to an app's first start, so {group.name} continues where it stopped"
                warn("begin", f"{text}: to begin at that time, stop it and run `trilogue handlers remove {group.name}`")
        return is_new

    async def begin_all(partitions: list[Partition]) -> list[bool]:
        beginnings = await _beginnings(group, [access for access, _ in partitions])
        return await asyncio.gather(*(begin(at, *one) for at, one in zip(beginnings, partitions, strict=True)))

    return any(await with_all_partitions(parts_of(client), group.name, begin_all))


async def _beginnings(group: Group, partitions: Sequence[PartitionAccess]) -> Sequence[_Beginning | None]:
    """Find the group's time in each partition, if it begins at a time."""
    if not isinstance(group.begin, datetime):
        return [None] * len(partitions)
    time_us, _ = check_since(group.begin)
    if time_us > wall_us() + CLOCKS_APART_US_MAX:
        raise UsageError(f'{group.name} cannot start, because begin={group.begin} is in the future: give a past time, or "now"')
    parts, layout = partitions[0].parts, partitions[0].layout
    before = parse_cursor(await cursor_before(parts.links, parts.bulk, ["*"], time_us)).positions_in(parts.bulk.cluster, layout)
    return await asyncio.gather(
        *(_beginning(group, access, one.position, time_us) for access, one in zip(partitions, before, strict=True))
    )


async def _beginning(group: Group, access: PartitionAccess, start: LogPosition, time_us: int) -> _Beginning:
    """Read from `start` to the end of the last frame that has an older message. That frame may have newer ones too."""
    last, busy = start.last_frame_read, dict[str, int]()
    async with aclosing(_source_of(access).stored(LogSpan(start, await access.committed()))) as pages:
        async for before, _, run in (entry async for page in pages for entry in page.entries):
            if isinstance(run, RemovedMessages):
                continue
            if run.stored_at_us < time_us:
                last = before + 1
            elif before >= last:
                break
            elif group.handler_of(run.session) is not None:
                busy.setdefault(run.session, run.first_seq - 1)
    # If no checkpoint can list those sessions, handling the frame's few older messages is better than losing newer ones.
    return _Beginning(last, busy) if 2 * len(pack(busy)) <= CHECKPOINT_BYTES_MAX else _Beginning(last - 1)


def _source_of(access: PartitionAccess) -> PatternSource:
    return PatternSource(access.links, access.parts.bulk, access.log, [["*"]], access.limits.history_bytes_max)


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
