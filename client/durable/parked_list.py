"""The list of a group's parked sessions in one partition. The list only points to sessions; their commits decide."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.durable.commits import (
    GroupSessionNames,
    Parked,
    commit_of,
    pack,
)
from trilogue.client.durable.partition_io import PartitionAccess

OVERDUE_US: Final = 10_000_000


async def cursors_of(
    access: PartitionAccess, names: GroupSessionNames, sessions: list[str]
) -> dict[str, tuple[int, Parked | None]]:
    """Return the last handled seq and the `Parked` record of each session that has a commit."""
    found, step = dict[str, tuple[int, Parked | None]](), access.limits.subscribe_sessions_max
    for some in (sessions[at : at + step] for at in range(0, len(sessions), step)):
        for session, (_, body) in zip(some, await access.newest([*map(names.commits, some)]), strict=True):
            if body is not None:
                commit = commit_of(body)
                found[session] = commit.cursor, commit.parked
    return found


async def noted_as_parked(access: PartitionAccess, names: GroupSessionNames) -> dict[str, int]:
    """Return {session: the seq of its last entry} from the group's list of parked sessions.

    Some of these sessions may have resumed since.
    """
    runs = await access.whole(names.parked, (await access.heads([names.parked]))[names.parked])
    noted = {body.decode(): seq for run in runs for seq, body in enumerate(run.bodies, run.first_seq)}
    return {session: seq for session, seq in noted.items() if names.has(session)}


async def review_parked(access: PartitionAccess, names: GroupSessionNames) -> None:
    """Trim obsolete entries from the start of the list of parked sessions. Wake the sessions whose wake-up may have been lost.

    A wake-up is lost if an operator command is interrupted before it schedules the wake-up. The wake-up for a retry is also
    lost if an older worker consumes it.
    """
    if not (noted := await noted_as_parked(access, names)):
        return
    parked = {session: one for session, (_, one) in (await cursors_of(access, names, [*noted])).items() if one is not None}
    before = min((noted[session] for session in parked), default=max(noted.values()) + 1)
    overdue = [session for session, one in parked.items() if 0 < one.retry_us < wall_us() - OVERDUE_US]
    for session in [*overdue, *(session for session, seq in noted.items() if seq < before)]:
        await access.wake(names, session)
    await access.history.trim(names.parked, before)


async def retry_parked(access: PartitionAccess, names: GroupSessionNames, is_wanted: Callable[[str], bool]) -> None:
    """Resume the failed sessions whose reason `is_wanted`, as `trilogue handlers retry` does."""
    noted = [*await noted_as_parked(access, names)]
    for session, (_, parked) in (await cursors_of(access, names, noted)).items():
        if parked is not None and is_wanted(parked.reason):
            [(number, body)] = await access.newest([names.commits(session)])
            if body is not None and (commit := commit_of(body)).parked == parked:
                await access.write_next(names.commits(session), number + 1, pack(commit.retried()))
                await access.wake(names, session)
