"""Cancels stored calls that have not begun, and timers that have not fired, so that they never run. No worker is needed.

The cancellation is the actor's next commit. A worker that begins the call must write that same commit number, so exactly one
of the two succeeds, whatever the clocks say.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Final

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import NoResult, Overloaded, Unavailable, UsageError, VersionMismatch
from trilogue.actors.protocol.format.wire_messages import MessageType
from trilogue.client.calls.cancellations import Cancellation, is_cancellation
from trilogue.client.connection.queries import History
from trilogue.client.durable.amending import CommitConflict, NumberedCommit, amend_commit
from trilogue.client.durable.commits import GroupSessionNames, HandlerCommit
from trilogue.client.durable.partition_io import PartitionAccess, with_partition_for
from trilogue.client.durable.record_io import with_timers
from trilogue.client.durable.timers import without
from trilogue.client.durable.trails import with_timer
from trilogue.client.parts import ClientParts

CANCELLED_CALLS_MAX: Final = 4_096
"""The most cancelled calls that wait in one actor's session. Further calls can be cancelled once the actor has passed these."""


async def cancel_calls(
    access: PartitionAccess, names: GroupSessionNames, session: str, seqs: Collection[int], why: Cancellation
) -> set[int]:
    """Try once to cancel these calls, and return those that are now certain never to run. Raises `Unavailable`."""

    async def change(newest: NumberedCommit) -> HandlerCommit | None:
        commit = newest.commit
        waiting = [seq for seq in seqs if seq not in commit.cancelled and not commit.has_begun(seq)]
        added = dict.fromkeys(waiting[: max(0, CANCELLED_CALLS_MAX - len(commit.cancelled))], int(why))
        return commit._replace(cancelled={**commit.cancelled, **added}) if added else None

    try:
        commit = (await amend_commit(access, names, session, change, wakes=False)).commit
    except CommitConflict:
        _, commit = await access.newest_commit(names, session)
    return {*seqs} & commit.cancelled.keys()


async def check_call_exists(history: History, session: str, seq: int) -> None:
    """Raise `UsageError` if the session has no message with this seq yet."""
    if seq > (await history.heads([session]))[session]:
        raise UsageError(f"{session!r} has no call {seq}")


async def cancel_call(parts: ClientParts, group: str, session: str, seq: int) -> bool:
    """Implement `CallHandle.cancel`."""

    async def once(access: PartitionAccess, names: GroupSessionNames) -> bool:
        await check_call_exists(access.history, session, seq)
        if await access.links.ask(
            access.log, lambda status: group in status.get("outdated_groups", [group]), MessageType.STATUS
        ):
            raise VersionMismatch(f"an earlier release would still run the call: upgrade all machines and {group}'s workers")
        if await cancel_calls(access, names, session, [seq], Cancellation.REQUESTED):
            return True
        _, commit = await access.newest_commit(names, session)
        if seq in commit.cancelled or commit.has_begun(seq):
            return seq in commit.cancelled or await _has_passed_cancelled(parts, group, session, seq, commit.cursor)
        if len(commit.cancelled) >= CANCELLED_CALLS_MAX:
            raise Overloaded(f"{session!r} has {CANCELLED_CALLS_MAX:,} cancelled calls that it has not reached: let it run")
        await access.wake(names, session)  # This pauses a busy worker briefly, so that the next attempt wins.
        raise Unavailable(f"a worker kept changing {session!r} concurrently: try again")

    return await retry_until(parts.links.deadline(), partial(with_partition_for, parts, group, session, once))


async def _has_passed_cancelled(parts: ClientParts, group: str, session: str, seq: int, cursor: int) -> bool:
    """Return whether the actor has ended the call as cancelled. An earlier attempt may have succeeded without a response."""
    try:
        return seq <= cursor and is_cancellation(
            await parts.caller.untraced_outcome(group, session, seq, parts.links.limits.answer_s)
        )
    except NoResult:
        return False


async def cancel_timer(parts: ClientParts, group: str, session: str, name: str) -> bool:
    """Remove a timer, and return whether it existed. Raises `UsageError` if its event has begun, or if any event is running."""

    async def change(access: PartitionAccess, names: GroupSessionNames, newest: NumberedCommit) -> HandlerCommit | None:
        commit = await with_timers(access, names, session, newest.commit)
        if name not in commit.timers:
            return None
        if commit.unfinished_timer == name:
            raise UsageError("this scheduled call has begun: skip it instead")
        if commit.claim is not None:  # A new commit would make the running event start again.
            raise UsageError(f"{session!r} is running a call: wait for its end, or pause the actor first")
        return commit._replace(
            timers=without(commit.timers, name),
            steps_timer=commit.steps_timer if commit.steps else "",
            trail=with_timer(commit.trail, commit.cursor, name, 0),
        )

    async def once(access: PartitionAccess, names: GroupSessionNames) -> bool:
        return (await amend_commit(access, names, session, partial(change, access, names))).has_changed

    return await retry_until(parts.links.deadline(), partial(with_partition_for, parts, group, session, once))
