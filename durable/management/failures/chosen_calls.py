"""Applies an operator's `Choice` to the commit of a parked call. The choice for a failed call is part of its continuation."""

from collections.abc import Sequence

from trilogue.actors.protocol.errors import Unavailable, UsageError
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.commit_io import chunk_io
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits.calls.continuations import Choice
from trilogue.commits.chunked_log import MISSING_JOURNAL, with_journal
from trilogue.commits.commit import NO_LOGS, GroupSessionNames, HandlerCommit, ParkCause
from trilogue.commits.long_calls import stop_of
from trilogue.durable.management.timeline.parking import cause_in
from trilogue.durable.replay.continued_journals import afresh, going_on, may_start_afresh, stored_form
from trilogue.durable.replay.inline_form import journal_of
from trilogue.durable.replay.journal import JournalEntry, Kind
from trilogue.durable.workers.awaiting.abandoned_children import abandon_children


def accepting(commit: HandlerCommit, logged: Sequence[bytes], accepted: Sequence[JournalEntry] | None = None) -> HandlerCommit:
    """Return the commit whose call goes on anyway, whether or not it is parked. `logged` is its journal's log.

    By default, its next replay accepts the differences that it finds. `accepted` instead has a `Difference.acceptance`, or is
    empty to settle only a doubt.
    """
    journal = journal_of(commit.steps, logged)
    choice, *last = going_on(journal)
    added = [choice, *last] if accepted is None else [*(accepted or [choice, JournalEntry(Kind.ACCEPTED, "", 0, False)]), *last]
    if logged:
        return commit._replace(logs=(commit.logs or NO_LOGS)._replace(new_entries=[one.packed() for one in added]))
    steps, _ = stored_form([*journal.entries, *added])
    return commit._replace(steps=steps)


async def with_choice(
    access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit, choice: Choice
) -> HandlerCommit | None:
    """Return the commit that retries the parked event with the choice, or None if no event has parked the session."""
    parked = commit.parked
    if parked is None or parked.is_paused or parked.refused:
        return None
    if not commit.steps:
        return commit.retried()
    if commit.claim is not None:
        raise UsageError(f"{session!r} is running an attempt at its call: choose once that has ended")
    if (logged := await chunk_io.journal_of(access, names, session, commit)) is None:
        raise Unavailable(MISSING_JOURNAL)
    if choice is Choice.ANYWAY:
        if parked.cause == ParkCause.RENAME:
            raise UsageError(f"the call of {session!r} stays parked, because {cause_in(parked.reason)}")
        return accepting(commit.retried(), logged)
    journal, retried = journal_of(commit.steps, logged), commit.retried()
    if not may_start_afresh(journal) or (not parked.timer and stop_of(commit.cursor + 1) in commit.signals):
        raise UsageError(f"the call of {session!r} was stopped, so it cannot start afresh: let it go on anyway, or skip it")
    await abandon_children(access.parts, journal, commit.call_seqs)
    steps, entries = stored_form(afresh(journal, wall_us(), keeps_message=True), is_logged=bool(logged))
    return with_journal(retried._replace(call_seqs=(), open_waits=()), steps, entries)
