"""Lists the open failures of actors' calls (``commits.failures``). No worker is needed.

The lists lead to the actors, and their notes decide. So the cost depends on the failures, and not on the number of actors.

A failed child needs no operator once its parent no longer wants it, as after a fallback. Notes alone cannot show that, because
the child may fail last. So the parent is read:

- A run of the parent *holds* the child if its journal lacks the child's result. That is the parent's unfinished call, or the
  last failure of a chain that is not settled.
- The child's failure is closed if that run has a stop.
- It is closed too if the parent has asked for the child's result, and has then gone on without it, refused its own call, or had
  its own failure closed. A child that was only started stands for itself.
"""

import asyncio
from collections.abc import AsyncGenerator, Collection, Iterable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from itertools import chain, islice, zip_longest
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.layout import Layout
from trilogue.actors.runtime.clocks import EPOCH, MICROSECOND, time_of
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io import chunk_io, kept_failures
from trilogue.client.commit_io.kept_failures import deletions_of, is_withdrawn, log_time_us
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, partitions_of_handler, with_all_partitions
from trilogue.client.parts import ClientParts
from trilogue.client.reading.bulk import SeqRange, SessionBounds
from trilogue.commits import failures as stored_failures
from trilogue.commits.commit import GroupSessionNames, HandlerCommit
from trilogue.commits.failures import ActorFailures, FailureNote, ListedFailure, NoteKind, Shelf, notes_of, unpack_listed
from trilogue.commits.long_calls import STOP, stop_of
from trilogue.durable.management.unfinished_calls import (
    FAILED,
    CallQuery,
    UnfinishedCall,
    calls_report,
    unfinished_calls,
)
from trilogue.durable.replay import continuing, recorder
from trilogue.durable.replay.journal import CallJournal, Kind

PARENTS_AT_ONCE_MAX: Final = 32
GENERATIONS_MAX: Final = 64
PAGE_ENTRIES: Final = 500


class Holder(NamedTuple):
    """A run that holds a child. `failure` is None if it is unfinished, or was resumed."""

    actor: ActorFailures
    failure: FailureNote | None
    has_stop: bool
    is_asked: bool = False  # Whether it has asked for the child's result.
    is_given_up: bool = False


_Holders = dict[tuple[str, int | None], Holder]
"""By the child's session and seq. The seq is None while the parent has not recorded it."""


class Parents:
    """Reads each parent once. The methods raise `Unavailable`."""

    def __init__(self, parts: ClientParts) -> None:
        self._parts = parts
        self._holders: dict[str, _Holders | None] = {}

    async def read(self, failures: Sequence[FailureNote]) -> None:
        senders = {one.continuation.sender for one in failures}
        await for_each(senders, self._holders_of, PARENTS_AT_ONCE_MAX, ends_at_error=False)

    async def holder_of(self, actor: ActorFailures, failure: FailureNote) -> Holder | None:
        holders = await self._holders_of(failure.continuation.sender) or {}
        seqs = [*sorted(actor.seqs_of(failure.continuation), reverse=True), None]
        return next((holders[actor.session, seq] for seq in seqs if (actor.session, seq) in holders), None)

    async def is_closed(self, actor: ActorFailures, failure: FailureNote) -> bool:
        """Return whether a note closes the failure, or its parent no longer wants it."""
        for _ in range(GENERATIONS_MAX):
            if actor.is_closed(failure):
                return True
            if await self._holders_of(failure.continuation.sender) is None:
                return False
            if (holder := await self.holder_of(actor, failure)) is None:
                return any(one.is_awaited for one in actor.failures_in(failure.continuation))
            if holder.has_stop or not holder.is_asked or holder.is_given_up or holder.failure is None:
                return holder.has_stop or (holder.is_asked and holder.is_given_up)
            if holder.failure.has_refused:
                return True
            actor, failure = holder.actor, holder.failure
        return False

    async def is_left_alone(self, actor: ActorFailures, failure: FailureNote) -> bool:
        """Return whether no run of the parent has asked for the child's result, or may still do so."""
        holder = await self.holder_of(actor, failure)
        return holder is None or (holder.failure is not None and not holder.is_asked)

    async def _holders_of(self, sender: str) -> _Holders | None:
        """Return None if the sender is no handler, or if a part of its journals is gone."""
        if not (sender.startswith("@") and "/" in sender):
            return None
        if sender not in self._holders:
            self._holders[sender] = await self._parts.links.across(partial(self._read_holders, sender))
        return self._holders[sender]

    async def _read_holders(self, sender: str, layout: Layout) -> _Holders | None:
        group, _, session = sender.removeprefix("@").partition("/")
        for partition in partitions_of_handler(sender, layout.partitions):
            access = PartitionAccess(self._parts, partition, layout)
            number, commit = await access.newest_commit(names := access.names_of(group), session)
            if number:
                return await _holders_in(access, names, session, commit)
        return None


async def _holders_in(
    access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit
) -> _Holders | None:
    [actor] = await kept_failures.published_failures(access, names, [session])
    actor.add(filter(None, [stored_failures.note_in(commit)]))
    holders = _Holders()
    for first in actor.chains():
        last, newest = actor.last_end(first), actor.newest_failure(first)
        if last is None or newest is None or last.kind == NoteKind.SETTLED or not last.has_children:
            continue
        if (work := await kept_failures.read_work(access, names, session, last)) is not None:
            has_stop = any(one.name == STOP for one in actor.signals_since(last))
            holder = Holder(actor, newest if actor.next_seq(newest) is None else None, has_stop)
            holders.update(_held_by(holder, recorder.journal_of(work.steps, work.entries), work.call_seqs))
    if commit.steps:
        if (logged := await chunk_io.journal_of(access, names, session, commit)) is None:
            return None
        holder = Holder(actor, None, not commit.steps_timer and stop_of(commit.cursor + 1) in commit.signals)
        holders.update(_held_by(holder, recorder.journal_of(commit.steps, logged), commit.call_seqs))
    return holders


def _held_by(holder: Holder, journal: CallJournal, call_seqs: Sequence[Any]) -> Iterator[tuple[tuple[str, int | None], Holder]]:
    for index, session, seq in continuing.unsuccessful_children(journal, call_seqs):
        is_asked = journal.get(Kind.HANDED, index) is None or journal.get(Kind.JOINED, index) is not None
        yield (session, seq), holder._replace(is_asked=is_asked, is_given_up=journal.has_given_up(index))


class OpenFailedCall(NamedTuple):
    """A failure that nothing continues."""

    group: str
    session: str
    note: FailureNote
    is_closed: bool = False
    size_bytes: int = 0  # 0 unless it was found through its list.
    is_settled: bool = False  # A continuation has ended its chain. Only `with_settled` finds these, which still take space.
    is_uncollected: bool = False  # Its parent has started it, and has ended without asking for its outcome.

    @property
    def kind(self) -> tuple[str, str, str]:
        return class_of(self.session), self.note.method, self.note.error_type

    def public(self, is_selected: bool = False) -> UnfinishedCall:
        """Return the form that `App.calls` returns. `is_selected` says that the query has named its error's type."""
        class_name, _, actor_id = self.session.partition("/")
        note, continuation = self.note, self.note.continuation
        return UnfinishedCall(
            class_name=class_name,
            id=actor_id,
            method=note.method,
            seq=note.seq or None,
            status=FAILED,
            waits_for=(),
            stored_at=time_of(continuation.at_us) if note.seq else None,
            due=None,
            queued=0,
            failed_at=time_of(continuation.failed_us),
            error_type=note.error_type,
            error=note.message,
            sender=continuation.sender,
            is_closed=self.is_closed,
            is_refusal=note.has_refused,
            _is_selected=is_selected,
        )


async def selected_calls(client: Client, query: CallQuery) -> list[UnfinishedCall]:
    """Return the calls of any status that the query selects, sorted by their sessions. Raises `Unavailable` or `Forbidden`."""
    if query.status != FAILED:
        return await unfinished_calls(client, query)
    return [one.public(query.error_type is not None) for one in fair_share(await open_failures(client, query), query.limit)]


async def listing_report(client: Client, query: CallQuery, limit: int) -> dict[str, Any]:
    """Return up to `limit` of the selected calls as `calls_report` does. A failed call also has its group."""
    query = replace(query, limit=limit + 1)
    if query.status != FAILED:
        return calls_report(await unfinished_calls(client, query), limit)
    failures = await open_failures(client, query)
    shown = calls_report([one.public() for one in fair_share(failures, limit)], limit)["calls"]
    return {"calls": [{**one, "group": query.classes[one["class"]]} for one in shown], "more": len(failures) > limit}


async def open_failures(client: Client, query: CallQuery, *, with_settled: bool = False) -> list[OpenFailedCall]:
    """Return the selected failures in no order.

    The `limit` applies to each kind in each partition, and prefers the newest. Closed calls do not count towards it.
    """

    async def of_partition(access: PartitionAccess, names: GroupSessionNames) -> list[OpenFailedCall]:
        lists = [one async for one in access.named(stored_failures.all_lists(names)) if one.first_seq <= one.last_seq]
        if not lists:
            return []
        return await PartitionFailures(access, names, query, await log_time_us(access, names), with_settled).read(lists)

    async def of_group(partitions: list[Partition]) -> list[list[OpenFailedCall]]:
        return await asyncio.gather(*(of_partition(*one) for one in partitions))

    found: list[OpenFailedCall] = []
    for group in dict.fromkeys(query.classes.values()):
        found += chain.from_iterable(await with_all_partitions(parts_of(client), group, of_group))
    return found


def fair_share(failures: Iterable[OpenFailedCall], limit: int | None) -> list[OpenFailedCall]:
    """Return up to `limit` failures, sorted by actor and time. The kinds take turns, so that no flood hides another kind."""
    by_kind: dict[tuple[bool, bool, tuple[str, ...]], list[OpenFailedCall]] = {}
    for one in sorted(failures, key=lambda one: -one.note.continuation.failed_us):
        by_kind.setdefault((one.is_closed, one.note.has_refused, one.kind), []).append(one)
    in_turns = filter(None, chain.from_iterable(zip_longest(*(by_kind[kind] for kind in sorted(by_kind)))))
    return sorted(islice(in_turns, limit), key=lambda one: (one.session, one.note.continuation.failed_us, one.note.seq))


def microseconds_of(time: datetime | timedelta, now_us: int) -> int:
    """Return a time, or the time of an age, in microseconds since 1970."""
    if isinstance(time, timedelta):
        return now_us - time // MICROSECOND
    return (time - EPOCH) // MICROSECOND


class PartitionFailures:
    def __init__(
        self, access: PartitionAccess, names: GroupSessionNames, query: CallQuery, now_us: int, with_settled: bool = False
    ) -> None:
        self._access = access
        self._names = names
        self._query = query
        self._now_us = now_us
        self._with_settled = with_settled
        self._since_us = 0 if query.since is None else microseconds_of(query.since, now_us)
        self._until_us = None if query.until is None else microseconds_of(query.until, now_us)
        self._actors: dict[str, ActorFailures] = {}
        self._notes_since_us = 0  # Earlier notes are not read, because a failure's notes follow its entry.
        self._whole: set[str] = set()  # The actors of which they were read after all.
        self._parents = Parents(access.parts)

    async def read(self, lists: Sequence[SessionBounds]) -> list[OpenFailedCall]:
        found: dict[tuple[str, int, int], OpenFailedCall] = {}
        for began_us, bounds in sorted([(await self._began_us(one), one) for one in lists]):
            self._notes_since_us = began_us
            unclosed: set[tuple[str, int, int]] = set()
            async with aclosing(self._pages(bounds)) as pages:
                async for entries in pages:
                    page = await self._open_among(entries)
                    found |= page
                    unclosed |= {key for key, one in page.items() if not one.is_closed}
                    if self._query.limit is not None and len(unclosed) >= self._query.limit:
                        break
        return [*found.values()]

    async def _began_us(self, bounds: SessionBounds) -> int:
        first = await kept_failures.entries_in(self._access, SeqRange(bounds.session, bounds.first_seq - 1, bounds.first_seq))
        return first[0].stored_at_us if first else 0

    async def _read_new(self, sessions: Collection[str]) -> None:
        new = {session: ActorFailures(session) for session in sessions}
        places = {notes_of(self._names, session, shelf): (actor, shelf) for session, actor in new.items() for shelf in Shelf}
        since = await self._access.history.seek(places, EPOCH + timedelta(microseconds=self._notes_since_us))
        for name, (actor, shelf) in places.items():
            actor.read_upto[shelf] = since[name].seq - 1
        await kept_failures.read_published(self._access, self._names, [*new.values()])
        self._actors |= new

    async def _read_whole(self, sessions: set[str]) -> None:
        """Also read the earlier notes of these actors, whose chains have earlier failures."""
        actors = [self._actors[session] for session in sessions - self._whole]
        for actor in actors:
            actor.read_upto = dict.fromkeys(Shelf, 0)
        await kept_failures.read_published(self._access, self._names, actors)
        self._whole |= sessions

    async def _pages(self, bounds: SessionBounds) -> AsyncGenerator[list[ListedFailure]]:
        name, first_seq, upto = bounds
        expired_us = self._now_us - stored_failures.shelf_of(self._names, name).kept_us
        while upto >= first_seq:
            span = SeqRange(name, max(first_seq - 1, upto - PAGE_ENTRIES), upto)
            entries = [unpack_listed(body) async for run in self._access.runs(span) for body in run.bodies if body]
            if not entries or not self._selects_kind(entries[0]):
                return
            yield [one for one in entries if one.failed_us > expired_us and self._selects(one)]
            upto = span.after

    def _selects_kind(self, entry: ListedFailure) -> bool:
        query = self._query
        is_of_class = query.classes.get(class_of(entry.session)) == self._names.group
        has_method = query.method in (None, entry.method) or not entry.method
        return is_of_class and has_method and query.error_type in (None, entry.error_type)

    def _selects(self, entry: ListedFailure) -> bool:
        is_in_time = self._since_us <= entry.failed_us and (self._until_us is None or entry.failed_us < self._until_us)
        return is_in_time and self._names.has(entry.session) and self._query.may_see(self._names.group, entry.session)

    async def _open_among(self, entries: Sequence[ListedFailure]) -> dict[tuple[str, int, int], OpenFailedCall]:
        actors = self._actors
        await self._read_new({one.session for one in entries if one.session not in actors})
        unpublished = {one.session for one in entries if (one.seq, one.failed_us) not in actors[one.session].by_time}
        await kept_failures.read_failures(self._access, self._names, [actors[session] for session in unpublished])
        notes, settled = {}, {}
        sizes = {(one.session, one.seq, one.failed_us): one.kept_bytes for one in entries}
        for entry in entries:
            actor = actors[entry.session]
            note = actor.by_time.get((entry.seq, entry.failed_us))
            if note is None or self._query.method not in (None, note.method):
                continue
            if actor.next_seq(note) is None:
                notes[entry.session, entry.seq, entry.failed_us] = actor, note
            elif self._with_settled and actor.is_settled(note):
                settled[entry.session, entry.seq, entry.failed_us] = note
        await self._read_whole({actor.session for actor, note in notes.values() if note.seq != note.continuation.seq})
        deletions = await deletions_of(self._access, self._names, {actor.session for actor, _ in notes.values()})
        for key, (actor, note) in [*notes.items()]:  # No worker may have erased these yet.
            if await is_withdrawn(self._access, self._names, actor, note.continuation, deletions[actor.session]):
                del notes[key]
        await self._parents.read([note for actor, note in notes.values() if not actor.is_closed(note)])
        group = self._names.group
        found = {key: OpenFailedCall(group, key[0], note, False, sizes[key], is_settled=True) for key, note in settled.items()}
        for key, (actor, note) in notes.items():
            is_closed = await self._parents.is_closed(actor, note)
            is_uncollected = note.is_started and not is_closed and await self._parents.is_left_alone(actor, note)
            found[key] = OpenFailedCall(group, actor.session, note, is_closed, sizes[key], is_uncollected=is_uncollected)
        return found
