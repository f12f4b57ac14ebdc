"""Operations on a handler group: read a session's state, unpark a session, remove the group.

No worker is needed. An operator changes a session by writing its next commit, as a worker does. The operator then schedules a
wake-up, which makes the current worker reload the session. Every operation can be repeated after a failure.

The `Choice` for a parked call joins its commit, and that for a failed call is part of its continuation. A call that is skipped
is kept like one that has failed (``commits.failures``).
"""

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, Literal

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import HistoryTrimmed, SessionParked, SessionRetrying, Unavailable, UsageError
from trilogue.actors.protocol.format import handler_sessions, records
from trilogue.actors.protocol.format.stored_kinds import COMMIT_KIND, Eraser, kinds_of_groups
from trilogue.actors.protocol.ids import check_session, sender_id_of
from trilogue.actors.protocol.sequencing.conditional_writes import SHARED_ID
from trilogue.actors.runtime.clocks import wall_us
from trilogue.client.client import Client, parts_of
from trilogue.client.commit_io import chunk_io, partition_io
from trilogue.client.commit_io.amending import NumberedCommit, amend_commit
from trilogue.client.commit_io.cancelling import cancel_call
from trilogue.client.commit_io.chunk_io import current_state
from trilogue.client.commit_io.kept_failures import keep_work, log_time_us, publish
from trilogue.client.commit_io.partition_io import Partition, PartitionAccess, with_partition_for
from trilogue.client.commit_io.value_review import ValueReview, classes_with_values
from trilogue.client.reading.bulk import SeqRange
from trilogue.commits.calls.call_messages import StoredEvent
from trilogue.commits.calls.continuations import Choice
from trilogue.commits.calls.schedule_rules import with_run
from trilogue.commits.chunked_log import MISSING_JOURNAL, with_journal
from trilogue.commits.commit import NO_LOGS, REMOVED, SIGNALLED, GroupSessionNames, HandlerCommit, ParkCause, Parked, pack
from trilogue.commits.commit_codec import commit_of
from trilogue.commits.failures import SKIPPED, all_kept, ended_call, error_of, note_in
from trilogue.commits.long_calls import failing_steps_of, stop_of
from trilogue.commits.timers import UnreadTimers
from trilogue.durable.bookkeeping import session_lists, sweeping
from trilogue.durable.catalogue.entries import owner_of, read_catalogue
from trilogue.durable.catalogue.publishing import free_class_names
from trilogue.durable.handlers.group import Group
from trilogue.durable.management.group_status import unfinished
from trilogue.durable.management.timeline.building import cause_in
from trilogue.durable.replay.continuing import afresh, going_on, may_start_afresh, stored_form
from trilogue.durable.replay.journal import JournalEntry, Kind
from trilogue.durable.replay.recorder import journal_of
from trilogue.durable.states import StateCodec
from trilogue.durable.workers.awaiting.left_children import abandon_children
from trilogue.durable.workers.rules.next_commits import kept_message

type Order = Literal["retry", "skip", "pause", "resume"]
PATIENCE_US: Final = 4_000_000
"""`App.state` waits for the retries of a failing event only if they are due within this time of the event's first failure."""
ATTEMPT_WAIT_S: Final = 10
ATTEMPT_LOOK_S: Final = 0.1
HUNG_US: Final = 1_000_000
"""After a handler call has run this long, the `skip` command treats it as hung and may skip its event."""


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


async def keeping_skipped(
    client: Client, access: PartitionAccess, names: GroupSessionNames, session: str, last: HandlerCommit, skipped: HandlerCommit
) -> HandlerCommit:
    """Return the commit `skipped`, which follows `last`, with the note of the call that it skips, if any.

    A skipped schedule counts as a past run, also if `last` has its timers in a log.
    """
    timer = last.unfinished_timer
    if not timer and skipped.cursor != last.cursor + 1:
        return skipped
    entry = (await read_catalogue(client)).entries.get(handler_sessions.class_of(session))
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
        commit = await chunk_io.with_timers(access, names, session, commit)
        if timer not in commit.timers:
            return None
        event = StoredEvent(0, sender_id_of(names.sender(session), SHARED_ID), commit.timer_body(timer))
        return event, commit.timer_due_us(timer)
    seq = commit.cursor + 1
    [runs] = await access.read([SeqRange(session, seq - 1, seq)])
    for run in runs:
        return StoredEvent(seq, run.sender_id, run.bodies[0] or b"", next(iter(records.headers_of(run)), b"")), run.stored_at_us
    kept = kept_message(commit, await chunk_io.journal_of(access, names, session, commit) or ())
    return None if kept is None else (StoredEvent(seq, kept.sender_id, kept.body, kept.headers), kept.stored_at_us)


# ---------------------------------------------------------------------- listing and removing groups


async def groups(client: Client) -> list[str]:
    parts = parts_of(client)
    parts.links.routes.trust.need_all_rights("manage handlers")
    found = await parts.links.across(lambda layout: PartitionAccess(parts, 0, layout).groups())
    return sorted(group for group, exists in found.items() if exists)


async def remove(client: Client, group: str) -> int:
    """Delete the group's states, results, timers and failures, and count its sessions. Raises `UsageError` if it has workers.

    The messages stay, so a later group with the same classes or patterns handles them again, unless it begins "now".
    """
    return await partition_io.with_all_partitions(parts_of(client), group, partial(_remove, client, group))


async def _remove(client: Client, group: str, partitions: list[Partition]) -> int:
    removed = 0
    if any(await asyncio.gather(*(partition_io.workers_of(*one) for one in partitions))):
        raise UsageError(f"{group} has workers: `trilogue handlers stop {group}` first")
    classes = [name for name, entry in (await read_catalogue(client)).entries.items() if owner_of(entry) == group]
    for access, names in partitions:  # Kept journals would hold large values.
        await sweeping.trim_all(access, all_kept(names))
    for access, _ in partitions:  # This comes early, because a repeated removal would no longer find the classes.
        for name in await classes_with_values(access, classes):
            await ValueReview(access, ()).free_all(handler_sessions.values_of_class(name))
    await free_class_names(client, group)
    prefixes = [prefix for kind in kinds_of_groups(Eraser.REMOVE) if kind is not COMMIT_KIND for prefix in kind.prefixes(group)]
    for access, names in reversed(partitions):  # Partition 0 goes last, so that `groups` lists the group until the end.
        removed += await sweeping.trim_all(access, names.all_commits)
        for prefix in prefixes:
            if not prefix.endswith("~"):
                await sweeping.trim_all(access, prefix)
        single = [names.renamed(prefix) for prefix in prefixes if prefix.endswith("~")]
        heads = await access.heads(single)
        if not await access.write_next(names.checkpoints, heads[names.checkpoints] + 1, REMOVED):
            raise UsageError(f"a worker of {group} has started meanwhile: stop it, and remove the app again")
        for session in filter(heads.get, heads):
            await access.history.trim(session, heads[session] + 1)
    return removed


# ---------------------------------------------------------------------- one session


async def state(client: Client, group: Group, session: str, after: int, timeout_s: float | None) -> Any:
    parts = parts_of(client)
    handler = group.handler_of(session := check_session(session))
    if handler is None:
        raise UsageError(f"{group.name} has no handler for session {session!r}: its patterns are {group.patterns}")
    try:
        async with asyncio.timeout(timeout_s):
            commit = await with_partition_for(parts, group.name, session, partial(_commit_with, client, session, after))
    except TimeoutError:
        text = f"{group.name} has not handled message {after} of session {session!r} within {timeout_s:g} s"
        raise Unavailable(f"{text}: is a worker running? See `trilogue handlers status`") from None
    if commit.cursor < after and commit.parked is not None:
        parked = commit.parked
        *traceback, why = parked.reason.splitlines() or [""]
        kind, what = (SessionRetrying, "is retrying") if parked.retry_us else (SessionParked, "has parked")
        error = kind(f"{group.name} {what} session {session!r} ({why}): see `trilogue handlers status`")
        if traceback:
            error.add_note(parked.reason)
        raise error
    _, stored = await with_partition_for(parts, group.name, session, partial(current_state, session=session, commit=commit))
    return StateCodec(handler.state).load(stored)


def _is_stuck(commit: HandlerCommit) -> bool:
    parked = commit.parked
    if parked is None or parked.cause == ParkCause.FORGETTING:
        return False
    return not parked.retry_us or parked.retry_us - parked.since_us > PATIENCE_US


async def _commit_with(
    client: Client, session: str, seq: int, access: PartitionAccess, names: GroupSessionNames
) -> HandlerCommit:
    """Wait until the newest commit shows that message `seq` is handled or the session is parked. Return that commit."""
    name = names.commits(session)
    while True:
        number, commit = await access.newest_commit(names, session)
        if commit.cursor >= seq or _is_stuck(commit):
            return commit
        with contextlib.suppress(HistoryTrimmed):
            return await access.links.within(access.layout, _later_commit_with(client, name, number, seq))


async def _later_commit_with(client: Client, name: str, number: int, seq: int) -> HandlerCommit:
    async with client.subscribe(name, after=number) as messages:
        while True:
            commit = commit_of((await anext(messages)).body)
            if commit.cursor >= seq or _is_stuck(commit):
                return commit


async def order(
    client: Client, group: str, session: str, what: Order, seq: int | None = None, choice: Choice | None = None
) -> bool:
    """Retry, skip, pause or resume a session, and return whether it changed.

    With `seq`, nothing changes unless that message holds up the session, or something other than a message if `seq` is 0.
    A retry applies the `choice` to a parked call, and leaves any other session as it is. Raises `UsageError` if the command
    cannot be applied.
    """
    parts, seen = parts_of(client), list[tuple[object, ...]]()
    await parts.links.layout()

    async def change(access: PartitionAccess, names: GroupSessionNames, newest: NumberedCommit) -> HandlerCommit | None:
        commit = newest.commit if newest.size_bytes else await _beginning(access, names, session)
        head = (await access.heads([session]))[session]
        seen.append(_obstacle(commit))
        is_same = what == "pause" or seen[-1] == seen[0]  # Repeating a `skip` must not skip a second message.
        is_meant = seq is None or _is_next(commit, seq)
        changed = _changed(commit, what, head) if is_same and is_meant else None
        if what == "skip" and changed is not None:
            changed = await keeping_skipped(client, access, names, session, commit, changed)
        if choice is not None and changed is not None:
            return await with_choice(access, names, session, commit, choice)
        return changed

    async def once(access: PartitionAccess, names: GroupSessionNames) -> bool:
        amendment = await amend_commit(access, names, session, partial(change, access, names))
        if not amendment.has_changed:  # An earlier command may have been interrupted before its wake-up.
            await access.wake(names, session)
        return amendment.has_changed

    has_changed = await retry_until(parts.links.deadline(), partial(with_partition_for, parts, group, session, once))
    if what == "pause":
        await with_partition_for(parts, group, session, lambda access, names: access.note(names.parked, session.encode()))
    return has_changed


async def outlast_attempt(client: Client, group: str, session: str) -> bool:
    """Wait until the session's call runs no attempt, which might park it. Return False if the call has ended meanwhile.

    Raises `UsageError` after `ATTEMPT_WAIT_S`.
    """
    newest = partial(with_partition_for, parts_of(client), group, session, lambda at, names: at.newest_commit(names, session))
    _, first = await newest()
    commit, clock = first, asyncio.get_running_loop().time
    end_s = clock() + ATTEMPT_WAIT_S
    while commit.claim is not None or (commit.steps and commit.parked is None and commit.suspension is None):
        if clock() >= end_s:
            raise UsageError(f"the call of {session!r} is running, or waits for a worker: choose once it is parked")
        await asyncio.sleep(ATTEMPT_LOOK_S)
        _, commit = await newest()
        if (commit.cursor, commit.unfinished_timer) != (first.cursor, first.unfinished_timer):
            return False
    return True


async def stop_call(client: Client, group: str, session: str) -> bool:
    """Stop the call that holds up the session, as `CallHandle.cancel` does, and return whether there was one.

    Raises `UsageError` if a timer's event holds it up.
    """
    parts = parts_of(client)
    _, commit = await with_partition_for(parts, group, session, lambda access, names: access.newest_commit(names, session))
    if commit.unfinished_timer:
        raise UsageError(f"{session!r} is in a scheduled call or a timer, which cannot be stopped: skip it instead")
    return commit.has_begun(commit.cursor + 1) and await cancel_call(parts, group, session, commit.cursor + 1, running=True)


async def _beginning(access: PartitionAccess, names: GroupSessionNames, session: str) -> HandlerCommit:
    begins_after = (await unfinished(access, names))[0].get(session)
    if begins_after is None:
        raise UsageError(f"{names.group} has seen no message of session {session!r}: see `trilogue handlers status`")
    return HandlerCommit(begins_after)


def _is_next(commit: HandlerCommit, seq: int) -> bool:
    """Return whether `seq` names what holds up the session: its next message, deleted ones, a timer, or refused sends."""
    parked = commit.parked
    if seq == 0:
        return bool(commit.unfinished_timer or (parked and parked.refused))
    return not commit.unfinished_timer and commit.cursor < seq <= max(commit.cursor + 1, parked.seq if parked else 0)


def _obstacle(commit: HandlerCommit) -> tuple[object, ...]:
    """Return a key for the event that blocks the session. The key stays the same across retries and claim renewals."""
    if commit.parked is not None:
        return commit.cursor, commit.parked.since_us, commit.parked.is_paused
    return commit.cursor, commit.claim and commit.claim.since_us, commit.suspension and commit.suspension.since_us


def _changed(commit: HandlerCommit, what: Order, head: int) -> HandlerCommit | None:
    now_us = wall_us()
    if what == "pause":
        return None if commit.needs_operator else commit.paused(now_us)
    if what == "retry" and (claim := commit.claim) is not None and claim.failing:
        return commit._replace(claim=claim._replace(failing=failing_steps_of(claim.failing).retried(now_us)))
    is_hung = commit.claim is not None and now_us - commit.claim.since_us >= HUNG_US
    if what == "skip" and commit.parked is None and (is_hung or commit.suspension is not None):
        commit = commit.paused(now_us)
    if what == "retry" and commit.parked is None and commit.suspension is not None:  # Newer code may not have its waits.
        return commit._replace(suspension=commit.suspension._replace(due_us=SIGNALLED))
    parked = commit.parked
    if parked is None:
        return None
    if parked.cause == ParkCause.MOVING:
        raise UsageError(f"the session cannot run yet, because {parked.reason}")
    if what == "skip" and parked.is_paused and not parked.timer:
        if head <= commit.cursor:
            raise UsageError("the session is paused, and has no pending message to skip: `unpause` it")
        commit = commit._replace(parked=parked._replace(seq=commit.cursor + 1))
    return commit.skipped() if what == "skip" else commit.retried()


async def forget_unparked(client: Client, group: str) -> None:
    async def review(partitions: list[Partition]) -> None:
        for one in partitions:
            await session_lists.review_parked(*one)

    await partition_io.with_all_partitions(parts_of(client), group, review)
