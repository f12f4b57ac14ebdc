"""The list of a group's parked sessions in one partition. The list only points to sessions; their commits decide."""

import asyncio
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.records import ERASED
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.commit_io.amending import CommitConflict, NumberedCommit, amend_commit
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import SIGNALLED, GroupSessionNames, HandlerCommit, Parked
from trilogue.commits.commit_codec import commit_of

OVERDUE_US: Final = 10_000_000
PAGE_SESSIONS: Final = 500
"""This many sessions are read at a time, so that decoding them does not block the event loop for long."""


async def commits_of(access: PartitionAccess, names: GroupSessionNames, sessions: Sequence[str]) -> dict[str, HandlerCommit]:
    """Return the newest commit of each session that has one. Pass at most `PAGE_SESSIONS` sessions."""
    newest = await access.newest([*map(names.commits, sessions)])
    return {session: commit_of(body) for session, (_, body) in zip(sessions, newest, strict=True) if body is not None}


async def each_commit(
    access: PartitionAccess, names: GroupSessionNames, sessions: Sequence[str]
) -> AsyncGenerator[tuple[str, HandlerCommit]]:
    """Yield the items of `commits_of` for any number of sessions."""
    for at in range(0, len(sessions), PAGE_SESSIONS):
        for item in (await commits_of(access, names, sessions[at : at + PAGE_SESSIONS])).items():
            yield item


async def _parked_among(access: PartitionAccess, names: GroupSessionNames, sessions: Sequence[str]) -> dict[str, Parked]:
    return {session: one.parked async for session, one in each_commit(access, names, sessions) if one.parked is not None}


async def read_from_both_ends(
    access: PartitionAccess, names: GroupSessionNames, page_entries: int
) -> AsyncGenerator[tuple[list[str], int]]:
    """Yield the listed sessions in pages, each with the number of entries that are still unread.

    Half of a page comes from the oldest entries, and half from the newest. Some sessions may have resumed, or may repeat.
    """
    try:
        after, (_, upto) = 0, await access.history.page(names.parked, 0, 1)
    except HistoryTrimmed as trimmed:
        after, upto = trimmed.first_available - 1, (await access.heads([names.parked]))[names.parked]
    while after < upto:
        oldest = SeqRange(names.parked, after, min(upto, after + (page_entries + 1) // 2))
        newest = SeqRange(names.parked, max(oldest.upto, upto - page_entries // 2), upto)
        pages = await asyncio.gather(*(access.read([span]) for span in (oldest, newest) if span.after < span.upto))
        after, upto = oldest.upto, newest.after
        sessions = (body.decode() for [runs] in pages for run in runs for body in run.bodies)
        yield [session for session in sessions if names.has(session)], upto - after


async def noted_as_parked(access: PartitionAccess, names: GroupSessionNames) -> dict[str, int]:
    """Return {session: the seq of its last entry} from the group's list of parked sessions.

    Some of these sessions may have resumed since.
    """
    runs = await access.whole(names.parked, (await access.heads([names.parked]))[names.parked])
    noted = {body.decode(): seq for run in runs for seq, body in enumerate(run.bodies, run.first_seq)}
    return {session: seq for session, seq in noted.items() if names.has(session)}


async def parked_at_erased(access: PartitionAccess, parked: Mapping[str, Parked]) -> set[str]:
    """Return those of these sessions whose handler has failed at a message that is now erased."""
    failed = {session: one.seq for session, one in parked.items() if one.attempts and one.seq and not one.timer}
    spans = [SeqRange(session, seq - 1, seq) for session, seq in failed.items()]
    return {run.session async for run in access.runs(*spans) if run.kind == ERASED}


async def review_parked(access: PartitionAccess, names: GroupSessionNames) -> None:
    """Trim obsolete entries from the list of parked sessions. Wake the sessions whose wake-up may have been lost.

    A wake-up is lost if an operator command is interrupted before it schedules the wake-up. The wake-up for a retry is also
    lost if a worker consumes it without acting on it.

    A session whose failed message is erased gets one more attempt, which passes over that message.
    """
    if not (noted := await noted_as_parked(access, names)):
        return
    parked = await _parked_among(access, names, [*noted])
    before = _trim_point(noted, parked)
    overdue = [session for session, one in parked.items() if 0 < one.retry_us < wall_us() - OVERDUE_US]
    for session in overdue:
        await access.wake(names, session)
    for session in (session for session, seq in noted.items() if seq < before):
        await (access.note(names.parked, session.encode()) if session in parked else access.wake(names, session))
    await access.history.trim(names.parked, before)
    for session in await parked_at_erased(access, {name: one for name, one in parked.items() if one.retry_us != SIGNALLED}):
        with suppress(CommitConflict):
            await amend_commit(access, names, session, partial(_due_now, parked[session]))


async def _due_now(parked: Parked, newest: NumberedCommit) -> HandlerCommit | None:
    commit = newest.commit
    return commit._replace(parked=parked._replace(retry_us=wall_us()), claim=None) if commit.parked == parked else None


def _trim_point(noted: Mapping[str, int], parked: Collection[str]) -> int:
    """Return the seq before which the obsolete entries outnumber those of parked sessions by the most.

    The parked sessions before it are listed again. Otherwise a session that stays parked would keep all later entries.
    """
    candidates = [*sorted(noted[session] for session in parked), max(noted.values()) + 1]
    moved = max(range(len(candidates)), key=lambda count: candidates[count] - 2 * count)
    return candidates[moved]


async def retry_parked(access: PartitionAccess, names: GroupSessionNames) -> None:
    """Resume the sessions that wait for other code, as `trilogue handlers retry` does. Try the stalled calls once more."""
    noted = [*await noted_as_parked(access, names)]
    for session, parked in (await _parked_among(access, names, noted)).items():
        if parked.awaits_code and parked.retry_us != SIGNALLED:  # A stop has made that attempt due already.
            with suppress(CommitConflict):
                await amend_commit(access, names, session, partial(_retried, parked))
        elif parked.may_be_fixed:
            with suppress(CommitConflict):
                await amend_commit(access, names, session, partial(_due_now, parked))


async def _retried(parked: Parked, newest: NumberedCommit) -> HandlerCommit | None:
    return newest.commit.retried() if newest.commit.parked == parked else None
