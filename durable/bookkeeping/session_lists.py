"""The lists of a group's sessions that need attention, in one partition.

A list is an internal session whose messages are names of sessions. It only *points* to them, and their commits decide. For
example, the commit that parks `Order/1` also appends that name to the list of parked sessions. A retry leaves the entry, which
is then *obsolete*: readers pass over it, and a later *review* trims it.

**Suspended actors** are listed by the worker before it writes the checkpoint that omits them. Once many entries are obsolete or
repeated, a review appends the others again and trims the list, so its length follows the number of suspended actors.

- *Completeness.* A checkpoint without `Checkpoint.listed_since` is from a worker that listed nothing. The list is complete if
  that has never happened, or if a *scan* of all actors has begun since, and has listed the suspended ones. Until then, readers
  scan too. A scan finds only actors.
- A review wakes the actors whose suspension is unverified (``commits.long_calls``). It looks only at those that a scan has
  found, or that are listed under another sender's name.

**Unreceived signals** are those whose call has ended without them, or whose value has not fitted a wait. The commit that drops
them sends them to the actor's session of reports, and then the actor's name to the list, so each is reported exactly once.
Forgetting an actor erases its reports. A later report *settles* a signal that a continuation has inherited, or a refused one
whose question has got another answer: an operator who acted on such a signal would repeat the call's work.
"""

import asyncio
import math
import secrets
from collections import Counter
from collections.abc import AsyncGenerator, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from datetime import timedelta
from functools import partial
from itertools import batched, chain
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import HistoryTrimmed, Unavailable
from trilogue.actors.protocol.format.records import ERASED
from trilogue.actors.protocol.ids import sender_id_of, sender_of
from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND, wall_us
from trilogue.client.commit_io.amending import CommitConflict, NumberedCommit, amend_commit
from trilogue.client.commit_io.partition_io import PartitionAccess, retry_forever
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.commit import SIGNALLED, GroupSessionNames, HandlerCommit, Parked, pack, unpack
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.long_calls import Unreceived
from trilogue.durable.bookkeeping.checkpoints import ALWAYS_LISTED, Checkpoint, checkpoint_of

OVERDUE_US: Final = 10_000_000
PAGE_SESSIONS: Final = 500
"""This many sessions are read at a time, so that decoding them does not block the event loop for long."""
SAMPLE_ENTRIES: Final = 16
OBSOLETE_SHARE_MAX: Final = 0.25
_SENDER: Final = "idle"
KEPT_FOR: Final = timedelta(days=7)
LISTED_MAX: Final = 10_000  # For each partition.


async def commits_of(access: PartitionAccess, names: GroupSessionNames, sessions: Sequence[str]) -> dict[str, HandlerCommit]:
    """Return the newest commit of each session that has one. Pass at most `PAGE_SESSIONS` sessions."""
    newest = await access.newest([*map(names.commits, sessions)])
    return {session: commit_of(body) for session, (_, body) in zip(sessions, newest, strict=True) if body is not None}


async def each_commit(
    access: PartitionAccess, names: GroupSessionNames, sessions: Iterable[str]
) -> AsyncGenerator[tuple[str, HandlerCommit]]:
    for page in batched(sessions, PAGE_SESSIONS, strict=False):
        for item in (await commits_of(access, names, page)).items():
            yield item


class SessionList(NamedTuple):
    access: PartitionAccess
    names: GroupSessionNames
    name: str

    async def seqs(self) -> range:
        position = (await self.access.history.seek([self.name], EPOCH))[self.name]
        return range(position.first_available, position.last_seq + 1)

    async def entries(self, seqs: range, except_by: str | None = None) -> AsyncGenerator[tuple[str, int]]:
        async for run in self.access.runs(SeqRange(self.name, seqs.start - 1, seqs.stop - 1)):
            for seq, body in enumerate(run.bodies if sender_of(run.sender_id) != except_by else (), run.first_seq):
                if self.names.has(session := body.decode()):
                    yield session, seq

    async def sessions(self, seqs: range, except_by: str | None = None) -> dict[str, int]:
        return {session: seq async for session, seq in self.entries(seqs, except_by)}

    async def first(self, entries_max: int | None = None) -> tuple[list[str], bool]:
        """Return the sessions of the first entries, and whether those are all."""
        while True:
            seqs = await self.seqs()
            found = await self.sessions(seqs[:entries_max])
            if not seqs or (await self.seqs()).start == seqs.start:  # Otherwise a review has moved the entries meanwhile.
                return [*found], seqs[:entries_max] == seqs


async def may_need_attention(access: PartitionAccess, names: GroupSessionNames, prefixes: Iterable[str]) -> set[str]:
    """Return at least the parked sessions, and the suspended ones with these prefixes that the newest checkpoint omits."""
    parked = await noted_as_parked(access, names)
    _, is_complete = await _completeness(access, names)
    if is_complete:
        suspended, _ = await SessionList(access, names, names.suspended).first()
    else:
        suspended = await _scanned(access, names, prefixes)
    return {*parked, *suspended}


# ------------------------------------------------------------------ parked sessions


async def _parked_among(access: PartitionAccess, names: GroupSessionNames, sessions: Iterable[str]) -> dict[str, Parked]:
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
    head = (await access.heads([names.parked]))[names.parked]
    return await SessionList(access, names, names.parked).sessions(range(1, head + 1))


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
    parked = await _parked_among(access, names, noted)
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
    for session, parked in (await _parked_among(access, names, await noted_as_parked(access, names))).items():
        if parked.awaits_code and parked.retry_us != SIGNALLED:  # A stop has made that attempt due already.
            with suppress(CommitConflict):
                await amend_commit(access, names, session, partial(_retried, parked))
        elif parked.may_be_fixed:
            with suppress(CommitConflict):
                await amend_commit(access, names, session, partial(_due_now, parked))


async def _retried(parked: Parked, newest: NumberedCommit) -> HandlerCommit | None:
    return newest.commit.retried() if newest.commit.parked == parked else None


# ------------------------------------------------------------------ suspended actors


class SuspendedList:
    def __init__(self, access: PartitionAccess, names: GroupSessionNames) -> None:
        self._access = access
        self._names = names
        self._list = SessionList(access, names, names.suspended)
        self._sender: tuple[str, int] | None = None  # (id, next n). The stores remember every sender, so it is reused.
        self._reviewed_heads: dict[str, int] = {}
        self._distinct: int | None = None  # How many sessions the list had when it was last read.
        self._verified_before = 0  # The unverified suspensions of the entries before this seq have been woken.

    async def add(self, sessions: Sequence[str]) -> None:
        """Append the sessions. During an outage, wait for the system."""
        size = min(PAGE_SESSIONS, self._access.limits.run_messages_max)
        for page in batched(sessions, size, strict=False):
            await retry_forever(partial(self._append, [session.encode() for session in page]))

    async def _append(self, bodies: list[bytes]) -> None:
        sender_id, n = self._sender or (sender_id_of(_SENDER, secrets.token_hex(16)), 1)
        self._sender = None  # Its next number is unknown unless this write succeeds.
        if (await self._access.write_run(self._names.suspended, sender_id, n, bodies)).code:
            raise Unavailable(f"a write to {self._names.suspended} was refused")
        self._sender = sender_id, n + len(bodies)

    async def review(self) -> None:
        """Verify, shorten and complete the list, unless the group has been idle. What fails is left to the next review."""
        heads = await self._access.heads([self._names.checkpoints, self._names.suspended])
        if heads != self._reviewed_heads:
            if heads[self._names.suspended] and (entries := await self._list.seqs()):
                unread = range(max(entries.start, self._verified_before), entries.stop)
                await self._wake_unverified(await self._list.sessions(unread, _SENDER))
                self._verified_before = entries.stop
                await self._shorten(entries)
            if await self._complete():
                self._reviewed_heads = heads

    async def _wake_unverified(self, sessions: Iterable[str]) -> None:
        access, names = self._access, self._names
        for page in batched(sessions, PAGE_SESSIONS, strict=False):
            commits = await commits_of(access, names, page)
            if found := [key for key, one in commits.items() if one.suspension and not one.suspension.is_verified]:
                await asyncio.gather(*(access.wake(names, session, wall_us()) for session in found))

    async def _shorten(self, entries: range) -> None:
        access, names = self._access, self._names
        if self._distinct is None:
            self._distinct = len(await self._list.sessions(entries))
        if len(entries) > 2 * self._distinct or await self._obsolete_share(entries) > OBSOLETE_SHARE_MAX:
            kept = await _unfinished_among(access, names, await self._list.sessions(entries))
            await self.add(kept)
            await access.history.trim(names.suspended, entries.stop)
            self._distinct = len(kept)

    async def _obsolete_share(self, entries: range) -> float:
        seqs = entries[:: math.ceil(len(entries) / SAMPLE_ENTRIES)]
        sample = [session for seq in seqs for session in await self._list.sessions(range(seq, seq + 1))]
        return 1 - len(await _unfinished_among(self._access, self._names, sample)) / len(seqs)

    async def _complete(self) -> bool:
        """Scan if that is needed, and return whether the list is complete."""
        access, names = self._access, self._names
        checkpoint, is_complete = await _completeness(access, names)
        if is_complete or not checkpoint.listed_since:
            return is_complete
        found = await _scanned(access, names, (one[:-1] for one in checkpoint.patterns if one.endswith("/*")))
        await self._wake_unverified(found)
        await self.add(found)
        await access.history.trim(names.scans, await access.note(names.scans, pack(checkpoint.listed_since)))
        return True


async def _completeness(access: PartitionAccess, names: GroupSessionNames) -> tuple[Checkpoint, bool]:
    (_, body), (_, scan) = await access.newest([names.checkpoints, names.scans])
    checkpoint = checkpoint_of(body, 0)
    return checkpoint, checkpoint.listed_since == ALWAYS_LISTED or scan == pack(checkpoint.listed_since)


async def _unfinished_among(access: PartitionAccess, names: GroupSessionNames, sessions: Iterable[str]) -> list[str]:
    return [session async for session, commit in each_commit(access, names, sessions) if commit.steps]


async def _scanned(access: PartitionAccess, names: GroupSessionNames, prefixes: Iterable[str]) -> list[str]:
    found, page = list[str](), list[str]()
    for prefix in prefixes:
        async with aclosing(access.named(prefix, reserved=False)) as sessions:
            async for bounds in sessions:
                page.append(bounds.session)
                if len(page) == PAGE_SESSIONS:
                    found += await _unfinished_among(access, names, page)
                    page = []
    return found + await _unfinished_among(access, names, page)


# ------------------------------------------------------------------ unreceived signals


async def read_reports(
    access: PartitionAccess, names: GroupSessionNames, entries_max: int | None
) -> list[tuple[str, int, Unreceived]]:
    """Return (actor, time of the report, signal) for the newest entries of the list."""
    listed = (await access.history.seek([names.unreceived_list], KEPT_FOR))[names.unreceived_list]
    after = max(listed.seq - 1, listed.last_seq - (entries_max or LISTED_MAX))
    if not (counts := await _actors_in(access, names, after, listed.last_seq)):
        return []
    actors = {names.unreceived_signals(actor): actor for actor in counts}
    heads = await access.heads(actors)
    spans = (SeqRange(name, max(0, head - counts[actors[name]]), head) for name, head in heads.items())
    found: dict[tuple[str, int, str, bool], list[tuple[str, int, Unreceived]]] = {}
    async for run in access.runs(*spans):
        for fields in chain.from_iterable(map(unpack, filter(None, run.bodies))):
            one = Unreceived(*fields[: len(Unreceived._fields)])
            key = run.session, one.seq, one.name, bool(one.refusal)
            if one.is_settled:
                found.pop(key, None)
            else:
                found.setdefault(key, []).append((actors[run.session], run.stored_at_us, one))
    return [*chain.from_iterable(found.values())]


async def trim_reports(access: PartitionAccess, names: GroupSessionNames, entries_max: int = LISTED_MAX) -> None:
    """Trim the reports that are older than `KEPT_FOR`, and the oldest beyond `entries_max`."""
    history, name = access.history, names.unreceived_list
    listed = (await history.seek([name], KEPT_FOR))[name]
    if (before := max(listed.seq, listed.last_seq + 1 - entries_max)) <= listed.first_available:
        return
    last = [run.stored_at_us async for run in access.runs(SeqRange(name, before - 2, before - 1))]
    reports = map(names.unreceived_signals, await _actors_in(access, names, listed.first_available - 1, before - 1))
    for session, position in (await history.seek(reports, EPOCH + (max(last, default=0) + 1) * MICROSECOND)).items():
        if position.seq > position.first_available:
            await history.trim(session, position.seq)
    await history.trim(name, before)


async def _actors_in(access: PartitionAccess, names: GroupSessionNames, after: int, upto: int) -> Counter[str]:
    entries = SessionList(access, names, names.unreceived_list).entries(range(after + 1, upto + 1))
    return Counter([session async for session, _ in entries])
