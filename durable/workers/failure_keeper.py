"""Executes the dispatcher's effects for failed calls (``rules.failed_events``)."""

import asyncio
from functools import partial
from typing import Final

from trilogue.actors.protocol.errors import TerminalError
from trilogue.actors.protocol.ids import is_handler_id, sender_of
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.commit_io import kept_failures, resuming
from trilogue.client.commit_io.kept_failures import (
    NotesCache,
    check_published,
    check_written,
    is_withdrawn,
    keep_work,
    publish,
    removals_of,
)
from trilogue.client.commit_io.partition_io import PartitionAccess, retry_forever, with_partition_for
from trilogue.client.direct.value_store import ValueNote, ValueUse
from trilogue.client.parts import ClientParts
from trilogue.commits.calls.call_messages import unpack_call
from trilogue.commits.calls.continuations import Choice, FailedChild, choice_in, without_continuation
from trilogue.commits.calls.large_values import ref_of_outcome
from trilogue.commits.commit import GroupSessionNames, pack
from trilogue.commits.failures import GRACE_US, ActorFailures, FailureNote, NoteKind, note_in, state_digest_of
from trilogue.commits.long_calls import STOP
from trilogue.durable.bookkeeping.failure_eviction import FloodGuard, Warn
from trilogue.durable.bookkeeping.kept_outcomes import KeptOutcome, find_kept, of_chain
from trilogue.durable.replay.continuing import afresh, continued, may_start_afresh, stored_form
from trilogue.durable.replay.recorder import journal_of
from trilogue.durable.workers.awaiting.left_children import abandon_children
from trilogue.durable.workers.rules.effects import CloseFailuresEffect, FindChainEffect, KeepFailureEffect, PublishNoteEffect
from trilogue.durable.workers.rules.failed_events import InheritedWork, ResumedLongAgo, called_off, lost_chain, without_chain

WRITERS_MAX: Final = 32  # Each has a sender id, which the sessions remember forever.


class FailureKeeper:
    """Serves all partitions of a worker. Each method takes the partition that has the effect's session now."""

    def __init__(self, warn: Warn) -> None:
        self.floods = FloodGuard(warn)
        self._writers = asyncio.Semaphore(WRITERS_MAX)
        self._notes = NotesCache(ActorFailures)

    async def keep(self, effect: KeepFailureEffect, access: PartitionAccess, names: GroupSessionNames) -> FailureNote:
        session = effect.handled.session
        async with self._writers:
            note, entry = await keep_work(access, names, session, effect.ended, effect.handled.number)
        await check_written(access, names, session, note, effect.handled.number)
        await self.floods.added(access, names, note.shelf, entry)
        return note

    async def publish(self, effect: PublishNoteEffect, access: PartitionAccess, names: GroupSessionNames) -> None:
        note = note_in(effect.commit)
        assert note is not None
        session = effect.handled.session
        async with self._writers:
            if note.kind == NoteKind.SETTLED and note.outcome is not None and note.continuation.sender.startswith("@"):
                await self._keep_for_parent(access, names, session, note)
            await publish(access, names, session, note)
        await check_written(access, names, session, note, effect.handled.number)
        await check_published(access, names, session, note)

    async def _keep_for_parent(
        self, access: PartitionAccess, names: GroupSessionNames, session: str, settled: FailureNote
    ) -> None:
        """Keep a chain's outcome for as long as its parent may ask for that, which may outlast the notes."""
        assert settled.outcome is not None
        chain, actor = settled.continuation, self._notes.of(names, session)
        await kept_failures.read_published(access, names, [actor])
        if (ref := ref_of_outcome(settled.outcome)) is not None:
            await access.parts.values.add_note(session, ref, ValueNote(ValueUse.RESULT, settled.seq, chain.sender))
        kept = [KeptOutcome(of_chain(seq), chain.sender, settled.outcome) for seq in actor.seqs_of(chain) - {settled.seq}]
        await kept_failures.append(access, names.kept_outcomes(session), pack(kept))

    async def close(self, effect: CloseFailuresEffect, parts: ClientParts) -> None:
        """Note that the session's call has acted on the failures of its own children."""

        async def close_some(some: list[FailedChild], access: PartitionAccess, names: GroupSessionNames) -> None:
            actor = self._notes.of(names, some[0].session)
            await kept_failures.read_failures(access, names, [actor])
            for child in some:
                failure = actor.by_time.get((child.continuation.failed_seq, child.continuation.failed_us))
                if failure is not None and not actor.is_closed(failure):
                    await publish(access, names, actor.session, failure.followed_by(NoteKind.HANDLED))

        async def close_actor(some: list[FailedChild]) -> None:
            once = partial(with_partition_for, parts, some[0].group, some[0].session, partial(close_some, some))
            async with self._writers:
                await retry_forever(once)

        by_actor: dict[str, list[FailedChild]] = {}
        for child in effect.children:
            if child.continuation.sender == effect.handled.sender:
                by_actor.setdefault(child.session, []).append(child)
        await asyncio.gather(*map(close_actor, by_actor.values()))

    async def find(
        self, effect: FindChainEffect, access: PartitionAccess, names: GroupSessionNames
    ) -> InheritedWork | FailureNote | TerminalError:
        """Return what the continuation inherits, or the note that has settled its chain, or why it must not run."""
        session, chain = effect.handled.session, effect.continuation
        removals = await removals_of(access, names, session, [chain.seq, chain.failed_seq])
        actor = ActorFailures(session) if removals.touch([chain.seq, chain.failed_seq]) else self._notes.of(names, session)
        await kept_failures.read_published(access, names, [actor])
        last = actor.last_end(chain)
        if last is not None and last.kind == NoteKind.SETTLED:
            await _share_outcome(access, effect, last)
            return last
        if await is_withdrawn(access, names, actor, chain):
            return lost_chain(session, chain)
        is_parents = is_handler_id(effect.event.sender_id)
        has_expired = last is None or (is_parents and not last.is_kept(wall_us() - GRACE_US))
        if is_parents and has_expired and await resuming.was_resumed(access, names, session, chain):
            for outcome in (await find_kept(access, names, session, [of_chain(chain.failed_seq)])).values():
                return FailureNote(NoteKind.SETTLED, chain, outcome=outcome)
            return ResumedLongAgo(session, chain)
        signals, newest = [] if last is None else actor.signals_since(last), actor.newest_failure(chain)
        if is_parents and newest is not None and actor.is_called_off(newest) and all(one.name != STOP for one in signals):
            return called_off(newest)
        work = None if last is None or has_expired else await kept_failures.read_work(access, names, session, last)
        if last is None or work is None or (chain.has_journal and not last.has_begun):
            return without_chain(session, effect.event.sender_id, chain, wall_us())
        if actor.next_seq(last) is None:
            async with self._writers:
                await publish(access, names, session, last.resumed_by(effect.event.seq))
        former, call = unpack_call(work.body), unpack_call(effect.event.body)
        assert former is not None
        assert call is not None
        journal, choice = journal_of(work.steps, work.entries), choice_in(call)
        if choice is Choice.AFRESH and may_start_afresh(journal):
            await abandon_children(access.parts, journal, work.call_seqs)
            wanted = [one for one in (*work.signals, *signals) if one.name != STOP]
            return InheritedWork(*stored_form(afresh(journal, wall_us(), keeps_message=False)), (), wanted)
        assert effect.handled.commit is not None
        has_changed = last.state_digest not in (b"", state_digest_of(effect.handled.commit))
        entries = continued(journal, former.arguments, without_continuation(call).arguments, has_changed, choice)
        return InheritedWork(*stored_form(entries, is_logged=bool(work.entries)), work.call_seqs, [*work.signals, *signals])


async def _share_outcome(access: PartitionAccess, effect: FindChainEffect, settled: FailureNote) -> None:
    """Keep a large outcome for the further continuation that gets it, and for the parent that awaits it."""
    if settled.outcome is not None and (ref := ref_of_outcome(settled.outcome)) is not None:
        seq, sender_id = effect.event.seq, effect.event.sender_id
        note = ValueNote(ValueUse.RESULT, seq, sender_of(sender_id) if is_handler_id(sender_id) else "")
        await access.parts.values.add_note(effect.handled.session, ref, note)
