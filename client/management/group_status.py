"""The status of a handler group: its workers, its backlog and its parked sessions. No worker is needed."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import NamedTuple, TypedDict

from trilogue.actors.protocol.globs import matches
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.client import Client, parts_of
from trilogue.client.durable.checkpoints import checkpoint_of
from trilogue.client.durable.commits import GroupSessionNames, Parked
from trilogue.client.durable.parked_list import cursors_of, noted_as_parked
from trilogue.client.durable.partition_io import Partition, PartitionAccess, with_all_partitions, workers_of
from trilogue.client.reading.bulk import SeqRange
from trilogue.client.workers.notices import pattern_conflict, read_notices


class Backlog(TypedDict):
    """The messages that wait for a group. If `exact` is false, the counts are lower bounds."""

    sessions: int
    messages: int
    oldest_s: float
    oldest: str  # The session of the oldest waiting message.
    exact: bool


class ParkedSession(TypedDict):
    """A session that waits for a retry or for an operator."""

    session: str
    paused: bool
    seq: int | None
    timer: str | None
    for_s: float
    waiting: int
    reason: str
    attempts: int
    retry_in_s: float | None


class GroupStatus(TypedDict):
    """The data of `trilogue handlers status --json`."""

    group: str
    workers: dict[str, list[int]]  # The partitions in which each worker owns shares.
    behind: Backlog
    parked: list[ParkedSession]
    warnings: list[str]
    patterns_differ: bool


class _PartitionStatus(NamedTuple):
    behind: Backlog
    parked: list[ParkedSession]


async def status(client: Client, group: str) -> GroupStatus:
    """Return the group's status."""
    return await with_all_partitions(parts_of(client), group, partial(_status, group))


async def _status(group: str, partitions: list[Partition]) -> GroupStatus:
    workers: dict[str, list[int]] = {}
    for number, found in enumerate(await asyncio.gather(*(workers_of(*one) for one in partitions))):
        for name, is_owner in found.items():
            owned = workers.setdefault(name, [])
            if is_owner:
                owned.append(number)
    parts = await asyncio.gather(*(_partition_status(*one) for one in partitions))
    oldest_s, oldest = max((one.behind["oldest_s"], one.behind["oldest"]) for one in parts)
    behind = Backlog(
        sessions=sum(one.behind["sessions"] for one in parts),
        messages=sum(one.behind["messages"] for one in parts),
        oldest_s=oldest_s,
        oldest=oldest,
        exact=all(one.behind["exact"] for one in parts),
    )
    notices = await read_notices(*partitions[0], workers)
    warnings = [*dict.fromkeys(text for one in notices.values() for text in one.warnings)]
    if (conflict := pattern_conflict(notices)) is not None:
        warnings.insert(0, conflict)
    return GroupStatus(
        group=group,
        workers=workers,
        behind=behind,
        parked=sorted((item for one in parts for item in one.parked), key=lambda item: -item["for_s"]),
        warnings=[f"{group}: {text}" for text in warnings],
        patterns_differ=conflict is not None,
    )


async def _partition_status(access: PartitionAccess, names: GroupSessionNames) -> _PartitionStatus:
    begins_after, exact = await unfinished(access, names)
    sessions = [*dict.fromkeys([*begins_after, *await noted_as_parked(access, names)])]
    heads = await access.heads(sessions)
    found = await cursors_of(access, names, sessions)
    cursors = {session: begins_after.get(session) for session in sessions}
    cursors |= {session: cursor for session, (cursor, _) in found.items()}
    waiting = {session: heads[session] - at for session, at in cursors.items() if at is not None and at < heads[session]}
    firsts = [SeqRange(session, heads[session] - count, heads[session] - count + 1) for session, count in waiting.items()]
    now_us = wall_us()
    oldest_s, oldest = await _oldest(access, firsts, now_us)
    behind = Backlog(sessions=len(waiting), messages=sum(waiting.values()), oldest_s=oldest_s, oldest=oldest, exact=exact)
    parked = [
        _parked_session(session, one, cursor, waiting.get(session, 0), now_us)
        for session, (cursor, one) in found.items()
        if one is not None
    ]
    return _PartitionStatus(behind, parked)


async def _oldest(access: PartitionAccess, messages: list[SeqRange], now_us: int) -> tuple[float, str]:
    """Return the age in seconds and the session of the oldest of these messages."""
    oldest = (0.0, "")
    while messages:
        read = await access.read(messages)
        oldest = max([oldest, *(((now_us - runs[0].stored_at_us) / 1e6, runs[0].session) for runs in read if runs)])
        messages = messages[len(read) :]
    return oldest


def _parked_session(session: str, parked: Parked, cursor: int, waiting: int, now_us: int) -> ParkedSession:
    return ParkedSession(
        session=session,
        paused=parked.is_paused,
        seq=parked.seq if parked.seq > cursor else None,
        timer=parked.timer or None,
        for_s=(now_us - parked.since_us) / 1e6,
        waiting=waiting,
        reason=parked.reason,
        attempts=parked.attempts,
        retry_in_s=max(0.0, (parked.retry_us - now_us) / 1e6) if parked.retry_us else None,
    )


async def unfinished(access: PartitionAccess, names: GroupSessionNames) -> tuple[dict[str, int | None], bool]:
    """Return the sessions that a new worker would check, and whether that list is complete.

    As in `Checkpoint.busy`, each session maps to the seq just before the first message that was seen in it.
    """
    [(_, body)] = await access.newest([names.checkpoints])
    checkpoint, upto = checkpoint_of(body, wall_us()), await access.committed()
    found = {session: seq for session, seq in checkpoint.busy.items() if names.has(session)}
    frame = checkpoint.frame
    clock = asyncio.get_running_loop().time
    end_s = clock() + access.limits.status_ms / 1000
    while frame < upto and len(found) < access.limits.status_sessions_max and clock() < end_s:
        frame, runs = await access.frames(frame, upto)
        for _, session, _, _, first_seq, *_ in runs:
            is_new = found.get(session) is None and not session.startswith(HIDDEN)
            if is_new and any(matches(session, pattern) for pattern in checkpoint.patterns):
                found[session] = first_seq - 1
    return found, frame >= upto and body is not None
