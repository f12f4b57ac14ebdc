"""Finds out where a call is, for `CallHandle.progress`. No worker is needed, and no journal is read."""

import json
from contextlib import suppress
from functools import partial

from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import NoResult
from trilogue.actors.protocol.format.call_standing import ENDED, Standing
from trilogue.actors.protocol.format.handler_sessions import STOPPED_OUTCOME
from trilogue.actors.runtime.clocks import time_of
from trilogue.client.calls.cancellations import is_cancellation
from trilogue.client.calls.events import CallEvent, CallProgress
from trilogue.client.calls.outcomes import is_error
from trilogue.client.calls.own_calls import OwnEvents, standing_of
from trilogue.client.commits.commits import GroupSessionNames
from trilogue.client.commits.event_log import events_of, last_event
from trilogue.client.commits.event_reader import check_call_is_known
from trilogue.client.commits.failures.chains import present_run
from trilogue.client.commits.limit_waits import read_limits
from trilogue.client.commits.partition_io import PartitionAccess, with_partition_for
from trilogue.client.parts import ClientParts


async def progress_of(parts: ClientParts, group: str, session: str, seq: int, *, shows_actors: bool = True) -> CallProgress:
    """Return where the call is. Raises `UsageError` if there is no such call, `Forbidden` and `Unavailable`."""
    read = partial(with_partition_for, parts, group, session, partial(_read, session, seq, shows_actors))
    return await retry_until(parts.links.deadline(), read)


async def _read(session: str, seq: int, shows_actors: bool, access: PartitionAccess, names: GroupSessionNames) -> CallProgress:
    parts, group = access.parts, names.group
    if has_all_rights := parts.links.routes.trust.rights is None:
        run = await present_run(access, names, session, seq)
        runs, has_failed = [run.seq, *sorted((one for one in run.seqs if one < run.seq), reverse=True)], run.has_failed
    else:  # Only the notes of failures lead to a continuation, and most tokens may not read those.
        await check_call_is_known(parts, session, seq)
        runs, has_failed = [seq], False
    standing = await standing_of(parts.links, group, session, runs[0])
    if standing.status == ENDED:
        standing = Standing(await _ending_of(parts, group, session, runs[0]) or ("failed" if has_failed else "done"))
    elif has_all_rights and standing.status == "running":
        _, limits = await read_limits(access, group, [session])
        limited = (f"limit:{one.name}" for one in limits.values() if one.name)
        standing = standing._replace(waits_for=[*standing.waits_for, *limited])
    status, waits_for, due_us = standing if shows_actors else standing.without_actors()
    history = access.history if parts.caller.may_read(session) else OwnEvents(parts.links, group, session, seq)
    event = None
    for one in runs:
        if (found := await last_event(history, events_of(names, session), one)) is not None:
            position, value, step = found
            event = CallEvent(position, json.loads(value), step)
            break
    return CallProgress(status, tuple(waits_for), time_of(due_us), event)


async def _ending_of(parts: ClientParts, group: str, session: str, seq: int) -> str:
    """Return the status that the outcome of an ended call shows, or "" if it has none."""
    with suppress(NoResult):
        outcome = await parts.caller.untraced_outcome(group, session, seq, parts.links.limits.answer_s)
        if is_cancellation(outcome):
            return "stopped" if outcome == STOPPED_OUTCOME else "cancelled"
        return "failed" if is_error(outcome) else "succeeded"
    return ""
