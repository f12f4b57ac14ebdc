"""Operations on a handler group: create it, read a session's state, report its backlog, unpark a session, remove the group.

No worker is needed. An operator changes a session by writing its next commit, as a worker does. The operator then schedules a
wake-up, which makes the current worker reload the session. Every operation can be repeated after a failure.
"""

from __future__ import annotations

import asyncio
import contextlib
from fnmatch import fnmatchcase
from typing import Any, Final, Literal

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import HistoryTrimmed, SessionParked, Unavailable, UsageError
from trilogue.actors.protocol.format.records import EXPIRY, KINDS_SINCE
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.actors.protocol.ids import HIDDEN, check_session, partition_of
from trilogue.actors.protocol.pattern_relations import covers, may_overlap
from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.catalogue.publishing import free_class_names
from trilogue.client.client import Client
from trilogue.client.durable.commits import (
    FORGETTING,
    REMOVED,
    SPAN_US,
    Checkpoint,
    GroupSessionNames,
    HandlerCommit,
    Parked,
    check_group,
    checkpoint_of,
    commit_of,
    pack,
)
from trilogue.client.durable.partition_io import PartitionAccess, partitions_of
from trilogue.client.durable.states import StateCodec
from trilogue.client.handlers.context import Group
from trilogue.client.reading.bulk import SeqRange
from trilogue.client.workers.notices import pattern_conflict, read_notices

Order = Literal["retry", "skip", "pause", "resume"]
PATIENCE_US: Final = 4_000_000
"""`App.state` waits for the retries of a failing event only if they are due within this time of the event's first failure."""
HUNG_US: Final = 1_000_000
"""After a handler call has run this long, the `skip` command treats it as hung and may skip its event."""
OVERDUE_US: Final = 10_000_000


async def all_partitions(client: Client, group: str) -> list[tuple[PartitionAccess, GroupSessionNames]]:
    """Return a `PartitionAccess` and the group's session names for each partition.

    Raises `Forbidden` for a restricted token.
    """
    count = await partitions_of(client)
    PartitionAccess(client, 0).links.routes.trust.need_all_rights("run or manage handlers")
    return [(PartitionAccess(client, number), GroupSessionNames(check_group(group), number, count)) for number in range(count)]


async def _partition_for(client: Client, group: str, session: str) -> tuple[PartitionAccess, GroupSessionNames]:
    count = await partitions_of(client)
    number = partition_of(check_session(session), count)
    return PartitionAccess(client, number), GroupSessionNames(check_group(group), number, count)


# ---------------------------------------------------------------------- creating and removing a group


async def begin_group(client: Client, group: Group) -> None:
    """Write the group's first checkpoint in each partition that has none."""

    async def begin(access: PartitionAccess, names: GroupSessionNames) -> None:
        [(number, body)] = await access.newest([names.checkpoints])
        if not number or body == REMOVED:
            frame = await access.committed() if group.begins_now else 0
            first = Checkpoint(frame, wall_us() // SPAN_US, {}, group.patterns, frame)
            await access.write_next(names.checkpoints, number + 1, pack(first))

    await asyncio.gather(*(begin(*one) for one in await all_partitions(client, group.name)))


async def retention_warnings(client: Client, group: Group) -> list[str]:
    """Describe how the system's retention endangers the group's states or its unhandled messages."""
    status = await PartitionAccess(client, 0).links.ask(0, dict, MessageType.STATUS)
    rules, keep_s, keep_bytes = policy_in(status)
    if (keep_s or keep_bytes) and status.get("version", 0) < KINDS_SINCE[EXPIRY]:
        return [f"upgrade this system, or its retention removes the states and timers of {group.name}"]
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


async def groups(client: Client) -> list[str]:
    """Return the names of all groups that were created and not removed."""
    access = PartitionAccess(client, 0)
    access.links.routes.trust.need_all_rights("manage handlers")
    return sorted(group for group, exists in (await access.groups()).items() if exists)


async def remove(client: Client, group: str) -> int:
    """Delete the group's states and timers, and return the number of sessions. Raises `UsageError` if it has workers."""
    partitions, removed = await all_partitions(client, group), 0
    if any(await asyncio.gather(*(workers_of(*one) for one in partitions))):
        raise UsageError(f"{group} has workers: `trilogue handlers stop {group}` first")
    await free_class_names(client, group)
    for access, names in reversed(partitions):  # Partition 0 goes last, so that `groups` lists the group until the end.
        removed += await _trim_all(access, names.all_commits)
        await _trim_all(access, names.all_alarms)
        heads = await access.heads([names.checkpoints, names.parked, names.takeovers, names.workers])
        if not await access.write_next(names.checkpoints, heads[names.checkpoints] + 1, REMOVED):
            raise UsageError(f"a worker of {group} has started meanwhile: stop it, and remove the group again")
        for session, head in heads.items():
            await access.history.trim(session, head + 1)
    return removed


async def _trim_all(access: PartitionAccess, prefix: str) -> int:
    count, trims = 0, list[tuple[str, int]]()

    async def trim() -> None:
        await asyncio.gather(*(access.history.trim(*one) for one in trims))
        trims.clear()

    async for session, first_seq, last_seq in access.named(prefix):
        if first_seq <= last_seq:
            count += 1
            trims.append((session, last_seq + 1))
        if len(trims) == access.limits.trims_at_once_max:
            await trim()
    await trim()
    return count


# ---------------------------------------------------------------------- one session


async def state(client: Client, group: Group, session: str, after: int, timeout_s: float | None) -> Any:
    """Implement `App.state`."""
    access, names = await _partition_for(client, group.name, session)
    handler = group.handler_of(session)
    if handler is None:
        raise UsageError(f"{group.name} has no handler for session {session!r}: its patterns are {group.patterns}")
    try:
        async with asyncio.timeout(timeout_s):
            commit = await _commit_with(client, access, names.commits(session), after)
    except TimeoutError:
        text = f"{group.name} has not handled message {after} of session {session!r} within {timeout_s:g} s"
        raise Unavailable(f"{text}: is a worker running? See `trilogue handlers status`") from None
    if commit.cursor < after and commit.parked is not None:
        parked = commit.parked
        *traceback, why = parked.reason.splitlines() or [""]
        what = "is retrying" if parked.retry_us else "has parked"
        error = SessionParked(f"{group.name} {what} session {session!r} ({why}): see `trilogue handlers status`")
        if traceback:
            error.add_note(parked.reason)
        raise error
    return StateCodec(handler.state).load(commit.state)


def _is_stuck(commit: HandlerCommit) -> bool:
    parked = commit.parked
    if parked is None or parked.reason == FORGETTING:
        return False
    return not parked.retry_us or parked.retry_us - parked.since_us > PATIENCE_US


async def _commit_with(client: Client, access: PartitionAccess, name: str, seq: int) -> HandlerCommit:
    """Wait until the newest commit shows that message `seq` is handled or the session is parked. Return that commit."""
    while True:
        [(number, body)] = await access.newest([name])
        commit = commit_of(body) if body is not None else HandlerCommit(0)
        if commit.cursor >= seq or _is_stuck(commit):
            return commit
        with contextlib.suppress(HistoryTrimmed):
            async with client.subscribe(name, after=number) as messages:
                async for message in messages:
                    commit = commit_of(message.body)
                    if commit.cursor >= seq or _is_stuck(commit):
                        return commit


async def order(client: Client, group: str, session: str, what: Order) -> bool:
    """Retry, skip, pause or resume a session, and return whether it changed.

    Raises `UsageError` if the command cannot be applied.
    """
    access, names = await _partition_for(client, group, session)
    name, seen = names.commits(session), list[tuple[object, ...]]()

    async def once() -> bool:
        [(number, body)] = await access.newest([name])
        commit = commit_of(body) if body is not None else await _beginning(access, names, session)
        head = (await access.heads([session]))[session]
        seen.append(_obstacle(commit))
        is_same = what == "pause" or seen[-1] == seen[0]  # Repeating a `skip` must not skip a second message.
        changed = _changed(commit, what, head) if is_same else None
        is_stored = changed is None or await access.write_next(name, number + 1, pack(changed))
        await access.wake(names, session)
        if not is_stored:
            raise Unavailable(f"a worker kept changing session {session!r} concurrently: try again")
        return changed is not None

    has_changed = await retry_until(access.links.deadline(), once)
    if what == "pause":
        await access.note(names.parked, session.encode())
    return has_changed


async def _beginning(access: PartitionAccess, names: GroupSessionNames, session: str) -> HandlerCommit:
    """Return the initial commit of a session that has no stored commit."""
    begins_after = (await _unfinished(access, names))[0].get(session)
    if begins_after is None:
        raise UsageError(f"{names.group} has seen no message of session {session!r}: see `trilogue handlers status`")
    return HandlerCommit(begins_after)


def _obstacle(commit: HandlerCommit) -> tuple[object, ...]:
    """Return a key for the event that blocks the session. The key stays the same across retries and claim renewals."""
    if commit.parked is not None:
        return commit.cursor, commit.parked.since_us, commit.parked.is_paused
    return commit.cursor, commit.claim and commit.claim.since_us


def _changed(commit: HandlerCommit, what: Order, head: int) -> HandlerCommit | None:
    now_us = wall_us()
    if what == "pause":
        return None if commit.needs_operator else commit.paused(now_us)
    if what == "skip" and commit.parked is None and commit.claim is not None and now_us - commit.claim.since_us >= HUNG_US:
        commit = commit.paused(now_us)
    parked = commit.parked
    if parked is None:
        return None
    if what == "skip" and parked.is_paused and not parked.timer:
        if head <= commit.cursor:
            raise UsageError("the session is paused, and has no pending message to skip: `resume` it")
        commit = commit._replace(parked=parked._replace(seq=commit.cursor + 1))
    return commit.skipped() if what == "skip" else commit.retried()


# ---------------------------------------------------------------------- group status


async def status(client: Client, group: str) -> dict[str, Any]:
    """Return the data of `trilogue handlers status --json`.

    With a large backlog, `exact` is false, and the counts in `behind` are lower bounds.
    """
    partitions = await all_partitions(client, group)
    workers: dict[str, list[int]] = {}
    for number, found in enumerate(await asyncio.gather(*(workers_of(*one) for one in partitions))):
        for name, is_owner in found.items():
            workers.setdefault(name, []).extend([number] * is_owner)
    parts = await asyncio.gather(*(_behind(*one) for one in partitions))
    behind = {
        "sessions": sum(one["sessions"] for one in parts),
        "messages": sum(one["messages"] for one in parts),
        **dict(zip(("oldest_s", "oldest"), max(one["oldest"] for one in parts), strict=True)),
        "exact": all(one["exact"] for one in parts),
    }
    parked = sorted((item for one in parts for item in one["parked"]), key=lambda item: -item["for_s"])
    notices = await read_notices(*partitions[0], workers)
    conflict = pattern_conflict(notices)
    warnings = [*[conflict] * (conflict is not None), *dict.fromkeys(text for one in notices.values() for text in one.warnings)]
    return {
        "group": group, "workers": workers, "behind": behind, "parked": parked,
        "warnings": [f"{group}: {text}" for text in warnings], "patterns_differ": conflict is not None,
    }  # fmt: skip


async def workers_of(access: PartitionAccess, names: GroupSessionNames) -> dict[str, bool]:
    """Return {worker: whether it owns the partition} for the group's workers that poll the partition."""
    return (await access.workers()).get(names.group, {})


async def _behind(access: PartitionAccess, names: GroupSessionNames) -> dict[str, Any]:
    """Return the backlog of one partition, including parked sessions."""
    begins_after, exact = await _unfinished(access, names)
    sessions = [*dict.fromkeys([*begins_after, *await _noted(access, names)])]
    heads = await access.heads(sessions)
    found = await _cursors(access, names, sessions)
    cursors = {session: found[session][0] if session in found else begins_after.get(session) for session in sessions}
    waiting = {session: heads[session] - at for session, at in cursors.items() if at is not None and at < heads[session]}
    firsts = [SeqRange(session, heads[session] - count, heads[session] - count + 1) for session, count in waiting.items()]
    now_us, oldest = wall_us(), (0.0, "")
    while firsts:
        read = await access.read(firsts)
        oldest = max([oldest, *(((now_us - runs[0].stored_at_us) / 1e6, runs[0].session) for runs in read if runs)])
        del firsts[: len(read)]
    parked = [
        {
            "session": session, "paused": one.is_paused, "seq": one.seq if one.seq > cursor else None,
            "timer": one.timer or None, "for_s": (now_us - one.since_us) / 1e6, "waiting": waiting.get(session, 0),
            "reason": one.reason, "attempts": one.attempts,
            "retry_in_s": max(0.0, (one.retry_us - now_us) / 1e6) if one.retry_us else None,
        }
        for session, (cursor, one) in found.items()
        if one is not None
    ]  # fmt: skip
    return {"sessions": len(waiting), "messages": sum(waiting.values()), "oldest": oldest, "exact": exact, "parked": parked}


async def _unfinished(access: PartitionAccess, names: GroupSessionNames) -> tuple[dict[str, int | None], bool]:
    """Return the sessions that a new worker would check, and whether that list is complete.

    As in `Checkpoint.busy`, each session maps to the seq just before the first message that was seen in it.
    """
    [(_, body)] = await access.newest([names.checkpoints])
    checkpoint, upto = checkpoint_of(body, wall_us()), await access.committed()
    found, frame = dict(checkpoint.busy), checkpoint.frame
    clock = asyncio.get_running_loop().time
    end_s = clock() + access.limits.status_ms / 1000
    while frame < upto and len(found) < access.limits.status_sessions_max and clock() < end_s:
        frame, runs = await access.frames(frame, upto)
        for _, session, _, _, first_seq, *_ in runs:
            is_new = found.get(session) is None and not session.startswith(HIDDEN)
            if is_new and any(fnmatchcase(session, pattern) for pattern in checkpoint.patterns):
                found[session] = first_seq - 1
    return found, frame >= upto and body is not None


async def _cursors(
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


async def _noted(access: PartitionAccess, names: GroupSessionNames) -> dict[str, int]:
    """Return {session: the seq of its last entry} from the group's list of parked sessions.

    Some of these sessions may have resumed since.
    """
    runs = await access.whole(names.parked, (await access.heads([names.parked]))[names.parked])
    return {body.decode(): seq for run in runs for seq, body in enumerate(run.bodies, run.first_seq)}


async def forget_unparked(client: Client, group: str) -> None:
    """Run `review_parked` in each partition."""
    for one in await all_partitions(client, group):
        await review_parked(*one)


async def review_parked(access: PartitionAccess, names: GroupSessionNames) -> None:
    """Trim obsolete entries from the start of the list of parked sessions. Wake the sessions whose wake-up may have been lost.

    A wake-up is lost if an operator command is interrupted before it schedules the wake-up. The wake-up for a retry is also
    lost if an older worker consumes it.
    """
    if not (noted := await _noted(access, names)):
        return
    parked = {session: one for session, (_, one) in (await _cursors(access, names, [*noted])).items() if one is not None}
    before = min((noted[session] for session in parked), default=max(noted.values()) + 1)
    overdue = [session for session, one in parked.items() if 0 < one.retry_us < wall_us() - OVERDUE_US]
    for session in [*overdue, *(session for session, seq in noted.items() if seq < before)]:
        await access.wake(names, session)
    await access.history.trim(names.parked, before)
