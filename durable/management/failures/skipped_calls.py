"""Keeps the call that an operator skips, as a worker keeps one that has failed (``commits.failures``)."""

from trilogue.actors.protocol.format.handler_sessions import class_of
from trilogue.actors.protocol.format.records import headers_of
from trilogue.actors.protocol.ids import sender_id_of
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.client.client import Client
from trilogue.client.commit_io.chunk_io import journal_of, with_timers
from trilogue.client.commit_io.kept_failures import keep_work, log_time_us, publish
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.calls.call_messages import StoredEvent
from trilogue.commits.calls.schedules import with_run
from trilogue.commits.commit import GroupSessionNames, HandlerCommit, Parked, pack
from trilogue.commits.failures import SKIPPED, ended_call, error_of, note_in
from trilogue.commits.timers import UnreadTimers
from trilogue.durable.catalogue.entries import owner_of, read_catalogue
from trilogue.durable.workers.rules.long_calls import kept_message


async def keeping_skipped(
    client: Client, access: PartitionAccess, names: GroupSessionNames, session: str, last: HandlerCommit, skipped: HandlerCommit
) -> HandlerCommit:
    """Return the commit `skipped`, which follows `last`, with the note of the call that it skips, if any.

    A skipped schedule counts as a past run, also if `last` has its timers in a log.
    """
    timer = last.unfinished_timer
    if not timer and skipped.cursor != last.cursor + 1:
        return skipped
    entry = (await read_catalogue(client)).entries.get(class_of(session))
    if entry is None or owner_of(entry) != names.group or (found := await _event_of(access, names, session, last)) is None:
        return skipped
    if timer and isinstance(last.timers, UnreadTimers):
        event, due_us = found
        skipped = skipped._replace(past_runs=with_run(last.past_runs, timer, due_us, event.body))
    failure = last.parked
    if failure is None or failure.is_paused:
        failure, error = Parked("", 0, 0, timer), SKIPPED
    else:
        error = error_of(failure, SKIPPED.type_name)
    if (ended := ended_call(last, *found, failure, error, await log_time_us(access, names))) is None:
        return skipped
    if (earlier := note_in(last)) is not None:
        await publish(access, names, session, earlier)
    [number] = (await access.heads([names.commits(session)])).values()  # If `last` is older, its successor is refused.
    note, _ = await keep_work(access, names, session, ended, number)
    return skipped._replace(failure_note=pack(note._replace(may_continue=True)))


async def _event_of(
    access: PartitionAccess, names: GroupSessionNames, session: str, commit: HandlerCommit
) -> tuple[StoredEvent, int] | None:
    """Return the commit's next event and its time, or None if that is not stored."""
    if timer := commit.unfinished_timer:
        commit = await with_timers(access, names, session, commit)
        if timer not in commit.timers:
            return None
        return StoredEvent(0, sender_id_of(names.sender(session), SHARED_ID), commit.timer_body(timer)), commit.timer_due_us(
            timer
        )
    seq = commit.cursor + 1
    [runs] = await access.read([SeqRange(session, seq - 1, seq)])
    for run in runs:
        return StoredEvent(seq, run.sender_id, run.bodies[0] or b"", next(iter(headers_of(run)), b"")), run.stored_at_us
    kept = kept_message(commit, await journal_of(access, names, session, commit) or ())
    return None if kept is None else (StoredEvent(seq, kept.sender_id, kept.body, kept.headers), kept.stored_at_us)
