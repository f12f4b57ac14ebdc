"""Deletes those of an actor's large values (``value_store``) to which nothing refers. A value stays while

- a message of the actor has its reference, or an unfinished call or a schedule may have it;
- it is the outcome of an unfinished call, or an outcome in the newest commit, the archive or the kept outcomes;
- a *holder* has its reference: the handler that has yet to send the call, or that has the outcome in its journal;
- it has an open lease. Each call that refers to the value ends one lease, and the others expire;
- a kept failure has it as its arguments, a holder's kept journal has it, or it is the outcome of a settled chain.

A reference moves from a holder to a message to a timer, and from a commit to the archive or a kept failure. A review reads
these places in that order, so it cannot miss a moving reference. It writes nothing but deletions, so it works on a full disk.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from trilogue.actors.protocol.errors import HistoryTrimmed, Unavailable, UsageError
from trilogue.actors.protocol.format.handler_sessions import archived_results, class_of, values_marker, values_of
from trilogue.actors.protocol.format.records import Run
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, check_session, sender_id_of
from trilogue.client.commit_io.chunk_io import journal_of, with_timers
from trilogue.client.commit_io.kept_failures import erase_copies, failures_of, read_work
from trilogue.client.commit_io.partition_io import PartitionAccess, access_to, partitions_of_handler
from trilogue.client.connection.routes import Divided
from trilogue.client.direct.value_store import ValueHeader, ValueNote, ValueUse, header_at
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SessionBounds
from trilogue.commits.calls.large_values import ref_of_body, refs_of_outcomes_in
from trilogue.commits.commit import GroupSessionNames, HandlerCommit, pack, unpack
from trilogue.commits.failures import GRACE_US, FailureNote, notes_of

PAGE_VALUES_MAX: Final = 32
"""How many values are reviewed concurrently."""
PAGE_MESSAGES_MAX: Final = 256

type Waiting = dict[bytes, set[int]]
"""By a value's digest: the seqs of the unhandled messages that refer to it."""


class KeptValues(NamedTuple):
    """By the digests of values: the session of the notes that keep each, and the seq of its last note."""

    own: dict[bytes, tuple[str, int]]  # The arguments of the actor's failed calls, and the outcomes of its settled chains.
    held: dict[bytes, tuple[str, int]]  # The outcomes of other actors in its kept journals.


async def kept_values(access: PartitionAccess, names: GroupSessionNames, session: str, now_us: int) -> KeptValues:
    """Return the values that one actor's notes and work keep."""
    actor, found = await failures_of(access, names, session), KeptValues({}, {})

    def place(note: FailureNote) -> tuple[str, int]:
        return notes_of(names, session, note.shelf), actor.read_upto[note.shelf]

    for note in filter(None, map(actor.last_end, actor.chains())):
        found.own.update((ref.digest, place(note)) for ref in refs_of_outcomes_in(note.outcome or b""))
    for note in actor.by_time.values():
        if not note.is_kept(now_us - GRACE_US):
            continue
        if note.arguments_digest:
            found.own[note.arguments_digest] = place(note)
        if note.has_large_outcomes and (work := await read_work(access, names, session, note)) is not None:
            found.held.update((ref.digest, place(note)) for ref in work.large_outcomes())
    return found


class KeptValuesCache:
    """Reads each actor's `KeptValues` once. The reading must follow that of the places from which references move there."""

    def __init__(self, now_us: int) -> None:
        self._now_us = now_us
        self._lock = asyncio.Lock()
        self._found: dict[tuple[str, int], KeptValues] = {}

    async def of(self, access: PartitionAccess, names: GroupSessionNames, session: str, commit_number: int) -> KeptValues:
        """Return what the actor keeps, as it was after its commit with this number, or later."""
        key = names.commits(session), commit_number
        async with self._lock:
            if key not in self._found:
                self._found[key] = await kept_values(access, names, session, self._now_us)
        return self._found[key]


class Referrer(NamedTuple):
    session: str
    seq: int


TEMPORARY: Final = Referrer("", 0)
"""Stands for a lease, a holder or an unfinished call."""


class NotedValue(NamedTuple):
    """A stored value, with its notes and their log times. It has no notes until it is whole."""

    bounds: SessionBounds
    header: ValueHeader
    notes: list[tuple[ValueNote, int]]

    def seqs(self, use: ValueUse) -> set[int]:
        return {note.seq for note, _ in self.notes if note.use == use}

    def is_leased(self, waiting: Collection[int], now_us: int) -> bool:
        """Check the leases. A call does not say which lease it ends, so the longest of the concurrent ones counts."""
        open_leases = 0
        end_us = 0
        calls: set[int] = set()
        for note, at_us in self.notes:
            if note.use == ValueUse.LEASE:
                if not open_leases or at_us > end_us:
                    open_leases = end_us = 0
                open_leases += 1
                end_us = max(end_us, at_us + note.lease_s * 1_000_000)
            elif note.use == ValueUse.ARGUMENTS and note.seq not in calls:
                calls.add(note.seq)
                open_leases = max(0, open_leases - 1)
        return open_leases > len({*waiting} - calls) and now_us < end_us


async def classes_with_values(access: PartitionAccess, classes: Collection[str]) -> list[str]:
    """Return those classes that have ever had a large value in the partition. This takes one request, and no listing."""
    markers = {values_marker(name, access.partition, access.layout.partitions): name for name in classes}
    return [markers[marker] for marker, head in (await access.heads(markers)).items() if head]


def value_pages(access: PartitionAccess, prefix: str) -> AsyncGenerator[list[SessionBounds]]:
    return access.with_messages(prefix, PAGE_VALUES_MAX)


class ValueReview:
    """Reviews values in one partition. `groups` must include the one that runs their actors, if that exists.

    Attributes:
        removed: The waiting calls that were just erased or deleted. No worker will end their leases.
        honours_leases: False if calls that are under way need not find their values.
    """

    def __init__(self, access: PartitionAccess, groups: Collection[str], *, honours_leases: bool = True) -> None:
        self.access = access
        self.groups = [*map(access.names_of, groups)]
        self.removed: Waiting = {}
        self.honours_leases = honours_leases

    async def free_all(self, prefix: str) -> None:
        async with aclosing(value_pages(self.access, prefix)) as pages:
            async for page in pages:
                await self.free(page)

    async def free(self, page: Sequence[SessionBounds]) -> dict[str, Referrer]:
        """Delete the values to which nothing refers, and return what keeps the others, by their sessions."""
        by_actor: dict[str, list[NotedValue]] = {}
        for value in await asyncio.gather(*map(self._load, page)):
            if value is not None:
                by_actor.setdefault(value.header.actor, []).append(value)
        found = await asyncio.gather(*(_ActorReview(self, actor).free(values) for actor, values in by_actor.items()))
        return {name: referrer for kept in found for name, referrer in kept.items()}

    async def _load(self, bounds: SessionBounds) -> NotedValue | None:
        if (header := await header_at(self.access.history, bounds.session, bounds.first_seq - 1)) is None:
            return None
        notes = [
            (ValueNote(*unpack(body)[: len(ValueNote._fields)]), run.stored_at_us)
            async for run in _runs(self.access, bounds.session, bounds.first_seq + header.pieces, bounds.last_seq)
            for body in run.bodies
        ]
        return NotedValue(bounds, header, notes)


class _GroupCommit(NamedTuple):
    names: GroupSessionNames
    number: int
    commit: HandlerCommit


class _ActorReview:
    def __init__(self, review: ValueReview, actor: str) -> None:
        self._review = review
        self._access = review.access
        self._actor = actor
        self._commits: list[_GroupCommit] = []
        self._cursor = 0

    async def free(self, values: list[NotedValue]) -> dict[str, Referrer]:
        access, actor = self._access, self._actor
        now_us, first_seq, _, _ = (await access.history.seek([actor], timedelta(0)))[actor]
        failures = KeptValuesCache(now_us)
        held = await asyncio.gather(*(_holder_of(access, value, now_us, failures) for value in values))
        await self.load_commits()
        deleted_upto = (await access.history.extent(actor)).deleted_upto
        found = await asyncio.gather(*(self._noted_referrer(value, first_seq, deleted_upto) for value in values))
        kept = {one.bounds.session: referrer for one, referrer in zip(values, found, strict=True) if referrer}
        if len(kept) == len(values):
            return kept
        waiting = await self.waiting()
        try:
            scheduled = await self._scheduled()
        except Unavailable, UsageError:  # Timers that are changing or lost must not hold up the review of other actors.
            return {one.bounds.session: TEMPORARY for one in values}
        in_failures: dict[bytes, tuple[str, int]] = {}
        for names, number, _ in self._commits:
            in_failures |= (await failures.of(access, names, actor, number)).own
        for value, holder in zip(values, held, strict=True):
            name, digest = value.bounds.session, value.header.digest
            if digest in waiting:
                kept.setdefault(name, Referrer(actor, max(waiting[digest])))
            elif digest in scheduled:
                kept.setdefault(name, scheduled[digest])
            elif digest in in_failures:
                kept.setdefault(name, Referrer(*in_failures[digest]))
            elif holder is not None:
                kept.setdefault(name, holder)
            elif self._review.honours_leases and value.is_leased(self._review.removed.get(digest, ()), now_us):
                kept.setdefault(name, TEMPORARY)
        unused = (one.bounds for one in values if one.bounds.session not in kept)
        await asyncio.gather(*(access.delete(bounds.session, bounds.last_seq) for bounds in unused))
        return kept

    async def load_commits(self) -> None:
        for names in self._review.groups:
            self._commits.append(_GroupCommit(names, *await self._access.newest_commit(names, self._actor)))
        self._cursor = min((one.commit.cursor for one in self._commits), default=0)

    async def waiting(self) -> Waiting:
        """Find the references in the messages that no worker may have noted yet."""
        waiting: Waiting = {}
        head = (await self._access.heads([self._actor]))[self._actor]
        async for run in _runs(self._access, self._actor, self._cursor, head):
            for seq, body in enumerate(run.bodies, run.first_seq):
                if (ref := ref_of_body(body)) is not None:
                    waiting.setdefault(ref.digest, set()).add(seq)
        return waiting

    async def _scheduled(self) -> dict[bytes, Referrer]:
        scheduled = {}
        for names, number, commit in self._commits:
            for _, body in (await with_timers(self._access, names, self._actor, commit)).timers.values():
                if (ref := ref_of_body(body)) is not None:
                    scheduled[ref.digest] = Referrer(names.commits(self._actor), number)
        return scheduled

    async def _noted_referrer(self, value: NotedValue, first_seq: int, deleted_upto: int) -> Referrer | None:
        """Check the messages and outcomes of the calls that the notes name. `first_seq` is the first untrimmed message."""
        for seq in sorted(value.seqs(ValueUse.ARGUMENTS), reverse=True):
            if seq >= first_seq:
                messages = await self._access.history.left(self._actor, seq - 1, seq)
                if not messages or value.header.digest in messages[0].body:  # If it was just trimmed, the next review decides.
                    return Referrer(self._actor, seq)
            is_trimmed = deleted_upto < seq < first_seq
            if any(seq > commit.cursor and (is_trimmed or commit.has_begun(seq)) for _, _, commit in self._commits):
                return TEMPORARY
        for group in self._commits if value.seqs(ValueUse.RESULT) else ():
            if (referrer := await self._outcome_referrer(value, *group)) is not None:
                return referrer
        return None

    async def _outcome_referrer(
        self, value: NotedValue, names: GroupSessionNames, number: int, commit: HandlerCommit
    ) -> Referrer | None:
        access, digest = self._access, value.header.digest
        last_call = max(value.seqs(ValueUse.RESULT))
        if last_call > commit.cursor:
            return TEMPORARY
        if any(digest in outcome for outcome in commit.results.values()):
            return Referrer(names.commits(self._actor), number)
        archive, kept = names.results(self._actor), names.kept_outcomes(self._actor)
        written_us = min(at_us for note, at_us in value.notes if note.use == ValueUse.RESULT)
        since = (await access.history.seek([archive], datetime.fromtimestamp(written_us // 1_000_000, UTC)))[archive]
        async with aclosing(_runs(access, archive, since.seq - 1, since.last_seq)) as runs:
            async for run in runs:
                if any(digest in body for body in run.bodies):
                    return Referrer(archive, run.first_seq)
                if max(archived_results(run.bodies[-1]), default=0) > last_call:
                    break
        after = 0
        while (head := (await access.heads([kept]))[kept]) > after:  # Their own review may move an outcome beyond the head.
            async with aclosing(_runs(access, kept, after, head)) as runs:
                async for run in runs:
                    if any(digest in body for body in run.bodies):
                        return Referrer(kept, run.first_seq)
            after = head
        return None


async def _holder_of(access: PartitionAccess, value: NotedValue, now_us: int, failures: KeptValuesCache) -> Referrer | None:
    """Check holders and kept failures. A running call commits an outcome only with its next step, so it holds a recent one."""
    digest = value.header.digest
    for (holder, use), at_us in {(note.holder, note.use): at_us for note, at_us in value.notes if note.holder}.items():
        group, _, session = holder.removeprefix("@").partition("/")
        for partition in partitions_of_handler(holder, access.layout.partitions):
            there = PartitionAccess(access.parts, partition, access.layout)
            names = there.names_of(group)
            number, commit = await there.newest_commit(names, session)
            if use == ValueUse.LEASE:
                if digest in pack(commit.parked) or await _is_unsent(access, value.header, holder, commit):
                    return TEMPORARY
                continue
            if commit.steps:
                if now_us < at_us + 1000 * access.limits.result_lease_ms:
                    return TEMPORARY
                entries = await journal_of(there, names, session, commit)
                if entries is None or any(digest in entry for entry in (*commit.steps.values(), *entries)):
                    return TEMPORARY
            if (place := (await failures.of(there, names, session, number)).held.get(digest)) is not None:
                return Referrer(*place)
    return None


async def _is_unsent(access: PartitionAccess, header: ValueHeader, holder: str, commit: HandlerCommit) -> bool:
    """Return whether the commit has an unstored call with this value. An idle handler's commit also has its stored sends."""
    for target, identity, first_n, bodies in commit.sends:
        if target == header.actor and any(header.digest in body for body in bodies):
            sender_id = sender_id_of(holder, f"{identity:0{OUTBOX_ID_HEX_DIGITS}x}")
            if await access.last_number(target, sender_id) < first_n + len(bodies) - 1:
                return True
    return False


async def _runs(access: PartitionAccess, session: str, after: int, upto: int) -> AsyncGenerator[Run]:
    while after < upto:
        try:
            runs, _ = await access.history.page(session, after, min(upto - after, PAGE_MESSAGES_MAX))
        except HistoryTrimmed as trimmed:
            after = trimmed.first_available - 1
            continue
        for run in runs:
            yield run
        after = runs[-1].first_seq + len(runs[-1].bodies) - 1 if runs else upto


async def review_for(access: PartitionAccess, session: str, *, honours_leases: bool = True) -> ValueReview | None:
    """Return a review that covers all groups, or None if the session cannot have large values."""
    if "/" not in session or not await classes_with_values(access, [class_of(session)]):
        return None
    return ValueReview(
        access, [group for group, exists in (await access.groups()).items() if exists], honours_leases=honours_leases
    )


@asynccontextmanager
async def freeing_values(parts: ClientParts, session: str, seq: int | None = None) -> AsyncIterator[None]:
    """Delete the values and copies of what the block removes, or of `seq` alone. A restricted token leaves that to workers."""

    async def prepare(_: object) -> ValueReview | None:
        if parts.links.routes.trust.rights is not None:
            return None
        review = await review_for(access_to(parts, session), session)
        if review is not None:
            actor = _ActorReview(review, session)
            await actor.load_commits()
            review.removed = await actor.waiting()
        return review

    review = await parts.links.across(prepare) if "/" in check_session(session) else None
    yield
    await erase_copies(parts, session, seq)
    if review is not None:
        with suppress(Unavailable, Divided):  # The block has taken effect, and the workers free what remains.
            await review.free_all(values_of(session))
