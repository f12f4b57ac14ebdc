"""Reads one page of an actor's past. The cost depends on the page, the timers and the steps, not on the number of calls."""

import asyncio
import contextlib
import math
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import Forbidden, HistoryTrimmed, NoResult
from trilogue.actors.protocol.messages import Message
from trilogue.actors.runtime.clocks import EPOCH, wall_us
from trilogue.client.commit_io.partition_io import PartitionAccess, with_partition_for
from trilogue.client.connection.queries import History
from trilogue.client.parts import ClientParts
from trilogue.commits.commit import GroupSessionNames, HandlerCommit
from trilogue.commits.commit_codec import commit_of
from trilogue.durable.management.failures.timeline_failures import PageBounds, PageFailures, read_page_failures
from trilogue.durable.management.observations import Observation, read_workers_if_allowed
from trilogue.durable.management.timeline.logged import with_logs
from trilogue.durable.workers.awaiting.sleeping_calls import sleeps_of

PAGE_BYTES: Final = 1 << 20
"""A page's messages, outcomes and earlier commits each take about this much. A page has at least one message."""
OUTCOMES_AT_ONCE_MAX: Final = 16


class Page(NamedTuple):
    """Consecutive messages of a session, whose available messages have the seqs `first_seq` to `last_seq`."""

    session: str
    first_seq: int
    last_seq: int
    messages: list[Message]


class ActorPast(NamedTuple):
    """The stored records behind one page of a timeline. `commits` are consecutive, and end with the newest one."""

    group: str
    page: Page
    commits: list[HandlerCommit]
    outcomes: dict[int, bytes]
    present: Observation
    has_first_commit: bool
    failures: PageFailures = PageFailures()
    before: int | None = None


async def read_page(history: History, session: str, limit: int, *, before: int | None = None, after: int | None = None) -> Page:
    """Return the first messages after the seq `after`, or else the last ones before the seq `before`, or else the newest."""
    position = (await history.seek([session], EPOCH))[session]
    first, last = position.first_available, position.last_seq
    if after is not None:
        messages = await _first_of(history, session, max(after, first - 1), min(last, max(after, first - 1) + limit))
    else:
        upto = last if before is None else min(last, before - 1)
        messages = await _last_of(history, session, max(upto - limit, first - 1), upto)
    return Page(session, first, last, messages)


async def _first_of(history: History, session: str, after: int, upto: int) -> list[Message]:
    while after < upto:
        try:
            messages, _ = await history.messages(session, after, upto - after, PAGE_BYTES)
            return messages
        except HistoryTrimmed as trimmed:
            after = trimmed.first_available - 1
    return []


async def _last_of(history: History, session: str, after: int, upto: int) -> list[Message]:
    """Pages are read forwards, so one that is cut short is read again from a later seq."""
    found: list[Message] = []
    count = upto - after
    while sum(len(one.body) for one in found) < PAGE_BYTES:
        if not (messages := await _first_of(history, session, max(after, upto - count), upto)):
            break
        if messages[-1].seq < upto:
            count = len(messages)
        else:
            found, upto, count = messages + found, messages[0].seq - 1, 2 * count
    return found


async def read_past(
    parts: ClientParts, group: str, session: str, before: int | None, limit: int, *, with_failures: bool = True
) -> ActorPast:
    """Return the records of up to `limit` calls before the seq `before`. Raises `Unavailable` or `Forbidden`."""

    async def once(access: PartitionAccess, names: GroupSessionNames) -> ActorPast:
        past = (await _read_past(session, before, limit, access, names))._replace(before=before)
        if with_failures:
            with contextlib.suppress(Forbidden):  # A token may cover the commits without the kept failures.
                bounds = await _bounds_of(access.history, past.page, before, limit)
                return past._replace(failures=await read_page_failures(access, names, session, past.commits[-1], bounds))
        return past

    return await with_partition_for(parts, group, session, once)


async def _bounds_of(history: History, page: Page, before: int | None, limit: int) -> PageBounds:
    last = page.messages[-1].seq if page.messages else page.first_seq - 1
    following = await _first_of(history, page.session, last, min(last + 1, page.last_seq))
    return PageBounds(page.messages, page.first_seq, before, limit, following[0].stored_at_us if following else math.inf)


async def _read_past(
    session: str, before: int | None, limit: int, access: PartitionAccess, names: GroupSessionNames
) -> ActorPast:
    # The commit is read first, so the page has every message that it mentions.
    number, newest = await access.newest_commit(names, session)
    earlier, page, workers = await asyncio.gather(
        _last_of(access.history, names.commits(session), max(0, number - access.limits.commits_kept_max), number - 1),
        read_page(access.history, session, limit, before=before),
        read_workers_if_allowed(access, names.group),
    )
    handled = [message.seq for message in reversed(page.messages) if message.seq <= newest.cursor]
    outcomes, lowest = await _outcomes(access.parts, names.group, session, handled, newest)
    page = page._replace(messages=[message for message in page.messages if message.seq >= lowest])
    commits = [*(commit_of(message.body) for message in earlier if message.body), newest]
    if not (commits := await with_logs(access, names, session, commits)):
        if (await access.newest_commit(names, session))[0] > number:  # A snapshot has just replaced the log of the timers.
            return await _read_past(session, before, limit, access, names)
        commits = [newest._replace(timers={})]  # The log is damaged, which the worker gives as its reason for parking.
    now_us = wall_us()
    sleeps = await sleeps_of(access, names.group, {session: commits[-1]}, now_us)
    blocked_s, hung_after_s = workers.blocked_s(session), access.limits.hung_ms / 1000
    present = Observation(commits[-1], page.last_seq, workers.workers, blocked_s, sleeps[session], now_us, hung_after_s)
    return ActorPast(names.group, page, commits, outcomes, present, has_first_commit=len(commits) >= number)


async def _outcomes(
    parts: ClientParts, group: str, session: str, seqs: list[int], newest: HandlerCommit
) -> tuple[dict[int, bytes], int]:
    """Return the stored outcomes of these descending seqs, and the seq at which `PAGE_BYTES` has ended the search, or 0."""
    outcomes = {seq: newest.results[seq] for seq in seqs if seq in newest.results}
    _, archived_count, _ = newest.archive or (0, 0, False)
    lowest_kept = min(newest.results, default=newest.cursor + 1)
    archived = [seq for seq in seqs if seq < lowest_kept] if archived_count else []

    async def fetch(seq: int) -> None:
        with contextlib.suppress(NoResult):
            outcomes[seq] = await parts.caller.untraced_outcome(group, session, seq, parts.links.limits.answer_s)

    for at in range(0, len(archived), OUTCOMES_AT_ONCE_MAX):
        if sum(map(len, outcomes.values())) > PAGE_BYTES:
            return outcomes, archived[at] + 1
        for error in await asyncio.gather(*map(fetch, archived[at : at + OUTCOMES_AT_ONCE_MAX]), return_exceptions=True):
            if error is not None:
                raise error
    return outcomes, 0
