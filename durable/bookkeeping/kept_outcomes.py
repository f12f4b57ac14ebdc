"""Keeps the outcomes that actors and handlers await, however long they take to fetch them.

- Retention deletes archived results. So a commit that archives such outcomes also copies them to the actor's session of *kept
  outcomes*, which never expires. Each message there is a list of `KeptOutcome`.
- A caller looks there only if the SessionActor has no result for its call.
- A worker of the called actor regularly *releases* the copies whose callers have finished the event that made the call. That is
  certain once a caller has no unfinished event, or another one than at an earlier review.
- A review appends the remaining copies again before it trims, so that a parked caller holds only its own outcomes.
- A caller's kept failure holds the outcomes that its journal lacks, until it expires or its chain is settled.
- The outcome that settles a child's chain is kept too, for each earlier seq of that chain (`of_chain`).
"""

from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import aclosing
from itertools import batched
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.format.handler_sessions import COMMITS, name_in_partition
from trilogue.client.commit_io.kept_failures import log_time_us, read_failures, read_work
from trilogue.client.commit_io.partition_io import PartitionAccess, partitions_of_handler
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import GroupSessionNames, pack, unpack
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.failures import GRACE_US, ActorFailures, FailedWork
from trilogue.commits.timers import first_due_us
from trilogue.durable.bookkeeping.session_lists import PAGE_SESSIONS

CACHED_WORKS_MAX: Final = 10_000

type _Pages = AsyncGenerator[tuple[int, list[list[KeptOutcome]]]]
type AwaitedCalls = Callable[[FailedWork], set[tuple[str, int | None]]]
"""Returns the sessions and the seqs of the calls whose outcomes a kept journal lacks. A seq is None if it is not known."""


class KeptOutcome(NamedTuple):
    """The outcome of call `seq`. `event` identifies the unfinished event that its caller had at the first review."""

    seq: int
    caller: str  # The sender name, "@GROUP/SESSION".
    outcome: bytes
    event: Any = None


def of_chain(seq: int) -> int:
    """Return the key under which an earlier seq of a chain has the chain's outcome. The seq itself has its own error."""
    return -seq


async def find_kept(access: PartitionAccess, names: GroupSessionNames, session: str, seqs: Collection[int]) -> dict[int, bytes]:
    name, after = names.kept_outcomes(session), 0
    found: dict[int, bytes] = {}
    # A concurrent review may move an outcome beyond the head.
    while len(found) < len(seqs) and (head := (await access.heads([name]))[name]) > after:
        async with aclosing(_pages(access, name, after, head)) as pages:
            async for _, messages in pages:
                found |= {one.seq: one.outcome for message in messages for one in message if one.seq in seqs}
        after = head
    return found


class _FailedCallers:
    """Finds the outcomes that the callers' kept failures hold, during one review."""

    def __init__(self, access: PartitionAccess, names: GroupSessionNames, awaited_calls: AwaitedCalls) -> None:
        self._access = access
        self._names = names
        self._awaited_calls = awaited_calls
        self._by_work = BoundedCache[tuple[str, bytes], set[tuple[str, int | None]]](CACHED_WORKS_MAX)

    async def awaiting(self, name: str, callers: Collection[str]) -> set[tuple[str, int | None]]:
        """Return the callers and the seqs of the outcomes that their failures hold in the session of kept outcomes `name`."""
        access = self._access
        places: dict[tuple[int, str], list[ActorFailures]] = {}
        for caller in callers:
            group, _, session = caller.removeprefix("@").partition("/")
            for partition in partitions_of_handler(caller, access.layout.partitions):
                places.setdefault((partition, group), []).append(ActorFailures(session))
        found = set()
        for (partition, group), actors in places.items():
            there = PartitionAccess(access.parts, partition, access.layout)
            names = there.names_of(group)
            await read_failures(there, names, actors)
            for actor in actors:
                calls = await self._awaited_by(there, names, actor)
                found |= {(names.sender(actor.session), seq) for to, seq in calls if self._names.kept_outcomes(to) == name}
        return found

    async def _awaited_by(
        self, access: PartitionAccess, names: GroupSessionNames, actor: ActorFailures
    ) -> set[tuple[str, int | None]]:
        failures = [last for last in map(actor.last_end, actor.chains()) if last is not None and last.has_children]
        now_us = await log_time_us(access, names) if failures else 0
        calls: set[tuple[str, int | None]] = set()
        for failure in failures:
            if not failure.is_kept(now_us - GRACE_US):
                continue
            if (key := (names.sender(actor.session), failure.work)) not in self._by_work:
                work = await read_work(access, names, actor.session, failure)
                self._by_work.put(key, set() if work is None else self._awaited_calls(work))
            calls |= self._by_work[key]
        return calls


async def release_kept(access: PartitionAccess, names: GroupSessionNames, awaited_calls: AwaitedCalls) -> None:
    failed = _FailedCallers(access, names, awaited_calls)
    async with aclosing(access.named(names.all_kept_outcomes)) as sessions:
        async for name, first_seq, last_seq in sessions:
            async with aclosing(_pages(access, name, first_seq - 1, last_seq)) as pages:
                await _review(access, name, pages, first_seq - 1, failed)


async def _review(access: PartitionAccess, name: str, pages: _Pages, after: int, failed: _FailedCallers) -> None:
    """Release the outcomes in these pages, which follow the seq `after`. Nothing is written while nothing changes."""
    unchanged_upto = after
    async for upto, messages in pages:
        callers = {one.caller for message in messages for one in message}
        events = await _unfinished_events(access, callers)
        held = await failed.awaiting(name, callers)  # An event becomes a failure, so this is read second.
        remaining = [[*filter(None, (_still_awaited(one, events, held) for one in message))] for message in messages]
        if remaining == messages:
            unchanged_upto = upto
            continue
        async with aclosing(_pages(access, name, after, unchanged_upto)) as passed:
            async for passed_upto, unchanged in passed:
                await _replace(access, name, passed_upto, unchanged)
        await _replace(access, name, upto, remaining)
        after = unchanged_upto = upto


def _still_awaited(kept: KeptOutcome, events: dict[str, Any], held: Collection[tuple[str, int | None]]) -> KeptOutcome | None:
    if (kept.caller, abs(kept.seq)) in held or (kept.caller, None) in held:
        return kept._replace(event=None)  # The continuation is another event.
    event = events.get(kept.caller)
    return kept._replace(event=event) if event is not None and kept.event in (None, event) else None


async def _replace(access: PartitionAccess, name: str, upto: int, messages: list[list[KeptOutcome]]) -> None:
    seqs = [await access.note(name, pack(message)) for message in messages if message]
    if seqs and (await access.history.extents([name]))[name].deleted_upto >= upto:  # The actor was forgotten meanwhile.
        await access.delete(name, seqs[-1])
    await access.history.trim(name, upto + 1)


async def _pages(access: PartitionAccess, name: str, after: int, upto: int) -> _Pages:
    """Yield the untrimmed messages with `after` < seq <= `upto` in pages, each after its last seq."""
    async for runs in access.pages(SeqRange(name, after, upto)):
        after = runs[-1].first_seq + len(runs[-1].bodies) - 1
        messages = (unpack(body) for run in runs for body in run.bodies if body)
        yield after, [[KeptOutcome(*item[: len(KeptOutcome._fields)]) for item in message] for message in messages]


async def _unfinished_events(access: PartitionAccess, callers: Collection[str]) -> dict[str, Any]:
    """Identify the unfinished event of each caller that has one with a journal."""
    partitions = access.layout.partitions
    by_partition: dict[int, list[str]] = {}
    for caller in callers:
        for partition in partitions_of_handler(caller, partitions):
            by_partition.setdefault(partition, []).append(caller)
    events = {}
    for partition, here in by_partition.items():
        there = PartitionAccess(access.parts, partition, access.layout)
        for page in batched(here, PAGE_SESSIONS, strict=False):
            names = [name_in_partition(COMMITS + caller.removeprefix("@"), partition, partitions) for caller in page]
            for caller, (_, body) in zip(page, await there.newest(names), strict=True):
                if body and (commit := commit_of(body)).steps:
                    timer = commit.steps_timer
                    events[caller] = [timer, first_due_us(commit.timers)] if timer else [commit.cursor]
    return events
