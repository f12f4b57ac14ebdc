"""Judges a child's failure by what has become of its parent. Notes alone cannot: the child may fail last. Rules:

1. A run of the parent *holds* the child if its journal lacks the child's result. That is the parent's unfinished call, or the
   last failure of a chain that is not settled.
2. The child's failure is closed if that run has a stop.
3. If the parent has asked for the child's result, it is also closed if the parent has gone on without that result, or if the
   parent's own failure is closed or a refusal. A child that was only started stands for itself.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from trilogue.actors.protocol.layout import Layout
from trilogue.actors.runtime.tasks import for_each
from trilogue.client.commit_io import chunk_io
from trilogue.client.commit_io.kept_failures import published_failures, read_work
from trilogue.client.commit_io.partition_io import PartitionAccess, partitions_of_handler
from trilogue.client.parts import ClientParts
from trilogue.commits.commit import GroupSessionNames, HandlerCommit
from trilogue.commits.failures import ActorFailures, FailureNote, NoteKind, note_in
from trilogue.commits.long_calls import STOP, stop_of
from trilogue.durable.replay.continued_journals import unsuccessful_children
from trilogue.durable.replay.inline_form import journal_of
from trilogue.durable.replay.journal import CallJournal, Kind

PARENTS_AT_ONCE_MAX: Final = 32
GENERATIONS_MAX: Final = 64


class Holder(NamedTuple):
    """A run that holds a child (rule 1). `failure` is None if it is unfinished, or was resumed."""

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
        """Read the parents of these failures side by side, which is faster than on demand."""
        senders = {one.continuation.sender for one in failures}
        await for_each(senders, self._holders_of, PARENTS_AT_ONCE_MAX, ends_at_error=False)

    async def holder_of(self, actor: ActorFailures, failure: FailureNote) -> Holder | None:
        """Apply rule 1."""
        holders = await self._holders_of(failure.continuation.sender) or {}
        seqs = [*sorted(actor.seqs_of(failure.continuation), reverse=True), None]
        return next((holders[actor.session, seq] for seq in seqs if (actor.session, seq) in holders), None)

    async def is_closed(self, actor: ActorFailures, failure: FailureNote) -> bool:
        """Return whether a note closes the failure, or rule 2 or 3 does."""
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
    [actor] = await published_failures(access, names, [session])
    actor.add(filter(None, [note_in(commit)]))
    holders = _Holders()
    for chain in actor.chains():
        last, newest = actor.last_end(chain), actor.newest_failure(chain)
        if last is None or newest is None or last.kind == NoteKind.SETTLED or not last.has_children:
            continue
        if (work := await read_work(access, names, session, last)) is not None:
            has_stop = any(one.name == STOP for one in actor.signals_since(last))
            holder = Holder(actor, newest if actor.next_seq(newest) is None else None, has_stop)
            holders.update(_held_by(holder, journal_of(work.steps, work.entries), work.call_seqs))
    if commit.steps:
        if (logged := await chunk_io.journal_of(access, names, session, commit)) is None:
            return None
        holder = Holder(actor, None, not commit.steps_timer and stop_of(commit.cursor + 1) in commit.signals)
        holders.update(_held_by(holder, journal_of(commit.steps, logged), commit.call_seqs))
    return holders


def _held_by(holder: Holder, journal: CallJournal, call_seqs: Sequence[Any]) -> Iterator[tuple[tuple[str, int | None], Holder]]:
    for index, session, seq in unsuccessful_children(journal, call_seqs):
        is_asked = journal.get(Kind.HANDED, index) is None or journal.get(Kind.JOINED, index) is not None
        yield (session, seq), holder._replace(is_asked=is_asked, is_given_up=journal.has_given_up(index))
