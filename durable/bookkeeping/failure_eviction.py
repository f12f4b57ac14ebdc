"""Bounds the space of failed calls (``commits.failures``), by *evicting* the oldest of a list.

- Each list has its own bound, and a share of the partition's budget. It always keeps its newest failure.
- A trim removes the beginning of a session. So an actor loses its earlier failures on the same shelf with an evicted one.
- The work goes first, then the notes, and then the list's entries, so that the next eviction completes an interrupted one.
- Eviction stops at a recent entry whose note may still be published, because nothing else would lead to that note.
- A chain that began with a refusal loses that refusal before its later notes. A continuation would otherwise start from it.
- Besides the regular review, each worker checks a list whenever it has added a `CHECKS_PER_BOUND`th of a bound.
- Eviction only trims, so it works on a full disk. The errors that were still open are recorded afterwards
  (``commit_io.kept_failures``).

A partition's size limit (`--keep-bytes`) evicts failures too:

- The failed calls of all groups have one *budget*, which is half of the limit. That is the share of the copies in the newest
  bytes of a log in which every call fails.
- Errors come first, and refusals get the rest. The lists of a shelf share their room evenly, and a list that needs less leaves
  the remainder to the others. So a flood of one kind takes only from itself, and from lists that are as large.
- A failure counts while its note exists, or may yet be written. So what was erased or discarded takes no room from others.
- The lists are cut to `KEPT_EIGHTHS` of the budget, so that the next failures do not cause another pass over all of them.
"""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import accumulate, batched, takewhile
from typing import Final, NamedTuple

from trilogue import wire
from trilogue.actors.protocol.caches import BoundedCache
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.retention_policy import policy_in
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.client.commit_io import kept_failures
from trilogue.client.commit_io.kept_failures import PAGE_ACTORS, ListEntry, entries_in
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange, SessionBounds
from trilogue.commits import failures as stored_failures
from trilogue.commits.chunked_log import manifest_of
from trilogue.commits.commit import GroupSessionNames, HandlerCommit
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.failures import ActorFailures, NoteKind, Shelf, all_lists, note_in, notes_of, unpack_note, work_of
from trilogue.durable.bookkeeping.sweeping import trim_each

KEPT_EIGHTHS: Final = 7
PUBLISHED_WITHIN_US: Final = 60_000_000
logger = logging.getLogger(f"{HANDLER_LOGS}.worker")

CHECKS_PER_BOUND: Final = 8
COUNTED_LISTS_MAX: Final = 4_096
PAGE_ENTRIES: Final = 2_000
FIRST_READ_NOTES: Final = 16
BUDGET_KNOWN_S: Final = 10.0

type Warn = Callable[[str, str], object]


class Excess(NamedTuple):
    """A list whose entries up to a seq must go."""

    bounds: SessionBounds
    upto: int


class _List(NamedTuple):
    names: GroupSessionNames
    bounds: SessionBounds

    @property
    def shelf(self) -> Shelf:
        return stored_failures.shelf_of(self.names, self.bounds.session)


def even_share(sizes: Sequence[int], room: int) -> int:
    """Return the most that each may keep, so that all fit into `room`."""
    for at, size in enumerate(sorted(sizes)):
        if size > (share := room // (len(sizes) - at)):
            return share
        room -= size
    return max(sizes, default=0)


class FailureMeter:
    """Measures the failed calls of one partition. While they fit, it reads each entry only once."""

    def __init__(self) -> None:
        self._counted: dict[str, tuple[int, int]] = {}  # By list: the last seq that was read, and an upper bound of its bytes.

    async def excess(self, access: PartitionAccess, group: str, budget: int) -> list[Excess]:
        """Return what the lists of this group have too much. The other groups' workers cut theirs."""
        lists = [
            _List(names, bounds)
            for names in map(access.names_of, await access.groups())
            async for bounds in access.named(all_lists(names))
            if bounds.first_seq <= bounds.last_seq
        ]
        counted = {}
        for names, (name, first_seq, last_seq) in lists:
            after, size_bytes = self._counted.get(name, (0, 0))
            entries = await entries_in(access, SeqRange(name, max(after, first_seq - 1), last_seq))
            size_bytes += sum(one.failure.kept_bytes for one in entries if names.has(one.failure.session))
            counted[name] = last_seq, size_bytes
        self._counted = counted
        return await self._cut(access, group, lists, budget) if sum(size for _, size in counted.values()) > budget else []

    async def _cut(self, access: PartitionAccess, group: str, lists: Sequence[_List], budget: int) -> list[Excess]:
        kept = {one: await _kept_entries(access, one) for one in lists}
        sizes = {one: sum(entry.failure.kept_bytes for entry in entries) for one, entries in kept.items()}
        self._counted = {one.bounds.session: (one.bounds.last_seq, size) for one, size in sizes.items()}
        if sum(sizes.values()) <= budget:
            return []
        found, room = [], budget * KEPT_EIGHTHS // 8
        for shelf in Shelf.ERRORS, Shelf.REFUSALS:
            shelved = [one for one in lists if one.shelf is shelf]
            share = even_share([sizes[one] for one in shelved], room)
            room -= sum(min(sizes[one], share) for one in shelved)
            for one in shelved:
                if one.names.group == group and (upto := _last_beyond(kept[one], share)):
                    found.append(Excess(one.bounds, upto))
                    del self._counted[one.bounds.session]  # The next pass counts what the eviction has left.
        return found


def _last_beyond(entries: Sequence[ListEntry], share: int) -> int:
    """Return the seq of the newest entry that does not fit, or 0. The list's newest one always stays."""
    totals = accumulate(one.failure.kept_bytes for one in reversed(entries))
    beyond = (one.seq for one, total in zip(reversed(entries), totals, strict=True) if total > share and one is not entries[-1])
    return next(beyond, 0)


async def _kept_entries(access: PartitionAccess, listed: _List) -> list[ListEntry]:
    """Count only the failures whose notes exist, or may yet be written."""
    names, (name, first_seq, last_seq) = listed
    entries = await entries_in(access, SeqRange(name, first_seq - 1, last_seq))
    entries = [one for one in entries if names.has(one.failure.session)]
    actors = {one.failure.session: ActorFailures(one.failure.session) for one in entries}
    await kept_failures.read_failures(access, names, [*actors.values()])
    since_us = await kept_failures.log_time_us(access, names) - PUBLISHED_WITHIN_US
    return [
        one
        for one in entries
        if one.stored_at_us > since_us or (one.failure.seq, one.failure.failed_us) in actors[one.failure.session].by_time
    ]


def _bounds_of(shelf: Shelf, limits: Limits) -> tuple[int, float]:
    """Return how many failures and bytes a list may have."""
    if shelf is Shelf.REFUSALS:
        return limits.listed_refusals_max, limits.listed_refusal_bytes_max
    return limits.listed_errors_max, math.inf


@dataclass
class _Growth:
    failures: int = 0
    size_bytes: int = 0

    def is_due(self, shelf: Shelf, limits: Limits) -> bool:
        failures_max, bytes_max = _bounds_of(shelf, limits)
        return CHECKS_PER_BOUND * self.failures >= failures_max or CHECKS_PER_BOUND * self.size_bytes >= bytes_max


@dataclass
class _Partition:
    meter: FailureMeter = field(default_factory=FailureMeter)
    budget_bytes: int = 0
    budget_read_s: float = -math.inf
    added_bytes: int = 0


class FloodGuard:
    def __init__(self, warn: Warn) -> None:
        self._warn = warn
        self._growths = BoundedCache[str, _Growth](COUNTED_LISTS_MAX)
        self._partitions: defaultdict[int, _Partition] = defaultdict(_Partition)
        self._unrecorded = 0  # The evicted errors that were still open.
        self._evicting = asyncio.Lock()

    async def added(
        self, access: PartitionAccess, names: GroupSessionNames, shelf: Shelf, entry: stored_failures.ListedFailure
    ) -> None:
        """Count a new entry. While a check is due, all that add to it wait, so that no flood outruns the eviction."""
        name, partition = entry.list_name(names, shelf), self._partitions[access.log]
        self._growths.put(name, growth := self._growths.get(name, _Growth()))
        growth.failures += 1
        growth.size_bytes += entry.size_bytes
        partition.added_bytes += entry.kept_bytes
        try:
            budget = await self._budget_bytes(access) or math.inf
            if not growth.is_due(shelf, access.limits) and CHECKS_PER_BOUND * partition.added_bytes < budget:
                return
            async with self._evicting:
                if growth.is_due(shelf, access.limits):
                    growth.failures = growth.size_bytes = 0
                    await self._evict_under(access, names, shelf, name.rpartition("~")[0])
                if CHECKS_PER_BOUND * partition.added_bytes >= budget:
                    await self._fit_budget(access, names)
            await self.record(access, names)
        except TrilogueError as error:
            logger.info("failed calls will be evicted later: %s", error)

    async def bound_lists(self, access: PartitionAccess, names: GroupSessionNames) -> None:
        async with self._evicting:
            for shelf in Shelf:
                await self._evict_under(access, names, shelf, all_lists(names, shelf))

    async def fit_budget(self, access: PartitionAccess, names: GroupSessionNames) -> None:
        async with self._evicting:
            await self._fit_budget(access, names)

    async def record(self, access: PartitionAccess, names: GroupSessionNames) -> None:
        calls, self._unrecorded = self._unrecorded, 0
        try:
            if calls:
                await kept_failures.record_drop(access, names, calls)
        except TrilogueError:
            self._unrecorded += calls
            raise

    async def _budget_bytes(self, access: PartitionAccess) -> int:
        """Return the *budget* of the failed calls, or 0 if there is no limit."""
        partition, now_s = self._partitions[access.log], asyncio.get_running_loop().time()
        if now_s > partition.budget_read_s + BUDGET_KNOWN_S:
            partition.budget_read_s = now_s
            partition.budget_bytes = (policy_in(await access.links.ask(access.log, dict, wire.Status())).keep_bytes + 1) // 2
        return partition.budget_bytes

    async def _fit_budget(self, access: PartitionAccess, names: GroupSessionNames) -> None:
        partition = self._partitions[access.log]
        partition.added_bytes = 0
        if budget := await self._budget_bytes(access):
            for excess in await partition.meter.excess(access, names.group, budget):
                await self._evict(access, names, excess, "as much as half of --keep-bytes allows of the calls")

    async def _evict_under(self, access: PartitionAccess, names: GroupSessionNames, shelf: Shelf, prefix: str) -> None:
        for bounds in [one async for one in access.named(prefix)]:
            excess = Excess(bounds, await _last_excess(access, shelf, bounds))
            await self._evict(access, names, excess, f"the newest {access.limits.listed_errors_max:,} calls")

    async def _evict(self, access: PartitionAccess, names: GroupSessionNames, excess: Excess, bound: str) -> None:
        (name, first_seq, _), upto = excess
        shelf = stored_failures.shelf_of(names, name)
        for after in range(first_seq - 1, upto, PAGE_ENTRIES):
            entries = await entries_in(access, SeqRange(name, after, min(upto, after + PAGE_ENTRIES)))
            if evicted := await _published(access, names, entries):
                lost = await _drop(access, names, shelf, [one.failure for one in evicted if names.has(one.failure.session)])
                if lost and shelf is Shelf.ERRORS:
                    self._unrecorded += lost
                    self._warn_of(evicted[-1].failure, bound)
                await access.history.trim(name, evicted[-1].seq + 1)
            if len(evicted) < len(entries):
                break

    def _warn_of(self, failure: stored_failures.ListedFailure, bound: str) -> None:
        kind = f"{class_of(failure.session)}.{failure.method or '?'} with {failure.error_type}"
        text = f"a partition keeps only {bound} that have failed in {kind}"
        self._warn(f"evicted {kind}", f"{text}, so older ones cannot be resumed: fix the error, or raise a TerminalError")


async def _last_excess(access: PartitionAccess, shelf: Shelf, bounds: SessionBounds) -> int:
    name, first_seq, last_seq = bounds
    failures_max, room_bytes = _bounds_of(shelf, access.limits)
    after = max(first_seq - 1, last_seq - failures_max)
    for upto in range(last_seq, after, -PAGE_ENTRIES) if room_bytes < math.inf else ():
        for entry in reversed(await entries_in(access, SeqRange(name, max(after, upto - PAGE_ENTRIES), upto))):
            room_bytes -= entry.failure.size_bytes
            if room_bytes < 0 and entry.seq < last_seq:
                return entry.seq
    return after


async def _published(access: PartitionAccess, names: GroupSessionNames, entries: Sequence[ListEntry]) -> list[ListEntry]:
    """Return the entries before the first recent one whose note may still be published."""
    since_us = await kept_failures.log_time_us(access, names) - PUBLISHED_WITHIN_US
    recent = [*{one.failure.session for one in entries if one.stored_at_us > since_us and names.has(one.failure.session)}]
    progress: dict[str, tuple[int, stored_failures.FailureNote | None]] = {}
    for page in batched(recent, PAGE_ACTORS, strict=False):
        for session, (_, body) in zip(page, await access.newest([*map(names.commits, page)]), strict=True):
            commit = commit_of(body) if body else HandlerCommit(0)
            progress[session] = commit.cursor, note_in(commit)

    def is_published(entry: ListEntry) -> bool:
        failure = entry.failure
        if entry.stored_at_us <= since_us or failure.session not in progress:
            return True
        cursor, note = progress[failure.session]
        return cursor >= failure.seq and (note is None or _is_after(note, _End(failure.seq, failure.failed_us)))

    return [*takewhile(is_published, entries)]


class _End(NamedTuple):
    seq: int
    failed_us: int


def _is_after(note: stored_failures.FailureNote, end: _End) -> bool:
    """Only a scheduled call, which has no seq, is ordered by the workers' clocks."""
    return note.seq > end.seq if note.seq and end.seq else note.continuation.failed_us > end.failed_us


async def _drop(
    access: PartitionAccess, names: GroupSessionNames, shelf: Shelf, failures: Sequence[stored_failures.ListedFailure]
) -> int:
    """Drop these failures, and return how many open errors that has taken."""
    ends = {one.session: _End(one.seq, one.failed_us) for one in failures}
    pages = batched(ends.items(), PAGE_ACTORS, strict=False)
    return sum([await _drop_upto(access, names, shelf, dict(page)) for page in pages])


async def _drop_upto(access: PartitionAccess, names: GroupSessionNames, shelf: Shelf, ends: Mapping[str, _End]) -> int:
    works: dict[str, int] = {}
    notes: dict[str, int] = {}
    origins: dict[str, _End] = {}
    found = await _notes_upto(access, names, shelf, ends)
    for session, dropped in found.items():
        for seq, note in dropped:
            notes[notes_of(names, session, shelf)] = seq + 1
            if last_chunk := manifest_of(note.work).last_seq:
                works[work_of(names, session, shelf)] = last_chunk + 1
            if shelf is Shelf.ERRORS and note.seq != note.continuation.seq:
                origins[session] = _End(note.seq, note.continuation.failed_us)
    actors = [ActorFailures(session) for session, dropped in found.items() if dropped and shelf is Shelf.ERRORS]
    await kept_failures.read_published(access, names, actors)
    if origins:
        await _drop_upto(access, names, Shelf.REFUSALS, origins)
    await trim_each(access, works)
    await trim_each(access, notes)
    return sum(len({note.continuation for _, note in found[one.session] if one.is_unattended(note)}) for one in actors)


async def _notes_upto(
    access: PartitionAccess, names: GroupSessionNames, shelf: Shelf, ends: Mapping[str, _End]
) -> dict[str, list[tuple[int, stored_failures.FailureNote]]]:
    """Return each actor's first notes with their seqs, up to that of its end. An actor may have far more than these."""
    actors = {notes_of(names, session, shelf): session for session in ends}
    extents = await access.history.seek(actors, datetime.fromtimestamp(0, UTC))
    unread = {name: one.first_available - 1 for name, one in extents.items()}
    found: dict[str, list[tuple[int, stored_failures.FailureNote]]] = {session: [] for session in ends}
    count = FIRST_READ_NOTES
    while spans := [SeqRange(name, after, min(after + count, extents[name].last_seq)) for name, after in unread.items()]:
        unread = {span.session: span.upto for span in spans if span.upto < extents[span.session].last_seq}
        passed: set[str] = set()
        async with aclosing(access.runs(*spans)) as runs:
            async for run in runs:
                session = actors[run.session]
                for seq, note in ((seq, unpack_note(body)) for seq, body in enumerate(run.bodies, run.first_seq) if body):
                    if session in passed or (note.kind == NoteKind.FAILED and _is_after(note, ends[session])):
                        passed.add(session)
                        unread.pop(run.session, None)
                    else:
                        found[session].append((seq, note))
        count = min(2 * count, PAGE_ENTRIES)
    for notes in found.values():
        while notes and notes[-1][1].kind != NoteKind.FAILED:  # Such a note may concern a failure that stays.
            notes.pop()
    return found
