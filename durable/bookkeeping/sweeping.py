"""Frees what retention cannot judge: stray chunks, large values and call events. A worker of the group does this regularly.

**The chunks** of a large state or step result are freed if their commit was never written (``commits.chunked_log``).

- A log's next beginning frees such chunks anyway. So the sweeper trims only logs of which the newest commit lists nothing.
- That commit must be stored after the last chunk, so that the chunk's writer has lost its commit number.
- The session must have no message or step left, because a writer tries the next number if its commit was only amended. For the
  same reason, the commit must have no signal, cancellation or due timer.

**The large values** of a group's actors are freed once nothing refers to them (``commit_io.value_review``).

- While the group's classes have had no large value, a round is one small request.
- A value is reviewed only after it has been unchanged for `value_quiet_ms`, so that a writer is not interrupted. Pieces without
  a note, which a killed writer has left, get `value_abandoned_ms`.
- The collector remembers the message that keeps each value, and reviews the value again once that message is trimmed. Other
  changes, such as an erasure over HTTP, are noticed when it drops this memory, every `REMEMBER_S`.

**Call events** (``commits.event_log``) are trimmed once they have expired.

- Retention itself never removes events, because it cannot know whether their call is unfinished.
- A call's events expire once retention has removed its message, and it has ended `key_honoured_ms` ago, like a result.
- That it ended so long ago shows in a later record of that age, or in the age of the actor's newest commit.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import aclosing, suppress
from datetime import timedelta
from itertools import batched, compress
from typing import Final

from trilogue import wire
from trilogue.actors.protocol.errors import HistoryTrimmed
from trilogue.actors.protocol.format.handler_sessions import LogKind, described_by, values_of_class
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.ids import RESERVED
from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.client.commit_io.event_reader import last_before, record_at
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.commit_io.value_review import TEMPORARY, Referrer, ValueReview, classes_with_values, value_pages
from trilogue.client.direct.value_store import header_at
from trilogue.client.reading.bulk import SeqRange, SessionBounds
from trilogue.commits.chunked_log import all_states, manifest_of
from trilogue.commits.commit import NO_LOGS, GroupSessionNames
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.timers import first_due_us
from trilogue.durable.bookkeeping.session_lists import PAGE_SESSIONS

FIRST_PAUSE_S: Final = 60.0
PAUSE_S: Final = 600.0
PAUSE_PER_LISTED_LOG_S: Final = 0.01
PAUSE_PER_READ_LOG_S: Final = 0.05
REMEMBER_S: Final = 600.0
REMEMBERED_VALUES_MAX: Final = 65_536
IDLE_VALUES_PER_S: Final = 100


async def sweep(access: PartitionAccess, names: GroupSessionNames) -> int:
    """Trim the group's abandoned logs in the partition, and return how many logs it has."""
    listed = 0
    for kind in LogKind.STATE, LogKind.JOURNAL:
        async with aclosing(access.named(all_states(names, kind))) as logs:
            async for log in logs:
                listed += 1
                name, first_seq, last_seq = log
                if first_seq <= last_seq:
                    if await _is_abandoned(access, names, kind, log):
                        await access.history.trim(name, last_seq + 1)
                    await asyncio.sleep(PAUSE_PER_READ_LOG_S)
    return listed


async def _is_abandoned(access: PartitionAccess, names: GroupSessionNames, kind: LogKind, log: SessionBounds) -> bool:
    name, _, last_seq = log
    if (session := described_by(name)).startswith(RESERVED):  # The digest of a long name does not lead to its session.
        return False
    heads = await access.heads([session, commits := names.commits(session)])
    if (newest := await _run_at(access, commits, heads[commits])) is None:
        return False
    commit = commit_of(newest.bodies[0])
    if manifest_of(commit.state if kind is LogKind.STATE else (commit.logs or NO_LOGS).journal).ranges:
        return False
    if commit.cursor < heads[session] or commit.steps or commit.signals or commit.cancelled:
        return False
    if first_due_us(commit.timers) <= newest.stored_at_us:
        return False
    chunk = await _run_at(access, name, last_seq)
    return chunk is not None and chunk.stored_at_us < newest.stored_at_us


async def _run_at(access: PartitionAccess, session: str, seq: int) -> Run | None:
    [runs] = await access.read([SeqRange(session, seq - 1, seq)]) if seq else [[]]
    return runs[0] if runs and runs[0].bodies[0] else None


class ValueCollector:
    def __init__(self, access: PartitionAccess, group: str, classes: Collection[str]) -> None:
        self.interval_s = access.limits.values_collect_ms / 1000
        self._access = access
        self._classes = classes
        self._review = ValueReview(access, [group])
        self._referrers: dict[str, Referrer] = {}  # By the value's session.
        self._listed = 0  # How many values the last round has found.
        self._remembers_since_s = asyncio.get_running_loop().time()

    async def run_round(self) -> float:
        """Free the values that are due, and return the pause before the next round, in seconds."""
        if (now_s := asyncio.get_running_loop().time()) > self._remembers_since_s + REMEMBER_S:
            self._referrers.clear()
            self._remembers_since_s = now_s
        interval_s = self.interval_s
        return interval_s if await self.collect() else min(max(interval_s, self._listed / IDLE_VALUES_PER_S), REMEMBER_S)

    async def collect(self) -> int:
        """Run one round, and return the number of freed values."""
        freed = 0
        self._listed = 0
        for name in await classes_with_values(self._access, self._classes):
            async with aclosing(value_pages(self._access, values_of_class(name))) as pages:
                async for page in pages:
                    self._listed += len(page)
                    due = await self._due(page)
                    kept = await self._review.free(due)
                    freed += len(due) - len(kept)
                    if len(self._referrers) < REMEMBERED_VALUES_MAX:
                        self._referrers |= {session: one for session, one in kept.items() if one != TEMPORARY}
        return freed

    async def _due(self, page: list[SessionBounds]) -> list[SessionBounds]:
        """Review the values that are quiet, and that no remembered message keeps."""
        history = self._access.history
        known = {name: self._referrers[name] for name, _, _ in page if name in self._referrers}
        positions = await history.seek((one.session for one in known.values()), timedelta(0))
        for name, referrer in known.items():
            if referrer.seq < positions[referrer.session].first_available:
                del self._referrers[name]
        unknown = {one.session: one for one in page if one.session not in self._referrers}
        quiet = await history.seek(unknown, timedelta(milliseconds=self._access.limits.value_quiet_ms))
        abandoned = await history.seek(unknown, timedelta(milliseconds=self._access.limits.value_abandoned_ms))

        async def is_due(bounds: SessionBounds) -> bool:
            name, first_seq, last_seq = bounds
            if abandoned[name].seq > last_seq:
                return True
            header = await header_at(history, name, first_seq - 1) if quiet[name].seq > last_seq else None
            return header is not None and last_seq > first_seq + header.pieces

        return [*compress(unknown.values(), await asyncio.gather(*map(is_due, unknown.values())))]


async def expire_events(access: PartitionAccess, names: GroupSessionNames) -> None:
    rules, keep_s, keep_bytes = policy_in(await access.links.ask(access.log, dict, wire.Status()))
    if not keep_s and not keep_bytes and all(rule.is_forever for rule in rules):
        return
    async with aclosing(access.with_messages(all_states(names, LogKind.EVENTS), PAGE_SESSIONS)) as pages:
        async for page in pages:
            actors = {name: actor for name, _, last_seq in page if (actor := await _actor_of(access, name, last_seq))}
            await _review(access, names, actors)


async def _actor_of(access: PartitionAccess, name: str, head: int) -> str:
    if not (actor := described_by(name)).startswith(RESERVED):
        return actor
    with suppress(HistoryTrimmed):
        return (await record_at(access.history, name, head)).session
    return ""


async def _review(access: PartitionAccess, names: GroupSessionNames, actors: dict[str, str]) -> None:
    """Trim the expired events. `actors` maps sessions of events to their actors."""
    history, age = access.history, timedelta(milliseconds=access.limits.key_honoured_ms)
    young = await history.seek([*actors, *actors.values()], age)
    for name, actor in actors.items():
        last_old, first_call = young[name].seq - 1, young[actor].first_available
        if last_old < young[name].first_available or first_call == 1:
            continue
        with suppress(HistoryTrimmed):  # The actor was forgotten meanwhile.
            ended = (await record_at(history, name, last_old)).ended
            number, commit = await access.newest_commit(names, actor)
            if number < (await history.seek([names.commits(actor)], age))[names.commits(actor)].seq:
                ended = max(ended, commit.cursor)
            upto, _ = await last_before(history, name, min(first_call, ended + 1), last_old)
            if upto >= young[name].first_available:
                await history.trim(name, upto + 1)


async def trim_each(access: PartitionAccess, firsts: Mapping[str, int]) -> None:
    for trims in batched([*firsts.items()], access.limits.trims_at_once_max, strict=False):
        await asyncio.gather(*(access.history.trim(*one) for one in trims))


async def trim_all(access: PartitionAccess, prefix: str, is_still_due: Callable[[], Awaitable[bool]] | None = None) -> int:
    """Trim all messages of the sessions whose names start with `prefix`, and return the number of trimmed sessions.

    `is_still_due` can end the work early. Only messages that were stored before it returned True are trimmed.
    """
    count = 0
    async with aclosing(access.with_messages(prefix, access.limits.trims_at_once_max)) as pages:
        async for page in pages:
            if is_still_due is not None and not await is_still_due():
                break
            await trim_each(access, {one.session: one.last_seq + 1 for one in page})
            count += len(page)
    return count
